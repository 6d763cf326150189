//! Runs the workloads of a team. A *team* is a set of clients that use the same keys. Each team has
//! keys and leases of its own, so the checkers examine each team separately.

use conclave_api::etcdserverpb::TxnResponse;
use conclave_consensus::GroupId;

use super::{
    Wanted,
    bank::{Bank, Transfer},
    lists::{Listed, Lists},
    rows::{Operation, Rows},
};
use crate::{
    check::{LeaseEnd, Violation},
    clock::SimTime,
    rng::Rng,
};

/// What a client has asked for.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    Transfer(Transfer),
    Audit,
    List(Listed),
    Row(Operation),
}

/// The workloads of a team, and the checkers of their answers.
#[derive(Debug)]
pub(super) struct Team {
    bank: Bank,
    lists: Lists,
    rows: Rows,
    /// Whether a client has read all accounts of the bank workload since the end of the faults.
    pub(super) is_audited: bool,
}

impl Team {
    /// Creates the team with the given `number`. Its clients use the given `stores`.
    pub(super) fn new(number: u32, stores: &[GroupId], drift_ppm: u64) -> Self {
        Self {
            bank: Bank::new(number, stores.to_vec()),
            lists: Lists::new(number, stores.to_vec()),
            rows: Rows::new(number, stores.to_vec(), drift_ppm),
            is_audited: false,
        }
    }

    /// The next request of a client.
    pub(super) fn think(&mut self, rng: &mut Rng) -> (Asked, Wanted) {
        let lists = &mut self.lists;
        let list = |(listed, wanted)| (Asked::List(listed), wanted);
        match rng.below(100) {
            0..20 => {
                let (transfer, wanted) = self.bank.transfer(rng);
                (Asked::Transfer(transfer), wanted)
            }
            20..24 => (Asked::Audit, self.bank.audit()),
            24..44 => list(lists.append(rng)),
            44..50 => list(lists.write()),
            50..55 => list(lists.read(rng)),
            55..65 => list(lists.skew()),
            _ => {
                let (operation, wanted) = self.rows.operate(rng);
                (Asked::Row(operation), wanted)
            }
        }
    }

    /// Returns a request that reads all accounts of the bank workload.
    pub(super) fn audit(&self) -> Wanted {
        self.bank.audit()
    }

    /// Checks the responses to a request.
    pub(super) fn done(
        &mut self,
        asked: &Asked,
        times: (SimTime, SimTime),
        responses: &[TxnResponse],
    ) -> Result<(), Violation> {
        match asked {
            Asked::Transfer(transfer) => self.bank.transferred(transfer, responses),
            Asked::Audit => {
                self.is_audited = true;
                self.bank.audited(responses)
            }
            Asked::List(listed) => self.lists.answered(listed, Some(responses)),
            Asked::Row(operation) => self.rows.ended(operation, times, Some(responses)),
        }
    }

    /// Records that a request had no effect.
    pub(super) fn refused(&mut self, asked: &Asked) -> Result<(), Violation> {
        match asked {
            Asked::List(listed) => self.lists.answered(listed, None),
            Asked::Row(operation) => self.rows.refused(operation),
            Asked::Transfer(_) | Asked::Audit => Ok(()),
        }
    }

    /// Records that the outcome of a request is unknown.
    pub(super) fn lost(
        &mut self,
        asked: &Asked,
        times: (SimTime, SimTime),
    ) -> Result<(), Violation> {
        match asked {
            Asked::List(listed) => self.lists.lost(listed),
            Asked::Row(operation) => self.rows.ended(operation, times, None)?,
            Asked::Transfer(_) | Asked::Audit => {}
        }
        Ok(())
    }

    /// Checks the whole history. `ended` contains the time at which each lease ended.
    pub(super) fn check(
        &mut self,
        ended: impl Iterator<Item = (i64, SimTime)>,
    ) -> Result<(), Violation> {
        self.lists.check()?;
        self.rows.check_end()?;
        self.rows.check.never_early(ended.map(|(lease, at)| LeaseEnd { lease, node: 0, at }))
    }

    /// Records that the clock of a node jumped forward. The lease check does not know which node
    /// ends a lease. So all clock jumps and all lease ends are recorded as events of node 0.
    pub(super) fn clock_jumped(&mut self, at: SimTime, by: SimTime) {
        self.rows.check.jumped(0, at, by);
    }
}
