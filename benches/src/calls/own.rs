//! The rows of Conclave's own services, which etcd lacks.

use anyhow::{Context as _, Result};
use conclave_api::conclave::v1::{
    CheckRequest, CreateRequest, CreateTenantRequest, HistoryRequest, KeysRequest, NodeSettings,
    Part, RemoveNodeRequest, SetNodeRequest, SetRequest, SetTenantRequest, ShowRequest, TxnRequest,
};
use conclave_api::etcdserverpb::{MemberAddRequest, MemberAddResponse, PutRequest};
use xtask::server::Ports;

use super::data::{folder, op};
use super::site::{Site, member_id};

/// The calls that a tenant makes.
pub(super) async fn use_store(site: &Site) -> Result<()> {
    for name in ["Console/Caller", "Console/Leases", "Console/Locks", "Console/Watches"] {
        site.repeat((name, ""), |_| ()).await?;
    }
    let keys = |round| KeysRequest { prefix: folder(round).into(), ..KeysRequest::default() };
    site.repeat(("Console/Keys", ""), keys).await?;
    let history = |round| HistoryRequest { key: site.data.any_key(round), ..<_>::default() };
    site.repeat(("Console/History", ""), history).await?;
    let put = op(PutRequest { key: "/across".into(), ..PutRequest::default() });
    let part = |it: &str| Part { store: it.into(), success: vec![put.clone()], ..<_>::default() };
    let across = TxnRequest { parts: vec![part(""), part("default")] };
    site.repeat(("Transactions/Txn", "a put in two stores"), |_| across.clone()).await
}

/// The calls that an administrator makes.
pub(super) async fn administer(site: &Site) -> Result<()> {
    let default = &site.caller.other(site.node, None).await?;
    let node = format!("{:x}", member_id(default).await?);
    let unchanged = SetNodeRequest { node: node.clone(), weight: Some(1_000), ..<_>::default() };
    let (mut settings, mut check) = (NodeSettings::default(), CheckRequest::default());
    settings.node = Some(unchanged.clone());
    (check.plan, check.nodes) = ("stop".into(), vec![node]);
    for _ in site.rounds() {
        for name in [
            "Console/Now",
            "Console/Series",
            "Console/Busy",
            "Console/Placement",
            "Console/Fleet",
            "Console/Report",
            "Nodes/List",
            "Nodes/SetMoves",
            "Stores/List",
            "Stores/SetDomain",
            "Tenants/List",
            "Tenants/SetCluster",
            "Tenants/Check",
            "Transactions/List",
            "Archive/Upload",
            "Following/Position",
            "Room/Survey",
        ] {
            site.time_at::<()>(default, (name, ""), &()).await?;
        }
        site.time_at::<()>(default, ("Nodes/Set", ""), &unchanged).await?;
        site.time_at::<()>(default, ("Nodes/Preview", ""), &unchanged).await?;
        site.time_at::<()>(default, ("Room/SetNode", ""), &settings).await?;
        site.time_at::<()>(default, ("Room/Check", "stop"), &check).await?;
    }
    for round in site.rounds() {
        let [first, second] = ["first", "second"].map(|it| format!("{it}-{round}"));
        let create = |name: &String| CreateRequest { name: name.clone(), ..<_>::default() };
        site.time_at::<()>(default, ("Stores/Create", ""), &create(&first)).await?;
        let mut tenant = CreateTenantRequest::default();
        tenant.store = Some(create(&second));
        site.time_at::<()>(default, ("Tenants/Create", ""), &tenant).await?;
        let set = |name| SetRequest { name, quota_bytes: Some(1 << 30), ..SetRequest::default() };
        site.time_at::<()>(default, ("Stores/Set", ""), &set(first.clone())).await?;
        let mut tenant = SetTenantRequest::default();
        tenant.store = Some(set(second));
        site.time_at::<()>(default, ("Tenants/Set", ""), &tenant).await?;
        // All these requests have the name as their first field.
        let named = ShowRequest { name: first };
        for name in
            ["Stores/Show", "Stores/Delete", "Stores/Undelete", "Stores/Delete", "Stores/Purge"]
        {
            site.time_at::<()>(default, (name, ""), &named).await?;
        }
    }
    let peer_ur_ls = vec![site.running.cluster.url(Ports::free(1)[0].peer)];
    let add = MemberAddRequest { peer_ur_ls, is_learner: true };
    let added: MemberAddResponse = default.call("Cluster/MemberAdd", &add).await?;
    let mut remove = RemoveNodeRequest::default();
    remove.node = format!("{:x}", added.member.context("an answer without a member")?.id);
    site.time_at(default, ("Room/Remove", "learner"), &remove).await
}
