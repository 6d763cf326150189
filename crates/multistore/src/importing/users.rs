//! Chooses the users of a store that replaces another one. They are those of the old store, because
//! older users would undo deletions and new passwords.
//!
//! The auth revision never falls under a name. So the handover notices a change that the old store
//! has got while the new one was built.

use std::time::Duration;

use conclave_backend::{NewStore, StoreError};
use conclave_catalog::Store;
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::following::Users;
use futures::future::join_all;
use tokio::time::timeout;

use super::{Imports, unusable};

/// Maximum time to wait for the users of one replica.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Each change of the users increases this pair.
fn version(users: &Users) -> (u64, bool) {
    (users.revision, users.enabled)
}

/// The newest users that a running replica has.
async fn present(imports: &Imports, old: &Store) -> Option<Users> {
    let ask = |node| timeout(ANSWER_MAX, imports.calls.users_at(NodeId(node), GroupId(old.group)));
    let replicas = old.replicas.iter().chain(&old.leaving);
    let answers = join_all(replicas.map(|replica| ask(replica.node))).await;
    answers.into_iter().flatten().flatten().max_by_key(version)
}

/// The users of the successor of `old`. `saved` are those of its snapshot.
pub(super) async fn choose(
    imports: &Imports,
    old: &Store,
    request: &NewStore,
    mut saved: Users,
    has_quorum: bool,
) -> Result<Users, StoreError> {
    let present = present(imports, old).await;
    // A store that has never had users has no deletion to keep, and would open the data to all.
    let is_blank = |users: &Users| !users.enabled && users.revision <= 1;
    if request.old_users || saved.enabled && present.as_ref().is_some_and(is_blank) {
        // A standby needs the auth revision of its source.
        if request.source.is_empty() {
            let highest = saved.revision.max(present.map_or(0, |users| users.revision));
            saved.revision = highest.saturating_add(1);
        }
        return Ok(saved);
    }
    match present {
        Some(present) if version(&present) >= version(&saved) => Ok(present),
        _ if request.has_newest_users => Ok(saved),
        // The snapshot can come from another store. Without a quorum, it can also be the newer one.
        Some(present) if has_quorum => Ok(present),
        _ => Err(unusable(format!(
            "the present users of the store {:?} are unknown: start the members with \
             its replicas, or accept the users of the old data with --old-users",
            old.name
        ))),
    }
}
