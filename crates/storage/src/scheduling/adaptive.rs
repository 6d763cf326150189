//! Chooses the scheduling policy of *serving threads*, which are the threads that answer clients.
//! The choice depends on how long a thread waits for a CPU core.
//!
//! With the *normal* policy, a thread that wakes up can interrupt a running thread. So when threads
//! pass work to each other, every small piece of work causes an interruption. Each piece then needs
//! its own write, sync or message, although a single write, sync or message could serve many
//! pieces.
//!
//! Linux also has a *batch* policy. A thread with this policy does not interrupt other threads: it
//! waits until a CPU core is free. More work arrives during the wait, so the thread can handle
//! several pieces together. The drawback is that the thread also waits for other programs, which
//! can run for milliseconds.
//!
//! So a thread uses the batch policy as long as its waits are short. If the waits are long, the
//! batch policy has *failed*, and the thread returns to the normal policy for some time. This time
//! grows with each failure.

use std::{
    cell::RefCell,
    fs::File,
    io::{Read as _, Seek as _},
};

use super::set_interrupts;

/// Number of wake-ups after which a thread checks again how long it waits for a CPU core.
const CHECK_EVERY: u32 = 32;
/// Maximum average wait for a CPU core under the batch policy, in nanoseconds. Serving threads run
/// for only a few dozen microseconds at a time, so a longer wait means that other programs use the
/// cores.
const WAIT_NANOS_MAX: u64 = 500_000;
/// Maximum number of wake-ups that a thread spends with the normal policy before it tries the batch
/// policy again.
const NORMAL_MAX: u32 = 1 << 16;
/// Factor by which `Policy::normal_for` changes. That field says how long a thread keeps the normal
/// policy. The field grows after each failed attempt to use the batch policy, and shrinks after
/// each successful attempt.
const STEP: u32 = 8;

/// Sets the normal scheduling policy for the calling thread. A new thread inherits the policy of
/// the thread that starts it. So call this at the start of a thread that does not serve clients.
pub fn reset_policy() {
    set_interrupts(true);
}

thread_local!(static THREAD: RefCell<Thread> = RefCell::new(Thread::new()));

/// Call this in a serving thread each time it wakes up. This call chooses the thread's scheduling
/// policy. The call has no effect if the kernel does not report how long the thread waited for a
/// CPU core.
pub fn on_wakeup() {
    THREAD.with_borrow_mut(Thread::on_wakeup);
}

struct Thread {
    policy: Policy,
    /// The kernel's statistics of this thread.
    counts: Option<File>,
    seen: Counts,
}

/// The total time that a thread has waited for a CPU core, in nanoseconds, and how often the thread
/// got a core.
#[derive(Clone, Copy, Default)]
struct Counts {
    waited: u64,
    turns: u64,
}

impl Thread {
    fn new() -> Self {
        let counts = File::open("/proc/thread-self/schedstat").ok();
        Self { policy: Policy::new(), counts, seen: Counts::default() }
    }

    fn on_wakeup(&mut self) {
        if !self.policy.on_wakeup() {
            return;
        }
        let before = self.seen;
        let Some(seen) = self.counts.as_mut().and_then(counts) else {
            self.counts = None; // Do not try again at each wake-up.
            return;
        };
        self.seen = seen;
        let turns = seen.turns.saturating_sub(before.turns).max(1);
        let was_batch = self.policy.is_batch;
        self.policy.judge(seen.waited.saturating_sub(before.waited) / turns);
        if self.policy.is_batch != was_batch {
            set_interrupts(was_batch);
        }
    }
}

/// Parses `schedstat`. This file has three numbers: the time that the thread ran on a CPU core, the
/// time that it waited for a core, and how often it got a core.
fn counts(file: &mut File) -> Option<Counts> {
    let mut text = [0; 64];
    file.rewind().ok()?;
    let len = file.read(&mut text).ok()?;
    let mut numbers = str::from_utf8(&text[..len]).ok()?.split_ascii_whitespace().skip(1);
    let counts =
        Counts { waited: numbers.next()?.parse().ok()?, turns: numbers.next()?.parse().ok()? };
    // Ignore zeros, which some kernels return instead of counts.
    (counts.turns > 0).then_some(counts)
}

/// The current policy of a thread, and the number of wake-ups until the next check.
#[derive(Debug)]
struct Policy {
    is_batch: bool,
    left: u32,
    /// Number of wake-ups that the thread spends with the normal policy after the batch policy has
    /// failed. Each failure multiplies this number by [`STEP`], and each success divides it by
    /// `STEP`.
    normal_for: u32,
}

impl Policy {
    fn new() -> Self {
        Self { is_batch: false, left: CHECK_EVERY, normal_for: CHECK_EVERY }
    }

    /// Counts a wake-up. Returns whether the caller must now call [`judge`](Self::judge).
    fn on_wakeup(&mut self) -> bool {
        self.left = self.left.saturating_sub(1);
        self.left == 0
    }

    /// Chooses the next policy. `wait_nanos` is the mean wait for a CPU core since the last check.
    fn judge(&mut self, wait_nanos: u64) {
        let too_long = wait_nanos > WAIT_NANOS_MAX;
        if self.is_batch {
            self.normal_for = if too_long {
                (self.normal_for * STEP).min(NORMAL_MAX)
            } else {
                (self.normal_for / STEP).max(CHECK_EVERY)
            };
        }
        let to_normal = self.is_batch && too_long;
        self.is_batch = !to_normal;
        self.left = if to_normal { self.normal_for } else { CHECK_EVERY };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates the given number of wake-ups, and returns how many of them have the batch policy.
    /// A wake-up under the batch policy waits for `wait_nanos`. Wake-ups under the normal policy do
    /// not wait.
    fn batch_wakes(wakes: u32, wait_nanos: u64) -> u32 {
        let mut policy = Policy::new();
        let mut batch = 0;
        for _ in 0..wakes {
            batch += u32::from(policy.is_batch);
            if policy.on_wakeup() {
                policy.judge(if policy.is_batch { wait_nanos } else { 0 });
            }
        }
        batch
    }

    #[test]
    fn the_batch_policy_is_used_while_waits_are_short() {
        assert_eq!(batch_wakes(100_000, WAIT_NANOS_MAX), 100_000 - CHECK_EVERY);
        assert!((CHECK_EVERY..1_000).contains(&batch_wakes(100_000, WAIT_NANOS_MAX + 1)));
    }

    #[test]
    fn periods_of_the_normal_policy_grow_and_shrink_again() {
        let mut policy = Policy::new();
        let mut judge = |wait_nanos| {
            policy.judge(wait_nanos);
            (policy.is_batch, policy.left)
        };
        assert_eq!(
            [judge(0), judge(u64::MAX), judge(0), judge(u64::MAX)],
            [(true, 32), (false, 256), (true, 32), (false, 2_048)]
        );
        assert_eq!(
            [judge(0), judge(0), judge(0), judge(u64::MAX)],
            [(true, 32), (true, 32), (true, 32), (false, 256)]
        );
    }

    /// Checks that the kernel's statistics can be read, if there are any.
    #[test]
    #[cfg(target_os = "linux")]
    fn the_kernel_counts_the_turns_of_a_thread() {
        let skip = || println!("skipped: the kernel does not count the turns of a thread");
        let Ok(mut file) = File::open("/proc/thread-self/schedstat") else { return skip() };
        let Some(before) = counts(&mut file) else { return skip() };
        std::thread::sleep(std::time::Duration::from_millis(2));
        assert!(counts(&mut file).unwrap().turns > before.turns);
    }
}
