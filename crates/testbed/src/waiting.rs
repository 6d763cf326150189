//! Waits for a condition, with a limit. These functions also work in real time.

use std::{fmt::Debug, time::Duration};

use tokio::time::{Instant, sleep, timeout};

/// Maximum time of a wait. In real time, it is enough even on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The pause between two attempts grows from the first value to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];

/// The result of an attempt. `true` and `Some` end the wait, and so does an error.
pub trait Ready {
    /// The result of the wait.
    type Value;

    /// `None` if the wait goes on.
    fn ready(self) -> Option<Self::Value>;
}

impl Ready for bool {
    type Value = ();

    fn ready(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Ready for Option<T> {
    type Value = T;

    fn ready(self) -> Self {
        self
    }
}

impl<R: Ready> Ready for anyhow::Result<R> {
    type Value = anyhow::Result<R::Value>;

    fn ready(self) -> Option<Self::Value> {
        self.map(R::ready).transpose()
    }
}

/// Panics with `what` if the future takes longer than [`LIMIT`].
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.unwrap_or_else(|_| panic!("not within {LIMIT:?}: {what}"))
}

/// Repeats an attempt until it is [`Ready`]. Panics with `what` after [`LIMIT`].
pub async fn until<R: Ready>(what: &str, mut attempt: impl AsyncFnMut() -> R) -> R::Value {
    retry(what, async || attempt().await.ready().ok_or("not yet")).await
}

/// Like [`until`], but the panic names the line of the caller.
#[track_caller]
pub fn eventually<R: Ready>(attempt: impl AsyncFnMut() -> R) -> impl Future<Output = R::Value> {
    let caller = std::panic::Location::caller().to_string();
    async move { until(&caller, attempt).await }
}

/// Repeats an attempt until it succeeds. Panics with `what` and the last error after [`LIMIT`].
pub async fn retry<T, E: Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match within(what, attempt()).await {
            Ok(value) => return value,
            Err(error) => {
                assert!(began.elapsed() < LIMIT, "not within {LIMIT:?}: {what}: {error:?}")
            }
        }
        sleep((began.elapsed() / 10).clamp(PAUSES[0], PAUSES[1])).await;
    }
}
