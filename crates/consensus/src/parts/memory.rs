//! Lowers a core's limits for entries in memory while the process is short of memory.

use crate::Settings;

/// The limits in bytes with which a core was booted.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    inflight: usize,
    uncommitted: usize,
    apply_window: usize,
    cache: usize,
}

impl MemoryLimits {
    /// Remembers the limits of `settings`.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        Self {
            inflight: settings.inflight_bytes_max,
            uncommitted: settings.uncommitted_bytes_max,
            apply_window: settings.apply_window_bytes,
            cache: settings.cache_bytes_max,
        }
    }

    /// The value of [`Settings::uncommitted_bytes_max`] at the boot.
    #[must_use]
    pub fn uncommitted_bytes_max(&self) -> usize {
        self.uncommitted
    }

    /// Changes `settings` for [`Input::LimitMemory`](crate::Input::LimitMemory).
    pub fn lower(&self, settings: &mut Settings, bytes: usize) {
        let bytes = bytes.max(1);
        settings.inflight_bytes_max = self.inflight.min(bytes);
        settings.apply_window_bytes = self.apply_window.min(bytes);
        settings.cache_bytes_max = self.cache.min(bytes.max(settings.cache_kept_bytes));
        // This limit stays higher, because it refuses proposals. The other limits only delay them.
        settings.uncommitted_bytes_max = self.uncommitted.min(bytes.saturating_mul(8));
    }
}
