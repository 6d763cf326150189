//! Gives work a duration. Each machine has a speed for its log, its state files and applying.

use std::{pin::pin, time::Duration};

use conclave_platform::thread::Work;
use tokio::time::{Instant, sleep};

use crate::{coroutine, world::world};

/// Interval at which slow work looks whether its speed has changed.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// How long a disk, a link or a thread needs for its work. The default takes no time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speed {
    /// The time for an operation of any size.
    pub delay: Duration,
    /// `None` means no limit.
    pub bytes_per_second: Option<u32>,
}

impl Speed {
    /// The work ends only after it has got another speed. To let a link hang, [cut](crate::cut) it.
    pub const HANGS: Self = Self::delay(Duration::from_secs(u32::MAX as u64));

    /// Each operation takes this time.
    pub const fn delay(delay: Duration) -> Self {
        Self { delay, bytes_per_second: None }
    }

    /// The time depends only on the size.
    pub const fn bandwidth(bytes_per_second: u32) -> Self {
        Self { delay: Duration::ZERO, bytes_per_second: Some(bytes_per_second) }
    }

    pub(crate) fn transfer_time(self, bytes: usize) -> Duration {
        let at_rate = |rate| Duration::from_secs(bytes as u64) / rate;
        self.bytes_per_second.map_or(Duration::ZERO, at_rate)
    }
}

/// Sets the speed of one kind of work on a machine. It also applies to work that has begun.
pub fn set_speed(machine: &str, work: Work, speed: Speed) {
    world().speeds.lock().entry(machine.to_owned()).or_default().insert(work, speed);
}

/// Suspends the calling thread until its work is done.
pub(crate) fn wait_for(machine: &str, work: Work, bytes: usize) {
    let began = Instant::now();
    let current = || world().speeds.lock().get(machine)?.get(&work).copied();
    while let Some(speed) = current() {
        let left = (speed.delay + speed.transfer_time(bytes)).saturating_sub(began.elapsed());
        if left.is_zero() {
            return;
        }
        coroutine::block_on(pin!(sleep(left.min(CHECK_EVERY))));
    }
}
