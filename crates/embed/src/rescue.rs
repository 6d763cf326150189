//! Reads the state of a stopped node, after its group has lost the quorum.

use std::{
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use conclave_consensus::{Ballot, Entry, Membership, NodeId, ReplicaId, Slot, SnapshotMeta};
use conclave_platform::{task::spawn_blocking, thread::block_on};
use conclave_replica::{boot_group, boot_time};
use conclave_storage::{SnapshotSource, StateError, StateMachine};
use tokio::task::JoinError;

use crate::{
    BackupError, Builder, Machine, StartError, State, Term,
    claim::Claim,
    disk::{Disk, STATE_DIRECTORIES, Scratch, create_directory, unusable},
    identity::Identity,
    once::Calls,
    replicated::{Access, Replicated},
    sealed::draft_path,
    snapshot_file,
    state::{Adapter, Purpose, Site},
    upkeep::GROUP,
};

/// Maximum number of entries that a state machine gets in one call.
const BATCH_ENTRIES: usize = 1024;

/// The result of [`Builder::rescue`] and [`Builder::rescue_to`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rescued<M> {
    /// The state after all commands that the node has stored.
    pub state: M,
    /// The newest term in the node's log, and the number of its last entry. If several nodes have
    /// survived, continue with the state whose position is highest.
    pub position: (Term, u64),
}

impl Builder {
    /// Reads the state in the directory of a stopped node, without contacting other nodes. Pass the
    /// same `machine` as to [`start`](Self::start). The directory stays usable.
    ///
    /// The state includes commands whose outcome was unknown. It lacks the commands that only other
    /// nodes have stored, even if they were acknowledged. See [Operations](crate::operations).
    ///
    /// # Errors
    /// If the directory is in use, has no data of this node, or cannot be read by this program.
    pub async fn rescue<M: Machine>(self, machine: M) -> Result<Rescued<M>, StartError> {
        let adapter = machine.adapter();
        let rescue = |builder: &Self, claim| {
            let Replayed { access, position, .. } = builder.replay(adapter, None, claim)?;
            let state = access.reader.read(M::clone).expect("no command has failed");
            Ok(Rescued { state, position })
        };
        self.run_with_claim(rescue).await
    }

    /// Like [`rescue`](Self::rescue), for every kind of state. Writes the state to the file
    /// `backup`, for [`restore`](Self::restore).
    ///
    /// The method applies the log to a temporary copy of a state on disk. It makes this copy beside
    /// `backup`, and needs free space there for up to three times the size of the state. The work
    /// runs on another thread, and continues if you drop the future.
    ///
    /// # Errors
    /// The errors of `rescue`, and [`StartError::FirstState`] if the file cannot be written.
    pub async fn rescue_to<S: State>(
        self,
        state: S,
        backup: impl AsRef<Path>,
    ) -> Result<Rescued<()>, StartError> {
        let backup = backup.as_ref().to_owned();
        let adapter = state.adapter();
        self.run_with_claim(move |builder, claim| builder.write_rescued(adapter, &backup, claim))
            .await
    }

    /// Locks the directory of a stopped node, and runs `work` on a thread that may block.
    async fn run_with_claim<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self, Arc<Claim>) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let failed = |why: JoinError| StartError::Threads(why.into());
        let directory = self.directory.clone();
        if !spawn_blocking(move || Identity::exists(&directory)).await.map_err(failed)? {
            return Err(self.no_data());
        }
        let (claim, _owner) = Claim::take(&self.directory, self.listen_address()).await?;
        spawn_blocking(move || work(&self, claim)).await.map_err(failed)?
    }

    fn write_rescued<S: State>(
        &self,
        adapter: Box<dyn Adapter<S>>,
        backup: &Path,
        claim: Arc<Claim>,
    ) -> Result<Rescued<()>, StartError> {
        let form = adapter.form();
        let scratch = Scratch::create(draft_path(backup)).map_err(BackupError::file(backup))?;
        let copy = (!form.is_machine()).then(|| scratch.path());
        let Replayed { mut replicated, access, position } = self.replay(adapter, copy, claim)?;
        if let Some(image) = access.reader.image() {
            image.map_err(BackupError::State)?.write(backup)?;
        } else {
            let (machine, slot) = replicated.program();
            let source = final_snapshot(machine, slot)?.ok_or_else(|| self.no_data())?;
            snapshot_file::write(backup, form, source)?;
        }
        Ok(Rescued { state: (), position })
    }

    /// Opens the state, and applies the whole log to it. With `copy`, the state is first copied to
    /// that directory. The log has entries that are not committed, and they must not reach the
    /// node's own files.
    fn replay<S: State>(
        &self,
        adapter: Box<dyn Adapter<S>>,
        copy: Option<&Path>,
        claim: Arc<Claim>,
    ) -> Result<Replayed<S>, StartError> {
        let directory = &self.directory;
        let identity = Identity::open(directory, &self.address)?;
        let assignment = identity.assignment.as_ref().ok_or_else(|| self.no_data())?;
        adapter.form().check(assignment.form)?;
        let disk = block_on(Disk::open(directory, &identity, assignment, false))?;
        if let Some(copy) = copy {
            for name in STATE_DIRECTORIES.iter().filter(|name| directory.join(name).exists()) {
                copy_tree(&directory.join(name), &copy.join(name))
                    .map_err(|why| unusable(copy, why))?;
            }
        }
        let site =
            Site::new(copy.unwrap_or(directory), disk.generation(), assignment, Purpose::Rescue);
        let opened = adapter.open(&site)?;
        let saved = opened.saved.clone();
        if saved.is_none() && assignment.founded_from.is_some() {
            // The node has joined, but has not received its snapshot.
            return Err(self.no_data());
        }
        let members = assignment.first_membership(NodeId(identity.node));
        let replica = ReplicaId(assignment.replica);
        let boot = boot_group(&*disk.log, GROUP, replica, saved, &members, boot_time(), 0)?;
        // A log of Multi-Paxos can have a gap. The later commands may depend on the lost ones.
        let slots = boot.state.slot.0 + 1..;
        let whole =
            boot.entries.iter().zip(slots).take_while(|(entry, slot)| entry.slot.0 == *slot);
        let entries = &boot.entries[..whole.count()];
        let calls = Calls::new(identity.node, disk.epoch.0);
        let (mut replicated, access) = Replicated::new(opened, &site, calls, claim);
        apply_all(&mut replicated, entries)?;
        let ballot = entries.iter().map(|entry| entry.ballot).fold(boot.state.ballot, Ballot::max);
        let position = (Term(ballot), replicated.program().1.0);
        Ok(Replayed { access, replicated, position })
    }

    fn no_data(&self) -> StartError {
        unusable(&self.directory, io::Error::other("it has no state of a group"))
    }
}

struct Replayed<S: State> {
    access: Access<S>,
    replicated: Replicated,
    position: (Term, u64),
}

fn apply_all(replicated: &mut Replicated, entries: &[Entry]) -> Result<(), StartError> {
    for batch in entries.chunks(BATCH_ENTRIES) {
        if let Some(job) = replicated.load() {
            job.run()?;
        }
        let apply = AssertUnwindSafe(|| replicated.apply(batch, &|_| false, &mut Vec::new()));
        if catch_unwind(apply).is_err() {
            return Err(StartError::Incompatible(replicated.shared.verdict.failure().to_string()));
        }
    }
    Ok(())
}

/// Takes a checkpoint at the machine's last slot, and returns it. A restored group ignores the
/// ballot and the members of this checkpoint.
fn final_snapshot(
    machine: &mut dyn StateMachine,
    slot: Slot,
) -> Result<Option<Box<dyn SnapshotSource>>, StateError> {
    let config = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
    let generation = machine.snapshot().map_or(0, |last| last.meta().generation);
    let meta = SnapshotMeta { slot, ballot: Ballot::term(1), config, generation };
    if let Some(job) = machine.checkpoint(meta) {
        job.run()?;
        machine.checkpointed();
    }
    match machine.snapshot() {
        Some(source) if source.meta().slot < slot => {
            Err(StateError::Damaged("the state machine has refused a checkpoint".to_owned()))
        }
        source => Ok(source),
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    create_directory(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy_tree(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}
