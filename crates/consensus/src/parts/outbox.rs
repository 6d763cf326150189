//! Collects the outgoing effects of a core, and holds messages back until the writes that they
//! depend on are durable.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::{
    Ballot, Effect, Entries, Entry, LogOp, LogReadId, Mark, Message, ReplicaId, Settings,
    SlotRange, Time, mutant, node_mutant,
};

/// Maximum number of pending writes. Above this limit, the outbox drops batches that contain only
/// messages. Without the limit, held-back messages would fill the memory while a disk is full or
/// hangs. For the protocol, a dropped message is the same as a message lost in the network.
const WRITES_MAX: usize = 4_096;

/// A slow disk prolongs a timeout by at most this number of election timeouts.
const SLACK_ELECTIONS_MAX: u32 = 5;

/// Collects the effects of a core until the driver takes them.
///
/// The outbox collects writes in a *batch* until the engine calls [`flush`](Self::flush). The batch
/// then becomes one [`Effect::Persist`], with a mark that identifies the batch.
///
/// Some messages must wait until an earlier write is durable. If that write is not durable yet, the
/// outbox adds the message to the batch. The driver sends the messages of a batch only after the
/// sync.
///
/// Batches are numbered from 1. The number of a batch is also the sequence number of its [`Mark`].
#[derive(Clone, Debug)]
pub struct Outbox {
    effects: Vec<Effect>,
    /// The role in the last [`Effect::Role`].
    role: Role,
    meta: Option<Bytes>,
    ops: Vec<LogOp>,
    /// Total size of the entries in `ops`, for byte limits.
    bytes: usize,
    then: Vec<Message>,
    /// The writes that are not yet durable, with the time at which each write was issued.
    outstanding: VecDeque<(Mark, Time)>,
    /// The sequence number of the last [`Mark`] that was issued. A mark identifies a piece of work:
    /// a batch, or another operation such as a snapshot installation. The driver returns the mark
    /// when the work is complete.
    issued: u64,
    /// The number of the last batch that is known to be durable.
    durable: u64,
    /// The number of the last batch to which `write_meta` added a record.
    meta_in: u64,
    /// The id of the last read of the log.
    log_reads: u64,
    /// How long the last completed write took, including its time in the queue. The state explorer
    /// of `conclave-sim` finds this field by name.
    last_write_took: Duration,
    /// The time at which a leader resigns, unless a write completes before.
    resigns_after: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Role {
    ballot: Ballot,
    leader: Option<ReplicaId>,
    serving: bool,
}

impl Outbox {
    /// The outbox of a replica that boots in `ballot` and knows no leader.
    #[must_use]
    pub fn new(ballot: Ballot) -> Self {
        Self {
            effects: Vec::new(),
            role: Role { ballot, leader: None, serving: false },
            meta: None,
            ops: Vec::new(),
            bytes: 0,
            then: Vec::new(),
            outstanding: VecDeque::new(),
            issued: 0,
            durable: 0,
            meta_in: 0,
            log_reads: 0,
            last_write_took: Duration::ZERO,
            resigns_after: None,
        }
    }

    /// Adds an effect that waits for no write.
    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Adds effects that wait for no write.
    pub fn extend(&mut self, effects: impl IntoIterator<Item = Effect>) {
        self.effects.extend(effects);
    }

    /// Reports the replica's role with [`Effect::Role`] if it has changed.
    pub fn report_role(&mut self, ballot: Ballot, leader: Option<ReplicaId>, serving: bool) {
        let role = Role { ballot, leader, serving };
        if role != self.role {
            self.role = role;
            self.effects.push(Effect::Role { ballot, leader, serving });
        }
    }

    /// Requests entries from the log, as many as fit into one message. The answer is an
    /// [`Input::LogRead`] with the returned id.
    ///
    /// [`Input::LogRead`]: crate::Input::LogRead
    pub fn read_log(&mut self, range: SlotRange, settings: &Settings) -> LogReadId {
        self.log_reads += 1;
        let id = LogReadId(self.log_reads);
        let bytes_max = u32::try_from(settings.message_bytes_max).unwrap_or(u32::MAX);
        self.effects.push(Effect::ReadLog { id, range, bytes_max });
        id
    }

    /// Sends the message immediately.
    pub fn send(&mut self, message: Message) {
        self.effects.push(Effect::Send(message));
    }

    /// Sends the message as soon as all writes that were added before this call are durable.
    pub fn send_after_writes(&mut self, message: Message) {
        if self.is_pending() || !self.outstanding.is_empty() {
            self.then.push(message)
        } else {
            self.send(message)
        }
    }

    /// Sends the message as soon as the record from the last call of
    /// [`write_meta`](Self::write_meta) is durable.
    pub fn send_after_meta(&mut self, message: Message) {
        if self.awaits_meta() && !mutant!(VoteBeforeDurable) {
            self.then.push(message)
        } else {
            self.send(message)
        }
    }

    /// Adds the replica's durable record (term, vote, promises) to the batch. Returns the number of
    /// the batch.
    pub fn write_meta(&mut self, meta: Bytes) -> u64 {
        self.meta = Some(meta);
        self.meta_in = self.batch();
        self.meta_in
    }

    /// Like `write_meta`, adds the record with the term, the vote and the promises to the batch.
    /// But `send_after_meta` does not wait for this record. Does nothing if the batch already has
    /// such a record.
    pub fn write_hint(&mut self, meta: impl FnOnce() -> Bytes) {
        self.meta.get_or_insert_with(meta);
    }

    /// How many of `entries` fit into the batch. Zero if the batch must be [closed](Self::flush)
    /// first. At least one if the batch has no entries yet.
    #[must_use]
    pub fn room_for(&self, entries: &Entries, batch_bytes_max: usize) -> usize {
        let mut bytes = self.bytes;
        if bytes + entries.size_bytes() <= batch_bytes_max {
            return entries.len();
        }
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry.size_bytes();
            is_first || bytes <= batch_bytes_max
        };
        entries.iter().take_while(fits).count()
    }

    /// Adds a change of the log to the batch.
    pub fn write(&mut self, op: LogOp) {
        if let LogOp::Put(entries) | LogOp::Accept { entries, .. } = &op {
            self.bytes += entries.size_bytes();
        }
        self.ops.push(op);
    }

    /// Whether the batch changes the log.
    #[must_use]
    pub fn writes_log(&self) -> bool {
        !self.ops.is_empty()
    }

    /// The number of the current batch.
    #[must_use]
    pub fn batch(&self) -> u64 {
        self.issued + 1
    }

    fn is_pending(&self) -> bool {
        self.meta.is_some() || !self.ops.is_empty() || !self.then.is_empty()
    }

    /// Closes the batch if it is not empty.
    pub fn flush(&mut self, ballot: Ballot, now: Time) {
        let writes = self.meta.is_some() || !self.ops.is_empty();
        if !writes && self.outstanding.len() >= WRITES_MAX {
            self.then.clear();
        }
        if !self.is_pending() {
            return;
        }
        let mark = self.next_mark(ballot);
        self.bytes = 0;
        let mut ops = std::mem::take(&mut self.ops);
        if let Some(meta) = self.meta.take() {
            // Put the record with the term and the vote first, even if it was added last.
            // Reordering is safe because the batch is written atomically.
            ops.insert(0, LogOp::Meta(meta));
        }
        self.outstanding.push_back((mark, now));
        self.effects.push(Effect::Persist { mark, ops, then: std::mem::take(&mut self.then) });
    }

    /// Returns a new [`Mark`] for an operation other than a batch of writes, such as a snapshot
    /// installation. The driver returns the mark when the operation is complete. The current batch
    /// must be empty.
    pub fn next_mark(&mut self, ballot: Ballot) -> Mark {
        self.issued += 1;
        Mark { ballot, sequence: self.issued }
    }

    /// Handles the completion of a write, which also completes all earlier writes. Returns false if
    /// no write with this mark is pending.
    pub fn complete(&mut self, mark: Mark) -> bool {
        let Some(place) = self.outstanding.iter().position(|(awaited, _)| *awaited == mark) else {
            return false;
        };
        self.durable = self.durable.max(mark.sequence);
        self.resigns_after = None;
        self.outstanding.drain(..=place);
        true
    }

    /// Like [`complete`](Self::complete), and measures the write.
    #[doc(hidden)]
    pub fn complete_at(&mut self, mark: Mark, now: Time) -> bool {
        let oldest = self.outstanding.front().map_or(now, |(_, since)| *since);
        let was_pending = self.complete(mark);
        if was_pending {
            self.last_write_took = now.since(oldest);
        }
        was_pending
    }

    /// Whether the record from the last call of [`write_meta`](Self::write_meta) is still pending.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_meta(&self) -> bool {
        self.meta_in > self.durable
    }

    /// The additional time to wait for a write of another replica, whose disk may be as slow as
    /// this one. That write can need two syncs: the one that already runs, and its own. Zero for a
    /// disk of normal speed.
    #[doc(hidden)]
    #[must_use]
    pub fn slack(&self, settings: &Settings) -> Duration {
        if self.last_write_took <= settings.timing.heartbeat {
            return Duration::ZERO;
        }
        (2 * self.last_write_took).min(settings.timing.election * SLACK_ELECTIONS_MAX)
    }

    /// Call this when another voter has stored an entry that the leader has not stored yet.
    ///
    /// The leader resigns if it completes no write for an election timeout, and for four times as
    /// long as that voter has needed. If all disks are slow, an election would not help.
    #[doc(hidden)]
    pub fn note_overtaken(&mut self, now: Time, settings: &Settings) {
        let election = settings.timing.election;
        if self.resigns_after.is_none()
            && let Some(since) = self.waits_since()
        {
            let margin = (3 * now.since(since)).min(election * SLACK_ELECTIONS_MAX);
            let usual = since.after(election + self.slack(settings));
            self.resigns_after = Some(usual.max(now.after(margin)));
        }
    }

    /// Whether a leader must resign because of its disk.
    #[doc(hidden)]
    #[must_use]
    pub fn must_resign(&self, now: Time, settings: &Settings) -> bool {
        if node_mutant!(SlowLeaderResigns) {
            return self.stalls(now, settings);
        }
        self.resigns_after.is_some_and(|time| now >= time)
    }

    /// The number of the last batch that is known to be durable.
    #[must_use]
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// The time at which the oldest pending write was issued.
    #[must_use]
    pub fn waits_since(&self) -> Option<Time> {
        if mutant!(HangingDiskKeepsLeadership) {
            return None;
        }
        self.outstanding.front().map(|(_, since)| *since)
    }

    /// Whether the oldest pending write has been pending for at least an election timeout.
    #[must_use]
    pub fn stalls(&self, now: Time, settings: &Settings) -> bool {
        self.waits_since().is_some_and(|since| now.since(since) >= settings.timing.election)
    }

    /// Appends the effects to `out`. The current batch stays open.
    pub fn drain(&mut self, out: &mut Vec<Effect>) {
        if out.is_empty() {
            std::mem::swap(out, &mut self.effects)
        } else {
            out.append(&mut self.effects)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Class, Head, Kind, ProposalId, Slot};

    fn drained(outbox: &mut Outbox) -> Vec<Effect> {
        let mut effects = Vec::new();
        outbox.drain(&mut effects);
        effects
    }

    fn message(to: u64) -> Message {
        Message {
            from: ReplicaId(1),
            to: ReplicaId(to),
            class: Class::Control,
            head: Head::default(),
            entries: Entries::default(),
        }
    }

    #[test]
    fn a_large_write_is_split_into_bounded_batches() {
        const BATCH_BYTES: usize = 1_000;
        let mut outbox = Outbox::new(Ballot::term(1));
        let payload = Bytes::from(vec![0; BATCH_BYTES / 2]);
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: payload.clone(),
        };
        let mut entries: Entries = (1..=4).map(entry).collect();
        assert_eq!(outbox.room_for(&entries, 2 * entries[0].size_bytes()), 2);
        while !entries.is_empty() {
            let room = outbox.room_for(&entries, BATCH_BYTES);
            if room == 0 {
                outbox.flush(Ballot::term(1), Time(0));
            } else {
                outbox.write(LogOp::Put(entries.split_to(room)));
            }
        }
        outbox.flush(Ballot::term(1), Time(0));
        let marks: Vec<Mark> = drained(&mut outbox)
            .iter()
            .map(|effect| match effect {
                Effect::Persist { mark, ops, .. } if ops.len() == 1 => *mark,
                other => panic!("expected a batch of one entry, got {other:?}"),
            })
            .collect();
        assert_eq!(marks.len(), 4);
        assert!(outbox.complete(marks[1]) && !outbox.complete(marks[0]));
        assert_eq!((outbox.durable(), outbox.waits_since()), (2, Some(Time(0))));
        assert!(outbox.complete(marks[3]));
        assert_eq!((outbox.durable(), outbox.waits_since()), (4, None));
    }

    #[test]
    fn a_message_leaves_only_after_the_write_that_it_depends_on() {
        let mut outbox = Outbox::new(Ballot::term(1));
        outbox.write(LogOp::TruncateFrom(Slot(4)));
        outbox.send_after_meta(message(2));
        outbox.send_after_writes(message(3));
        outbox.flush(Ballot::term(1), Time(0));
        let effects = drained(&mut outbox);
        let [Effect::Send(sent), Effect::Persist { mark, then, .. }] = &effects[..] else {
            panic!("{effects:?}");
        };
        assert_eq!((sent, &then[..]), (&message(2), &[message(3)][..]));
        outbox.write_meta(Bytes::from_static(b"vote"));
        assert!(outbox.complete(*mark));
        outbox.send_after_meta(message(2));
        outbox.flush(Ballot::term(1), Time(0));
        let effects = drained(&mut outbox);
        let [Effect::Persist { mark, then, .. }] = &effects[..] else { panic!("{effects:?}") };
        assert_eq!(then[..], [message(2)]);
        assert!(outbox.complete(*mark));
        outbox.send_after_meta(message(2));
        outbox.send_after_writes(message(3));
        assert_eq!(drained(&mut outbox), [message(2), message(3)].map(Effect::Send));
    }

    #[test]
    fn messages_do_not_pile_up_behind_a_disk_that_hangs() {
        let mut outbox = Outbox::new(Ballot::term(1));
        outbox.write(LogOp::TruncateFrom(Slot(4)));
        for _ in 0..2 * WRITES_MAX {
            outbox.send_after_writes(message(2));
            outbox.flush(Ballot::term(1), Time(0));
        }
        assert_eq!(drained(&mut outbox).len(), WRITES_MAX);
        outbox.write(LogOp::TruncateFrom(Slot(4)));
        outbox.flush(Ballot::term(1), Time(0));
        let effects = drained(&mut outbox);
        let [Effect::Persist { mark, then, .. }] = &effects[..] else { panic!("{effects:?}") };
        assert!(then.is_empty() && outbox.complete(*mark));
        outbox.send_after_writes(message(2));
        assert_eq!(drained(&mut outbox), [Effect::Send(message(2))]);
    }

    #[test]
    fn a_role_is_reported_only_if_it_has_changed() {
        let mut outbox = Outbox::new(Ballot::term(1));
        outbox.report_role(Ballot::term(1), None, false);
        assert_eq!(drained(&mut outbox), []);
        let (ballot, leader, serving) = (Ballot::term(2), Some(ReplicaId(3)), false);
        outbox.report_role(ballot, leader, serving);
        outbox.report_role(ballot, leader, serving);
        assert_eq!(drained(&mut outbox), [Effect::Role { ballot, leader, serving }]);
    }
}
