//! Says which stores a change of stores or of access would harm.
//!
//! The check has no rule for each command. It applies the changes to a copy of the catalog, and
//! asks for each client at work which store its next call would reach, before and afterwards. A
//! difference is a harm, whatever has caused it. Three more harms need no client, because they
//! would let somebody in later:
//!
//! - a revoked name returns;
//! - the authority of one store has signed that of another;
//! - `default` is open beside a domain.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_api::conclave::v1::planned_change::Change;

use super::preview::{self, Refused};
use crate::{Choice, DEFAULT, DEFAULT_NAME, Proof, Reader, State, Store, Tombstone, store_below};

/// Connections that use a store in the same way. Members send this message to each other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Clients {
    /// The names in a certificate of the cluster's authority.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    /// The key of the store's authority that has admitted the clients, or nothing.
    #[prost(bytes = "bytes", tag = "2")]
    pub authority: Bytes,
    /// The keys of the other authorities in the clients' chain, the nearest first.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub chain: Vec<Bytes>,
    /// The store in the metadata `conclave-store`, or nothing.
    #[prost(string, tag = "4")]
    pub named: String,
    /// The host name of the calls, in lower case. Empty if a member advertises it.
    #[prost(string, tag = "5")]
    pub host: String,
    /// Whether the certificate is from the cluster's authority, and has the common name `root`.
    #[prost(bool, tag = "6")]
    pub has_root_certificate: bool,
    /// Whether the calls come from an administrator, whom a closed `default` still serves.
    #[prost(bool, tag = "7")]
    pub is_root_in_default: bool,
    /// The number of connections.
    #[prost(uint32, tag = "8")]
    pub connections: u32,
}

/// Planned changes, and the facts about them that the catalog lacks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Changes<'a> {
    /// The changes, in their order.
    pub list: &'a [Change],
    /// A file can be old. So it must not bring back even the clients of a deleted or purged store,
    /// which a typed command can.
    pub is_from_file: bool,
    /// The clients at work on all members.
    pub clients: &'a [Clients],
    /// The keys of the authorities that have signed another one, each with the other's key. Only
    /// the pairs with a new authority count.
    pub signed: &'a [(Bytes, Bytes)],
    /// Whether `default` requires users.
    pub default_has_users: bool,
}

/// What a change would do to a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// Clients at work would be refused.
    CutOff,
    /// Clients of `default` would be refused, because this host name would resemble a store's.
    HostTaken(String),
    /// Clients at work would reach the store with this name instead, and see no error.
    MovedTo(String),
    /// Clients whose certificate has lost its store would reach `default`.
    Strays,
    /// The clients with this name have left, and would get in again.
    NameReturns(String),
    /// An authority of a deleted or purged store would admit its clients again.
    AuthorityReturns,
    /// An authority of the store has signed one of the store with this name. That store would get
    /// all clients of the signed authority.
    Above(String),
    /// A client that resolves a store's host name itself sends only an address, and would reach
    /// `default`.
    OpenBesideDomain,
}

/// A store that a change would harm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Harmed {
    /// The name of the store.
    pub name: String,
    /// The id of the store. A new store may get another one.
    pub group: u64,
    /// What the change would do to it.
    pub harm: Harm,
    /// The number of connections that the harm affects now.
    pub connections: u32,
}

impl Harmed {
    /// Completes the sentence "The store …".
    #[must_use]
    pub fn text(&self) -> String {
        let clients = match self.connections {
            1 => "a client at work".to_owned(),
            count => format!("{count} clients at work"),
        };
        match &self.harm {
            Harm::CutOff => format!("would lose {clients}"),
            Harm::HostTaken(host) => format!("would lose {clients} on the host name {host}"),
            Harm::MovedTo(other) => format!("would lose {clients} to the store {other}"),
            Harm::Strays => format!("would get {clients} that must stay out"),
            Harm::NameReturns(name) => format!("would admit the former client {name:?} again"),
            Harm::AuthorityReturns => "would admit the clients of a former store again".to_owned(),
            Harm::Above(other) => {
                format!("would have an authority that has signed the authority of {other}")
            }
            Harm::OpenBesideDomain => {
                "would be open to each tenant whose client sends no host name".to_owned()
            }
        }
    }

    /// What the operator can do instead of giving the store up.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match self.harm {
            Harm::CutOff | Harm::MovedTo(_) => "first stop or move these clients",
            Harm::HostTaken(_) => {
                "choose another name, or add that host name to --advertise-client-urls"
            }
            Harm::Strays => "first stop these clients, or run `conclave store close-default`",
            Harm::NameReturns(_) | Harm::AuthorityReturns => {
                "leave this client out, or free a tombstone with `conclave store release ID`"
            }
            Harm::Above(_) => "give each store the authority that signs only its own clients",
            Harm::OpenBesideDomain => {
                "use a domain only with `conclave store close-default`, or with users in default"
            }
        }
    }
}

/// The result of [`Changes::judge`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// The harms, ordered by the names of their stores.
    pub harmed: Vec<Harmed>,
    /// The first change that the catalog would refuse. Such a change harms nobody.
    pub refused: Option<Refused>,
}

impl Changes<'_> {
    /// Judges the changes. `catalog` is `None` in a cluster that has never had a named store.
    #[must_use]
    pub fn judge(&self, catalog: Option<&Reader>) -> Judgement {
        let original = preview::copy(catalog);
        let mut changed = original.clone();
        let refused = changed.preview(self.list);
        let before = preview::reader(original);
        let after = preview::reader(changed);

        let mut found = BTreeMap::<(String, Harm), u32>::new();
        for clients in self.clients {
            if let Some(harm) = self.harm_to(clients, &before, &after) {
                *found.entry(harm).or_default() += clients.connections;
            }
        }
        let mut later = self.returning_clients(&before, &after);
        later.extend(self.related_authorities(&after));
        if self.is_open_beside_domain(&after) && !self.is_open_beside_domain(&before) {
            later.push((DEFAULT_NAME.to_owned(), Harm::OpenBesideDomain));
        }
        found.extend(later.into_iter().map(|harm| (harm, 0)));

        let harmed = found.into_iter().map(|((name, harm), connections)| {
            let store = before.named(&name).or_else(|| after.named(&name));
            let group = store.map_or(DEFAULT.0, |store| store.group);
            Harmed { name, group, harm, connections }
        });
        Judgement { harmed: harmed.collect(), refused }
    }

    /// The store that is harmed through these clients, if any.
    fn harm_to(
        &self,
        clients: &Clients,
        before: &Reader,
        after: &Reader,
    ) -> Option<(String, Harm)> {
        let proof = match &clients.authority[..] {
            [] => Proof::Names(&clients.names),
            key => Proof::Authority(key),
        };
        // A client belongs to the nearest authority in its chain that a store has.
        let is_new = |key: &&Bytes| after.owner(key).is_some() && before.owner(key).is_none();
        let next_proof =
            clients.chain.iter().find(is_new).map_or(proof, |key| Proof::Authority(key));
        let next = self.destination(after, clients, next_proof);

        let Some(store) = self.destination(before, clients, proof) else {
            let strays = next.as_deref() == Some(DEFAULT_NAME)
                && clients.named.is_empty()
                && before.choice_of(proof) == Choice::Gone;
            return strays.then(|| (DEFAULT_NAME.to_owned(), Harm::Strays));
        };
        // An administrator only visits a named store. In `default`, `root` can be a real program.
        let is_visit = clients.has_root_certificate
            && before.choice_of(proof) == Choice::Free
            && store != DEFAULT_NAME;
        let is_host_taken = store == DEFAULT_NAME
            && clients.named.is_empty()
            && after.store_resembling(&clients.host).is_some();
        let group = |catalog: &Reader| catalog.named(&store).map(|found| found.group);
        let harm = match next {
            _ if is_visit => return None,
            // A store that is deleted and created again has only the same name.
            Some(next) if next == store && group(before) != group(after) => Harm::CutOff,
            Some(next) if next == store => return None,
            Some(next) => Harm::MovedTo(next),
            None if is_host_taken => Harm::HostTaken(clients.host.clone()),
            None => Harm::CutOff,
        };
        Some((store, harm))
    }

    /// The store that the next call of these clients reaches. `None` if it is refused.
    fn destination(&self, catalog: &Reader, clients: &Clients, proof: Proof<'_>) -> Option<String> {
        let domain = catalog.domain();
        let named = match &*clients.named {
            "" => domain.and_then(|domain| store_below(&domain, &clients.host)),
            name => Some(name),
        };
        let store = match (named, catalog.choice_of(proof)) {
            (Some(name), _) => name.to_owned(),
            (None, Choice::Store(own)) => own.name.clone(),
            (None, Choice::Free) if catalog.store_resembling(&clients.host).is_none() => {
                DEFAULT_NAME.to_owned()
            }
            (None, _) => return None,
        };
        let serves = if store == DEFAULT_NAME {
            let is_intended = named.is_some() && !self.default_has_users;
            !catalog.is_default_closed() || clients.is_root_in_default || is_intended
        } else {
            catalog.named(&store).is_some() || catalog.awaits_successor(&store)
        };
        (serves && catalog.lets_in(proof, &store)).then_some(store)
    }

    /// The stores that would get a former client. The catalog itself refuses a revoked authority.
    fn returning_clients(&self, before: &Reader, after: &Reader) -> Vec<(String, Harm)> {
        let before = &before.shared.read().catalog;
        let after = &after.shared.read().catalog;
        // A purged store leaves tombstones, and a deleted one still has its names and authorities.
        let is_former = |tombstone: Option<&Tombstone>, owners: Vec<&Arc<Store>>| {
            let are_deleted = owners.iter().all(|store| store.state() == State::Deleted);
            match tombstone {
                Some(tombstone) => tombstone.is_revoked || self.is_from_file,
                None => self.is_from_file && !owners.is_empty() && are_deleted,
            }
        };
        let mut found = Vec::new();
        for store in after.stores.values() {
            for name in &store.client_names {
                let owners = Vec::from_iter(before.listing(name));
                let is_new = owners.iter().all(|owner| owner.group != store.group);
                if is_new && is_former(before.tombstones.names.get(name), owners) {
                    found.push((store.name.clone(), Harm::NameReturns(name.clone())));
                }
            }
        }
        for (key, group) in &after.owners {
            let owner = before.owners.get(key);
            let owners = Vec::from_iter(owner.and_then(|owner| before.stores.get(owner)));
            if owner != Some(group) && is_former(before.tombstones.keys.get(key), owners) {
                let store = after.stores.get(group);
                found.extend(store.map(|store| (store.name.clone(), Harm::AuthorityReturns)));
            }
        }
        found
    }

    /// The stores with an authority above that of another store.
    fn related_authorities(&self, after: &Reader) -> impl Iterator<Item = (String, Harm)> {
        self.signed.iter().filter_map(|(upper, lower)| {
            let upper = after.owner(upper)?;
            let lower = after.owner(lower)?;
            (upper.group != lower.group)
                .then(|| (upper.name.clone(), Harm::Above(lower.name.clone())))
        })
    }

    fn is_open_beside_domain(&self, catalog: &Reader) -> bool {
        catalog.domain().is_some() && !catalog.is_default_closed() && !self.default_has_users
    }
}
