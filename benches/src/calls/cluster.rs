//! The rows of the services `Maintenance`, `Cluster` and `Health`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{
    DowngradeRequest, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, StatusResponse,
};
use prost::Message;
use xtask::server::Ports;

use super::caller::Caller;
use super::site::{Row, Site, member_id};
use crate::subject::NODES;

/// A cluster refuses changes for some seconds after a member has joined.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The calls that describe the member and its data.
pub(super) async fn check(site: &Site) -> Result<()> {
    for name in [
        "Maintenance/Status",
        "Maintenance/Alarm",
        "Maintenance/Hash",
        "Maintenance/HashKV",
        "Maintenance/Snapshot",
    ] {
        site.repeat((name, ""), |_| ()).await?;
    }
    Ok(())
}

/// Times the first attempt that succeeds.
async fn insist<A: Message + Default>(
    site: &Site,
    caller: &Caller,
    row: Row,
    request: &impl Message,
) -> Result<A> {
    let began = Instant::now();
    loop {
        match site.time_at(caller, row, request).await {
            Err(_) if began.elapsed() < CHANGE_WAIT_MAX => {}
            outcome => return outcome,
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

pub(super) async fn change(site: &mut Site) -> Result<()> {
    for (options, linearizable) in [("", false), ("linearizable", true)] {
        site.repeat(("Cluster/MemberList", options), |_| MemberListRequest { linearizable })
            .await?;
    }
    if !site.caller.is_json() {
        site.repeat(("Health/Check", ""), |_| ()).await?;
        site.repeat_opening(("Health/Watch", "the first answer"), &()).await?;
    }
    move_leader(site).await?;

    let default = site.caller.other(site.node, None).await?;
    let downgrade = DowngradeRequest { version: "1.0".into(), ..DowngradeRequest::default() };
    let downgrade = default.prepare("Maintenance/Downgrade", &downgrade)?;
    for _ in site.rounds() {
        let refusal = async { default.finish(&downgrade).await.err().context("it is accepted") };
        site.timed(("Maintenance/Downgrade", "a refusal"), refusal).await?;
    }
    // The last learner starts, and becomes a voter.
    let ports = Ports::free(1)[0];
    let peer_ur_ls = vec![site.running.cluster.url(ports.peer)];
    let add = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: true };
    let mut id = 0;
    for round in 0..=site.scaled(10) {
        if round > 0 {
            let row = ("Cluster/MemberRemove", "learner");
            insist::<()>(site, &default, row, &MemberRemoveRequest { id }).await?;
        }
        let added: MemberAddResponse =
            insist(site, &default, ("Cluster/MemberAdd", "learner"), &add).await?;
        id = added.member.context("an answer without a member")?.id;
        let update = MemberUpdateRequest { id, peer_ur_ls: peer_ur_ls.clone() };
        site.time_at::<()>(&default, ("Cluster/MemberUpdate", ""), &update).await?;
    }
    site.running.cluster.start_joining(ports)?;
    // Until the learner has caught up, etcd refuses the call, and Conclave lets it wait.
    site.settle().await;
    insist(site, &default, ("Cluster/MemberPromote", ""), &MemberPromoteRequest { id }).await
}

async fn move_leader(site: &Site) -> Result<()> {
    let mut members = Vec::new();
    for node in 0..NODES {
        let id = member_id(&site.caller.other(node, None).await?).await?;
        members.push((id, site.caller.other(node, site.store).await?));
    }
    let mut leader = site.caller.call::<StatusResponse>("Maintenance/Status", &()).await?.leader;
    for _ in site.rounds().take(10) {
        let at = members.iter().position(|(id, _)| *id == leader).context("no member leads")?;
        let (target_id, next) = &members[(at + 1) % NODES];
        let request = MoveLeaderRequest { target_id: *target_id };
        site.time_at::<()>(&members[at].1, ("Maintenance/MoveLeader", ""), &request).await?;
        leader = next.call::<StatusResponse>("Maintenance/Status", &()).await?.leader;
        ensure!(leader == *target_id, "the leadership has not moved");
    }
    Ok(())
}
