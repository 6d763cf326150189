//! Prepares the first start of a member that joins a running cluster.

use std::collections::BTreeSet;

use conclave_api::errors::EtcdError;
use conclave_config::{
    Config,
    addresses::{self, ResolvedHosts},
    engine::Engine,
    url::{self, Url},
};
use conclave_datadir::identity::{Bootstrap, Identity, Peer, new_incarnation};
use conclave_transport::{About, Connector, Enquiry, HandshakeError, enquire};
use futures::future::join_all;
use prost::Message as _;
use thiserror::Error;
use tokio::time::{Duration, Instant, sleep};

use super::wire::{ClusterInfo, MemberInfo};

/// Maximum time to find a running cluster. This can take several attempts, because some members may
/// not know the new member yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time to wait for one member's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the other members are asked again.
pub(super) const PAUSE: Duration = Duration::from_millis(200);

/// The reasons why a member cannot join a running cluster.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The flags name no other member to ask.
    #[error(
        "--initial-cluster-state=existing joins a running cluster, but --initial-cluster names no \
         other member: list them all, as `etcdctl member add` printed them"
    )]
    Alone,
    /// No member answers.
    #[error(
        "cannot join: none of the members in --initial-cluster answers; the last one said: {0}"
    )]
    Nobody(HandshakeError),
    /// The cluster has no member with this node's peer addresses.
    #[error(
        "cannot join: the running cluster has no member with the peer URLs {0}; add it first, \
         with `etcdctl member add`, or correct --initial-advertise-peer-urls"
    )]
    NotAMember(String),
    /// The cluster uses another engine.
    #[error(
        "cannot join: the running cluster runs on {found}, not on {configured}: give --engine \
         {found}"
    )]
    OtherEngine {
        /// The name of the engine that the cluster uses.
        found: String,
        /// The engine that this node's flags select.
        configured: Engine,
    },
    /// The members in the flags differ from the members of the running cluster.
    #[error(
        "cannot join: error validating peerURLs: --initial-cluster lists {listed}, the running \
         cluster has {found}"
    )]
    Unequal {
        /// The members in the flags.
        listed: String,
        /// The members of the cluster.
        found: String,
    },
    /// The member has lost its disk and wants to rejoin, but the flags name no other member.
    #[error(
        "cannot rejoin: --initial-cluster names no other member; list the running members, or, if \
         there are none, put the disk back, because no other member has the data"
    )]
    NobodyElse,
    /// The member with this node's peer addresses has a different name than this node.
    #[error(
        "cannot rejoin: the member with the peer URLs {urls} is {found:?}, not {configured:?}: \
         correct --name or --initial-advertise-peer-urls"
    )]
    OtherName {
        /// The peer addresses of this node.
        urls: String,
        /// The name of the member that has these addresses.
        found: String,
        /// The name in this node's flags.
        configured: String,
    },
    /// The member to be replaced is still in contact with the leader.
    #[error(
        "cannot rejoin: the member with the peer URLs {0} is running; stop it, or give this one \
         another name and other URLs"
    )]
    Runs(String),
    /// Too few members are running to commit the replacement, or to form a quorum after it.
    #[error(
        "cannot rejoin: too few members are running to replace this one ({0}); start the others, \
         and if their disks are lost too, put one back"
    )]
    TooFew(EtcdError),
}

/// Asks the other members of a running cluster for the member list, and finds this member in it.
/// Waits until half of the other members have answered. After `JOIN_TIMEOUT`, fewer answers are
/// enough.
///
/// # Errors
/// See [`JoinError`]. The function retries for `JOIN_TIMEOUT` before it fails, unless the flags
/// name no other member.
pub async fn find_cluster(
    config: &Config,
    connector: &dyn Connector,
) -> Result<Bootstrap, JoinError> {
    let others = others(config);
    let until = Instant::now() + JOIN_TIMEOUT;
    let mut why = JoinError::Alone;
    let mut hosts = ResolvedHosts::default();
    loop {
        let late = Instant::now() >= until;
        // Do not rely on a single answer. A lagging member may still list a removed member at this
        // node's address.
        match request_cluster_info(&others, connector).await {
            Ok(ClusterAnswer { cluster, about, answered, .. }) => {
                match find_bootstrap(config, &cluster, &about, &mut hosts).await {
                    Ok(bootstrap) if late || 2 * answered + 1 >= config.initial_cluster.len() => {
                        return Ok(bootstrap);
                    }
                    Ok(_) => {}
                    Err(error) => why = error,
                }
            }
            Err(Some(error)) if matches!(why, JoinError::Alone | JoinError::Nobody(_)) => {
                why = JoinError::Nobody(error);
            }
            Err(_) => {}
        }
        if others.is_empty() || late {
            return Err(why);
        }
        sleep(PAUSE).await;
    }
}

/// The peer addresses that the flags list for the other members.
pub(super) fn others(config: &Config) -> Vec<&Url> {
    let others = config.initial_cluster.iter().filter(|(name, _)| **name != config.name);
    others.flat_map(|(_, urls)| urls).collect()
}

/// The answers of the members of a running cluster.
pub(super) struct ClusterAnswer {
    /// The newest of the received descriptions of the cluster.
    pub(super) cluster: ClusterInfo,
    /// Information about the member that sent the newest description.
    pub(super) about: About,
    /// The address of the member that sent the newest description.
    pub(super) address: String,
    /// The number of members that answered.
    pub(super) answered: usize,
}

/// Sends one request for a description of the cluster to each address. If no member answers,
/// returns the last error, or `None` if there was no address.
pub(super) async fn request_cluster_info(
    urls: &[&Url],
    connector: &dyn Connector,
) -> Result<ClusterAnswer, Option<HandshakeError>> {
    let mut newest: Option<ClusterAnswer> = None;
    let mut answered = BTreeSet::new();
    let mut why = None;
    // Ask all members at once, so that the timeouts of silent members do not add up.
    let ask = |address: String| async move {
        (enquire(connector, &address, &Enquiry::default(), ANSWER_TIMEOUT).await, address)
    };
    let asking: Vec<_> = urls.iter().map(|url| ask(url.peer_address())).collect();
    for (answer, address) in join_all(asking).await {
        match answer {
            Ok(about) => {
                let cluster = ClusterInfo::decode(about.about.clone()).unwrap_or_default();
                answered.insert(about.node);
                if newest
                    .as_ref()
                    .is_none_or(|known| known.cluster.next_replica < cluster.next_replica)
                {
                    newest = Some(ClusterAnswer { cluster, about, address, answered: 0 });
                }
            }
            Err(error) => why = Some(error),
        }
    }
    newest.map(|latest| ClusterAnswer { answered: answered.len(), ..latest }).ok_or(why)
}

/// Finds the member of the cluster that has the peer addresses of this node. First compares the
/// addresses without DNS. Resolves host names only if no member matches.
pub(super) async fn find_own_member<'a>(
    config: &Config,
    cluster: &'a ClusterInfo,
    hosts: &mut ResolvedHosts,
) -> Result<&'a MemberInfo, JoinError> {
    let found = if cluster.engine.is_empty() { Engine::Raft.name() } else { &cluster.engine };
    if found != config.engine.name() {
        return Err(JoinError::OtherEngine { found: found.to_owned(), configured: config.engine });
    }
    let own = &config.initial_advertise_peer_urls;
    if let Some(this) = cluster.member_at(own, hosts) {
        return Ok(this);
    }
    resolve_hosts(hosts, own, cluster).await;
    cluster.member_at(own, hosts).ok_or_else(|| JoinError::NotAMember(url::join(own)))
}

/// Resolves the host names in `listed` and in the addresses of the cluster's members. If a name
/// does not resolve, the next call tries it again.
async fn resolve_hosts(hosts: &mut ResolvedHosts, listed: &[Url], cluster: &ClusterInfo) {
    let known: Vec<Url> = cluster.members.iter().flat_map(MemberInfo::urls).collect();
    let names = hosts.unknown(listed.iter().chain(&known));
    if let Err((host, error)) = hosts.look_up(&addresses::System, names).await {
        tracing::warn!(host, %error, "a host name does not resolve");
    }
}

/// Finds this member in a running cluster. The cluster's members must match the flags.
async fn find_bootstrap(
    config: &Config,
    cluster: &ClusterInfo,
    about: &About,
    hosts: &mut ResolvedHosts,
) -> Result<Bootstrap, JoinError> {
    let this = find_own_member(config, cluster, hosts).await?;
    let listed: Vec<Url> = config.initial_cluster.values().flatten().cloned().collect();
    let found: Vec<Url> = cluster.members.iter().flat_map(MemberInfo::urls).collect();
    if !hosts.are_same(&listed, &found) {
        resolve_hosts(hosts, &listed, cluster).await;
        if !hosts.are_same(&listed, &found) {
            return Err(JoinError::Unequal {
                listed: url::join(&listed),
                found: url::join(&found),
            });
        }
    }
    Ok(bootstrap(this, cluster, about, new_incarnation()))
}

/// The initial configuration of a member that joins a running cluster.
pub(super) fn bootstrap(
    this: &MemberInfo,
    cluster: &ClusterInfo,
    about: &About,
    incarnation: u64,
) -> Bootstrap {
    let members = cluster.members.iter().map(|member| Peer {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.urls(),
        replica: member.replica,
    });
    Bootstrap {
        identity: Identity { cluster_id: about.cluster.0, member_id: this.id },
        members: members.collect(),
        founding: false,
        replica: this.replica,
        quorums: cluster.quorums(),
        incarnation,
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::NodeId;
    use conclave_ports::free_port;
    use conclave_transport::{ClusterId, Plain};

    use super::*;
    use crate::testing::FakeMember;

    #[testbed::test]
    async fn a_joining_member_does_not_rely_on_one_lagging_member() {
        let urls = |port| vec![Url::new("127.0.0.1", port)];
        let (own, late, absent) = (free_port(), free_port(), free_port());
        let member = |id, replica, port| {
            let peer_urls = urls(port).iter().map(ToString::to_string).collect();
            MemberInfo { id, replica, peer_urls, name: String::new() }
        };
        // The previous member at this address had the id 7 and was removed.
        let about = |port, this, next_replica| ClusterInfo {
            members: vec![member(1, 1, port), member(2, 2, late), member(3, 3, absent), this],
            next_replica,
            ..ClusterInfo::default()
        };
        let lagging = free_port();
        let lags =
            FakeMember(6, about(lagging, member(7, 4, own), 5)).answer_at(1, 9, lagging).await;
        let knows = FakeMember(6, about(lagging, member(8, 6, own), 7));
        let config = Config {
            name: "n4".to_owned(),
            initial_advertise_peer_urls: urls(own),
            initial_cluster: [("n1", lagging), ("n2", late), ("n3", absent), ("n4", own)]
                .map(|(name, port)| (name.to_owned(), urls(port)))
                .into(),
            ..Config::default()
        };
        let comes = async {
            sleep(Duration::from_millis(300)).await;
            knows.answer_at(2, 9, late).await
        };
        let (found, knew) = tokio::join!(find_cluster(&config, &Plain), comes);
        assert_eq!(found.unwrap().identity.member_id, 8);
        lags.shutdown().await;
        knew.shutdown().await;
    }

    #[testbed::test]
    async fn a_joining_member_may_list_addresses_in_another_spelling_and_order() {
        let urls = |text| Url::parse_list(text).unwrap();
        let config = Config {
            name: "n2".to_owned(),
            initial_advertise_peer_urls: urls("http://localhost:2,http://[::1]:3"),
            initial_cluster: [
                ("n1", "http://127.0.0.1:1"),
                ("n2", "http://[0::1]:3,http://127.0.0.1:2"),
            ]
            .map(|(name, text)| (name.to_owned(), urls(text)))
            .into(),
            ..Config::default()
        };
        let member = |id, text: &str| MemberInfo {
            id,
            replica: id,
            peer_urls: text.split(',').map(str::to_owned).collect(),
            name: String::new(),
        };
        let cluster = ClusterInfo {
            members: vec![
                member(1, "http://LOCALHOST:1/"),
                member(2, "http://127.0.0.1:2,http://[::1]:3"),
            ],
            ..ClusterInfo::default()
        };
        let about = About {
            node: NodeId(1),
            cluster: ClusterId(9),
            incarnation: 0,
            about: bytes::Bytes::new(),
        };
        let found = find_bootstrap(&config, &cluster, &about, &mut ResolvedHosts::default()).await;
        assert_eq!(found.unwrap().identity.member_id, 2);
    }

    #[testbed::test]
    async fn a_joining_member_must_use_the_engine_of_the_cluster() {
        let config = Config { engine: Engine::Paxos, ..Config::default() };
        let own = config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
        let member = MemberInfo { id: 7, replica: 3, peer_urls: own, ..MemberInfo::default() };
        let about = About {
            node: NodeId(1),
            cluster: ClusterId(9),
            incarnation: 0,
            about: bytes::Bytes::new(),
        };
        let join = async |engine: &str| {
            let cluster = ClusterInfo {
                members: vec![member.clone()],
                engine: engine.to_owned(),
                ..ClusterInfo::default()
            };
            find_bootstrap(&config, &cluster, &about, &mut ResolvedHosts::default()).await
        };
        assert_eq!(join("paxos").await.expect("the same engine").identity.member_id, 7);
        for other in ["", "raft"] {
            let told = join(other).await.expect_err("another engine").to_string();
            assert_eq!(
                told,
                "cannot join: the running cluster runs on raft, not on paxos: give --engine raft"
            );
        }
    }
}
