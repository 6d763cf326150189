//! Holds the gRPC servers of each store that is in use on this member.
//!
//! The servers of a store start with its first request. They end when this member stops serving the
//! store, or when they are unused for some time. So thousands of idle stores need no memory for
//! servers.

use std::collections::HashMap;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use conclave_backend::ServedStore;
use conclave_services::ServiceContext;
use parking_lot::RwLock;

use super::servers::Servers;

/// The started servers, by the id of their store.
#[derive(Default)]
pub(super) struct ServerCache(RwLock<HashMap<u64, Started>>);

struct Started {
    servers: Arc<Servers>,
    /// The reference count of `servers.context` while no stream is open. Each open stream holds a
    /// reference too, so a higher count means that streams are open.
    references: usize,
    /// Whether a request has used the servers since the last call of `remove_unused`.
    is_used: AtomicBool,
}

impl Started {
    /// Whether the servers use this backend. A store that stops and starts again has a new backend.
    fn serve(&self, backend: &Arc<dyn ServedStore>) -> bool {
        ptr::addr_eq(Arc::as_ptr(&self.servers.context.backend), Arc::as_ptr(backend))
    }

    /// Whether a call waits for its answer, or a stream is open.
    fn has_calls(&self) -> bool {
        Arc::strong_count(&self.servers) > 1
            || Arc::strong_count(&self.servers.context) > self.references
    }

    /// Whether the store has leases, and the servers have recorded which clients use leases. The
    /// console shows these records.
    fn knows_lease_clients(&self) -> bool {
        let context = &self.servers.context;
        context.lease_clients.as_ref().is_some_and(|clients| !clients.is_empty())
            && context.backend.reader().stats().leases > 0
    }
}

impl ServerCache {
    /// Returns the servers for this backend. If there are none, calls `start` to create them.
    pub(super) fn find_or_start(
        &self,
        backend: &Arc<dyn ServedStore>,
        start: impl FnOnce() -> Servers,
    ) -> Arc<Servers> {
        let find = |all: &HashMap<u64, Started>| {
            let started = all.get(&backend.store_id()).filter(|started| started.serve(backend))?;
            started.is_used.store(true, Ordering::Relaxed);
            Some(Arc::clone(&started.servers))
        };
        if let Some(servers) = find(&self.0.read()) {
            return servers;
        }
        let mut all = self.0.write();
        // Another request may have started the servers in the meantime.
        if let Some(servers) = find(&all) {
            return servers;
        }
        let servers = Arc::new(start());
        let references = Arc::strong_count(&servers.context);
        let started =
            Started { servers: Arc::clone(&servers), references, is_used: AtomicBool::new(true) };
        all.insert(backend.store_id(), started);
        servers
    }

    /// The backend that the servers of a store use.
    pub(super) fn backend(&self, id: u64) -> Option<Arc<dyn ServedStore>> {
        Some(Arc::clone(&self.0.read().get(&id)?.servers.context.backend))
    }

    /// The state of all stores whose servers have started.
    pub(super) fn all(&self) -> Vec<Arc<ServiceContext>> {
        self.0.read().values().map(|started| Arc::clone(&started.servers.context)).collect()
    }

    pub(super) fn remove(&self, backend: &Arc<dyn ServedStore>) {
        self.remove_if(backend, |_| true);
    }

    /// Removes the servers for this backend, unless one of the following holds:
    ///
    /// - A request has used them since the last call of this method.
    /// - A call waits for its answer, or a stream is open.
    /// - The store requires authentication, and only the servers hold the users' tokens.
    /// - The store has leases, and the servers have recorded which clients use leases. The console
    ///   shows these records.
    pub(super) fn remove_unused(&self, backend: &Arc<dyn ServedStore>) {
        self.remove_if(backend, |started| {
            !started.is_used.swap(false, Ordering::Relaxed)
                && !started.has_calls()
                && (backend.tokens().is_some() || !backend.reader().requires_authentication())
                && !started.knows_lease_clients()
        });
    }

    fn remove_if(&self, backend: &Arc<dyn ServedStore>, condition: impl Fn(&Started) -> bool) {
        let (id, mut all) = (backend.store_id(), self.0.write());
        let found = all.get(&id).is_some_and(|found| found.serve(backend) && condition(found));
        let removed = if found { all.remove(&id) } else { None };
        drop(all);
        drop(removed);
    }
}
