//! Finds the leases that commands can end, without applying the commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_api::conclave::kv::v1::command::{FeatureOperation, Operation};
use prost::encoding::decode_key;

use crate::command::{AnyOperation, decode, field};

/// The leases that may no longer exist after some commands.
#[derive(Debug, Default)]
pub struct Endangered {
    ids: BTreeSet<i64>,
    has_all: bool,
}

impl Endangered {
    /// Adds the leases that a command can end.
    pub fn add(&mut self, command: &Bytes) {
        use FeatureOperation::*;
        use field::{DELETE_RANGE, LEASE_GRANT, PUT, TXN};

        let first_field = decode_key(&mut command.as_ref());
        if self.has_all || matches!(first_field, Ok((PUT | DELETE_RANGE | TXN | LEASE_GRANT, _))) {
            return;
        }
        match decode(command.clone()).map(|decoded| decoded.operation) {
            Ok(AnyOperation::Basic(Operation::LeaseRevoke(revoke))) => {
                self.ids.insert(revoke.id);
            }
            Ok(AnyOperation::Basic(Operation::ExpireLeases(expire))) => {
                self.ids.extend(expire.leases.iter().map(|lease| lease.id));
            }
            Ok(
                AnyOperation::Basic(_)
                | AnyOperation::Feature(
                    RaiseFeatureLevel(_) | ChangeAuth(_) | ChangeAlarm(_) | Mark(_),
                ),
            ) => {}
            // For example, a step of a transaction can release a revocation that waits for a lock.
            _ => self.has_all = true,
        }
    }

    /// Whether one of the commands can end this lease.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.has_all || self.ids.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use conclave_api::{
        conclave::kv::v1::TransactionStep,
        etcdserverpb::{LeaseRevokeRequest, PutRequest},
    };
    use conclave_consensus::Slot;

    use super::*;
    use crate::{
        Granted,
        command::{self, Revision},
    };

    #[test]
    fn only_commands_that_can_end_a_lease_endanger_it() {
        let next = Revision::Next;
        let revoke = LeaseRevokeRequest { id: 1 };
        let step = TransactionStep::default();
        for (command, expected) in [
            (command::put(next, &PutRequest { lease: 1, ..Default::default() }), [false, false]),
            (command::mark(), [false, false]),
            (command::lease_revoke(next, &revoke), [true, false]),
            (command::lease_revoke(Revision::At(7), &revoke), [true, false]),
            (command::expire_leases(next, &[Granted { id: 2, slot: Slot(1) }]), [false, true]),
            (command::encode(next, field::TRANSACTION_STEP, &step), [true, true]),
            (Bytes::from_static(b"\xff"), [true, true]),
        ] {
            let mut endangered = Endangered::default();
            endangered.add(&command);
            assert_eq!([1, 2].map(|id| endangered.contains(id)), expected, "{command:?}");
        }
    }
}
