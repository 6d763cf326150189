//! Measures the file system of a directory.

use std::{io, path::Path};

/// The used and the free bytes, as `df` shows them.
///
/// # Errors
/// Errors of the operating system.
pub fn used_and_free(directory: &Path) -> io::Result<(u64, u64)> {
    if let Some(platform) = crate::current() {
        return Ok(platform.disk(directory));
    }
    let found = rustix::fs::statvfs(directory)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok((bytes(found.f_blocks.saturating_sub(found.f_bfree)), bytes(found.f_bavail)))
}
