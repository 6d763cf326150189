//! Refuses requests at a limit. All refusals look the same to clients and to operators.

use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_fair::{Account, Limit, Memory, Reservation, Resource};
use tokio::time::{Instant, timeout};
use tonic::{Status, metadata::MetadataValue};

use crate::utc;

/// The trailer that names the limit.
pub const TRAILER: &str = "conclave-limit";

/// If a client gives up after it has waited this long for memory, its request counts as refused.
/// Otherwise operators would not see a limit whose clients have short timeouts.
const ABANDONED_MIN: Duration = Duration::from_secs(1);

/// Counts a refusal, and returns the error for the client. The error says that the request had no
/// effect. The log gets at most one line a minute for each store and limit.
#[must_use]
pub fn refuse(account: &Account, limit: Limit) -> Status {
    let status = match limit {
        Limit::Keys => EtcdError::NoSpace.into(),
        // For its own full queue, etcd's server sends this text with the code `Unknown`.
        Limit::Writes | Limit::Reads | Limit::Logins => EtcdError::TooManyRequests.into(),
        _ => Status::resource_exhausted(EtcdError::TooManyRequests.text()),
    };
    refuse_with(account, limit, status)
}

/// Like [`refuse`], for a call whose answer is dropped. If the call `only_reads`, the error is the
/// same. Otherwise the error says that the outcome is unknown.
#[must_use]
pub fn refuse_answer(account: &Account, limit: Limit, only_reads: bool) -> Status {
    if only_reads {
        return refuse(account, limit);
    }
    refuse_with(account, limit, EtcdError::Timeout.into())
}

/// Like [`refuse`], with the code and the text of `status`.
#[must_use]
pub fn refuse_with(account: &Account, limit: Limit, mut status: Status) -> Status {
    account.add_refusal(limit);
    if account.is_first_report(limit, utc::now().as_secs() / 60) {
        tracing::warn!(
            store = account.name(),
            limit = limit.name(),
            refused = account.refusals(limit),
            "refused a request at a limit: {}",
            remedy(limit)
        );
    }
    status.metadata_mut().insert(TRAILER, MetadataValue::from_static(limit.name()));
    status
}

/// What an operator can do if a store reaches a limit.
#[must_use]
pub(crate) fn remedy(limit: Limit) -> &'static str {
    match limit {
        Limit::Memory => "raise --memory-limit, or let the store's clients ask for less at once",
        Limit::Keys => "delete keys, users or roles, raise --memory-limit, or add nodes",
        Limit::Answers => "look for clients that do not read their answers, or list with a limit",
        Limit::Connections => {
            "look for a client that leaks connections, or raise the limit with `conclave store set \
             NAME --max-connections=NUMBER`"
        }
        Limit::Watches => {
            "look for a client that leaks watches, or raise the limit with `conclave store set \
             NAME --max-watches=NUMBER`"
        }
        Limit::Logins => "let the store's clients keep their tokens, or use certificates",
        Limit::Snapshots => "save fewer snapshots of the store at once",
        _ => {
            "slow down the store's clients, or raise its share with `conclave store set NAME \
             --weight=NUMBER`"
        }
    }
}

/// Reserves memory, and waits for it at most for `patience`.
///
/// # Errors
/// The limit because of which the caller must refuse the request.
pub async fn reserve(
    account: &Account,
    memory: Memory,
    bytes: usize,
    patience: Duration,
) -> Result<Reservation, Limit> {
    let mut wait = Wait { account, began: Instant::now(), is_abandoned: true };
    let outcome = timeout(patience, account.reserve(memory, bytes)).await;
    wait.is_abandoned = false;
    outcome.unwrap_or_else(|_| account.try_reserve(memory, bytes))
}

struct Wait<'a> {
    account: &'a Account,
    began: Instant,
    is_abandoned: bool,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let waited = self.began.elapsed();
        self.account.add_wait(Resource::Memory, waited);
        if self.is_abandoned && waited >= ABANDONED_MIN {
            drop(refuse(self.account, Limit::Memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_fair::Budget;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_counts_as_a_refusal_if_the_client_gives_up() {
        let account = Budget::new(1 << 20).account(1);
        let _full = account.count(Memory::Cache, 1 << 20);
        for (patience, refusals) in [(ABANDONED_MIN / 2, 0), (5 * ABANDONED_MIN, 1)] {
            let waiting = reserve(&account, Memory::Answers, 1 << 19, 7 * ABANDONED_MIN);
            timeout(patience, waiting).await.unwrap_err();
            assert_eq!(account.refusals(Limit::Memory), refusals);
        }
    }
}
