//! Remembers the log on which each replica of another node runs.
//!
//! A replica that returns with an empty log has forgotten its votes and its entries. Together with
//! a lagging replica, it could form a quorum that lacks acknowledged commands.

use conclave_consensus::{LogOp, ReplicaId};
use prost::Message as _;

use crate::HostRecord;

/// Maximum number of replica ids in an identity. A full list stands for all ids.
const REPLICAS_MAX: usize = 32;
/// Maximum number of remembered logs. A further log replaces the oldest one.
const LOGS_MAX: usize = 1_024;

/// What a node tells the other nodes about its log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LogIdentity {
    #[prost(fixed64, tag = "1")]
    pub(crate) node: u64,
    /// A random number.
    #[prost(fixed64, tag = "2")]
    pub(crate) id: u64,
    /// The epoch in which a used log got this id, or zero for a new log. A log has no id if
    /// `1d915abc` or an older release has run it last. Other nodes can still know its former id.
    #[prost(uint64, tag = "3")]
    pub(crate) adopted_in: u64,
    /// The ids of the log's replicas, in any group.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) replicas: Vec<u64>,
}

impl LogIdentity {
    /// Adds a replica. Returns whether this has changed the identity.
    pub(crate) fn add(&mut self, replica: ReplicaId) -> bool {
        let is_new = !self.has(replica.0);
        if is_new {
            self.replicas.push(replica.0);
        }
        is_new
    }

    fn has(&self, replica: u64) -> bool {
        self.replicas.len() >= REPLICAS_MAX || self.replicas.contains(&replica)
    }

    /// Whether this log runs a replica that belongs to the log `known`.
    fn displaces(&self, known: &Self) -> bool {
        self.node == known.node
            && self.id != known.id
            && self.adopted_in <= known.adopted_in
            && (self.replicas.iter().any(|replica| known.has(*replica))
                || known.replicas.iter().any(|replica| self.has(*replica)))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Known,
    /// The log or one of its replicas is new. The caller must store the [`KnownLogs`].
    New,
    Refused,
}

/// Further fields of the [`HostRecord`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct KnownLogs {
    /// This node's log, without its replicas.
    #[prost(message, optional, tag = "4")]
    pub(crate) own: Option<LogIdentity>,
    #[prost(message, repeated, tag = "5")]
    others: Vec<LogIdentity>,
}

impl KnownLogs {
    /// Judges the log of another node, and remembers it unless it is refused.
    pub(crate) fn meet(&mut self, log: &LogIdentity) -> Verdict {
        if self.others.iter().any(|known| log.displaces(known)) {
            return Verdict::Refused;
        }
        let found = self.others.iter().position(|known| known.id == log.id);
        let index = found.unwrap_or_else(|| {
            if self.others.len() >= LOGS_MAX {
                self.others.remove(0);
            }
            self.others.push(LogIdentity { replicas: Vec::new(), ..*log });
            self.others.len() - 1
        });
        let mut is_new = found.is_none();
        for replica in &log.replicas {
            is_new |= self.others[index].add(ReplicaId(*replica));
        }
        if is_new { Verdict::New } else { Verdict::Known }
    }

    /// The operations that store the whole record of the node.
    pub(crate) fn write_with(&self, host: &HostRecord) -> Vec<LogOp> {
        vec![LogOp::Meta([host.encode_to_vec(), self.encode_to_vec()].concat().into())]
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    #[test]
    fn a_log_is_refused_only_with_a_replica_of_another_log() {
        let mut known = KnownLogs::default();
        for (case, node, id, adopted_in, replicas, verdict) in [
            ("first contact", 2, 10, 0, vec![2], New),
            ("restart", 2, 10, 0, vec![2], Known),
            ("further group", 2, 10, 0, vec![5], New),
            ("empty log", 2, 11, 0, vec![2], Refused),
            ("empty log, further group", 2, 11, 0, vec![5], Refused),
            ("the real log returns", 2, 10, 0, vec![2, 5], Known),
            ("downgrade and upgrade", 2, 12, 4, vec![2], New),
            ("empty log after that", 2, 13, 0, vec![2], Refused),
            ("empty log, new replica", 2, 13, 0, vec![6], New),
            ("another node", 3, 14, 0, (0..99).collect(), New),
            ("a replica beyond the limit", 3, 15, 0, vec![98], Refused),
        ] {
            assert_eq!(
                known.meet(&LogIdentity { node, id, adopted_in, replicas }),
                verdict,
                "{case}"
            );
        }
    }

    #[test]
    fn earlier_versions_read_the_record() {
        let host = HostRecord { cluster: 1, node: 2, epoch: 3 };
        let known = KnownLogs { own: Some(LogIdentity::default()), others: Vec::new() };
        let [LogOp::Meta(meta)] = &known.write_with(&host)[..] else { panic!("no record") };
        assert_eq!(HostRecord::decode(meta.clone()).unwrap(), host);
    }
}
