//! Simulates transactions over several stores, together with requests to single stores.
//!
//! Each node coordinates the transactions of its clients, and finishes the transactions of lost
//! coordinators. It uses the same code for this as a real node: the crate [`conclave_across`].
//!
//! - [`serving`] handles the requests of clients on a node.
//! - [`coordinating`] runs the tasks of `conclave_across` in simulated time. [`link`] connects
//!   these tasks to the simulated node.
//! - [`calls`] carries each request to a node that has a replica of the requested store. That node
//!   answers the request.
//! - [`leases`] ends expired leases.
//! - [`clients`] sends the requests. [`teams`] chooses the requests and checks the answers. It uses
//!   the workloads [`bank`], [`lists`] and [`rows`].
//! - [`quota`] lets stores become full.
//! - [`temporary`] purges stores that take part in transactions.
//! - [`watching`] watches all keys.
//! - [`outage`] checks that locks end soon after the crash of one node.
//! - [`ending`] checks that all transactions end.

mod bank;
mod calls;
mod clients;
mod coordinating;
mod ending;
mod etcd;
mod leases;
mod link;
mod lists;
mod outage;
mod quota;
mod rows;
mod serving;
mod teams;
mod temporary;
mod watching;

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, TxnResponse};
use conclave_consensus::GroupId;
use conclave_kv::RequestId;

pub(super) use self::{
    bank::surplus,
    calls::{AcrossTask, CallError},
    clients::{ClientEvent, Clients},
    leases::{Keeping, LeaseNews},
    serving::Across,
    temporary::is_temporary,
    watching::Watches,
};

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
    /// A call of this node ends.
    Answered(u64, Result<Bytes, CallError>),
    /// The node looks for expired leases.
    KeepLeases,
}
