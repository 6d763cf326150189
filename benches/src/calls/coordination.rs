//! The rows of leases, locks and elections.

use anyhow::Result;
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest,
};
use conclave_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, ProclaimRequest, ResignRequest,
};
use conclave_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

use super::site::Site;

const GRANT: LeaseGrantRequest = LeaseGrantRequest { ttl: 600, id: 0 };

async fn grant(site: &Site) -> Result<i64> {
    Ok(site.time::<LeaseGrantResponse>(("Lease/LeaseGrant", ""), &GRANT).await?.id)
}

pub(super) async fn leases(site: &Site) -> Result<()> {
    let put = |key: String, lease| PutRequest { key: key.into(), lease, ..PutRequest::default() };
    for _ in site.rounds() {
        let id = grant(site).await?;
        site.time::<()>(("KV/Put", "lease"), &put("/leased".to_owned(), id)).await?;
        site.time::<()>(("Lease/LeaseRevoke", "one key"), &LeaseRevokeRequest { id }).await?;
    }
    let id = grant(site).await?;
    for index in 0..100 {
        site.caller.call::<()>("KV/Put", &put(format!("/leased/{index}"), id)).await?;
    }
    for (options, keys) in [("", false), ("100 keys", true)] {
        let row = ("Lease/LeaseTimeToLive", options);
        site.repeat(row, |_| LeaseTimeToLiveRequest { id, keys }).await?;
    }
    let (method, renewal) = ("Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id });
    site.repeat_opening((method, "a new stream"), &renewal).await?;
    if !site.caller.is_json() {
        let renewal = site.caller.prepare(method, &renewal)?;
        let mut stream = site.caller.open(&renewal).await?;
        stream.next().await?;
        for _ in site.rounds() {
            stream.send(&renewal)?;
            site.timed((method, "an open stream"), stream.next()).await?;
        }
    }
    for _ in 1..site.scaled(1_000) {
        grant(site).await?;
    }
    site.repeat(("Lease/LeaseLeases", "1,000 leases"), |_| ()).await
}

pub(super) async fn locks(site: &Site) -> Result<()> {
    let lease = grant(site).await?;
    for _ in site.rounds() {
        let lock = LockRequest { name: "lock".into(), lease };
        let held: LockResponse = site.time(("Lock/Lock", ""), &lock).await?;
        site.time::<()>(("Lock/Unlock", ""), &UnlockRequest { key: held.key }).await?;
    }
    let campaign = CampaignRequest { name: "election".into(), lease, value: "first".into() };
    for _ in site.rounds() {
        let CampaignResponse { leader, .. } =
            site.time(("Election/Campaign", ""), &campaign).await?;
        let proclaim = ProclaimRequest { leader: leader.clone(), value: "second".into() };
        site.time::<()>(("Election/Proclaim", ""), &proclaim).await?;
        site.time::<()>(("Election/Resign", ""), &ResignRequest { leader }).await?;
    }
    site.caller.call::<()>("Election/Campaign", &campaign).await?;
    let leader = LeaderRequest { name: campaign.name };
    site.repeat(("Election/Leader", ""), |_| leader.clone()).await?;
    site.repeat_opening(("Election/Observe", "the first answer"), &leader).await
}
