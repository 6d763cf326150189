//! Loads a base into the real state machine, applies segments, and checks their marks.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use conclave_catalog::CATALOG;
use conclave_consensus::{Entry, GroupId, Slot, SnapshotMeta};
use conclave_kv::{OpenError, Options, trace::Step};
use conclave_storage::{StateEngine, StateError, StateMachine};
use futures::StreamExt as _;

use crate::{
    Archive, Check, Error, Mark, Object, Segment, Timeline,
    names::{BaseName, Name},
    object::MALFORMED,
};

/// A replay writes its changes to the state engine when they have this size.
const PENDING_BYTES_MAX: usize = if cfg!(test) { 600 } else { 64 << 20 };

/// Numbers the groups in the state engines for replays, which several archives can share.
static SCRATCH_GROUPS: AtomicU64 = AtomicU64::new(1);

#[derive(Debug)]
pub(crate) enum Machine {
    Store(Box<conclave_kv::Machine>),
    Catalog(conclave_catalog::Machine, conclave_catalog::Reader),
}

/// A state machine on its way through the archive.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) machine: Machine,
    pub(crate) slot: Slot,
    /// The replay applies no further entry when it has this revision.
    pub(crate) revision_max: Option<i64>,
    /// Collects the steps of transactions and the marks, unless it is `None`.
    pub(crate) journal: Option<(Vec<Step>, Vec<Mark>)>,
    /// Whether the state has contradicted a mark.
    pub(crate) has_diverged: bool,
    /// A slot, and the hash of the changes after it.
    hashed: (Slot, u64),
    done_bytes: u64,
    total_bytes: u64,
    /// This field is last, because the machine must close its state first.
    _scratch: Scratch,
}

#[derive(Debug)]
struct Scratch(Arc<dyn StateEngine>, GroupId);

impl Drop for Scratch {
    fn drop(&mut self) {
        // This fails while a reader is left. The data then stays until the engine is deleted.
        let _ = self.0.remove(self.1);
    }
}

impl Archive {
    /// Loads a base. `until` is the slot up to which the progress is measured.
    pub(crate) async fn load(
        &self,
        timeline: &Timeline,
        base: BaseName,
        until: Slot,
    ) -> Result<Replay, Error> {
        let stream = timeline.stream;
        let (head, head_name) = (self.head(stream, base).await?, stream.name(Name::Base(base)));
        let blame = |error| match error {
            StateError::Damaged(_) | StateError::Unsorted | StateError::KeyTooLong(_) => {
                Error::damaged(&head_name, format!("cannot be loaded ({error})"))
            }
            error => Error::Scratch(error),
        };
        let group = GroupId(SCRATCH_GROUPS.fetch_add(1, Ordering::Relaxed));
        let state = self.scratch.store(group, 0).map_err(Error::Scratch)?;
        let machine = if stream.group == CATALOG {
            let (machine, reader) = conclave_catalog::Machine::open(state, None).map_err(blame)?;
            Machine::Catalog(machine, reader)
        } else {
            let (mut machine, _) =
                conclave_kv::Machine::open_at_level(state, Options::default(), head.first_level)
                    .map_err(|OpenError::Engine(error)| blame(error))?;
            machine.begin_trace();
            Machine::Store(Box::new(machine))
        };
        let mut replay = Replay {
            machine,
            slot: base.slot,
            revision_max: None,
            journal: None,
            has_diverged: false,
            hashed: (base.slot, 0),
            done_bytes: 0,
            total_bytes: timeline.replay_bytes(base, until),
            _scratch: Scratch(Arc::clone(&self.scratch), group),
        };
        if base.slot > Slot(0) {
            let mut sink = replay.machine().receive(1).map_err(blame)?;
            let names = head.parts.iter().map(|sum| Name::Part(base.slot, base.time, *sum));
            let mut parts = self.read_all(stream, names.collect(), |name| name);
            while let Some((_, part)) = parts.next().await.transpose()? {
                sink.piece(part.open()?).map_err(blame)?;
                self.report(timeline, &mut replay, &part);
            }
            let meta = sink.finish().map_err(blame)?;
            if meta.slot != base.slot {
                return Err(Error::damaged(&head_name, MALFORMED));
            }
            replay.machine().install(&meta).map_err(blame)?;
        }
        Ok(replay)
    }

    /// Applies the entries up to `until`, which must be in the replay's chain.
    pub(crate) async fn advance(
        &self,
        timeline: &Timeline,
        replay: &mut Replay,
        until: Slot,
    ) -> Result<(), Error> {
        let path = timeline.path(replay.slot, until);
        let mut objects = self.read_all(timeline.stream, path, Name::Segment);
        while let Some((name, object)) = objects.next().await.transpose()? {
            replay.segment(&object.name, &Segment::decode(&object, name)?, until)?;
            self.report(timeline, replay, &object);
            if replay.has_revision() {
                return Ok(());
            }
        }
        assert_eq!(replay.slot, until, "a replay must stay within its chain");
        Ok(())
    }

    fn report(&self, timeline: &Timeline, replay: &mut Replay, done: &Object) {
        replay.done_bytes = replay.total_bytes.min(replay.done_bytes + done.bytes.len() as u64);
        (self.progress)(timeline.stream.group, replay.done_bytes, replay.total_bytes);
    }
}

impl Replay {
    fn machine(&mut self) -> &mut dyn StateMachine {
        match &mut self.machine {
            Machine::Store(machine) => &mut **machine,
            Machine::Catalog(machine, _) => machine,
        }
    }

    /// Returns `None` for the catalog.
    pub(crate) fn reader(&self) -> Option<conclave_kv::Reader> {
        match &self.machine {
            Machine::Store(machine) => Some(machine.reader()),
            Machine::Catalog(..) => None,
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        match &self.machine {
            Machine::Store(machine) => machine.reader().revision(),
            Machine::Catalog(_, reader) => reader.version().cast_signed(),
        }
    }

    fn has_revision(&self) -> bool {
        self.revision_max.is_some_and(|revision| self.revision() >= revision)
    }

    fn segment(&mut self, object: &str, segment: &Segment, until: Slot) -> Result<(), Error> {
        let before = Slot(segment.entries[0].slot.0 - 1);
        let starts = std::iter::once(before).chain(segment.marks.iter().map(|mark| mark.slot));
        let index = |slot: Slot| (slot.0 - before.0) as usize;
        for (start, mark) in starts.zip(&segment.marks) {
            if mark.slot <= self.slot {
                continue;
            }
            self.apply(&segment.entries[index(self.slot)..index(mark.slot.min(until))])?;
            if self.slot < mark.slot {
                break;
            }
            // A base or another segment can end between two marks. The hash is then incomplete.
            let (hashed_from, hashed) = std::mem::replace(&mut self.hashed, (mark.slot, 0));
            if let Some(Check { revision, hash }) = mark.check
                && (revision != self.revision() || (hashed_from == start && hash != hashed))
            {
                self.has_diverged = true;
                let why =
                    format!("records other data for revision {revision} than its replay gives");
                return Err(Error::damaged(object, why));
            }
            if let Some((_, marks)) = &mut self.journal {
                marks.push(*mark);
            }
        }
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), Error> {
        for batch in entries.chunks(if self.revision_max.is_some() { 1 } else { 1024 }) {
            if self.has_revision() {
                break;
            }
            self.machine().apply(batch, &|_| false, &mut Vec::new());
            self.slot = batch[batch.len() - 1].slot;
            if let Machine::Store(machine) = &mut self.machine {
                let trace = machine.take_trace();
                self.hashed.1 = self.hashed.1.wrapping_add(trace.hash);
                if let Some((steps, _)) = &mut self.journal {
                    steps.extend(trace.steps);
                }
            }
            let (slot, machine) = (self.slot, self.machine());
            if machine.pending_bytes() >= PENDING_BYTES_MAX
                && let Some(job) = machine.checkpoint(SnapshotMeta { slot, ..Default::default() })
            {
                job.run().map_err(Error::Scratch)?;
                machine.checkpointed();
            }
        }
        Ok(())
    }
}
