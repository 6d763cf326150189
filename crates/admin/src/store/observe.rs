//! Asks a cluster for the facts that the plans of restores need. Nothing here changes it.

use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_client::ConsoleClient;
use conclave_api::conclave::v1::following_client::FollowingClient;
use conclave_api::etcdserverpb::{
    HashKvRequest, Member, MemberListRequest, RangeRequest, cluster_client::ClusterClient,
    kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use conclave_catalog::{PlaceError, PoolError, check_pool, check_replicas};
use conclave_client::{Client, Error, EtcdError};
use conclave_consensus::node_mutant;
use conclave_tls::Certificate;
use tonic::Code;

use crate::{Failure, arguments::Arguments};

/// A store that does not answer for this time has no quorum.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// A store that needs longer to read all its data counts as unreadable.
const READ_MAX: Duration = Duration::from_secs(600);

/// How a store answers.
#[derive(Clone, Debug, PartialEq)]
pub enum Condition {
    Deleted,
    Silent,
    /// The store has answered, but does not accept the caller.
    Denied,
    Serves(pb::FollowPosition),
}

pub async fn condition(client: &Client, tenant: &pb::Tenant) -> Result<Condition, Failure> {
    let Some(store) = tenant.store.as_ref().filter(|store| store.state == "active") else {
        return Ok(Condition::Deleted);
    };
    Ok(match position(&client.in_store(&store.name)?.as_administrator()).await {
        Ok(position) => Condition::Serves(position),
        Err(error) if is_denied(&error) => Condition::Denied,
        Err(_) => Condition::Silent,
    })
}

async fn position(store: &Client) -> Result<pb::FollowPosition, Error> {
    let ask = |way, request| async move { FollowingClient::new(way).position(request).await };
    store.with_timeout(ANSWER_MAX).ask(pb::FollowPositionRequest::default(), ask).await
}

/// Whether a store has a quorum, and can read all its data now. A store whose replicas are all
/// damaged still tells its position.
pub async fn is_readable(client: &Client, name: &str) -> Result<bool, Failure> {
    let store = client.in_store(name)?.as_administrator().with_timeout(READ_MAX);
    let hash = |way, request| async move { MaintenanceClient::new(way).hash_kv(request).await };
    let answer = match position(&store).await {
        Ok(_) => store.ask_once(HashKvRequest::default(), hash).await,
        Err(error) => Err(error),
    };
    match answer {
        // While `default` has no users, the users of a store keep even administrators out.
        Err(error) if is_denied(&error) => is_reported_intact(client, name).await,
        answer => Ok(answer.is_ok()),
    }
}

/// Whether a store has exactly `count` keys, and none of them is newer than `revision`. A store
/// that was restored at this revision with so many keys then still has the same ones.
pub async fn has_only(
    client: &Client,
    name: &str,
    count: i64,
    revision: i64,
) -> Result<bool, Failure> {
    let store = client.in_store(name)?.as_administrator().with_timeout(READ_MAX);
    let newer = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        min_mod_revision: revision + 1,
        keys_only: true,
        limit: 1,
        ..RangeRequest::default()
    };
    let range = |way, request| async move { KvClient::new(way).range(request).await };
    let found = store.ask_once(newer, range).await?;
    // The count ignores the limit and the filter.
    Ok(found.kvs.is_empty() && found.count == count)
}

/// Asks the members instead of the store. They know only the damage that a read has found.
async fn is_reported_intact(client: &Client, name: &str) -> Result<bool, Failure> {
    let ask = |way, request| async move {
        ConsoleClient::new(way).max_decoding_message_size(usize::MAX).fleet(request).await
    };
    let fleet = client.ask(pb::FleetRequest::default(), ask).await?;
    let is_fatal = |kind: &String| matches!(kind.as_str(), "no-quorum" | "corrupt");
    Ok(fleet.stores.iter().any(|store| {
        store.name == name && !store.leader.is_empty() && !store.problems.iter().any(is_fatal)
    }))
}

pub(crate) fn is_denied(error: &Error) -> bool {
    use EtcdError::{PermissionDenied, UserEmpty, UserNotFound};
    matches!(
        error,
        Error::Refused(PermissionDenied | UserEmpty | UserNotFound)
            | Error::Answered { code: Code::PermissionDenied, .. }
    )
}

/// The room for new replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nodes {
    /// The pool of each node that can take a replica.
    pub usable: Vec<String>,
    pub moves_stopped: bool,
}

/// Why the members would refuse a store from a snapshot, after its upload.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRoom {
    #[error(transparent)]
    Count(#[from] conclave_catalog::Refusal),
    #[error(transparent)]
    Place(#[from] PlaceError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error("the store needs new replicas: first run `conclave node resume-moves`")]
    MovesStopped,
}

impl Nodes {
    /// Repeats the checks of the members for a store from a snapshot. 0 is the default number of
    /// replicas. `pool` is `None` if the members do not check the pool.
    pub fn check_room(&self, replicas: u32, pool: Option<&str>) -> Result<(), NoRoom> {
        self.check_nodes(replicas, pool)?;
        if self.moves_stopped && replicas != 1 && self.usable.len() > 1 {
            return Err(NoRoom::MovesStopped);
        }
        Ok(())
    }

    /// Like [`check_room`](Self::check_room), for a store that needs no move.
    pub fn check_nodes(&self, replicas: u32, pool: Option<&str>) -> Result<(), NoRoom> {
        check_replicas(replicas)?;
        let nodes = self.usable.len();
        if replicas as usize > nodes {
            return Err(PlaceError::TooFewNodes { replicas: replicas as usize, nodes }.into());
        }
        Ok(pool.map_or(Ok(()), |pool| check_pool(&self.usable, pool, replicas))?)
    }
}

/// The pool that the members check for a new store with these settings.
pub fn checked_pool(settings: Option<&pb::SettingsChange>) -> Option<&str> {
    match settings {
        Some(settings) if settings.pool_may_lack_nodes => None,
        Some(settings) => Some(settings.pool()),
        None => Some(""),
    }
}

pub async fn nodes(client: &Client) -> Result<Nodes, Failure> {
    let survey = crate::nodes::survey(client, None).await?;
    // The catalog lists a new member a moment later, and a new cluster has no catalog.
    let mut usable = Vec::new();
    for member in members(client).await?.iter().filter(|member| !member.is_learner) {
        match crate::nodes::rooms(&survey).find(|(node, _)| node.id == member.id) {
            Some((node, _)) if node.draining || node.lost => {}
            found => usable.push(found.map(|(_, room)| room.pool.clone()).unwrap_or_default()),
        }
    }
    Ok(Nodes { usable, moves_stopped: survey.list.is_some_and(|list| list.moves_stopped) })
}

/// What the members run with. Those that are down are missing.
pub async fn setups(client: &Client) -> Result<Vec<pb::MemberSetup>, Error> {
    if node_mutant!(SetupsNotReported) {
        return Ok(Vec::new());
    }
    let mut request = pb::FleetRequest::default();
    request.only_setups = true;
    request.only_problems = true;
    let ask = |way, request| async move { ConsoleClient::new(way).fleet(request).await };
    Ok(client.ask(request, ask).await?.setups)
}

/// Fails if these tombstones would lock the command itself out.
pub fn spare_caller(arguments: &Arguments, tombstones: &[pb::Tombstone]) -> Result<(), Failure> {
    let own = arguments.text("cert").and_then(|file| Certificate::read(file.as_ref()).ok());
    let mut revoked = tombstones.iter().filter_map(conclave_catalog::revoked_key);
    if own.is_some_and(|own| revoked.any(|key| key == own.key_id())) {
        return Err("the lost cluster has revoked the key of --cert: use the newest copy of the \
                    cluster's folder, or first run `conclave init revoke admin`"
            .into());
    }
    Ok(())
}

/// Fails if these tombstones would cut a member off. It would still count for the quorums.
pub async fn spare_members(client: &Client, tombstones: &[pb::Tombstone]) -> Result<(), Failure> {
    let revoked = Vec::from_iter(tombstones.iter().filter_map(conclave_catalog::revoked_key));
    if revoked.is_empty() {
        return Ok(());
    }
    let is_hit = |port: &pb::PortSetup| {
        revoked.iter().any(|key| port.key == key[..] || port.issuer == key[..])
    };
    let mut hit = setups(client).await?;
    hit.retain(|setup| setup.ports.iter().any(is_hit));
    let members = members(client).await?;
    match members.iter().find(|member| hit.iter().any(|setup| setup.id == member.id)) {
        None => Ok(()),
        Some(member) => Err(format!(
            "the member {0} runs with a revoked key or authority: use the newest copy of the \
             cluster's folder, or first run `conclave init replace {0} NAME=HOST`",
            member.name
        )
        .into()),
    }
}

async fn members(client: &Client) -> Result<Vec<Member>, Error> {
    let ask = |way, request| async move { ClusterClient::new(way).member_list(request).await };
    Ok(client.ask(MemberListRequest { linearizable: true }, ask).await?.members)
}
