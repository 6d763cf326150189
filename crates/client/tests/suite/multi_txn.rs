//! Tests transactions over several stores: their authentication tokens, their errors, and when the
//! client repeats them.

use std::sync::{Arc, Mutex};

use conclave_api::conclave::v1::{
    ListTransactionsRequest, ListTransactionsResponse, PartResponse, TxnRequest, TxnResponse,
    transactions_server::{Transactions, TransactionsServer},
};
use conclave_api::etcdserverpb::auth_server::{Auth, AuthServer};
use conclave_api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, ResponseHeader};
use conclave_client::{
    Client, Compare, Error, EtcdError, MultiTxn, MultiTxnAnswer, MultiTxnError, Put, Txn,
};
use tokio::task::AbortHandle;
use tonic::body::Body;
use tonic::{Code, Request, Response, Status, async_trait};
use tower::{Service as _, service_fn};

use crate::serve;

/// A server that answers the first transactions with the given errors, one error per transaction
/// and in order. Later transactions succeed.
#[derive(Clone, Default)]
struct Stores(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    errors: Vec<Status>,
    requests: Vec<TxnRequest>,
    tokens: usize,
}

#[async_trait]
impl Transactions for Stores {
    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        assert!(request.metadata().get("conclave-store").is_none(), "each part names its store");
        let mut state = self.0.lock().unwrap();
        let request = request.into_inner();
        let parts = request.parts.iter().zip(7..);
        let responses = parts.map(|(part, revision)| PartResponse {
            store: part.store.clone(),
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            responses: Vec::new(),
        });
        let response = TxnResponse { succeeded: true, responses: responses.collect() };
        state.requests.push(request);
        state.errors.pop().map_or(Ok(Response::new(response)), Err)
    }

    async fn list(
        &self,
        _: Request<ListTransactionsRequest>,
    ) -> Result<Response<ListTransactionsResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[async_trait]
impl Auth for Stores {
    /// Each token consists of the store's name and a sequence number.
    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let store = request.metadata().get("conclave-store").unwrap().to_str().unwrap();
        let mut state = self.0.lock().unwrap();
        state.tokens += 1;
        let token = format!("{store}-{}", state.tokens);
        Ok(Response::new(AuthenticateResponse { token, ..AuthenticateResponse::default() }))
    }
}

struct Fixture {
    stores: Stores,
    client: Client,
    server: AbortHandle,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Fixture {
    /// `errors` are the answers to the first transactions.
    async fn start<const COUNT: usize>(mut errors: [Status; COUNT]) -> Self {
        errors.reverse();
        let stores = Stores::default();
        stores.0.lock().unwrap().errors = errors.to_vec();
        let auth = AuthServer::new(stores.clone());
        let transactions = TransactionsServer::new(stores.clone());
        let both = service_fn(move |request: http::Request<Body>| {
            if request.uri().path().starts_with("/etcdserverpb.Auth/") {
                auth.clone().call(request)
            } else {
                transactions.clone().call(request)
            }
        });
        let (endpoint, server) = serve(both).await;
        let client = Client::connect([endpoint]).unwrap();
        Self { stores, client, server }
    }

    async fn transfer(&self) -> Result<MultiTxnAnswer, MultiTxnError> {
        let (eu, us) = (self.client.in_store("eu").unwrap(), self.client.in_store("us").unwrap());
        let txn =
            |key: &'static str| Txn::new().when(Compare::exists(key)).then(Put::new(key, "1"));
        MultiTxn::new().part(&eu, txn("a")).part(&us, txn("b")).part(&eu, txn("c")).run().await
    }

    fn requests(&self) -> Vec<TxnRequest> {
        self.stores.0.lock().unwrap().requests.clone()
    }
}

fn refused_by(store: &'static str, code: Code, message: &str) -> Status {
    let mut status = Status::new(code, format!("store {store}: {message}"));
    status.metadata_mut().insert("conclave-store", store.parse().unwrap());
    status
}

#[tokio::test]
async fn each_store_has_one_part_and_its_own_revision() {
    let fixture = Fixture::start([]).await;
    let answer = fixture.transfer().await.unwrap();
    assert!(answer.succeeded);
    assert_eq!(answer.parts.iter().map(|part| part.revision.0).collect::<Vec<_>>(), [7, 8]);
    let parts = fixture.requests().remove(0).parts;
    let counts: Vec<_> = parts
        .iter()
        .map(|part| (&part.store[..], part.compare.len(), part.success.len(), part.failure.len()))
        .collect();
    assert_eq!(counts, [("eu", 2, 2, 0), ("us", 1, 1, 0)]);
}

#[tokio::test]
async fn an_error_names_the_store_that_refused() {
    let denied = refused_by("us", Code::PermissionDenied, "etcdserver: permission denied");
    let fixture = Fixture::start([denied]).await;
    let Err(MultiTxnError::Refused { store, why }) = fixture.transfer().await else {
        panic!("a refusal")
    };
    assert!(store == "us" && why.is(EtcdError::PermissionDenied), "{store}: {why}");
}

#[tokio::test]
async fn only_a_transaction_without_effect_is_repeated() {
    let locked = refused_by("us", Code::Aborted, "the keys stayed locked");
    let lost = Status::unavailable("etcdserver: request timed out");
    let fixture = Fixture::start([locked, lost]).await;
    let unknown = fixture.transfer().await;
    assert!(
        matches!(unknown, Err(MultiTxnError::Request(Error::OutcomeUnknown { .. }))),
        "{unknown:?}"
    );
    assert_eq!(fixture.requests().len(), 2);
}

#[tokio::test]
async fn each_part_has_the_token_of_its_own_user() {
    let expired = refused_by("us", Code::Unauthenticated, "etcdserver: invalid auth token");
    let fixture = Fixture::start([expired]).await;
    let client = &fixture.client;
    let eu = client.in_store("eu").unwrap().as_user("ann", "secret");
    let us = client.in_store("us").unwrap().as_user("bob", "secret");
    let txn = MultiTxn::new().part(&eu, Txn::new()).part(&us, Txn::new()).part(client, Txn::new());
    txn.run().await.unwrap();
    let tokens = fixture.requests().into_iter().map(|request| {
        request.parts.into_iter().map(|part| part.token).collect::<Vec<_>>().join(" ")
    });
    assert_eq!(tokens.collect::<Vec<_>>(), ["eu-1 us-2 ", "eu-1 us-3 "]);
}

#[tokio::test]
async fn stores_of_different_clients_are_refused() {
    let (fixture, other) = (Fixture::start([]).await, Fixture::start([]).await);
    let txn = MultiTxn::new().part(&fixture.client, Txn::new()).part(&other.client, Txn::new());
    let refused = txn.run().await;
    assert!(matches!(refused, Err(MultiTxnError::DifferentClients)), "{refused:?}");
    assert!(fixture.requests().is_empty() && other.requests().is_empty());
}
