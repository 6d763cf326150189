//! Says what the membership needs from the catalog when one member takes the place of another.

use std::sync::{Arc, Weak};

use conclave_api::errors::EtcdError;
use conclave_backend::BoxFuture;

use super::Members;

/// The catalog's part in the replacement of a member.
pub trait Succession: Send + Sync {
    /// The stores that cannot go on without the data of `node`, as `--give-up-stores` names them.
    fn endangered_without(&self, node: u64) -> BoxFuture<'_, Vec<String>>;

    /// Gives the registered node `by` the zone, the pool, the weight and the drain of `former`.
    fn pass_on(&self, former: u64, by: u64) -> BoxFuture<'_, Result<(), EtcdError>>;

    /// Whether the catalog still needs the address of a removed member, to keep its pool.
    fn needs_address(&self, node: u64) -> bool;
}

#[doc(hidden)]
impl Members {
    pub fn set_succession(&self, succession: Weak<dyn Succession>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.succession.set(succession);
    }

    pub(super) fn succession(&self) -> Option<Arc<dyn Succession>> {
        self.succession.get().and_then(Weak::upgrade)
    }

    /// The peer addresses of a node. They are known a moment before it becomes a member, and a
    /// while after its removal.
    pub fn peer_urls(&self, node: u64) -> Option<Vec<String>> {
        self.addresses().remove(&node)
    }
}
