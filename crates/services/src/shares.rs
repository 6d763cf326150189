//! Keeps the requests of a store within its share of the node's memory and threads.

use conclave_api::errors::EtcdError;
use conclave_fair::{Limit, Memory, Reservation, Resource};
use conclave_kv::{KvError, Reader};
use conclave_runtime::limiter::Limiter;
use conclave_runtime::limits::{refuse, refuse_with, reserve};
use tokio::time::timeout;
use tonic::Status;

use crate::context::{ServiceContext, refusal};

impl ServiceContext {
    /// Runs a long read on a separate thread, which is allowed to block. The stores take turns. A
    /// read waits for its turn no longer than the request's timeout.
    pub async fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let turn = timeout(self.request_timeout, self.long_reads.next()).await;
        let late = |_| refuse_with(&self.account, Limit::Reads, self.timed_out().into());
        let turn = turn.map_err(late)?;
        let reader = self.backend.reader().clone();
        turn.run(move || read(&reader)).await?.map_err(refusal)
    }

    /// The turns of any store of this node for long reads, even if no client uses it here.
    pub fn long_reads_of(&self, store: u64) -> Limiter {
        self.long_reads.of_store(&self.budget.account(store), Resource::Reads)
    }

    /// Runs a short read directly, and any other read like [`blocking`](Self::blocking).
    pub(crate) async fn run_read<T: Send + 'static>(
        &self,
        is_short: bool,
        read: impl FnOnce(&Reader) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        match self.backend.reader() {
            reader if is_short && reader.is_loaded() => read(reader).map_err(refusal),
            _ => Box::pin(self.blocking(read)).await,
        }
    }

    /// Loads an idle store on a separate thread.
    pub(crate) async fn load(&self) -> Result<(), Status> {
        if !self.backend.reader().is_loaded() {
            Box::pin(self.blocking(|reader| Ok(reader.load()?))).await?;
        }
        Ok(())
    }

    /// Reserves the memory for an answer. Waits no longer than the request's timeout.
    pub(crate) async fn room_for(&self, bytes: usize) -> Result<Reservation, Status> {
        let room = reserve(&self.account, Memory::Answers, bytes, self.request_timeout).await;
        room.map_err(|limit| refuse(&self.account, limit))
    }

    /// Converts an error of the backend. If a queue was full, the result names `limit`.
    pub(crate) fn at_limit(&self, error: EtcdError, limit: Limit) -> Status {
        match error {
            EtcdError::TooManyRequests => refuse(&self.account, limit),
            error => error.into(),
        }
    }
}
