//! Defines the load, which is the same for every system, and checks that all commands are applied.

/// Size of a command in bytes.
pub(crate) const PAYLOAD_BYTES: usize = 16;
/// Number of commands before the measurement starts. This warm-up lets each library grow its log
/// and its other data structures to their full size.
pub(crate) const WARM_UP: u64 = 20_000;
/// Maximum number of entries in one message, and also the maximum of [`Load::window`].
pub(crate) const BATCH_MAX: u64 = 64;
/// Minimum number of applied entries that every log keeps. A log keeps at most about twice as many.
/// So the logs stop growing, and every system reuses its memory during the measurement.
pub(crate) const LOG_KEPT: u64 = 5_000;

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Number of commands after the warm-up.
    pub(crate) commands: u64,
    /// Number of commands in progress at the same time.
    pub(crate) window: u64,
    /// Whether the sender encodes each message and the receiver decodes it, with the codec of the
    /// measured library.
    pub(crate) encoded: bool,
}

/// Creates the payload of the command `number`.
pub(crate) fn command(number: u64) -> [u8; PAYLOAD_BYTES] {
    let mut payload = [0; PAYLOAD_BYTES];
    payload[..8].copy_from_slice(&number.to_le_bytes());
    payload[8..].copy_from_slice(&(!number).to_le_bytes());
    payload
}

/// The state machine of a replica. The state machine accepts commands only in the right order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Applied {
    /// Number of applied commands.
    pub(crate) count: u64,
}

impl Applied {
    /// Applies the next command.
    ///
    /// # Panics
    /// If `payload` is not the payload of the next command. The measurement is then invalid.
    pub(crate) fn apply(&mut self, payload: &[u8]) {
        assert_eq!(payload, command(self.count), "the command after {}", self.count);
        self.count += 1;
    }
}
