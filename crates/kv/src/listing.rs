//! Encodes a plain list straight from memory.
//!
//! For small values, it takes longer to build and drop the `KeyValue`s of a list than to copy its
//! bytes. This module skips them, if the list fits into one page.

use bytes::Bytes;
use conclave_api::etcdserverpb::{RangeRequest, RangeResponse, range_request::SortTarget};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::{
    interval::Interval,
    layout::Numbers,
    pages::{PAGE_BYTES_MAX, PAGE_KEYS_MAX, View, check},
    range::{choose_revision, header},
    reader::Reader,
    state::Seen,
    validate::{has_revision_filters, is_default_order, validate_range},
};

/// Protobuf's tag of a field with a length is its number times 8, plus this.
const DELIMITED: u8 = 2;

/// The fields of a `KeyValue`: the tag, the number or length, and the bytes. Protobuf omits a field
/// whose number or length is 0.
fn fields<'a>(key: &'a [u8], numbers: &Numbers, value: &'a [u8]) -> [(u8, u64, &'a [u8]); 6] {
    [
        (1 << 3 | DELIMITED, key.len() as u64, key),
        (2 << 3, numbers.created.cast_unsigned(), &[]),
        (3 << 3, numbers.modified.cast_unsigned(), &[]),
        (4 << 3, numbers.version.cast_unsigned(), &[]),
        (5 << 3 | DELIMITED, value.len() as u64, value),
        (6 << 3, numbers.lease.cast_unsigned(), &[]),
    ]
}

fn put_head(tag: u8, number: u64, out: &mut Vec<u8>) {
    out.push(tag);
    encode_varint(number, out);
}

/// The length of an encoded `KeyValue`.
fn pair_bytes(key: &[u8], numbers: &Numbers, value: &[u8]) -> usize {
    let mut length = key.len() + value.len();
    for (_, number, _) in fields(key, numbers, value) {
        length += if number == 0 { 0 } else { 1 + encoded_len_varint(number) };
    }
    length
}

/// Encodes a `KeyValue` from its borrowed parts.
pub(crate) fn put_pair(key: &[u8], numbers: &Numbers, value: &[u8], out: &mut Vec<u8>) {
    for (tag, number, bytes) in fields(key, numbers, value) {
        if number != 0 {
            put_head(tag, number, out);
            out.extend_from_slice(bytes);
        }
    }
}

impl Reader {
    /// A faster [`range_within`](Self::range_within) for an unsorted list of up to about 1 MiB that
    /// is in memory. Returns the response without its keys, and the encoded field `kvs`.
    ///
    /// `room` gets the length of the field, under the lock of the state. The result is `None` if
    /// `room` returns false, for all other requests, and for errors. Call `range_within` then.
    pub fn encoded_list(
        &self,
        request: &RangeRequest,
        newest: View,
        room: &mut dyn FnMut(usize) -> bool,
    ) -> Option<(RangeResponse, Bytes)> {
        let is_plain = !request.range_end.is_empty()
            && !request.count_only
            && is_default_order(request)
            && request.sort_target() == SortTarget::Key
            && !has_revision_filters(request)
            && validate_range(request).is_ok();
        let view = is_plain.then(|| choose_revision(request.revision, newest))?.ok()?;
        let state = self.shared.state.read();
        check(&state, view).ok().filter(|()| view.revision >= state.forgotten)?;
        let interval = Interval::new(&request.key, &request.range_end);
        let (mut found, mut size_bytes, mut rest) = (Vec::new(), 0, None);
        for (looked_at, (key, newest)) in state.range(&interval).enumerate() {
            if request.limit > 0 && found.len() as i64 == request.limit {
                rest = Some(interval.rest(Bytes::copy_from_slice(key)));
                break;
            }
            if looked_at == PAGE_KEYS_MAX || size_bytes >= PAGE_BYTES_MAX {
                return None;
            }
            let (numbers, value) = match state.see(key, newest, view.revision) {
                Seen::Absent => continue,
                Seen::InEngine => return None,
                Seen::Generation(numbers, _) if request.keys_only => (numbers, &[][..]),
                Seen::Generation(numbers, value) => (numbers, value?),
            };
            let length = pair_bytes(key, numbers, value);
            size_bytes += 1 + encoded_len_varint(length as u64) + length;
            found.push((key, numbers, value, length as u64));
        }
        let mut out = room(size_bytes).then(|| Vec::with_capacity(size_bytes))?;
        let listed = found.len() as i64;
        for (key, numbers, value, length) in found {
            put_head(2 << 3 | DELIMITED, length, &mut out);
            put_pair(key, numbers, value, &mut out);
        }
        drop(state);
        let others = rest.map_or(Ok(0), |rest| self.shared.count(&rest, view)).ok()?;
        let (header, count) = (header(newest.revision), listed + others);
        Some((RangeResponse { header, kvs: Vec::new(), more: others > 0, count }, out.into()))
    }
}
