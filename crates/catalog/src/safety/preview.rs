//! Applies planned changes to a copy of the catalog, with the code that applies the real ones.
//!
//! The copy gets only what decides who can use a store. It has no places for new stores, for
//! example, so that a lack of nodes cannot hide a harm.

use std::sync::Arc;

use conclave_api::conclave::v1::{self as pb, planned_change::Change};
use parking_lot::RwLock;

use crate::{
    AmendError, Amendment, Command, Reader, Refusal, SettingsChange, State, Store,
    catalog::Catalog, reader::Shared,
};

/// A change that the catalog would refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The position of the change in its list.
    pub position: usize,
    /// The catalog's reason.
    pub error: AmendError,
}

/// A copy of the catalog that later changes of the original do not affect.
pub(super) fn copy(catalog: Option<&Reader>) -> Catalog {
    catalog.map(|reader| reader.shared.read().catalog.clone()).unwrap_or_default()
}

pub(super) fn reader(catalog: Catalog) -> Reader {
    Reader { shared: Arc::new(RwLock::new(Shared { catalog, durable: 0 })) }
}

impl Catalog {
    /// Applies all changes that the catalog accepts, and returns the first that it refuses.
    pub(super) fn preview(&mut self, changes: &[Change]) -> Option<Refused> {
        // The members make this step themselves before the first store gets a home.
        self.begin_timelines(1);
        let mut first = None;
        for (position, change) in changes.iter().enumerate() {
            if let Err(error) = self.preview_one(change.clone()) {
                first.get_or_insert(Refused { position, error });
            }
        }
        first
    }

    fn preview_one(&mut self, change: Change) -> Result<(), AmendError> {
        let payload = match change {
            Change::Create(request) => {
                let pb::CreateRequest { name, client_cert_names, .. } =
                    request.store.unwrap_or_default();
                self.check_new_name(&name)?;
                let group = self.next_group;
                self.next_group += 1;
                let state = State::Active.into();
                self.replace(Store { name, group, state, ..Store::default() })?;
                change_of_access(group, client_cert_names, request.settings).encode()
            }
            Change::Set(request) => {
                let store = request.store.unwrap_or_default();
                let group = self.active_group(&store.name)?;
                change_of_access(group, store.client_cert_names, request.settings).encode()
            }
            Change::Delete(request) => {
                Command::Delete { group: self.active_group(&request.name)?, purge_at: 1 }.encode()
            }
            Change::Undelete(request) => {
                let store = self.deleted(&request.name)?;
                let name =
                    if request.new_name.is_empty() { &store.name } else { &request.new_name };
                Command::Undelete { group: store.group, name: name.clone() }.encode()
            }
            Change::Purge(request) => {
                let store = self.deleted(&request.name)?;
                Command::Purge { group: store.group, version: store.version }.encode()
            }
            Change::Cluster(mut change) => {
                change.archive_recipients.clear();
                Amendment::Cluster(change).encode()
            }
            Change::Domain(request) => Command::SetDomain { domain: request.domain }.encode(),
        };
        self.execute(&payload).map(drop)
    }

    fn active_group(&self, name: &str) -> Result<u64, Refusal> {
        self.names.get(name).map(|named| named.0.group).ok_or(Refusal::NotFound)
    }

    fn deleted(&self, name_or_id: &str) -> Result<&Arc<Store>, Refusal> {
        let is_meant = |store: &&Arc<Store>| {
            store.state() == State::Deleted
                && (store.name == name_or_id || store.group.to_string() == name_or_id)
        };
        self.stores.values().rfind(is_meant).ok_or(Refusal::NotFound)
    }
}

/// `names` is a list as in [`pb::SetRequest`]: without entries, it changes nothing.
fn change_of_access(group: u64, names: Vec<String>, all: Option<SettingsChange>) -> Amendment {
    let all = all.unwrap_or_default();
    let mut settings = SettingsChange::default();
    settings.add_authorities = all.add_authorities;
    settings.revoke_keys = all.revoke_keys;
    settings.protect = all.protect;
    settings.clients_of = all.clients_of;
    settings.mark = all.mark;
    settings.home_mark = all.home_mark;
    let mut commands = Vec::new();
    if !names.is_empty() {
        let client_names = names.into_iter().filter(|name| !name.is_empty()).collect();
        commands.push(Command::SetClients { group, client_names });
    }
    Amendment::Store { group, commands, settings }
}
