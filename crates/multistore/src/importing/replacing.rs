//! Hands the name of a store over to a restored store.
//!
//! The old store serves while the new one is built. The new store begins far above the present
//! revision of the old one. The member then deletes and seals the old store, and checks that its
//! last revision is still lower. So no revision, and no fencing token, occurs twice under the name.
//! Only a standby keeps the revisions of its source.
//!
//! If the member stops after the deletion, the old store is *displaced*. It stays until an operator
//! repeats the replacement, undeletes it or purges it.

use std::{sync::Arc, time::Duration};

use conclave_api::conclave::v1::Origin;
use conclave_backend::StoreError;
use conclave_catalog::{Refusal, State, Store};
use conclave_consensus::{GroupId, NodeId, node_mutant};
use conclave_kv::{
    snapshot_file::{revision_after, revision_of_clock},
    stores::Seal,
};
use conclave_runtime::utc;
use conclave_tasks::{is_lost, unasked_deletion};
use futures::{
    StreamExt as _,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use tokio::time::{sleep, timeout};

use super::{Imports, take_name, unusable};
use crate::{PAUSE, peer_calls::Position};

/// The new store begins so far above the present revision of the old store.
const DISTANCE: i64 = 1_000_000_000;
/// The least distance after the seal. A sealed store still ends leases and prepared transactions,
/// and a client may see these revisions. Its watch must then resume below the compaction, so that
/// it reads all keys again.
const MARGIN: i64 = 1_000_000;
/// Maximum time to wait for one member.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// A store that is ready to take the place of another one.
struct Pair {
    old: Arc<Store>,
    new: Arc<Store>,
    /// Where the new store begins.
    start: Position,
    /// Whether the old store has answered.
    answers: bool,
}

fn silent(store: &Store) -> StoreError {
    unusable(format!(
        "the store {:?} does not answer: start the members with its replicas, or add --force if \
         they are lost",
        store.name
    ))
}

/// The steps with which restored stores take the place of old ones.
pub(crate) struct Replacement<'a> {
    imports: &'a Imports,
}

impl<'a> Replacement<'a> {
    pub(crate) fn new(imports: &'a Imports) -> Self {
        Self { imports }
    }

    pub(super) async fn to_replace(&self, id: u64, name: &str) -> Result<Arc<Store>, StoreError> {
        let (catalog, group) = (self.imports.catalog.current().await?, GroupId(id));
        let entry = catalog.and_then(|all| {
            let is_replaced = all.reader.settings(group).is_some_and(|own| own.replaced_by != 0);
            let store = all.reader.store(group).filter(|_| !is_replaced)?;
            (store.name == name && !store.awaits_snapshot).then_some(store)
        });
        entry.ok_or_else(|| StoreError::NotFound(id.to_string()))
    }

    /// Fails if a deleted store would get a name under which a successor has had higher revisions,
    /// and perhaps other users.
    pub(crate) async fn check_return(&self, store: &Store, name: &str) -> Result<(), StoreError> {
        let catalog = &self.imports.catalog.group().await.reader;
        let settings = |of: &Store| catalog.settings(GroupId(of.group)).unwrap_or_default();
        let is_successor = |other: &Arc<Store>| {
            let follows = |origin: &Origin| origin.ancestors.contains(&store.group);
            other.name == name
                && !other.awaits_snapshot
                && settings(other).origin.as_ref().is_some_and(follows)
        };
        let was_replaced = store.name == name && settings(store).replaced_by != 0;
        if catalog.named(name).is_some()
            || !was_replaced && !catalog.stores().iter().any(is_successor)
        {
            return Ok(());
        }
        Err(StoreError::Replaced(store.group, name.to_owned()))
    }

    /// The number to add to the revision `own`, so that a new store continues all earlier stores
    /// with its name.
    pub(super) async fn bump_above_name(&self, name: &str, own: i64) -> u64 {
        let mut earlier = self.imports.catalog.group().await.reader.stores();
        earlier.retain(|store| store.name == name && !store.awaits_snapshot);
        let positions = join_all(earlier.iter().map(|old| self.old_position(old, true))).await;
        let revisions = positions.into_iter().flatten().flatten().map(|last| last.revision);
        let last = revisions.fold(own, i64::max);
        revision_after(last, DISTANCE.unsigned_abs(), utc::now_ms()).abs_diff(own)
    }

    /// The number to add to the revision `own`, so that a snapshot continues `old`. Also returns
    /// whether `old` has answered.
    pub(super) async fn bump_above(
        &self,
        old: &Store,
        own: i64,
        is_forced: bool,
    ) -> Result<(u64, bool), StoreError> {
        let Some(present) = self.old_position(old, is_forced).await? else {
            // Each earlier replacement can have skipped as many revisions since the snapshot.
            let settings = self.imports.catalog.group().await.reader.settings(GroupId(old.group));
            let earlier = settings.and_then(|it| Some(it.origin.as_ref()?.ancestors.len()));
            let skipped = DISTANCE.unsigned_abs() * (1 + earlier.unwrap_or(0) as u64);
            // So can a restore, which takes its revision from the clock.
            let to_clock = revision_of_clock(utc::now_ms()).max(own).abs_diff(own);
            return Ok((to_clock + skipped, false));
        };
        let opens_standby = present.is_following && !node_mutant!(RestoreOpensStandby);
        if opens_standby {
            return Err(unusable(format!(
                "the store {0:?} is a standby, and the new data would open it for writes: first \
                 run `conclave store promote {0}`",
                old.name
            )));
        }
        let later = present.revision.saturating_sub(own).max(0);
        Ok((later.saturating_add(DISTANCE).unsigned_abs(), true))
    }

    /// Lets the incomplete stores with these ids take the place of the stores that they replace.
    /// With `is_forced`, this also replaces stores that do not answer.
    pub(crate) async fn hand_over_names(
        &self,
        ids: &[u64],
        is_forced: bool,
    ) -> Result<Vec<Store>, StoreError> {
        let pairs = try_join_all(ids.iter().map(|id| self.pair(*id, is_forced))).await?;
        // All old stores end before a new one serves. Otherwise, a transaction could change a new
        // store together with a store whose data is about to be replaced.
        let ended = join_all(pairs.iter().map(|pair| self.end_store(pair, is_forced))).await;
        let activated = match ended.into_iter().find_map(Result::err) {
            Some(error) => vec![Err(error)],
            None => join_all(pairs.iter().map(|pair| take_name(self.imports, &pair.new))).await,
        };
        // The other failures leave it open whether the catalog has made the change.
        let has_no_effect = |result: &Result<Store, StoreError>| match result {
            Err(StoreError::Etcd(_)) => activated.len() == 1,
            result => result.is_err(),
        };
        if activated.iter().all(has_no_effect) {
            join_all(pairs.iter().map(|pair| self.put_back(&pair.old))).await;
        }
        let confirm = |store: Result<_, _>| async {
            self.imports.activation.confirm_active(store?, "created").await
        };
        join_all(activated.into_iter().map(confirm)).await.into_iter().collect()
    }

    async fn pair(&self, id: u64, is_forced: bool) -> Result<Pair, StoreError> {
        let (catalog, group) = (self.imports.catalog.current().await?, GroupId(id));
        let found = catalog.and_then(|all| {
            let replaces = all.reader.settings(group)?.origin.as_ref()?.replaces;
            Some((all.reader.store(group).filter(|new| new.awaits_snapshot)?, replaces))
        });
        let (new, replaces) = found.ok_or_else(|| StoreError::NotFound(id.to_string()))?;
        let old = self.to_replace(replaces, &new.name).await?;
        // The replicas of a store start only after its import.
        let start = self.position(&new).await;
        let start = start.ok_or_else(|| StoreError::Incomplete { store: new.name.clone(), id })?;
        let answers = self.old_position(&old, is_forced).await?.is_some();
        Ok(Pair { old, new, start, answers })
    }

    /// Deletes and seals the old store, and checks its last revision and its users.
    async fn end_store(&self, pair: &Pair, is_forced: bool) -> Result<(), StoreError> {
        let mut old = Store::clone(&pair.old);
        if old.state() == State::Active {
            let delete = unasked_deletion(&*self.imports.tasks, &old);
            old = self.imports.catalog.change(delete).await?.ok_or(Refusal::NotFound)?;
        }
        if !pair.answers {
            return Ok(());
        }
        let Some(last) = self.old_position(&old, is_forced).await? else { return Ok(()) };
        let is_standby = pair.start.is_following;
        let why = if is_standby && !last.is_following {
            "is no standby"
        } else if !is_standby && pair.start.revision - MARGIN < last.revision {
            "has reached the revision of the new store"
        } else if !is_standby && last.users > pair.start.users {
            return Err(unusable(format!(
                "the users of the store {:?} have just changed, so it stays: repeat the command",
                old.name
            )));
        } else {
            return Ok(());
        };
        Err(unusable(format!("the store {:?} {why}, so it stays", old.name)))
    }

    /// Lets a store that was active serve again. The catalog refuses this if another store has
    /// taken the name.
    async fn put_back(&self, store: &Store) {
        if store.state() == State::Active
            && let Ok(store) = self.imports.activation.activate(store, &store.name).await
        {
            // Without this confirmation, the store's leader lifts the seal.
            let _ = self.imports.activation.confirm_active(store, "restored").await;
        }
    }

    /// The position of a store that is to be replaced. `None` if the store has lost all replicas,
    /// or if it does not answer and `is_forced` is set.
    async fn old_position(
        &self,
        old: &Store,
        is_forced: bool,
    ) -> Result<Option<Position>, StoreError> {
        if is_lost(old, &self.imports.catalog.group().await.reader.nodes()) {
            return Ok(None);
        }
        match self.position(old).await {
            None if !is_forced => Err(silent(old)),
            position => Ok(position),
        }
    }

    /// Writes the state of the entry to the store's log, and returns the position after that.
    async fn position(&self, store: &Store) -> Option<Position> {
        let seal = Seal { version: store.version, deleted: store.state() == State::Deleted };
        let ask = |member| {
            timeout(
                ATTEMPT_MAX,
                self.imports.calls.position_after(NodeId(member), GroupId(store.group), seal),
            )
        };
        let asking = async {
            loop {
                let mut answers = FuturesUnordered::new();
                for replica in store.replicas.iter().chain(&store.leaving) {
                    answers.push(ask(replica.node));
                }
                while let Some(answer) = answers.next().await {
                    if let Ok(Some(position)) = answer {
                        return position;
                    }
                }
                sleep(PAUSE).await;
            }
        };
        timeout(self.imports.node.config.request_timeout(), asking).await.ok()
    }
}
