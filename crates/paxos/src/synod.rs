//! The Synod protocol: how replicas choose one value (Lamport, *The Part-Time Parliament*, 1998;
//! *Paxos Made Simple*, 2001).
//!
//! # The problem
//!
//! Any replica can propose a value. Messages can be lost, repeated and reordered. Replicas can stop
//! and restart from their disk. The protocol must ensure that at most one value is *chosen*, and
//! that all replicas that learn a chosen value learn the same value. A value is chosen when a
//! *commit quorum* of acceptors has accepted it in one ballot.
//!
//! # The rules
//!
//! A [`Ballot`] names one attempt of one proposer. Ballots are totally ordered, and each ballot
//! belongs to only one proposer.
//!
//! 1. **Phase 1.** A proposer asks the acceptors to *promise* its ballot. An acceptor promises the
//!    ballot unless it has promised a higher ballot ([`Promise::prepare`]). With the promise it
//!    reports the last value that it accepted. From then on it takes part in no lower ballot.
//! 2. **Phase 2.** As soon as an *elect quorum* has promised, the proposer's value is fixed. It is
//!    the reported value with the highest ballot, or the proposer's own value if there was no
//!    report ([`Reports`]). The proposer asks the acceptors to accept this value. An acceptor
//!    accepts the value unless it has promised a higher ballot in the meantime
//!    ([`Promise::accept`]).
//! 3. Promises and acceptances are durable before the acceptor answers.
//!
//! # Why it is safe
//!
//! Every elect quorum intersects every commit quorum. Suppose that *v* was chosen in ballot *b*,
//! and that *c* is the lowest ballot above *b* in which another value is proposed. Some acceptor
//! both accepted *v* in *b* and promised *c*. It accepted *v* first, because after promising *c* it
//! would have refused *b*.
//!
//! So in its promise of *c*, this acceptor reported a value that it had accepted in *b* or in a
//! ballot between *b* and *c*. That value is *v*, because *c* is the lowest ballot above *b* with
//! another value. For the same reason no acceptor reported another value with a higher ballot than
//! *b*. So the proposer of *c* proposes *v*, which contradicts the assumption.
//!
//! The proof does not need majorities. It needs only that the two kinds of quorums intersect
//! (Howard, Malkhi and Spiegelman, *Flexible Paxos*, 2016).
//!
//! # From here to a log
//!
//! Multi-Paxos runs one Synod per slot, but runs the first phase only one time, for all slots
//! together. All slots of the log share a single [`Promise`]. For each slot, the log keeps the last
//! acceptance. A new leader collects [`Reports`] for each slot that might be undecided.
//! [`Acceptor`] and [`Proposer`] combine the same parts for one slot. `examples/synod.rs` shows two
//! concurrent proposers.

use std::collections::BTreeSet;

use conclave_consensus::{Ballot, Membership, ReplicaId};

/// The ballot that an acceptor has promised. The acceptor takes part in no lower ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Promise(Ballot);

/// A refusal: the acceptor has promised a higher ballot. The proposer must start again with an even
/// higher ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the acceptor has promised ballot {} of replica {}", .promised.round, .promised.replica)]
pub struct Refused {
    /// The promised ballot.
    pub promised: Ballot,
}

impl Promise {
    /// Restores a recorded promise.
    #[must_use]
    pub fn new(ballot: Ballot) -> Self {
        Self(ballot)
    }

    /// The highest promised ballot.
    #[must_use]
    pub fn ballot(self) -> Ballot {
        self.0
    }

    /// Phase 1: promises the ballot. A repeated request gets the same promise again.
    ///
    /// # Errors
    /// If a higher ballot was promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<(), Refused> {
        if ballot < self.0 {
            return Err(Refused { promised: self.0 });
        }
        self.0 = ballot;
        Ok(())
    }

    /// Phase 2: checks whether the acceptor can accept a value in the ballot. If so, this call also
    /// promises the ballot.
    ///
    /// # Errors
    /// If a higher ballot was promised.
    pub fn accept(&mut self, ballot: Ballot) -> Result<(), Refused> {
        self.prepare(ballot)
    }
}

/// A value and the ballot in which an acceptor accepted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptance<V> {
    /// The ballot.
    pub ballot: Ballot,
    /// The value.
    pub value: V,
}

/// The accepted values that acceptors reported for one slot. Keeps only the value with the highest
/// ballot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reports<V>(Option<Acceptance<V>>);

impl<V> Default for Reports<V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<V> Reports<V> {
    /// Adds a report. Two reports with the same ballot hold the same value, because only one value
    /// is proposed in a ballot.
    pub fn add(&mut self, report: Acceptance<V>) {
        if self.0.as_ref().is_none_or(|highest| highest.ballot < report.ballot) {
            self.0 = Some(report);
        }
    }

    /// The value that the proposer must propose, or `None` if the proposer can propose any value.
    pub fn binding(self) -> Option<V> {
        self.0.map(|highest| highest.value)
    }
}

/// An acceptor of the Synod protocol, which chooses a single value. Both fields must be durable
/// before the acceptor answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptor<V> {
    promise: Promise,
    accepted: Option<Acceptance<V>>,
}

impl<V> Default for Acceptor<V> {
    fn default() -> Self {
        Self { promise: Promise::default(), accepted: None }
    }
}

impl<V: Clone> Acceptor<V> {
    /// Phase 1: promises the ballot and reports the last accepted value.
    ///
    /// # Errors
    /// If a higher ballot was promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<Option<Acceptance<V>>, Refused> {
        self.promise.prepare(ballot)?;
        Ok(self.accepted.clone())
    }

    /// Phase 2: accepts the value.
    ///
    /// # Errors
    /// If a higher ballot was promised.
    pub fn accept(&mut self, ballot: Ballot, value: V) -> Result<(), Refused> {
        self.promise.accept(ballot)?;
        self.accepted = Some(Acceptance { ballot, value });
        Ok(())
    }
}

/// One proposer's attempt in one ballot. No other proposer uses this ballot.
#[derive(Clone, Debug)]
pub struct Proposer<V> {
    membership: Membership,
    wish: V,
    promised: BTreeSet<ReplicaId>,
    reports: Reports<V>,
    /// The value that the acceptors must accept. `None` until an elect quorum has promised.
    value: Option<V>,
    accepted: BTreeSet<ReplicaId>,
}

impl<V: Clone> Proposer<V> {
    /// Starts an attempt to get the value `wish` chosen. The acceptors are the voters of
    /// `membership`.
    #[must_use]
    pub fn new(membership: Membership, wish: V) -> Self {
        let (promised, accepted) = (BTreeSet::new(), BTreeSet::new());
        Self { membership, wish, promised, reports: Reports::default(), value: None, accepted }
    }

    /// Handles an acceptor's promise. After an elect quorum has promised, returns the value that
    /// the acceptors must accept.
    pub fn on_promise(&mut self, from: ReplicaId, report: Option<Acceptance<V>>) -> Option<&V> {
        if self.value.is_none() {
            self.promised.insert(from);
            report.into_iter().for_each(|report| self.reports.add(report));
            if self.membership.is_elect_quorum(|replica| self.promised.contains(&replica)) {
                let binding = std::mem::take(&mut self.reports).binding();
                self.value = Some(binding.unwrap_or_else(|| self.wish.clone()));
            }
        }
        self.value.as_ref()
    }

    /// Records that the acceptor `from` has accepted the value. Returns the value if it is chosen.
    pub fn on_accepted(&mut self, from: ReplicaId) -> Option<&V> {
        self.accepted.insert(from);
        let chosen = self.membership.is_commit_quorum(|replica| self.accepted.contains(&replica));
        self.value.as_ref().filter(|_| chosen)
    }
}
