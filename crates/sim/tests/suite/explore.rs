//! Explores every schedule of small groups on both engines, and checks that deliberate bugs are
//! detected.

use conclave_sim::{
    engine::Engine::{self, Paxos, Raft},
    explore::{Bounds, Bug, Move::Elect, Report, explore},
};

fn hold(engine: Engine, bounds: Bounds) -> Report {
    let report = explore(engine, bounds, None);
    println!("{engine:?}: {report}");
    assert!(report.violation.is_none(), "{engine:?}: {report}");
    assert!(report.complete, "{engine:?}: {report}");
    // An `opening` is a list of fixed steps before the exploration. In these tests, a run with an
    // `opening` starts with a single replica, and the other replicas cannot lead until they are
    // added. Such a run has fewer leaders, so skip this check for it.
    if bounds.opening.is_empty() {
        assert_eq!(
            report.leaders,
            bounds.replicas * bounds.terms as usize,
            "every replica may lead in every term"
        );
    }
    report
}

/// Maximum number of pending writes of a replica. The limit is higher for Raft, because a new
/// leader in Raft also writes a no-op.
fn writes(engine: Engine) -> usize {
    if engine == Raft { 2 } else { 1 }
}

#[test]
#[ignore = "prove explore: takes half a minute"]
fn two_replicas_pass_all_checks_in_every_schedule() {
    for (engine, chosen) in [(Raft, 2), (Paxos, 1)] {
        let report = hold(
            engine,
            Bounds { replicas: 2, in_flight: 2, writes: writes(engine), ..Bounds::small() },
        );
        assert!(
            report.states > 100_000 && report.chosen == chosen,
            "the command, and Raft's no-op: {report}"
        );
    }
}

#[test]
fn three_replicas_pass_all_checks_in_every_schedule() {
    let bounds = Bounds { in_flight: 2, writes: 1, crashes: 0, proposals: 0, ..Bounds::small() };
    let report = hold(Raft, bounds);
    assert!(report.states > 500_000 && report.chosen == 1, "{report}");
}

/// The group begins with one replica, which tries to add a second, empty node. The test explores
/// every schedule of this change and of the election after it.
#[test]
#[ignore = "prove explore: takes half a minute"]
fn a_membership_change_passes_all_checks_in_every_schedule() {
    for (engine, terms, chosen, added) in [(Raft, 2, 4, 65_536), (Paxos, 1, 2, 2)] {
        let report = hold(
            engine,
            Bounds { replicas: 2, in_flight: 2, writes: 1, proposals: 0, terms, ..changing() },
        );
        assert!(
            report.states > 100_000 && report.leaders == 3 && report.chosen == chosen,
            "{report}"
        );
        let met = |members: &str| report.memberships.iter().any(|met| met.starts_with(members));
        for members in [
            format!("voters 1 {added} for 1,"),
            format!("voters 1 {added},"),
            format!("voters 1, learners {added}"),
        ] {
            assert!(met(&members), "{members}: {:?}", report.memberships);
        }
    }
}

fn changing() -> Bounds {
    Bounds { spare: true, opening: &[Elect(1)], changes: 1, ..Bounds::small() }
}

/// Explores small groups that have a deliberate bug. Returns the invariant that was violated, and
/// the number of steps until the violation.
fn seen(engine: Engine, bounds: Bounds, bug: Option<Bug>) -> (&'static str, usize) {
    let report = explore(engine, bounds, bug);
    let found =
        report.violation.unwrap_or_else(|| panic!("{bug:?} survived {} states", report.states));
    println!(
        "{engine:?}: {}, in {} steps and {} states",
        found.violation.invariant,
        found.steps.len(),
        report.states
    );
    (found.violation.invariant, found.steps.len())
}

#[test]
fn acknowledgements_before_a_write_is_durable_are_detected() {
    assert_eq!(seen(Raft, Bounds::small(), Some(Bug::AcknowledgesEarly)), ("durability", 8));
    let bounds = Bounds { replicas: 2, ..Bounds::small() };
    assert_eq!(seen(Paxos, bounds, Some(Bug::AcknowledgesEarly)).0, "durability");
}

#[test]
fn a_forgotten_vote_is_detected() {
    let bounds = Bounds { in_flight: 2, writes: 1, proposals: 0, ..Bounds::small() };
    assert_eq!(seen(Raft, bounds, Some(Bug::StaleRecord)), ("election safety", 21));
}

#[test]
fn a_boot_that_ignores_logged_membership_changes_is_detected() {
    let bounds = Bounds { replicas: 2, proposals: 0, terms: 2, ..changing() };
    assert_eq!(seen(Raft, bounds, Some(Bug::ForgetsChanges)), ("durability", 5));
    let bounds = Bounds { in_flight: 2, writes: 1, terms: 1, ..bounds };
    assert_eq!(seen(Paxos, bounds, Some(Bug::ForgetsChanges)).0, "state machine safety");
}

/// Tests with mutants, which are deliberate bugs in the consensus engines. Only builds with the
/// feature `mutants` contain these bugs.
#[cfg(feature = "mutants")]
mod mutants {
    use conclave_consensus::Mutant;
    use conclave_sim::explore::Move::{
        self, Bring, Crash, Lose, Persist, Propose, Remove, Silence,
    };

    use super::*;

    /// After these moves, replica 2 has the first command and replica 3 has the second. The first
    /// command is chosen.
    const SCATTERED: &[Move] = &[
        Elect(1),
        Propose(1),
        Bring(1, 2),
        Persist(1),
        Persist(2),
        Bring(2, 1),
        Lose,
        Propose(1),
        Persist(1),
        Bring(1, 3),
        Persist(3),
        Lose,
    ];

    /// These moves lead to the following state:
    ///
    /// * Replica 3 has a command at slot 2 that no other replica has received.
    /// * Replica 2 is the leader, and does not know this command.
    /// * At slot 1, replica 2 has proposed to remove replica 1. Replica 1 has accepted this entry.
    const STOPPED: &[Move] = &[
        Elect(1),
        Propose(1),
        Lose,
        Propose(1),
        Bring(1, 3),
        Persist(3),
        Lose,
        Crash(1),
        Silence(1),
        Lose,
        Silence(2),
        Bring(2, 1),
        Bring(1, 2),
        Persist(2),
        Bring(2, 1),
        Persist(1),
        Bring(1, 2),
        Lose,
        Remove(2, 1),
        Persist(2),
        Bring(2, 1),
        Persist(1),
        Lose,
    ];

    fn caught(engine: Engine, mutant: Mutant, bounds: Bounds) -> (&'static str, usize) {
        Mutant::choose_here(Some(mutant));
        let seen = seen(engine, bounds, None);
        Mutant::choose_here(None);
        seen
    }

    #[test]
    #[ignore = "prove explore: takes half a minute"]
    fn a_membership_that_takes_effect_only_on_apply_is_detected() {
        let bounds = Bounds {
            spare: false,
            in_flight: 2,
            writes: 1,
            crashes: 0,
            proposals: 0,
            terms: 2,
            ..changing()
        };
        assert_eq!(caught(Raft, Mutant::ConfigActiveOnApply, bounds), ("durability", 20));
    }

    #[test]
    fn an_acknowledgement_before_it_is_durable_is_detected() {
        let bounds = Bounds { replicas: 2, in_flight: 2, writes: 1, ..Bounds::small() };
        assert_eq!(caught(Paxos, Mutant::AcknowledgedBeforeDurable, bounds).0, "durability");
    }

    #[test]
    fn a_promise_lost_on_restart_is_detected() {
        let bounds = Bounds { replicas: 2, in_flight: 2, writes: 1, ..Bounds::small() };
        assert_eq!(caught(Paxos, Mutant::PromiseLostOnRestart, bounds).0, "promises bind");
    }

    #[test]
    fn a_commit_quorum_that_is_too_small_after_a_change_is_detected() {
        let bounds =
            Bounds { replicas: 2, in_flight: 2, writes: 1, crashes: 0, proposals: 0, ..changing() };
        assert_eq!(caught(Paxos, Mutant::CommitQuorumTooSmall, bounds).0, "durability");
    }

    #[test]
    fn a_gap_filled_over_an_accepted_entry_is_detected() {
        let bounds = Bounds {
            opening: SCATTERED,
            terms: 2,
            writes: 1,
            crashes: 0,
            proposals: 0,
            ..Bounds::small()
        };
        assert_eq!(caught(Paxos, Mutant::GapOverwritten, bounds).0, "leader completeness");
    }

    #[test]
    fn entries_recovered_after_the_end_of_a_configuration_are_detected() {
        let bounds = Bounds {
            opening: STOPPED,
            terms: 3,
            writes: 1,
            crashes: 0,
            proposals: 0,
            ..Bounds::small()
        };
        assert_eq!(caught(Paxos, Mutant::RecoveredBeyondStop, bounds).0, "durability");
    }
}
