//! Finds out how much memory this process is allowed to use.

use std::fs;
use std::path::Path;

/// The directory where Linux mounts the control groups. Control groups limit the memory of
/// containers and services.
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// The memory of the machine in bytes, or the limit of a control group if that is lower. Returns
/// `None` on systems other than Linux.
///
/// With the feature `testing`, the environment variable `CONCLAVE_TEST_MEMORY_BYTES` replaces the
/// result.
pub(crate) fn limit() -> Option<usize> {
    #[cfg(feature = "testing")]
    if let Some(bytes) =
        std::env::var("CONCLAVE_TEST_MEMORY_BYTES").ok().and_then(|text| text.parse().ok())
    {
        return Some(bytes);
    }
    let machine = machine_bytes(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    Some(group_bytes(&groups, Path::new(CONTROL_GROUPS)).unwrap_or(machine).min(machine))
}

fn machine_bytes(meminfo: &str) -> Option<usize> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix(" kB")?.parse::<usize>().ok()?.checked_mul(1024)
}

/// The lowest limit of this process's control groups. Each line of `groups` has the form
/// `number:controllers:path`.
fn group_bytes(groups: &str, root: &Path) -> Option<usize> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        // An empty list of controllers means version 2 of control groups.
        let (folder, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // The limits of all parent groups also apply to this process, so read them too.
        let around = Path::new(path.trim_start_matches('/')).ancestors();
        around.filter_map(|group| bytes_in(&folder.join(group).join(file))).min()
    });
    limits.min()
}

/// Reads the limit in a file. Returns `None` if the file is missing or contains `max`, which means
/// that there is no limit.
fn bytes_in(file: &Path) -> Option<usize> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read() {
        let meminfo = "MemTotal:       24683768 kB\nMemFree:         1663508 kB\n";
        assert_eq!(machine_bytes(meminfo), Some(24_683_768 << 10));
        assert_eq!(machine_bytes("MemFree: 1 kB\n"), None);
        assert_eq!(limit().is_some(), cfg!(target_os = "linux"));
    }

    #[test]
    fn the_lowest_limit_of_the_control_groups_applies() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        write("a/memory.max", "4096\n");
        write("a/b/memory.max", "max\n");
        write("memory/memory.limit_in_bytes", "2048\n");
        let bytes = |groups| group_bytes(groups, root.path());
        assert_eq!(bytes("0::/a/b\n"), Some(4096));
        assert_eq!(bytes("0::/\n"), None);
        assert_eq!(bytes("8:pids:/a\n4:memory:/absent\n0::/a\n"), Some(2048));
        assert_eq!(bytes(""), None);
    }
}
