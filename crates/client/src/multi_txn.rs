//! Transactions over several stores of a cluster.

use conclave_api::conclave::v1::{self as pb, transactions_client::TransactionsClient};
use tokio::time::Instant;
use tonic::{Response, Status, transport::Channel};

use crate::{
    call::Repeat,
    client::Client,
    error::Error,
    lock::MultiGuard,
    login::{RENEWALS_MAX, STORE},
    outcome::{Verdict, judge},
    txn::{Txn, TxnAnswer},
};

/// A transaction over several stores of a cluster. It has one *part* for each store.
///
/// If all conditions of all parts hold, each store runs the operations from [`Txn::then`]. If not,
/// each store runs the operations from [`Txn::otherwise`]. Within one store, other requests see
/// either all of the changes or none. All stores apply multi-store transactions in the same order.
///
/// A transaction with one store is an ordinary transaction, so it also works with etcd. By default,
/// a server accepts at most 32 stores in one transaction.
///
/// ```no_run
/// use conclave_client::{Client, Compare, Is, MultiTxn, Put, Txn};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let (eu, us) = (client.in_store("eu")?, client.in_store("us")?);
/// let transfer = MultiTxn::new()
///     .part(&eu, Txn::new().when(Compare::value("ann", Is::Equal, "100")).then(Put::new("ann", "70")))
///     .part(&us, Txn::new().when(Compare::value("bob", Is::Equal, "20")).then(Put::new("bob", "50")));
/// let answer = transfer.run().await?;
/// if answer.succeeded {
///     println!("revision {} of `eu`, {} of `us`", answer.parts[0].revision, answer.parts[1].revision);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "the transaction runs only when you call `run`"]
pub struct MultiTxn {
    parts: Vec<(Client, Txn)>,
}

/// The result of a [`MultiTxn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MultiTxnAnswer {
    /// Whether all conditions of all parts held.
    pub succeeded: bool,
    /// The result of each store, in the order in which the stores were added. Each store has its
    /// own revisions. Revisions of different stores are not comparable.
    pub parts: Vec<TxnAnswer>,
}

/// Why a [`MultiTxn`] failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MultiTxnError {
    /// A store refused its part. No store has changed anything.
    #[error("the store `{store}` refused its part of the transaction: {why}")]
    Refused {
        /// The name of the store.
        store: String,
        /// The store's reason.
        why: Error,
    },
    /// The parts use store handles from different clients. This is not allowed, because the clients
    /// could be connected to different clusters. No request was sent.
    #[error("the stores belong to different clients: use `in_store` of one client for all of them")]
    DifferentClients,
    /// The request failed. The [`Error`] says whether the transaction was applied.
    #[error("the transaction failed: {0}")]
    Request(Error),
}

impl From<Error> for MultiTxnError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

/// The refusal of one store.
struct Refusal {
    store: String,
    message: String,
    why: Error,
}

impl MultiTxn {
    /// A transaction without parts.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds conditions and operations for one store. `store` is a handle from [`Client::in_store`].
    /// For the client's default store, pass the client itself. A second call for the same store and
    /// user extends the existing part.
    ///
    /// The timeout of the first `store` that you add applies to the whole transaction.
    pub fn part(mut self, store: &Client, txn: Txn) -> Self {
        match self.parts.iter_mut().find(|(other, _)| other.is_like(store)) {
            Some((_, part)) => part.append(txn),
            None => self.parts.push((store.clone(), txn)),
        }
        self
    }

    /// Adds the condition that all these locks are still held. If a lock is lost, the operations
    /// from [`Txn::otherwise`] run.
    pub fn while_held(self, guard: &MultiGuard) -> Self {
        let add = |txn: Self, (store, held): (&Client, Txn)| txn.part(store, held);
        guard.still_held().fold(self, add)
    }

    /// Runs the transaction. If the outcome of a transaction over several stores is unknown, the
    /// client retries the transaction only if it is read-only.
    ///
    /// # Errors
    /// See [`MultiTxnError`]. If the conditions do not hold, the result is a normal answer, not an
    /// error.
    pub async fn run(self) -> Result<MultiTxnAnswer, MultiTxnError> {
        let is_read_only = self.parts.iter().all(|(_, txn)| txn.is_read_only());
        self.run_as(if is_read_only { Repeat::Read } else { Repeat::Named }).await
    }

    /// Runs the transaction. `repeat` states whether the client can repeat the transaction.
    pub(crate) async fn run_as(self, repeat: Repeat) -> Result<MultiTxnAnswer, MultiTxnError> {
        let mut parts = self.parts;
        if parts.len() > 1 {
            return run_over_all(parts, repeat).await;
        }
        let Some((store, txn)) = parts.pop() else {
            return Ok(MultiTxnAnswer { succeeded: true, parts: Vec::new() });
        };
        match store.txn_as(repeat, txn).await {
            Ok(answer) => Ok(MultiTxnAnswer { succeeded: answer.succeeded, parts: vec![answer] }),
            Err(why @ (Error::Refused(_) | Error::Answered { .. })) => {
                Err(MultiTxnError::Refused { store: store.store_name().to_owned(), why })
            }
            Err(error) => Err(error.into()),
        }
    }
}

async fn run_over_all(
    parts: Vec<(Client, Txn)>,
    repeat: Repeat,
) -> Result<MultiTxnAnswer, MultiTxnError> {
    let first = parts[0].0.clone();
    if !parts.iter().all(|(store, _)| store.shared.is_related(&first.shared)) {
        return Err(MultiTxnError::DifferentClients);
    }
    let deadline = Instant::now() + first.timeout;
    let (stores, txns): (Vec<Client>, Vec<Txn>) = parts.into_iter().unzip();
    let mut request = pb::TxnRequest { parts: txns.into_iter().map(into_part).collect() };
    for (part, store) in request.parts.iter_mut().zip(&stores) {
        part.store = store.shared.login.store().unwrap_or_default().to_owned();
    }
    let limit = first.config().answer_bytes_max;
    let call = |way: Channel, request| async move {
        let mut service = TransactionsClient::new(way).max_decoding_message_size(limit);
        match service.txn(request).await {
            Ok(answer) => Ok(answer.map(Ok)),
            // A refusal by one store is final. Wrap it in `Ok`, so that the retry loop does not
            // repeat the transaction.
            Err(status) => refusal_in(status).map(|refusal| Response::new(Err(refusal))),
        }
    };
    let mut renewals = 0;
    loop {
        let mut tokens = Vec::with_capacity(stores.len());
        for (part, store) in request.parts.iter_mut().zip(&stores) {
            let token = store.shared.token(deadline).await?;
            let text = token.as_ref().and_then(|token| token.to_str().ok());
            part.token = text.unwrap_or_default().to_owned();
            tokens.push(token);
        }
        let Refusal { store, message, why } =
            match first.shared.unsigned(deadline, repeat, &request, call).await? {
                Ok(answer) => return Ok(answer_of(&stores, answer)?),
                Err(refusal) => refusal,
            };
        let by = stores.iter().position(|other| other.store_name() == store);
        match by {
            Some(by) if renewals < RENEWALS_MAX && stores[by].shared.login.is_refusal(&message) => {
                renewals += 1;
                stores[by].shared.login.renew(&tokens[by]);
            }
            _ => return Err(MultiTxnError::Refused { store, why }),
        }
    }
}

fn into_part(txn: Txn) -> pb::Part {
    let txn = txn.into_request();
    let (compare, success, failure) = (txn.compare, txn.success, txn.failure);
    pb::Part { compare, success, failure, ..pb::Part::default() }
}

fn answer_of(stores: &[Client], answer: pb::TxnResponse) -> Result<MultiTxnAnswer, Error> {
    let pb::TxnResponse { succeeded, responses } = answer;
    if responses.len() != stores.len() {
        return Err(Error::Malformed("a transaction's answer without the results of all stores"));
    }
    let parts = stores.iter().zip(responses).map(|(store, part)| {
        let revision = store.revision_of(part.header)?;
        TxnAnswer::new(succeeded, part.responses, revision)
    });
    Ok(MultiTxnAnswer { succeeded, parts: parts.collect::<Result<_, _>>()? })
}

/// If `status` is a final refusal by one store, returns the store's name and message. Returns any
/// other `status` unchanged as the error.
fn refusal_in(status: Status) -> Result<Refusal, Status> {
    let name = status.metadata().get(STORE).and_then(|name| name.to_str().ok());
    let Some(store) = name.map(ToOwned::to_owned) else { return Err(status) };
    let beginning = format!("store {store}: ");
    let message = status.message().strip_prefix(&beginning).unwrap_or(status.message()).to_owned();
    let of_store = Status::new(status.code(), message.clone());
    match judge(&of_store) {
        Verdict::Final(why @ (Error::Refused(_) | Error::Answered { .. })) => {
            Ok(Refusal { store, message, why })
        }
        _ => Err(of_store),
    }
}

#[cfg(test)]
mod tests {
    use conclave_api::errors::EtcdError;
    use tonic::{Code, metadata::MetadataValue};

    use super::*;

    fn of_store(code: Code, message: &str) -> Status {
        let mut status = Status::new(code, message);
        status.metadata_mut().insert(STORE, MetadataValue::from_static("eu"));
        status
    }

    #[test]
    fn a_refusal_names_its_store() {
        let status = of_store(Code::PermissionDenied, "store eu: etcdserver: permission denied");
        let Ok(refusal) = refusal_in(status) else { panic!("a refusal") };
        assert_eq!(refusal.store, "eu");
        assert!(refusal.why.is(EtcdError::PermissionDenied), "{}", refusal.why);
    }

    #[test]
    fn an_error_that_is_no_refusal_stays_a_status() {
        let lost =
            refusal_in(of_store(Code::Unavailable, "store eu: etcdserver: request timed out"));
        assert_eq!(lost.err().unwrap().message(), "etcdserver: request timed out");
        let applied = "store eu: etcdserver: the transaction was applied, but its answer is lost";
        assert!(refusal_in(of_store(Code::AlreadyExists, applied)).is_err());
        assert!(refusal_in(Status::invalid_argument("more than 32 parts")).is_err());
    }
}
