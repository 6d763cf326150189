//! Admits a command by what it adds to the memory of all replicas. They cannot refuse a chosen
//! command, so each command of a client passes this check before its proposal.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_consensus::node_mutant;
use conclave_fair::{Limit, Memory};
use conclave_kv::{Effect, auth::Access};
use conclave_platform::task::spawn_on;
use conclave_runtime::limits::{refuse, refuse_with, reserve};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::ServiceContext;

/// A command can copy at most this part of the memory limit, as a divisor.
const COPIED_SHARE: usize = 4;
/// Above this part of the memory limit, a node proposes one command at a time. The replicas cannot
/// give such a turn to a part of a transaction across stores, so a part cannot copy more.
const LARGE_SHARE: usize = 64;

/// A proposal goes on if its client gives up. It then keeps its room for this time.
const ABANDONED_FOR: Duration = Duration::from_secs(2);

/// What a command holds until it is applied.
#[derive(Default)]
pub(crate) struct Admitted(Option<Box<dyn Send + Sync>>);

impl Admitted {
    pub(crate) fn applied(&mut self) {
        self.0 = None;
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if let Some(room) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            spawn_on(&runtime, async move {
                sleep(ABANDONED_FOR).await;
                drop(room);
            });
        }
    }
}

impl ServiceContext {
    /// Checks that all replicas have memory for more keys.
    pub(crate) fn check_memory_for_keys(&self) -> Result<(), Limit> {
        match self.backend.others_keys_bytes_max() {
            Some(max) if self.account.bytes_of(Memory::Keys) as u64 >= max => Err(Limit::Keys),
            _ => self.account.check_growth(),
        }
    }

    pub(crate) async fn admit_effect(
        &self,
        command: &Bytes,
        user: &Credentials,
    ) -> Result<Admitted, Status> {
        let is_full = self.check_memory_for_keys().is_err();
        let is_full = is_full && !node_mutant!(KeysExceedMemory);
        // Few commands need more, so the futures of the others should not contain this one.
        let admitting = Effect::of(command.clone())
            .filter(|effect| is_full || effect.copies() > 0)
            .map(|effect| Box::pin(self.admit_slowly(effect, is_full, user)));
        match admitting {
            Some(admitting) => admitting.await,
            None => Ok(Admitted::default()),
        }
    }

    async fn admit_slowly(
        &self,
        effect: Effect,
        is_full: bool,
        user: &Credentials,
    ) -> Result<Admitted, Status> {
        let (reader, account, has_id) = (self.backend.reader(), &self.account, effect.has_id);
        let refusal = |limit| match has_id {
            // An earlier attempt with this id may have taken effect, so the error is not final.
            true => refuse_with(account, limit, EtcdError::TooManyRequests.into()),
            false => refuse(account, limit),
        };
        // The checks look at stored keys, so this member must know all acknowledged writes. A
        // single copy is no larger than an ordinary put.
        if is_full || effect.copies() > 1 {
            self.read_barrier().await?;
            // A client without a user must learn nothing about keys.
            let _ = self.permit(user, Access::Identified)?;
        }
        self.load().await?;
        if is_full && effect.grows(reader) {
            return Err(refusal(Limit::Keys));
        }

        let (limit_bytes, effect) = (self.budget.limit_bytes(), Arc::new(effect));
        let (large_bytes, all_bytes_max) = (limit_bytes / LARGE_SHARE, limit_bytes / COPIED_SHARE);
        let measure = |bytes_max| {
            let effect = Arc::clone(&effect);
            self.blocking(move |reader| Ok(effect.copied_bytes(reader, None, bytes_max)))
        };
        let guess = Some(self.limits.request_bytes_max);
        let mut bytes = match effect.copied_bytes(reader, guess, large_bytes) {
            0 => return Ok(Admitted::default()),
            guessed if guessed <= large_bytes => guessed,
            _ => measure(large_bytes).await?,
        };
        let mut turn = None;
        if bytes > large_bytes && !effect.is_part {
            let next = timeout(self.request_timeout, self.large_writes.next()).await;
            turn = Some(next.map_err(|_| refusal(Limit::Memory))?);
            self.read_barrier().await?;
            bytes = measure(all_bytes_max).await?;
        }
        if bytes > if effect.is_part { large_bytes } else { all_bytes_max } {
            return Err(refuse_with(account, Limit::Memory, EtcdError::RequestTooLarge.into()));
        }
        let postponed = Effect::postponed(reader);
        if !postponed.is_empty() {
            let others = self.blocking(move |reader| {
                let effects = postponed.into_iter().filter_map(Effect::of);
                Ok(effects.map(|it| it.copied_bytes(reader, guess, all_bytes_max)).sum::<usize>())
            });
            if bytes + others.await? > all_bytes_max {
                return Err(refusal(Limit::Memory));
            }
        }
        let memory = reserve(account, Memory::Requests, bytes, self.request_timeout)
            .await
            .map_err(refusal)?;
        // The changes soon count as unsaved. If a large command counted twice, it would take the
        // room of other stores.
        Ok(Admitted(Some(match turn {
            Some(turn) => Box::new(turn),
            None => Box::new(memory),
        })))
    }
}
