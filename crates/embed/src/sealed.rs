//! Writes files that are never seen half-written. A *sealed* file ends with the XXH3 hash of all
//! earlier bytes (8 bytes, big-endian).

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _, Write},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{self, Path, PathBuf},
};

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::identity::random_id;

const HASH_BYTES: u64 = 8;

/// A file that only its owner can read, and that replaces another file when it is complete. A
/// dropped draft is deleted.
pub(crate) struct Draft {
    file: File,
    own_path: PathBuf,
    target: PathBuf,
    hasher: Box<Xxh3>,
}

impl Draft {
    pub(crate) fn of(target: &Path) -> io::Result<Self> {
        let own_path = draft_path(target);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&own_path)?;
        Ok(Self { file, own_path, target: target.to_owned(), hasher: Box::default() })
    }

    /// Appends the hash, and replaces the target durably. Returns the hash.
    pub(crate) fn seal(mut self) -> io::Result<u64> {
        let hash = self.hasher.digest();
        self.file.write_all(&hash.to_be_bytes())?;
        self.replace_target()?;
        Ok(hash)
    }

    /// For a draft that is the copy of a sealed file. Replaces the target durably, and returns the
    /// hash. `None` if the copy is damaged.
    pub(crate) fn keep_if_sealed(self) -> io::Result<Option<u64>> {
        let hash = verify(&self.own_path)?;
        if hash.is_some() {
            self.replace_target()?;
        }
        Ok(hash)
    }

    fn replace_target(&self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.own_path, &self.target)?;
        File::open(path::absolute(&self.target)?.with_file_name(""))?.sync_all()
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.own_path);
    }
}

/// An unused name beside `target`.
pub(crate) fn draft_path(target: &Path) -> PathBuf {
    target.with_extension(format!("{:x}.partial", random_id()))
}

/// Writes a sealed file whose content consists of `parts`.
pub(crate) fn write(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    let mut draft = Draft::of(path)?;
    parts.iter().try_for_each(|part| draft.write_all(part))?;
    draft.seal().map(drop)
}

/// The bytes of a sealed file without the hash. `None` if the file is damaged.
pub(crate) fn content(file: &[u8]) -> Option<&[u8]> {
    let (content, hash) = file.split_last_chunk()?;
    (xxh3_64(content) == u64::from_be_bytes(*hash)).then_some(content)
}

/// The hash of a sealed file of any size. `None` if the file is damaged.
fn verify(path: &Path) -> io::Result<Option<u64>> {
    let file = File::open(path)?;
    let Some(content_bytes) = file.metadata()?.len().checked_sub(HASH_BYTES) else {
        return Ok(None);
    };
    let mut stored = [0; HASH_BYTES as usize];
    file.read_exact_at(&mut stored, content_bytes)?;
    let mut content = BufReader::with_capacity(1 << 20, file.take(content_bytes));
    let mut hasher = Xxh3::new();
    while let part @ [_, ..] = content.fill_buf()? {
        let part_bytes = part.len();
        hasher.update(part);
        content.consume(part_bytes);
    }
    let hash = hasher.digest();
    Ok((hash == u64::from_be_bytes(stored)).then_some(hash))
}
