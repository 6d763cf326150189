//! Raises the limit of open files, and divides the file descriptors between the clients and the
//! other parts of the node.
//!
//! Clients must not use up the file descriptors that the log, the state and the peers need. So some
//! descriptors are reserved, and clients share the rest. When the clients have used up their share,
//! a new client waits until another client disconnects (crate `conclave-server`).

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Minimum recommended limit of open files. Most systems allow this limit without special
/// configuration. A lower limit causes a warning.
pub const RECOMMENDED_LIMIT: u64 = 4096;

/// Fallback value for the soft limit. It applies if the system refuses to raise the soft limit to
/// the hard limit. macOS refuses this if the hard limit is "unlimited".
const PORTABLE_LIMIT: u64 = 10_240;

/// File descriptors reserved for peer connections. This number is also the maximum number of
/// connections that the transport accepts. In addition, the transport opens two connections to
/// every other member.
pub const PEERS_RESERVE: usize = 128;

/// File descriptors reserved for files that the log and the state open later. The state's cache of
/// open tables grows with the limit. The rest is for merges, and for new segments of the log.
fn storage_reserve(limit: u64) -> u64 {
    (limit / 8).clamp(128, 8_192) + 192
}

/// Minimum share of the free file descriptors for clients, as a divisor: 4 means a quarter. Clients
/// get this share even if it leaves too few descriptors for the peers and the storage.
const CLIENTS_SHARE_MIN: u64 = 4;

/// Raises the process's soft limit of open files to its hard limit, as Go programs do at their
/// start. Returns the new soft limit.
///
/// Only the binary calls this. A program that embeds a node must decide for itself whether to raise
/// the limit, because descriptors above 1,023 break `select(2)`.
///
/// # Errors
/// Fails if the operating system refuses the new limit. The old limit stays in effect.
pub fn raise_limit() -> io::Result<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        let raise_to = |limit| setrlimit(Resource::Nofile, Rlimit { current: limit, maximum });
        if let Err(error) = raise_to(maximum)
            && (current.is_none_or(|current| current >= PORTABLE_LIMIT)
                || raise_to(Some(PORTABLE_LIMIT)).is_err())
        {
            return Err(error.into());
        }
    }
    Ok(limit())
}

/// The soft limit of open files; `u64::MAX` if there is none.
#[must_use]
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the number of open files of this process, or `None` if the system does not provide it.
#[must_use]
pub fn in_use() -> Option<u64> {
    // On Linux 6.2 and later, the size of this directory is the number of open files. Reading the
    // size is cheap, no matter how many files are open.
    let counted = std::fs::metadata("/proc/self/fd").map(|directory| directory.len()).ok();
    counted.filter(|count| *count > 0).or_else(|| {
        let entries = std::fs::read_dir("/dev/fd").ok()?.count() as u64;
        // One of the entries is the open directory itself.
        Some(entries.saturating_sub(1))
    })
}

/// Returns the maximum number of client connections. Call this function after the node has opened
/// all other files that it needs at its start.
pub fn clients_max() -> usize {
    let clients = divide(limit(), in_use().unwrap_or_default());
    usize::try_from(clients).unwrap_or(usize::MAX)
}

fn divide(limit: u64, in_use: u64) -> u64 {
    let free = limit.saturating_sub(in_use);
    free.saturating_sub(PEERS_RESERVE as u64 + storage_reserve(limit))
        .max(free / CLIENTS_SHARE_MIN)
        .max(1)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn clients_get_the_descriptors_that_log_state_and_peers_do_not_need() {
        assert_eq!(divide(1_024, 40), 536);
        assert_eq!(divide(524_288, 40), 515_736);
        assert_eq!(divide(256, 40), 54);
        assert_eq!(divide(20, 40), 1);
    }

    #[test]
    fn open_files_are_counted() {
        let Some(before) = in_use() else {
            return println!("skipped: this system cannot count the open files");
        };
        let files: Vec<File> = (0..500).map(|_| File::open("/dev/null").unwrap()).collect();
        assert!(in_use().unwrap() >= before + 400, "{before} and {:?}", in_use());
        drop(files);
        assert!(in_use().unwrap() <= limit());
    }
}
