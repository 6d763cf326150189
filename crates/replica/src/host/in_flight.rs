//! Tracks forwarded commands until the host knows their outcome.
//!
//! A follower forwards a command to the leader. If that leader dies, either the command is lost, or
//! the log of some replica still contains it. The host sends the command to the next leader only
//! when it knows that no earlier copy can still be chosen.
//!
//! # Rules
//!
//! A command can be forwarded with a *binding*, and is then called *bound*. The binding sets two
//! limits: the leader may propose the command only in one ballot, and only up to a given slot. Each
//! batch of bound commands has a number.
//!
//! 1. A leader proposes a batch only within these limits. Within a ballot, the batch numbers from
//!    each node must also increase ([`Taken`]). So the leader never proposes a late or duplicate
//!    copy of a batch. It can decline a new batch even after its leadership has ended.
//! 2. A leader appends batches in the order in which it accepts them. So once a command is chosen,
//!    the outcome of each earlier command of the same node and ballot is final too: the earlier
//!    command is already chosen, or it is lost.
//! 3. A command is lost if other entries are chosen in all slots that its binding allows.
//! 4. In some engines, a new leader names the last [slot](conclave_consensus::LossRule::At) in
//!    which commands of earlier ballots can be chosen. Once the log is chosen up to this slot, each
//!    such command is either in the log or lost. This rule holds only until a later ballot begins,
//!    because a later leader can put another entry into the named slot.
//! 5. The host may repeat a batch with the same binding, because rule 1 makes this safe. Otherwise
//!    the host sends a command again only if the command is lost. If the host cannot find out
//!    whether a command is lost, the client gets the error
//!    [`Unknown`](crate::ProposeError::Unknown).
//!
//! Raft uses rule 4, and its bindings allow any slot. Multi-Paxos uses rule 3, because a command
//! can still be chosen in its slot until another entry is chosen there. A Multi-Paxos binding
//! allows only a few slots beyond the end of the log. At the request of a follower, a new leader
//! fills these slots with no-ops.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use conclave_consensus::{Ballot, Entry, NodeId, Proposal, ProposalId, Slot, Time, mutant};

use super::notes::{Binding, Leads};

/// If a command has had no answer for this long, the host sends the command to the same leader
/// again.
const RESEND_AFTER: Duration = Duration::from_millis(500);
/// Maximum total size of commands that are sent again at the same time, in bytes. The limit
/// protects a slow leader from overload.
const RESENT_BYTES_MAX: usize = 1 << 20;
/// Initial value of [`InFlight::reach`]: how many slots beyond the end of the log a bound command
/// may take. `reach` doubles each time it is too small for a batch.
const REACH: u64 = 16;
/// Maximum value of [`InFlight::reach`]: how many slots beyond the end of the log a bound command
/// can take. The limit is necessary, because a new leader must fill all these slots with no-ops.
/// Commands that need more slots are sent without a binding.
pub(super) const REACH_MAX: u64 = 16_384;
/// The value of [`Sent::upto`] for a command that can take any slot.
const ANYWHERE: Slot = Slot(u64::MAX);

/// A forwarded command whose outcome this node does not know yet.
#[derive(Clone, Debug)]
pub(super) struct Sent {
    pub(super) proposal: Proposal,
    /// The time at which the command fails if no leader is found.
    pub(super) until: Time,
    /// The ballot of the leader to which the command was sent.
    ballot: Ballot,
    /// The number of the command's batch. `None` if the command was sent without a binding. A
    /// binding limits the command's ballot and slot.
    number: Option<u64>,
    /// The last slot that the command can take.
    upto: Slot,
    at: Time,
}

impl Sent {
    /// Whether the command is bound: it was sent with limits for its ballot and slot.
    pub(super) fn is_bound(&self) -> bool {
        self.number.is_some()
    }

    pub(super) fn is_of_batch_of(&self, other: &Self) -> bool {
        (self.ballot, self.number) == (other.ballot, other.number)
    }

    fn size_bytes(&self) -> usize {
        self.proposal.payload.len() + 64
    }
}

/// The forwarded commands of one group, in the order in which they were sent.
#[derive(Debug)]
pub(super) struct InFlight {
    sent: VecDeque<Sent>,
    /// The number of *bound* commands in `sent`: those with limits for their ballot and slot.
    bound: usize,
    bytes: usize,
    leads: Option<Leads>,
    /// The slot of the last chosen entry that the core has delivered.
    delivered: Slot,
    /// The last slot of the current leader's log. The leader reports this slot when it declines a
    /// batch.
    leader_last: Option<Slot>,
    /// How many slots beyond the known end of the log a new [bound](self) command may take.
    reach: u64,
    /// The time of the next check for missing answers.
    check_at: Option<Time>,
}

impl Default for InFlight {
    fn default() -> Self {
        Self {
            sent: VecDeque::new(),
            bound: 0,
            bytes: 0,
            leads: None,
            delivered: Slot(0),
            leader_last: None,
            reach: REACH,
            check_at: None,
        }
    }
}

impl InFlight {
    pub(super) fn check_at(&self) -> Option<Time> {
        self.check_at
    }

    /// Records that a new leader supports bindings, which limit the ballot and the slots of
    /// forwarded commands.
    pub(super) fn hear(&mut self, leads: Leads) {
        if self.leads.is_none_or(|known| known.ballot() < leads.ballot()) {
            (self.leads, self.leader_last, self.reach) = (Some(leads), None, REACH);
        }
    }

    /// The announcement that the leader of `ballot` supports bindings. `None` if no such
    /// announcement has arrived.
    pub(super) fn leads_in(&self, ballot: Ballot) -> Option<Leads> {
        self.leads.filter(|leads| leads.ballot() == ballot)
    }

    /// Whether the leader of a ballot after `ballot` has announced itself.
    pub(super) fn is_superseded(&self, ballot: Ballot) -> bool {
        self.leads.is_some_and(|leads| ballot < leads.ballot())
    }

    /// The last slot that the next batch of forwarded commands may take. Returns `None` if the
    /// batch must be sent without a binding, for one of these reasons:
    ///
    /// - The leader of `ballot` does not support bindings.
    /// - The commands in flight have reached the total size `bytes_max`.
    /// - [`reach`](Self::reach) is above [`REACH_MAX`].
    pub(super) fn limit(&self, ballot: Ballot, bytes_max: usize) -> Option<Slot> {
        let leads = self.leads_in(ballot)?;
        let limit = match leads.at() {
            Some(_) => ANYWHERE,
            None => Slot(self.leader_last.unwrap_or_default().max(self.delivered).0 + self.reach),
        };
        (self.bytes < bytes_max && self.reach <= REACH_MAX).then_some(limit)
    }

    /// Records `last`, the last slot of the leader's log. Call this when the leader has declined
    /// commands because their slot limit was too low.
    ///
    /// A slot limit is the known end of the log plus [`reach`](Self::reach). So a limit can be too
    /// low because the known end was out of date, or because `reach` is too small. This function
    /// doubles `reach` only in the second case. It detects that case by comparing the declined
    /// limits with the previous value of `last`. If a limit was at least `reach` slots beyond that
    /// value, `reach` is too small.
    pub(super) fn reach_beyond(&mut self, last: Slot, declined: &[Sent]) {
        let known = self.leader_last.replace(last);
        let is_short = |sent: &Sent| known.is_some_and(|known| sent.upto.0 >= known.0 + self.reach);
        if declined.iter().any(is_short) {
            self.reach *= 2;
        }
    }

    /// Records a batch that is sent to the leader of the ballot. For a bound batch, `binding` holds
    /// the batch number and the slot limit. Returns whether this call has scheduled the next check.
    pub(super) fn send(
        &mut self,
        (now, until): (Time, Time),
        ballot: Ballot,
        binding: Option<(u64, Slot)>,
        batch: &[Proposal],
    ) -> bool {
        let (number, upto) =
            binding.map_or((None, ANYWHERE), |(number, upto)| (Some(number), upto));
        self.bound += if binding.is_some() { batch.len() } else { 0 };
        for proposal in batch {
            let sent = Sent { proposal: proposal.clone(), until, ballot, number, upto, at: now };
            self.bytes += sent.size_bytes();
            self.sent.push_back(sent);
        }
        let is_new = self.check_at.is_none();
        self.check_at.get_or_insert(now.after(RESEND_AFTER));
        is_new
    }

    /// Records chosen entries, and returns the commands that are now known to be lost. Once a bound
    /// command is chosen, each earlier bound command of the same ballot is either chosen or lost
    /// (rule 2 in the module documentation).
    pub(super) fn chosen(&mut self, node: NodeId, entries: &[Entry]) -> Vec<Sent> {
        self.delivered = entries.last().map_or(self.delivered, |last| last.slot);
        let mut lost = Vec::new();
        if self.sent.is_empty() {
            return lost;
        }
        for entry in entries.iter().filter(|entry| entry.id.node == node) {
            let Some(place) = self.sent.iter().position(|sent| sent.proposal.id == entry.id) else {
                continue;
            };
            let Some(chosen) = self.sent.remove(place) else { continue };
            self.bytes -= chosen.size_bytes();
            self.bound -= usize::from(chosen.is_bound());
            if place > 0 && chosen.is_bound() {
                let is_lost = |sent: &Sent| sent.is_bound() && sent.ballot == chosen.ballot;
                lost.extend(self.take(place, is_lost));
            }
        }
        lost
    }

    /// Removes and returns the commands that this node no longer waits for. Among these commands,
    /// the [bound](self) ones are lost. The outcome of the unbound ones stays unknown.
    pub(super) fn decided(&mut self, present: Ballot) -> Vec<Sent> {
        let delivered = self.delivered;
        // Fast path: usually no command is decided yet. All commands are sorted by ballot. The
        // bound commands are also sorted by their slot limit. So it is enough to check the oldest
        // command and the oldest bound command.
        let is_earlier = self.sent.front().is_some_and(|oldest| oldest.ballot < present);
        let oldest_bound =
            if self.bound > 0 { self.sent.iter().find(|sent| sent.is_bound()) } else { None };
        if !is_earlier && oldest_bound.is_none_or(|oldest| oldest.upto > delivered) {
            return Vec::new();
        }
        let leads = self.leads_in(present);
        let lost_after = leads.and_then(|leads| leads.at());
        let are_lost = lost_after.is_some_and(|slot| slot <= delivered);
        let are_lost = are_lost || mutant!(ForwardedAgainAtOnce);
        let is_slot_by_slot = leads.is_some() && lost_after.is_none();
        self.take(self.sent.len(), |sent| {
            sent.upto <= delivered
                || (sent.ballot < present && (are_lost || (is_slot_by_slot && !sent.is_bound())))
        })
    }

    /// The slot up to which the current leader must fill undecided slots with no-ops. The entries
    /// up to this slot decide the outcome of commands that were sent to earlier leaders.
    pub(super) fn undecided_upto(&self, present: Ballot) -> Option<Slot> {
        self.leads_in(present).filter(|leads| leads.at().is_none())?;
        let earlier = self.sent.iter().take_while(|sent| sent.ballot < present);
        earlier.map(|sent| sent.upto).filter(|upto| *upto != ANYWHERE).max()
    }

    /// Removes and returns the commands of a batch that the leader did not accept.
    pub(super) fn declined(&mut self, number: u64) -> Vec<Sent> {
        self.take(self.sent.len(), |sent| sent.number == Some(number))
    }

    pub(super) fn forget_unbound(&mut self, id: ProposalId) {
        self.take(self.sent.len(), |sent| !sent.is_bound() && sent.proposal.id == id);
    }

    /// Removes and returns all commands. Use this when a snapshot is installed, because a snapshot
    /// does not show which of these commands were chosen.
    pub(super) fn take_all(&mut self) -> Vec<Sent> {
        self.take(self.sent.len(), |_| true)
    }

    /// Removes and returns the commands whose deadline passed more than `patience` ago. Sets the
    /// time of the next check.
    pub(super) fn expire(&mut self, now: Time, patience: Duration) -> Vec<Sent> {
        if self.check_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let expired = self.take(self.sent.len(), |sent| sent.until.after(patience) <= now);
        self.check_at = (!self.sent.is_empty()).then(|| now.after(RESEND_AFTER));
        expired
    }

    /// Returns the bound batches that the host must resend to the leader of `ballot`. The oldest
    /// batch comes first. These batches are unanswered, and were last sent at least
    /// [`RESEND_AFTER`] ago.
    pub(super) fn resend(&mut self, now: Time, ballot: Ballot) -> Vec<(Binding, Vec<Proposal>)> {
        let mut batches: Vec<(Binding, Vec<Proposal>)> = Vec::new();
        let mut bytes = 0;
        let is_late =
            |sent: &&mut Sent| sent.ballot == ballot && now.since(sent.at) >= RESEND_AFTER;
        for sent in self.sent.iter_mut().filter(is_late) {
            let Some(number) = sent.number else { continue };
            match batches.last_mut().filter(|(last, _)| last.number == number) {
                Some((_, batch)) => batch.push(sent.proposal.clone()),
                None if bytes >= RESENT_BYTES_MAX => break,
                None => batches
                    .push((Binding::new(ballot, number, sent.upto), vec![sent.proposal.clone()])),
            }
            bytes += sent.size_bytes();
            sent.at = now;
        }
        batches
    }

    /// Checks the first `count` commands. Removes and returns the commands for which `goes` returns
    /// true.
    fn take(&mut self, count: usize, goes: impl Fn(&Sent) -> bool) -> Vec<Sent> {
        if !self.sent.range(..count).any(&goes) {
            return Vec::new();
        }
        let (taken, kept): (Vec<Sent>, Vec<Sent>) = self.sent.drain(..count).partition(goes);
        kept.into_iter().rev().for_each(|sent| self.sent.push_front(sent));
        self.bytes -= taken.iter().map(Sent::size_bytes).sum::<usize>();
        self.bound -= taken.iter().filter(|sent| sent.is_bound()).count();
        taken
    }
}

/// Remembers which batches of [bound commands](self) a leader has accepted in its last ballot, so
/// that the leader can recognise late or duplicate copies.
#[derive(Debug, Default)]
pub(super) struct Taken {
    ballot: Ballot,
    /// For each node that forwards commands, the highest batch number that the leader has accepted.
    numbers: BTreeMap<NodeId, u64>,
}

impl Taken {
    pub(super) fn lead_in(&mut self, ballot: Ballot) {
        if self.ballot != ballot {
            *self = Self { ballot, numbers: BTreeMap::new() };
        }
    }

    /// Records the number of a batch. Returns false if the batch is for another ballot, or if the
    /// leader has already accepted this number or a higher number from the same node.
    pub(super) fn take(&mut self, ballot: Ballot, from: NodeId, number: u64) -> bool {
        if self.ballot != ballot {
            return false;
        }
        let highest = self.numbers.entry(from).or_default();
        let is_new = *highest < number || mutant!(ForwardTakenTwice);
        *highest = number.max(*highest);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{Epoch, Kind, LossRule};

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn proposal(counter: u64) -> Proposal {
        Proposal { id: ProposalId::new(NODE, Epoch(1), counter), payload: Bytes::from_static(b"x") }
    }

    fn entry(slot: u64, counter: u64) -> Entry {
        let Proposal { id, payload } = proposal(counter);
        Entry { slot: Slot(slot), ballot: Ballot::default(), kind: Kind::Command, id, payload }
    }

    fn counters(sent: &[Sent]) -> Vec<u64> {
        sent.iter().map(|sent| sent.proposal.id.sequence & 0xff).collect()
    }

    /// Four commands in ballot 1, each in a separate batch. Command `n` has the slot limit
    /// `upto + n`.
    fn four_upto(upto: Slot) -> InFlight {
        let mut in_flight = InFlight::default();
        for number in 1..=4 {
            let upto = Slot(upto.0.saturating_add(number));
            in_flight.send(
                (Time(0), Time(9)),
                Ballot::term(1),
                Some((number, upto)),
                &[proposal(number)],
            );
        }
        in_flight
    }

    fn four() -> InFlight {
        four_upto(ANYWHERE)
    }

    #[test]
    fn a_chosen_command_proves_that_earlier_ones_are_lost() {
        let mut in_flight = four();
        assert_eq!(counters(&in_flight.chosen(NODE, &[entry(5, 1)])), []);
        assert_eq!(counters(&in_flight.chosen(NODE, &[entry(6, 4)])), [2, 3]);
        assert_eq!((in_flight.sent.len(), in_flight.bytes), (0, 0));
    }

    #[test]
    fn a_chosen_command_proves_nothing_about_other_ballots_or_unbound_commands() {
        let mut in_flight = four();
        in_flight.send((Time(0), Time(9)), Ballot::term(2), None, &[proposal(5)]);
        in_flight.send((Time(0), Time(9)), Ballot::term(2), Some((6, ANYWHERE)), &[proposal(6)]);
        assert_eq!(counters(&in_flight.chosen(NODE, &[entry(5, 6)])), []);
        assert_eq!(in_flight.sent.len(), 5);
    }

    #[test]
    fn the_slot_after_which_commands_are_lost_counts_only_in_its_ballot() {
        let mut in_flight = four();
        in_flight.hear(Leads::new(Ballot::term(2), LossRule::At(Slot(7))));
        in_flight.chosen(NODE, &[entry(6, 1)]);
        assert_eq!(counters(&in_flight.decided(Ballot::term(2))), [], "the slot is not chosen");
        in_flight.chosen(NODE, &[entry(7, 99)]);
        assert_eq!(
            counters(&in_flight.decided(Ballot::term(3))),
            [],
            "a later leader may put another entry there"
        );
        assert_eq!(counters(&in_flight.decided(Ballot::term(2))), [2, 3, 4]);
    }

    #[test]
    fn a_command_is_lost_once_its_last_slot_is_chosen_without_it() {
        let mut in_flight = four_upto(Slot(10));
        let present = Ballot::term(2);
        assert_eq!(in_flight.undecided_upto(present), None, "no leader says which rule it has");
        in_flight.hear(Leads::new(present, LossRule::SlotBySlot(Slot(5))));
        assert_eq!(in_flight.undecided_upto(present), Some(Slot(14)));
        in_flight.chosen(NODE, &[entry(12, 99)]);
        assert_eq!(counters(&in_flight.decided(present)), [1, 2]);
        assert_eq!(in_flight.limit(present, 1_000), Some(Slot(12 + REACH)));
    }

    #[test]
    fn an_older_command_without_a_binding_delays_no_loss() {
        let (mut in_flight, present) = (InFlight::default(), Ballot::term(1));
        in_flight.send((Time(0), Time(9)), present, None, &[proposal(1)]);
        for number in 2..=3 {
            let binding = Some((number, Slot(10 * number)));
            in_flight.send((Time(0), Time(9)), present, binding, &[proposal(number)]);
        }
        in_flight.chosen(NODE, &[entry(20, 99)]);
        assert_eq!(counters(&in_flight.decided(present)), [2]);
        in_flight.chosen(NODE, &[entry(21, 3)]);
        assert_eq!((in_flight.sent.len(), in_flight.bound), (1, 0));
        assert_eq!(counters(&in_flight.decided(present)), []);
    }

    #[test]
    fn a_leader_accepts_each_batch_number_once_and_no_lower_one() {
        let mut taken = Taken::default();
        let mut take = |led, term, number| {
            taken.lead_in(Ballot::term(led));
            taken.take(Ballot::term(term), NODE, number)
        };
        assert!(take(1, 1, 5) && !take(1, 1, 5) && !take(1, 1, 4) && take(1, 1, 6));
        assert!(take(2, 2, 7) && !take(2, 2, 7));
        assert!(!take(2, 1, 8), "the batches of an earlier ballot are forgotten");
    }

    #[test]
    fn unanswered_batches_are_sent_again_with_the_same_number() {
        let mut in_flight = four();
        let late = Time(0).after(RESEND_AFTER);
        assert_eq!(in_flight.resend(late, Ballot::term(2)).len(), 0, "sent to another leader");
        let again: Vec<u64> = in_flight
            .resend(late, Ballot::term(1))
            .into_iter()
            .map(|(binding, _)| binding.number)
            .collect();
        assert_eq!(again, [1, 2, 3, 4]);
        assert_eq!(in_flight.resend(late, Ballot::term(1)).len(), 0, "just sent again");
    }
}
