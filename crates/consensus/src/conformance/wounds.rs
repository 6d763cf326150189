//! Tests for known bugs of other systems. Each test fails if an engine has the bug.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Ballot, Class, Input, Mark, Message, NodeId, Outcome, Proposal, ProposalId, ReadMode,
    ReplicaId, Settings, Slot, SnapshotMeta, StepError,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

pub fn only_another_voter_can_be_a_transfer_target(engine: Engine) {
    let mut cluster = Cluster::with(engine, 3, 1, 1, Settings::default());
    cluster.elect_this(replica(1));
    for to in [replica(4), replica(9), replica(1)] {
        assert_eq!(cluster.transfer(replica(1), to), Err(StepError::NotTransferable(to)));
    }
    assert_eq!(
        cluster.transfer(replica(2), replica(3)),
        Err(StepError::NotLeader { leader: Some(replica(1)) })
    );
}

pub fn a_learner_receives_entries_but_has_no_vote(engine: Engine) {
    let mut cluster = Cluster::with(engine, 3, 2, 1, Settings::default());
    cluster.elect_this(replica(1));
    cluster.crash(replica(2));
    cluster.crash(replica(3));
    let committed = cluster.status(replica(1)).committed;
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(
        cluster.status(replica(1)).committed,
        committed,
        "two learners and one voter are no quorum"
    );
    cluster.run(ELECTION * 5);
    assert_eq!(cluster.serving(), None, "learners do not run for election");
    cluster.restart(replica(2));
    cluster.elect();
    cluster.run(ELECTION);
    assert!(cluster.nodes[&replica(4)].delivered > committed);
}

pub fn a_rebooted_replica_waits_before_it_votes(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.crash(replica(3));
    cluster.restart(replica(3));
    let ballot = cluster.status(replica(3)).ballot;
    cluster.input(replica(2), Input::Tick).unwrap();
    assert!(!cluster.under_way("2→3").is_empty(), "replica 2 must ask replica 3");
    cluster.run_until_idle();
    cluster.input(replica(2), Input::Tick).unwrap();
    cluster.run_until_idle();
    for id in [2, 3].map(replica) {
        assert_eq!((cluster.status(id).leader, cluster.status(id).ballot), (None, ballot), "{id}");
    }
    cluster.run(ELECTION * 4);
    assert!(cluster.serving().is_some());
}

pub fn no_promise_leaves_before_it_is_durable(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.stalled.extend([replica(2), replica(3)]);
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).ballot.round, 1, "replica 1 is a candidate");
    let promise = format!("2→1 {}", engine.words.promise);
    assert!(cluster.transcript.iter().all(|line| !line.starts_with(&promise)));
    cluster.stalled = [replica(1)].into();
    cluster.run_until_idle();
    assert_eq!(cluster.serving(), Some(replica(1)));
    assert!(cluster.transcript.iter().any(|line| line.starts_with(&promise)));
}

pub fn a_candidate_asks_only_after_its_own_promise_is_durable(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.stalled.insert(replica(1));
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).ballot.round, 1);
    let candidacy = format!("1→2 {} ", engine.words.candidacy);
    assert!(cluster.transcript.iter().all(|line| !line.starts_with(&candidacy)));
    cluster.stalled.clear();
    cluster.run_until_idle();
    assert!(cluster.transcript.iter().any(|line| line.starts_with(&candidacy)));
}

pub fn a_new_leader_serves_no_read_before_it_knows_all_chosen_entries(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.run(HEARTBEAT);
    let before = cluster.status(replica(1)).committed;
    cluster.propose(replica(1), 3).unwrap();
    while cluster.status(replica(1)).committed == before {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    // Only replica 1 knows that the entries up to the slot `chosen` are chosen.
    let chosen = cluster.last_chosen();
    cluster.network.clear();
    cluster.crash(replica(1));
    cluster.now = cluster.now.after(ELECTION * 3);
    cluster.input(replica(2), Input::Tick).unwrap();
    while cluster.status(replica(2)).leader != Some(replica(2)) {
        cluster.sync_all();
        assert!(cluster.deliver_at(0));
    }
    cluster.stalled.extend([replica(2), replica(3)]);
    assert!(!cluster.status(replica(2)).serving && cluster.status(replica(2)).committed < chosen);
    let read = cluster.read(replica(2), ReadMode::Quorum);
    cluster.run_until_idle();
    assert_eq!(cluster.answered.get(&read), None, "the read waits");
    cluster.stalled.clear();
    cluster.run_until_idle();
    assert!(cluster.answered[&read].is_some_and(|at| at >= chosen));
}

pub fn a_leader_that_was_paused_and_replaced_serves_no_read(engine: Engine) {
    for mode in [ReadMode::Quorum, ReadMode::Lease, ReadMode::Follower] {
        let mut cluster = Cluster::new(engine, 3, 1);
        cluster.elect_this(replica(1));
        cluster.isolate(replica(1)); // A paused replica gets no ticks and no messages.
        let paused_at = cluster.now;
        cluster.now = cluster.now.after(ELECTION * 4);
        cluster.elect_this(replica(2));
        cluster.propose(replica(2), 1).unwrap();
        cluster.run_until_idle();
        // Replica 1 resumes, and its first input is a read. Its clock did not stop during the
        // pause.
        assert!(cluster.now > paused_at.after(ELECTION));
        let read = cluster.read(replica(1), mode);
        cluster.run_until_idle();
        assert!(!matches!(cluster.answered.get(&read), Some(Some(_))), "{mode:?}");
        cluster.cut.clear();
        cluster.run(ELECTION);
        assert_eq!(
            cluster.answered.get(&read),
            Some(&None),
            "{mode:?}: the read fails and can be retried"
        );
    }
}

pub fn an_answer_from_before_a_restart_confirms_no_read(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.read(replica(3), ReadMode::Follower);
    while cluster.under_way("1→3 read-reply").is_empty() {
        assert!(cluster.deliver_at(0));
    }
    let late = cluster.network.iter().position(|message| message.to == replica(3)).unwrap();
    let late = cluster.network.remove(late).unwrap();
    cluster.crash(replica(3));
    cluster.run_until_idle();
    cluster.restart(replica(3));
    cluster.run(HEARTBEAT * 2);
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    let read = cluster.read(replica(3), ReadMode::Follower);
    cluster.network.clear();
    cluster.input(replica(3), Input::Message(late)).unwrap();
    assert_eq!(cluster.answered.get(&read), None);
    cluster.run(ELECTION);
    assert!(cluster.answered[&read].is_some(), "the replica repeats its question");
}

pub fn a_leader_with_a_hanging_disk_steps_down(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.stalled.insert(replica(1));
    let ids = cluster.propose(replica(1), 1).unwrap();
    cluster.run(ELECTION + HEARTBEAT);
    assert_ne!(
        cluster.status(replica(1)).leader,
        Some(replica(1)),
        "the leader steps down although the others hear from it"
    );
    cluster.run(ELECTION * 4);
    assert!(cluster.serving().is_some_and(|leader| leader != replica(1)));
    assert!(
        cluster.chosen.values().any(|entry| entry.id == ids[0]),
        "the other replicas hold the entry durably"
    );
}

pub fn nothing_is_acknowledged_before_it_is_durable(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    let before = cluster.status(replica(1)).committed;
    cluster.stalled.extend([replica(2), replica(3)]);
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).committed, before, "unsynced followers do not count");
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.stalled.extend([replica(1), replica(3)]);
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).committed, before, "an unsynced leader does not count");
    cluster.stalled = [replica(1)].into();
    cluster.run_until_idle();
    assert!(
        cluster.status(replica(1)).committed > before,
        "two followers are a quorum without the leader"
    );
    assert_eq!(
        cluster.status(replica(1)).applied,
        before,
        "the leader applies only entries that its own disk holds"
    );
}

pub fn a_sole_voter_acknowledges_nothing_before_it_is_durable(engine: Engine) {
    let mut cluster = Cluster::new(engine, 1, 1);
    cluster.run(Duration::ZERO);
    cluster.stalled.insert(replica(1));
    let before = cluster.status(replica(1)).committed;
    cluster.propose(replica(1), 1).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(1)).committed, before);
}

pub fn a_sole_voter_with_a_hanging_disk_still_serves_reads(engine: Engine) {
    let mut cluster = Cluster::new(engine, 1, 1);
    cluster.run(Duration::ZERO);
    cluster.stalled.insert(replica(1));
    cluster.propose(replica(1), 1).unwrap();
    cluster.run(ELECTION * 3);
    assert_eq!(cluster.serving(), Some(replica(1)), "no other replica could lead");
    let read = cluster.read(replica(1), ReadMode::Quorum);
    cluster.run_until_idle();
    assert!(cluster.answered[&read].is_some());
}

/// After a reboot, the sole voter must be able to lead even if its disk is full. So the voter must
/// not rewrite the entries that are already in its log.
pub fn a_rebooted_sole_voter_leads_without_writing_its_entries_again(engine: Engine) {
    let mut cluster = Cluster::new(engine, 1, 1);
    cluster.run(Duration::ZERO);
    cluster.propose(replica(1), 9).unwrap();
    cluster.run_until_idle();
    let before = cluster.nodes[&replica(1)].disk.entries.clone();
    cluster.crash(replica(1));
    cluster.restart(replica(1));
    cluster.run(ELECTION * 3);
    assert_eq!(cluster.serving(), Some(replica(1)));
    let after = &cluster.nodes[&replica(1)].disk.entries;
    assert!(before.iter().all(|(slot, entry)| after.get(slot) == Some(entry)), "{after:?}");
}

pub fn a_completion_with_an_unknown_mark_is_ignored(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster.stalled.insert(replica(1));
    cluster.propose(replica(1), 1).unwrap();
    let Ballot { config, replica: by, .. } = cluster.status(replica(1)).ballot;
    let persisted = cluster.status(replica(1)).persisted;
    for (round, sequence) in [(0, 3), (1, 99), (1, 1), (7, 3)] {
        for ballot in [Ballot::term(round), Ballot { config, round, replica: by }] {
            let mark = Mark { ballot, sequence };
            cluster.input(replica(1), Input::Persisted(mark)).unwrap();
            cluster.input(replica(1), Input::SnapshotInstalled(mark)).unwrap();
            assert_eq!(cluster.status(replica(1)).persisted, persisted, "{mark:?}");
        }
    }
}

pub fn a_proposal_for_another_ballot_is_dropped(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    let batch = |sequence| {
        let id = ProposalId { node: NodeId(1), sequence };
        (id, vec![Proposal { id, payload: Bytes::new() }])
    };
    let ballot = cluster.status(replica(1)).ballot;
    for (at, round, sequence) in [(1, 9, 1_000), (2, 1, 1_001)] {
        let (id, batch) = batch(sequence);
        let only_in = Some(Ballot { round, ..ballot });
        cluster.input(replica(at), Input::Propose { batch, only_in }).unwrap();
        assert_eq!(cluster.lost.get(&id), Some(&Outcome::Dropped));
    }
    let (id, batch) = batch(1_002);
    cluster.input(replica(1), Input::Propose { batch, only_in: Some(ballot) }).unwrap();
    cluster.run_until_idle();
    assert!(cluster.chosen.values().any(|entry| entry.id == id));
}

pub fn answers_of_non_members_and_misdirected_messages_are_refused(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.now = cluster.now.after(ELECTION * 2);
    cluster.input(replica(1), Input::Tick).unwrap();
    let message = cluster.network[0].clone();
    let refused = |cluster: &mut Cluster, message: Message| {
        let status = cluster.status(replica(2));
        let done = cluster.input(replica(2), Input::Message(message));
        assert!(matches!(done, Err(StepError::BadMessage { .. })), "{done:?}");
        assert_eq!(cluster.status(replica(2)), status);
    };
    refused(&mut cluster, Message { to: replica(3), ..message.clone() });
    refused(&mut cluster, Message { from: replica(0), ..message.clone() });
    refused(&mut cluster, Message { from: replica(2), ..message.clone() });
    refused(&mut cluster, Message { head: Bytes::from(vec![0; 3_000]).into(), ..message.clone() });
    cluster.input(replica(2), Input::Message(Message { class: Class::Bulk, ..message })).unwrap();
    // A replica answers requests from any sender, but accepts answers only from members.
    cluster.network.clear();
    cluster.now = cluster.now.after(ELECTION * 4);
    cluster.input(replica(2), Input::Tick).unwrap();
    let question = cluster.network[0].clone();
    let to = question.to;
    cluster.input(to, Input::Message(question)).unwrap();
    let answer = cluster.network.iter().find(|message| message.to == replica(2)).unwrap().clone();
    refused(&mut cluster, Message { from: replica(7), ..answer });
}

pub fn a_snapshot_brings_its_own_membership(engine: Engine) {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    let mut config = cluster.status(replica(3)).config;
    config.learners.insert(replica(4));
    config.nodes.insert(replica(4), NodeId(4));
    config.next_replica = ReplicaId(5);
    config.number += 1;
    let ballot = cluster.status(replica(1)).ballot;
    let meta = SnapshotMeta { slot: Slot(50), ballot, config: config.clone(), generation: 7 };
    cluster.input(replica(3), Input::SnapshotReady(meta)).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.status(replica(3)).config, config);
    assert_eq!(cluster.status(replica(3)).applied, Slot(50));
}
