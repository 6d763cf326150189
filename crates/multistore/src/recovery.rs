//! Lets one member continue alone, with all its stores, after its cluster has lost the quorum. This
//! is a part of `--force-new-cluster`, and runs before the node starts.

use std::sync::Arc;

use conclave_catalog::{CATALOG, Machine, Place, State, Store, catalog_replica};
use conclave_config::{Config, engine::Engine};
use conclave_consensus::{Boot, GroupId, Membership, NodeId, ReplicaId};
use conclave_datadir::identity::Bootstrap;
use conclave_membership::{group::is_sole_member, has_no_data};
use conclave_replica::BootError;
use conclave_storage::{LogStore as _, StateError, StateMachine as _, is_destroyed};
use conclave_store::{
    boot::boot_engine,
    storage::{NodeStorage, OpenError},
};

/// Makes this member the only member of the catalog, and of each store that has a replica on this
/// member. All entries in this member's logs count as chosen. The caller can repeat this call after
/// an error.
///
/// If the data of a store is damaged, the member continues without this store: one damaged store
/// must not prevent the start of the node.
pub fn continue_alone(
    config: &Config,
    bootstrap: &Bootstrap,
    storage: &NodeStorage,
) -> Result<(), OpenError> {
    if has_no_data(&storage.wal.state(CATALOG)) {
        return Ok(());
    }
    let mut stores = force_catalog(config, bootstrap, storage);
    if stores.as_ref().is_err_and(is_state_damaged) && storage.discard_replayable(CATALOG)? {
        stores = force_catalog(config, bootstrap, storage);
    }
    let stores = match stores {
        Err(error) if is_damaged(&error) => {
            tracing::error!(
                %error,
                "the catalog is damaged: this member continues only with the store default"
            );
            return Ok(());
        }
        stores => stores?,
    };
    let node = bootstrap.identity.member_id;
    let place = Place { node, incarnation: bootstrap.incarnation };
    for store in stores {
        let log = storage.wal.state(GroupId(store.group));
        let replica = store.replica_at(place).filter(|_| !has_no_data(&log) && !is_destroyed(&log));
        let Some((replica, _)) = replica else {
            if store.state() == State::Active {
                tracing::error!(
                    store = store.name,
                    "this member has no data of a store: see docs/operations/way-back.md"
                );
            }
            continue;
        };
        let is_founder = store.first_replicas().contains(&replica);
        let initial = if is_founder { store.first_membership() } else { Membership::default() };
        let boot = storage
            .group(GroupId(store.group))
            .and_then(|data| data.boot_replica(ReplicaId(replica.id), &initial));
        match boot {
            Err(error) if is_damaged(&error) => {
                tracing::error!(
                    store = store.name,
                    %error,
                    "this member continues without a damaged store"
                );
            }
            boot => {
                let engine = store.engine().into();
                force(config, engine, storage, GroupId(store.group), boot?, NodeId(node))?;
                tracing::warn!(store = store.name, "this member continues alone with the store");
            }
        }
    }
    Ok(())
}

/// Makes this member the only member of the catalog. Returns the stores in the catalog.
fn force_catalog(
    config: &Config,
    bootstrap: &Bootstrap,
    storage: &NodeStorage,
) -> Result<Vec<Arc<Store>>, OpenError> {
    let data = storage.group(CATALOG)?;
    let replica = catalog_replica(ReplicaId(bootstrap.replica));
    let boot = data.boot_replica(replica, &Membership::default())?;
    let (mut machine, catalog) = Machine::open(Arc::clone(&data.state), None)?;
    // Under Multi-Paxos, the log can have gaps. No entry after a gap can have been chosen.
    let first = boot.state.slot.0 + 1;
    let whole = (first..).zip(&boot.entries).take_while(|(slot, entry)| entry.slot.0 == *slot);
    machine.apply(&boot.entries[..whole.count()], &|_| false, &mut Vec::new());
    force(config, config.engine, storage, CATALOG, boot, NodeId(bootstrap.identity.member_id))?;
    Ok(catalog.stores())
}

fn force(
    config: &Config,
    engine: Engine,
    storage: &NodeStorage,
    group: GroupId,
    boot: Boot,
    node: NodeId,
) -> Result<(), OpenError> {
    let mut core = boot_engine(engine, boot, config.consensus_settings())?;
    if !is_sole_member(&core.status().config, node) {
        conclave_replica::force_sole_member(storage.wal.as_ref(), group, core.as_mut(), node)?;
    }
    Ok(())
}

/// Whether the error means that the data of a single group is damaged. The member then continues
/// without this group. Any other error concerns the whole node, so the start of the node fails, and
/// the operator can try it again.
pub(super) fn is_damaged(error: &OpenError) -> bool {
    is_state_damaged(error) || matches!(error, OpenError::Boot(BootError::LogBehind { .. }))
}

/// Whether the state of a group is damaged, missing or too old, while its log seems intact.
pub(super) fn is_state_damaged(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::State(StateError::Damaged(_) | StateError::NoGeneration(_))
            | OpenError::Store(conclave_kv::OpenError::Engine(StateError::Damaged(_)))
            | OpenError::Boot(BootError::Gap { .. })
    )
}
