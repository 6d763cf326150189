//! Tests the quota: a full store refuses new data, and accepts new data again after a compaction.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use conclave_api::conclave::v1::{CreateRequest, SetRequest, stores_client::StoresClient};
use conclave_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DefragmentRequest, StatusRequest, StatusResponse,
    alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};
use conclave_client::{Client, EtcdError, Revision};
use conclave_kv::feature::Feature;
use testbed::eventually;
use tokio::time::Instant;

use crate::client::servers::{PATIENCE, Servers};

const QUOTA_BYTES: i64 = 16 << 20;
const VALUE_BYTES: usize = 1 << 20;

pub(crate) fn quota() -> [String; 1] {
    [format!("--quota-backend-bytes={QUOTA_BYTES}")]
}

/// Puts large values until the store is full. Returns the last revision.
pub(crate) async fn fill(client: &Client) -> Result<Revision> {
    let mut last = Revision(0);
    for put in 0..1_000_u32 {
        match client.put("k", vec![put as u8; VALUE_BYTES]).await {
            Ok(revision) => last = revision,
            Err(error) if error.is(EtcdError::NoSpace) => return Ok(last),
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("the store is never full")
}

async fn alarms(
    servers: &Servers,
    server: usize,
    action: AlarmAction,
    of: AlarmMember,
) -> Result<Vec<AlarmMember>> {
    let AlarmMember { member_id, alarm } = of;
    let request = AlarmRequest { action: action.into(), member_id, alarm };
    let answer = MaintenanceClient::new(servers.way(server)?).alarm(request).await?;
    Ok(answer.into_inner().alarms)
}

pub(crate) async fn status(servers: &Servers, server: usize) -> Result<StatusResponse> {
    let mut maintenance = MaintenanceClient::new(servers.way(server)?);
    Ok(maintenance.status(StatusRequest::default()).await?.into_inner())
}

/// The total size of the client's writes is six times the quota. The client often compacts the
/// history. After each compaction, the client stops writing until every member has freed the space.
/// This shows that the members free space without a further command.
#[testbed::test]
#[ignore = "long: heavy load"]
async fn overwriting_with_compactions_never_fills_the_store() -> Result<()> {
    let servers = Servers::with_flags(3, &quota())?;
    let client = servers.client()?;
    for round in 0..8 {
        let mut last = Revision(0);
        for put in 0..12 {
            last = client.put(["a", "b"][put % 2], vec![round; VALUE_BYTES]).await?;
        }
        client.compact(last).await?;
        for server in 0..3 {
            eventually(async || Ok(status(&servers, server).await?.db_size < QUOTA_BYTES / 4))
                .await?;
        }
    }
    Ok(())
}

#[testbed::test]
async fn a_full_store_accepts_data_by_itself_after_a_compaction() -> Result<()> {
    let servers = Servers::with_flags(1, &quota())?;
    let client = servers.client()?;
    client.put("other", "1").await?;
    let last = fill(&client).await?;
    let refused = client.put("small", "1").await.expect_err("the store is full");
    assert!(refused.is(EtcdError::NoSpace), "{refused}");
    ensure!(client.delete("other").await?, "a full store takes deletions");
    client.compact(last).await?;
    eventually(async || match client.put("small", "1").await {
        Ok(_) => Ok(true),
        Err(error) if error.is(EtcdError::NoSpace) => Ok(false),
        Err(error) => Err(error.into()),
    })
    .await?;
    let active = alarms(&servers, 0, AlarmAction::Get, AlarmMember::default()).await?;
    ensure!(active.is_empty(), "{active:?}");
    Ok(())
}

/// A store refuses data only after the leader has raised an alarm. Alarms need a higher feature
/// level, and raising the level needs an answer from every member. A member may be down by the time
/// the store is full, so the level must rise earlier.
#[testbed::test]
async fn a_store_that_was_almost_full_refuses_data_although_a_member_is_down() -> Result<()> {
    let mut servers = Servers::with_flags(3, &quota())?;
    if !servers.is_conclave {
        return Ok(());
    }
    let client = servers.client()?;
    for put in 0..14 {
        client.put("k", vec![put; VALUE_BYTES]).await?;
    }
    until_alarms_are_allowed(&servers).await?;
    let active = alarms(&servers, 0, AlarmAction::Get, AlarmMember::default()).await?;
    ensure!(active.is_empty(), "the store is not full yet: {active:?}");

    servers.cluster.servers_mut()[2].kill()?;
    fill(&client).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: much data"]
async fn the_default_quota_has_an_effect_while_a_follower_is_down() -> Result<()> {
    outgrow_the_default_quota_without(Missing::Follower).await
}

/// The store grows quickly just after an election, while the new leader gets no answer from the old
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: much data"]
async fn the_default_quota_has_an_effect_while_the_old_leader_is_down() -> Result<()> {
    outgrow_the_default_quota_without(Missing::Leader).await
}

/// A store that is almost full can exceed the quota at any time. Another member can become the
/// leader before the current leader checks the store's size again. So every running member must
/// already have recorded that the default quota applies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_record_the_default_quota_when_the_store_is_almost_full() -> Result<()> {
    for is_one_down in [false, true] {
        let mut servers = Servers::with_default_quota(3, QUOTA_BYTES)?;
        if !servers.is_conclave {
            return Ok(());
        }
        let missing = match is_one_down {
            true => Some(kill(&mut servers, Missing::Follower).await?),
            false => None,
        };
        let client = servers.client()?;
        for put in 0..14 {
            client.put("k", vec![put; VALUE_BYTES]).await?;
        }
        for server in (0..3).filter(|&server| Some(server) != missing) {
            let identity = servers.data_dir(server).join("IDENTITY");
            eventually(async || Ok(fs::read_to_string(&identity)?.contains("default_quota")))
                .await?;
        }
    }
    Ok(())
}

/// A store can be exempt from the default quota only if it comes from a version without quotas.
/// Only the store `default` can come from such a version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_store_is_never_exempt_from_the_default_quota() -> Result<()> {
    let servers = Servers::with_default_quota(1, QUOTA_BYTES)?;
    if !servers.is_conclave {
        return Ok(());
    }
    let (mut stores, name) = (StoresClient::new(servers.way(0)?), "large".to_owned());
    let quota_bytes = 4 * QUOTA_BYTES.unsigned_abs();
    let create = CreateRequest { name: name.clone(), quota_bytes, ..CreateRequest::default() };
    stores.create(create).await?;
    let client = servers.client()?.in_store(&name)?;
    for put in 0..20 {
        client.put("k", vec![put; VALUE_BYTES]).await?;
    }
    stores.set(SetRequest { name, quota_bytes: Some(0), ..SetRequest::default() }).await?;
    until_full(&client).await?;
    let names_store = |line: &str| line.contains("reached its quota") && line.contains("large");
    eventually(async || Ok(servers.cluster.servers()[0].log_text().lines().any(names_store))).await
}

/// Waits until the cluster has the feature level of alarms.
async fn until_alarms_are_allowed(servers: &Servers) -> Result<()> {
    eventually(async || {
        let mut maintenance = MaintenanceClient::new(servers.way(0)?);
        let status = maintenance.status(StatusRequest::default()).await?;
        let level = status.metadata().get("conclave-feature-level").context("no level")?;
        Ok(level.to_str()?.parse::<u32>()? >= Feature::Alarms.level())
    })
    .await
}

async fn until_full(client: &Client) -> Result<()> {
    eventually(async || match client.put("small", "1").await {
        Ok(_) => Ok(false),
        Err(error) if error.is(EtcdError::NoSpace) => Ok(true),
        Err(error) => Err(error.into()),
    })
    .await
}

/// The role of the member that a test kills.
#[derive(Clone, Copy, PartialEq)]
enum Missing {
    Leader,
    Follower,
}

/// Kills a member with this role, and returns its number.
async fn kill(servers: &mut Servers, missing: Missing) -> Result<usize> {
    let began = Instant::now();
    loop {
        for server in 0..3 {
            let status = status(servers, server).await?;
            let is_leader = status.header.context("no header")?.member_id == status.leader;
            if is_leader == (missing == Missing::Leader) {
                servers.cluster.servers_mut()[server].kill()?;
                return Ok(server);
            }
        }
        ensure!(began.elapsed() < PATIENCE, "the cluster has no leader");
    }
}

/// A large store from a version without quotas is exempt from the default quota. This function
/// checks that a new store is not mistaken for such an old store:
///
/// 1. One member is down.
/// 2. The store grows until the default quota refuses its data.
/// 3. The other members restart, and the missing member returns. The quota must still apply.
async fn outgrow_the_default_quota_without(missing: Missing) -> Result<()> {
    let mut servers = Servers::with_default_quota(3, QUOTA_BYTES)?;
    if !servers.is_conclave {
        return Ok(());
    }
    until_alarms_are_allowed(&servers).await?;
    let missing = kill(&mut servers, missing).await?;
    let others = || (0..3).filter(|&server| server != missing);
    let client = servers.client()?.with_timeout(PATIENCE);
    for put in 0..28 {
        match client.put("k", vec![put; VALUE_BYTES]).await {
            Err(error) if error.is(EtcdError::NoSpace) => break,
            outcome => drop(outcome?),
        }
    }
    until_full(&client).await?;
    for server in others() {
        servers.cluster.servers_mut()[server].kill()?;
    }
    for server in others() {
        servers.cluster.servers_mut()[server].restart()?;
    }
    client.get("small").await?;
    servers.cluster.servers_mut()[missing].restart()?;
    until_full(&client).await
}

/// Follows the steps that etcd's documentation recommends to operators.
#[testbed::test]
async fn an_operator_makes_room_as_with_etcd() -> Result<()> {
    let servers = Servers::with_flags(1, &quota())?;
    let client = servers.client()?;
    client.put("other", "1").await?;
    let last = fill(&client).await?;
    let active = alarms(&servers, 0, AlarmAction::Get, AlarmMember::default()).await?;
    ensure!(active.len() == 1 && active[0].alarm() == AlarmType::Nospace, "{active:?}");
    let status = status(&servers, 0).await?;
    ensure!(status.db_size_quota == QUOTA_BYTES && status.errors.len() == 1, "{status:?}");
    let refused = client.put("small", "1").await.expect_err("the store is full");
    assert!(refused.is(EtcdError::NoSpace), "{refused}");
    assert!(client.get("k").await?.is_some() && client.delete("other").await?);

    client.compact(last).await?;
    let mut maintenance = MaintenanceClient::new(servers.way(0)?);
    maintenance.defragment(DefragmentRequest::default()).await?;
    for alarm in active {
        alarms(&servers, 0, AlarmAction::Deactivate, alarm).await?;
    }
    client.put("small", "1").await?;
    Ok(())
}
