//! Implements `--force-new-cluster`: after a cluster has lost its quorum, a remaining member
//! continues alone, as a cluster of one.
//!
//! The recovery runs before the node starts. During the recovery, the data directory is locked, and
//! other members get no answer.
//!
//! # Steps
//! 1. The identity file records the ids of the new cluster and of the former one. From then on,
//!    this member refuses the members of the former cluster, and tells them that they are removed.
//! 2. The log of the store `default` gets a final configuration that contains only this member
//!    ([`Consensus::force_sole_member`]). All entries before this configuration count as chosen.
//!    The same happens with the logs of all other stores.
//! 3. The identity file records that the recovery is complete. If the operator leaves
//!    `--force-new-cluster` set, later starts ignore this flag.
//!
//! If the node crashes between two steps, the next start continues with step 2, with or without the
//! flag.
//!
//! [`Consensus::force_sole_member`]: conclave_consensus::Consensus::force_sole_member

use std::sync::Arc;

use conclave_config::Config;
use conclave_consensus::{NodeId, Status};
use conclave_datadir::{
    DataDir,
    identity::{self, Bootstrap},
};
use conclave_membership::group::is_sole_member;
use conclave_peers::{network::Network, peering::Peering};
use conclave_store::{
    boot::boot_engine,
    storage::{DATA, NodeStorage},
};

use crate::error::NodeError;

/// Makes this member the only member of a new cluster. The membership stays unchanged if the member
/// has no data or is already alone.
pub(crate) async fn force_new_cluster(
    config: &Config,
    bootstrap: &Bootstrap,
    peering: &Arc<Peering>,
) -> Result<(), NodeError> {
    let mut data_dir = DataDir::open(&config.data_dir, bootstrap, config)?;
    // Test the ports first. If one is in use, the recovery fails before the member leaves its
    // cluster.
    drop(Network::listen(config, bootstrap, peering).await?);
    let storage = NodeStorage::open(bootstrap, &data_dir, None)?;
    let node = NodeId(bootstrap.identity.member_id);
    let data = storage.group(DATA)?;
    if data.has_no_data() {
        tracing::warn!("--force-new-cluster has no effect: this member has no data");
        return Ok(data_dir.record_recovery()?);
    }
    let mut core = boot_engine(config.engine, data.boot(bootstrap)?, config.consensus_settings())?;
    let Status { config: membership, last, .. } = core.status();
    if !is_sole_member(&membership, node) {
        data_dir.leave_cluster(identity::new_incarnation())?;
        conclave_replica::force_sole_member(storage.wal.as_ref(), DATA, core.as_mut(), node)?;
        tracing::warn!(
            last = last.0,
            "--force-new-cluster: this member is a cluster of one now; empty the data directories \
             of all others before they start again"
        );
    }
    drop((core, data));
    conclave_multistore::continue_alone(config, bootstrap, &storage)?;
    Ok(data_dir.record_recovery()?)
}

#[cfg(test)]
mod tests {
    use conclave_config::{
        engine::Engine,
        url::{Url, parse_members},
    };
    use conclave_consensus::{
        Ballot, Effect, Entry, Kind, LogOp, Membership, ProposalId, ReplicaId, Slot,
    };
    use conclave_storage::LogStore as _;

    use super::*;

    /// The configuration of one member of a new cluster with two members.
    fn founder(engine: Engine, data_dir: &std::path::Path) -> (Config, Bootstrap) {
        let config = Config {
            engine,
            name: "m1".to_owned(),
            data_dir: data_dir.to_owned(),
            initial_cluster: parse_members("m1=http://h:1,m2=http://h:2").unwrap(),
            listen_peer_urls: vec![Url::new("127.0.0.1", 0)],
            ..Config::default()
        };
        let bootstrap = identity::bootstrap(&config).unwrap();
        (config, bootstrap)
    }

    fn plain(config: &Config) -> Arc<Peering> {
        Arc::new(Peering::new(config).unwrap())
    }

    /// Writes a vote and these entries to the log, but no checkpoint.
    fn write_log(config: &Config, bootstrap: &Bootstrap, entries: Vec<Entry>) {
        let data_dir = DataDir::open(&config.data_dir, bootstrap, config).unwrap();
        let storage = NodeStorage::open(bootstrap, &data_dir, None).unwrap();
        let mut core = boot_engine(
            config.engine,
            storage.group(DATA).unwrap().boot(bootstrap).unwrap(),
            config.consensus_settings(),
        )
        .unwrap();
        // The test calls `force_sole_member` only to get a vote record, and ignores the other
        // records.
        core.force_sole_member(NodeId(bootstrap.identity.member_id)).unwrap();
        let mut effects = Vec::new();
        core.drain(&mut effects);
        let written = effects.into_iter().flat_map(|effect| match effect {
            Effect::Write { ops } | Effect::Persist { ops, .. } => ops,
            _ => Vec::new(),
        });
        let mut ops: Vec<LogOp> = written.filter(|op| matches!(op, LogOp::Meta(_))).collect();
        assert!(!ops.is_empty(), "there is no promise");
        if !entries.is_empty() {
            ops.push(LogOp::Put(entries.into()));
        }
        storage.wal.append(&[(DATA, ops)]).unwrap();
        storage.wal.sync().unwrap();
    }

    /// The member's initial configuration and the engine's status at the next start.
    fn next_start(config: &Config) -> (Bootstrap, Status) {
        let bootstrap =
            conclave_datadir::stored_bootstrap(&config.data_dir, config).unwrap().unwrap();
        let data_dir = DataDir::open(&config.data_dir, &bootstrap, config).unwrap();
        let storage = NodeStorage::open(&bootstrap, &data_dir, None).unwrap();
        let core = boot_engine(
            config.engine,
            storage.group(DATA).unwrap().boot(&bootstrap).unwrap(),
            config.consensus_settings(),
        )
        .unwrap();
        (bootstrap, core.status())
    }

    #[tokio::test]
    async fn an_interrupted_recovery_is_completed_even_without_a_checkpoint() {
        for engine in Engine::ALL {
            let root = tempfile::tempdir().unwrap();
            let (config, bootstrap) = founder(engine, root.path());
            write_log(&config, &bootstrap, Vec::new());
            DataDir::open(root.path(), &bootstrap, &config).unwrap().leave_cluster(7).unwrap();
            let begun = conclave_datadir::stored_bootstrap(root.path(), &config).unwrap().unwrap();
            force_new_cluster(&config, &begun, &plain(&config)).await.unwrap();
            let (after, status) = next_start(&config);
            assert_eq!((after.identity.cluster_id, status.last), (7, Slot(1)), "{engine}");
            assert!(
                is_sole_member(&status.config, NodeId(bootstrap.identity.member_id)),
                "{engine}"
            );
            assert_eq!(
                status.config.next_replica,
                ReplicaId(3),
                "{engine}: no id is assigned again"
            );
        }
    }

    #[tokio::test]
    async fn an_accepted_but_unchosen_removal_does_not_make_a_member_alone() {
        let root = tempfile::tempdir().unwrap();
        let (config, bootstrap) = founder(Engine::Paxos, root.path());
        let (replica, node) = (ReplicaId(bootstrap.replica), NodeId(bootstrap.identity.member_id));
        let alone = Membership {
            number: 1,
            next_replica: ReplicaId(3),
            ..Membership::of_voters([(replica, node)])
        };
        let accepted = |slot, kind, payload| {
            let ballot = Ballot { config: 0, round: 1, replica };
            Entry { slot: Slot(slot), ballot, kind, id: ProposalId::NONE, payload }
        };
        let entries = vec![
            accepted(1, Kind::Noop, bytes::Bytes::new()),
            accepted(2, Kind::Config, alone.encode()),
        ];
        write_log(&config, &bootstrap, entries);
        force_new_cluster(&config, &bootstrap, &plain(&config)).await.unwrap();
        let (after, status) = next_start(&config);
        assert_ne!(
            after.identity.cluster_id, bootstrap.identity.cluster_id,
            "the flag had no effect"
        );
        assert!(is_sole_member(&status.config, node), "{status:?}");
    }
}
