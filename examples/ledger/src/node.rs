//! Runs replicated groups that share one log, one state engine and one port.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{Consensus, GroupId, Membership, NodeId, ReplicaId, Settings};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{
    GroupSetup, Handle, Prepared, Shell, ShellConfig, begin_epoch, boot_group, boot_time,
};
use conclave_storage::{
    LsmEngine, LsmOptions, Map, MapMachine, MapReader, RealDisk, Wal, WalOptions, open_state,
};
use conclave_transport::{ClusterId, TcpOptions, TcpTransport};
use serde::{Serialize, de::DeserializeOwned};

use crate::Error;

const CLUSTER: ClusterId = ClusterId(1);
/// This number is low, so that even a short run has checkpoints and snapshots.
const CHECKPOINT_ENTRIES: u64 = 20;

pub(crate) enum Engine {
    Raft,
    Paxos,
}

pub(crate) struct Node {
    pub(crate) shell: Shell,
    id: u64,
    members: Membership,
    log: Arc<Wal>,
    states: LsmEngine,
}

impl Node {
    /// Starts the node with the `id`th address, counted from 1.
    pub(crate) async fn start(
        directory: &Path,
        id: u64,
        addresses: &[String],
    ) -> Result<Self, Error> {
        let own = addresses.get((id as usize).wrapping_sub(1)).ok_or("no node has this number")?;
        let options = WalOptions { log_id: id, segment_bytes: 16 << 20, ..WalOptions::default() };
        let log = Arc::new(Wal::open(Arc::new(RealDisk::open(directory.join("log"))?), options)?);
        let states = LsmEngine::open(directory.join("state"), &LsmOptions::default())?;

        let mut config = ShellConfig::of(NodeId(id), begin_epoch(&*log, CLUSTER.0, NodeId(id))?);
        config.checkpoint.entries = CHECKPOINT_ENTRIES;
        let prepared = Prepared::new(config, Vec::new(), None);
        let options = TcpOptions::new(NodeId(id), CLUSTER, vec![own.clone()]);
        let transport = Arc::new(TcpTransport::bind(options).await?);
        let peers = (1..).zip(addresses);
        peers.clone().for_each(|(id, address)| transport.set_peer(NodeId(id), &[address]));
        transport.start(prepared.inbound());
        let shell = prepared.start(log.clone(), transport, &tokio::runtime::Handle::current())?;
        let members = Membership::of_voters(peers.map(|(id, _)| (ReplicaId(id), NodeId(id))));
        Ok(Self { shell, id, members, log, states })
    }

    /// Starts this node's replica of a group. `apply` carries out the group's commands.
    pub(crate) async fn group<C: DeserializeOwned + 'static>(
        &self,
        id: u64,
        engine: Engine,
        apply: fn(&mut Map, C) -> Result<Bytes, Error>,
    ) -> Result<Group, Error> {
        let group = GroupId(id);
        let store = open_state(&self.states, &*self.log, group)?;
        let saved = store.checkpoint().map(|last| last.meta);
        let replica = ReplicaId(self.id);
        let seed = id << 32 | self.id;
        let boot = boot_group(&*self.log, group, replica, saved, &self.members, boot_time(), seed)?;
        let state = boot.state.clone();
        let settings = Settings {
            compaction_margin_entries: CHECKPOINT_ENTRIES,
            compaction_lag_entries_max: CHECKPOINT_ENTRIES,
            ..Settings::default()
        };
        let core: Box<dyn Consensus> = match engine {
            Engine::Raft => Box::new(Raft::new(boot, settings)?),
            Engine::Paxos => Box::new(Paxos::new(boot, settings)?),
        };
        let (machine, reader) = MapMachine::open(store, move |map, sent| apply(map, decode(sent)?));
        let handle = self.shell.handle();
        handle.add_group(GroupSetup { group, core, machine: Box::new(machine), state }).await?;
        Ok(Group { id: group, handle, reader })
    }
}

/// A replicated map. Any node accepts its commands and its reads.
pub(crate) struct Group {
    id: GroupId,
    handle: Handle,
    reader: MapReader,
}

impl Group {
    pub(crate) async fn propose<T: DeserializeOwned>(&self, command: Bytes) -> Result<T, Error> {
        decode(&self.handle.propose(self.id, command).await?)
    }

    /// Reads a state that has every acknowledged command.
    pub(crate) async fn read<T>(
        &self,
        read: impl Fn(&Map) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.handle.read_barrier(self.id).await?;
        self.reader.read(read)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(value).expect("all types of the ledger can be encoded").into()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    Ok(rmp_serde::from_slice(bytes)?)
}

pub(crate) fn load<T: DeserializeOwned>(map: &Map, key: &str) -> Result<Option<T>, Error> {
    map.get(key)?.map(|value| decode(&value)).transpose()
}
