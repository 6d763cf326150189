//! Lets a store serve the clients of another store, its *home*.
//!
//! The store cannot refer to its home by name, because another tenant can get the name later. It
//! cannot use the id either, because a rewind or a restore changes it. The home therefore gets a
//! random *mark*. At most one store has a given mark, and the mark moves with the store's clients.

use std::sync::Arc;

use conclave_consensus::GroupId;

use crate::{
    AmendError, Reader, Refusal, SettingsChange, State, Store, StoreSettings, catalog::Catalog,
    layout::Key,
};

/// Whether a change concerns homes. The catalog accepts it only if it has timelines.
#[must_use]
pub fn concerns_homes(change: &SettingsChange) -> bool {
    change.clients_of.is_some() || change.mark != 0 || change.home_mark != 0
}

impl Catalog {
    /// Sets the marks in the `new` settings of a store. Changes nothing in the catalog.
    pub(crate) fn change_marks(
        &self,
        group: u64,
        change: &SettingsChange,
        new: &mut StoreSettings,
    ) -> Result<(), AmendError> {
        if !concerns_homes(change) {
            return Ok(());
        }
        let timelines = self.timelines.ok_or(Refusal::Invalid)?;
        // A store from a back-up takes nothing from a store in service.
        if new.mark == 0 && self.active_home(change.mark).is_none() {
            new.mark = change.mark;
        }
        new.home_mark = match change.clients_of.as_deref() {
            None if change.home_mark == 0 => new.home_mark,
            None => change.home_mark,
            Some("") => 0,
            Some(name) => {
                let unfit = || AmendError::Home(name.to_owned());
                let home = &self.names.get(name).ok_or_else(unfit)?.0;
                let of = self.settings_of(home.group);
                let is_open = !of.had_authority && home.client_names.is_empty();
                if home.group == group || is_open || of.home_mark != 0 {
                    return Err(unfit());
                }
                // The version of the catalog never repeats.
                if of.mark == 0 { timelines.mark(self.version) } else { of.mark }
            }
        };
        new.had_authority |= new.home_mark != 0;
        Ok(())
    }

    /// Gives the home with this name the mark that [`change_marks`](Self::change_marks) has chosen.
    pub(crate) fn mark_home(&mut self, name: Option<String>, mark: u64) {
        if let Some(home) = name.and_then(|name| Some(Arc::clone(&self.names.get(&*name)?.0))) {
            let mut settings = self.settings_of(home.group);
            settings.mark = mark;
            self.set_settings(&home, settings);
        }
    }

    /// Records that the mark of a store changes. The former store with the new mark loses it.
    pub(crate) fn move_mark(&mut self, group: u64, old: u64, new: u64) {
        self.homes.remove(&old);
        if new != 0
            && let Some(former) = self.homes.insert(new, group)
            && let Some(settings) = self.settings.get_mut(&former)
        {
            Arc::make_mut(settings).mark = 0;
            self.touch(Key::Settings(former));
        }
    }

    fn active_home(&self, mark: u64) -> Option<&Arc<Store>> {
        self.stores.get(self.homes.get(&mark)?).filter(|home| home.state() == State::Active)
    }
}

impl Reader {
    /// The home of a store, unless the home is deleted.
    #[must_use]
    pub fn home(&self, GroupId(group): GroupId) -> Option<Arc<Store>> {
        let catalog = &self.shared.read().catalog;
        catalog.active_home(catalog.settings.get(&group)?.home_mark).cloned()
    }

    /// Whether the store with this name serves the clients of `home`.
    #[must_use]
    pub fn serves_clients_of(&self, name: &str, home: &Store) -> bool {
        let catalog = &self.shared.read().catalog;
        let mark = catalog.settings.get(&home.group).map_or(0, |of| of.mark);
        let fits = |store: &Arc<Store>| {
            store.name == name
                && catalog.settings.get(&store.group).is_some_and(|of| of.home_mark == mark)
                && catalog.has_clients(store)
        };
        // During a rewind, no active store has the name for a moment.
        mark != 0
            && (catalog.names.get(name).is_some_and(|named| fits(&named.0))
                || catalog.stores.values().any(fits))
    }
}
