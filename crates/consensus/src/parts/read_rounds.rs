//! Tracks the linearizable reads of a leader until a quorum has confirmed them.
//!
//! A follower asks the leader for the slot at which the follower can serve its own reads. Such a
//! request is called a *question*.

use std::collections::VecDeque;

use super::Question;
use crate::{Effect, ReadError, ReadId, ReplicaId, Settings, Slot, StepError, Time, node_mutant};

/// Maximum number of unanswered questions that a leader keeps for each follower. The leader drops
/// further questions, and the follower repeats them later.
const QUESTIONS_MAX: usize = 64;

/// One in this many rounds asks all followers, so that the leader finds the quickest ones again.
const WIDE_EVERY: u64 = 16;

/// A narrow round is late after a heartbeat interval divided by this number.
const LATE_PER_BEAT: u32 = 4;

/// The origin of a read that the leader has not confirmed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A read on the leader itself.
    Local(ReadId),
    /// A question from a follower, on behalf of the reads that wait on that follower.
    Remote(ReplicaId, Question),
}

/// The reads that a leader has not confirmed yet. The leader confirms them without a log entry
/// (ReadIndex, Ongaro's thesis, section 6.4).
///
/// For each *round*, the leader stores its last committed slot and sends heartbeats. It waits until
/// every quorum that could elect a leader contains a replica that has answered. These answers prove
/// that no newer leader existed at the start of the round. So all reads that arrived before the
/// round can be served at the stored slot.
///
/// All reads that arrive before a round begins share this round. A follower's answer to the
/// heartbeat of one round also counts for all earlier rounds.
///
/// A round needs the answers of only some followers. So in Conclave's engines, a round is *narrow*
/// if no other round is open: it asks only the followers that have confirmed the last round. If a
/// narrow round is late, the leader asks all followers. The rule for confirming a round is the same
/// for all rounds, so the choice of the followers affects only the time of a read.
#[derive(Clone, Debug, Default)]
pub struct ReadRounds {
    /// The readers that wait for the next round.
    waiting: Vec<Reader>,
    open: VecDeque<Round>,
    /// The number of the last round.
    last: u64,
    /// The number of unconfirmed reads that began on the leader itself. Followers' questions do not
    /// count.
    locals: usize,
    /// The followers whose answers have confirmed the last round with reads.
    quickest: Vec<ReplicaId>,
    /// While the last round with reads is narrow and open: the time at which it is late.
    late_at: Option<Time>,
}

#[derive(Clone, Debug)]
struct Round {
    number: u64,
    at: Slot,
    readers: Vec<Reader>,
    /// The followers that have answered the heartbeat of this round or of a later round.
    answered: Vec<ReplicaId>,
}

impl ReadRounds {
    /// The number of the last round. The leader's heartbeats carry this number, and the answers
    /// repeat it.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Begins a round that confirms no reads, and returns its number. The leader needs such a round
    /// to renew its lease, for example.
    pub fn begin(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Whether no read is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.open.is_empty()
    }

    fn readers(&self) -> impl Iterator<Item = &Reader> {
        self.waiting.iter().chain(self.open.iter().flat_map(|round| &round.readers))
    }

    /// Adds a read on the leader itself.
    ///
    /// # Errors
    /// [`StepError::Busy`] if [`Settings::reads_max`] reads on the leader itself are already
    /// waiting.
    pub(super) fn add(&mut self, read: ReadId, settings: &Settings) -> Result<(), StepError> {
        if self.locals >= settings.reads_max {
            return Err(StepError::Busy);
        }
        self.locals += 1;
        self.waiting.push(Reader::Local(read));
        Ok(())
    }

    /// Adds a follower's question. Drops the question if it is already waiting, or if too many
    /// questions of this follower are waiting.
    pub(super) fn add_question(&mut self, from: ReplicaId, question: Question) {
        let reader = Reader::Remote(from, question);
        let is_known = self.readers().any(|other| *other == reader);
        let is_same =
            |reader: &&Reader| matches!(reader, Reader::Remote(other, _) if *other == from);
        if !is_known && self.readers().filter(is_same).count() < QUESTIONS_MAX {
            self.waiting.push(reader);
        }
    }

    /// Begins a round of heartbeats that confirms all waiting reads. `at` is the last committed
    /// slot. Returns false if no read is waiting, or if the number of unconfirmed rounds with reads
    /// has reached [`Settings::read_rounds_max`].
    pub(super) fn begin_for_reads(&mut self, at: Slot, settings: &Settings) -> bool {
        if self.waiting.is_empty() || self.open.len() >= settings.read_rounds_max {
            return false;
        }
        let number = self.begin();
        let readers = std::mem::take(&mut self.waiting);
        self.open.push_back(Round { number, at, readers, answered: Vec::new() });
        self.late_at = None;
        true
    }

    /// Makes the round that has just begun narrow, if the rules allow this.
    pub(super) fn narrow(
        &mut self,
        now: Time,
        settings: &Settings,
        are_enough: impl FnOnce(&[ReplicaId]) -> bool,
    ) {
        if self.open.len() == 1
            && !self.last.is_multiple_of(WIDE_EVERY)
            && are_enough(&self.quickest)
        {
            self.late_at = Some(now.after(settings.timing.heartbeat / LATE_PER_BEAT));
        }
    }

    /// Whether the last round with reads asks this follower.
    #[doc(hidden)]
    #[must_use]
    pub fn asks(&self, follower: ReplicaId) -> bool {
        self.late_at.is_none() || self.quickest.contains(&follower)
    }

    pub(super) fn late_at(&self) -> Option<Time> {
        self.late_at
    }

    /// Whether a narrow round is late. The leader must then send a heartbeat to all followers.
    #[doc(hidden)]
    pub fn take_late(&mut self, now: Time) -> bool {
        self.late_at.take_if(|late_at| *late_at <= now).is_some() && !node_mutant!(LateRoundWaits)
    }

    /// Records that a follower has answered a heartbeat of `round`.
    pub(super) fn answered(&mut self, from: ReplicaId, round: u64) {
        for open in self.open.iter_mut().take_while(|open| open.number <= round) {
            if !open.answered.contains(&from) {
                open.answered.push(from);
            }
        }
    }

    /// Removes the oldest round if enough followers have answered it. Returns the slot at which the
    /// round's reads can be served, and the origin of each read.
    pub(super) fn take_confirmed(
        &mut self,
        are_enough: impl FnOnce(&[ReplicaId]) -> bool,
    ) -> Option<(Slot, Vec<Reader>)> {
        let round = self.open.pop_front_if(|round| are_enough(&round.answered))?;
        self.locals -=
            round.readers.iter().filter(|reader| matches!(reader, Reader::Local(_))).count();
        (self.quickest, self.late_at) = (round.answered, None);
        Some((round.at, round.readers))
    }

    /// Fails the reads on the leader itself, because its leadership has ended. Followers notice the
    /// change of leader and fail their own reads.
    pub fn fail(self) -> impl Iterator<Item = Effect> {
        let in_rounds = self.open.into_iter().flat_map(|round| round.readers);
        self.waiting.into_iter().chain(in_rounds).filter_map(|reader| match reader {
            Reader::Local(id) => Some(Effect::ReadFailed { id, why: ReadError::LeaderChanged }),
            Reader::Remote(..) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_share_the_next_round_and_are_confirmed_in_order() {
        let settings = Settings { read_rounds_max: 2, ..Settings::default() };
        let mut rounds = ReadRounds::default();
        assert!(!rounds.begin_for_reads(Slot(1), &settings), "no read is waiting");
        rounds.add(ReadId(1), &settings).unwrap();
        rounds.add(ReadId(2), &settings).unwrap();
        assert!(rounds.begin_for_reads(Slot(5), &settings));
        assert_eq!(rounds.begin(), 2);
        rounds.add(ReadId(3), &settings).unwrap();
        assert!(rounds.begin_for_reads(Slot(7), &settings));
        rounds.add(ReadId(4), &settings).unwrap();
        assert!(!rounds.begin_for_reads(Slot(8), &settings), "two rounds are open");
        let local = |reads: &[u64]| reads.iter().map(|id| Reader::Local(ReadId(*id))).collect();
        let are_two = |answered: &[ReplicaId]| answered.len() == 2;
        rounds.answered(ReplicaId(2), 3);
        rounds.answered(ReplicaId(2), 3);
        assert_eq!(rounds.take_confirmed(are_two), None);
        rounds.answered(ReplicaId(3), 2);
        assert_eq!(rounds.take_confirmed(are_two), Some((Slot(5), local(&[1, 2]))));
        assert_eq!(rounds.take_confirmed(are_two), None);
        rounds.answered(ReplicaId(3), 3);
        assert_eq!(rounds.take_confirmed(are_two), Some((Slot(7), local(&[3]))));
        assert!(!rounds.is_empty());
        let failed = Effect::ReadFailed { id: ReadId(4), why: ReadError::LeaderChanged };
        assert!(rounds.fail().eq([failed]));
    }

    #[test]
    fn waiting_reads_and_questions_are_bounded() {
        let settings = Settings { reads_max: 1, ..Settings::default() };
        let mut rounds = ReadRounds::default();
        rounds.add(ReadId(1), &settings).unwrap();
        assert_eq!(rounds.add(ReadId(2), &settings), Err(StepError::Busy));
        rounds.begin_for_reads(Slot(1), &settings);
        assert_eq!(rounds.add(ReadId(2), &settings), Err(StepError::Busy));
        rounds.take_confirmed(|_| true);
        assert_eq!(rounds.add(ReadId(2), &settings), Ok(()));
        for number in 0..100 {
            for _ in 0..2 {
                rounds.add_question(ReplicaId(2), Question { life: 1, number });
            }
        }
        rounds.add_question(ReplicaId(3), Question { life: 1, number: 1 });
        assert_eq!(rounds.readers().count(), 1 + QUESTIONS_MAX + 1);
    }
}
