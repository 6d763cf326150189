//! Lowers the priority of a replica whose disk is almost full or slow.

use crate::Settings;

/// The configured [priority](Settings::priority) of a replica, and the reasons to use 0 instead.
#[derive(Clone, Copy, Debug)]
pub struct Priority {
    configured: u8,
    /// See [`Input::DiskFull`](crate::Input::DiskFull).
    pub is_disk_full: bool,
    /// See [`Input::DiskSlow`](crate::Input::DiskSlow).
    pub is_disk_slow: bool,
}

impl Priority {
    /// The priority of a replica with a healthy disk.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        Self { configured: settings.priority, is_disk_full: false, is_disk_slow: false }
    }

    /// Whether another replica should lead.
    #[must_use]
    pub fn yields(&self) -> bool {
        self.is_disk_full || self.is_disk_slow
    }

    /// The priority that applies now.
    #[must_use]
    pub fn current(&self) -> u8 {
        if self.yields() { 0 } else { self.configured }
    }
}
