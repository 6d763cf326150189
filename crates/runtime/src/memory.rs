//! Creates the memory budget of this process, and tells it how much memory is resident.

use std::fs;
use std::path::Path;
use std::time::Duration;

use conclave_fair::Budget;
use conclave_platform::thread;
use conclave_storage::scheduling::release_memory;
use tokio::time::Instant;

/// Time between two measurements while much memory is free, and near the limit.
const CALM_INTERVAL: Duration = Duration::from_millis(200);
const TIGHT_INTERVAL: Duration = Duration::from_millis(20);
/// The allocator must return its unused memory when the uncounted memory has grown by this much.
const RELEASE_BYTES: usize = 32 << 20;
/// Minimum time between two releases while much memory is free.
const CALM_RELEASE_PAUSE: Duration = Duration::from_secs(10);

/// The directory where Linux mounts the control groups. Control groups limit the memory of
/// containers and services.
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// Creates the budget of a node. Without `limit_bytes`, the limit is 90 % of the memory of the
/// container or the machine. A thread reports the resident memory until the budget is dropped.
///
/// Other systems than Linux have no default limit, and only counted memory is limited.
#[must_use]
pub fn budget(limit_bytes: Option<u64>) -> Budget {
    let (given, available) = (limit_bytes.and_then(|bytes| bytes.try_into().ok()), limit());
    if available.is_some() && given > available {
        tracing::warn!(
            available_bytes = available,
            "--memory-limit exceeds the memory of the container or the machine: lower it"
        );
    }
    let budget = Budget::new(given.or(available.map(|all| all / 10 * 9)).unwrap_or(usize::MAX));
    // The nodes of a simulation share one process, whose memory says nothing about one node.
    let measured = conclave_platform::is_system().then(|| budget.clone());
    if let Some(Err(error)) =
        measured.map(|budget| thread::spawn("memory", move || measure(&budget)))
    {
        tracing::warn!(%error, "cannot start the thread that measures the memory");
    }
    budget
}

fn measure(budget: &Budget) {
    let report = || {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        budget.report_resident(field_bytes(&status, "VmRSS:").unwrap_or(0));
        budget.uncounted_bytes()
    };
    let (mut lowest, mut released, mut took) = (report(), Instant::now(), Duration::ZERO);
    // The uncounted memory can also be in use at one release, and be freed afterwards.
    let mut repeats = 0_u8;
    while budget.is_shared() {
        let (uncounted, is_tight) = (report(), budget.excess_bytes() > 0);
        lowest = lowest.min(uncounted);
        let has_grown = uncounted - lowest >= RELEASE_BYTES;
        // A release locks the allocator, so releases must take only a small part of the time.
        let pause = match (is_tight, has_grown) {
            (true, true) => 4 * took,
            (true, false) => (100 * took).max(CALM_INTERVAL),
            (false, _) => CALM_RELEASE_PAUSE,
        };
        if (has_grown || is_tight || repeats > 0) && released.elapsed() >= pause {
            let began = Instant::now();
            release_memory();
            (lowest, released, took) = (report(), Instant::now(), began.elapsed());
            repeats = if has_grown { 6 } else { repeats.saturating_sub(1) };
        }
        let is_calm = !is_tight && budget.used_bytes() < budget.limit_bytes() / 4;
        thread::sleep(if is_calm { CALM_INTERVAL } else { TIGHT_INTERVAL });
    }
}

/// The memory of the machine in bytes, or the limit of a control group if that is lower. Returns
/// `None` on systems other than Linux.
fn limit() -> Option<usize> {
    let machine = machine_bytes(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    Some(group_bytes(&groups, Path::new(CONTROL_GROUPS)).unwrap_or(machine).min(machine))
}

fn machine_bytes(meminfo: &str) -> Option<usize> {
    field_bytes(meminfo, "MemTotal:")
}

fn field_bytes(text: &str, label: &str) -> Option<usize> {
    let field = text.lines().find_map(|line| line.strip_prefix(label))?;
    field.trim().strip_suffix(" kB")?.parse::<usize>().ok()?.checked_mul(1024)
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
