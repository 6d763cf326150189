//! Defines what a member remembers about a stream, for renewals and for observers of elections.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_api::etcdserverpb::LeaseKeepAliveRequest;
use conclave_api::v3electionpb::LeaderResponse;

use crate::messages::{framed, unframed};

/// What the client gets for an answer of the source.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Relay {
    Pass,
    /// These bytes, which can be empty.
    Replace(Bytes),
    /// The source cannot continue the stream.
    End,
}

/// Follows a stream, so that another source can continue it. All messages have their prefix.
pub(super) trait Ledger: Send {
    /// Records a request of the client, and returns what the source gets for it.
    fn asks(&mut self, request: Bytes) -> Bytes;

    /// Whether [`answers`](Self::answers) needs more of a message than this start.
    fn needs_whole(&self, start: &[u8]) -> bool;

    /// Records an answer. Only a whole message can be replaced.
    fn answers(&mut self, message: &[u8]) -> Relay;

    /// Follows further bytes of the message whose start [`answers`](Self::answers) has got.
    fn passes(&mut self, _: &[u8]) {}

    /// The requests with which a new source begins, and the number of watches that they continue.
    fn resume(&mut self) -> (VecDeque<Bytes>, usize);

    /// The oldest request that the client waits for.
    fn awaited(&self) -> Option<Bytes>;

    /// The memory of the requests that have no answer yet.
    fn asked_bytes(&self) -> usize;

    /// The memory of all else.
    fn kept_bytes(&self) -> usize;

    /// What the client needs to continue the stream itself.
    fn farewell(&mut self) -> Vec<Bytes> {
        Vec::new()
    }
}

/// The leases whose renewal has no answer yet. A source answers in the order of the requests.
#[derive(Default)]
pub(super) struct Renewals(VecDeque<i64>);

impl Ledger for Renewals {
    fn asks(&mut self, request: Bytes) -> Bytes {
        self.0.extend(unframed(&request).map(|renewal: LeaseKeepAliveRequest| renewal.id));
        request
    }

    fn needs_whole(&self, _: &[u8]) -> bool {
        true
    }

    fn answers(&mut self, _: &[u8]) -> Relay {
        self.0.pop_front();
        Relay::Pass
    }

    fn resume(&mut self) -> (VecDeque<Bytes>, usize) {
        (self.0.iter().map(|&id| framed(&LeaseKeepAliveRequest { id })).collect(), 0)
    }

    fn awaited(&self) -> Option<Bytes> {
        self.0.front().map(|&id| framed(&LeaseKeepAliveRequest { id }))
    }

    fn asked_bytes(&self) -> usize {
        self.0.len() * size_of::<i64>()
    }

    fn kept_bytes(&self) -> usize {
        0
    }
}

/// The request of an observer, and the last leader that it has heard of.
#[derive(Default)]
pub(super) struct Leaders {
    request: Option<Bytes>,
    /// The revisions of the creation and of the last change of the leader's key.
    told: Option<(i64, i64)>,
    sources: u32,
}

impl Ledger for Leaders {
    fn asks(&mut self, request: Bytes) -> Bytes {
        self.request.get_or_insert_with(|| request.clone());
        request
    }

    fn needs_whole(&self, _: &[u8]) -> bool {
        true
    }

    fn answers(&mut self, message: &[u8]) -> Relay {
        let answer = unframed::<LeaderResponse>(&Bytes::copy_from_slice(message));
        let leader = answer.and_then(|it| it.kv).map(|kv| (kv.create_revision, kv.mod_revision));
        // A new source begins with the present leader.
        if std::mem::replace(&mut self.told, leader) == leader {
            return Relay::Replace(Bytes::new());
        }
        Relay::Pass
    }

    fn resume(&mut self) -> (VecDeque<Bytes>, usize) {
        self.sources += 1;
        (self.request.iter().cloned().collect(), 0)
    }

    /// An election without a leader has no answer, so only the first source has a time limit.
    fn awaited(&self) -> Option<Bytes> {
        self.request.clone().filter(|_| self.sources == 0)
    }

    fn asked_bytes(&self) -> usize {
        0
    }

    fn kept_bytes(&self) -> usize {
        self.request.as_ref().map_or(0, Bytes::len)
    }
}
