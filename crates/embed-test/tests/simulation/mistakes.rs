//! The default settings find each mistake, and name it.

use crate::bank::{Mistake, simulation};

#[test]
#[should_panic = ": seconds: "]
fn a_clock_in_apply_is_found() {
    simulation(Some(Mistake::ClockInApply)).run();
}

#[test]
#[should_panic = ": audited: Some("]
fn the_order_of_a_hash_map_is_found() {
    simulation(Some(Mistake::OrderOfHashMap)).run();
}

#[test]
#[should_panic = "\n  restored: unsaved_count: 0,"]
fn a_field_that_the_snapshot_lacks_is_found() {
    simulation(Some(Mistake::UnsavedField)).run();
}

#[test]
#[should_panic = "an invoice was paid twice"]
fn a_repeat_after_an_unknown_outcome_is_found() {
    simulation(Some(Mistake::RepeatAfterUnknown)).run();
}

#[test]
#[should_panic = "an invoice was paid twice"]
fn a_decision_from_a_local_read_is_found() {
    simulation(Some(Mistake::DecisionFromLocalRead)).run();
}

#[test]
#[should_panic = "the work on n"]
fn a_panic_in_the_work_of_a_node_is_found() {
    simulation(None).on_each_node(async |node| assert_eq!(node.members().len(), 3)).run();
}

#[test]
#[should_panic = "`when_quiet` has panicked at"]
fn a_failed_check_at_the_end_of_a_round_is_found() {
    simulation(None).when_quiet(|_| panic!("of this test")).run();
}
