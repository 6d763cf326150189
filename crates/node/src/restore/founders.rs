//! Chooses the members of a cluster that continues with the data directories of etcd.
//!
//! All members must choose the same list. Their flags are not enough for this, because etcd ignores
//! `--initial-cluster` after the first start: with kubeadm, the first member lists only itself, and
//! the second lists two members. So the list comes from etcd's data. The flags decide only if they
//! give this member another address, and leave out no member.

use std::{collections::BTreeSet, path::Path};

use bytes::Bytes;
use conclave_config::{
    ClusterState, Config, addresses,
    layout::{BESIDE_ETCD, quoted},
    url::{self, Members, Url},
};
use serde::Deserialize;

use super::source::Source;

/// A member, as etcd stores it.
#[derive(Deserialize)]
struct EtcdMember {
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    is_learner: bool,
}

/// The cluster to which a data directory of etcd belongs.
#[derive(Default)]
pub(super) struct EtcdCluster {
    /// The members that vote and have started.
    pub(super) voters: Members,
    /// The name of the directory's member, if it is one of `voters`.
    own: Option<String>,
    /// Whether the directory belongs to a learner.
    pub(super) is_learner: bool,
}

impl EtcdCluster {
    pub(super) fn of(members: &[Bytes], own_id: u64) -> Self {
        let mut cluster = Self::default();
        for member in members.iter().filter_map(|json| serde_json::from_slice(json).ok()) {
            let EtcdMember { id, mut name, peer_urls, is_learner } = member;
            cluster.is_learner |= is_learner && id == own_id;
            let Ok(urls) = Url::parse_list(&peer_urls.join(",")) else { continue };
            if is_learner || name.is_empty() {
                continue;
            }
            // etcd lets several members have the same name.
            if cluster.voters.contains_key(&name) {
                name = format!("{name}-{id:x}");
            }
            if id == own_id {
                cluster.own = Some(name.clone());
            }
            cluster.voters.insert(name, urls);
        }
        cluster
    }
}

/// Returns `config` with the name, the members and the token of the restored cluster.
pub(super) fn choose(config: &Config, source: &Source) -> Config {
    let EtcdCluster { voters, own, .. } = &source.cluster;
    let advertised = &config.initial_advertise_peer_urls;
    // The flags of a member that has joined a cluster do not describe a new cluster.
    let has_joined = config.initial_cluster_state == ClusterState::Existing;
    if config.force_new_cluster || (has_joined && voters.len() == 1) {
        let initial_cluster = Members::from([(config.name.clone(), advertised.clone())]);
        return Config { initial_cluster, quorums: None, ..config.clone() };
    }
    let Some((name, urls)) = own.as_ref().and_then(|own| voters.get_key_value(own)) else {
        return config.clone();
    };
    if places(urls) != places(advertised) && config.initial_cluster.len() >= voters.len() {
        return config.clone();
    }
    Config {
        name: name.clone(),
        initial_advertise_peer_urls: urls.clone(),
        initial_cluster: voters.clone(),
        // etcd does not store its token, but derives the cluster's id from it.
        initial_cluster_token: format!("{:x}", source.origin.cluster_id),
        ..config.clone()
    }
}

fn places(urls: &[Url]) -> BTreeSet<String> {
    urls.iter().map(addresses::normalize).collect()
}

/// Whether this member would start alone only because the restore had no flags for the members. If
/// all members did this, each would become a cluster of its own.
pub(super) fn is_alone_by_mistake(config: &Config, chosen: &Config, source: &Source) -> bool {
    let has_others = config.initial_cluster.len() > 1 || config.discovery_srv.is_some();
    let own = places(&config.initial_advertise_peer_urls);
    let is_named = source.cluster.voters.values().any(|urls| places(urls) == own);
    has_others && chosen.initial_cluster.len() == 1 && !is_named && !config.force_new_cluster
}

/// The advice to restore etcd's data in the data directory of `config` to a new directory, and to
/// start on that directory. `config` is the result of [`choose`].
pub(super) fn restore_advice(config: &Config) -> String {
    let flag = |name: &str, value: &str| format!(" --{name}={}", quoted(value));
    let inside = |name, path: &Path| flag(name, &path.join(BESIDE_ETCD).to_string_lossy());
    let members = config.initial_cluster.iter();
    let members: Vec<_> = members
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    let mut places = inside("data-dir", &config.data_dir);
    let mut flags = [
        flag("name", &config.name),
        flag("initial-advertise-peer-urls", &url::join(&config.initial_advertise_peer_urls)),
        flag("initial-cluster", &members.join(",")),
        flag("initial-cluster-token", &config.initial_cluster_token),
        flag("engine", config.engine.name()),
    ]
    .concat();
    if let Some(sizes) = config.quorums {
        flags += &flag("elect-quorum", &sizes.elect.to_string());
        flags += &flag("commit-quorum", &sizes.commit.to_string());
    }
    if let Some(wal_dir) = &config.wal_dir {
        places += &inside("wal-dir", wal_dir);
        flags += &flag("from-wal-dir", &wal_dir.to_string_lossy());
    }
    let from = quoted(&config.data_dir);
    format!("run `conclave snapshot restore {from}{places}{flags}`, and start with{places}")
}
