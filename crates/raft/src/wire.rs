//! The head of a message, which is the part that the engine defines. The entries are a separate
//! part, see [`conclave_consensus::Message`].
//!
//! A head is a protobuf message of at most [`HEAD_BYTES_MAX`] bytes. Later versions can add fields,
//! and readers skip fields that they do not know. The field `version` holds the lowest format
//! version that a reader must support.
//!
//! The most frequent messages are encoded as [a few numbers](conclave_consensus::Head::Numbers)
//! instead.

use conclave_consensus::{
    Ballot, Class, Entries, Entry, HEAD_NUMBERS, Kind, Message, ReplicaId, Slot,
    parts::{Question, ReadMessage},
};
use prost::Message as _;

/// Maximum size of a message's head, in bytes. Current heads need only a few dozen bytes. The limit
/// leaves room for fields of later versions.
pub(crate) const HEAD_BYTES_MAX: usize = 1_024;
/// Maximum term. No group reaches it. The limit prevents overflows when a term is increased.
pub(crate) const TERM_MAX: u64 = 1 << 62;
/// Maximum duration of a lease promise (see `crate::lease`): one hour, like the maximum election
/// timeout.
pub(crate) const PROMISE_US_MAX: u64 = 3_600_000_000;
pub(crate) const SLOT_MAX: u64 = 1 << 62;
const VERSION: u32 = 1;
/// The six constants below identify the kinds of messages whose head is encoded as fixed-width
/// numbers. All other messages have a protobuf head.
const APPEND: u8 = 1;
const QUIET_APPEND: u8 = 2;
const APPEND_REPLY: u8 = 3;
const REJECTION: u8 = 4;
const BEAT: u8 = 5;
const BEAT_REPLY: u8 = 6;

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Head {
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    /// The sender's term.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(oneof = "Body", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub(crate) body: Option<Body>,
}

#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub(crate) enum Body {
    /// Asks whether the receiver would vote for the sender in the next term (thesis, section 9.6).
    #[prost(message, tag = "3")]
    PreVote(Candidacy),
    #[prost(message, tag = "4")]
    PreVoteReply(VoteReply),
    /// Asks for the receiver's vote in this term (Raft paper, figure 2, RequestVote).
    #[prost(message, tag = "5")]
    Vote(Candidacy),
    #[prost(message, tag = "6")]
    VoteReply(VoteReply),
    /// Entries after a given slot (Raft paper, figure 2, AppendEntries). A message without entries
    /// checks whether the logs match, or reports the commit slot.
    #[prost(message, tag = "7")]
    Append(Append),
    #[prost(message, tag = "8")]
    AppendReply(AppendReply),
    /// The leader's heartbeat.
    #[prost(message, tag = "9")]
    Beat(Beat),
    #[prost(message, tag = "10")]
    BeatReply(BeatReply),
    /// Tells the receiver to fetch a snapshot, because the leader's log no longer holds entries
    /// that the receiver needs.
    #[prost(message, tag = "11")]
    SnapshotOffer(SnapshotOffer),
    /// Tells the receiver to start an election now (thesis, section 3.10).
    #[prost(message, tag = "12")]
    TimeoutNow(TimeoutNow),
    /// Asks the leader for the slot at which the sender can serve its waiting reads.
    #[prost(message, tag = "13")]
    ReadAsk(ReadAsk),
    #[prost(message, tag = "14")]
    ReadReply(ReadReply),
    /// Tells the receiver that its term has ended.
    #[prost(message, tag = "15")]
    Stale(Stale),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Candidacy {
    #[prost(uint64, tag = "1")]
    pub(crate) last_slot: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) last_term: u64,
    /// Whether the current leader asked for this election. If so, replicas may vote even if they
    /// still hear from this leader.
    #[prost(bool, tag = "3")]
    pub(crate) transfer: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct VoteReply {
    #[prost(bool, tag = "1")]
    pub(crate) granted: bool,
    /// The candidate's term when it asked for the vote. The head of the reply contains the voter's
    /// term, which can be different.
    #[prost(uint64, tag = "2")]
    pub(crate) asked_in: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Append {
    #[prost(uint64, tag = "1")]
    pub(crate) prev_slot: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) prev_term: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) committed: u64,
    /// Whether the message only reports the commit slot. The receiver then answers only if its log
    /// does not match.
    #[prost(bool, tag = "4")]
    pub(crate) quiet: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AppendReply {
    /// If accepted: up to this slot, the follower's log is durable and equal to the leader's log.
    /// If rejected: the `prev_slot` of the rejected `Append`. The logs do not match at that slot.
    #[prost(uint64, tag = "1")]
    pub(crate) slot: u64,
    #[prost(bool, tag = "2")]
    pub(crate) rejected: bool,
    /// If rejected: the last slot at which the logs can match. `hint_term` is the term of the
    /// follower's entry at this slot.
    #[prost(uint64, tag = "3")]
    pub(crate) hint_slot: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) hint_term: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Beat {
    /// The lower of two slots: the leader's commit slot, and the last slot that the receiver has
    /// acknowledged.
    #[prost(uint64, tag = "1")]
    pub(crate) committed: u64,
    /// The number of the leader's latest round of heartbeats ([`crate::read`]). The reply repeats
    /// this number.
    #[prost(uint64, tag = "2")]
    pub(crate) round: u64,
    /// The duration of the lease promise that the leader requests, in microseconds
    /// ([`crate::lease`]). Zero if the leader requests no promise.
    #[prost(uint64, tag = "3")]
    pub(crate) promise_us: u64,
    /// Asks the receiver to sleep, because the group is idle ([`crate::quiescence`]).
    #[prost(bool, tag = "4")]
    pub(crate) sleep: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct BeatReply {
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    /// The sender's priority, at most 255 ([`crate::transfer`]).
    #[prost(uint32, tag = "2")]
    pub(crate) priority: u32,
    /// Whether the sender has obeyed the leader's request to sleep.
    #[prost(bool, tag = "3")]
    pub(crate) asleep: bool,
    /// Whether the sender's sleep is light, even if the sender is stirred now. Replicas of earlier
    /// releases never set this field, and ignore it.
    #[prost(bool, tag = "4")]
    pub(crate) light: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SnapshotOffer {
    /// The snapshot must contain every entry up to this slot. With an older snapshot, the receiver
    /// would still need entries that the leader's log no longer holds.
    #[prost(uint64, tag = "1")]
    pub(crate) at_least: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct TimeoutNow {}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReadAsk {
    /// A random number that the sender draws at boot. The reply repeats this number, so the sender
    /// can ignore replies to requests from before its last restart.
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

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Stale {}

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
    /// Whether the message counts as an answer. The receiver accepts answers only from replicas
    /// that it knows. A follower's request to its leader (`ReadAsk`) also counts as an answer.
    /// Requests of a leader or a candidate may come from any replica.
    pub(crate) fn is_answer(&self) -> bool {
        match self {
            Self::PreVoteReply(_)
            | Self::VoteReply(_)
            | Self::AppendReply(_)
            | Self::BeatReply(_)
            | Self::ReadAsk(_)
            | Self::ReadReply(_)
            | Self::Stale(_) => true,
            Self::PreVote(_)
            | Self::Vote(_)
            | Self::Append(_)
            | Self::Beat(_)
            | Self::SnapshotOffer(_)
            | Self::TimeoutNow(_) => false,
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Append(_) => Class::Append,
            Self::Beat(_) | Self::BeatReply(_) => Class::Beat,
            _ => Class::Control,
        }
    }
}

#[inline]
pub(crate) fn message(
    from: ReplicaId,
    to: ReplicaId,
    term: u64,
    body: Body,
    entries: Entries,
) -> Message {
    let head = match body {
        Body::Append(Append { prev_slot, prev_term, committed, quiet }) => {
            let kind = if quiet { QUIET_APPEND } else { APPEND };
            conclave_consensus::Head::Numbers(kind, [term, prev_slot, prev_term, committed, 0])
        }
        Body::AppendReply(AppendReply { slot, rejected, hint_slot, hint_term }) => {
            let kind = if rejected { REJECTION } else { APPEND_REPLY };
            conclave_consensus::Head::Numbers(kind, [term, slot, hint_slot, hint_term, 0])
        }
        Body::Beat(Beat { committed, round, promise_us, sleep }) => {
            conclave_consensus::Head::Numbers(
                BEAT,
                [term, committed, round, promise_us, sleep.into()],
            )
        }
        Body::BeatReply(BeatReply { round, priority, asleep, light }) => {
            conclave_consensus::Head::Numbers(
                BEAT_REPLY,
                [term, round, priority.into(), asleep.into(), light.into()],
            )
        }
        body => {
            let head = Head { version: VERSION, term, body: Some(body) };
            conclave_consensus::Head::Bytes(head.encode_to_vec().into())
        }
    };
    Message { from, to, class: body.class(), head, entries }
}

/// Decodes the term and the body of a message whose head is encoded as numbers.
#[inline]
fn read_numbers(kind: u8, numbers: &[u64; HEAD_NUMBERS]) -> Result<(u64, Body), &'static str> {
    let [term, first, second, third, fourth] = *numbers;
    let body = match kind {
        APPEND | QUIET_APPEND => {
            let quiet = kind == QUIET_APPEND;
            Body::Append(Append { prev_slot: first, prev_term: second, committed: third, quiet })
        }
        APPEND_REPLY | REJECTION => {
            let rejected = kind == REJECTION;
            Body::AppendReply(AppendReply {
                slot: first,
                rejected,
                hint_slot: second,
                hint_term: third,
            })
        }
        BEAT => {
            let sleep = fourth != 0;
            Body::Beat(Beat { committed: first, round: second, promise_us: third, sleep })
        }
        BEAT_REPLY => {
            let priority = u32::try_from(second).map_err(|_| "priority out of range")?;
            let (asleep, light) = (third != 0, fourth != 0);
            Body::BeatReply(BeatReply { round: first, priority, asleep, light })
        }
        _ => return Err("unknown kind of message"),
    };
    Ok((term, body))
}

fn read_bytes(head: &[u8]) -> Result<(u64, Body), &'static str> {
    if head.len() > HEAD_BYTES_MAX {
        return Err("head is too long");
    }
    let head = Head::decode(head).map_err(|_| "head cannot be decoded")?;
    if head.version != VERSION {
        return Err("unknown version");
    }
    Ok((head.term, head.body.ok_or("unknown kind of message")?))
}

/// Decodes the head of a message, which is the part that Raft defines. Checks everything that can
/// be checked without the replica's state.
pub(crate) fn decode(message: &Message) -> Result<(u64, Body), &'static str> {
    let (term, body) = match &message.head {
        conclave_consensus::Head::Numbers(kind, numbers) => read_numbers(*kind, numbers)?,
        conclave_consensus::Head::Bytes(head) => read_bytes(head)?,
    };
    // Before the first election all replicas are in term 0. In this term, replicas send only
    // pre-votes.
    let before_terms = matches!(body, Body::PreVote(_) | Body::PreVoteReply(_));
    if term > TERM_MAX || (term == 0 && !before_terms) {
        return Err("term out of range");
    }
    match &body {
        Body::Append(append) => check_entries(term, append, &message.entries)?,
        _ if !message.entries.is_empty() => return Err("this kind of message has no entries"),
        Body::PreVote(c) | Body::Vote(c) if c.last_slot > SLOT_MAX || c.last_term > term => {
            return Err("candidate's log is out of range");
        }
        Body::AppendReply(reply) if reply.slot > SLOT_MAX || reply.hint_slot > SLOT_MAX => {
            return Err("slot out of range");
        }
        Body::AppendReply(reply) if reply.rejected && reply.hint_slot >= reply.slot => {
            return Err("hint is not before the rejected slot");
        }
        Body::Beat(beat) if beat.committed > SLOT_MAX => return Err("slot out of range"),
        Body::Beat(beat) if beat.promise_us > PROMISE_US_MAX => return Err("promise out of range"),
        Body::SnapshotOffer(offer) if offer.at_least > SLOT_MAX => return Err("slot out of range"),
        Body::ReadReply(reply) if reply.at > SLOT_MAX => return Err("slot out of range"),
        _ => {}
    }
    Ok((term, body))
}

fn check_entries(term: u64, append: &Append, entries: &[Entry]) -> Result<(), &'static str> {
    if append.prev_slot > SLOT_MAX || append.committed > SLOT_MAX || append.prev_term > term {
        return Err("append is out of range");
    }
    let mut slot = Slot(append.prev_slot);
    let mut ballot = Ballot::term(append.prev_term);
    for entry in entries {
        slot = slot.next();
        if entry.slot != slot {
            return Err("entries are not contiguous");
        }
        if entry.ballot < ballot
            || entry.ballot != Ballot::term(entry.ballot.round)
            || entry.ballot.round > term
        {
            return Err("an entry's term is out of order");
        }
        if entry.kind == Kind::Config
            && conclave_consensus::Membership::decode(&entry.payload).is_err()
        {
            return Err("a configuration entry cannot be decoded");
        }
        ballot = entry.ballot;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_of_a_message_decode_alike() {
        for (number, yes) in [(1, false), (5, true), (300, false), (SLOT_MAX, true)] {
            let bodies = [
                Body::Append(Append {
                    prev_slot: number,
                    prev_term: 7,
                    committed: number - 1,
                    quiet: yes,
                }),
                Body::AppendReply(AppendReply {
                    slot: number,
                    rejected: yes,
                    hint_slot: number - 1,
                    hint_term: 4,
                }),
                Body::Beat(Beat { committed: number, round: 7, promise_us: 8, sleep: yes }),
                Body::BeatReply(BeatReply { round: number, priority: 3, asleep: yes, light: !yes }),
            ];
            for body in bodies {
                let short = message(ReplicaId(1), ReplicaId(2), 9, body, Entries::default());
                let full = Head { version: VERSION, term: 9, body: Some(body) }.encode_to_vec();
                let full =
                    Message { head: conclave_consensus::Head::Bytes(full.into()), ..short.clone() };
                assert_ne!(short, full);
                assert_eq!((decode(&short), decode(&full)), (Ok((9, body)), Ok((9, body))));
            }
        }
    }
}
