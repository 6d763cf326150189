//! The head of a message, which is the part that the engine defines. The entries are a separate
//! part, see [`conclave_consensus::Message`].
//!
//! A head is a protobuf message of at most [`HEAD_BYTES_MAX`] bytes. Later versions can add fields,
//! and readers skip fields that they do not know. The field `version` holds the lowest format
//! version that a reader must support to read the head.
//!
//! The heads of the most frequent messages do not use protobuf. They are encoded as [a few
//! numbers](conclave_consensus::Head::Numbers).

use conclave_consensus::{
    Ballot, Class, Entries, Entry, HEAD_NUMBERS, Kind, Membership, Message, ReplicaId, Slot,
    parts::{Question, ReadMessage},
};
use prost::Message as _;

/// Maximum size of a message's head, in bytes. Current heads need only a few dozen bytes. The limit
/// leaves room for fields of later versions.
pub(crate) const HEAD_BYTES_MAX: usize = 2_048;
/// Maximum round of a ballot. In practice no ballot reaches it. The limit prevents overflows when
/// numbers are added.
pub(crate) const ROUND_MAX: u64 = 1 << 62;
/// Maximum duration of a lease promise, in microseconds: one hour, like the maximum election
/// timeout.
pub(crate) const PROMISE_US_MAX: u64 = 3_600_000_000;
pub(crate) const SLOT_MAX: u64 = 1 << 62;
/// Maximum number of runs that one acknowledgement names. A run is a range of successive slots.
pub(crate) const RUNS_MAX: usize = 32;
const VERSION: u32 = 1;
/// The kinds of messages whose head is encoded as numbers.
const ACCEPT: u8 = 1;
const QUIET_ACCEPT: u8 = 2;
const ACCEPTED: u8 = 3;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Head {
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    #[prost(message, required, tag = "2")]
    pub(crate) ballot: WireBallot,
    #[prost(oneof = "Body", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub(crate) body: Option<Body>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct WireBallot {
    #[prost(uint64, tag = "1")]
    pub(crate) config: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) round: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) replica: u64,
}

impl From<Ballot> for WireBallot {
    fn from(ballot: Ballot) -> Self {
        Self { config: ballot.config, round: ballot.round, replica: ballot.replica.0 }
    }
}

impl From<WireBallot> for Ballot {
    fn from(wire: WireBallot) -> Self {
        Self { config: wire.config, round: wire.round, replica: ReplicaId(wire.replica) }
    }
}

/// The content of a message. The head of a message contains this body and the ballot that the
/// sender has promised. A leader or a candidate has promised its own ballot.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Body {
    /// A heartbeat of a leader, of a candidate, or of a replica that searches for a leader.
    #[prost(message, tag = "3")]
    Beat(Beat),
    #[prost(message, tag = "4")]
    BeatReply(BeatReply),
    /// Phase 1 for the slot `from` and all later slots.
    #[prost(message, tag = "5")]
    Prepare(Prepare),
    /// The answer to [`Prepare`]: one page of accepted entries.
    #[prost(message, tag = "6")]
    Promise(Promise),
    /// Phase 2 for consecutive slots. A message without entries only reports which slots are
    /// chosen.
    #[prost(message, tag = "7")]
    Accept(Accept),
    #[prost(message, tag = "8")]
    Accepted(Accepted),
    /// Refuses a request, because the request's ballot is too low or belongs to a configuration
    /// that has ended.
    #[prost(message, tag = "9")]
    Nack(Nack),
    /// Asks for the chosen entries, starting at a given slot.
    #[prost(message, tag = "10")]
    Ask(Ask),
    /// Chosen entries, as the answer to [`Ask`].
    #[prost(message, tag = "11")]
    Tell(Tell),
    /// The receiver needs entries that are no longer in the leader's log, so it must fetch a
    /// snapshot.
    #[prost(message, tag = "12")]
    SnapshotOffer(SnapshotOffer),
    /// Tells the receiver to start an election now.
    #[prost(message, tag = "13")]
    TakeOver(TakeOver),
    /// Asks the leader at which slot the sender's waiting reads can be served.
    #[prost(message, tag = "14")]
    ReadAsk(ReadAsk),
    #[prost(message, tag = "15")]
    ReadReply(ReadReply),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Beat {
    /// The number of the sender's latest round of heartbeats, or 0 if this heartbeat belongs to no
    /// round. The reply repeats this number.
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    /// The sender's role:
    ///
    /// - 0: it searches for a leader.
    /// - 1: it is a candidate and asks for promises.
    /// - 2: it leads.
    /// - 3: it has given up its candidacy or leadership.
    #[prost(uint32, tag = "2")]
    pub(crate) stage: u32,
    /// Whether the sender reaches enough replicas to lead.
    #[prost(bool, tag = "3")]
    pub(crate) hears_quorum: bool,
    #[prost(uint64, tag = "4")]
    pub(crate) chosen: u64,
    /// The number of the newest *settled* configuration. A configuration is settled when one of its
    /// commit quorums holds all entries of earlier configurations.
    #[prost(uint64, tag = "5")]
    pub(crate) settled: u64,
    /// Duration of the lease promise that the leader requests ([`crate::lease`]), in microseconds.
    /// Zero if the leader requests no promise.
    #[prost(uint64, tag = "6")]
    pub(crate) promise_us: u64,
    /// The sender's priority to become the leader, at most 255.
    #[prost(uint32, tag = "7")]
    pub(crate) priority: u32,
    /// Asks the receiver to sleep, because the group is idle ([`crate::quiescence`]).
    #[prost(bool, tag = "8")]
    pub(crate) sleep: bool,
}

pub(crate) const SEEKS: u32 = 0;
pub(crate) const PREPARES: u32 = 1;
pub(crate) const LEADS: u32 = 2;
pub(crate) const RESIGNED: u32 = 3;

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct BeatReply {
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    /// Whether the sender would promise a ballot to the replica that sent the heartbeat.
    #[prost(bool, tag = "2")]
    pub(crate) free: bool,
    /// For every slot up to this one, the sender has accepted an entry in the leader's ballot, or
    /// knows that the slot is chosen. The entries might not be durable yet.
    #[prost(uint64, tag = "3")]
    pub(crate) received: u64,
    /// The last slot that the sender knows to be chosen. The sender has durably recorded every
    /// configuration change up to this slot.
    #[prost(uint64, tag = "4")]
    pub(crate) chosen: u64,
    #[prost(uint32, tag = "5")]
    pub(crate) priority: u32,
    /// Whether this message answers a replica that searches for a leader. The round number alone
    /// does not show this, because a replica uses one sequence of numbers when it searches and
    /// another when it leads.
    #[prost(bool, tag = "6")]
    pub(crate) search: bool,
    /// Whether the sender has obeyed the leader's request to sleep.
    #[prost(bool, tag = "7")]
    pub(crate) asleep: bool,
    /// Whether the sender's sleep is light, even if the sender is stirred now. Replicas of earlier
    /// releases never set this field, and ignore it.
    #[prost(bool, tag = "8")]
    pub(crate) light: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Prepare {
    #[prost(uint64, tag = "1")]
    pub(crate) from: u64,
    /// In a leadership transfer, the ballot of the old leader. If this field is set, the receiver
    /// promises the candidate's ballot at once, even if the receiver still hears from the old
    /// leader. The receiver ignores this field if it has promised a higher ballot than the old
    /// leader's ballot.
    ///
    /// Do not use field number 2, because an earlier version used it.
    #[prost(message, optional, tag = "3")]
    pub(crate) handed_over_in: Option<WireBallot>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Promise {
    /// This page of the promise reports every accepted entry in the slots `from..next`.
    #[prost(uint64, tag = "1")]
    pub(crate) from: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) next: u64,
    /// Whether this is the last page of the promise: the replica accepted no entry at `next` or at
    /// a later slot.
    #[prost(bool, tag = "3")]
    pub(crate) done: bool,
    /// The sender durably holds all slots up to this one, and knows that they are chosen. The pages
    /// of the promise do not contain these slots.
    #[prost(uint64, tag = "4")]
    pub(crate) chosen: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Accept {
    #[prost(uint64, tag = "1")]
    pub(crate) chosen: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) settled: u64,
    /// Whether the message only reports which slots are chosen, and needs no answer.
    #[prost(bool, tag = "3")]
    pub(crate) quiet: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Accepted {
    /// Every slot up to this one is durable on the sender. Each of these slots was accepted in the
    /// leader's ballot, or is known to be chosen.
    #[prost(uint64, tag = "1")]
    pub(crate) upto: u64,
    /// The ranges of slots that were accepted beyond `upto`, in order. `firsts` holds the first
    /// slot of each range, and `lasts` holds the last slot.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) firsts: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) lasts: Vec<u64>,
    /// The last slot that the sender knows to be chosen. The sender has durably recorded every
    /// configuration change up to this slot.
    #[prost(uint64, tag = "4")]
    pub(crate) chosen: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Nack {
    /// The refused ballot.
    #[prost(message, required, tag = "1")]
    pub(crate) refused: WireBallot,
    #[prost(uint64, tag = "2")]
    pub(crate) chosen: u64,
    /// The number of the sender's configuration.
    #[prost(uint64, tag = "3")]
    pub(crate) config: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Ask {
    #[prost(uint64, tag = "1")]
    pub(crate) from: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Tell {
    /// The last slot that the sender knows to be chosen.
    #[prost(uint64, tag = "1")]
    pub(crate) chosen: u64,
    /// Zero if the sender's log still holds the requested slot. Otherwise the receiver must fetch a
    /// snapshot, and this field is a slot that the snapshot must contain.
    #[prost(uint64, tag = "2")]
    pub(crate) snapshot: u64,
    /// The number of the newest settled configuration, as in [`Beat`].
    #[prost(uint64, tag = "3")]
    pub(crate) settled: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SnapshotOffer {
    /// The snapshot must contain this slot. With an older snapshot, the receiver would still need
    /// entries that the leader's log no longer holds.
    #[prost(uint64, tag = "1")]
    pub(crate) at_least: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct TakeOver {
    /// The last slot that the leader knows to be chosen. From this slot number, the receiver learns
    /// whether a new configuration is in force.
    #[prost(uint64, tag = "1")]
    pub(crate) chosen: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReadAsk {
    /// A random number that the sender draws at boot. The answer repeats this number, so the sender
    /// can ignore answers to requests from before its last restart.
    #[prost(fixed64, tag = "1")]
    pub(crate) life: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReadReply {
    #[prost(fixed64, tag = "1")]
    pub(crate) life: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) at: u64,
    #[prost(bool, tag = "4")]
    pub(crate) refused: bool,
}

impl From<ReadMessage> for Body {
    fn from(message: ReadMessage) -> Self {
        match message {
            ReadMessage::Ask(Question { life, number }) => Self::ReadAsk(ReadAsk { life, number }),
            ReadMessage::Reply(Question { life, number }, at) => {
                let (at, refused) = (at.unwrap_or_default().0, at.is_none());
                Self::ReadReply(ReadReply { life, number, at, refused })
            }
        }
    }
}

impl Body {
    /// Whether the message must come from a replica that the receiver knows. This applies to all
    /// answers, and to [`ReadAsk`]. All other messages can come from any replica.
    pub(crate) fn is_answer(&self) -> bool {
        match self {
            Self::BeatReply(_)
            | Self::Promise(_)
            | Self::Accepted(_)
            | Self::Nack(_)
            | Self::Tell(_)
            | Self::ReadAsk(_)
            | Self::ReadReply(_) => true,
            Self::Beat(_)
            | Self::Prepare(_)
            | Self::Accept(_)
            | Self::Ask(_)
            | Self::SnapshotOffer(_)
            | Self::TakeOver(_) => false,
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Accept(_) => Class::Append,
            Self::Beat(_) | Self::BeatReply(_) => Class::Beat,
            Self::Tell(_) => Class::Bulk,
            _ => Class::Control,
        }
    }
}

#[inline]
pub(crate) fn message(
    from: ReplicaId,
    to: ReplicaId,
    ballot: Ballot,
    body: Body,
    entries: impl Into<Entries>,
) -> Message {
    let class = body.class();
    let Ballot { config, round, replica } = ballot;
    let numbers = |kind, first, second| {
        conclave_consensus::Head::Numbers(kind, [config, round, replica.0, first, second])
    };
    let head = match body {
        Body::Accept(Accept { chosen, settled, quiet: false }) => numbers(ACCEPT, chosen, settled),
        Body::Accept(Accept { chosen, settled, quiet: true }) => {
            numbers(QUIET_ACCEPT, chosen, settled)
        }
        Body::Accepted(Accepted { upto, firsts, chosen, .. }) if firsts.is_empty() => {
            numbers(ACCEPTED, upto, chosen)
        }
        body => {
            let head = Head { version: VERSION, ballot: ballot.into(), body: Some(body) };
            conclave_consensus::Head::Bytes(head.encode_to_vec().into())
        }
    };
    Message { from, to, class, head, entries: entries.into() }
}

/// Decodes the ballot and the body of a message whose head is encoded as numbers.
#[inline]
fn read_numbers(kind: u8, numbers: &[u64; HEAD_NUMBERS]) -> Result<(Ballot, Body), &'static str> {
    let [config, round, replica, first, second] = *numbers;
    let body = match kind {
        ACCEPT | QUIET_ACCEPT => {
            Body::Accept(Accept { chosen: first, settled: second, quiet: kind == QUIET_ACCEPT })
        }
        ACCEPTED => Body::Accepted(Accepted { upto: first, chosen: second, ..Accepted::default() }),
        _ => return Err("unknown kind of message"),
    };
    Ok((Ballot { config, round, replica: ReplicaId(replica) }, body))
}

fn read_bytes(head: &[u8]) -> Result<(Ballot, Body), &'static str> {
    if head.len() > HEAD_BYTES_MAX {
        return Err("head is too long");
    }
    let head = Head::decode(head).map_err(|_| "head cannot be decoded")?;
    if head.version != VERSION {
        return Err("unknown version");
    }
    Ok((head.ballot.into(), head.body.ok_or("unknown kind of message")?))
}

/// Decodes the head of a message, which is the part that Paxos defines. Checks everything that can
/// be checked without the replica's state.
pub(crate) fn decode(message: &Message) -> Result<(Ballot, Body), &'static str> {
    let (ballot, body) = match &message.head {
        conclave_consensus::Head::Numbers(kind, numbers) => read_numbers(*kind, numbers)?,
        conclave_consensus::Head::Bytes(head) => read_bytes(head)?,
    };
    if ballot.round > ROUND_MAX || ballot.config > ROUND_MAX {
        return Err("ballot out of range");
    }
    // Some messages are valid only if the sender owns the ballot, that is, if it is the ballot's
    // leader or candidate.
    let is_own = ballot.replica == message.from;
    let (is_in_range, is_its_own) = match &body {
        Body::Accept(accept) => (accept.chosen <= SLOT_MAX, is_own),
        Body::Accepted(accepted) => (accepted.are_runs(), true),
        Body::Beat(beat) => {
            let is_in_range = beat.chosen <= SLOT_MAX
                && beat.stage <= RESIGNED
                && beat.promise_us <= PROMISE_US_MAX;
            (is_in_range, is_own || beat.stage == SEEKS)
        }
        Body::BeatReply(reply) => (reply.received <= SLOT_MAX && reply.chosen <= SLOT_MAX, true),
        Body::Prepare(prepare) => {
            let was_before = |handed: WireBallot| Ballot::from(handed) < ballot;
            let is_in_range = (1..=SLOT_MAX).contains(&prepare.from);
            (is_in_range && prepare.handed_over_in.is_none_or(was_before), is_own)
        }
        Body::Promise(page) => {
            let is_in_range =
                page.next <= SLOT_MAX && page.from <= page.next && page.chosen <= SLOT_MAX;
            (is_in_range && page.from > 0, true)
        }
        Body::Nack(nack) => (nack.chosen <= SLOT_MAX, true),
        Body::Ask(ask) => ((1..=SLOT_MAX).contains(&ask.from), true),
        Body::Tell(tell) => (tell.chosen <= SLOT_MAX && tell.snapshot <= SLOT_MAX, true),
        Body::SnapshotOffer(offer) => (offer.at_least <= SLOT_MAX, is_own),
        Body::TakeOver(take_over) => (take_over.chosen <= SLOT_MAX, is_own),
        Body::ReadAsk(_) => (true, true),
        Body::ReadReply(reply) => (reply.at <= SLOT_MAX, true),
    };
    if !is_in_range {
        return Err("a number is out of range");
    }
    if !is_its_own {
        return Err("uses another replica's ballot");
    }
    if !message.entries.is_empty() {
        match &body {
            // The ballot in the head applies to each entry, so the entries carry no ballot.
            Body::Accept(_) => {
                check_run(&message.entries, |entry| entry.ballot == Ballot::default())?
            }
            Body::Tell(_) => check_run(&message.entries, was_accepted)?,
            Body::Promise(page) => check_page(ballot, page, &message.entries)?,
            _ => return Err("this kind of message has no entries"),
        }
    }
    Ok((ballot, body))
}

impl Accepted {
    fn are_runs(&self) -> bool {
        let runs = self.firsts.iter().zip(&self.lasts);
        let mut after = self.upto;
        self.firsts.len() == self.lasts.len()
            && self.firsts.len() <= RUNS_MAX
            && self.upto <= SLOT_MAX
            && self.chosen <= SLOT_MAX
            && runs.into_iter().all(|(first, last)| {
                let follows = *first > after && last >= first && *last <= SLOT_MAX;
                after = *last;
                follows
            })
    }

    /// The last acknowledged slot.
    pub(crate) fn last(&self) -> Slot {
        Slot(self.lasts.last().copied().unwrap_or(self.upto))
    }

    /// The acknowledged ranges of slots beyond `upto`.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (Slot, Slot)> + '_ {
        self.firsts.iter().zip(&self.lasts).map(|(first, last)| (Slot(*first), Slot(*last)))
    }
}

/// Whether the entry carries a valid ballot that belongs to a replica. Every accepted entry does.
fn was_accepted(entry: &Entry) -> bool {
    let Ballot { config, round, replica } = entry.ballot;
    round <= ROUND_MAX && config <= ROUND_MAX && replica != ReplicaId(0)
}

fn check_entry(entry: &Entry, fits: impl Fn(&Entry) -> bool) -> Result<(), &'static str> {
    if entry.slot.0 > SLOT_MAX || entry.slot == Slot(0) {
        return Err("slot out of range");
    }
    if !fits(entry) {
        return Err("an entry has an invalid ballot");
    }
    if entry.kind == Kind::Config && Membership::decode(&entry.payload).is_err() {
        return Err("a configuration entry cannot be decoded");
    }
    Ok(())
}

fn check_run(entries: &[Entry], fits: impl Fn(&Entry) -> bool) -> Result<(), &'static str> {
    for (place, entry) in entries.iter().enumerate() {
        check_entry(entry, &fits)?;
        if place > 0 && entry.slot != entries[place - 1].slot.next() {
            return Err("entries are not contiguous");
        }
    }
    Ok(())
}

fn check_page(ballot: Ballot, page: &Promise, entries: &[Entry]) -> Result<(), &'static str> {
    let mut least = Slot(page.from);
    for entry in entries {
        check_entry(entry, was_accepted)?;
        if entry.slot < least || entry.slot.0 >= page.next {
            return Err("entries are out of order, or outside the page");
        }
        if entry.ballot > ballot {
            return Err("an entry has a higher ballot than the promise");
        }
        least = entry.slot.next();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_of_a_message_decode_alike() {
        for (number, yes) in [(0, false), (1, true), (300, false), (SLOT_MAX - 1, true)] {
            let accepted = Accepted { upto: number, chosen: number / 2, ..Accepted::default() };
            let runs =
                Accepted { firsts: vec![number + 1], lasts: vec![number + 1], ..accepted.clone() };
            let bodies = [
                (Body::Accept(Accept { chosen: number, settled: u64::MAX, quiet: yes }), true),
                (Body::Accepted(accepted), true),
                (Body::Accepted(runs), false),
            ];
            for (body, is_numbers) in bodies {
                let ballot = Ballot { config: 3, round: number, replica: ReplicaId(1) };
                let short =
                    message(ReplicaId(1), ReplicaId(2), ballot, body.clone(), Entries::default());
                let full =
                    Head { version: VERSION, ballot: ballot.into(), body: Some(body.clone()) };
                let full = Message {
                    head: conclave_consensus::Head::Bytes(full.encode_to_vec().into()),
                    ..short.clone()
                };
                assert_eq!(short != full, is_numbers, "{body:?}");
                assert_eq!(
                    (decode(&short), decode(&full)),
                    (Ok((ballot, body.clone())), Ok((ballot, body)))
                );
            }
        }
    }
}
