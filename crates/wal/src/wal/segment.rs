//! A segment: a preallocated file with a header. Also defines the file names of a log.
//!
//! A new segment first has a temporary name. The log fills the file with zeros, writes the header,
//! and syncs both. Then the log renames the file and syncs the name. After that, the log can use
//! the segment. So once a segment has its final name, it has its full length and a valid header. If
//! the file is shorter, or has an invalid header, the log is damaged.

use std::{io, sync::Arc};

use conclave_consensus::mutant;
use rustix::io::Errno;

use super::frame::Stamp;
use crate::{Disk, DiskFile, LogError, disk_space::is_full};

pub(super) const HEADER_BYTES: usize = 64;
/// Minimum size of a segment. A segment must have room for the header, the state records of all
/// groups and a few entries.
pub(super) const SEGMENT_BYTES_MIN: u64 = 2048;
/// Maximum size of a segment. The size is limited because an offset in a segment has only 32 bits.
pub(super) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

const MAGIC: [u8; 8] = *b"CNCLVWAL";
const VERSION: u32 = 1;

/// One file of the log.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u32,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) size_bytes: u64,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.number)
    }
}

pub(super) fn segment_name(number: u32) -> String {
    format!("{number:08x}.wal")
}

/// The name of a segment under construction.
pub(super) fn temporary_name(number: u32) -> String {
    format!("{number:08x}.new")
}

/// The name of a released segment that waits to be reused.
pub(super) fn spare_name(number: u32) -> String {
    format!("{number:08x}.free")
}

/// The kind of a file, according to its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Named {
    Segment(u32),
    /// An unfinished or a released segment. Its content is not needed.
    Scrap,
    Foreign,
}

pub(super) fn classify(name: &str) -> Named {
    let Some((stem, kind)) = name.split_once('.') else { return Named::Foreign };
    let hex = stem.len() == 8 && stem.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    match (hex.then(|| u32::from_str_radix(stem, 16)), kind) {
        (Some(Ok(number)), "wal") if number > 0 => Named::Segment(number),
        (Some(Ok(_)), "new" | "free") => Named::Scrap,
        _ => Named::Foreign,
    }
}

fn encode_header(stamp: Stamp, size_bytes: u64) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..8].copy_from_slice(&MAGIC);
    out[8..12].copy_from_slice(&VERSION.to_le_bytes());
    out[12..16].copy_from_slice(&stamp.segment.to_le_bytes());
    out[16..24].copy_from_slice(&stamp.log_id.to_le_bytes());
    out[24..32].copy_from_slice(&size_bytes.to_le_bytes());
    let crc = crc32fast::hash(&out[..60]);
    out[60..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// The value of `operation` in the error for a failed sync.
const SYNC: &str = "sync of a new segment";

/// Whether the error reports a failed sync. After a failed sync, the state of the disk is unknown,
/// so the log must stop.
pub(super) fn is_failed_sync(error: &LogError) -> bool {
    matches!(error, LogError::Io { operation: SYNC, .. })
}

/// Creates a durable segment from a spare file or a new file. After an error, removes the file, so
/// that it does not waste space on a full disk.
///
/// # Errors
/// A failed sync is fatal; test for it with [`is_failed_sync`]. After any other error, a retry can
/// succeed.
pub(super) fn create(
    disk: &dyn Disk,
    stamp: Stamp,
    size_bytes: u64,
    spare: Option<(String, Arc<dyn DiskFile>)>,
    is_urgent: &dyn Fn() -> bool,
) -> Result<Segment, LogError> {
    let failed_sync = |error| LogError::of_sync(SYNC, error);
    let failed = |error: io::Error| match Errno::from_io_error(&error) {
        // Treat `EIO` like a failed sync, because `Disk::create` syncs while it fills the new file.
        Some(Errno::IO) => failed_sync(error),
        _ => LogError::from_io("preparation of a segment", error),
    };
    let (temporary, created) = match spare {
        Some((name, file)) => (name, Ok(file)),
        None => {
            let name = temporary_name(stamp.segment);
            let create = || disk.create_in_time(&name, size_bytes, is_urgent);
            let created = match create() {
                // A failed attempt has left this file behind, because the full disk refused to
                // remove it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    disk.remove(&name).and_then(|()| create())
                }
                created => created,
            };
            (name, created)
        }
    };
    let written = created.and_then(|file| {
        file.write_at(0, &encode_header(stamp, size_bytes))?;
        Ok(file)
    });
    let prepared = written.map_err(failed).and_then(|file| {
        // Some file systems notice only during the sync that they are full. This failed sync is
        // harmless, because the file has no data yet and is never used again.
        file.sync().map_err(|error| match is_full(&error) {
            true => LogError::Full,
            false => failed_sync(error),
        })?;
        disk.rename(&temporary, &segment_name(stamp.segment)).map_err(failed)?;
        Ok(file)
    });
    let file = prepared.inspect_err(|_| {
        let _ = disk.remove(&temporary);
    })?;
    if !mutant!(NewNameNotSynced) {
        disk.sync_names().map_err(failed_sync)?;
    }
    Ok(Segment { number: stamp.segment, file, size_bytes })
}

/// Opens a segment by its number and verifies its header. Also returns the id of the log to which
/// the segment belongs.
pub(super) fn open(disk: &dyn Disk, number: u32) -> Result<(u64, Segment), LogError> {
    let name = segment_name(number);
    let io = |operation| move |error: io::Error| LogError::from_io(operation, error);
    let foreign = |why: &str| LogError::Foreign { file: segment_name(number), why: why.to_owned() };
    let damaged =
        |offset, why: String| LogError::Damaged { segment: segment_name(number), offset, why };
    let file = disk.open(&name).map_err(io("open"))?;
    let size_bytes = file.size_bytes().map_err(io("open"))?;
    if size_bytes < HEADER_BYTES as u64 {
        return Err(damaged(
            size_bytes,
            format!("truncated to {size_bytes} bytes, inside its header"),
        ));
    }
    let mut header = [0; HEADER_BYTES];
    file.read_at(0, &mut header).map_err(io("read"))?;
    let number_at = |at: usize| {
        u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
    };
    let long_at = |at: usize| u64::from(number_at(at)) | u64::from(number_at(at + 4)) << 32;
    if header[..8] != MAGIC {
        return Err(foreign("it has no segment header"));
    }
    if crc32fast::hash(&header[..60]) != number_at(60) {
        return Err(damaged(0, "the header does not match its checksum".to_owned()));
    }
    if number_at(8) != VERSION {
        return Err(foreign(&format!(
            "it has version {}, and this program reads version {VERSION}",
            number_at(8)
        )));
    }
    if number_at(12) != number {
        return Err(foreign(&format!("its header belongs to segment {:08x}", number_at(12))));
    }
    if long_at(24) != size_bytes {
        let why = format!("it has {size_bytes} bytes, but its header says {}", long_at(24));
        return Err(damaged(size_bytes.min(long_at(24)), why));
    }
    Ok((long_at(16), Segment { number, file, size_bytes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_identify_segments() {
        assert_eq!(classify(&segment_name(0x1f)), Named::Segment(0x1f));
        assert_eq!(classify(&temporary_name(2)), Named::Scrap);
        assert_eq!(classify(&spare_name(2)), Named::Scrap);
        for name in [
            "",
            "1.wal",
            "00000000.wal",
            "0000000G.wal",
            "0000000A.wal",
            "00000001.wal.bak",
            "db",
            "+0000001.wal",
        ] {
            assert_eq!(classify(name), Named::Foreign, "{name}");
        }
    }
}
