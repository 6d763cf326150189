//! Adds the store's name and the user's token to each request. Authenticates the user, and renews
//! the token when the servers no longer accept it.
//!
//! On a busy server, a login can need more time than an attempt has. The call `Authenticate`
//! therefore runs in its own task:
//!
//! 1. All attempts at one endpoint share one call. The call continues after they have timed out.
//! 2. An attempt at another endpoint starts a call there, so a silent endpoint delays no failover.
//! 3. The first token serves all waiting attempts, and ends the other calls.
//! 4. A call ends at its own time limit, and when the last handle with its [`Login`] is dropped.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use conclave_platform::task::spawn;
use parking_lot::Mutex;
use tokio::{sync::broadcast, task::AbortHandle, time::timeout};
use tonic::{Request, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    call::Attempt,
    outcome::{Verdict, judge},
};

/// The gRPC metadata key for the user's token.
pub(crate) const TOKEN: &str = "token";

/// The metadata key for the name of a store.
pub(crate) const STORE: &str = "conclave-store";

/// The metadata key with which a client enters a store as an administrator of the cluster.
const ADMINISTRATOR: &str = "conclave-administrator";
/// The metadata key of a client that does not count as a client at work.
const VISITOR: &str = "conclave-visitor";

/// Maximum number of token renewals for one request. Each change of users or permissions can
/// invalidate a token. A request reaches this limit only if such changes happen all the time.
pub(crate) const RENEWALS_MAX: usize = 4;

/// Number of outcomes of logins that a waiting attempt can leave unread. An attempt that misses its
/// outcome waits until its time is over.
const UNREAD_OUTCOMES_MAX: usize = 16;

/// The name and password of a user. The password is sent only to get a token.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A token that was attached to a request. `None` if the servers need no token.
pub(crate) type Token = Option<AsciiMetadataValue>;

/// The store, the user and the current token of a client. All requests of the client share them.
#[derive(Default)]
pub(crate) struct Login {
    /// The name of the client's store. `None` if the servers choose the store.
    store: Option<AsciiMetadataValue>,
    user: Option<User>,
    /// Whether the client enters the store as an administrator of the cluster.
    is_administrator: bool,
    is_visitor: bool,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The current token. The outer `None` means that the user has not authenticated yet.
    token: Option<Token>,
    /// The running calls of `Authenticate`, by the index of their endpoint.
    calls: BTreeMap<usize, Call>,
    /// Sends the endpoint and the outcome of each call to the waiting attempts. The first attempt
    /// that waits creates the channel.
    outcomes: Option<broadcast::Sender<(usize, Result<Token, Status>)>>,
}

/// The task of a call of `Authenticate`. Dropping this value stops the task.
struct Call(AbortHandle);

impl Drop for Call {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("store", &self.store)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

impl Login {
    /// Creates a login for another user in the same store.
    pub(crate) fn of_user(&self, user: User) -> Self {
        Self { store: self.store.clone(), user: Some(user), state: Arc::default(), ..*self }
    }

    /// Creates a login for the same user in another store. Each store has its own users and tokens.
    pub(crate) fn in_store(&self, store: AsciiMetadataValue) -> Self {
        Self { store: Some(store), user: self.user.clone(), state: Arc::default(), ..*self }
    }

    /// Creates a login for the same user and store, as an administrator of the cluster.
    pub(crate) fn of_administrator(&self) -> Self {
        let (store, user) = (self.store.clone(), self.user.clone());
        Self { store, user, is_administrator: true, state: Arc::default(), ..*self }
    }

    /// Creates a login for the same user and store, as a visitor.
    pub(crate) fn of_visitor(&self) -> Self {
        Self { is_visitor: true, ..self.duplicate() }
    }

    /// Creates a login for the same user and store, which begins with the current token.
    pub(crate) fn duplicate(&self) -> Self {
        let state = State { token: self.known_token(), ..State::default() };
        let state = Arc::new(Mutex::new(state));
        Self { store: self.store.clone(), user: self.user.clone(), state, ..*self }
    }

    /// The name of the store. `None` if the servers choose the store.
    pub(crate) fn store(&self) -> Option<&str> {
        self.store.as_ref()?.to_str().ok()
    }

    /// Whether both logins are for the same store and the same user.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.store == other.store
            && self.user == other.user
            && self.is_administrator == other.is_administrator
    }

    /// The user's token, if the client knows it without asking a server.
    pub(crate) fn known_token(&self) -> Option<Token> {
        if self.user.is_none() { Some(None) } else { self.state.lock().token.clone() }
    }

    /// Waits for a token. Starts a call with the time `limit` at the endpoint of `attempt`, unless
    /// one runs there. Also returns the endpoint that has issued the token.
    ///
    /// # Errors
    /// The failure of the call at the endpoint of `attempt`, or the refusal of any endpoint.
    pub(crate) async fn wait_for_token(
        &self,
        attempt: &Attempt,
        limit: Duration,
    ) -> Result<(usize, Token), Status> {
        let own = attempt.endpoint;
        let Some(user) = &self.user else { return Ok((own, None)) };
        let mut outcomes = {
            let mut state = self.state.lock();
            if let Some(token) = &state.token {
                return Ok((own, token.clone()));
            }
            // A task leaves its entry behind if its runtime has ended.
            if state.calls.get(&own).is_none_or(|call| call.0.is_finished()) {
                state.calls.insert(own, self.start_call(user, attempt, limit));
            }
            let create = || broadcast::Sender::new(UNREAD_OUTCOMES_MAX);
            state.outcomes.get_or_insert_with(create).subscribe()
        };
        loop {
            // The sender lives as long as `self`, so an error only means that outcomes were missed.
            let Ok((endpoint, outcome)) = outcomes.recv().await else { continue };
            match outcome {
                Ok(token) => return Ok((endpoint, token)),
                Err(status) if endpoint == own || matches!(judge(&status), Verdict::Final(_)) => {
                    return Err(status);
                }
                Err(_) => {}
            }
        }
    }

    /// Adds the store's name and the user's token to a request.
    pub(crate) fn sign<T>(&self, request: &mut Request<T>, token: &Token) {
        if let Some(store) = &self.store {
            request.metadata_mut().insert(STORE, store.clone());
        }
        if self.is_administrator {
            request.metadata_mut().insert(ADMINISTRATOR, AsciiMetadataValue::from_static("true"));
        }
        if self.is_visitor {
            request.metadata_mut().insert(VISITOR, AsciiMetadataValue::from_static("true"));
        }
        if let Some(token) = token {
            request.metadata_mut().insert(TOKEN, token.clone());
        }
    }

    /// Whether a server refused a request because of the request's token. In that case, call
    /// [`renew`](Self::renew) and repeat the request.
    pub(crate) fn is_refusal(&self, message: &str) -> bool {
        let of_token =
            [EtcdError::InvalidAuthToken, EtcdError::AuthOldRevision, EtcdError::UserEmpty];
        self.user.is_some() && of_token.iter().any(|error| message.ends_with(error.text()))
    }

    /// Forgets a refused token, unless another request has already renewed it.
    pub(crate) fn renew(&self, refused: &Token) {
        self.state.lock().token.take_if(|token| token == refused);
    }

    fn start_call(&self, user: &User, attempt: &Attempt, limit: Duration) -> Call {
        let User { name, password } = user.clone();
        let mut request = Request::new(AuthenticateRequest { name, password });
        self.sign(&mut request, &None);
        let call = timeout(limit, authenticate(attempt.way.clone(), request));
        let endpoint = attempt.endpoint;
        let state = Arc::downgrade(&self.state);
        let task = spawn(async move {
            let too_late =
                |_| Err(Status::deadline_exceeded("no answer to a login within its time"));
            finish_call(&state, endpoint, call.await.unwrap_or_else(too_late));
        });
        Call(task.abort_handle())
    }
}

/// Records the outcome of a call, and tells the waiting attempts.
fn finish_call(state: &Weak<Mutex<State>>, endpoint: usize, outcome: Result<Token, Status>) {
    let Some(state) = state.upgrade() else { return };
    let mut state = state.lock();
    state.calls.remove(&endpoint);
    if let Ok(token) = &outcome {
        state.token = Some(token.clone());
        state.calls.clear();
    }
    if let Some(outcomes) = &state.outcomes {
        // An error means that no attempt waits.
        let _ = outcomes.send((endpoint, outcome));
    }
}

async fn authenticate(
    way: Channel,
    request: Request<AuthenticateRequest>,
) -> Result<Token, Status> {
    let token = match AuthClient::new(way).authenticate(request).await {
        Ok(answer) => answer.into_inner().token,
        // Authentication is off, so the servers need no token.
        Err(status) if status.message() == EtcdError::AuthNotEnabled.text() => return Ok(None),
        // etcd sends some refusals without a gRPC code, for example if the user has no password.
        // Mark them as `Unauthenticated`, because a retry would get the same answer.
        Err(status) if status.message().starts_with("auth: ") => {
            return Err(Status::unauthenticated(status.message()));
        }
        Err(status) => return Err(status),
    };
    let mut token: AsciiMetadataValue =
        token.parse().map_err(|_| Status::internal("the server's token is not text"))?;
    token.set_sensitive(true);
    Ok(Some(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ann() -> Login {
        Login::default().of_user(User { name: "ann".to_owned(), password: "secret".to_owned() })
    }

    #[test]
    fn only_errors_about_the_token_renew_it() {
        let login = ann();
        for refusal in [
            "etcdserver: invalid auth token",
            "etcdserver: user name is empty",
            "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old",
        ] {
            assert!(login.is_refusal(refusal), "{refusal}");
            assert!(!Login::default().is_refusal(refusal), "there is no password to send");
        }
        assert!(!login.is_refusal("etcdserver: permission denied"));
    }

    #[test]
    fn a_token_that_was_renewed_meanwhile_stays() {
        let login = ann();
        let token = |text: &'static str| Some(AsciiMetadataValue::from_static(text));
        login.state.lock().token = Some(token("new"));
        login.renew(&token("old"));
        assert_eq!(login.known_token(), Some(token("new")));
        login.renew(&token("new"));
        assert_eq!(login.known_token(), None);
    }

    #[test]
    fn no_output_shows_the_password() {
        let shown = format!("{:?}", ann());
        assert!(shown.contains("ann") && !shown.contains("secret"), "{shown}");
    }
}
