//! Runs the conversions between JSON and protobuf.

use conclave_fair::{Account, Resource};
use conclave_runtime::{limiter::Limiter, thread::cores};
use tonic::Status;

/// Maximum size of a message that is converted on the thread of its connection. A larger message
/// would delay the other connections of that thread.
const SHORT_BYTES: usize = 64 << 10;

/// Converts large messages on separate threads, at most one message of a store per CPU core.
///
/// Further messages wait without a timeout. A waiting message can be the response to a successful
/// write, and a timeout would turn this response into an error. The wait is short, because a
/// conversion never waits for a disk or for another machine.
#[derive(Clone, Debug)]
pub(super) struct Converter {
    limiter: Limiter,
}

impl Converter {
    pub(super) fn new() -> Self {
        Self { limiter: Limiter::new(cores()).with_spares(2) }
    }

    /// The converter of a store. All stores share the threads.
    pub(super) fn of_store(&self, account: &Account) -> Self {
        Self { limiter: self.limiter.of_store(account, Resource::Requests) }
    }

    pub(super) fn account(&self) -> &Account {
        self.limiter.account()
    }

    /// Runs a conversion between JSON and protobuf. `bytes` is the size of the message.
    pub(super) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        conversion: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SHORT_BYTES {
            return conversion();
        }
        self.limiter.next().await.run(conversion).await?
    }
}
