//! Lets commands wait for locks of transactions across stores, and runs the commands when they have
//! their locks.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        ExpireLeases,
        command::{FeatureOperation, Operation},
    },
    errors::EtcdError,
};
use conclave_consensus::{Entry, ProposalId, mutant};
use conclave_twopc::{Lock, Patience, TxnId};

use super::{
    locks,
    owners::{Granted, Owner, Role},
};
use crate::{
    command::{self, AnyOperation, Decoded, KvError, Reply},
    execution::{Execution, StateGuard},
    outcomes::Past,
    state::State,
};

impl Execution<'_> {
    /// Applies a command that must respect the locks of transactions across stores. The command
    /// waits if it needs a lock that is not free. This method handles every step of a transaction.
    /// While locks exist, it also handles all other commands, except for
    /// [free puts](super::Across::is_free_put).
    ///
    /// Returns the reply if a client waits for it. Returns `None` if no client waits, or if the
    /// client gets its reply later.
    #[inline(never)]
    pub(crate) fn apply_among_transactions(
        &mut self,
        state: &mut StateGuard<'_>,
        entry: &Entry,
        mut command: Decoded,
        answers: bool,
    ) -> Option<Bytes> {
        if let AnyOperation::Feature(FeatureOperation::TransactionStep(step)) = command.operation {
            return self.step(state, entry, *step, command.caller.as_ref(), answers);
        }
        if let AnyOperation::Basic(Operation::ExpireLeases(expire)) = &mut command.operation {
            self.examine(state, |state| keep_free_leases(state, expire));
        }
        let AnyOperation::Basic(operation) = &command.operation else {
            return self.run(state, entry.slot, command, answers);
        };
        let (revoked_keys, locks, is_free) = self.examine(state, |state| {
            let revoked_keys = locks::revoked_keys(operation, &state.leases);
            let locks = locks::of_operation(operation, &revoked_keys);
            match state.across.as_ref().is_none_or(|across| across.are_free(&locks)) {
                true => (Vec::new(), Vec::new(), true),
                false => (revoked_keys, locks, false),
            }
        });
        let is_free = is_free || mutant!(CommandPassesLocks);
        let is_free = is_free || (mutant!(CommandOvertakes) && none_is_held(state, &locks));
        if is_free || !self.would_run(state, &command) {
            return self.run(state, entry.slot, command, answers);
        }
        let mut owner = Owner::waiting(Owner::id_of_command(entry.slot), Role::Command, entry);
        owner.revoked_keys = revoked_keys;
        match state.across().acquire(owner, locks, Patience::InTurn) {
            Ok(_) => {
                self.reply_later(entry.id, answers);
                None
            }
            Err(_) => answers.then(|| Reply::encode(&Err(TOO_MANY))),
        }
    }

    /// Whether the store would really run this command. False if the store would refuse the
    /// command, or if the command repeats a request with a known outcome. A command that would not
    /// run does not need to wait for locks.
    fn would_run(&mut self, state: &mut StateGuard<'_>, command: &Decoded) -> bool {
        let is_new = command.id.is_none_or(|id| self.past(state, id) == Past::Fresh);
        is_new && state.check(command.caller.as_ref(), &command.operation).is_ok()
    }

    /// Releases the locks of a transaction. Then runs the commands that now have their locks, in
    /// the order of their arrival.
    pub(super) fn release(&mut self, state: &mut StateGuard<'_>, txn: TxnId) {
        let mut granted = Granted::new();
        state.across().release(txn, &mut granted);
        while let Some((_, txn)) = granted.pop_first() {
            let Some(owner) = state.across().owner(txn).cloned() else { continue };
            let keeps_locks = self.resume(state, owner, &mut granted).unwrap_or_else(|error| {
                // The store has already decoded this command once, before the command began to
                // wait.
                panic!("a waiting command is malformed: {error}")
            });
            if !keeps_locks {
                state.across().release(txn, &mut granted);
            }
        }
    }

    /// Runs a command that has waited. Checks the command again, because the state may have changed
    /// in the meantime. Returns whether the command keeps its locks.
    fn resume(
        &mut self,
        state: &mut StateGuard<'_>,
        owner: Owner,
        granted: &mut Granted,
    ) -> Result<bool, KvError> {
        let command = command::decode(owner.command.clone())?;
        let answers = owner.clients.iter().any(|client| self.is_awaited(*client));
        let operation = match command.operation {
            AnyOperation::Feature(FeatureOperation::TransactionStep(step)) => {
                let caller = command.caller.as_ref();
                let (answer, keeps_locks) =
                    self.resume_step(state, owner.txn, *step, caller, answers)?;
                let reply = StateGuard::unlocked(state, move || answer.encode());
                self.reply_late(&owner.clients, &reply);
                return Ok(keeps_locks);
            }
            AnyOperation::Feature(_) => return Err(KvError::Malformed),
            AnyOperation::Basic(operation) => operation,
        };
        let revoked_keys =
            self.examine(state, |state| locks::revoked_keys(&operation, &state.leases));
        if revoked_keys.iter().any(|key| owner.revoked_keys.binary_search(key).is_err()) {
            // While this command waited, an earlier command added keys to the lease. Transactions
            // may have locked the new keys, so the command must also get the locks for these keys.
            let (txn, clients) = (owner.txn, owner.clients.clone());
            let locks = locks::of_operation(&operation, &revoked_keys);
            let across = state.across();
            across.release(txn, granted);
            match across.acquire(Owner { revoked_keys, ..owner }, locks, Patience::InTurn) {
                Ok(true) => granted.extend(across.arrival(txn)),
                Ok(false) => {}
                Err(_) => self.reply_late(&clients, &Reply::encode(&Err(TOO_MANY))),
            }
            return Ok(true);
        }
        let id = if mutant!(WaitingCommandAppliedTwice) { None } else { command.id };
        let command = Decoded { id, operation: AnyOperation::Basic(operation), ..command };
        if let Some(reply) = self.run(state, owner.slot, command, answers) {
            self.reply_late(&owner.clients, &reply);
        }
        Ok(false)
    }

    /// Tells the host that this client gets its reply later. Has no effect if `answers` is false,
    /// because the host then expects no reply.
    pub(super) fn reply_later(&mut self, client: ProposalId, answers: bool) {
        if answers {
            self.late.postponed.push(client);
        }
    }

    /// Answers the clients of a command that has waited.
    pub(super) fn reply_late(&mut self, clients: &[ProposalId], reply: &Bytes) {
        for client in clients {
            if self.is_awaited(*client) {
                *self.replied_bytes += reply.len();
                self.late.replies.push((*client, reply.clone()));
            }
        }
    }
}

const TOO_MANY: KvError = KvError::Etcd(EtcdError::TooManyRequests);

/// Removes a lease from `expire` if a prepared transaction uses the lease or one of its keys. The
/// leader proposes the expiry again later.
///
/// The command `expire` must not wait for the locks, because a new leader could renew the lease
/// during the wait.
fn keep_free_leases(state: &State, expire: &mut ExpireLeases) {
    let State { leases, across, .. } = state;
    let Some(across) = across else { return };
    if mutant!(ExpiryWaits) {
        return;
    }
    if mutant!(ExpiryPassesLocks) {
        return;
    }
    expire.leases.retain(|lease| {
        let keys = locks::keys_of(leases, lease.id);
        !locks::of_lease_and_keys(lease.id, &keys).iter().any(|lock| across.is_held(lock))
    });
}

/// For the mutant `CommandOvertakes`: whether nobody holds one of the locks. Others may wait for
/// them.
fn none_is_held(state: &State, locks: &[Lock]) -> bool {
    state.across.as_ref().is_some_and(|across| !locks.iter().any(|lock| across.is_held(lock)))
}
