//! Asks every member of a cluster for its state.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::alarm_request::AlarmAction;
use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{
    self as pb, AlarmRequest, AlarmType, AuthStatusRequest, MemberListRequest, StatusRequest,
    StatusResponse,
};
use conclave_client::{Client, Error};
use futures::future::{join, join_all};
use serde::Serialize;
use tonic::metadata::MetadataMap;
use tonic::metadata::MetadataValue;
use tonic::{Response, Status};

use crate::connection::{Connection, without_secrets};
use crate::{Failure, output::first_cause};
use conclave_api::metadata::{FEATURE_LEVEL_HEADER, VERSION_HEADER};

/// Maximum time to wait for one member. The command asks all members at the same time.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

const NO_LEADER: &str = "there is no leader";

/// A cluster, as its members describe it.
pub struct Cluster {
    pub cluster_id: u64,
    pub members: Vec<Member>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Member {
    /// The member's name. Empty if the member has never started.
    pub name: String,
    /// The id in hexadecimal form.
    pub id: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
    /// Active alarms, such as `NOSPACE`.
    pub alarms: Vec<String>,
    /// Why the member does not answer, or the errors that it reports.
    pub errors: Vec<String>,
    /// The member's state. `None` if the member does not answer.
    #[serde(flatten)]
    pub state: Option<State>,
}

impl Member {
    /// The name for messages. A member that has never started has only an id.
    pub fn shown_name(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }
}

/// The state that a member reports.
#[derive(Clone, Debug, Default, Serialize)]
pub struct State {
    /// Conclave's version, or etcd's if the member runs etcd.
    pub version: String,
    pub api_version: String,
    /// The member's feature level. `None` if the member runs etcd.
    pub feature_level: Option<u64>,
    pub role: Role,
    /// The id of the leader that the member follows, in hexadecimal form. `None` if the member
    /// knows no leader.
    pub leader: Option<String>,
    pub term: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    /// Number of committed entries that the member has not applied yet.
    pub lag: u64,
    pub size_bytes: u64,
    pub in_use_bytes: u64,
    /// The maximum size of the member's data, in bytes. `None` if there is no maximum.
    pub quota_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    #[default]
    Follower,
    Learner,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        })
    }
}

/// A member's answer to a status request, with the metadata of this answer.
pub type Answer = (MetadataMap, StatusResponse);

/// Gets the list of members from any endpoint, and then asks each member for its state.
///
/// # Errors
/// Fails if no endpoint answers.
pub async fn find(connection: &Connection) -> Result<Cluster, Failure> {
    let client = connection.client().await?;
    let list = member_list(&client).await?;
    Ok(ask_all(connection, &client, list).await)
}

/// Asks each member of `list` for its state, with the login of `client`.
pub async fn ask_all(
    connection: &Connection,
    client: &Client,
    mut list: pb::MemberListResponse,
) -> Cluster {
    let cluster_id = list.header.as_ref().map_or(0, |header| header.cluster_id);
    // The servers sort members by id. Sort by name instead, which is easier for people to read.
    list.members.sort_by(|left, right| left.name.cmp(&right.name));
    let answers = list.members.iter().map(|member| ask_member(connection, client, member));
    let (mut answers, alarms) = join(join_all(answers), alarms(client)).await;
    if answers.iter().any(Result::is_err) {
        ask_endpoints(connection, client, &list.members, &mut answers).await;
    }
    for answer in &mut answers {
        let header = answer.as_ref().ok().and_then(|(_, status)| status.header.as_ref());
        if let Some(id) = header.map(|header| header.cluster_id).filter(|id| *id != cluster_id) {
            *answer = Err(format!("a member of cluster {id:x} answers, not of {cluster_id:x}"));
        }
    }
    let committed = answers.iter().flatten().map(|(_, status)| status.raft_index).max();
    let describe = |(member, answer): (&pb::Member, Result<Answer, String>)| {
        let mut found = Member {
            name: member.name.clone(),
            id: format!("{:x}", member.id),
            peer_urls: member.peer_ur_ls.clone(),
            client_urls: member.client_ur_ls.clone(),
            is_learner: member.is_learner,
            alarms: alarms
                .iter()
                .filter(|alarm| alarm.0 == member.id)
                .map(|alarm| alarm.1.clone())
                .collect(),
            ..Member::default()
        };
        match answer {
            Ok(answer) => {
                found.errors = own_errors(&answer.1);
                found.state = Some(state(member, answer, committed.unwrap_or_default()));
            }
            Err(reason) => found.errors = vec![reason],
        }
        found
    };
    Cluster { cluster_id, members: list.members.iter().zip(answers).map(describe).collect() }
}

/// Says what can keep a cluster from answering. Empty if its members report nothing.
///
/// This function never logs in. A login needs a quorum, and would delay the command's own login.
pub(crate) async fn faults(connection: &Connection) -> Vec<String> {
    let connection = &connection.without_user();
    let members = match find(connection).await {
        Ok(cluster) => cluster.members,
        Err(error) if error.downcast_ref().is_some_and(Error::is_transient) => {
            return vec![format!("no member answers at {}", connection.shown())];
        }
        Err(_) => return faults_of_endpoints(connection).await,
    };
    let silent = members.iter().filter(|member| member.state.is_none());
    let mut faults = Vec::from_iter(
        silent.map(|member| format!("{} does not answer", member.shown_name().escape_debug())),
    );
    if members.iter().flat_map(|member| &member.state).all(|state| state.leader.is_none()) {
        faults.push(NO_LEADER.to_owned());
    }
    faults
}

/// The faults of a cluster that shows its members only to its users.
async fn faults_of_endpoints(connection: &Connection) -> Vec<String> {
    let endpoints = connection.endpoints();
    let answers = join_all(endpoints.iter().map(|url| knows_leader(connection, url))).await;
    let silent = endpoints.iter().zip(&answers).filter(|(_, answer)| answer.is_none());
    let mut faults =
        Vec::from_iter(silent.map(|(url, _)| format!("{} does not answer", without_secrets(url))));
    if answers.contains(&Some(false)) && !answers.contains(&Some(true)) {
        faults.push(NO_LEADER.to_owned());
    }
    faults
}

/// Whether the member at `url` knows a leader. `None` if it does not answer. A member checks the
/// metadata `hasleader` of this call before it asks for a user.
async fn knows_leader(connection: &Connection, url: &str) -> Option<bool> {
    let client = connection.client_of(vec![url.to_owned()], MEMBER_TIMEOUT).await.ok()?;
    let answer = client.ask(AuthStatusRequest {}, |channel, mut request| async move {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        match AuthClient::new(channel).auth_status(request).await {
            Err(status) if status.message() == EtcdError::NoLeader.text() => {
                Ok(Response::new(false))
            }
            answer => answer.map(|_| Response::new(true)),
        }
    });
    match answer.await {
        Ok(knows) => Some(knows),
        Err(error) if error.is_transient() => None,
        Err(_) => Some(true),
    }
}

/// Groups the endpoints that answer by their cluster. Returns the id and the endpoints of each
/// cluster. Only an endpoint that refuses the token of `client` needs another login.
pub async fn clusters<'a>(connection: &'a Connection, client: &Client) -> Vec<(u64, Vec<&'a str>)> {
    let lists = connection.endpoints().iter().map(|url| async move {
        let client = connection.member_client(client, vec![url.clone()]).await.ok()?;
        Some((url, member_list(&client).await.ok()?))
    });
    let mut clusters = BTreeMap::<_, Vec<&str>>::new();
    for (url, list) in join_all(lists).await.into_iter().flatten() {
        // Clusters of one member have equal ids if they were created with the default peer address.
        let sole = match &list.members[..] {
            [sole] => Some((sole.name.clone(), sole.client_ur_ls.clone())),
            _ => None,
        };
        clusters.entry((list.header.unwrap_or_default().cluster_id, sole)).or_default().push(url);
    }
    clusters.into_iter().map(|((id, _), urls)| (id, urls)).collect()
}

/// A member can send this list even if the cluster has no leader. So the commands also work for a
/// cluster that has lost its quorum.
pub async fn member_list(client: &Client) -> Result<pb::MemberListResponse, Error> {
    let ask = |channel, request| async move {
        ClusterClient::new(channel).member_list(stale(request)).await
    };
    client.ask(MemberListRequest { linearizable: false }, ask).await
}

/// Lets a member answer even if it has found no quorum since its start.
fn stale<T>(mut request: tonic::Request<T>) -> tonic::Request<T> {
    request.metadata_mut().insert("conclave-consistency", MetadataValue::from_static("stale"));
    request
}

/// Asks a member for its status, at the URLs that the member advertises.
async fn ask_member(
    connection: &Connection,
    client: &Client,
    member: &pb::Member,
) -> Result<Answer, String> {
    if member.client_ur_ls.is_empty() {
        return Err("has not started yet".to_owned());
    }
    let answer = status(connection, client, member.client_ur_ls.clone()).await?;
    match answer.1.header.as_ref().map(|header| header.member_id) {
        Some(id) if id != member.id => Err(format!(
            "another member, {id:x}, answers at its client URLs: correct its \
             --advertise-client-urls, or use --store instead of the host name of a store"
        )),
        _ => Ok(answer),
    }
}

/// Sends a status request to each endpoint from the command line, to fill in missing `answers`. A
/// member may be reachable at such an endpoint even if its advertised URLs work only inside the
/// cluster's network.
async fn ask_endpoints(
    connection: &Connection,
    client: &Client,
    members: &[pb::Member],
    answers: &mut [Result<Answer, String>],
) {
    let endpoints = connection.endpoints().iter();
    let found = join_all(endpoints.map(|url| status(connection, client, vec![url.clone()]))).await;
    for answer in found.into_iter().flatten() {
        let id = answer.1.header.as_ref().map(|header| header.member_id);
        let at = members.iter().position(|member| Some(member.id) == id);
        if let Some(missing) = at.map(|at| &mut answers[at]).filter(|answer| answer.is_err()) {
            *missing = Ok(answer);
        }
    }
}

async fn status(
    connection: &Connection,
    client: &Client,
    urls: Vec<String>,
) -> Result<Answer, String> {
    let ask = async {
        let member = connection.member_client(client, urls).await?;
        Ok::<_, Failure>(ask_status_with(&member, stale).await?)
    };
    ask.await.map_err(|error| first_cause(&*error))
}

/// Asks for the status of the member that the client is connected to.
///
/// # Errors
/// Fails if the member does not answer.
pub async fn ask_status(client: &Client) -> Result<Answer, Error> {
    ask_status_with(client, |request| request).await
}

async fn ask_status_with(
    client: &Client,
    mark: fn(tonic::Request<StatusRequest>) -> tonic::Request<StatusRequest>,
) -> Result<Answer, Error> {
    let answer = client.ask(StatusRequest {}, |channel, request| async move {
        let response = MaintenanceClient::new(channel).status(mark(request)).await?;
        let metadata = response.metadata().clone();
        Ok::<_, Status>(Response::new((metadata, response.into_inner())))
    });
    answer.await
}

/// The active alarms, each with the id of its member. Empty if the cluster does not answer. For
/// example, an etcd cluster without a leader does not answer this request. The command reports a
/// missing leader separately.
async fn alarms(client: &Client) -> Vec<(u64, String)> {
    let request = AlarmRequest { action: AlarmAction::Get as i32, ..AlarmRequest::default() };
    let client = client.with_timeout(MEMBER_TIMEOUT);
    let answer = client.ask(request, |channel, request| async move {
        MaintenanceClient::new(channel).alarm(request).await
    });
    let alarms = answer.await.map(|answer| answer.alarms).unwrap_or_default();
    alarms
        .into_iter()
        .map(|alarm| (alarm.member_id, alarm.alarm().as_str_name().to_owned()))
        .collect()
}

/// The errors that the member reports, except alarms and "no leader". The command shows those two
/// separately.
fn own_errors(status: &StatusResponse) -> Vec<String> {
    let is_alarm = |text: &str| {
        [AlarmType::Nospace, AlarmType::Corrupt]
            .iter()
            .any(|alarm| text.contains(&format!("alarm:{}", alarm.as_str_name())))
    };
    let errors = status.errors.iter();
    errors.filter(|text| *text != EtcdError::NoLeader.text() && !is_alarm(text)).cloned().collect()
}

fn state(member: &pb::Member, (metadata, status): Answer, committed: u64) -> State {
    let header = |name: &str| metadata.get(name).and_then(|value| value.to_str().ok());
    let unsigned = |value: i64| u64::try_from(value).unwrap_or_default();
    State {
        role: match () {
            () if status.leader == member.id => Role::Leader,
            () if status.is_learner => Role::Learner,
            () => Role::Follower,
        },
        leader: (status.leader != 0).then(|| format!("{:x}", status.leader)),
        term: status.raft_term,
        committed_index: status.raft_index,
        applied_index: status.raft_applied_index,
        lag: committed.saturating_sub(status.raft_applied_index),
        size_bytes: unsigned(status.db_size),
        in_use_bytes: unsigned(status.db_size_in_use),
        quota_bytes: u64::try_from(status.db_size_quota).ok().filter(|quota| *quota > 0),
        version: header(VERSION_HEADER).unwrap_or(&status.version).to_owned(),
        feature_level: header(FEATURE_LEVEL_HEADER).and_then(|level| level.parse().ok()),
        api_version: status.version,
    }
}
