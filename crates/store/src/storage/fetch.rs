//! Replaces the damaged state of a replica that does not run. The replica keeps its id and its log.
//!
//! A state is only a summary of chosen entries. So any checkpoint of any replica can replace it, if
//! the own log continues this checkpoint. The other member needs no quorum, and serves the usual
//! transfer of a snapshot.
//!
//! The new state gets the next generation. The damaged files stay until the log names this
//! generation, so a crash or a failed transfer loses nothing.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_catalog::CATALOG;
use conclave_config::{Config, layout::PEERS};
use conclave_consensus::{GroupId, LogOp, LogSlice, NodeId, Slot, SlotRange, SnapshotMeta};
use conclave_membership::has_no_data;
use conclave_platform::task::spawn_blocking;
use conclave_replica::{ArrivedPiece, HostInput, SnapshotReceiver};
use conclave_storage::{LogStore as _, StateMachine};
use conclave_transport::{Inbound, Packet, SnapshotPrefix, TcpTransport, Transport as _};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::{Mark, NodeStorage, OpenError};
use crate::boot::continue_snapshot;

/// The pause before the node repeats a request.
const PAUSE: Duration = Duration::from_millis(250);
/// Number of requests without any answer after which the node asks the next member.
const FIRST_REQUESTS_MAX: u32 = 4;
/// Maximum number of requests for one piece from a member that has answered.
const REQUESTS_MAX: u32 = 120;
/// After this time, the node begins no further round over the members.
const PATIENCE: Duration = Duration::from_secs(15);
/// The host numbers its own fetches from 1, so it never uses this bit.
const OWN_FETCH: u64 = 1 << 31;

/// Passes the pieces of the running fetch to its task. A node repairs one state at a time.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    is_used: AtomicBool,
    fetch: Mutex<Option<(u64, mpsc::Sender<Packet>)>>,
}

#[derive(Debug)]
struct Tap {
    arrivals: Arc<Arrivals>,
    shell: Option<Arc<dyn Inbound>>,
}

impl Inbound for Tap {
    fn receive(&self, from: NodeId, mut packets: Vec<Packet>) {
        if self.arrivals.is_used.load(Ordering::Relaxed)
            && let Some((id, task)) = &*self.arrivals.fetch.lock()
        {
            let is_own =
                |it: &mut Packet| matches!(it, Packet::SnapshotPiece { fetch, .. } if fetch == id);
            // If the channel is full, the task requests the piece again.
            packets.extract_if(.., is_own).for_each(|piece| drop(task.try_send(piece)));
        }
        if let Some(shell) = &self.shell {
            shell.receive(from, packets);
        }
    }

    fn suspect(&self, node: NodeId) {
        if let Some(shell) = &self.shell {
            shell.suspect(node);
        }
    }
}

#[doc(hidden)]
impl NodeStorage {
    /// Takes the packets that [`replace_state`](Self::replace_state) needs. `shell` gets the
    /// others.
    pub fn inbound(&self, shell: Option<Arc<dyn Inbound>>) -> Arc<dyn Inbound> {
        Arc::new(Tap { arrivals: Arc::clone(&self.arrivals), shell })
    }

    /// Deletes the state of a group if its log still has all entries. Returns whether it has.
    pub fn discard_replayable(&self, group: GroupId) -> Result<bool, OpenError> {
        let log = self.wal.state(group);
        if log.first > Slot(1) || log.reset.is_some() || has_no_data(&log) {
            return Ok(false);
        }
        self.remove_state(group)?;
        self.damage.unmark(group, Mark::Damaged)?;
        tracing::warn!(%group, "a damaged state is rebuilt from the log: check the disk");
        Ok(true)
    }

    /// Tries to replace the state of `default` or of the catalog. If the result has operations, the
    /// new state counts only after they are durable in the log.
    pub async fn replace_state(
        &self,
        group: GroupId,
        config: &Config,
        transport: &TcpTransport,
    ) -> Result<Option<Vec<LogOp>>, OpenError> {
        let log = self.wal.state(group);
        // A member without a log has also lost its votes. A member without the file has never had a
        // peer.
        if self.discard_replayable(group)?
            || has_no_data(&log)
            || !config.data_dir.join(PEERS).exists()
        {
            return Ok(None);
        }
        let generation = log.reset.as_ref().map_or(0, |reset| reset.generation) + 1;
        // A reset to an earlier slot would drop the entries of the log.
        let start = log.reset.as_ref().filter(|reset| reset.slot.next() == log.first);
        let at_least = start.map_or(log.first, |start| start.slot);

        let began = Instant::now();
        let snapshot = 'search: loop {
            for peer in transport.stats().peers {
                if peer.consensus.connected_since.is_some()
                    && let Some(found) =
                        self.fetch(transport, peer.node, group, at_least, generation).await?
                    && found.slot >= at_least
                {
                    break 'search found;
                }
            }
            if began.elapsed() >= PATIENCE {
                return Ok(None);
            }
            sleep(PAUSE).await;
        };

        let slot = snapshot.slot;
        let ballot = if self.wal.next_held(group, slot) == Some(slot) {
            match self.wal.read(group, SlotRange { from: slot, to: slot.next() }, usize::MAX)? {
                LogSlice::Entries(entries) => entries.first().map(|entry| entry.ballot),
                LogSlice::Compacted => unreachable!("nothing cuts the log of a stopped replica"),
            }
        } else {
            start.filter(|start| start.slot == slot).map(|start| start.ballot)
        };
        tracing::warn!(%group, %slot, "a damaged state is replaced by that of another member: check the disk");
        Ok(Some(continue_snapshot(config.engine, &log, ballot, snapshot)))
    }

    /// Stores the last checkpoint of a member as `generation`. `None` if the transfer fails.
    async fn fetch(
        &self,
        transport: &TcpTransport,
        from: NodeId,
        group: GroupId,
        Slot(at_least): Slot,
        generation: u64,
    ) -> Result<Option<SnapshotMeta>, OpenError> {
        let empty = self.engine.store_for_repair(group)?;
        let machine: Box<dyn StateMachine> = match group {
            CATALOG => Box::new(conclave_catalog::Machine::open(empty, None)?.0),
            _ => Box::new(conclave_kv::Machine::open(empty, Default::default())?.0),
        };
        let fetch = self.epoch.0 << 32 | OWN_FETCH | self.opened.fetch_add(1, Ordering::Relaxed);
        let (sender, mut arrived) = mpsc::channel(4);
        *self.arrivals.fetch.lock() = Some((fetch, sender));
        self.arrivals.is_used.store(true, Ordering::Relaxed);

        let (mut receiving, mut have) =
            ((SnapshotReceiver::default(), machine), SnapshotPrefix::default());
        let (mut requests, mut requests_max) = (0, FIRST_REQUESTS_MAX);
        while requests < requests_max {
            requests += 1;
            let pull = Packet::SnapshotPull { group, fetch, at_least, piece: have.pieces, have };
            transport.send(from, &mut vec![pull]);
            let next = async {
                while let Some(Packet::SnapshotPiece { after, body, last, .. }) =
                    arrived.recv().await
                {
                    requests_max = REQUESTS_MAX;
                    // An empty piece is a sign of life. An empty last piece is a refusal.
                    if after.pieces == have.pieces && (last || !body.is_empty()) {
                        return (!body.is_empty()).then_some(ArrivedPiece {
                            fetch,
                            generation,
                            after,
                            body,
                            last,
                        });
                    }
                }
                None
            };
            let Ok(answer) = timeout(PAUSE, next).await else { continue };
            let Some(piece) = answer else { break };
            let storing = spawn_blocking(move || {
                let (receiver, machine) = &mut receiving;
                (
                    receiver.store(group, piece, &mut |generation| machine.receive(generation)),
                    receiving,
                )
            });
            match storing.await {
                Ok((HostInput::PieceStored { have: more, .. }, both)) => {
                    (have, receiving, requests) = (more, both, 0)
                }
                Ok((HostInput::SnapshotStored { meta, .. }, _)) => return Ok(Some(meta)),
                _ => break,
            }
        }
        Ok(None)
    }
}
