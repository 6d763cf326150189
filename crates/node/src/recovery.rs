//! Implements `--force-new-cluster`: after a cluster has lost its quorum, a remaining member
//! continues alone, as a cluster of one.
//!
//! The recovery runs before the node starts. During the recovery, the data directory is locked, and
//! other members get no answer.
//!
//! # Steps
//! 1. The member finds the newest replica of each store, in its own directory and in those of
//!    `--rescue-from`. It refuses to go on if a store would be lost ([`ForcedStart`]).
//! 2. The identity file records the ids of the new cluster and of the former one. From then on,
//!    this member refuses the members of the former cluster, and tells them that they are removed.
//! 3. The log of each store gets a final configuration that contains only this member
//!    ([`Consensus::force_sole_member`]). All entries before this configuration count as chosen.
//! 4. The identity file records that the recovery is complete. If the operator leaves
//!    `--force-new-cluster` set, later starts ignore this flag.
//!
//! If the node crashes after step 2, the next start repeats the steps, with or without the flag.
//!
//! [`Consensus::force_sole_member`]: conclave_consensus::Consensus::force_sole_member

use std::{fs, io, path::Path, sync::Arc};

use conclave_config::Config;
use conclave_datadir::{
    DataDir, failed,
    identity::{self, Bootstrap},
    log_dir,
};
use conclave_membership::has_no_data;
use conclave_multistore::{ForcedStart, ForcedStartError, Survivor};
use conclave_peers::{network::Network, peering::Peering};
use conclave_storage::{LogStore as _, LsmEngine, LsmOptions};
use conclave_store::storage::DATA;

use crate::{error::NodeError, start::until_released};

/// The subdirectory of the data directory through which the stores of other survivors pass.
const SCRATCH: &str = "interrupted-rescue";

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
    let own = Survivor::open(bootstrap.clone(), &data_dir, config.engine)?;
    let in_use = own.storage.in_use();
    let outcome = continue_alone(config, bootstrap, &mut data_dir, own);
    until_released(in_use).await;
    outcome?;
    Ok(data_dir.record_recovery()?)
}

fn continue_alone(
    config: &Config,
    bootstrap: &Bootstrap,
    data_dir: &mut DataDir,
    own: Survivor,
) -> Result<(), NodeError> {
    let refusal =
        |why: String| failed("continue alone with", &config.data_dir)(io::Error::other(why));
    if has_no_data(&own.storage.wal.state(DATA)) {
        if !config.rescue_from.is_empty() {
            return Err(refusal("it has no data: choose another member".to_owned()).into());
        }
        tracing::warn!("--force-new-cluster has no effect: this member has no data");
        return Ok(());
    }
    let (mut survivors, mut others) = (vec![own], Vec::new());
    for path in &config.rescue_from {
        let (other, survivor) = open_other(path, data_dir, bootstrap)?;
        others.push(other);
        survivors.push(survivor);
    }
    let path = data_dir.path().join(SCRATCH);
    let scratch = LsmEngine::open(&path, &LsmOptions::default())?;
    let prepared = ForcedStart::prepare(&survivors, &config.give_up_stores, &scratch);
    drop(scratch);
    fs::remove_dir_all(&path).map_err(failed("remove", &path))?;
    let start = prepared.map_err(|error| match error {
        ForcedStartError::Open(error) => NodeError::from(error),
        lacks @ ForcedStartError::Lacks { .. } => refusal(lacks.to_string()).into(),
    })?;

    // The data of another survivor can use features that this member has not learned of.
    let level = data_dir.required_level().expect("the directory is open");
    for other in others.iter().filter_map(DataDir::required_level) {
        level.raise(other.get())?;
    }
    if start.leaves_cluster {
        data_dir.leave_cluster(identity::new_incarnation())?;
        tracing::warn!("--force-new-cluster: this member is a cluster of one now");
    }
    Ok(start.complete(&survivors[0])?)
}

/// Opens a directory of `--rescue-from`.
fn open_other(
    path: &Path,
    own_dir: &DataDir,
    own: &Bootstrap,
) -> Result<(DataDir, Survivor), NodeError> {
    let refusal = |why: &str| Err(failed("rescue stores from", path)(io::Error::other(why)).into());
    let is_same = |one: &Path, other: &Path| log_dir::absolute(one) == log_dir::absolute(other);
    if is_same(path, own_dir.path()) {
        return refusal("it belongs to this member: name only the other members");
    }
    let (data_dir, bootstrap, engine) = DataDir::open_stopped(path)?;
    let cluster = own_dir.leaves_cluster().unwrap_or(own.identity.cluster_id);
    if bootstrap.identity.cluster_id != cluster {
        return refusal("it belongs to another cluster, or was started with --force-new-cluster");
    }
    if is_same(&data_dir.log_dir(), &own_dir.log_dir()) {
        return refusal("its log is missing: copy that member's --wal-dir into it, as `log`");
    }
    let survivor = Survivor::open(bootstrap, &data_dir, engine)?;
    Ok((data_dir, survivor))
}

#[cfg(test)]
mod tests {
    use conclave_config::{
        engine::Engine,
        url::{Url, parse_members},
    };
    use conclave_consensus::{
        Ballot, Effect, Entry, Kind, LogOp, Membership, NodeId, ProposalId, ReplicaId, Slot, Status,
    };
    use conclave_membership::group::is_sole_member;
    use conclave_store::{boot::boot_engine, storage::NodeStorage};

    use super::*;

    /// The configuration of one member of a new cluster with two members.
    fn founder(engine: Engine, data_dir: &Path) -> (Config, Bootstrap) {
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
