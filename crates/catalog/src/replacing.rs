//! Lets a restored store, the *successor*, take the place of a store with the same name.
//!
//! 1. The successor gets the settings and the client names of the old store when it is created. So
//!    it is never open to more clients, even if the old store is purged in the meantime. Only a
//!    catalog with timelines accepts a successor for an active store.
//! 2. The old store loses its clients only when it is deleted and the successor becomes active. So
//!    a failed import takes nothing from it. Under another name, it can then return without
//!    attracting them.
//! 3. If the replaced store returns under its own name, it gets the present clients of the name.
//!    Revoked authorities stay revoked. The store also gets the present recipients.

use std::{iter::successors, mem, sync::Arc};

use conclave_api::conclave::v1::Origin;

use crate::{Changed, Command, Refusal, State, Store, StoreSettings, catalog::Catalog};

/// Maximum number of earlier stores that an origin lists. The catalog forgets older ones.
const ANCESTORS_MAX: usize = 64;
/// Maximum length of the text in an origin.
const TEXT_BYTES_MAX: usize = 256;

impl Catalog {
    pub(crate) fn settings_of(&self, group: u64) -> StoreSettings {
        Arc::unwrap_or_clone(self.settings.get(&group).cloned().unwrap_or_default())
    }

    /// Whether the clients of a store may come in. The clients of a deleted store with a successor
    /// wait for the successor.
    pub(crate) fn has_clients(&self, store: &Store) -> bool {
        let is_successor = |(group, other): (&u64, &Arc<Store>)| {
            let origin = || self.settings.get(group)?.origin.as_ref();
            other.awaits_snapshot && origin().is_some_and(|of| of.replaces == store.group)
        };
        store.state() == State::Active
            || !self.names.contains(&*store.name)
                && self.stores.range(store.group..).any(is_successor)
    }

    /// Adds the origin to the settings of a new store, and applies rule 1.
    pub(crate) fn inherit(
        &self,
        mut origin: Origin,
        create: &mut Command,
        settings: &mut StoreSettings,
    ) -> Result<(), Refusal> {
        if origin.request.len() > TEXT_BYTES_MAX {
            return Err(Refusal::Invalid);
        }
        if origin.replaces != 0 {
            let old = match self.store_in(origin.replaces, State::Active) {
                Ok(old) if self.timelines.is_some() => old,
                _ => self.store_in(origin.replaces, State::Deleted)?,
            };
            if self.names.get(&*old.name).is_some_and(|holder| holder.0.group != old.group) {
                return Err(Refusal::Exists);
            }
            let Command::Create { name, places, snapshot_until: until @ 1.., .. } = create else {
                return Err(Refusal::Invalid);
            };
            *settings = self.settings_of(old.group);
            if old.name != *name || old.awaits_snapshot || settings.replaced_by != 0 {
                return Err(Refusal::NotFound);
            }
            settings.authorities.clear();
            settings.mark = 0;
            let earlier = settings.origin.take().unwrap_or_default().ancestors;
            origin.ancestors = [old.group].into_iter().chain(earlier).collect();
            *create = Command::Create {
                engine: old.engine(),
                name: old.name,
                places: mem::take(places),
                quota_bytes: old.quota_bytes,
                client_names: old.client_names,
                replica_count: old.replica_count,
                snapshot_until: *until,
            };
        }
        origin.ancestors.truncate(ANCESTORS_MAX);
        settings.origin = Some(origin);
        Ok(())
    }

    /// Makes a deleted or an imported store active, and applies the rules 2 and 3.
    pub(crate) fn activate(&mut self, store: Store, name: String) -> Result<Changed, Refusal> {
        let mut settings = self.settings_of(store.group);
        let first = match &settings.origin {
            Some(origin) if store.awaits_snapshot => origin.replaces,
            _ => mem::take(&mut settings.replaced_by),
        };
        let next = |group: &u64| Some(self.settings.get(group)?.replaced_by).filter(|by| *by != 0);
        let last = successors(Some(first), next).take(self.stores.len()).last();
        let holder = last.and_then(|group| self.store_in(group, State::Deleted).ok());
        let (state, is_successor) = (State::Active.into(), store.awaits_snapshot);
        let mut store = Store { state, name, purge_at: 0, awaits_snapshot: false, ..store };
        let Some(mut holder) = holder.filter(|holder| holder.name == store.name) else {
            self.set_settings(&store, settings);
            return self.replace(store);
        };
        let mut left = self.settings_of(holder.group);
        if is_successor && self.timelines.is_some() {
            // An operator can have changed the old store while the successor was built.
            (store.quota_bytes, store.replica_count) = (holder.quota_bytes, holder.replica_count);
            let origin = settings.origin.take();
            settings = left.clone();
            (settings.origin, settings.replaced_by) = (origin, 0);
        }
        if settings.archive_recipients != left.archive_recipients {
            settings.archive_recipients.clone_from(&left.archive_recipients);
            settings.recipients_version = self.version + 1;
        }
        store.client_names = mem::take(&mut holder.client_names);
        settings.authorities = mem::take(&mut left.authorities);
        settings.mark = mem::take(&mut left.mark);
        settings.home_mark = mem::take(&mut left.home_mark);
        settings.had_authority = left.had_authority;
        // Without its list of names, the replaced store would be open to all clients.
        left.had_authority |= !store.client_names.is_empty();
        left.replaced_by = store.group;
        // In this order, no name or authority is ever without a store, and becomes a tombstone.
        self.set_settings(&store, settings);
        let changed = self.replace(store)?;
        self.set_settings(&holder, left);
        self.replace(holder)?;
        Ok(changed)
    }
}
