//! Checks that every committed entry is in the logs of the leaders of all higher terms (Raft,
//! figure 3; Ongaro's thesis, section 3.6.3).
//!
//! The checker does not know in which term an entry was committed. It uses an upper bound `T`
//! instead: the term of the first node that applied the entry. The leaders of all terms above `T`
//! must have the entry. The leader of a term below `T` is allowed to lack the entry, even if
//! delayed votes elect this leader after the entry was applied.

use std::collections::BTreeMap;

use conclave_consensus::{Ballot, NodeId, Slot};

use super::{LogMatching, MirrorEntry, Violation};

/// Records the committed entries, each with an upper bound for the term in which it was committed.
#[derive(Debug, Default)]
pub struct LeaderCompleteness {
    committed: BTreeMap<Slot, (MirrorEntry, Ballot)>,
}

impl LeaderCompleteness {
    /// Records an entry that is applied for the first time on any node. `seen_in` is the ballot of
    /// that node, which is its term in Raft.
    pub fn committed(&mut self, slot: Slot, entry: MirrorEntry, seen_in: Ballot) {
        self.committed.insert(slot, (entry, seen_in));
    }

    /// Checks the log of a node that becomes leader.
    ///
    /// # Errors
    /// If the log lacks an entry that was committed in a lower term.
    pub fn leads(&self, node: NodeId, ballot: Ballot, logs: &LogMatching) -> Result<(), Violation> {
        let first = logs.first(node);
        for (slot, (entry, seen_in)) in self.committed.range(first..) {
            let held = logs.at(node, *slot);
            if *seen_in < ballot && !held.is_some_and(|held| held.is(entry)) {
                return Err(Violation::new(
                    "leader completeness",
                    format!(
                        "node {node} leads in {ballot:?} and holds {held:?} at slot {slot}, where \
                         {entry:?} was committed in {seen_in:?} or before"
                    ),
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{Entry, Kind, LogOp, ProposalId};

    use super::*;

    #[test]
    fn fires_on_a_leader_without_a_committed_entry() {
        let entry = Entry {
            slot: Slot(1),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: Bytes::from_static(b"a"),
        };
        let (mut check, mut logs) = (LeaderCompleteness::default(), LogMatching::default());
        logs.change(NodeId(1), &LogOp::Put(entry.clone().into())).unwrap();
        check.committed(Slot(1), MirrorEntry::of(&entry), Ballot::term(2));
        assert!(check.leads(NodeId(1), Ballot::term(3), &logs).is_ok());
        assert!(
            check.leads(NodeId(2), Ballot::term(2), &logs).is_ok(),
            "it may win an old election late"
        );
        assert!(check.leads(NodeId(2), Ballot::term(3), &logs).is_err());
        logs.reboot(NodeId(2), Slot(2), None, &[]).unwrap();
        assert!(
            check.leads(NodeId(2), Ballot::term(3), &logs).is_ok(),
            "its state contains the entry"
        );
    }
}
