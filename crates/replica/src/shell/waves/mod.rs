//! Saves CPU time while the machine is overloaded with commands for many groups.
//!
//! The commands of different groups can share a packet, a sync and a wake-up of a thread, but only
//! if they travel at the same time. So the host's task holds
//! [unhurried](super::Handle::propose_unhurried) commands back for a *pause*, and then passes all
//! of them to the host together. These commands are a *wave*. On an overloaded machine, the pause
//! costs almost no time, because the commands would otherwise wait for a CPU core.
//!
//! # Rules
//!
//! 1. Waves start only if the cores are almost never idle, and the host
//!    [gathers](crate::HostConfig::gather_for) commands because many groups are busy.
//! 2. The pause grows while the cores are idle for less than [`IDLE_PERCENT`] of the time, and
//!    shrinks while they are idle for longer. If the idle time is unknown, there are no waves.
//! 3. The pause shrinks if almost no command arrives in its last quarter, because then all clients
//!    already wait. Without this rule, other programs that keep the cores busy could raise the
//!    pause to its maximum.
//! 4. The pause shrinks if the waves contain only a few groups, or only a few groups per second.
//!    Such waves would save almost nothing.
//! 5. If the wave of another node arrives in the second half of the pause, this node sends its wave
//!    at once. So all nodes send their waves at almost the same time, and a leader can put the
//!    commands of all nodes into one batch. Waves at different times would save nothing.
//! 6. If the task finds that a wave has reached [`COMMANDS_MAX`], it sends the wave at once.

use std::time::Duration;

use conclave_consensus::Time;
use conclave_storage::scheduling::IdleTime;
use conclave_transport::Packet;

use super::proposals::Size;
use crate::HostConfig;

/// Interval at which the pause changes. The kernel counts the idle time in units of 10 ms, so a
/// shorter interval would be too imprecise.
const ADAPT_EVERY: Duration = Duration::from_millis(100);
/// An older reading of the idle time says nothing about the current load.
const READING_AGE_MAX: Duration = Duration::from_secs(1);
/// The idle time at which the pause stays the same.
const IDLE_PERCENT: u32 = 20;
/// The change of the pause for each percent by which the idle time differs from [`IDLE_PERCENT`].
const PER_PERCENT: Duration = Duration::from_micros(300);
/// The first pause. If the pause falls below this value, the waves end.
const PAUSE_MIN: Duration = Duration::from_millis(3);
/// Rule 3 applies if fewer than one of this many commands arrive in the last quarter of the pause.
const LATE_SHARE: usize = 16;
/// Rule 3 applies only to pauses of at least this length. Timers count in milliseconds, so the task
/// cannot observe the last quarter of a shorter pause.
const OBSERVED_MIN: Duration = Duration::from_millis(8);
/// Packets of another node count as a wave if they forward commands for this many groups.
const FORWARDS_MIN: usize = 4;
/// Rule 4 applies if the waves contain, on average, fewer than one group per this time.
const PER_GROUP: Duration = Duration::from_millis(2);
/// A larger wave would save almost no further CPU time.
const COMMANDS_MAX: usize = 1_024;
/// Larger commands never wait, because a wave must fit easily into the transport's queue for a
/// peer.
pub(super) const COMMAND_BYTES_MAX: usize = 8 << 10;

/// Returns the recent idle time of the cores, in percent.
type IdlePercent = Box<dyn FnMut() -> Option<u32> + Send>;

/// Decides when the host's task passes the held commands to the host.
pub(super) struct Waves {
    pause_max: Duration,
    groups_min: usize,
    idle_percent: IdlePercent,
    /// Zero while there are no waves.
    pause: Duration,
    sent_at: Time,
    /// The number of commands that had arrived after three quarters of the current pause.
    early: Option<usize>,
    sent: Sent,
}

/// Totals of the waves since the pause was last adapted.
#[derive(Default)]
struct Sent {
    since: Time,
    waves: usize,
    groups: usize,
    commands: usize,
    /// The number of commands that arrived in the last quarter of a pause.
    late: usize,
}

/// Whether packets that have arrived together belong to a wave of their sender.
pub(super) fn is_wave(packets: &[Packet]) -> bool {
    let mut forwards = packets.iter().filter(|packet| matches!(packet, Packet::Forward { .. }));
    forwards.nth(FORWARDS_MIN - 1).is_some()
}

impl Waves {
    pub(super) fn new(config: &HostConfig) -> Self {
        let mut idle = IdleTime::default();
        Self::with_idle_percent(config, Box::new(move || idle.percent(READING_AGE_MAX)))
    }

    pub(super) fn with_idle_percent(config: &HostConfig, idle_percent: IdlePercent) -> Self {
        Self {
            pause_max: config.gather_for,
            groups_min: config.gather_groups_min,
            idle_percent,
            pause: Duration::ZERO,
            sent_at: Time(0),
            early: None,
            sent: Sent::default(),
        }
    }

    /// The time at which the task must call [`is_due`](Self::is_due) again. `None` if there are no
    /// waves, so that each command is due when it arrives.
    pub(super) fn deadline(&self) -> Option<Time> {
        let wait = if self.early.is_none() { self.pause * 3 / 4 } else { self.pause };
        (!self.pause.is_zero()).then(|| self.sent_at.after(wait))
    }

    /// Whether the task must send the held commands now. `meets_wave` says that the wave of another
    /// node has just arrived.
    pub(super) fn is_due(&mut self, now: Time, held: Size, meets_wave: bool) -> bool {
        let waited = now.since(self.sent_at);
        if waited >= self.pause
            || (meets_wave && waited >= self.pause / 2)
            || held.commands >= COMMANDS_MAX
        {
            return true;
        }
        if waited >= self.pause * 3 / 4 {
            self.early.get_or_insert(held.commands);
        }
        false
    }

    /// Records that the task has sent a wave, and adapts the pause. `gathers` says that the host
    /// gathers commands.
    pub(super) fn sent(&mut self, now: Time, wave: Size, gathers: bool) {
        // A wave that leaves before the last quarter has no late commands. So rule 3 also shortens
        // a pause that is much longer than the pause of another node.
        self.sent.late += self.early.take().map_or(0, |early| wave.commands.saturating_sub(early));
        self.sent.waves += 1;
        self.sent.groups += wave.groups;
        self.sent.commands += wave.commands;
        self.sent_at = now;
        if now.since(self.sent.since) < ADAPT_EVERY {
            return;
        }
        let sent = std::mem::replace(&mut self.sent, Sent { since: now, ..Sent::default() });
        if gathers || !self.pause.is_zero() {
            let idle = (self.idle_percent)();
            let pause = idle.map_or(Duration::ZERO, |idle| self.next_pause(now, idle, &sent));
            self.pause = if pause < PAUSE_MIN { Duration::ZERO } else { pause };
        }
    }

    fn next_pause(&self, now: Time, idle_percent: u32, sent: &Sent) -> Duration {
        let is_sparse = (sent.groups as f64) < now.since(sent.since).div_duration_f64(PER_GROUP);
        let limit = if is_sparse {
            self.pause / 2
        } else if self.pause.is_zero() {
            PAUSE_MIN
        } else if sent.groups / sent.waves < self.groups_min {
            self.pause / 2
        } else if self.pause >= OBSERVED_MIN && sent.late * LATE_SHARE < sent.commands {
            self.pause * 7 / 8
        } else {
            self.pause * 3 / 2
        };
        let wanted = self.pause + PER_PERCENT * IDLE_PERCENT;
        wanted.saturating_sub(PER_PERCENT * idle_percent).min(limit).min(self.pause_max)
    }
}

#[cfg(test)]
mod tests;
