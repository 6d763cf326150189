//! Connects the tasks of `conclave_across` to a simulated node.

use std::sync::Arc;

use bytes::Bytes;
use conclave_across::{self as across, Replica, Running, Sender};
use conclave_api::errors::EtcdError;
use conclave_catalog::{CATALOG, State, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::Reader;
use conclave_twopc::{BoxFuture, TxnId};

use super::calls::{Call, CallError, Purpose};
use crate::stores::link::Link;

/// The states of a transaction at its coordinator. The answer to [`Call::Running`] has one byte for
/// each transaction.
const OVER: u8 = 0;
const UNDECIDED: u8 = 1;
const DECIDED: u8 = 2;

impl Link {
    async fn call(&self, to: NodeId, group: GroupId, call: Call) -> Result<Bytes, CallError> {
        let answer = self.mailbox.ask(move |node, context, task| {
            node.call_at(context, to, group, call, Purpose::Task(task))
        });
        answer.await.unwrap_or(Err(CallError::Broken))
    }

    async fn apply(
        &self,
        to: NodeId,
        store: u64,
        sender: &Sender,
        command: Bytes,
    ) -> Result<Bytes, across::CallError> {
        let call = if *sender == Sender::Member { Call::Apply } else { Call::ApplyPart };
        self.call(to, GroupId(store), call(command)).await.map_err(|why| match why {
            CallError::Absent => across::CallError::Unreachable,
            CallError::Full => across::CallError::Refused(EtcdError::NoSpace.into()),
            CallError::Broken if to != self.config.member => across::CallError::Lost,
            // A real node reports these cases with the same status code.
            CallError::Refused | CallError::Unknown | CallError::Broken => {
                across::CallError::Open(EtcdError::Timeout.into())
            }
        })
    }

    /// The entry of a store in this node's copy of the catalog.
    fn listed(&self, store: u64) -> Option<Arc<Store>> {
        self.view.lock().catalog.as_ref()?.store(GroupId(store))
    }

    /// Waits for a read barrier on the catalog. Returns false if the barrier has failed.
    async fn update_catalog(&self) -> bool {
        self.call(self.config.member, CATALOG, Call::CatchUp).await.is_ok()
            && self.view.lock().catalog.is_some()
    }
}

/// Encodes the answer to [`Call::Running`].
pub(super) fn encode_running(asked: &[TxnId], running: &Running) -> Bytes {
    let state = |txn| match (running.undecided.contains(txn), running.decided.contains(txn)) {
        (true, _) => UNDECIDED,
        (_, true) => DECIDED,
        _ => OVER,
    };
    asked.iter().map(state).collect()
}

impl across::Node for Link {
    fn apply_here<'a>(
        &'a self,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, across::CallError>> {
        Box::pin(async move {
            if self.reader(store).is_none() {
                return Err(across::CallError::Unreachable);
            }
            self.apply(self.config.member, store, sender, command).await
        })
    }

    fn apply_at<'a>(
        &'a self,
        member: u64,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, across::CallError>> {
        Box::pin(self.apply(NodeId(member), store, sender, command))
    }

    fn running_at(&self, member: u64, txns: Vec<TxnId>) -> BoxFuture<'_, Option<Running>> {
        Box::pin(async move {
            let call = Call::Running(txns.clone());
            let states = self.call(NodeId(member), CATALOG, call).await.ok()?;
            let with = |wanted: u8| {
                let all = txns.iter().zip(&states);
                all.filter(|(_, state)| **state == wanted).map(|(txn, _)| *txn).collect()
            };
            Some(Running { undecided: with(UNDECIDED), decided: with(DECIDED) })
        })
    }

    fn elsewhere(&self, store: u64) -> Vec<u64> {
        self.listed(store)
            .map(|store| store.served_elsewhere(self.config.member.0))
            .unwrap_or_default()
    }

    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_active = || self.listed(store).is_some_and(|of| of.state() == State::Active);
            !is_active() && self.update_catalog().await && !is_active()
        })
    }

    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.update_catalog().await && self.listed(store).is_none() })
    }

    fn reader(&self, store: u64) -> Option<Reader> {
        let view = self.view.lock();
        view.replicas.iter().find(|of| of.store == store).map(|replica| replica.reader.clone())
    }

    fn catch_up(&self, store: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The recovery continues even if the replica cannot catch up.
            let _ = self.call(self.config.member, GroupId(store), Call::CatchUp).await;
        })
    }

    fn in_transactions(&self) -> Vec<Replica> {
        let is_busy =
            |group: GroupId| self.reader(group.0).is_some_and(|of| of.is_in_transactions());
        let (busy, view) = (self.pending.retain(is_busy), self.view.lock());
        view.replicas.iter().filter(|of| busy.contains(&GroupId(of.store))).cloned().collect()
    }

    fn transactions_begin(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.pending.added())
    }
}
