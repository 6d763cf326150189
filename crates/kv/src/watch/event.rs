//! Encodes events. Regardless of the number of watches, each event of a page is encoded at most
//! twice: once with the previous key-value pair, and once without it.

use bytes::{BufMut, Bytes};
use conclave_api::mvccpb::{Event, event::EventType};
use conclave_fair::{Account, Memory};
use prost::{Message, encoding::encode_varint};

use crate::{budget::counted, changes::Change};

/// The encoded protobuf tag of `events`, which is field 11 of a watch response.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// Estimated memory of an encoded event, in addition to its bytes.
const EVENT_COST_BYTES: usize = 96;

/// Encodes a change as one of the `events` of a watch response, with its tag and length. The events
/// of a response can then be written one after another. Returns `None` if `change` lacks data that
/// the event needs.
pub(super) fn encoded(
    change: &mut Change,
    with_before: bool,
    account: Option<&Account>,
) -> Option<Bytes> {
    if let Some(encoded) = &change.encoded[usize::from(with_before)] {
        return Some(encoded.clone());
    }
    if !change.is_read() || (with_before && change.lacks_before()) {
        return None;
    }
    let mut out = Vec::new();
    append(change, with_before, &mut out);
    let encoded = match account.map(|of| of.count(Memory::Watches, out.len() + EVENT_COST_BYTES)) {
        Some(memory) => counted(out, memory),
        None => out.into(),
    };
    change.encoded[usize::from(with_before)] = Some(encoded.clone());
    Some(encoded)
}

/// Appends the encoded event of a change whose data is complete.
pub(super) fn append(change: &Change, with_before: bool, out: &mut Vec<u8>) {
    let prev_kv = if with_before { change.before.kv() } else { None };
    let kind = if change.is_deletion { EventType::Delete } else { EventType::Put };
    let event = Event { r#type: kind.into(), kv: Some(change.kv()), prev_kv };
    let size_bytes = event.encoded_len();
    out.reserve(size_bytes + 8);
    out.put_u8(EVENTS_TAG);
    encode_varint(size_bytes as u64, out);
    event.encode_raw(out);
}
