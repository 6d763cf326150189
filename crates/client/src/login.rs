//! Adds the store's name and the user's token to each request. Authenticates the user, and renews
//! the token when the servers no longer accept it.

use std::fmt;

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use tokio::sync::Mutex;
use tonic::{Request, Status, metadata::AsciiMetadataValue, transport::Channel};

/// The gRPC metadata key for the user's token.
pub(crate) const TOKEN: &str = "token";

/// The metadata key for the name of a store.
pub(crate) const STORE: &str = "conclave-store";

/// The metadata key with which a client enters a store as an administrator of the cluster.
const ADMINISTRATOR: &str = "conclave-administrator";

/// Maximum number of token renewals for one request. Each change of users or permissions can
/// invalidate a token. A request reaches this limit only if such changes happen all the time.
pub(crate) const RENEWALS_MAX: usize = 4;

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
    /// The current token. The outer `None` means that the user has not authenticated yet.
    current: Mutex<Option<Token>>,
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
        Self { store: self.store.clone(), user: Some(user), current: Mutex::default(), ..*self }
    }

    /// Creates a login for the same user in another store. Each store has its own users and tokens.
    pub(crate) fn in_store(&self, store: AsciiMetadataValue) -> Self {
        Self { store: Some(store), user: self.user.clone(), current: Mutex::default(), ..*self }
    }

    /// Creates a login for the same user and store, as an administrator of the cluster.
    pub(crate) fn of_administrator(&self) -> Self {
        let (store, user) = (self.store.clone(), self.user.clone());
        Self { store, user, is_administrator: true, current: Mutex::default() }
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
    pub(crate) async fn known_token(&self) -> Option<Token> {
        if self.user.is_none() { Some(None) } else { self.current.lock().await.clone() }
    }

    /// Adds the store's name and the user's token to a request. If there is no token yet, this
    /// function first authenticates the user. Other requests wait during this time, so the servers
    /// check the password only once.
    ///
    /// # Errors
    /// Fails if the authentication fails. The request is then not sent. The error is the server's
    /// answer to the authentication.
    pub(crate) async fn sign<T>(
        &self,
        way: &Channel,
        request: &mut Request<T>,
    ) -> Result<Token, Status> {
        self.name_store(request);
        let Some(user) = &self.user else { return Ok(None) };
        let mut current = self.current.lock().await;
        let token = match &*current {
            Some(token) => token.clone(),
            None => current.insert(self.authenticate(way.clone(), user).await?).clone(),
        };
        if let Some(token) = &token {
            request.metadata_mut().insert(TOKEN, token.clone());
        }
        Ok(token)
    }

    /// Whether a server refused a request because of the request's token. In that case, call
    /// [`renew`](Self::renew) and repeat the request.
    pub(crate) fn is_refusal(&self, message: &str) -> bool {
        let of_token =
            [EtcdError::InvalidAuthToken, EtcdError::AuthOldRevision, EtcdError::UserEmpty];
        self.user.is_some() && of_token.iter().any(|error| message.ends_with(error.text()))
    }

    /// Forgets a refused token, unless another request has already renewed it.
    pub(crate) async fn renew(&self, refused: &Token) {
        let mut current = self.current.lock().await;
        if current.as_ref() == Some(refused) {
            *current = None;
        }
    }

    fn name_store<T>(&self, request: &mut Request<T>) {
        if let Some(store) = &self.store {
            request.metadata_mut().insert(STORE, store.clone());
        }
        if self.is_administrator {
            request.metadata_mut().insert(ADMINISTRATOR, AsciiMetadataValue::from_static("true"));
        }
    }

    async fn authenticate(&self, way: Channel, user: &User) -> Result<Token, Status> {
        let User { name, password } = user.clone();
        let mut request = Request::new(AuthenticateRequest { name, password });
        self.name_store(&mut request);
        let token = match AuthClient::new(way).authenticate(request).await {
            Ok(answer) => answer.into_inner().token,
            // Authentication is off, so the servers need no token.
            Err(status) if status.message() == EtcdError::AuthNotEnabled.text() => return Ok(None),
            // etcd sends some refusals without a gRPC code, for example if the user has no
            // password. Mark them as `Unauthenticated`, because a retry would get the same answer.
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

    #[tokio::test]
    async fn a_token_that_was_renewed_meanwhile_stays() {
        let login = ann();
        let token = |text: &'static str| Some(AsciiMetadataValue::from_static(text));
        *login.current.lock().await = Some(token("new"));
        login.renew(&token("old")).await;
        assert_eq!(*login.current.lock().await, Some(token("new")));
        login.renew(&token("new")).await;
        assert_eq!(*login.current.lock().await, None);
    }

    #[test]
    fn no_output_shows_the_password() {
        let shown = format!("{:?}", ann());
        assert!(shown.contains("ann") && !shown.contains("secret"), "{shown}");
    }
}
