//! Starts, runs and stops one node.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_backend::{Backend as _, ServedStore};
use conclave_config::{ClusterState, Config, ConfigError, addresses, url};
use conclave_consensus::NodeId;
use conclave_datadir::{
    DataDir, DataDirError, StoredMember, failed,
    identity::{self, Bootstrap},
};
use conclave_kv::feature;
use conclave_membership::RejoinError;
use conclave_peers::{
    discovery,
    network::{Network, TunnelServer},
    peering::Peering,
};
use conclave_platform::task::spawn_blocking;
use conclave_replica::Fatal;
use conclave_server::{Forwarded, Listeners, Server};
use conclave_store::hash_check;
use conclave_transport::{Stream, TunnelFuture};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use crate::error::NodeError;
use crate::recovery;
use crate::repair;
use crate::restore;
use crate::revocations;
use crate::start::{Running, start};

/// Maximum time to resolve the host names of this member's addresses, as in etcd.
const RESOLVING_LIMIT: Duration = Duration::from_secs(30);

/// Checks that `--initial-cluster` and `--initial-advertise-peer-urls` contain the same addresses
/// for this member. As in etcd, two addresses are the same if they resolve to the same machine.
async fn check_own_addresses(config: &Config) -> Result<(), NodeError> {
    let advertised = &config.initial_advertise_peer_urls;
    let listed = config.initial_cluster.get(&config.name).map_or(&[][..], Vec::as_slice);
    match addresses::resolve_to_same(&addresses::System, listed, advertised, RESOLVING_LIMIT).await
    {
        Ok(true) => Ok(()),
        Ok(false) => Err(ConfigError::AdvertiseMismatch {
            name: config.name.clone(),
            listed: url::join(listed),
            advertised: url::join(advertised),
        }
        .into()),
        Err((host, source)) => Err(ConfigError::Unresolved { host, source }.into()),
    }
}

/// Prepares the restart of a member that has started before.
async fn prepare_restart(
    config: &Config,
    stored: StoredMember,
    peering: &Arc<Peering>,
) -> Result<Bootstrap, NodeError> {
    let ignored = stored.ignored(config);
    if !ignored.is_empty() {
        let flags = ignored.join(", ");
        tracing::warn!(
            flags,
            "ignored flags: after the first start, the data directory determines their values"
        );
    }
    if config.rejoin {
        tracing::info!("the data directory is not empty: --rejoin has no effect if it holds data");
    }
    let must_leave_cluster = stored.must_leave_cluster(config);
    let bootstrap = stored.bootstrap;
    // Fail now if another node already uses this directory. Otherwise `find_duplicate` would
    // wrongly report that the other node runs on a copy of the directory.
    drop(DataDir::open(&config.data_dir, &bootstrap, config)?);
    if let Some(address) = conclave_membership::find_duplicate(&bootstrap, &**peering).await {
        let (path, member) = (config.data_dir.clone(), bootstrap.identity.member_id);
        return Err(DataDirError::RunsElsewhere { path, member, address }.into());
    }
    if !must_leave_cluster {
        if config.force_new_cluster {
            tracing::warn!(
                "--force-new-cluster has no effect, because it has already taken effect; start \
                 once without it to use it again"
            );
        }
        return Ok(bootstrap);
    }
    recovery::force_new_cluster(config, &bootstrap, peering).await?;
    let stored = StoredMember::find(&config.data_dir, config)?;
    Ok(stored.map_or(bootstrap, |stored| stored.bootstrap))
}

/// Returns the error that stops this member after the other members have proved that its data is
/// wrong. `has_rejoin` says whether this member already ran with `--rejoin` when the wrong data was
/// detected.
fn wrong_data(has_rejoin: bool, data_dir: &Path) -> NodeError {
    DataDirError::WrongData { path: data_dir.to_owned(), had_rejoin: has_rejoin }.into()
}

/// Asks the cluster to replace this member by a new replica.
async fn rejoin(config: &Config, peering: &Peering) -> Result<Bootstrap, NodeError> {
    conclave_membership::rejoin(config, peering).await.map_err(|error| match error {
        RejoinError::Join(error) => error.into(),
        refusal @ RejoinError::Endangers(_) => {
            failed("rejoin with", &config.data_dir)(std::io::Error::other(refusal)).into()
        }
    })
}

/// Lets this member rejoin as a new replica, because its data is wrong. The old data is deleted
/// only after the other members have agreed to the replacement.
async fn rebuild(
    config: &Config,
    stored: &StoredMember,
    peering: &Arc<Peering>,
) -> Result<Bootstrap, NodeError> {
    let had_rejoin = stored.was_fenced_with_rejoin();
    if !config.rejoin || had_rejoin {
        return Err(wrong_data(had_rejoin, &config.data_dir));
    }
    let data_dir = DataDir::claim(&config.data_dir)?;
    // Bind the ports briefly as a test. If a port is in use, fail now, before the cluster is
    // changed.
    drop(Network::listen(config, &stored.bootstrap, peering).await?);
    let mut config = config.clone();
    if config.initial_cluster.len() < 2 {
        // Take the list of members from the data directory, because the flags may omit the list
        // after the first start.
        let members = stored.bootstrap.members.iter();
        config.initial_cluster =
            members.map(|peer| (peer.name.clone(), peer.peer_urls.clone())).collect();
    }
    let bootstrap = rejoin(&config, peering).await?;
    tracing::info!("the wrong data of this member is deleted, and it rejoins as a new replica");
    data_dir.clear()?;
    Ok(bootstrap)
}

/// Passes the calls of other members to the server for clients.
#[derive(Debug)]
struct Tunnels(Forwarded);

impl TunnelServer for Tunnels {
    fn serve(&self, stream: Box<dyn Stream>) -> TunnelFuture<'_> {
        Box::pin(self.0.serve(stream))
    }
}

/// A running node. The node stops immediately, as in a crash, if it is dropped without
/// [`shutdown`](Self::shutdown).
pub struct Node {
    server: Server,
    running: Running,
    network: Network,
    data_dir: DataDir,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("backend", &self.running.backend).finish_non_exhaustive()
    }
}

impl Node {
    /// Starts a node. When this function returns, the node accepts connections. The node serves
    /// requests as soon as the cluster has a leader, see [`ready`](Self::ready). Call this function
    /// in a tokio runtime.
    ///
    /// # Errors
    /// The reason why the node could not start. After an error, no part of the node is still
    /// running.
    pub async fn start(config: Config) -> Result<Self, NodeError> {
        config.validate()?;
        let config = discovery::resolve(config).await?;
        let adopting = spawn_blocking(|| restore::adopt(&config).map(|()| config));
        let config = adopting.await.map_err(|error| NodeError::Threads(error.into()))??;
        match Self::begin(&config).await {
            // It is safe to clear the directory, because `begin` returns `Dismissed` only for a
            // member without data. The member lost its disk, and an earlier start without
            // `--rejoin` created this directory.
            Err(NodeError::Dismissed(refusal)) if config.rejoin => {
                tracing::info!(
                    %refusal,
                    "this member has lost its data and rejoins as a new replica"
                );
                DataDir::claim(&config.data_dir)?.clear()?;
                Self::begin(&config).await
            }
            Err(error) if repair::damage(&error).is_some() => {
                tracing::error!(%error, "this member must replace its state of the store default");
                Box::pin(repair::replace_state(&config)).await?;
                Self::begin(&config).await.map_err(repair::with_remedy)
            }
            outcome => outcome,
        }
    }

    async fn begin(config: &Config) -> Result<Self, NodeError> {
        let stored = StoredMember::find(&config.data_dir, config)?;
        // Bind the ports before creating the data directory. If binding fails, the operator may
        // need to correct some flags. But after the directory is created, the node ignores changes
        // to those flags.
        let listeners = Listeners::bind(config)?;
        let peering = Arc::new(Peering::new(config)?);
        if stored.is_none() {
            check_own_addresses(config).await?;
        }
        let bootstrap = match stored {
            Some(stored) if stored.must_rebuild(config) => {
                rebuild(config, &stored, &peering).await?
            }
            Some(stored) => prepare_restart(config, stored, &peering).await?,
            None if config.rejoin => {
                // Check the ports and the directory before `rejoin` changes the cluster's
                // membership.
                let founding = identity::bootstrap(config)?;
                drop(Network::listen(config, &founding, &peering).await?);
                DataDir::check_new_member(config)?;
                rejoin(config, &peering).await?
            }
            None if config.initial_cluster_state == ClusterState::Existing => {
                conclave_membership::find_cluster(config, &*peering).await?
            }
            None => identity::bootstrap(config)?,
        };
        let network = Network::listen(config, &bootstrap, &peering).await?;
        let mut data_dir = DataDir::open(&config.data_dir, &bootstrap, config)?;
        listeners.keep_certificate()?;
        let running = start(config, &bootstrap, &mut data_dir, &network, feature::LEVEL).await;
        if running.is_err() {
            // This frees the ports for a repair, or for a start under a new id.
            network.transport.shutdown().await;
        }
        let mut running = running?;
        let following =
            revocations::follow(Arc::clone(&running.stores), Arc::clone(&peering.revoked));
        running.tasks.push(running.shell.handle().spawn_vital("revocations", following));
        let backend = Arc::clone(&running.backend) as Arc<dyn ServedStore>;
        let stores = Arc::clone(&running.stores) as _;
        let server = Server::serve_stores(listeners, config, backend, stores);
        peering.exclude(server.store_authorities());
        server.report_peer_certificates(peering.with_files(config));
        network.serve_forwarded(Arc::new(Tunnels(server.forwarded())));
        Ok(Self { server, running, network, data_dir })
    }

    /// For the tests of this crate.
    #[doc(hidden)]
    pub fn stores(&self) -> &Arc<conclave_multistore::NodeStores> {
        &self.running.stores
    }

    /// The address of the first listener for clients.
    #[must_use]
    pub fn client_addr(&self) -> SocketAddr {
        self.server.client_addr()
    }

    /// Waits until the node can serve requests and the leader knows that this node has started.
    /// Does not return while the cluster has no quorum.
    pub async fn ready(&self) {
        // The group has started, so the members are known.
        if let Some(members) = self.running.admission.members() {
            members.wait_until_ready().await;
        }
    }

    /// Waits until the node must halt, for example because its disk failed. Returns the reason. If
    /// a state is damaged, the next [`start`](Self::start) tries to repair it.
    pub async fn halted(&self) -> NodeError {
        self.halted_with_repairs_from(Instant::now()).await
    }

    /// Before `from`, damage halts the node only if the node cannot go on.
    pub(crate) async fn halted_with_repairs_from(&self, from: Instant) -> NodeError {
        let repair = async {
            sleep_until(from).await;
            self.running.stores.restart_for_repair().await
        };
        let group = &self.running.backend.store.group;
        let own = NodeId(self.running.backend.identity().member_id);
        let has_rejoin = self.running.backend.node().config.rejoin;
        tokio::select! {
            fatal = group.handle.failed() => fatal.into(),
            () = self.network.transport.panicked() => Fatal::Panicked("transport").into(),
            damage = repair => damage.into(),
            refusal = self.running.admission.dismissed() => NodeError::Dismissed(refusal),
            () = hash_check::fenced(group, own) => {
                if let Err(error) = self.data_dir.fence(has_rejoin) {
                    // Halt the node even if it cannot record that its data is wrong. At the next
                    // start, the alarm in the replicated state still shows that the data is wrong.
                    tracing::error!(%error, "cannot record that the data is wrong");
                }
                wrong_data(has_rejoin, self.data_dir.path())
            }
        }
    }

    /// Damage that this node has found, and that its next start tries to repair.
    pub(crate) fn damage(&self) -> Option<Fatal> {
        let found = self.running.backend.node().storage.damage.found.borrow();
        let (group, source) = found.first_key_value()?;
        Some(Fatal::State { group: *group, source: source.clone() })
    }

    /// Stops the node cleanly. If the node leads and another member can take over, the node
    /// transfers leadership. Then the node waits for the requests in progress, and syncs its data.
    pub async fn shutdown(self) {
        self.running.stores.hand_over().await;
        self.running.tasks.iter().for_each(JoinHandle::abort);
        self.server.shutdown().await;
        self.running.stop(&self.network).await;
    }
}

#[cfg(test)]
mod tests {
    use conclave_config::url::{Url, parse_members};

    use super::*;

    #[testbed::test]
    async fn a_log_directory_in_use_is_refused_before_the_cluster_replaces_a_member() {
        let root = tempfile::tempdir().unwrap();
        let wal_dir = root.path().join("log");
        std::fs::create_dir(&wal_dir).unwrap();
        std::fs::write(wal_dir.join("00000001.wal"), "").unwrap();
        // The other member accepts connections but never answers.
        let other = testbed::listen(0);
        let members =
            format!("default=http://127.0.0.1:1,other=http://{}", other.local_addr().unwrap());
        let config = Config {
            data_dir: root.path().join("data"),
            wal_dir: Some(wal_dir),
            rejoin: true,
            initial_cluster: parse_members(&members).unwrap(),
            initial_advertise_peer_urls: vec![Url::new("127.0.0.1", 1)],
            listen_client_urls: vec![Url::new("127.0.0.1", 0)],
            listen_peer_urls: vec![Url::new("127.0.0.1", 0)],
            heartbeat_interval: Duration::from_millis(10),
            election_timeout: Duration::from_millis(100),
            ..Config::default()
        };
        let refused = Node::start(config).await.unwrap_err();
        assert!(refused.to_string().contains("give an empty --wal-dir"), "{refused}");

        assert!(
            futures::FutureExt::now_or_never(other.accept()).is_none(),
            "the other member was asked"
        );
    }
}
