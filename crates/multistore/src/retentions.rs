//! Learns how long each member wants to keep the archive and the back-ups.
//!
//! The members share the archive, and each has its own `--archive-keep`. A member with a short
//! value must not delete what another member promises. The members therefore exchange a table with
//! the flags of all members, and save it in their data directories.
//!
//! 1. A member tells its flags to a quorum when it starts. A member that is down keeps its entry.
//! 2. Before a member deletes shared data, it asks a quorum. It then also knows the flags of a
//!    member that has started and stopped while this member was away.
//! 3. An entry with a higher version wins. A member that finds a wrong entry about itself raises
//!    the version. So the order needs no clock, and survives the loss of a data directory.
//! 4. A member without an entry may promise anything. So may a member of version 0.2.0, which
//!    answers without a table.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use conclave_config::{
    Backup, Config,
    layout::{self, RETENTIONS, RETENTIONS_NEW},
};
use conclave_consensus::NodeId;
use conclave_membership::calls::{self, Call, Field};
use conclave_platform::{
    Backoff,
    task::{spawn, spawn_blocking},
};
use conclave_store::{
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Catalog;

/// Maximum time to wait for the table of another member.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The result of an exchange serves all deletions that begin within this time.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// The longest pause between two attempts to tell this member's flags.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// What the flags of a member promise. A member without an archive or without back-ups has a 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Promise {
    #[prost(uint64, tag = "1")]
    archive_ms: u64,
    #[prost(uint64, tag = "2")]
    backups_ms: u64,
}

impl Promise {
    fn of(config: &Config) -> Self {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            archive_ms: config.archive.as_ref().map(|archive| archive.keep).map_or(0, ms),
            backups_ms: config.backup.as_ref().map(Backup::retention).map_or(0, ms),
        }
    }

    fn longer(self, other: Self) -> Self {
        Self {
            archive_ms: self.archive_ms.max(other.archive_ms),
            backups_ms: self.backups_ms.max(other.backups_ms),
        }
    }

    /// How far back a store can be restored from the archive.
    pub(crate) fn archive(self) -> Duration {
        Duration::from_millis(self.archive_ms)
    }

    /// See [`Backup::retention`].
    pub(crate) fn backups(self) -> Duration {
        Duration::from_millis(self.backups_ms)
    }
}

/// Of two entries about a member, the greater one counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
struct Entry {
    #[prost(uint64, tag = "1")]
    version: u64,
    /// `None` if the member has answered without a table.
    #[prost(message, optional, tag = "2")]
    promise: Option<Promise>,
}

/// The request, the answer, and the contents of the file.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Table {
    #[prost(btree_map = "fixed64, message", tag = "32")]
    entries: BTreeMap<u64, Entry>,
}

impl Call for Table {
    const FIELD: Field = Field::Archive;
    const NUMBER: u32 = 61;
    type Answer = Self;
}

impl Table {
    fn set(&mut self, member: u64, promise: Option<Promise>) {
        let entry = self.entries.entry(member).or_default();
        if entry.promise != promise {
            *entry = Entry { version: entry.version.saturating_add(1), promise };
        }
    }

    /// Takes the newer entries of another table, but none about a removed member.
    fn merge(&mut self, other: &Self, members: &BTreeSet<u64>) {
        for (member, new) in other.entries.iter().filter(|(member, _)| members.contains(member)) {
            let known = self.entries.entry(*member).or_default();
            *known = *new.max(known);
        }
    }

    /// A member that has returned to version 0.2.0 may have other flags than before.
    fn take_answer(&mut self, from: u64, answer: &Self, members: &BTreeSet<u64>) {
        if answer.entries.is_empty() {
            self.set(from, None);
        }
        self.merge(answer, members);
    }

    /// The longest promises of these members, or a member whose promise is unknown.
    fn longest(&self, members: &BTreeSet<u64>) -> Result<Promise, u64> {
        members.iter().try_fold(Promise::default(), |longest, member| {
            let promise = self.entries.get(member).and_then(|entry| entry.promise);
            promise.map(|promise| longest.longer(promise)).ok_or(*member)
        })
    }

    /// A missing or damaged file counts as an empty table.
    fn read(data_dir: &Path) -> Self {
        Self::decode(&*fs::read(data_dir.join(RETENTIONS)).unwrap_or_default()).unwrap_or_default()
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let [temporary, file] = [RETENTIONS_NEW, RETENTIONS].map(|name| data_dir.join(name));
        layout::replace_text(&temporary, &file, &self.encode_to_vec(), 0o600)?;
        File::open(data_dir)?.sync_all()
    }
}

/// What this member knows about the promises of all members.
pub(crate) struct Retentions {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) state: State,
}

#[derive(Default)]
pub(crate) struct State {
    table: Mutex<Table>,
    /// The contents of the file. `None` until it is read. Each change of the table holds this lock.
    saved: tokio::sync::Mutex<Option<Table>>,
    /// When the last exchange before a deletion has ended, and whether a quorum has answered.
    confirmation: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// The member with an unknown promise that the log has named last.
    reported: Mutex<Option<u64>>,
}

impl Retentions {
    /// Begins to answer the other members.
    pub(crate) fn add_routes(self: &Arc<Self>, router: &PeerRouter) {
        router.route(self, |own, theirs: Table, respond| {
            spawn(async move {
                let members = own.members();
                calls::reply(respond, &own.update(|table| table.merge(&theirs, &members)).await);
            });
        });
    }

    /// Ends when a quorum knows this member's flags.
    pub(crate) async fn announce(self: Arc<Self>) {
        if Promise::of(&self.node.config) == Promise::default() {
            return;
        }
        let mut backoff = Backoff::centered(crate::PAUSE, PAUSE_MAX);
        while !self.confirm().await {
            sleep(backoff.pause()).await;
        }
    }

    /// The longest promises that this member has heard of. They can be too short for a deletion.
    pub(crate) fn longest_known(&self) -> Promise {
        let table = self.state.table.lock();
        let promises = table.entries.values().filter_map(|entry| entry.promise);
        promises.fold(Promise::of(&self.node.config), Promise::longer)
    }

    /// The longest promises of all members. `None` if one is unknown, or if no quorum answers.
    pub(crate) async fn longest(&self) -> Option<Promise> {
        let mut last = self.state.confirmation.lock().await;
        if last.is_none_or(|(ended, _)| ended.elapsed() >= FRESH_FOR) {
            let is_confirmed = self.confirm().await;
            *last = Some((Instant::now(), is_confirmed));
        }
        if !last.is_some_and(|(_, is_confirmed)| is_confirmed) {
            return None;
        }
        let members = self.members();
        let longest = self.state.table.lock().longest(&members);
        if let Err(member) = longest
            && self.state.reported.lock().replace(member) != Some(member)
        {
            tracing::info!(
                member = format!("{member:x}"),
                "shared copies do not expire until a member tells its flags: start, upgrade or \
                 remove it"
            );
        }
        longest.ok()
    }

    fn members(&self) -> BTreeSet<u64> {
        self.default.store.group.membership.borrow().nodes.values().map(|node| node.0).collect()
    }

    /// Exchanges the table with all present members. Returns whether a quorum has this member's
    /// entry.
    async fn confirm(&self) -> bool {
        if self.catalog.default_barrier().await.is_err() {
            return false;
        }
        let group = &self.default.store.group;
        let own = self.node.members.identity().member_id;
        let members = self.members();
        let request =
            &self.update(|table| table.entries.retain(|id, _| members.contains(id))).await;
        let ask = |member: u64| async move {
            let answer = timeout(ANSWER_MAX, calls::ask(&group.handle, NodeId(member), request));
            Some((member, answer.await.ok()??))
        };
        let others = members.iter().copied().filter(|member| *member != own);
        let answers: BTreeMap<u64, Table> =
            join_all(others.map(ask)).await.into_iter().flatten().collect();
        let take_answers = |table: &mut Table| {
            answers.iter().for_each(|(from, answer)| table.take_answer(*from, answer, &members));
        };
        let table = self.update(take_answers).await;
        // A member of version 0.2.0 would never take the entry.
        let is_told = |answer: &Table| {
            answer.entries.is_empty() || answer.entries.get(&own) == table.entries.get(&own)
        };
        let knows = |node: &NodeId| node.0 == own || answers.get(&node.0).is_some_and(is_told);
        let membership = group.membership.borrow();
        membership.meets_every_elect_quorum(|voter| membership.nodes.get(&voter).is_some_and(knows))
    }

    /// Changes the table, corrects this member's own entry, and saves the result.
    async fn update(&self, change: impl FnOnce(&mut Table)) -> Table {
        let mut saved = self.state.saved.lock().await;
        if saved.is_none() {
            let data_dir = self.node.config.data_dir.clone();
            let read = spawn_blocking(move || Table::read(&data_dir)).await.unwrap_or_default();
            self.state.table.lock().clone_from(&read);
            *saved = Some(read);
        }
        let table = {
            let mut table = self.state.table.lock();
            change(&mut table);
            table.set(self.node.members.identity().member_id, Some(Promise::of(&self.node.config)));
            table.clone()
        };
        if saved.as_ref() != Some(&table) {
            let data_dir = self.node.config.data_dir.clone();
            let copy = table.clone();
            // After a failure, the next call tries again. The other members have the table too.
            if let Ok(Ok(())) = spawn_blocking(move || copy.write(&data_dir)).await {
                *saved = Some(table.clone());
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promise(archive_ms: u64) -> Promise {
        Promise { archive_ms, backups_ms: 0 }
    }

    #[test]
    fn a_member_that_has_returned_to_an_older_version_may_promise_anything() {
        let members = BTreeSet::from([1, 2]);
        let mut table = Table::default();
        table.set(1, Some(promise(7)));
        assert_eq!(table.longest(&members), Err(2));
        table.set(2, Some(promise(30)));
        assert_eq!(table.longest(&members), Ok(promise(30)));
        let mut of_second = table.clone();

        // An older member answers each unknown request with its name.
        let name = Table::decode(&b"\x0a\x02n2"[..]).unwrap();
        table.take_answer(2, &name, &members);
        table.merge(&of_second, &members);
        assert_eq!(table.longest(&members), Err(2));

        of_second.merge(&table, &members);
        of_second.set(2, Some(promise(3)));
        table.take_answer(2, &of_second, &members);
        assert_eq!(table.longest(&members), Ok(promise(7)));
    }

    #[test]
    fn a_member_with_an_empty_data_directory_corrects_its_former_entry() {
        let members = BTreeSet::from([1]);
        let mut of_others = Table::default();
        for archive_ms in [1, 2, 30] {
            of_others.set(1, Some(promise(archive_ms)));
        }
        let mut own = Table::default();
        own.merge(&of_others, &members);
        own.set(1, Some(promise(7)));
        of_others.merge(&own, &members);
        assert_eq!(of_others.longest(&members), Ok(promise(7)));
    }
}
