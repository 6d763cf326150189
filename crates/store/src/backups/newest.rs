//! Records the newest back-up of a store, and checks that it can still be read.
//!
//! A member cannot decrypt its files, so it compares their bytes with a checksum. The records are
//! in a hidden directory beside the back-ups, and so outlive restarts. A file without a record does
//! not count, and the member saves a new one.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;

use conclave_config::layout;
use conclave_datadir::snapshot_file::Protection;
use prost::Message;
use ring::digest::{Context, SHA256};

/// The check reads a file in blocks of this many bytes.
const READ_BYTES: usize = 256 << 10;

/// What a member knows about its newest file of one store, or of the list of stores.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Newest {
    /// The name of the file.
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) sha256: Vec<u8>,
    /// Whether a check has failed. The next back-up then deletes the file.
    #[prost(bool, tag = "3")]
    pub(super) is_damaged: bool,
    /// The id of the data directory from which the file was saved.
    #[prost(fixed64, tag = "4")]
    pub(super) incarnation: u64,
    #[prost(message, required, tag = "5")]
    pub(super) protection: Protection,
    /// The last files of the earlier data directories with this member's id. They are never
    /// deleted, because an empty cluster with the flags of a lost one has the same ids.
    #[prost(string, repeated, tag = "6")]
    pub(super) kept: Vec<String>,
    /// The name of the first file with the present recipients, if older files have others.
    #[prost(string, tag = "7")]
    pub(super) rekeyed_file: String,
    /// When that file was saved, in seconds since 1970.
    #[prost(uint64, tag = "8")]
    pub(super) rekeyed_at: u64,
    /// All files that earlier clusters have saved with this member's id. They never expire, but a
    /// full volume loses those that are not in `kept`.
    #[prost(string, repeated, tag = "9")]
    pub(super) of_earlier_clusters: Vec<String>,
}

impl Newest {
    /// `None` if the record is missing or unreadable.
    pub(super) fn read(record: &Path) -> Option<Self> {
        Self::decode(&*fs::read(record).ok()?).ok().filter(|newest| !newest.name.is_empty())
    }

    pub(super) fn write(&self, record: &Path) -> io::Result<()> {
        write_record(record, self)
    }

    /// Reads the whole file, and compares it with the checksum.
    pub(super) fn check(&self, file: &Path) -> io::Result<()> {
        if sha256(file)? != self.sha256 {
            return Err(io::Error::other("it is cut or changed"));
        }
        Ok(())
    }

    pub(super) fn keeps(&self, file: &Path) -> bool {
        self.kept.iter().any(|name| file.ends_with(name))
    }

    /// Whether neither time nor newer files end this file.
    pub(super) fn outlasts(&self, file: &Path) -> bool {
        self.keeps(file) || self.of_earlier_clusters.iter().any(|name| file.ends_with(name))
    }
}

/// Replaces a file in the hidden directory durably.
pub(super) fn write_record(record: &Path, contents: &impl Message) -> io::Result<()> {
    let directory = record.parent().unwrap_or(record);
    layout::create_private(directory)?;
    let mut unfinished = record.as_os_str().to_owned();
    unfinished.push(super::UNFINISHED);
    layout::replace_text(Path::new(&unfinished), record, &contents.encode_to_vec(), 0o600)?;
    File::open(directory)?.sync_all()
}

pub(super) fn sha256(file: &Path) -> io::Result<Vec<u8>> {
    let mut input = BufReader::with_capacity(READ_BYTES, File::open(file)?);
    let mut hash = Context::new(&SHA256);
    loop {
        let block = input.fill_buf()?;
        let size_bytes = block.len();
        if size_bytes == 0 {
            break;
        }
        hash.update(block);
        input.consume(size_bytes);
    }
    // The next check must read the disk, and not the kernel's cache.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(input.get_ref(), 0, None, rustix::fs::Advice::DontNeed);
    Ok(hash.finish().as_ref().to_vec())
}
