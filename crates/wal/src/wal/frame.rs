//! The format of a frame: a header of 32 bytes, then one element of a batch, padded to a multiple
//! of eight bytes.
//!
//! ```text
//!  0        4          8     12        16    24             32
//!  | header | payload  | len | zero    | lsn | durable_upto | group, records, padding …
//!  | CRC    | CRC      |     |         |     |              |
//! ```
//!
//! The header's CRC covers the log's id, the segment's number and the rest of the header, including
//! the payload's CRC. So a reader always rejects a frame that belongs to another log or another
//! segment. It also rejects the old frames in a recycled segment. A reader uses `len` only after it
//! has verified the header.
//!
//! `lsn` (log sequence number) numbers the frames from 1 without gaps.
//!
//! `durable_upto` is the highest `lsn` that was known to be synced when this frame was written.
//! With this number, a reader can distinguish between damage and a *torn tail*. A torn tail is an
//! incomplete write after a power cut. A bad frame counts as damage if the `durable_upto` of a
//! later frame shows that the bad frame was synced.

use conclave_consensus::{GroupId, mutant};

use super::record;

pub(super) const HEADER_BYTES: usize = 32;
/// Alignment of frames. Because frames are aligned, a search for frames does not have to check
/// every offset.
pub(super) const ALIGN_BYTES: usize = 8;
/// Maximum number of bytes that a frame adds to its records, for the header, the group and the
/// padding.
pub(super) const OVERHEAD_BYTES_MAX: usize = HEADER_BYTES + 10 + ALIGN_BYTES;

/// The log and the segment to which a frame belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) log_id: u64,
    pub(super) segment: u32,
}

/// A header with a valid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    payload_crc: u32,
    len: u32,
    pub(super) lsn: u64,
    pub(super) durable_upto: u64,
}

impl Header {
    /// The length of the frame, including the header.
    pub(super) fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.len as usize
    }

    fn encode(&self, stamp: Stamp) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[4..8].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[8..12].copy_from_slice(&self.len.to_le_bytes());
        out[16..24].copy_from_slice(&self.lsn.to_le_bytes());
        out[24..32].copy_from_slice(&self.durable_upto.to_le_bytes());
        let crc = header_crc(&out, stamp);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header at the start of `bytes`. Returns `None` if the header is incomplete or
    /// invalid, or if the frame does not belong to the log and segment in `stamp`.
    pub(super) fn decode(bytes: &[u8], stamp: Stamp) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.get(..HEADER_BYTES)?.try_into().ok()?;
        let crc = u32_at(bytes, 0);
        (crc == header_crc(bytes, stamp)).then(|| Self {
            payload_crc: u32_at(bytes, 4),
            len: u32_at(bytes, 8),
            lsn: u64_at(bytes, 16),
            durable_upto: u64_at(bytes, 24),
        })
    }
}

fn u32_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn u64_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

fn header_crc(header: &[u8; HEADER_BYTES], stamp: Stamp) -> u32 {
    let mut bytes = [0; 12 + HEADER_BYTES - 4];
    bytes[..8].copy_from_slice(&stamp.log_id.to_le_bytes());
    bytes[8..12].copy_from_slice(&stamp.segment.to_le_bytes());
    if mutant!(StaleFramesPass) {
        bytes[8..12].fill(0);
    }
    bytes[12..].copy_from_slice(&header[4..]);
    crc32fast::hash(&bytes)
}

/// Starts a frame of `group` at the end of `out` and returns its offset. Append the records, then
/// call [`finish`].
pub(super) fn begin(out: &mut Vec<u8>, group: GroupId) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    record::encode_group(out, group);
    start
}

/// Pads the frame that starts at `start`, and writes its header.
pub(super) fn finish(out: &mut Vec<u8>, start: usize, stamp: Stamp, lsn: u64, durable_upto: u64) {
    let len = (out.len() - start).next_multiple_of(ALIGN_BYTES);
    out.resize(start + len, 0);
    let payload = &out[start + HEADER_BYTES..];
    let header = Header {
        payload_crc: crc32fast::hash(payload),
        len: u32::try_from(payload.len())
            .expect("a frame fits a segment, whose offsets are 32 bits"),
        lsn,
        durable_upto,
    };
    out[start..start + HEADER_BYTES].copy_from_slice(&header.encode(stamp));
}

/// The valid frame at offset `at` of a segment, with its payload.
pub(super) fn at(segment: &[u8], at: usize, stamp: Stamp) -> Option<(Header, &[u8])> {
    let bytes = segment.get(at..)?;
    let header = Header::decode(bytes, stamp)?;
    let payload = bytes.get(HEADER_BYTES..header.frame_bytes())?;
    ((header.len as usize).is_multiple_of(ALIGN_BYTES)
        && crc32fast::hash(payload) == header.payload_crc)
        .then_some((header, payload))
}

/// [`search`] examines a segment in pages of this size.
const PAGE_BYTES: usize = 4 << 10;
/// An empty page, and the rest of a header that would begin at its end.
static ZEROS: [u8; PAGE_BYTES + HEADER_BYTES] = [0; PAGE_BYTES + HEADER_BYTES];

/// Searches a segment for headers of frames whose LSN is at least `lsn_min`. The search starts at
/// the offset `from`.
///
/// The payload is not checked. The caller needs only the header, which has its own checksum.
pub(super) fn search(
    segment: &[u8],
    from: usize,
    stamp: Stamp,
    lsn_min: u64,
) -> impl Iterator<Item = (usize, Header)> + '_ {
    // Most of a young segment is zeros. One comparison skips all headers that could begin in a
    // page of zeros.
    let may_have_header = move |page: &usize| {
        segment.get(*page..*page + ZEROS.len()).is_none_or(|bytes| bytes != ZEROS)
    };
    (from.next_multiple_of(ALIGN_BYTES)..segment.len())
        .step_by(PAGE_BYTES)
        .filter(may_have_header)
        .flat_map(|page| (page..page + PAGE_BYTES).step_by(ALIGN_BYTES))
        .map_while(move |at| segment.get(at..at + HEADER_BYTES).map(|bytes| (at, bytes)))
        .filter_map(move |(at, bytes)| {
            let bytes: &[u8; HEADER_BYTES] = bytes.try_into().ok()?;
            // Check `lsn` and `durable_upto` first, because computing a checksum at every position
            // would be slow. These cheap checks reject zeros, and old frames with lower numbers.
            let lsn = u64_at(bytes, 16);
            let plausible = lsn >= lsn_min && u64_at(bytes, 24) < lsn;
            if plausible { Header::decode(bytes, stamp).map(|header| (at, header)) } else { None }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp { log_id: 77, segment: 3 };

    fn frame() -> Vec<u8> {
        let mut out = Vec::new();
        let start = begin(&mut out, GroupId(1));
        record::encode_meta(&mut out, b"abc");
        finish(&mut out, start, STAMP, 5, 4);
        out
    }

    #[test]
    fn a_frame_is_valid_only_in_its_own_segment_and_log() {
        let bytes = frame();
        let (header, payload) = at(&bytes, 0, STAMP).unwrap();
        assert_eq!((header.lsn, header.durable_upto, header.frame_bytes()), (5, 4, bytes.len()));
        assert_eq!(payload.len() % ALIGN_BYTES, 0);
        assert!(
            at(&bytes, 0, Stamp { segment: 2, ..STAMP }).is_none(),
            "an earlier use of the segment"
        );
        assert!(at(&bytes, 0, Stamp { log_id: 78, ..STAMP }).is_none(), "another log");
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let bytes = frame();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(at(&flipped, 0, STAMP).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn a_search_finds_frames_by_number() {
        let mut bytes = vec![0xa5; 64];
        bytes.extend(frame());
        assert_eq!(
            search(&bytes, 3, STAMP, 5).map(|(at, header)| (at, header.lsn)).collect::<Vec<_>>(),
            [(64, 5)]
        );
        assert_eq!(search(&bytes, 3, STAMP, 6).count(), 0);
        assert_eq!(search(&bytes, 72, STAMP, 1).count(), 0);
    }

    #[test]
    fn a_search_finds_a_frame_at_every_place_between_pages_of_zeros() {
        let frame = frame();
        for at in (0..3 * PAGE_BYTES).step_by(ALIGN_BYTES) {
            for zeros_after in [0, 2 * PAGE_BYTES] {
                let bytes = [&vec![0; at], &frame[..HEADER_BYTES], &vec![0; zeros_after]].concat();
                let found: Vec<usize> = search(&bytes, 0, STAMP, 5).map(|(at, _)| at).collect();
                assert_eq!(found, [at]);
            }
        }
    }
}
