//! Starts the replica of a node, and checks the state that it has loaded from the disks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_consensus::{Consensus as _, SnapshotMeta};
use conclave_kv::{Machine, Options as KvOptions};
use conclave_replica::HostConfig;
use conclave_storage::Wal;

use super::{
    Context, initial,
    lease::LeaseReads,
    node::{GROUP, Life, Node, Service},
    reading::Reading,
    serving::{Observer, Serving},
    watching::Watching,
};
use crate::{
    check::SnapshotTurns,
    cluster::{Opened, StartError},
};

/// A store usually writes a value twice: to the key's history and to the index. Once the number of
/// keys reaches this limit, the store writes the value of a new key only once. In most runs, the
/// store grows past the limit, so these runs test both cases.
const STORED_ONCE_FROM_KEYS: u64 = 8;

impl Node {
    pub(super) fn start_store(
        &mut self,
        context: &mut Context,
        log: Wal,
        config: HostConfig,
    ) -> Result<Life, StartError> {
        let (options, ids) = (&context.options, (GROUP, self.replica()));
        let now = self.clock.read(context.now);
        // A replica that was added to the group later receives the membership from the leader.
        let initial =
            if self.identity.founder { initial(options) } else { SnapshotMeta::default() };
        let Opened { store, meta, boot } =
            Opened::new(&log, &self.engine, ids, &initial.config, now, self.rng.bits())?;
        let observer = Arc::new(Observer::default());
        let kv = KvOptions {
            value_cache_bytes: options.node.value_cache_bytes,
            lease_observer: options.sessions.as_ref().map(|_| observer.clone() as _),
            key_observer: options.sessions.as_ref().map(|_| observer.clone() as _),
            ..KvOptions::default()
        };
        let (mut machine, reader) = Machine::open(store, kv)?;
        machine.store_once_from(STORED_ONCE_FROM_KEYS);
        let (first, checks) = (meta.slot.next(), &mut context.checks);
        checks.logs.reboot(self.member, first, Some(meta.ballot), &boot.entries)?;
        checks.durable.booted(self.replica(), first, &boot.entries)?;
        checks.membership.booted(self.id, meta.slot, &meta.config, &boot.entries);
        checks.machines.restored(self.member, meta.slot, meta.ballot)?;
        checks.monotony.booted(self.id, reader.revision())?;
        checks.membership.restored(self.id, meta.slot, &meta.config)?;
        let core = context.engine.boot(boot, options).map_err(StartError::Other)?;
        let core = LeaseReads::new(core, Arc::clone(&self.identity.naps));
        let mut life = self.new_life(context, log, config, |_| Service {
            ballot: core.status().ballot,
            leads: false,
            serves: false,
            watching: Watching::new(options.watch.hub, &reader),
            serving: options
                .sessions
                .as_ref()
                .map(|sessions| Serving::new(sessions, options.timing.election, observer)),
            quota: None,
            reader,
            served: SnapshotTurns::new(options.node.serve_bytes_per_second),
            waits: BTreeMap::new(),
            changes: BTreeSet::new(),
            reading: Reading::default(),
        });
        let applier = context.applier(self.id, Box::new(machine), &meta);
        life.add_replica(ids, Box::new(core), meta.generation, applier, ());
        life.check_alarms(context, self.id)?;
        Ok(life)
    }
}
