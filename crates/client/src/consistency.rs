//! How recent the data of a read must be.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_api::etcdserverpb::RangeRequest;
use tonic::{Request, metadata::AsciiMetadataValue};

use crate::kv::Revision;

/// The metadata key for the consistency of a read.
const CONSISTENCY: &str = "conclave-consistency";

/// How recent the data of a read must be. A read with a weaker level is faster, because the
/// answering member seldom or never needs to ask the leader.
///
/// etcd knows only `Linearizable` and `Stale`. It treats the other levels as `Linearizable`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// The read sees at least this revision. Each later read also sees at least the newest revision
    /// that the handle has seen so far.
    Session(Revision),
    /// The data is at most this old: the read sees every write that was acknowledged at least this
    /// long before the read began. The duration is rounded down to whole milliseconds.
    Bounded(Duration),
    /// The read can see a state of any age. A later read can even see an older state than this
    /// read.
    Stale,
}

/// The consistency of a handle's reads, and the newest revision that the handle has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads {
    level: Consistency,
    /// The newest revision that the handle has seen. All clones of the handle share it.
    seen: Arc<AtomicI64>,
}

impl Reads {
    /// Returns the settings for a new handle with `level`. Normally, the new handle shares `seen`
    /// with `self`. With `Session(revision)`, the new handle gets its own `seen`, which starts at
    /// `revision`.
    pub(crate) fn at(&self, level: Consistency) -> Self {
        let seen = match level {
            Consistency::Session(revision) => Arc::new(AtomicI64::new(revision.0)),
            _ => Arc::clone(&self.seen),
        };
        Self { level, seen }
    }

    /// Returns the settings of a handle to another store. The new handle has seen no revision yet,
    /// because the revisions of two stores are not comparable.
    pub(crate) fn elsewhere(&self) -> Self {
        Self { level: self.level, seen: Arc::default() }
    }

    pub(crate) fn seen(&self) -> Revision {
        Revision(self.seen.load(Relaxed))
    }

    /// Records that the handle has seen a revision.
    pub(crate) fn note(&self, revision: Revision) {
        self.seen.fetch_max(revision.0, Relaxed);
    }

    /// Adds the level to a request.
    pub(crate) fn mark<Q>(&self, mut request: Request<Q>) -> Request<Q> {
        let level = match self.level {
            Consistency::Linearizable => return request,
            // If the handle has seen nothing yet, ask for revision 1, because every store has this
            // revision.
            Consistency::Session(_) => format!("session={}", self.seen().0.max(1)),
            Consistency::Bounded(age) => match age.as_millis() {
                // A server refuses a maximum age of zero. So send no level, and the server reads
                // linearizably.
                0 => return request,
                age => format!("bounded={}ms", u64::try_from(age).unwrap_or(u64::MAX)),
            },
            Consistency::Stale => "stale".to_owned(),
        };
        // The level consists of letters, digits and `=`, so it is always a valid metadata value.
        if let Ok(level) = AsciiMetadataValue::try_from(level) {
            request.metadata_mut().insert(CONSISTENCY, level);
        }
        request
    }

    /// Adds the consistency level to a read. For `Stale`, also sets the flag `serializable`,
    /// because etcd understands only that flag. If the caller has already set the flag, the read
    /// stays stale, whatever the level.
    pub(crate) fn mark_read(&self, mut request: Request<RangeRequest>) -> Request<RangeRequest> {
        if self.level == Consistency::Stale {
            request.get_mut().serializable = true;
            return self.mark(request);
        }
        if request.get_ref().serializable { request } else { self.mark(request) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked(reads: &Reads) -> Option<String> {
        let request = reads.mark_read(Request::new(RangeRequest::default()));
        let level = request.metadata().get(CONSISTENCY)?;
        Some(level.to_str().unwrap().to_owned())
    }

    #[test]
    fn each_level_has_its_metadata() {
        let reads = Reads::default();
        let at = |level| marked(&reads.at(level));
        assert_eq!(at(Consistency::Linearizable), None);
        assert_eq!(at(Consistency::Session(Revision(7))).unwrap(), "session=7");
        assert_eq!(at(Consistency::Session(Revision(0))).unwrap(), "session=1");
        assert_eq!(
            at(Consistency::Bounded(Duration::from_millis(1_500))).unwrap(),
            "bounded=1500ms"
        );
        assert_eq!(at(Consistency::Bounded(Duration::from_micros(999))), None, "no weaker bound");
        let stale = reads.at(Consistency::Stale);
        assert_eq!(marked(&stale).unwrap(), "stale", "etcd's flag alone can wait after a restart");
        let flagged = stale.mark_read(Request::new(RangeRequest::default()));
        assert!(flagged.get_ref().serializable);
        assert_eq!(stale.mark(Request::new(())).metadata().get(CONSISTENCY).unwrap(), "stale");
    }

    #[test]
    fn a_session_never_goes_back() {
        let client = Reads::default();
        client.note(Revision(5));
        let session = client.at(Consistency::Session(client.seen()));
        session.clone().note(Revision(9));
        session.note(Revision(3));
        assert_eq!(marked(&session).unwrap(), "session=9");
        assert_eq!(client.seen(), Revision(5), "the client's other users do not wait for it");
        // A lock reads through its own linearizable handle. If that handle has seen a revision, the
        // session must see that revision too.
        session.at(Consistency::Linearizable).note(Revision(12));
        assert_eq!(marked(&session).unwrap(), "session=12");
        assert_eq!(marked(&session.elsewhere()).unwrap(), "session=1");
    }
}
