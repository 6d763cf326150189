//! The state of a group. A *generation* is one tree with the group's whole state. The group uses
//! one generation at a time, provides views of it, and can switch to another generation, for
//! example to a received snapshot.
//!
//! A new group has no files until its first ingestion. The files of an unused group can be closed
//! ([`unload`](StateStore::unload)), and the next use opens them again.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use conclave_fair::Account;
use lsm_tree::SeqNo;
use parking_lot::{Mutex, RwLock};

use super::{OpenGroup, Shared, builder::LsmBuilder, claim::Claim, generation::Generation};
use crate::{Checkpoint, Scan, StateBuilder, StateError, StateStore, StateView, descriptors};

/// The state of a group in an [`LsmEngine`](super::LsmEngine).
pub(super) struct LsmState {
    group: Arc<OpenGroup>,
    present: RwLock<Present>,
    /// Locked while the files are opened. So the callers that need only figures never wait.
    opening: Mutex<()>,
    finished: Arc<Mutex<Finished>>,
    shared: Arc<Shared>,
}

/// The current generation.
#[derive(Debug)]
pub(super) enum Present {
    Loaded(Arc<Generation>),
    Unloaded(Box<Unloaded>),
}

/// The data that stays in memory while the files of a group's state are closed.
#[derive(Debug)]
pub(super) struct Unloaded {
    number: u64,
    checkpoint: Option<Checkpoint>,
    size_bytes: u64,
    /// Whether the generation has no files yet. A generation is one tree with the group's whole
    /// state.
    is_new: bool,
}

impl Present {
    /// The empty state of a new group, which has no files yet.
    pub(super) fn new() -> Self {
        Self::Unloaded(Box::new(Unloaded {
            number: 0,
            checkpoint: None,
            size_bytes: 0,
            is_new: true,
        }))
    }
}

/// The states that were received completely but are not in use yet, by generation number.
pub(super) type Finished = BTreeMap<u64, Arc<Generation>>;

impl LsmState {
    pub(super) fn new(shared: Arc<Shared>, group: Arc<OpenGroup>, present: Present) -> Self {
        Self {
            group,
            present: RwLock::new(present),
            opening: Mutex::default(),
            finished: Arc::default(),
            shared,
        }
    }

    /// The current generation, which is the tree that holds the group's state. Opens or creates its
    /// files if necessary.
    fn present(&self) -> Result<Arc<Generation>, StateError> {
        if let Present::Loaded(generation) = &*self.present.read() {
            return Ok(generation.clone());
        }
        let _opening = self.opening.lock();
        let (number, is_new) = match &*self.present.read() {
            Present::Loaded(generation) => return Ok(generation.clone()),
            Present::Unloaded(unloaded) => (unloaded.number, unloaded.is_new),
        };
        let open = || Generation::open(&self.shared, Claim::new(&self.group, number)?);
        let note = |error| self.group.damage.note(error);
        let generation = descriptors::wait(open, lacks_descriptors).map_err(note)?;
        let slot = |of: &Checkpoint| of.meta.slot;
        if generation.checkpoint().as_ref().map(slot) != self.checkpoint().as_ref().map(slot) {
            let why = "its files were deleted or replaced while they were closed";
            return Err(note(StateError::Damaged(why.to_owned())));
        }
        if is_new {
            self.group.directory.sync_group(self.group.id)?;
        }
        *self.present.write() = Present::Loaded(generation.clone());
        Ok(generation)
    }

    /// Like [`present`](Self::present), but returns `None` if the group has no files yet.
    fn existing(&self) -> Result<Option<Arc<Generation>>, StateError> {
        if let Present::Unloaded(unloaded) = &*self.present.read()
            && unloaded.is_new
        {
            return Ok(None);
        }
        self.present().map(Some)
    }
}

impl Drop for LsmState {
    /// Cancels a running merge, so that the group can soon be opened again.
    fn drop(&mut self) {
        self.group.is_closed.store(true, Ordering::Relaxed);
    }
}

fn lacks_descriptors(error: &StateError) -> bool {
    let StateError::Engine(source) = error else { return false };
    source.downcast_ref().is_some_and(descriptors::is_shortage)
}

impl StateStore for LsmState {
    fn checkpoint(&self) -> Option<Checkpoint> {
        match &*self.present.read() {
            Present::Loaded(generation) => generation.checkpoint(),
            Present::Unloaded(unloaded) => unloaded.checkpoint.clone(),
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let Some(present) = self.existing()? else { return Ok(None) };
        descriptors::wait(|| present.get(key), lacks_descriptors)
    }

    fn scan(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'static> {
        match self.existing() {
            Ok(Some(present)) => present.scan(from, to, reverse, None),
            Ok(None) => Box::new(std::iter::empty()),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn ingest(
        &self,
        checkpoint: Checkpoint,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        if self.shared.may_compress() && !self.present()?.compresses {
            // The tree gets its settings when it is opened.
            self.unload();
        }
        let present = self.present()?;
        descriptors::await_room();
        present.ingest(Some(checkpoint), run)?;
        self.shared.compactor.request(&present);
        Ok(())
    }

    fn view(&self) -> Arc<dyn StateView> {
        match self.existing() {
            Ok(Some(present)) => LsmView::of(present),
            Ok(None) => Arc::new(NoView { checkpoint: None, error: None }),
            Err(error) => Arc::new(NoView { checkpoint: self.checkpoint(), error: Some(error) }),
        }
    }

    fn built(&self, generation: u64) -> Result<Arc<dyn StateView>, StateError> {
        // A finished generation is completely received, but not in use yet. A concurrent switch can
        // make it the current generation. So check the finished generations before the current one.
        // In the opposite order, both checks could miss that generation.
        let finished = self.finished.lock().get(&generation).cloned();
        let found = match finished {
            Some(finished) => finished,
            None if self.generation() == generation => self.present()?,
            None => return Err(StateError::NoGeneration(generation)),
        };
        let found = Some(found).filter(|found| found.number() == generation);
        Ok(LsmView::of(found.ok_or(StateError::NoGeneration(generation))?))
    }

    fn build(&self, generation: u64) -> Result<Box<dyn StateBuilder>, StateError> {
        if generation == self.generation() {
            return Err(StateError::InUse(generation));
        }
        let mut finished = self.finished.lock();
        for (_, passed_over) in std::mem::take(&mut *finished) {
            passed_over.delete_after_use();
        }
        let claim = Claim::new(&self.group, generation)?;
        self.group.directory.remove_generation(self.group.id, generation)?;
        let built = Generation::open(&self.shared, claim)?;
        self.group.directory.sync_group(self.group.id)?;
        Ok(Box::new(LsmBuilder::new(built, self.finished.clone())))
    }

    fn switch(&self, generation: u64) -> Result<(), StateError> {
        if generation == self.generation() {
            return Ok(());
        }
        let mut finished = self.finished.lock();
        let next = finished.remove(&generation).ok_or(StateError::NoGeneration(generation))?;
        for (_, passed_over) in std::mem::take(&mut *finished) {
            passed_over.delete_after_use();
        }
        self.group.directory.mark_used(self.group.id, generation);
        let _opening = self.opening.lock();
        let last = std::mem::replace(&mut *self.present.write(), Present::Loaded(next.clone()));
        match last {
            Present::Loaded(last) => last.delete_after_use(),
            // Ignore an error here: the engine deletes the directory when it opens the group again.
            Present::Unloaded(last) => {
                let _ = self.group.directory.remove_generation(self.group.id, last.number);
            }
        }
        self.shared.compactor.request(&next);
        Ok(())
    }

    fn generation(&self) -> u64 {
        match &*self.present.read() {
            Present::Loaded(generation) => generation.number(),
            Present::Unloaded(unloaded) => unloaded.number,
        }
    }

    fn size_bytes(&self) -> u64 {
        match &*self.present.read() {
            Present::Loaded(generation) => generation.size_bytes(),
            Present::Unloaded(unloaded) => unloaded.size_bytes,
        }
    }

    fn on_damage(&self, listener: Box<dyn FnOnce(&StateError) + Send>) {
        self.group.damage.listen(listener);
    }

    fn set_account(&self, account: Account) {
        *self.group.account.lock() = account;
        if let Present::Loaded(generation) = &*self.present.read() {
            generation.measure();
        }
    }

    fn reclaim(&self) {
        // If the files cannot be opened, the next read or ingestion reports the error.
        let Ok(Some(present)) = self.existing() else { return };
        present.request_reclamation();
        self.shared.compactor.request(&present);
    }

    fn is_reclaiming(&self) -> bool {
        match &*self.present.read() {
            Present::Loaded(generation) => generation.is_reclaiming(),
            Present::Unloaded(_) => false,
        }
    }

    fn unload(&self) {
        let mut present = self.present.write();
        let unloaded = match &*present {
            Present::Loaded(generation) if generation.may_unload() => Unloaded {
                number: generation.number(),
                checkpoint: generation.checkpoint(),
                size_bytes: generation.size_bytes(),
                is_new: false,
            },
            _ => return,
        };
        // The files stay open as long as a view, a scan or a merge uses them.
        if let Present::Loaded(last) =
            std::mem::replace(&mut *present, Present::Unloaded(Box::new(unloaded)))
            && let Err(in_use) = Arc::try_unwrap(last)
        {
            *present = Present::Loaded(in_use);
        }
    }
}

impl fmt::Debug for LsmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmState")
            .field("group", &self.group.id)
            .field("present", &*self.present.read())
            .finish()
    }
}

/// A read-only view of a [`Generation`] at one checkpoint. A generation is one tree with its files.
struct LsmView {
    generation: Arc<Generation>,
    pinned: SeqNo,
    checkpoint: Option<Checkpoint>,
}

impl LsmView {
    fn of(generation: Arc<Generation>) -> Arc<dyn StateView> {
        let (pinned, checkpoint) = generation.pin();
        Arc::new(Self { generation, pinned, checkpoint })
    }
}

impl StateView for LsmView {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.clone()
    }

    fn scan(&self, from: Bound<&[u8]>) -> Scan<'static> {
        self.generation.scan(from, Bound::Unbounded, false, Some(self.pinned))
    }
}

impl Drop for LsmView {
    fn drop(&mut self) {
        self.generation.unpin(self.pinned);
        self.generation.release();
    }
}

/// The view that a store returns if it has no files, or cannot open them.
#[derive(Debug)]
struct NoView {
    checkpoint: Option<Checkpoint>,
    error: Option<StateError>,
}

impl StateView for NoView {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.clone()
    }

    fn scan(&self, _: Bound<&[u8]>) -> Scan<'static> {
        Box::new(self.error.clone().map(Err).into_iter())
    }
}

impl fmt::Debug for LsmView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmView")
            .field("generation", &self.generation)
            .field("pinned", &self.pinned)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::GroupId;
    use tempfile::TempDir;

    use super::{
        super::{LsmEngine, LsmOptions},
        *,
    };

    #[test]
    fn unloading_does_not_wait_for_files_that_another_thread_opens() {
        let directory = TempDir::new().unwrap();
        let engine = LsmEngine::open(directory.path(), &LsmOptions::default()).unwrap();
        let group = OpenGroup::new(GroupId(1), engine.shared.directory.clone());
        let state = LsmState::new(engine.shared.clone(), group, Present::new());
        let _opening = state.opening.lock();
        state.unload();
        assert_eq!(state.size_bytes(), 0);
    }
}
