//! Remembers when the clients of each store's authority were last connected.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_tls::KeyId;
use parking_lot::Mutex;

use super::peer_requests::Topic;
use super::{Console, now_ms};

/// The uses on this member. Only an authority from the catalog gets an entry.
pub(super) type Uses = Arc<Mutex<BTreeMap<KeyId, pb::CredentialUse>>>;

/// Counts one connection until it is dropped.
pub struct InUse(Uses, KeyId);

impl Drop for InUse {
    fn drop(&mut self) {
        if let Some(used) = self.0.lock().get_mut(&self.1) {
            used.connections -= 1;
            used.last_used_at = now_ms() / 1_000;
        }
    }
}

impl Console {
    /// Records that a client of this authority has connected.
    pub fn begin_use(&self, authority: KeyId) -> InUse {
        self.uses.lock().entry(authority).or_default().connections += 1;
        InUse(Arc::clone(&self.uses), authority)
    }

    pub(super) fn own_uses(&self) -> pb::CredentialUses {
        let mut own = pb::CredentialUses::default();
        own.known_since = self.started_ms.div_ceil(1_000);
        for (key, used) in &*self.uses.lock() {
            let mut used = used.clone();
            used.key = key.to_vec().into();
            if used.connections > 0 {
                used.last_used_at = now_ms() / 1_000;
            }
            own.uses.push(used);
        }
        own
    }

    pub(super) async fn all_uses(&self) -> pb::CredentialUses {
        let here = |()| async { self.own_uses() };
        let ask = |member: Member| self.ask(member.id, (Topic::Credentials, 0), (), here);
        let (answers, silent) = self.ask_all(ask).await;
        let mut all = pb::CredentialUses::default();
        all.silent_members = silent;
        for answer in answers {
            all.known_since = all.known_since.max(answer.known_since);
            all.uses.extend(answer.uses);
        }
        all
    }
}
