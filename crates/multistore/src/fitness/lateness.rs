//! Measures whether this process gets its CPU time, by the delays of a timer.

use std::{collections::VecDeque, time::Duration};

use tokio::time::{Instant, sleep_until};

/// The time over which delays add up.
const WINDOW_BEATS: u32 = 8;
/// The times of the wake-ups, in percent of a beat. A CPU limit stops a process at fixed intervals,
/// and a regular timer could always miss these stops.
const WAKE_UPS: [u32; 4] = [14, 46, 68, 100];

/// The recent delays, each with the time of its end.
#[derive(Debug, Default)]
pub(super) struct Lateness(VecDeque<(Instant, Duration)>);

impl Lateness {
    /// Sleeps for one beat. Returns the sum of the recent delays without the longest one, because a
    /// single pause says nothing about the future.
    pub(super) async fn sleep(&mut self, beat: Duration) -> Duration {
        let began = Instant::now();
        for due in WAKE_UPS.map(|percent| began + beat * percent / 100) {
            if Instant::now() < due {
                sleep_until(due).await;
                self.0.push_back((Instant::now(), due.elapsed()));
            }
        }
        let now = Instant::now();
        self.0.retain(|(ended, _)| now - *ended < WINDOW_BEATS * beat);
        let delays = || self.0.iter().map(|(_, delay)| *delay);
        delays().sum::<Duration>() - delays().max().unwrap_or_default()
    }
}
