//! Checks the permission of the caller before a call reaches its service. The table in
//! [`methods`](super::methods) names the permission that each method needs.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_kv::auth::{Access, Caller};
use http::{Request, Uri};
use tonic::Status;

use super::ServiceContext;
use super::methods::Need;

/// A single zero byte. As the start of a range, it is the smallest key. As the end of a range, it
/// means "no end".
static ZERO: Bytes = Bytes::from_static(&[0]);

fn all_keys() -> Access<'static> {
    Access::Read { key: &ZERO, range_end: &ZERO }
}

impl ServiceContext {
    /// Whether the caller is allowed to read all keys of the store.
    pub fn may_read_all(&self, caller: Option<&Caller>) -> bool {
        let permits = |access| self.backend.reader().authorize(caller, access).is_ok();
        permits(Access::Root) || permits(all_keys())
    }

    /// Returns the check that must succeed before a call, or `None` if the call needs no check.
    pub fn admission<B>(
        self: &Arc<Self>,
        need: Need,
        call: &Request<B>,
    ) -> Option<impl Future<Output = Result<(), Status>> + Send + use<B>> {
        if matches!(need, Need::Nothing | Need::Parts)
            || !self.backend.reader().requires_authentication()
        {
            return None;
        }
        let (context, credentials) =
            (self.clone(), Credentials::read(call.headers(), call.extensions()));
        let uri = matches!(need, Need::Admin | Need::Overview).then(|| call.uri().clone());
        Some(async move {
            context.wait_for_token(&credentials).await?;
            let access = match need {
                // With `Need::Request` and `Need::Parts`, the permission depends on the request, so
                // the service checks it.
                Need::Nothing | Need::Request | Need::Parts => return Ok(()),
                Need::User => Access::Identified,
                Need::Root | Need::Admin => Access::Root,
                // Check for the role `root` first. The token may be older than the last change of
                // permissions. The check for `root` accepts such a token, but the `all_keys` check
                // below refuses it.
                Need::Overview if context.permit(&credentials, Access::Root).is_ok() => {
                    return Ok(());
                }
                Need::Overview => all_keys(),
            };
            let check =
                async { context.permit_after_barrier(&credentials, access).await.map(drop) };
            let path = uri.as_ref().map_or("", Uri::path);
            // Most calls end above, so their futures should not contain this one.
            Ok(Box::pin(context.admit_viewer_or(&credentials, path, check)).await?)
        })
    }

    /// If only other members know the token, waits until this member knows the token and its user.
    pub async fn wait_for_token(&self, credentials: &Credentials) -> Result<(), EtcdError> {
        let Credentials::Token(token) = credentials else { return Ok(()) };
        if self.auth.may_be_issued_later(token, self.backend.raft().applied_index) {
            self.read_barrier().await?;
        }
        if let Some(digest) = self.auth.missing(token) {
            self.backend.search_token(digest).await;
        }
        Ok(())
    }
}
