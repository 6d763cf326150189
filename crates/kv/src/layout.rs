//! Defines the format of the store's data in the engine. Each stored key starts with a letter that
//! shows its kind:
//!
//! - `g`, escaped key, revision (8 bytes, big-endian): a generation, which is the result of one
//!   change of a key. For a deletion, the stored value is tag 0 and the operation index. For a put,
//!   it is tag 1, operation index, creation revision, version, lease, and then the key's value.
//! - `h`, revision, operation index: a list of changed keys that starts with the change of this
//!   operation. See [`history`](crate::history).
//! - `i`, revision, operation index: the revisions of the values that these changes have replaced.
//! - `n`, escaped key: the newest generation of a key that exists. The value has one of three
//!   forms:
//!   - tag 1, modification revision, creation revision, version, lease;
//!   - tag 2, the same numbers, and then the key's value;
//!   - tag 3, revision, lease, operation index, and then the key's value. Tag 3 means a key's first
//!     generation, which has no pair under `g` ([`generations`](crate::generations)).
//! - `o`, client (16 bytes), sequence (8 bytes, big-endian): the outcome of a client's request, an
//!   encoded reply.
//! - `r`, client (16 bytes): a client whose requests have stored outcomes. The value begins with
//!   the slot of the client's last request. The sequence numbers of the stored outcomes follow, in
//!   ascending order. Each sequence number after the first is stored as the difference from the
//!   previous one.
//! - `t`, lease (8 bytes, big-endian, sign bit inverted): a lease. The value is the slot of its
//!   grant, its time to live in seconds, and the remaining seconds that the leader last recorded in
//!   the log. If the remaining seconds are 0, the lease has its full time to live.
//! - `ur`, name: a role. `us`: the data that concerns all users. `uu`, name: a user. The values are
//!   messages of `conclave/auth.proto`.
//! - `x`, number (4 bytes, big-endian): a record about transactions across stores, a
//!   `TransactionRecord` of `conclave/across.proto`. A store has such records only if its feature
//!   level allows these transactions.
//!
//! Numbers in a value are LEB128 varints. Escaping keeps the order of the keys: a zero byte becomes
//! `00 ff`, and `00 00` marks the end of the key. If a key changes several times in one revision,
//! only the last generation is stored.
//!
//! The pairs under `n` are the *index*. An index entry includes the key's value if this value has
//! at most [`INDEXED_BYTES_MAX`] bytes. So the newest values of a range of keys are in adjacent
//! pairs, even if the keys have many generations.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_consensus::Slot;
use conclave_storage::StateError;
use prost::encoding::{decode_varint, encode_varint};

use crate::request_id::{ClientId, RequestId};

/// The layout in which every generation has its own pair. A generation is the result of one change
/// of one key. Snapshots also use this layout, because every released version can read it.
pub(crate) const FORMAT_OF_SNAPSHOTS: u32 = 4;
/// The layout in which a newly created key (version 1) can be stored only in the index. A store
/// switches to this layout as soon as one of its checkpoints is allowed to write keys in this way.
///
/// This layout existed before Conclave had feature levels, so it needs no level. Any newer layout
/// must belong to a [`Feature`](crate::feature::Feature), and must not be written below that
/// feature's level. This rule keeps the way back to the previous release.
pub(crate) const FORMAT_WITH_ALONE: u32 = 5;

/// Whether this version of Conclave can read the layout with this number.
pub(crate) fn is_known(format: u32) -> bool {
    (FORMAT_OF_SNAPSHOTS..=FORMAT_WITH_ALONE).contains(&format)
}

/// The first byte of the stored key of every generation.
pub(crate) const GENERATIONS: u8 = b'g';
/// The first byte of the stored key of every index entry.
pub(crate) const INDEX: u8 = b'n';
/// The first byte of the stored key of every request's outcome.
pub(crate) const OUTCOMES: u8 = b'o';
/// The first byte of the stored key of every record about a client.
pub(crate) const CLIENTS: u8 = b'r';
/// The first byte of the stored key of every lease.
pub(crate) const LEASES: u8 = b't';
/// The first byte of the stored key of every record about users and roles.
pub(crate) const AUTH: u8 = b'u';
/// The first byte of the stored key of every record about transactions across stores.
pub(crate) const TRANSACTIONS: u8 = b'x';
/// Length of the revision at the end of a generation's key, in bytes. The revision follows the
/// escaped user key.
pub(crate) const REVISION_BYTES: usize = 8;

/// Maximum length of a value that is also written to the index.
pub(crate) const INDEXED_BYTES_MAX: usize = 1024;

const DELETION: u8 = 0;
const VALUE: u8 = 1;
const INDEXED_VALUE: u8 = 2;
const ALONE: u8 = 3;

/// The revisions, the version and the lease of a generation, which is the result of one change of a
/// key. Version 0 means a deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Numbers {
    pub(crate) created: i64,
    pub(crate) modified: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

impl Numbers {
    pub(crate) fn is_deletion(&self) -> bool {
        self.version == 0
    }
}

/// Writes the prefix of a generation's stored key. All generations of the same key share this
/// prefix.
pub(crate) fn put_generation_prefix(out: &mut impl BufMut, key: &[u8]) {
    out.put_u8(GENERATIONS);
    put_escaped(out, key);
}

pub(crate) fn generation_key(key: &[u8], revision: i64) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 3 + REVISION_BYTES);
    put_generation_key(&mut out, key, revision);
    out
}

/// Writes the stored key of a generation.
pub(crate) fn put_generation_key(out: &mut impl BufMut, key: &[u8], revision: i64) {
    put_generation_prefix(out, key);
    out.put_i64(revision);
}

/// Writes a key of the index.
pub(crate) fn put_index_key(out: &mut impl BufMut, key: &[u8]) {
    out.put_u8(INDEX);
    put_escaped(out, key);
}

fn put_escaped(out: &mut impl BufMut, mut key: &[u8]) {
    while let Some(zero) = key.iter().position(|byte| *byte == 0) {
        out.put_slice(&key[..zero]);
        out.put_slice(&[0, 0xff]);
        key = &key[zero + 1..];
    }
    out.put_slice(key);
    out.put_slice(&[0, 0]);
}

fn unescape(mut stored: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(stored.len());
    loop {
        let zero = stored.iter().position(|byte| *byte == 0)?;
        key.extend_from_slice(&stored[..zero]);
        match stored.get(zero + 1)? {
            0xff => key.push(0),
            0 => return (stored.len() == zero + 2).then_some(key),
            _ => return None,
        }
        stored = &stored[zero + 2..];
    }
}

/// Splits the stored key of a generation into its prefix (see [`put_generation_prefix`]) and its
/// revision.
pub(crate) fn split_generation_key(stored: &[u8]) -> Result<(&[u8], i64), StateError> {
    let (prefix, mut revision) = stored
        .len()
        .checked_sub(REVISION_BYTES)
        .and_then(|at| stored.split_at_checked(at))
        .filter(|(prefix, _)| prefix.first() == Some(&GENERATIONS))
        .ok_or_else(|| damaged("a generation's key is too short"))?;
    Ok((prefix, revision.get_i64()))
}

/// Decodes the user key from the output of [`put_generation_prefix`] or [`put_index_key`].
pub(crate) fn user_key(prefix: &[u8]) -> Result<Vec<u8>, StateError> {
    prefix
        .get(1..)
        .and_then(unescape)
        .ok_or_else(|| damaged("a key has an invalid escape sequence"))
}

/// Like [`user_key`], but shares the memory of `prefix` if the key has no zero byte.
pub(crate) fn into_user_key(mut prefix: Bytes) -> Result<Bytes, StateError> {
    match &prefix[..] {
        [_, key @ .., 0, 0] if !key.contains(&0) => {
            prefix.truncate(prefix.len() - 2);
            prefix.advance(1);
            Ok(prefix)
        }
        escaped => user_key(escaped).map(Bytes::from),
    }
}

/// Writes the stored value of a generation. `index` is the index of the operation within its
/// transaction.
pub(crate) fn put_generation(out: &mut impl BufMut, numbers: &Numbers, index: u32, value: &[u8]) {
    out.put_u8(if numbers.is_deletion() { DELETION } else { VALUE });
    encode_varint(u64::from(index), out);
    if !numbers.is_deletion() {
        put_numbers(out, numbers);
        out.put_slice(value);
    }
}

/// Maximum number of bytes that [`put_generation`] writes in addition to the value.
pub(crate) const GENERATION_OVERHEAD_BYTES: usize = 1 + 5 + 3 * 10;

/// Decodes a generation: its revisions, version and lease, the index of its operation, and the
/// offset of its value in `stored`.
pub(crate) fn read_generation(
    stored: &[u8],
    modified: i64,
) -> Result<(Numbers, u32, usize), StateError> {
    let mut rest = stored;
    let tag = rest.try_get_u8().map_err(|_| damaged("a generation is empty"))?;
    let index = u32::try_from(varint(&mut rest)?)
        .map_err(|_| damaged("an operation index is out of range"))?;
    match tag {
        DELETION if rest.is_empty() => {
            Ok((Numbers { modified, ..Numbers::default() }, index, stored.len()))
        }
        VALUE => {
            let numbers = read_numbers(&mut rest, modified)?;
            Ok((numbers, index, stored.len() - rest.len()))
        }
        _ => Err(damaged("a generation has an unknown type")),
    }
}

/// Writes a value of the index.
pub(crate) fn put_index(out: &mut impl BufMut, numbers: &Numbers, value: &[u8]) {
    let indexed = value.len() <= INDEXED_BYTES_MAX;
    out.put_u8(if indexed { INDEXED_VALUE } else { VALUE });
    encode_varint(numbers.modified.cast_unsigned(), out);
    put_numbers(out, numbers);
    if indexed {
        out.put_slice(value);
    }
}

/// Writes the index value for a newly created key (version 1) that has no separate pair. The index
/// then holds the only copy. `value` must have at most [`INDEXED_BYTES_MAX`] bytes.
pub(crate) fn put_alone(out: &mut impl BufMut, numbers: &Numbers, index: u32, value: &[u8]) {
    out.put_u8(ALONE);
    encode_varint(numbers.modified.cast_unsigned(), out);
    encode_varint(numbers.lease.cast_unsigned(), out);
    encode_varint(u64::from(index), out);
    out.put_slice(value);
}

/// Decodes the revision, the lease and the operation index that [`put_alone`] writes after the tag.
fn read_alone(rest: &mut &[u8]) -> Result<(Numbers, u32), StateError> {
    let modified = varint(rest)?.cast_signed();
    let lease = varint(rest)?.cast_signed();
    let index =
        u32::try_from(varint(rest)?).map_err(|_| damaged("an operation index is out of range"))?;
    Ok((Numbers { created: modified, modified, version: 1, lease }, index))
}

/// Whether [`put_alone`] wrote this value of the index.
pub(crate) fn is_alone(stored: &[u8]) -> bool {
    stored.first() == Some(&ALONE)
}

/// Like [`read_generation`], for a value of the index that [is alone](is_alone).
pub(crate) fn read_generation_alone(stored: &[u8]) -> Result<(Numbers, u32, usize), StateError> {
    let mut rest = stored.get(1..).unwrap_or_default();
    let (numbers, index) = read_alone(&mut rest)?;
    Ok((numbers, index, stored.len() - rest.len()))
}

/// If [`put_alone`] wrote this index pair, converts it into a separate generation pair. Returns
/// `None` for all other index pairs.
pub(crate) fn pair_of_alone(
    index_key: &[u8],
    stored: &[u8],
) -> Result<Option<(Bytes, Bytes)>, StateError> {
    let Some((&ALONE, mut rest)) = stored.split_first() else { return Ok(None) };
    let (numbers, index) = read_alone(&mut rest)?;
    let mut out = BytesMut::with_capacity(
        index_key.len() + REVISION_BYTES + GENERATION_OVERHEAD_BYTES + rest.len(),
    );
    out.put_u8(GENERATIONS);
    out.put_slice(index_key.get(1..).unwrap_or_default());
    out.put_i64(numbers.modified);
    let key = out.split().freeze();
    put_generation(&mut out, &numbers, index, rest);
    Ok(Some((key, out.freeze())))
}

/// Converts an index value from the format of [`put_alone`] to the format of [`put_index`]. Returns
/// all other values unchanged.
pub(crate) fn index_beside_generation(stored: Bytes) -> Result<Bytes, StateError> {
    let Some((&ALONE, mut rest)) = stored.split_first() else { return Ok(stored) };
    let (numbers, _) = read_alone(&mut rest)?;
    let mut out = BytesMut::with_capacity(1 + 4 * 10 + rest.len());
    put_index(&mut out, &numbers, rest);
    Ok(out.freeze())
}

/// Maximum number of bytes that [`put_index`] or [`put_alone`] writes.
pub(crate) const INDEX_BYTES_MAX: usize = 1 + 4 * 10 + INDEXED_BYTES_MAX;

/// Decodes a value of the index. Returns the revisions, the version and the lease. Also returns the
/// offset of the key's value in `stored`. The offset is `None` if the value was too large for the
/// index.
pub(crate) fn read_index(stored: &[u8]) -> Result<(Numbers, Option<usize>), StateError> {
    let mut rest = stored;
    let tag = rest.try_get_u8().map_err(|_| damaged("an index entry is empty"))?;
    if tag == ALONE {
        let (numbers, _) = read_alone(&mut rest)?;
        return Ok((numbers, Some(stored.len() - rest.len())));
    }
    if tag != VALUE && tag != INDEXED_VALUE {
        return Err(damaged("an index entry has an unknown type"));
    }
    let modified = varint(&mut rest)?.cast_signed();
    let numbers = read_numbers(&mut rest, modified)?;
    match tag {
        INDEXED_VALUE => Ok((numbers, Some(stored.len() - rest.len()))),
        _ if rest.is_empty() => Ok((numbers, None)),
        _ => Err(damaged("an index entry is too long")),
    }
}

pub(crate) fn outcome_key(RequestId { client, sequence }: RequestId) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + 16 + 8);
    out.put_u8(OUTCOMES);
    out.put_u128(client.0);
    out.put_u64(sequence);
    out.freeze()
}

pub(crate) fn client_key(client: ClientId) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + 16);
    out.put_u8(CLIENTS);
    out.put_u128(client.0);
    out.freeze()
}

/// Decodes the client's id from a stored key. See [`client_key`].
pub(crate) fn client_of(stored: &[u8]) -> Result<ClientId, StateError> {
    let client: Option<[u8; 16]> = stored.get(1..).and_then(|client| client.try_into().ok());
    client
        .map(|client| ClientId(u128::from_be_bytes(client)))
        .ok_or_else(|| damaged("a client's key is not 16 bytes long"))
}

pub(crate) fn client_record(used: Slot, sequences: &[u64]) -> Bytes {
    let mut out = BytesMut::with_capacity(20 + 2 * sequences.len());
    encode_varint(used.0, &mut out);
    let mut before = 0;
    for sequence in sequences {
        encode_varint(sequence - before, &mut out);
        before = *sequence;
    }
    out.freeze()
}

/// Decodes a client's record: the slot of its last request, and the sequence numbers of the
/// requests that the store remembers. A record has at least one sequence number.
pub(crate) fn read_client(mut stored: &[u8]) -> Result<(Slot, Vec<u64>), StateError> {
    let used = Slot(varint(&mut stored)?);
    let mut sequences = vec![varint(&mut stored)?];
    while !stored.is_empty() {
        let last = sequences.last().copied().unwrap_or_default();
        let next = last.checked_add(varint(&mut stored)?).filter(|next| *next > last);
        sequences.push(
            next.ok_or_else(|| damaged("a client's sequence numbers are not in ascending order"))?,
        );
    }
    Ok((used, sequences))
}

/// The stored key of a lease. These keys have the same order as the ids.
pub(crate) fn lease_key(id: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + 8);
    out.put_u8(LEASES);
    out.put_u64(id.cast_unsigned() ^ SIGN);
    out.freeze()
}

/// The sign bit. Inverting this bit makes negative numbers sort before positive numbers.
const SIGN: u64 = 1 << 63;

/// Decodes the lease's id from a stored key. See [`lease_key`].
pub(crate) fn lease_of(stored: &[u8]) -> Result<i64, StateError> {
    let id: Option<[u8; 8]> = stored.get(1..).and_then(|id| id.try_into().ok());
    id.map(|id| (u64::from_be_bytes(id) ^ SIGN).cast_signed())
        .ok_or_else(|| damaged("a lease's key is not 8 bytes long"))
}

pub(crate) fn lease_record(granted: Slot, ttl_seconds: i64, remaining_seconds: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(3 * 10);
    for number in [granted.0, ttl_seconds.cast_unsigned(), remaining_seconds.cast_unsigned()] {
        encode_varint(number, &mut out);
    }
    out.freeze()
}

/// Decodes a lease's record: the slot of its grant, its time to live in seconds, and the remaining
/// seconds.
pub(crate) fn read_lease(mut stored: &[u8]) -> Result<(Slot, i64, i64), StateError> {
    let granted = Slot(varint(&mut stored)?);
    let (ttl, remaining) = (varint(&mut stored)?.cast_signed(), varint(&mut stored)?.cast_signed());
    if stored.is_empty() {
        Ok((granted, ttl, remaining))
    } else {
        Err(damaged("a lease's record is too long"))
    }
}

fn put_numbers(out: &mut impl BufMut, numbers: &Numbers) {
    encode_varint(numbers.created.cast_unsigned(), out);
    encode_varint(numbers.version.cast_unsigned(), out);
    encode_varint(numbers.lease.cast_unsigned(), out);
}

fn read_numbers(stored: &mut &[u8], modified: i64) -> Result<Numbers, StateError> {
    let numbers = Numbers {
        created: varint(stored)?.cast_signed(),
        modified,
        version: varint(stored)?.cast_signed(),
        lease: varint(stored)?.cast_signed(),
    };
    if numbers.version > 0 { Ok(numbers) } else { Err(damaged("a key's version is less than 1")) }
}

fn varint(stored: &mut &[u8]) -> Result<u64, StateError> {
    decode_varint(stored).map_err(|_| damaged("a number is truncated"))
}

pub(crate) fn damaged(why: &str) -> StateError {
    StateError::Damaged(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generations_are_ordered_by_key_and_then_by_revision() {
        let keys: [&[u8]; 7] = [b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"a\x01", b"\xff"];
        let mut stored = Vec::new();
        for key in keys {
            for revision in [1, 255, 256, i64::MAX] {
                stored.push(generation_key(key, revision));
                let (prefix, read) = split_generation_key(stored.last().unwrap()).unwrap();
                assert_eq!((user_key(prefix).unwrap().as_slice(), read), (key, revision));
                assert_eq!(into_user_key(Bytes::copy_from_slice(prefix)).unwrap(), key);
            }
        }
        assert!(stored.is_sorted());
    }

    #[test]
    fn generations_decode_as_encoded() {
        let numbers = Numbers { created: 3, modified: 900, version: i64::MAX, lease: 77 };
        let mut stored = Vec::new();
        put_generation(&mut stored, &numbers, 5, b"value");
        let (read, index, at) = read_generation(&stored, 900).unwrap();
        assert_eq!((read, index, &stored[at..]), (numbers, 5, &b"value"[..]));
        for value in [&b""[..], b"value", &[7; INDEXED_BYTES_MAX]] {
            let mut stored = Vec::new();
            put_index(&mut stored, &numbers, value);
            let (read, at) = read_index(&stored).unwrap();
            assert_eq!((read, &stored[at.unwrap()..]), (numbers, value));
            assert!(stored.len() <= INDEX_BYTES_MAX);
        }
        let mut stored = Vec::new();
        put_index(&mut stored, &numbers, &[7; INDEXED_BYTES_MAX + 1]);
        assert_eq!(
            read_index(&stored).unwrap(),
            (numbers, None),
            "a large value is not in the index"
        );
        stored.push(0);
        assert!(read_index(&stored).is_err());
        let deletion = Numbers { modified: 4, ..Numbers::default() };
        let mut stored = Vec::new();
        put_generation(&mut stored, &deletion, 1, b"");
        assert_eq!(read_generation(&stored, 4).unwrap(), (deletion, 1, stored.len()));
    }

    #[test]
    fn a_generation_stored_in_the_index_converts_to_a_separate_pair() {
        let numbers = Numbers { created: 900, modified: 900, version: 1, lease: -7 };
        let (mut index_key, mut stored) = (Vec::new(), Vec::new());
        put_index_key(&mut index_key, b"a\0b");
        put_alone(&mut stored, &numbers, 300, b"value");
        let (read, at) = read_index(&stored).unwrap();
        assert_eq!((read, &stored[at.unwrap()..]), (numbers, &b"value"[..]));
        let (key, generation) = pair_of_alone(&index_key, &stored).unwrap().unwrap();
        assert_eq!(key, generation_key(b"a\0b", 900));
        let (read, index, at) = read_generation(&generation, 900).unwrap();
        assert_eq!((read, index, &generation[at..]), (numbers, 300, &b"value"[..]));
        let mut beside = Vec::new();
        put_index(&mut beside, &numbers, b"value");
        assert_eq!(index_beside_generation(stored.into()).unwrap(), beside);
        assert_eq!(pair_of_alone(&index_key, &beside).unwrap(), None);
        assert_eq!(index_beside_generation(beside.clone().into()).unwrap(), beside);
        assert!(pair_of_alone(&index_key, b"\x03\x01").is_err() && read_index(b"\x03").is_err());
    }

    #[test]
    fn clients_and_outcomes_decode_as_encoded() {
        for sequences in [&[0][..], &[7, 8, 300], &[0, u64::MAX]] {
            let record = client_record(Slot(900), sequences);
            assert_eq!(read_client(&record).unwrap(), (Slot(900), sequences.to_vec()));
        }
        let client = ClientId(0xab << 64 | 7);
        assert_eq!(client_of(&client_key(client)).unwrap(), client);
        let ids = [(6, u64::MAX), (7, 255), (7, 256), (u128::MAX, 0)];
        let keys = ids.map(|(client, sequence)| {
            outcome_key(RequestId { client: ClientId(client), sequence })
        });
        assert!(keys.is_sorted() && keys[3] < client_key(ClientId(0)));
    }

    #[test]
    fn leases_decode_as_encoded_in_order_of_their_ids() {
        let ids = [i64::MIN, -1, 1, 255, 256, i64::MAX];
        let keys = ids.map(lease_key);
        assert!(keys.is_sorted() && keys[0] > client_key(ClientId(u128::MAX)));
        assert_eq!(keys.map(|key| lease_of(&key).unwrap()), ids);
        let record = lease_record(Slot(u64::MAX), 9_000_000_000, 0);
        assert_eq!(read_lease(&record).unwrap(), (Slot(u64::MAX), 9_000_000_000, 0));
        for stored in [&b""[..], b"\x01\x01", b"\x01\x01\x01\x01", b"\x01\x01\xff"] {
            assert!(read_lease(stored).is_err(), "{stored:?}");
        }
        assert!(
            lease_of(b"t").is_err() && lease_of(b"t123456789").is_err() && lease_of(b"").is_err()
        );
    }

    #[test]
    fn invalid_records_are_reported_as_damage() {
        for stored in [
            &b""[..],
            b"\x07",
            b"\x01",
            b"\x01\x01",
            b"\x00\x01x",
            b"\x01\x01\x01\x00\x00",
            b"\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
        ] {
            assert!(read_generation(stored, 1).is_err(), "{stored:?}");
            assert!(read_index(stored).is_err(), "{stored:?}");
        }
        for stored in [
            &b""[..],
            b"\x01",
            b"\x01\x05\x00",
            b"\x01\x05\xff",
            b"\x01\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ] {
            assert!(read_client(stored).is_err(), "{stored:?}");
        }
        assert!(
            client_of(b"r").is_err()
                && client_of(b"r123456789abcdef").is_err()
                && client_of(b"").is_err()
        );
        assert!(
            user_key(b"gabc").is_err() && user_key(b"ga\0\x01").is_err() && user_key(b"").is_err()
        );
        assert!(split_generation_key(b"g1234").is_err());
    }
}
