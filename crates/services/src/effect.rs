//! Admits a command by what it adds to the memory of all replicas. They cannot refuse a chosen
//! command, so each command of a client passes this check before its proposal.

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_fair::{Limit, Memory, Reservation};
use conclave_kv::{
    Effect,
    auth::{Access, Caller},
};
use conclave_runtime::{
    limiter::WorkPermit,
    limits::{refuse, refuse_with, reserve},
};
use tokio::time::timeout;
use tonic::Status;

use super::ServiceContext;

/// A command can copy at most this part of the memory limit, as a divisor.
const COPIED_SHARE: usize = 4;
/// Above this part of the memory limit, a node proposes one command at a time. The replicas cannot
/// give such a turn to a part of a transaction across stores, so a part cannot copy more.
const LARGE_SHARE: usize = 64;

/// What a command holds until it is applied.
#[derive(Default)]
pub(crate) struct Admitted {
    _memory: Option<Reservation>,
    _turn: Option<WorkPermit>,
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
        caller: Option<&Caller>,
    ) -> Result<Admitted, Status> {
        let is_full = self.check_memory_for_keys().is_err();
        // Few commands need more, so the futures of the others should not contain this one.
        let admitting = Effect::of(command.clone())
            .filter(|effect| is_full || effect.copies() > 0)
            .map(|effect| Box::pin(self.admit_slowly(effect, is_full, caller)));
        match admitting {
            Some(admitting) => admitting.await,
            None => Ok(Admitted::default()),
        }
    }

    async fn admit_slowly(
        &self,
        effect: Effect,
        is_full: bool,
        caller: Option<&Caller>,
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
        }
        self.load().await?;
        // The store refuses a client without a user. This client must learn nothing about keys.
        if reader.authorize(caller, Access::Identified).is_err() {
            return Ok(Admitted::default());
        }
        if is_full && effect.grows(reader) {
            return Err(refusal(Limit::Keys));
        }

        let large_bytes = self.budget.limit_bytes() / LARGE_SHARE;
        let bytes_max =
            if effect.is_part { large_bytes } else { self.budget.limit_bytes() / COPIED_SHARE };
        let mut bytes =
            effect.copied_bytes(reader, Some(self.limits.request_bytes_max), large_bytes);
        let mut turn = None;
        if bytes > large_bytes {
            let next = timeout(self.request_timeout, self.large_writes.next()).await;
            turn = Some(next.map_err(|_| refusal(Limit::Memory))?);
            bytes = self
                .blocking(move |reader| Ok(effect.copied_bytes(reader, None, bytes_max)))
                .await?;
        }
        if bytes > bytes_max {
            return Err(refuse_with(account, Limit::Memory, EtcdError::RequestTooLarge.into()));
        }
        if bytes == 0 {
            return Ok(Admitted::default());
        }
        let memory = reserve(account, Memory::Requests, bytes, self.request_timeout)
            .await
            .map_err(refusal)?;
        // The changes soon count as unsaved. If a large command counted twice, it would take the
        // room of other stores.
        Ok(match bytes > large_bytes {
            true => Admitted { _memory: None, _turn: turn },
            false => Admitted { _memory: Some(memory), _turn: None },
        })
    }
}
