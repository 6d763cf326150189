//! Serves linearizable reads without a log entry. [`Reads`] describes the rules.
//!
//! A leader serves reads as soon as an entry of its term is committed. Before that, the leader does
//! not know which entries are committed.

use conclave_consensus::{
    Entries, Message, ReadId, ReadMode, ReplicaId, StepError, node_mutant,
    parts::{ReadMessage, ReadRounds, Reads},
};

use crate::{
    core::{Raft, Role},
    wire,
};

impl Raft {
    /// Returns the read logic that all engines share ([`Reads`]), connected to this replica's
    /// state.
    pub(crate) fn reads(&mut self) -> Reads<'_, impl Fn(ReplicaId, ReadMessage) -> Message> {
        let (id, term) = (self.id, self.meta.term);
        Reads {
            replica: id,
            now: self.now,
            settings: &self.settings,
            membership: self.members.current(),
            leader: self.leader,
            is_serving: self.is_serving(),
            committed: self.committed,
            rounds: match &mut self.role {
                Role::Leader(leader) => Some(&mut leader.reads),
                _ => None,
            },
            questions: &mut self.asking,
            outbox: &mut self.outbox,
            encode: move |to, message: ReadMessage| {
                wire::message(id, to, term, message.into(), Entries::default())
            },
        }
    }

    pub(crate) fn read_barrier(&mut self, id: ReadId, mode: ReadMode) -> Result<(), StepError> {
        let has_lease = mode == ReadMode::Lease && self.holds_lease();
        let has_lease =
            has_lease || (node_mutant!(SleepConfirmsReads) && self.is_leader() && self.is_asleep());
        self.reads().add(id, mode, has_lease)?;
        if self.is_leader() && !has_lease {
            self.stir();
        } else if mode == ReadMode::Follower {
            self.expect_leader();
        }
        Ok(())
    }

    /// If reads are waiting, sends a new round of heartbeats to confirm that this leader still
    /// leads. Sends no heartbeats while too many earlier rounds are unanswered.
    pub(crate) fn begin_read_round(&mut self) {
        if self.reads().begin_round() {
            self.reads().narrow_round();
            self.beat_where(ReadRounds::asks);
            self.reads().confirm();
        }
    }

    /// Asks all followers to confirm the reads, if the round that has asked only some is late.
    pub(crate) fn widen_late_round(&mut self) {
        if let Role::Leader(leader) = &mut self.role
            && leader.reads.take_late(self.now)
        {
            self.beat();
        }
    }
}
