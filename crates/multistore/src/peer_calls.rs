//! Defines the requests about seals, users and removals, and answers them.

use std::sync::Arc;

use conclave_catalog::Place;
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::{Reader, following::Users, stores::Seal};
use conclave_membership::calls::{self, Call, Field};
use conclave_platform::task::spawn;
use conclave_replica::Handle;
use conclave_store::peer_router::PeerRouter;

use crate::tasks::TaskHost;

/// Asks a member for [`conclave_tasks::prepare_removal`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Removal {
    #[prost(uint64, required, tag = "16")]
    group: u64,
}

impl Call for Removal {
    const FIELD: Field = Field::Removal;
    const IS_NESTED: bool = false;
    type Answer = ();
}

/// Asks a member to write a [`Seal`] to the log of a store.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct SealRequest {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(bool, tag = "3")]
    deleted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Answer {
    #[prost(bool, tag = "1")]
    is_written: bool,
    /// Whether the store still takes part in transactions across stores.
    #[prost(bool, tag = "2")]
    in_transactions: bool,
    /// The revision of the store after the seal. `None` if the seal is not written.
    #[prost(int64, optional, tag = "3")]
    revision: Option<i64>,
    #[prost(bool, optional, tag = "4")]
    is_following: Option<bool>,
    #[prost(uint64, optional, tag = "5")]
    auth_revision: Option<u64>,
    #[prost(bool, tag = "6")]
    auth_enabled: bool,
}

/// Asks a member for the users that its replica of a store has. This needs no quorum.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct UsersRequest {
    #[prost(uint64, tag = "1")]
    group: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UsersAnswer {
    #[prost(message, optional, tag = "32")]
    users: Option<Users>,
}

impl Call for UsersRequest {
    const FIELD: Field = Field::Seal;
    const NUMBER: u32 = 47;
    type Answer = UsersAnswer;
}

/// How far a store has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) revision: i64,
    /// Whether the store is a standby.
    pub(crate) is_following: bool,
    /// The auth revision, and whether the store requires users. Each change of the users increases
    /// this pair.
    pub(crate) users: (u64, bool),
}

impl Call for SealRequest {
    const FIELD: Field = Field::Seal;
    type Answer = Answer;
}

/// Asks other members about their replicas of a store, and answers such requests.
pub(crate) struct PeerCalls {
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) tasks: Arc<TaskHost>,
}

impl PeerCalls {
    async fn write_seal(&self, SealRequest { group, version, deleted }: SealRequest) -> Answer {
        let replica = conclave_tasks::Node::replica(&*self.tasks, GroupId(group));
        let done =
            conclave_tasks::seal_here(&*self.tasks, GroupId(group), Seal { version, deleted })
                .await;
        let replica = done.and(replica);
        let reader = replica.as_ref().map(|replica| replica.reader());
        let auth = reader.map(Reader::auth_status);
        Answer {
            auth_revision: auth.map(|auth| auth.revision),
            auth_enabled: auth.is_some_and(|auth| auth.enabled),
            is_written: done.is_some(),
            in_transactions: done == Some(true),
            revision: reader.map(Reader::top_revision),
            is_following: reader.map(Reader::is_following),
        }
    }

    /// Lets any member write a seal, and returns the position that the store has afterwards.
    pub(super) async fn position_after(
        &self,
        member: NodeId,
        GroupId(group): GroupId,
        Seal { version, deleted }: Seal,
    ) -> Option<Position> {
        let request = SealRequest { group, version, deleted };
        let answer = match member.0 == self.place.node {
            true => self.write_seal(request).await,
            false => calls::ask(&self.handle, member, &request).await?,
        };
        let users = (answer.auth_revision?, answer.auth_enabled);
        Some(Position { revision: answer.revision?, is_following: answer.is_following?, users })
    }

    fn users_here(&self, group: GroupId) -> Option<Users> {
        Some(conclave_tasks::Node::replica(&*self.tasks, group)?.reader().all_users())
    }

    /// The users that the replica of any member has.
    pub(super) async fn users_at(&self, member: NodeId, group: GroupId) -> Option<Users> {
        if member.0 == self.place.node {
            return self.users_here(group);
        }
        calls::ask(&self.handle, member, &UsersRequest { group: group.0 }).await?.users
    }

    /// Begins to answer the requests of other members about the stores of this node.
    pub(super) fn add_routes(self: &Arc<Self>, router: &PeerRouter) {
        router.route(self, |own, Removal { group }, respond| {
            spawn(async move {
                conclave_tasks::prepare_removal(&*own.tasks, GroupId(group)).await;
                calls::reply(respond, &());
            });
        });
        router.route(self, |own, request, respond| {
            spawn(async move { calls::reply(respond, &own.write_seal(request).await) });
        });
        router.route(self, |own, UsersRequest { group }, respond| {
            spawn(async move {
                calls::reply(respond, &UsersAnswer { users: own.users_here(GroupId(group)) });
            });
        });
    }
}

pub(super) async fn ask_for_seal(
    handle: &Handle,
    member: NodeId,
    GroupId(group): GroupId,
    Seal { version, deleted }: Seal,
) -> Option<bool> {
    let request = SealRequest { group, version, deleted };
    let answer = calls::ask(handle, member, &request).await?;
    answer.is_written.then_some(answer.in_transactions)
}

pub(super) async fn announce_removal(handle: &Handle, member: NodeId, GroupId(group): GroupId) {
    calls::ask(handle, member, &Removal { group }).await;
}
