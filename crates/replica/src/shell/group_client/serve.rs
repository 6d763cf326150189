//! Carries out the requests of a group's clients on a member.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use conclave_platform::task::{spawn, spawn_blocking};
use prost::Message as _;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    QueryError,
    wire::{Kind, Reply, Request, Status},
};
use crate::{
    BarrierError, Handle, ProposeError, Responder,
    shell::{group::Group, shared::Shared},
};

/// The number of queries that run at the same time in one group. Further queries wait.
const QUERIES_MAX: usize = 16;

type Query = dyn Fn(&[u8]) -> Result<Bytes, QueryError> + Send + Sync;

/// What a replica needs to serve clients.
pub(in crate::shell) struct Service {
    query: Box<Query>,
    turns: Arc<Semaphore>,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

impl Service {
    pub(super) fn new(query: Box<Query>) -> Self {
        Self { query, turns: Arc::new(Semaphore::new(QUERIES_MAX)) }
    }

    async fn query(self: Arc<Self>, query: Bytes) -> Reply {
        // The thread keeps the turn, because a query continues after its caller has given up.
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        let answered = spawn_blocking(move || {
            let _turn = turn;
            (self.query)(&query)
        });
        match answered.await {
            Ok(Ok(answer)) => Reply::with(Status::Done, answer),
            Ok(Err(why)) => Reply::with(Status::QueryFailed, why.to_string().into()),
            Err(why) if why.is_panic() => Reply::with(Status::QueryFailed, why.to_string().into()),
            Err(_) => Reply::of(Status::Refused),
        }
    }
}

/// The group's leader, if this node serves the group and knows one.
pub(super) fn leader(shared: &Shared, group: GroupId) -> Option<NodeId> {
    shared.groups.read(group, |known| known.service().and(known.leader()))?
}

/// Answers the request of another node. `has_room` is false if too many requests are open.
pub(in crate::shell) fn answer(
    shared: &Arc<Shared>,
    request: Bytes,
    has_room: bool,
    respond: Responder,
) {
    let Ok(request) = Request::decode(request) else { return respond.send(Bytes::new()) };
    let handle = Handle { shared: Arc::clone(shared) };
    let group = GroupId(request.group);
    if request.kind() == Kind::Probe {
        let nodes = |known: &Arc<Group>| {
            known.newest_membership.lock().nodes.values().map(|node| node.0).collect()
        };
        let members = shared.groups.read(group, nodes).unwrap_or_default();
        // A later release can add kinds, which look like probes here. They have no effect.
        send(shared, group, Reply { members, ..Reply::of(Status::Refused) }, respond);
    } else if has_room {
        spawn(async move {
            let patience = Duration::from_millis(request.patience_ms);
            let reply = timeout(patience, carry_out(&handle, request)).await.unwrap_or_default();
            send(&handle.shared, group, reply, respond);
        });
    } else {
        send(shared, group, Reply::of(Status::Busy), respond);
    }
}

fn send(shared: &Shared, group: GroupId, reply: Reply, respond: Responder) {
    let leader = leader(shared, group).map(|node| node.0);
    let reply = Reply { leader, epoch: shared.calls.epoch.0, ..reply };
    respond.send(reply.encode_to_vec().into());
}

/// Proposes or reads on this node's replica. The caller limits the time.
pub(super) async fn carry_out(handle: &Handle, request: Request) -> Reply {
    let group = GroupId(request.group);
    let Some(service) = handle.shared.groups.read(group, |known| known.service()).flatten() else {
        return Reply::of(Status::Refused);
    };
    if request.kind() == Kind::Read {
        return match handle.read_barrier(group).await {
            Ok(()) => service.query(request.body).await,
            Err(BarrierError::Busy) => Reply::of(Status::Busy),
            Err(BarrierError::NoGroup | BarrierError::Stopped) => Reply::of(Status::Refused),
        };
    }
    match handle.propose(group, request.body).await {
        Ok(reply) => Reply::with(Status::Done, reply),
        Err(ProposeError::Busy) => Reply::of(Status::Busy),
        Err(ProposeError::TooLarge) => Reply::of(Status::TooLarge),
        Err(ProposeError::NoLeader | ProposeError::LeaderChanged | ProposeError::NoGroup) => {
            Reply::of(Status::Refused)
        }
        Err(ProposeError::Unknown | ProposeError::Stopped) => Reply::of(Status::Unknown),
    }
}
