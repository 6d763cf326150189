//! Counts the connections of each store, and admits each call to the account of its store.
//!
//! A connection takes a *seat* in each store that it uses, and keeps the seat until it closes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use conclave_backend::Stores;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_fair::{Account, Budget, Limit, Memory};
use conclave_runtime::{answers::Kind, body_limits::CallMemory, limits::refuse};
use conclave_services::methods::{Method, Server};
use http::HeaderMap;
use parking_lot::Mutex;
use tonic::Status;

use super::Client;

/// By default, a store can have one connection for this many bytes of the memory limit. The
/// connections then use about an eighth of the limit.
const LIMIT_BYTES_PER_CONNECTION: usize = 512 << 10;
/// Number of connections that a store can have even if the memory is full.
const CONNECTIONS_MIN: usize = 256;

type Counts = Arc<Mutex<HashMap<u64, usize>>>;

/// The stores, as users of this member's connections and memory.
pub(crate) struct Tenants {
    budget: Budget,
    stores: Arc<dyn Stores>,
    /// For handshakes, health checks, operators, and clients without a store.
    pub(crate) anonymous: Account,
    connections: Counts,
    /// Each connection with a seat has a clone.
    seated: Arc<()>,
}

#[derive(Debug)]
pub(super) struct Seat {
    pub(super) account: Account,
    connections: Counts,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let (id, mut connections) = (self.account.id(), self.connections.lock());
        if let Some(count @ 2..) = connections.remove(&id) {
            connections.insert(id, count - 1);
        }
    }
}

impl Tenants {
    pub(crate) fn new(budget: Budget, stores: Arc<dyn Stores>) -> Self {
        budget.account(DEFAULT.0).set_name(DEFAULT_NAME);
        Self {
            anonymous: budget.anonymous_account(),
            budget,
            stores,
            connections: Arc::default(),
            seated: Arc::default(),
        }
    }

    /// Returns the account for a call to `store`. `client` is `None` for a forwarded call, whose
    /// connection counts on the forwarding member.
    ///
    /// # Errors
    /// The refusal, if the store has too many connections.
    pub(crate) fn enter(
        &self,
        store: Option<u64>,
        method: Option<&Method>,
        client: Option<&Client>,
    ) -> Result<Account, Status> {
        use Server::{Console, Health, Nodes, Stores};
        // The clients of `default` must not lock out operators and load balancers.
        let is_of_node = method.is_some_and(|it| {
            matches!(it.server, Health | Stores | Nodes | Console) || it.path.ends_with("/Status")
        });
        let store = store.filter(|id| !(is_of_node && *id == DEFAULT.0));
        match (client.and_then(|client| self.seat(store, client)), store) {
            (Some(account), _) => Ok(account),
            (None, Some(_)) if client.is_some() => {
                Err(refuse(&self.account(store), Limit::Connections))
            }
            (None, _) => Ok(self.account(store)),
        }
    }

    pub(crate) fn account(&self, store: Option<u64>) -> Account {
        store.map_or_else(|| self.anonymous.clone(), |id| self.budget.account(id))
    }

    /// Finds or takes a seat. A connection that gets no seat at all is closed soon.
    pub(crate) fn seat(&self, store: Option<u64>, client: &Client) -> Option<Account> {
        let (id, mut seats) = (store.unwrap_or(self.anonymous.id()), client.seats.lock());
        if store.is_some() {
            client.store.store(id, Relaxed);
        }
        if let Some(seat) = seats.get(&id) {
            return Some(seat.account.clone());
        }
        let (account, mut connections) = (self.account(store), self.connections.lock());
        let count = connections.get(&id).copied().unwrap_or(0);
        let seated = Arc::strong_count(&self.seated) - 1;
        let is_full = count >= self.connections_max(&account, client, seated);
        client.is_unwanted.store(is_full && seats.is_empty(), Relaxed);
        if is_full {
            return None;
        }
        connections.insert(id, count + 1);
        drop(connections);
        client.seated.get_or_init(|| Arc::clone(&self.seated));
        seats.insert(id, Seat { account: account.clone(), connections: self.connections.clone() });
        Some(account)
    }

    fn connections_max(&self, account: &Account, client: &Client, seated: usize) -> usize {
        if let Some(own) = account.connections_max() {
            return own as usize;
        }
        // Without other stores, there is nobody to protect.
        let is_named = ![DEFAULT.0, self.anonymous.id()].contains(&account.id());
        if !is_named && self.stores.catalog().reader().is_none_or(|it| it.stores().is_empty()) {
            return usize::MAX;
        }
        let limit_bytes = self.budget.limit_bytes();
        let is_full = self.budget.used_bytes() > limit_bytes / 8 * 7;
        let by_memory = if is_full { 0 } else { limit_bytes / LIMIT_BYTES_PER_CONNECTION };
        // A store leaves as many descriptors as it takes. Connections without a seat do not count,
        // or a flood of them would get the neighbours refused.
        by_memory.max(CONNECTIONS_MIN).min(client.places_max.saturating_sub(seated).max(1))
    }
}

/// Reserves the memory for a new call, and returns the kind of its answer.
pub(crate) fn admit(
    account: &Account,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(CallMemory, Kind), Status> {
    let (memory, kind) = match method.path.rsplit('/').next().unwrap_or_default() {
        "Range" | "RangeStream" => (Memory::Requests, Kind::Read),
        // Calls that free memory must not depend on the store's other requests. Each use of memory
        // has its own minimum.
        "DeleteRange" | "Compact" | "LeaseRevoke" | "Unlock" | "Resign"
            if account.bytes_of(Memory::Answers) < account.bytes_of(Memory::Requests) =>
        {
            (Memory::Answers, Kind::Write)
        }
        // Renewals must work while the watches of their store fill its share.
        "LeaseKeepAlive" => (Memory::Requests, Kind::Stream),
        _ if method.is_stream() => (Memory::Watches, Kind::Stream),
        _ => (Memory::Requests, Kind::Write),
    };
    Ok((CallMemory::admit(account, memory, head_bytes(headers))?, kind))
}

/// The memory of headers. Each has an entry of about 100 bytes in the map.
pub(crate) fn head_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| 100 + name.as_str().len() + value.len()).sum()
}
