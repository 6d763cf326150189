//! Creates the memory budget of this process, and tells it how much memory is resident.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use conclave_fair::Budget;
use conclave_platform::thread;
use conclave_storage::scheduling::release_memory;
use tokio::time::Instant;

/// Time between two measurements while much memory is free, and near the limit.
const CALM_INTERVAL: Duration = Duration::from_millis(200);
const TIGHT_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two looks at the limit of the container.
const CONTAINER_INTERVAL: Duration = Duration::from_secs(1);
/// The allocator must return its unused memory when the uncounted memory has grown by this much.
const RELEASE_BYTES: usize = 32 << 20;
/// Minimum time between two releases while much memory is free.
const CALM_RELEASE_PAUSE: Duration = Duration::from_secs(10);

/// The directory where Linux mounts the control groups. Control groups limit the memory of
/// containers and services.
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// Creates the budget of a node. Without `limit_bytes`, the limit is 90 % of the memory of the
/// container or the machine. Until the budget is dropped, a thread reports the resident memory, and
/// follows the size of the container.
///
/// Other systems than Linux have no default limit, and only counted memory is limited.
#[must_use]
pub fn budget(limit_bytes: Option<u64>) -> Budget {
    budget_within(limit_bytes.and_then(|bytes| bytes.try_into().ok()), limit)
}

fn budget_within(
    given: Option<usize>,
    available: impl Fn() -> Option<usize> + Send + 'static,
) -> Budget {
    let budget = Budget::new(given.unwrap_or(usize::MAX));
    let mut container = Container { given, available, known: None };
    container.follow(&budget);
    // The nodes of a simulation share one process, whose memory says nothing about one node.
    let measured = conclave_platform::is_system().then(|| budget.clone());
    if let Some(Err(error)) =
        measured.map(|budget| thread::spawn("memory", move || measure(&budget, container)))
    {
        tracing::warn!(%error, "cannot start the thread that measures the memory");
    }
    budget
}

/// The memory that the process may use. Kubernetes resizes a running pod, and so do `docker update`
/// and `systemctl set-property`.
struct Container<F> {
    /// The value of `--memory-limit`.
    given: Option<usize>,
    available: F,
    /// The last result of `available`.
    known: Option<usize>,
}

impl<F: Fn() -> Option<usize>> Container<F> {
    fn follow(&mut self, budget: &Budget) {
        let Some(available_bytes) = (self.available)() else { return };
        let earlier = self.known.replace(available_bytes);
        if earlier == self.known {
            return;
        }
        if self.given > self.known {
            tracing::warn!(
                available_bytes,
                "--memory-limit exceeds the memory of the container or the machine: lower it"
            );
        }
        if self.given.is_none() {
            let limit_bytes = available_bytes / 10 * 9;
            budget.set_limit(limit_bytes);
            if earlier.is_some() {
                tracing::info!(limit_bytes, "the memory of the container has changed");
            }
        }
    }
}

fn measure(budget: &Budget, mut container: Container<impl Fn() -> Option<usize>>) {
    let report = || {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        budget.report_resident(field_bytes(&status, "VmRSS:").unwrap_or(0));
        budget.uncounted_bytes()
    };
    let (mut lowest, mut released, mut took) = (report(), Instant::now(), Duration::ZERO);
    // The uncounted memory can also be in use at one release, and be freed afterwards.
    let mut repeats = 0_u8;
    let mut followed = Instant::now();
    while budget.is_shared() {
        if followed.elapsed() >= CONTAINER_INTERVAL {
            container.follow(budget);
            followed = Instant::now();
        }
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
/// `None` on systems other than Linux, and if a file cannot be read now.
fn limit() -> Option<usize> {
    let machine = machine_bytes(&read(Path::new("/proc/meminfo"))?)?;
    let groups = read(Path::new("/proc/self/cgroup"))?;
    Some(group_bytes(&groups, Path::new(CONTROL_GROUPS))?.min(machine))
}

/// A file that is missing, forbidden or not offered by a sandbox counts as empty. Other errors,
/// such as a lack of file descriptors, return `None`. They must not look like a container without a
/// limit.
fn read(file: &Path) -> Option<String> {
    use ErrorKind::{InvalidInput, NotFound, PermissionDenied, Unsupported};
    match fs::read_to_string(file).map_err(|error| error.kind()) {
        Err(NotFound | PermissionDenied | InvalidInput | Unsupported) => Some(String::new()),
        text => text.ok(),
    }
}

fn machine_bytes(meminfo: &str) -> Option<usize> {
    field_bytes(meminfo, "MemTotal:")
}

fn field_bytes(text: &str, label: &str) -> Option<usize> {
    let field = text.lines().find_map(|line| line.strip_prefix(label))?;
    field.trim().strip_suffix(" kB")?.parse::<usize>().ok()?.checked_mul(1024)
}

/// The lowest limit of this process's control groups, or `usize::MAX` if they have none. Each line
/// of `groups` has the form `number:controllers:path`.
fn group_bytes(groups: &str, root: &Path) -> Option<usize> {
    let mut lowest = usize::MAX;
    for (controllers, path) in
        groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'))
    {
        // An empty list of controllers means version 2 of control groups.
        let (folder, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };
        // The limits of all parent groups also apply to this process, so read them too.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            // The file of a group without a limit contains `max`.
            let text = read(&folder.join(group).join(file))?;
            lowest = lowest.min(text.trim().parse().unwrap_or(usize::MAX));
        }
    }
    Some(lowest)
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
        assert_eq!(bytes("0::/\n"), Some(usize::MAX));
        assert_eq!(bytes("8:pids:/a\n4:memory:/absent\n0::/a\n"), Some(2048));
        assert_eq!(bytes(""), Some(usize::MAX));
        write("unreadable/memory.max/folder", "");
        assert_eq!(bytes("0::/unreadable\n"), None);
    }

    /// The kubelet resizes a pod in place: it writes `memory.max`, and does not restart the
    /// container.
    #[test]
    fn the_budget_follows_the_limit_of_a_running_container() {
        let root = tempfile::tempdir().unwrap();
        let resize = |bytes: &str| fs::write(root.path().join("memory.max"), bytes).unwrap();
        let start = |given| {
            let root = root.path().to_owned();
            budget_within(given, move || group_bytes("0::/\n", &root))
        };
        resize("2000000000");
        let (fixed, following) = (start(Some(500_000_000)), start(None));
        assert_eq!(following.limit_bytes(), 1_800_000_000);
        for (size, limit_bytes) in [("1000000000", 900_000_000), ("3000000000", 2_700_000_000)] {
            resize(size);
            let began = Instant::now();
            while following.limit_bytes() != limit_bytes {
                assert!(began.elapsed() < Duration::from_secs(60), "{following:?}");
                thread::sleep(TIGHT_INTERVAL);
            }
        }
        assert_eq!(fixed.limit_bytes(), 500_000_000);
    }
}
