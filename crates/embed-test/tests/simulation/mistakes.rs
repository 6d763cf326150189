//! The default settings find each mistake, and name it.

use conclave_embed::Node;

use crate::bank::{Bank, Mistake, simulation, with_propose_once, with_remote_clients};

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
fn a_repeat_after_a_lost_reply_is_found() {
    with_propose_once(Some(Mistake::RepeatAfterReplyLost)).run();
}

#[test]
#[should_panic = "an invoice was paid twice"]
fn a_repeat_at_another_node_is_found() {
    with_remote_clients(Some(Mistake::RepeatAtAnotherNode)).run();
}

#[test]
#[should_panic = "an invoice was paid twice"]
fn a_decision_from_a_local_read_is_found() {
    simulation(Some(Mistake::DecisionFromLocalRead)).run();
}

#[test]
#[should_panic = "the work on n"]
fn a_panic_in_the_work_of_a_node_is_found() {
    let work = async |node: Node<Bank>| {
        node.wait_until(|_| {
            assert!(node.members().len() <= 3);
            None::<()>
        })
        .await
    };
    simulation(None).on_each_node(work).run();
}

#[test]
#[should_panic = "`when_quiet` has panicked at"]
fn a_failed_check_at_the_end_of_a_round_is_found() {
    simulation(None).when_quiet(|_| panic!("of this test")).run();
}

#[test]
#[should_panic = "a non-voter has got a call"]
fn a_mistake_that_shows_only_on_a_non_voter_is_found() {
    let client = async |node: Node<Bank>, _| {
        let own = node.members().into_iter().find(|member| member.address == node.address());
        assert!(own.is_none_or(|own| !own.never_votes), "a non-voter has got a call");
    };
    simulation(None).non_voters(1).clients(1, client).run();
}
