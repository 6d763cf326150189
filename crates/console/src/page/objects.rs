//! Turns an object of Kubernetes into text for the page.
//!
//! The page sends a value that it has read, so the call needs no store and no login. The program
//! that serves the page also answers the call. It therefore works in `conclave console` with
//! members of any release. No store pays for the call, so it has strict limits of its own.

use std::time::Duration;

use bytes::Bytes;
use conclave_platform::task::spawn_blocking;
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tonic::body::Body;

use super::plain;
use crate::kubernetes::describe;

/// The last part of the call's path.
pub(super) const NAME: &str = "kubernetes";
/// A larger value is refused. Kubernetes stores at most 1.5 MiB by default.
const VALUE_BYTES_MAX: usize = 4 << 20;
/// A call fails if it has not got its turn and sent its value within this time.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The process has the memory and the threads for two calls. Further calls wait.
static TURNS: Semaphore = Semaphore::const_new(2);

/// Keeps the turn until the client has taken the text.
struct Answer {
    text: String,
    _turn: SemaphorePermit<'static>,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Answers with the text, which is empty if the value is no object of Kubernetes.
pub(super) async fn answer(request: Request<Body>) -> Response<Body> {
    // A browser does not let other websites send this content type.
    let kind = request.headers().get(CONTENT_TYPE);
    let has_bytes = kind.is_some_and(|kind| kind == "application/octet-stream");
    if request.method() != Method::POST || !has_bytes {
        return plain(StatusCode::BAD_REQUEST, "POST the value as application/octet-stream\n");
    }
    let receiving = async {
        let turn = TURNS.acquire().await.ok()?;
        let value = Limited::new(request.into_body(), VALUE_BYTES_MAX).collect().await.ok()?;
        Some((turn, value.to_bytes()))
    };
    let (turn, value) = match timeout(WAIT_MAX, receiving).await {
        Ok(Some(received)) => received,
        Ok(None) => {
            return plain(StatusCode::BAD_REQUEST, "the value is incomplete or too large\n");
        }
        Err(_) => return plain(StatusCode::SERVICE_UNAVAILABLE, "the call has taken too long\n"),
    };
    let work = move || Answer { text: describe(&value).unwrap_or_default(), _turn: turn };
    match spawn_blocking(work).await {
        Ok(answer) => plain(StatusCode::OK, Bytes::from_owner(answer)),
        Err(_) => plain(StatusCode::SERVICE_UNAVAILABLE, "the program is stopping\n"),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    async fn post(kind: &str, value: Vec<u8>) -> Response<Body> {
        let request = Request::post("/").header(CONTENT_TYPE, kind);
        answer(request.body(Body::new(Full::from(value))).unwrap()).await
    }

    #[tokio::test]
    async fn calls_of_other_websites_large_values_and_unread_answers_are_limited() {
        let (kind, object) = ("application/octet-stream", b"k8s\0\x0a\0\x12\0".to_vec());
        assert_eq!(post("text/plain", object.clone()).await.status(), 400);
        assert_eq!(post(kind, vec![0; VALUE_BYTES_MAX + 1]).await.status(), 400);
        let unread = post(kind, object).await;
        assert_eq!((unread.status().as_u16(), TURNS.available_permits()), (200, 1));
        drop(unread);
        assert_eq!(TURNS.available_permits(), 2);
    }
}
