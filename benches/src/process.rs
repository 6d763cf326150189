//! Reads the resource usage of processes from the kernel: CPU time, context switches and resident
//! memory. CPU time and context switches are also available by thread name.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};

/// CPU time and context switches since the start of a process or thread.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// User and system time in microseconds, in steps of the kernel's clock tick (10 ms).
    pub cpu_us: f64,
    /// Number of times that the thread gave up the CPU to wait.
    pub waits: u64,
}

impl Usage {
    fn add(&mut self, other: Usage) {
        self.cpu_us += other.cpu_us;
        self.waits += other.waits;
    }

    fn since(self, earlier: Usage) -> Usage {
        Usage {
            cpu_us: (self.cpu_us - earlier.cpu_us).max(0.0),
            waits: self.waits.saturating_sub(earlier.waits),
        }
    }
}

/// The resources that several processes have used since their start.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The usage of all processes together, including threads that have ended. Only the CPU time is
    /// measured: `waits` is always 0.
    pub total: Usage,
    /// The usage by kind of thread. The key is the thread's name without the number at its end.
    pub threads: BTreeMap<String, Usage>,
}

impl Sample {
    /// Reads the usage from `/proc`.
    ///
    /// # Errors
    /// Fails if a process has exited.
    pub fn of(pids: &[u32]) -> Result<Sample> {
        let mut sample = Sample::default();
        for pid in pids {
            sample.total.cpu_us += cpu_us(&format!("/proc/{pid}/stat"))?;
            for task in fs::read_dir(format!("/proc/{pid}/task"))? {
                let task = task?.path();
                // A thread can end before its usage is read. The total still includes the thread's
                // time.
                let Ok(usage) = thread_usage(&task.display().to_string()) else { continue };
                let name = fs::read_to_string(task.join("comm")).unwrap_or_default();
                sample.threads.entry(role(&name)).or_default().add(usage);
            }
        }
        Ok(sample)
    }

    /// The usage between an earlier sample and this one.
    #[must_use]
    pub fn since(&self, earlier: &Sample) -> Sample {
        let threads = self
            .threads
            .iter()
            .map(|(name, usage)| {
                (name.clone(), usage.since(earlier.threads.get(name).copied().unwrap_or_default()))
            })
            .collect();
        Sample { total: self.total.since(earlier.total), threads }
    }
}

/// The resident memory of each process in bytes.
///
/// # Errors
/// Fails if a process has exited.
pub fn resident_bytes(pids: &[u32]) -> Result<Vec<u64>> {
    pids.iter().map(|&pid| Ok(status_number(pid, "VmRSS:")? * 1024)).collect()
}

/// The most memory that any of the processes has had since its start.
pub(crate) fn peak_bytes(pids: &[u32]) -> Result<u64> {
    pids.iter().try_fold(0, |most, &pid| Ok((status_number(pid, "VmHWM:")? << 10).max(most)))
}

/// The number after a label in `/proc/PID/status`.
pub(crate) fn status_number(pid: u32, label: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    number(&status, label).with_context(|| format!("no {label}"))
}

/// Total bytes written to the device that contains `path`, by all processes since the machine
/// started. `None` if the system does not provide the number.
///
/// This function does not use the per-process counters in `/proc/PID/io`, because they can be much
/// too high. If the page cache uses large pages, a change of one byte adds a whole large page to
/// those counters.
pub fn written_bytes(path: &Path) -> Option<u64> {
    const SECTOR_BYTES: u64 = 512;
    let device = fs::metadata(path).ok()?.dev();
    // Split the device number in the same way as `major` and `minor` in glibc.
    let major = (device >> 8 & 0xfff) | (device >> 32 & !0xfff);
    let minor = (device & 0xff) | (device >> 12 & !0xff);
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * SECTOR_BYTES)
}

/// The sum of `write_bytes` in `/proc/PID/io`. This counter excludes other processes, but has the
/// weakness that [`written_bytes`] describes.
pub(crate) fn dirtied_bytes(pids: &[u32]) -> Option<u64> {
    let of = |pid| number(&fs::read_to_string(format!("/proc/{pid}/io")).ok()?, "\nwrite_bytes:");
    pids.iter().map(of).sum()
}

/// The disk space of all files below a directory. Ignores files that are deleted during this call.
#[must_use]
pub fn disk_bytes(directory: &Path) -> u64 {
    const BLOCK_BYTES: u64 = 512;
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let used = entries.map(|entry| match entry.metadata() {
        Ok(about) if about.is_dir() => about.blocks() * BLOCK_BYTES + disk_bytes(&entry.path()),
        Ok(about) => about.blocks() * BLOCK_BYTES,
        Err(_) => 0,
    });
    used.sum()
}

/// The memory that new processes can use.
pub(crate) fn available_bytes() -> Result<u64> {
    let kib = number(&fs::read_to_string("/proc/meminfo")?, "MemAvailable:");
    Ok(kib.context("/proc/meminfo has no MemAvailable")? << 10)
}

/// Raises this process's soft limit of open files to the hard limit.
pub(crate) fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If the limit stays too low, a connection fails with a clear error.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// The CPU time of this process in microseconds.
///
/// # Errors
/// `/proc` cannot be read.
pub fn own_cpu_us() -> Result<f64> {
    cpu_us("/proc/self/stat")
}

fn thread_usage(task: &str) -> Result<Usage> {
    let status = fs::read_to_string(format!("{task}/status"))?;
    Ok(Usage {
        cpu_us: cpu_us(&format!("{task}/stat"))?,
        waits: number(&status, "\nvoluntary_ctxt_switches:").unwrap_or(0),
    })
}

fn cpu_us(stat_path: &str) -> Result<f64> {
    let stat = fs::read_to_string(stat_path).with_context(|| format!("reading {stat_path}"))?;
    let ticks =
        ticks(&stat).with_context(|| format!("{stat_path} does not have the format of proc(5)"))?;
    Ok(ticks as f64 * 1e6 / rustix::param::clock_ticks_per_second() as f64)
}

/// The user and system time in a line of `/proc/PID/stat`. Fields are counted from the end of the
/// process name, because the name can contain spaces.
fn ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

fn number(status: &str, label: &str) -> Option<u64> {
    let (_, rest) = status.split_once(label)?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Removes the number from a thread's name, because threads such as `tokio-0` and `tokio-1` do the
/// same work.
fn role(comm: &str) -> String {
    comm.trim().trim_end_matches(|c: char| c.is_ascii_digit() || c == '-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_found_after_a_name_with_spaces() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 100 0 0 0 30 12 0 0 20 0 1 0 5 0 0";
        assert_eq!(ticks(stat), Some(42));
    }

    #[test]
    fn threads_are_grouped_by_role() {
        assert_eq!(role("tokio-0\n"), "tokio");
        assert_eq!(role("log\n"), "log");
    }

    #[test]
    fn this_process_can_be_read() {
        let pid = std::process::id();
        let earlier = Sample::of(&[pid]).unwrap();
        assert!(!Sample::of(&[pid]).unwrap().since(&earlier).threads.is_empty());
        assert!(resident_bytes(&[pid]).unwrap()[0] > 100_000);
    }
}
