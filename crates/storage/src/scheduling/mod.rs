//! Sets the priorities of a node's threads. Priorities matter on machines with few CPU cores.
//!
//! - Background threads write checkpoints and merges. They run at low priority, so that they take
//!   little CPU time from the threads that answer clients.
//! - *Serving threads* work on the requests of clients. They choose their scheduling policy
//!   themselves, so that they seldom interrupt each other. See [`on_wakeup`].

mod adaptive;
mod progress;

pub use self::adaptive::{on_wakeup, reset_policy};
#[doc(hidden)]
pub use self::progress::Progress;

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use crate::simulation::is_simulated;

/// The nice value of a background thread. On a shared CPU core, a background thread gets half as
/// much time as a normal thread. On an idle core, it gets all the time.
///
/// After an unprivileged thread has lowered its priority, it cannot raise the priority again. So
/// even this reduced share of a CPU core must be enough for all checkpoints and merges at full
/// load.
#[cfg(target_os = "linux")]
const NICE: i32 = 3;
/// Maximum time that a background thread works before it yields.
const TURN_MAX: Duration = Duration::from_micros(500);
/// Maximum pause of a background thread between two turns of work.
const REST_MAX: Duration = Duration::from_millis(20);
/// Number of calls of [`yield_and_rest`] per reading of the clock.
const CALLS_A_LOOK: u32 = 16;

/// Lowers the priority of the calling thread permanently. Has an effect only on Linux.
pub fn run_at_low_priority() {
    if is_simulated() {
        return;
    }
    // According to POSIX, this call sets the priority of a process. On Linux, it sets the priority
    // of a single thread, and `None` means the calling thread.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "a background thread keeps its priority");
    }
    set_interrupts(false);
}

/// Yields the CPU core from time to time. Call this often in a background thread. Serving threads
/// do not always interrupt a running thread (see [`on_wakeup`]), so without these calls a serving
/// thread could wait for milliseconds.
pub fn yield_periodically() {
    yield_and_rest(|| 0);
}

/// Like [`yield_periodically`], but the thread can also sleep after each *turn*. A turn is the work
/// between two yields. Returns whether a turn has ended.
///
/// `rests` returns the length of the sleep as a multiple of [`TURN_MAX`]. This closure is called
/// after every turn, so it can shorten the sleep when the work becomes urgent.
pub(crate) fn yield_and_rest(rests: impl FnOnce() -> u32) -> bool {
    thread_local!(static TURN: Cell<(u32, Option<Instant>)> = const { Cell::new((0, None)) });
    let (calls, since) = TURN.get();
    if calls % CALLS_A_LOOK != 0 {
        TURN.set((calls.wrapping_add(1), since));
        return false;
    }
    progress::step();
    if is_simulated() {
        return true;
    }
    let now = Instant::now();
    if since.is_some_and(|since| now - since < TURN_MAX) {
        TURN.set((1, since));
        return false;
    }
    match rests() {
        0 => std::thread::yield_now(),
        rests => std::thread::sleep((TURN_MAX * rests).min(REST_MAX)),
    }
    TURN.set((1, Some(Instant::now())));
    true
}

/// Sets whether the calling thread is allowed to interrupt other threads when it wakes up. Has an
/// effect only on Linux.
fn set_interrupts(may: bool) {
    #[cfg(target_os = "linux")]
    {
        let policy = if may { libc::SCHED_OTHER } else { libc::SCHED_BATCH };
        // Pass a plain integer instead of a `sched_param`, because `sched_param` has a different
        // layout in musl. The kernel reads only the first field, the priority. Both policies
        // require the priority 0.
        let priority: libc::c_int = 0;
        #[expect(unsafe_code, reason = "no crate in use wraps the call")]
        // SAFETY: 0 means the calling thread, and the kernel reads the priority before the call
        // returns. `libc`'s own function is not used, because musl does not implement it.
        let done =
            unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const priority) };
        if done != 0 {
            let error = std::io::Error::last_os_error();
            tracing::debug!(%error, "a thread keeps its scheduling policy");
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = may;
}

/// Returns the allocator's unused memory to the operating system. Call this after a burst of work.
/// Has an effect only with glibc.
pub fn release_memory() {
    if is_simulated() {
        return;
    }
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "the allocator has no other way to be asked")]
    // SAFETY: the call takes no pointer, is allowed at any time from any thread, and has no visible
    // effect on the program.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Limits how much freed memory the allocator keeps. Call this before the process starts threads.
/// Has an effect only with glibc, and only if the environment does not configure the allocator.
///
/// By default, glibc has eight arenas for each core. Each arena can keep 64 MiB at its end, which
/// [`release_memory`] does not return.
pub fn limit_allocator() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (variable, setting, value) in [
        ("MALLOC_ARENA_MAX", libc::M_ARENA_MAX, 16),
        ("MALLOC_MMAP_THRESHOLD_", libc::M_MMAP_THRESHOLD, 4 << 20),
        ("MALLOC_TRIM_THRESHOLD_", libc::M_TRIM_THRESHOLD, 4 << 20),
    ] {
        if std::env::var_os(variable).is_none() {
            #[expect(unsafe_code, reason = "the allocator has no other way to be configured")]
            // SAFETY: the call takes no pointer, and only changes a number under the allocator's
            // lock.
            unsafe {
                libc::mallopt(setting, value);
            }
        }
    }
}
