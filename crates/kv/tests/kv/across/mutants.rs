//! Switches on the known bugs that the simulator never or rarely detects. The test of each rule
//! must fail.

use std::panic::catch_unwind;

use conclave_consensus::Mutant;

use super::{leases, locking, restarting};

#[test]
fn each_bug_outside_the_simulator_fails_the_test_of_its_rule() {
    let undetectable = Mutant::ALL.iter().copied().filter(|mutant| mutant.has_own_test());
    for mutant in undetectable.chain([Mutant::ExpiryWaits]) {
        let test: fn() = match mutant {
            Mutant::CommandOvertakes => {
                locking::commands_that_wait_run_in_the_order_of_their_arrival
            }
            Mutant::PartWithoutPermission => locking::a_command_without_permission_does_not_wait,
            Mutant::LocksInHistoryHash => {
                restarting::only_the_checksum_of_the_whole_state_includes_transactions
            }
            Mutant::ExpiryWaits => leases::an_expiry_never_waits,
            _ => panic!("{mutant:?} has no test"),
        };
        Mutant::choose_here(Some(mutant));
        let outcome = catch_unwind(test);
        Mutant::choose_here(None);
        assert!(outcome.is_err(), "{mutant:?} survived");
    }
}
