//! Sends a request in one or more attempts: chooses the endpoint, waits, and retries.
//!
//! This module does the waiting, and leaves the decisions to these items:
//!
//! - [`Endpoints`] chooses the endpoint.
//! - [`judge`] interprets errors.
//! - [`Repeat`] says whether an attempt with an unknown outcome can be repeated.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        MemberListRequest, TxnRequest, cluster_client::ClusterClient, kv_client::KvClient,
    },
};
use conclave_platform::random_bits;
use futures::future::select_ok;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::OnceCell,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Request, Response, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    config::{Config, RequestIds, SECURE},
    endpoint::Endpoints,
    error::{ConfigError, Error, reason_of, suggest_tls},
    login::{Login, RENEWALS_MAX, TOKEN, Token, User},
    moment::Moment,
    outcome::{Verdict, is_disk_full, judge},
    request_id::{Numbering, RequestId},
    tls::Tls,
};

/// The metadata key of a request's id.
const REQUEST_ID: &str = "conclave-request-id";

/// A login gets the time of this many attempts. By default, that is 30 s.
const ATTEMPTS_PER_LOGIN: u32 = 10;

/// The rule for repeating a request whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// A read. The client can always repeat it.
    Read,
    /// A write that the client can always repeat, because a second execution changes nothing.
    Same,
    /// A write that is safe to repeat only if the servers deduplicate requests by their request id.
    Named,
}

/// The state that all handles of a client share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Config,
    /// The runtime that drives the connections.
    pub(crate) runtime: Handle,
    ways: Vec<Channel>,
    endpoints: Mutex<Endpoints>,
    contact: Mutex<Contact>,
    /// Whether any server has ever answered.
    has_answer: AtomicBool,
    numbering: Numbering,
    /// Whether the servers deduplicate requests by their id, as detected by
    /// [`honours_ids`](Self::honours_ids). All users and stores share this result.
    ids_are_honoured: Arc<OnceLock<bool>>,
    /// Lets only one request at a time run the detection in `honours_ids`. Other requests wait for
    /// the result. Each store has its own `OnceCell`, so that an unresponsive store does not delay
    /// requests to other stores.
    asking: OnceCell<bool>,
    pub(crate) login: Login,
}

/// Whether the client reaches a server.
#[derive(Clone, Debug)]
enum Contact {
    /// No attempt has ended yet.
    Untried,
    Answered,
    /// No server has answered since this failure. The text has the endpoint and the reason.
    Failed(String),
}

/// One attempt: the connection, the endpoint's index, and the time at which the request was sent.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) way: Channel,
    pub(crate) endpoint: usize,
    pub(crate) asked: Moment,
}

impl Shared {
    pub(crate) fn new(config: Config, tls: &Tls) -> Result<Arc<Self>, ConfigError> {
        let ways = config.channels(tls)?;
        let ids_are_honoured = match config.request_ids {
            RequestIds::Detect => OnceLock::new(),
            RequestIds::Honoured => OnceLock::from(true),
            RequestIds::Ignored => OnceLock::from(false),
        };
        Ok(Self::over(
            ways,
            config,
            Login::default(),
            Arc::new(ids_are_honoured),
            Handle::current(),
        ))
    }

    /// Returns a new `Shared` for the requests of `user`. It uses the connections of `self`.
    pub(crate) fn of_user(&self, user: User) -> Arc<Self> {
        self.with_login(self.login.of_user(user))
    }

    /// Returns a new `Shared` for requests to `store`. It uses the connections of `self`.
    pub(crate) fn in_store(&self, store: AsciiMetadataValue) -> Arc<Self> {
        self.with_login(self.login.in_store(store))
    }

    /// Returns a new `Shared` with `login`. It starts with the current endpoint of `self`.
    pub(crate) fn with_login(&self, login: Login) -> Arc<Self> {
        let ids_are_honoured = Arc::clone(&self.ids_are_honoured);
        let state = Self::over(
            self.ways.clone(),
            self.config.clone(),
            login,
            ids_are_honoured,
            self.runtime.clone(),
        );
        state.endpoints.lock().prefer(self.endpoints.lock().current());
        *state.contact.lock() = self.contact.lock().clone();
        state.has_answer.store(self.has_answer.load(Ordering::Relaxed), Ordering::Relaxed);
        state
    }

    fn over(
        ways: Vec<Channel>,
        config: Config,
        login: Login,
        ids_are_honoured: Arc<OnceLock<bool>>,
        runtime: Handle,
    ) -> Arc<Self> {
        let endpoints =
            Endpoints::new(ways.len(), config.backoff_min, config.backoff_max, random_bits());
        let numbering = Numbering::new();
        Arc::new(Self {
            config,
            runtime,
            ways,
            endpoints: Mutex::new(endpoints),
            contact: Mutex::new(Contact::Untried),
            has_answer: AtomicBool::new(false),
            numbering,
            ids_are_honoured,
            asking: OnceCell::new(),
            login,
        })
    }

    /// Whether `self` and `other` come from the same call of [`Client::new`](crate::Client::new).
    pub(crate) fn is_related(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ids_are_honoured, &other.ids_are_honoured)
    }

    /// Sends a request to all endpoints at the same time. The endpoint that answers first becomes
    /// the client's current endpoint. If none answers within `limit`, the client keeps its current
    /// endpoint.
    pub(crate) async fn find_endpoint(&self, limit: Duration) {
        if self.ways.len() < 2 {
            return;
        }
        let asked = self.ways.iter().cloned().enumerate().map(|(endpoint, way)| {
            Box::pin(async move {
                let request = MemberListRequest { linearizable: false };
                match ClusterClient::new(way).member_list(request).await {
                    Err(status) if !matches!(judge(&status), Verdict::Final(_)) => Err(()),
                    // Even a refusal shows that the endpoint works.
                    Ok(_) | Err(_) => Ok(endpoint),
                }
            })
        });
        if let Ok(Ok((endpoint, _))) = timeout(limit, select_ok(asked)).await {
            self.endpoints.lock().prefer(endpoint);
        }
    }

    /// Waits until the client can try the next endpoint. Returns `None` if this wait would leave
    /// too little time before `deadline`.
    pub(crate) async fn attempt(&self, deadline: Option<Instant>) -> Option<Attempt> {
        let choice = self.endpoints.lock().choose(Moment::now());
        // A retry just before the deadline would only turn a certain failure into an unknown
        // outcome.
        const RETRY_MIN: Duration = Duration::from_millis(50);
        let needed = choice.pause + choice.pause.min(RETRY_MIN);
        if deadline.is_some_and(|deadline| Instant::now() + needed >= deadline) {
            return None;
        }
        if !choice.pause.is_zero() {
            sleep(choice.pause).await;
        }
        let way = self.ways.get(choice.endpoint)?.clone();
        Some(Attempt { way, endpoint: choice.endpoint, asked: Moment::now() })
    }

    pub(crate) fn answered(&self, attempt: &Attempt) {
        self.endpoints.lock().answered(attempt.endpoint);
        *self.contact.lock() = Contact::Answered;
        self.has_answer.store(true, Ordering::Relaxed);
    }

    /// The error for a wait that has timed out, if the client reaches no server.
    pub(crate) fn unreachable(&self, waited: Duration) -> Option<Error> {
        let why = match &*self.contact.lock() {
            Contact::Answered => return None,
            Contact::Untried => format!("no answer from {}", self.config.endpoints.join(", ")),
            Contact::Failed(why) => why.clone(),
        };
        Some(Error::Unavailable { waited, last: Some(Box::new(Status::unavailable(why))) })
    }

    /// Records a failure. Returns the status to report to the caller.
    pub(crate) fn failed(&self, attempt: &Attempt, status: &Status) -> Status {
        let endpoint = &self.config.endpoints[attempt.endpoint];
        let mut reported = status.clone();
        if !endpoint.starts_with(SECURE) && !self.has_answer.load(Ordering::Relaxed) {
            suggest_tls(&mut reported);
        }
        let why = reason_of(&reported);
        tracing::debug!(endpoint, %why, "an attempt failed");
        let mut contact = self.contact.lock();
        // One slow request does not show that a server which has answered before is gone.
        if !matches!((&*contact, judge(status)), (Contact::Answered, Verdict::Unknown)) {
            *contact = Contact::Failed(format!("{endpoint}: {why}"));
        }
        drop(contact);
        self.endpoints.lock().failed(attempt.endpoint, attempt.asked, Moment::now());
        reported
    }

    /// Sends a request, and retries it until one of these things happens:
    ///
    /// - A server answers or refuses the request.
    /// - `timeout` passes.
    /// - The outcome is unknown, and the request is not safe to repeat.
    ///
    /// # Errors
    /// The reason why there is no answer.
    pub(crate) async fn unary<Q, A, F, C>(
        &self,
        timeout: Duration,
        repeat: Repeat,
        request: &Q,
        call: C,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
        C: Fn(Channel, Request<Q>) -> F,
    {
        let began = Instant::now();
        let deadline = began + timeout;
        if repeat != Repeat::Named {
            return self
                .attempts(
                    &self.login,
                    deadline,
                    repeat,
                    true,
                    || Request::new(request.clone()),
                    call,
                )
                .await;
        }
        let honoured = self.honours_ids(deadline).await?;
        let Ok(issued) = timeout_at(deadline, self.numbering.issue()).await else {
            return Err(Error::Unavailable { waited: began.elapsed(), last: None });
        };
        let named = || with_name(Request::new(request.clone()), issued.id());
        self.attempts(&self.login, deadline, repeat, honoured, named, call).await
    }

    /// Sends a modifying request, and never repeats it if a server may have applied it.
    ///
    /// # Errors
    /// The reason why there is no answer.
    pub(crate) async fn once<Q, A, F, C>(
        &self,
        timeout: Duration,
        request: &Q,
        call: C,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
        C: Fn(Channel, Request<Q>) -> F,
    {
        let (deadline, request) = (Instant::now() + timeout, || Request::new(request.clone()));
        self.attempts(&self.login, deadline, Repeat::Named, false, request, call).await
    }

    /// Sends a request without adding metadata. The message itself must contain the store names and
    /// the authentication tokens.
    ///
    /// Without metadata, the request has no id, and the servers cannot detect a duplicate. So the
    /// client never repeats a [`Repeat::Named`] request with an unknown outcome.
    ///
    /// # Errors
    /// The reason why there is no answer.
    pub(crate) async fn unsigned<Q, A, F, C>(
        &self,
        deadline: Instant,
        repeat: Repeat,
        request: &Q,
        call: C,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
        C: Fn(Channel, Request<Q>) -> F,
    {
        let may_repeat = repeat != Repeat::Named;
        let request = || Request::new(request.clone());
        self.attempts(&Login::default(), deadline, repeat, may_repeat, request, call).await
    }

    /// The user's token. Authenticates the user if necessary.
    ///
    /// # Errors
    /// The reason why there is no token.
    pub(crate) async fn token(&self, deadline: Instant) -> Result<Token, Error> {
        if let Some(token) = self.login.known_token() {
            return Ok(token);
        }
        // Get the token with a dummy request that is never sent. `attempts` adds the token to the
        // request, and the closure returns that token.
        let call = |_, request: Request<()>| async move {
            Ok(Response::new(request.metadata().get(TOKEN).cloned()))
        };
        let signed =
            self.attempts(&self.login, deadline, Repeat::Read, true, || Request::new(()), call);
        signed.await.map_err(|error| match error {
            Error::NoAnswer { waited, last } => Error::Unavailable { waited, last },
            error => error,
        })
    }

    /// Adds the store's name and the user's token to a request. Without a token, waits for a login
    /// for the time of one attempt.
    ///
    /// The token can come from an earlier attempt's login at another endpoint. That endpoint is
    /// known to answer, so `attempt` then moves there.
    ///
    /// # Errors
    /// Why there is no token. The request must then not be sent.
    pub(crate) async fn sign<T>(
        &self,
        login: &Login,
        attempt: &mut Attempt,
        request: &mut Request<T>,
    ) -> Result<Token, Status> {
        let patience = self.config.attempt_timeout;
        let waiting = login.wait_for_token(attempt, patience.saturating_mul(ATTEMPTS_PER_LOGIN));
        let (endpoint, token) = timeout(patience, waiting).await.map_err(|_| no_answer())??;
        if endpoint != attempt.endpoint {
            self.endpoints.lock().prefer(endpoint);
            *attempt = Attempt { way: self.ways[endpoint].clone(), endpoint, asked: Moment::now() };
        }
        login.sign(request, &token);
        Ok(token)
    }

    async fn attempts<Q, A, F, C>(
        &self,
        login: &Login,
        deadline: Instant,
        repeat: Repeat,
        may_repeat: bool,
        request: impl Fn() -> Request<Q>,
        call: C,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
        C: Fn(Channel, Request<Q>) -> F,
    {
        let began = Instant::now();
        let mut progress = Progress { repeat, unknown: false, last: None };
        let mut renewals = 0;
        loop {
            let Some(mut attempt) = self.attempt(Some(deadline)).await else {
                return Err(progress.give_up(began.elapsed()));
            };
            let mut request = request();
            let signed = timeout_at(deadline, self.sign(login, &mut attempt, &mut request)).await;
            let token = match signed.unwrap_or_else(|_| Err(no_answer())) {
                Ok(token) => token,
                Err(status) => {
                    if let Verdict::Final(error) = judge(&status) {
                        return Err(progress.refuse_unseen(error, status, began.elapsed()));
                    }
                    progress.last = Some(Box::new(self.failed(&attempt, &status)));
                    continue;
                }
            };
            let attempt_end = Instant::now() + self.config.attempt_timeout;
            let until = if may_repeat { deadline.min(attempt_end) } else { deadline };
            let status = match timeout_at(until, call(attempt.way.clone(), request)).await {
                Ok(Ok(answer)) => {
                    self.answered(&attempt);
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => no_answer(),
            };
            if renewals < RENEWALS_MAX && login.is_refusal(status.message()) {
                // The server refused the token, so the request had no effect. Repeat it with a new
                // token.
                renewals += 1;
                self.answered(&attempt);
                login.renew(&token);
                continue;
            }
            match judge(&status) {
                Verdict::Final(error) => {
                    self.answered(&attempt);
                    let is_unseen = error.is(EtcdError::InvalidAuthToken) || is_disk_full(&status);
                    return Err(if is_unseen {
                        progress.refuse_unseen(error, status, began.elapsed())
                    } else {
                        error
                    });
                }
                Verdict::NoEffect => {}
                Verdict::Unknown => progress.unknown = true,
            }
            progress.last = Some(Box::new(self.failed(&attempt, &status)));
            if progress.unknown && !may_repeat {
                return Err(progress.give_up(began.elapsed()));
            }
        }
    }

    /// Whether the servers deduplicate requests by their id.
    ///
    /// To detect this, the client sends a probe: an empty transaction with a malformed id. A server
    /// that supports ids refuses the probe because of this id. Any other server accepts the probe.
    /// The client caches the result in both cases. If the probe fails for another reason, nothing
    /// is cached.
    async fn honours_ids(&self, deadline: Instant) -> Result<bool, Error> {
        if let Some(honoured) = self.ids_are_honoured.get() {
            return Ok(*honoured);
        }
        let ask = || async {
            let probe = || {
                let mut request = Request::new(TxnRequest::default());
                request.metadata_mut().insert(REQUEST_ID, AsciiMetadataValue::from_static("?"));
                request
            };
            let call = |way, request| async move { KvClient::new(way).txn(request).await };
            match self.attempts(&self.login, deadline, Repeat::Read, true, probe, call).await {
                Ok(_) => Ok(false),
                Err(Error::Answered { message, .. }) if message.starts_with(REQUEST_ID) => Ok(true),
                // The login failed before the probe was sent, so it is still unknown whether the
                // servers support ids.
                Err(error) if error.is(EtcdError::AuthFailed) => Err(Some(error)),
                // The refusal is unrelated to the request id, and may be temporary. So it is still
                // unknown whether the servers support ids.
                Err(Error::Refused(_) | Error::Answered { .. }) => Err(None),
                // Only the probe was sent, so the caller's request had no effect.
                Err(Error::NoAnswer { waited, last }) => {
                    Err(Some(Error::Unavailable { waited, last }))
                }
                Err(error) => Err(Some(error)),
            }
        };
        match self.asking.get_or_try_init(ask).await {
            Ok(honoured) => Ok(*self.ids_are_honoured.get_or_init(|| *honoured)),
            // It is still unknown whether the servers support ids. So send the caller's request,
            // but do not repeat it.
            Err(None) => Ok(false),
            Err(Some(error)) => Err(error),
        }
    }
}

fn no_answer() -> Status {
    Status::deadline_exceeded("no answer to an attempt within its time")
}

/// The state of a request after some attempts.
struct Progress {
    repeat: Repeat,
    unknown: bool,
    last: Option<Box<Status>>,
}

impl Progress {
    /// Returns the final error after a refusal that says nothing about earlier attempts. Such a
    /// refusal occurs when the server rejects the password or token, or when the server's disk is
    /// full. If an earlier attempt of a write may have been applied, the result is
    /// `OutcomeUnknown`. Otherwise, the result is `error`.
    fn refuse_unseen(mut self, error: Error, status: Status, waited: Duration) -> Error {
        if !self.unknown || self.repeat == Repeat::Read {
            return error;
        }
        self.last = Some(Box::new(status));
        self.give_up(waited)
    }

    fn give_up(self, waited: Duration) -> Error {
        let Self { repeat, unknown, last } = self;
        match (unknown, repeat) {
            (false, _) => Error::Unavailable { waited, last },
            (true, Repeat::Read) => Error::NoAnswer { waited, last },
            (true, _) => Error::OutcomeUnknown { last },
        }
    }
}

/// Adds the request id to a modifying request.
fn with_name<Q>(mut request: Request<Q>, name: RequestId) -> Request<Q> {
    // The id consists of hexadecimal digits, a hyphen and a number, so it is always a valid
    // metadata value.
    if let Ok(value) = AsciiMetadataValue::try_from(name.to_string()) {
        request.metadata_mut().insert(REQUEST_ID, value);
    }
    request
}

/// Sets the metadata `hasleader` on a request that opens a stream. A server without a leader then
/// ends the stream, so that the client can continue on another endpoint.
pub(crate) fn demanding_leader<Q>(mut request: Request<Q>) -> Request<Q> {
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given_up(repeat: Repeat, unknown: bool) -> Error {
        Progress { repeat, unknown, last: None }.give_up(Duration::from_secs(1))
    }

    #[tokio::test]
    async fn a_server_that_has_answered_counts_as_reachable_until_it_cannot_serve() {
        let shared = Shared::new(Config::of(["127.0.0.1:0"]), &Tls::default()).unwrap();
        let attempt = shared.attempt(None).await.unwrap();
        let why = || shared.unreachable(Duration::ZERO).map(|error| error.reason());
        shared.answered(&attempt);
        shared.failed(&attempt, &no_answer());
        assert_eq!(why(), None);
        shared.failed(&attempt, &EtcdError::NoLeader.into());
        assert_eq!(why().unwrap(), "127.0.0.1:0: etcdserver: no leader");
        shared.answered(&attempt);
        assert_eq!(why(), None);
    }

    #[test]
    fn an_unsent_request_has_no_effect() {
        for repeat in [Repeat::Read, Repeat::Same, Repeat::Named] {
            assert!(matches!(given_up(repeat, false), Error::Unavailable { .. }));
        }
    }

    #[test]
    fn an_unseen_request_leaves_the_outcome_of_earlier_attempts_unknown() {
        let refused = |repeat, unknown| {
            let (error, status) = (EtcdError::AuthFailed, EtcdError::AuthFailed.into());
            let progress = Progress { repeat, unknown, last: None };
            progress.refuse_unseen(Error::Refused(error), status, Duration::ZERO)
        };
        assert!(matches!(refused(Repeat::Named, true), Error::OutcomeUnknown { last: Some(_) }));
        assert!(matches!(refused(Repeat::Same, true), Error::OutcomeUnknown { last: Some(_) }));
        for (repeat, unknown) in [(Repeat::Read, true), (Repeat::Named, false)] {
            assert!(refused(repeat, unknown).is(EtcdError::AuthFailed));
        }
    }

    #[test]
    fn only_a_write_can_have_an_unknown_outcome() {
        assert!(matches!(given_up(Repeat::Read, true), Error::NoAnswer { .. }));
        assert!(matches!(given_up(Repeat::Same, true), Error::OutcomeUnknown { .. }));
        assert!(matches!(given_up(Repeat::Named, true), Error::OutcomeUnknown { .. }));
    }
}
