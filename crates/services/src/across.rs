//! Applies a command to one store as a step of a transaction across stores. The command runs on
//! behalf of a user of that store.

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_fair::Limit;
use conclave_kv::command;
use conclave_kv::feature::Feature;
use tonic::Status;

use super::ServiceContext;
use super::context::Origin;

impl ServiceContext {
    /// Applies a command, and returns the reply of the state machine. The store checks the user's
    /// permissions. An empty command only raises the feature level, if necessary, so that the store
    /// accepts transactions across stores.
    pub async fn take_part(&self, user: &Credentials, command: Bytes) -> Result<Bytes, Status> {
        if self.backend.is_learner() {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        if command.is_empty() {
            if self.backend.reader().feature_level() < Feature::Transactions.level() {
                self.backend.require_base_level().await?;
            }
            return Ok(command);
        }
        if let Some(full) = self.refuse_at_disk(&command) {
            return Err(Status::resource_exhausted(full));
        }
        self.check_quota(&Origin::MEMBER, &command).await?;
        self.wait_for_token(user).await?;
        let caller = self.auth.caller(user)?;
        let mut admitted = self.admit_effect(&command, user).await?;
        let command = match caller {
            Some(caller) => command::called_by(&command, &caller),
            None => command,
        };
        let reply = self.propose(command).await;
        admitted.applied();
        reply.map_err(|error| self.at_limit(error, Limit::Writes))
    }
}
