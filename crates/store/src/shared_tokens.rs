//! Keeps the simple tokens of all stores on this node, and confirms them to other members.
//!
//! A replica reads new tokens from its log. It misses the tokens that are older than its snapshot
//! or its last checkpoint, and it forgets the tokens that clients use only at other replicas. But a
//! move sends a client to another replica without the client's knowledge. So a member asks the
//! other members before it refuses a token. Only the token's digest travels.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_auth::SimpleTokens;
use conclave_consensus::{GroupId, NodeId, node_mutant};
use conclave_kv::{
    Reader,
    auth::{IssueToken, TokenObserver as _},
};
use conclave_membership::calls::{self, Call, Field};
use conclave_replica::Handle;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};

/// Maximum time of a search. After this time, the token is refused.
const SEARCH_MAX: Duration = Duration::from_secs(1);
/// Maximum number of searches at the same time. Further searches wait. So clients with wrong tokens
/// leave room for other requests between the members.
const SEARCHES_MAX: usize = 16;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Answer {
    #[prost(message, optional, tag = "18")]
    found: Option<IssueToken>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Wanted {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(bytes = "bytes", tag = "2")]
    digest: Bytes,
}

impl Call for Wanted {
    const FIELD: Field = Field::Token;
    type Answer = Answer;
}

/// The tokens of each store. They stay after the store's replica has left this node.
#[derive(Debug)]
pub struct SharedTokens {
    ttl: Duration,
    stores: Mutex<HashMap<GroupId, Arc<SimpleTokens>>>,
    searches: Semaphore,
}

impl SharedTokens {
    /// Starts without tokens. A token expires if no request uses it for `ttl`.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, stores: Mutex::default(), searches: Semaphore::new(SEARCHES_MAX) }
    }

    /// Begins to collect the tokens of a store. Call this before the replica applies its log.
    pub(crate) fn collect(&self, group: GroupId, reader: &Reader) -> Arc<SimpleTokens> {
        let (tokens, mut stores) = (SimpleTokens::new(self.ttl, reader), self.stores.lock());
        if stores.len() == stores.capacity() {
            stores.retain(|_, tokens| Arc::strong_count(tokens) > 1 || !tokens.have_expired());
        }
        stores.insert(group, Arc::clone(&tokens));
        tokens
    }

    /// Answers another member.
    pub(crate) fn answer(&self, Wanted { group, digest }: Wanted) -> Answer {
        if node_mutant!(TokenOfAnyStore) {
            return self.answer_from_any_store(&digest);
        }
        Answer { found: self.of(GroupId(group)).and_then(|tokens| tokens.confirm(digest)) }
    }

    /// Asks `members` for a token, and keeps the token if one of them confirms it.
    pub(crate) async fn search(
        &self,
        handle: &Handle,
        members: Vec<NodeId>,
        group: GroupId,
        digest: Bytes,
    ) {
        let request = Wanted { group: group.0, digest };
        let search = async {
            let _turn = self.searches.acquire().await;
            let mut answers: FuturesUnordered<_> =
                members.into_iter().map(|member| calls::ask(handle, member, &request)).collect();
            loop {
                let answer = answers.next().await?;
                if let Some(found) = answer.and_then(|of| of.found) {
                    return Some(found);
                }
            }
        };
        if let Ok(Some(found)) = timeout(SEARCH_MAX, search).await
            && let Some(tokens) = self.of(group)
        {
            tokens.issued(&[found]);
        }
    }

    fn of(&self, group: GroupId) -> Option<Arc<SimpleTokens>> {
        self.stores.lock().get(&group).cloned()
    }

    /// For the mutant `TokenOfAnyStore`: looks for a token in all stores.
    fn answer_from_any_store(&self, digest: &Bytes) -> Answer {
        let found = self.stores.lock().values().find_map(|tokens| tokens.confirm(digest.clone()));
        Answer { found }
    }
}
