//! Simulates transactions over several stores, together with requests to single stores.
//!
//! Each node coordinates the transactions of its clients. In the stores that it leads, a node also
//! finishes the transactions of lost coordinators. The stores and the coordinators use the same
//! state machines as a real node. These modules replace the asynchronous tasks of `node::across`:
//!
//! - [`calls`] sends each request to a node that has a replica of the requested store. That node
//!   answers the request.
//! - [`coordinating`] runs one [`Coordinator`](conclave_twopc::Coordinator) for each *anchor*. The
//!   anchor of a transaction is the store that decides whether the transaction commits.
//! - [`answers`] handles the answers of the stores.
//! - [`recovering`] finishes the transactions of lost coordinators.
//! - [`leases`] ends expired leases.
//! - [`clients`] sends the requests. [`teams`] chooses the requests and checks the answers. It uses
//!   the workloads [`bank`], [`lists`] and [`rows`].
//! - [`quota`] lets stores become full.
//! - [`temporary`] purges stores that take part in transactions.
//! - [`watching`] watches all keys.
//! - [`ending`] checks that all transactions end.

mod answers;
mod bank;
mod calls;
mod clients;
mod coordinating;
mod ending;
mod etcd;
mod leases;
mod lists;
mod quota;
mod recovering;
mod rows;
mod teams;
mod temporary;
mod watching;

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, TxnResponse};
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::RequestId;
use conclave_twopc::TxnId;

pub(super) use self::{
    calls::{AcrossTask, CallError},
    clients::{ClientEvent, Clients},
    coordinating::Across,
    leases::{Keeping, LeaseNews},
    temporary::is_temporary,
    watching::Watches,
};
use super::context::Asker;

/// A request of a client.
#[derive(Clone, Debug)]
pub(super) enum Wanted {
    /// Runs a transaction. Each store has one part.
    Txn(Vec<(GroupId, TxnRequest)>),
    /// Writes a key.
    Put(GroupId, PutRequest),
    /// Reads keys with linearizable consistency.
    Read(GroupId, RangeRequest),
    /// Grants a lease with this id, for this number of seconds.
    Grant(GroupId, i64, i64),
    /// Renews a lease.
    Renew(GroupId, i64),
    /// Raises the alarm of a full store if the flag is true, and ends it otherwise.
    Alarm(GroupId, bool),
}

/// The result of a request, for its client.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// The request was carried out. For a transaction, the list has one response per part. For a
    /// read, it has a single response.
    Done(Vec<TxnResponse>),
    /// The request had no effect and never will.
    Nothing,
    /// It is unknown whether the request was carried out, or will still be carried out.
    Unknown,
}

/// A client's request on its way to a node.
#[derive(Debug)]
pub(super) struct Ask {
    /// The number of the request. A repeated request has a new number.
    pub(super) number: u64,
    /// The id that stays the same if the client repeats the request.
    pub(super) id: Option<RequestId>,
    pub(super) wanted: Wanted,
}

/// An event on a node.
#[derive(Debug)]
pub(super) enum AcrossEvent {
    /// A client's request arrives.
    Ask(Arc<Ask>),
    /// The client no longer waits for this request.
    Cancel(u64),
    /// The node begins the next attempt of a transaction.
    Attempt(u64),
    /// A node's call to a store arrives.
    Call(GroupId, Arc<calls::Call>, Asker),
    /// If this call still has no answer, the node sends it to all other replicas of the store.
    AskOthers(GroupId, Arc<calls::Call>, Asker),
    /// A store has answered a call of this node.
    Answered(u64, Result<Bytes, CallError>),
    /// A replica of a store asks whether this node's coordinator still runs the given transaction.
    IsRunning(NodeId, TxnId, Asker),
    /// The connection for a call breaks, or the call takes too long.
    Broken(u64),
    /// The deadline of a coordinator is reached.
    Tick,
    /// The node looks for expired leases.
    KeepLeases,
}
