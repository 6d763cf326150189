//! Asks the cluster which stores a plan for nodes or a change of stores would harm, and removes
//! members with that check.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::planned_change::Change;
use conclave_api::conclave::v1::room_client::RoomClient;
use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_catalog::safety::sentence;
use conclave_client::{Client, Error, EtcdError};
use conclave_config::flags::items;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{
    Failure,
    arguments::{Arguments, Flag},
    connection::Connection,
    nodes,
    output::notice,
    progress::Progress,
    store::calls::{explained, is_older},
    store::observe::is_denied,
};

/// The override of each command that can harm a store.
pub const GIVE_UP: Flag = Flag::new(
    "give-up",
    "STORE,...",
    "Go on although the command harms these stores. The refusal names them.",
);

/// A member needs some seconds for the check if another one hangs, and then for the removal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A removal fails if no replica has left the member for this long. Its repetition goes on.
const PATIENCE: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_secs(1);

/// The words of [`GIVE_UP`].
pub fn given_up(arguments: &Arguments) -> Vec<String> {
    items(arguments.text(GIVE_UP.name).unwrap_or_default()).map(str::to_owned).collect()
}

/// The flag that gives these stores up.
pub fn override_for<'a>(dangers: impl IntoIterator<Item = &'a pb::Danger>) -> String {
    let mut words = Vec::from_iter(dangers.into_iter().map(|danger| &*danger.word));
    words.dedup();
    format!("--{}={}", GIVE_UP.name, words.join(","))
}

async fn client(connection: &Connection) -> Result<Client, Failure> {
    connection.client_of(connection.endpoints().to_vec(), REQUEST_TIMEOUT).await
}

/// The stores that `stop`, `drain` or `remove` would endanger.
pub async fn check(
    connection: &Connection,
    plan: &str,
    nodes: &[String],
) -> Result<Vec<pb::Danger>, Failure> {
    let mut request = pb::CheckRequest::default();
    request.plan = plan.to_owned();
    request.nodes = nodes.to_vec();
    let check = |way, request| async move { RoomClient::new(way).check(request).await };
    Ok(client(connection).await?.ask(request, check).await.map_err(explained)?.stores)
}

/// Asks what some changes of stores or of access would do. A member that is down or too old causes
/// only a warning, so that an operator can work during an outage and during an upgrade.
pub async fn harms(
    client: &Client,
    changes: impl IntoIterator<Item = Change>,
    is_from_file: bool,
) -> Result<pb::Harms, Failure> {
    let mut request = pb::CheckChangesRequest::default();
    request.is_from_file = is_from_file;
    for change in changes {
        request.changes.push_mut(pb::PlannedChange::default()).change = Some(change);
    }
    let check = |way, request| async move {
        TenantsClient::new(way).max_decoding_message_size(usize::MAX).check(request).await
    };
    let harms = match client.ask(request, check).await {
        Err(error) if is_older(&error) => {
            notice("the member is too old to check whether this harms a client: upgrade it");
            return Ok(pb::Harms::default());
        }
        // The member refuses the change too, and its audit then names that change.
        Err(error) if is_denied(&error) && !is_from_file => return Ok(pb::Harms::default()),
        answer => answer?,
    };
    if !harms.silent_members.is_empty() {
        let silent = harms.silent_members.join(", ");
        notice(&format!(
            "the clients of {silent} are not checked: such a member is down or too old"
        ));
    }
    Ok(harms)
}

/// Refuses a change unless the operator has given up all stores that it would harm.
pub async fn permit(client: &Client, arguments: &Arguments, change: Change) -> Result<(), Failure> {
    accept(harms(client, [change], false).await?, arguments)
}

/// Like [`permit`], with the answer of [`harms`].
pub fn accept(harms: pb::Harms, arguments: &Arguments) -> Result<(), Failure> {
    let given_up = given_up(arguments);
    let flag = override_for(&harms.stores);
    let mut dangers = harms.stores;
    dangers.retain(|danger| !given_up.contains(&danger.word));
    if dangers.is_empty() {
        return Ok(());
    }
    let remedies = BTreeSet::from_iter(dangers.iter().map(|danger| &*danger.remedy));
    let remedies = Vec::from_iter(remedies).join("; ");
    let why = sentence(&dangers);
    Err(format!("nothing has changed, because {why}: {remedies}, or add {flag}").into())
}

/// Refuses a removal unless the operator has given up all endangered stores.
pub fn permit_removal(dangers: &[pb::Danger], given_up: &[String]) -> Result<(), Failure> {
    if dangers.iter().all(|danger| given_up.contains(&danger.word)) {
        return Ok(());
    }
    Err(format!(
        "the node stays, because {}: first start or repair the other members, or add {}",
        sentence(dangers),
        override_for(dangers)
    )
    .into())
}

/// Removes a member. The cluster first moves the replicas of a running member, and lets requests
/// time out meanwhile.
pub async fn remove(connection: &Connection, id: u64, given_up: &[String]) -> Result<(), Failure> {
    let progress = Progress::begin("removing the member");
    let mut request = pb::RemoveNodeRequest::default();
    request.node = format!("{id:x}");
    request.give_up = given_up.to_vec();
    let remove = |way, request| async move { RoomClient::new(way).remove(request).await };
    let mut fewest = u32::MAX;
    let mut moved_at = Instant::now();
    loop {
        let error = match client(connection).await?.ask_once(request.clone(), remove).await {
            Ok(refused) => return permit_removal(&refused.stores, given_up),
            // An earlier attempt has removed the member.
            Err(
                Error::Refused(EtcdError::MemberNotFound)
                | Error::Answered { code: Code::NotFound, .. },
            ) => return Ok(()),
            Err(error) if is_older(&error) => return Err(explained(error)),
            Err(error) => error,
        };
        let may_pass = error.is_transient() || matches!(error, Error::OutcomeUnknown { .. });
        let has_too_few = EtcdError::from_text(&error.reason()) == Some(EtcdError::Unhealthy);
        if !may_pass || has_too_few || moved_at.elapsed() > PATIENCE {
            let why = error.reason();
            return Err(format!("the removal has not ended: {why}; see `conclave status`").into());
        }
        let found =
            nodes::survey(&connection.client().await?, None).await?.list.unwrap_or_default();
        let left = found.nodes.iter().find(|node| node.id == id).map_or(0, |node| node.replicas);
        if left < fewest {
            fewest = left;
            moved_at = Instant::now();
        }
        progress.set(&format!("replicas that must still leave the member: {left}"));
        sleep(PAUSE).await;
    }
}
