//! Starts nodes with damaged or missing log files.
//!
//! The log guarantees the following:
//! - A file with a segment's name always has its full length and a header. A shorter file is
//!   damaged, even if only zeros are missing.
//! - An invalid frame counts as damage if a later frame proves that the invalid frame was synced.
//! - Invalid data after the last frame does not count as damage, because a power failure can leave
//!   such data.
//! - The node never repairs damage by guessing. The node halts, reports the position and changes
//!   nothing. If the original bytes are restored, no data is lost.

use std::{
    fs::{self, File, OpenOptions},
    os::unix::fs::FileExt,
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::solo::{Refusal, Solo, Written};
use tempfile::TempDir;

use crate::bad_input::start_with_two_segments;

/// A node that was killed after it had acknowledged writes.
struct Killed {
    solo: Solo,
    written: Written,
    _directory: TempDir,
}

impl Killed {
    async fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut solo = start_with_two_segments(directory.path()).await?;
        let written = Written::keys(&mut solo.client()?, 200).await?;
        solo.kill()?;
        Ok(Self { solo, written, _directory: directory })
    }

    fn segment(&self, number: u32) -> PathBuf {
        self.solo.data_dir().join("log").join(format!("{number:08x}.wal"))
    }

    fn open(&self, number: u32) -> Result<File> {
        Ok(OpenOptions::new().read(true).write(true).open(self.segment(number))?)
    }

    /// Number of bytes in a segment up to the last nonzero byte.
    fn used_bytes(&self, number: u32) -> Result<u64> {
        let bytes = fs::read(self.segment(number))?;
        let last = bytes.iter().rposition(|byte| *byte != 0).context("an empty segment")?;
        Ok(last as u64 + 1)
    }

    /// The end of the frame at this offset. A frame has a header of 32 bytes, which contains the
    /// length of the payload.
    fn frame_end(&self, number: u32, offset: u64) -> Result<u64> {
        let mut length = [0; 4];
        self.open(number)?.read_exact_at(&mut length, offset + 8)?;
        Ok(offset + 32 + u64::from(u32::from_le_bytes(length)))
    }

    /// Checks the node after the damage was undone. All data must still exist, and new writes must
    /// succeed.
    async fn check(mut self) -> Result<()> {
        self.solo.restart()?;
        let mut kv = self.solo.client()?;
        self.written.check(&mut kv).await?;
        let more = Written::keys(&mut kv, self.written.count() + 50).await?;
        self.solo.kill()?;
        self.solo.restart()?;
        more.check(&mut self.solo.client()?).await
    }
}

/// The offset at which the node has reported the damage.
fn damaged_at(refusal: &Refusal, segment: &str) -> Result<u64> {
    let prefix = format!("log segment {segment} is damaged at offset ");
    let rest = refusal.line.strip_prefix(&prefix).with_context(|| format!("{refusal:?}"))?;
    ensure!(refusal.code == 1, "{refusal:?}");
    Ok(rest.split(':').next().unwrap_or_default().parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_byte_is_reported_with_its_place() -> Result<()> {
    let mut killed = Killed::new().await?;
    let file = killed.open(1)?;
    let place = killed.used_bytes(1)? / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, place)?;
    file.write_all_at(&[byte[0] ^ 0x10], place)?;
    let offset = damaged_at(&killed.solo.restart_refused()?, "00000001.wal")?;
    // A second start must give the same result, because the first start changed nothing.
    ensure!(
        damaged_at(&killed.solo.restart_refused()?, "00000001.wal")? == offset,
        "another place"
    );
    file.write_all_at(&byte, place)?;
    let frame = offset..killed.frame_end(1, offset)?;
    ensure!(frame.contains(&place), "the frame {frame:?} does not contain {place}");
    killed.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_segment_is_reported() -> Result<()> {
    let mut killed = Killed::new().await?;
    let file = killed.open(1)?;
    let size_bytes = file.metadata()?.len();
    let used_bytes = killed.used_bytes(1)?;
    let used = fs::read(killed.segment(1))?[..used_bytes as usize].to_vec();
    for left_bytes in [size_bytes / 2, used_bytes / 2, 40, 0] {
        file.set_len(left_bytes)?;
        let refusal = killed.solo.restart_refused()?;
        ensure!(damaged_at(&refusal, "00000001.wal")? == left_bytes, "{refusal:?}");
        ensure!(file.metadata()?.len() == left_bytes, "a refused file was changed");
        file.set_len(size_bytes)?;
        file.write_all_at(&used, 0)?;
    }
    killed.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_segment_is_reported() -> Result<()> {
    let mut killed = Killed::new().await?;
    let aside = killed.solo.data_dir().join("aside");
    fs::rename(killed.segment(1), &aside)?;
    let refusal = killed.solo.restart_refused()?;
    // The node has created the second segment in advance. This segment is still empty, so the node
    // finds no valid frame in it.
    let told = "its first frame is invalid, and there is no segment before it";
    ensure!(
        damaged_at(&refusal, "00000002.wal")? == 64 && refusal.line.contains(told),
        "{refusal:?}"
    );
    fs::rename(&aside, killed.segment(1))?;
    killed.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_log_is_reported() -> Result<()> {
    let mut killed = Killed::new().await?;
    let [log, state, peers, aside, state_aside] = ["log", "state", "PEERS", "aside", "state-aside"]
        .map(|name| killed.solo.data_dir().join(name));
    fs::rename(&log, &aside)?;
    let mut refused = || -> Result<()> {
        let refusal = killed.solo.restart_refused()?;
        let told = "holds no log, but this member has run: mount its disk, or give the --wal-dir \
                    where the log is; ";
        ensure!(refusal.code == 1 && refusal.line.contains(told), "{refusal:?}");
        Ok(())
    };
    refused()?;
    ensure!(!log.exists(), "a refused start began a new log");
    // Even without the state directory, the file `PEERS` shows that this member has run before. So
    // the missing log may have contained promises, such as votes, and the start must fail.
    fs::rename(&state, &state_aside)?;
    fs::write(&peers, "{}")?;
    refused()?;
    fs::remove_file(&peers)?;
    fs::rename(&state_aside, &state)?;
    fs::rename(&aside, &log)?;
    killed.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_files_in_the_log_are_refused() -> Result<()> {
    let mut killed = Killed::new().await?;
    let third = killed.segment(3);
    let segment_bytes = fs::metadata(killed.segment(1))?.len();
    let told = |what: &str| Refusal { code: 1, line: what.to_owned() };

    let letter = third.with_file_name("letter.txt");
    fs::write(&letter, "Dear")?;
    let refusal = killed.solo.restart_refused()?;
    ensure!(
        refusal == told("letter.txt is not a segment of this log: no segment has such a name"),
        "{refusal:?}"
    );
    fs::remove_file(letter)?;

    fs::write(
        &third,
        b"Dear reader, this is not a segment but a letter of more than 64 bytes. Yours",
    )?;
    let refusal = killed.solo.restart_refused()?;
    ensure!(
        refusal == told("00000003.wal is not a segment of this log: it has no segment header"),
        "{refusal:?}"
    );

    fs::copy(killed.segment(2), &third)?;
    let refusal = killed.solo.restart_refused()?;
    ensure!(
        refusal
            == told(
                "00000003.wal is not a segment of this log: its header belongs to segment 00000002"
            ),
        "{refusal:?}"
    );
    fs::remove_file(&third)?;

    // A segment of another node's log replaces a segment of this node's log.
    let other = Killed::new().await?;
    let aside = killed.solo.data_dir().join("aside");
    fs::rename(killed.segment(2), &aside)?;
    fs::copy(other.segment(2), killed.segment(2))?;
    ensure!(fs::metadata(killed.segment(2))?.len() == segment_bytes, "segments differ in size");
    let refusal = killed.solo.restart_refused()?;
    ensure!(
        refusal.code == 1
            && refusal
                .line
                .starts_with("00000002.wal is not a segment of this log: it belongs to log "),
        "{refusal:?}"
    );
    fs::rename(&aside, killed.segment(2))?;
    killed.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_tail_is_not_damage() -> Result<()> {
    let killed = Killed::new().await?;
    let file = killed.open(1)?;
    let used_bytes = killed.used_bytes(1)?.next_multiple_of(8);
    // This imitates a power failure: only parts of a write that was never synced are on the disk.
    let mut torn = fs::read(killed.segment(1))?[64..1024].to_vec();
    torn.reverse();
    file.write_all_at(&torn, used_bytes)?;
    file.write_all_at(&torn, used_bytes + 8192)?;
    killed.check().await
}
