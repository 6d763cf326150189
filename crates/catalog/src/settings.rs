//! Changes the settings of stores, and keeps each authority with one store.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    AmendError, Refusal, SettingsChange, State, Store, StoreSettings, TOMBSTONES_MAX,
    catalog::Catalog, layout::Key, read_pool,
};

/// The highest weight of a store.
pub const STORE_WEIGHT_MAX: u32 = 10_000;
/// Maximum number of authorities of a store.
pub const AUTHORITIES_MAX: usize = 16;
/// Maximum size of the certificate of an authority.
pub(crate) const CERTIFICATE_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of the hash that identifies an authority.
pub(crate) const KEY_BYTES_MAX: usize = 64;
/// The longest retention. Members add it to the time of their clock.
const RETENTION_SECONDS_MAX: u64 = 100 * 366 * 24 * 60 * 60;

/// Checks the parts of a change that do not depend on the catalog.
///
/// # Errors
/// The reason for which the catalog would refuse the change.
pub fn check_settings(change: &SettingsChange) -> Result<(), AmendError> {
    if change.weight.is_some_and(|weight| weight > STORE_WEIGHT_MAX) {
        return Err(AmendError::Weight);
    }
    if let Some(kept) = change.retention
        && (change.reset_retention
            || (kept.seconds > 0 && kept.revisions > 0)
            || kept.seconds > RETENTION_SECONDS_MAX
            || i64::try_from(kept.revisions).is_err())
    {
        return Err(AmendError::Retention);
    }
    read_pool(change.pool())?;
    for authority in &change.add_authorities {
        if authority.certificate.len().max(authority.subject.len()) > CERTIFICATE_BYTES_MAX {
            return Err(AmendError::Authorities);
        }
        if !(1..=KEY_BYTES_MAX).contains(&authority.key.len()) {
            return Err(Refusal::Invalid.into());
        }
    }
    Ok(())
}

impl Catalog {
    /// Computes the new settings of the store with this group and name. Changes nothing.
    pub(crate) fn changed_settings(
        &self,
        group: u64,
        name: &str,
        change: SettingsChange,
    ) -> Result<StoreSettings, AmendError> {
        check_settings(&change)?;
        let mut new = self.settings.get(&group).map(|old| (**old).clone()).unwrap_or_default();
        self.change_marks(group, &change, &mut new)?;
        new.weight = change.weight.unwrap_or(new.weight);
        new.connections_max = change.connections_max.unwrap_or(new.connections_max);
        new.watches_max = change.watches_max.unwrap_or(new.watches_max);
        new.retention = change.retention.or(new.retention).filter(|_| !change.reset_retention);
        new.archive_off = change.archive_off.unwrap_or(new.archive_off);
        new.archive_interval_seconds =
            change.archive_interval_seconds.unwrap_or(new.archive_interval_seconds);
        new.archive_keep_seconds = change.archive_keep_seconds.unwrap_or(new.archive_keep_seconds);
        if let Some(keys) = change.archive_recipients.filter(|keys| *keys != new.archive_recipients)
        {
            self.check_recipients(&keys)?;
            (new.archive_recipients, new.recipients_version) = (keys, self.version + 1);
        }
        if let Some(pool) = &change.pool {
            new.pool = read_pool(pool)?;
        }
        new.had_authority |= change.protect || !change.add_authorities.is_empty();
        if !change.revoke_keys.iter().all(|key| self.owners.get(key) == Some(&group)) {
            return Err(AmendError::NoAuthority);
        }
        for authority in change.add_authorities {
            match new.authorities.iter_mut().find(|known| known.key == authority.key) {
                Some(known) => *known = authority,
                None => {
                    self.check_free(&authority.key, name)?;
                    new.authorities.push(authority);
                }
            }
        }
        new.authorities.retain(|authority| !change.revoke_keys.contains(&authority.key));
        if new.authorities.len() > AUTHORITIES_MAX {
            return Err(AmendError::Authorities);
        }
        Ok(new)
    }

    /// Checks that the store `name` can get an authority. A store that replaces a deleted or purged
    /// store of the same name can take over its authorities, for example after a restore.
    fn check_free(&self, key: &Bytes, name: &str) -> Result<(), AmendError> {
        if let Some(owner) = self.owners.get(key).and_then(|group| self.stores.get(group))
            && (owner.state() == State::Active || owner.awaits_snapshot || owner.name != name)
        {
            return Err(AmendError::Taken(owner.name.clone()));
        }
        match self.tombstones.keys.get(key) {
            Some(tombstone) if tombstone.is_revoked || tombstone.store != name => {
                Err(AmendError::Buried(tombstone.store.clone()))
            }
            None if self.tombstones.len() >= TOMBSTONES_MAX => Err(AmendError::Tombstones),
            _ => Ok(()),
        }
    }

    /// Stores a result of [`changed_settings`](Self::changed_settings).
    pub(crate) fn set_settings(&mut self, store: &Store, new: StoreSettings) {
        let old = self.settings.get(&store.group).cloned().unwrap_or_default();
        if *old == new {
            return;
        }
        self.move_mark(store.group, old.mark, new.mark);
        for authority in &old.authorities {
            if new.authorities.iter().all(|kept| kept.key != authority.key) {
                self.bury_authority(authority, store, true);
            }
        }
        for key in new.authorities.iter().map(|authority| &authority.key) {
            self.release_key(key);
            let former = self.owners.insert(key.clone(), store.group);
            if let Some(former) = former.filter(|former| *former != store.group)
                && let Some(settings) = self.settings.get_mut(&former)
            {
                Arc::make_mut(settings).authorities.retain(|authority| authority.key != *key);
                self.touch(Key::Settings(former));
            }
        }
        let version = self.touch(Key::Settings(store.group));
        if old.authorities != new.authorities {
            self.authorities_version = version;
        }
        self.settings.insert(store.group, Arc::new(new));
    }

    /// Removes the settings of a purged store.
    pub(crate) fn purge_settings(&mut self, store: &Store) {
        let Some(settings) = self.settings.remove(&store.group) else { return };
        self.touch(Key::Settings(store.group));
        self.homes.remove(&settings.mark);
        for authority in &settings.authorities {
            self.bury_authority(authority, store, false);
        }
    }
}
