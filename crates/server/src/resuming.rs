//! Tells a replica what an earlier replica has established about a call.
//!
//! A wait for a turn and an observer can outlast their token. So the member that has the connection
//! asks the call's replica for the user, and later replicas trust this *login*.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use conclave_auth::Credentials;
use conclave_kv::auth::Caller;
use conclave_services::Resumed;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::member_calls;
use super::stores::OtherStores;

/// The call between members that returns the user of a token.
pub(super) const LOGIN: &str = "/conclave.members.Stores/Login";
/// The metadata of a forwarded call with its [`Resumed`].
const RESUMED: &str = "conclave-resumed-bin";
/// The end of a scheme that vouches for [`RESUMED`]. A member of `1b99059a` would pass on such
/// metadata of a client, but never its scheme.
const VOUCHED: &str = "+resumed";

#[derive(Message)]
struct LoginRequest {
    #[prost(uint64, tag = "1")]
    store: u64,
    #[prost(bytes = "bytes", tag = "2")]
    token: Bytes,
}

/// Lets the services see what the call brings along.
pub(super) fn attach<B>(request: &mut Request<B>, resumed: Resumed) {
    if let Some(login) = resumed.login.clone() {
        request.extensions_mut().insert(Credentials::Login(login));
    }
    if resumed != Resumed::default() {
        request.extensions_mut().insert(resumed);
    }
}

/// Puts what [`attach`] has attached into the metadata. Returns the end of the call's scheme.
pub(super) fn write<B>(request: &mut Request<B>) -> &'static str {
    let Some(resumed) = request.extensions().get::<Resumed>().map(Message::encode_to_vec) else {
        return "";
    };
    let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    metadata.insert_bin(RESUMED, MetadataValue::from_bytes(&resumed));
    *request.headers_mut() = metadata.into_headers();
    VOUCHED
}

/// Attaches what another member has written.
pub(super) fn read<B>(request: &mut Request<B>) {
    if !request.uri().scheme_str().is_some_and(|scheme| scheme.ends_with(VOUCHED)) {
        return;
    }
    let metadata = MetadataMap::from_headers(request.headers().clone());
    let bytes = metadata.get_bin(RESUMED).and_then(|value| value.to_bytes().ok());
    attach(request, bytes.and_then(|bytes| Resumed::decode(bytes).ok()).unwrap_or_default());
}

impl OtherStores {
    /// The user of a token, according to the replica on `member`, or on this member.
    pub(super) async fn login(
        self: &Arc<Self>,
        member: Option<u64>,
        store: u64,
        token: &HeaderValue,
    ) -> Option<Caller> {
        let request = LoginRequest { store, token: Bytes::copy_from_slice(token.as_bytes()) };
        let Some(member) = member else { return self.own_login(request) };
        let answer = member_calls::call(self, member, LOGIN, tonic::Request::new(request)).await;
        answer.ok().and_then(|answer: Resumed| answer.login)
    }

    fn own_login(self: &Arc<Self>, LoginRequest { store, token }: LoginRequest) -> Option<Caller> {
        let token = Credentials::of_token(HeaderValue::from_maybe_shared(token).ok()?);
        match self.serving(store)?.auth.long_lived(&token) {
            Credentials::Login(login) => Some(login),
            _ => None,
        }
    }

    /// Answers a call to [`LOGIN`].
    pub(super) async fn answer_login(self: Arc<Self>, call: Request<Incoming>) -> Response<Body> {
        let answer = |request: tonic::Request<LoginRequest>| {
            let login = self.own_login(request.into_inner());
            ready(Ok(tonic::Response::new(Resumed { login, ..Resumed::default() })))
        };
        member_calls::answer(call, self.config.message_bytes_max(), answer).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_trusts_a_login_only_with_the_scheme_of_a_member() {
        let login = Some(Caller { user: "ann".to_owned(), auth_revision: 7 });
        let resumed = Resumed { watches: 2, has_key: true, login };
        let mut sent = Request::new(());
        attach(&mut sent, resumed.clone());
        let vouched = write(&mut sent);
        for (end, expected) in [(vouched, Some(&resumed)), ("", None)] {
            let mut received = Request::post(format!("http{end}://member/")).body(()).unwrap();
            *received.headers_mut() = sent.headers().clone();
            read(&mut received);
            assert_eq!(received.extensions().get(), expected);
            assert_eq!(received.extensions().get::<Credentials>().is_some(), expected.is_some());
        }
    }
}
