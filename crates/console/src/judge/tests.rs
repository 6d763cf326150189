//! Tests the rules of the judge.

use std::time::Duration;

use conclave_catalog::DEFAULT;
use conclave_metrics::{ArchiveFacts, ReplicaFacts};
use conclave_services::DISK_FULL;

use super::*;
use crate::fleet::overview::overview;
use crate::problems::{from_outside, list, sentence};

const NOW: u64 = 1_800_000_000;
const NOW_MS: u64 = 1_000 * NOW;
const DAY_MS: u64 = 86_400_000;

type Change = fn(&mut Vec<View>);

fn replica(view: &mut View) -> &mut ReplicaFacts {
    view.facts.replica.get_or_insert_default()
}

fn archive(view: &mut View) -> &mut ArchiveFacts {
    let archive = view.facts.archive.get_or_insert_default();
    archive.interval_seconds = 60;
    archive
}

/// A store with replicas on the first three of four members. The first member leads.
fn store(id: u64, change: Change) -> (u64, Vec<View>) {
    let view = |member| {
        let mut view = View { member, ..View::default() };
        (view.facts.id, view.facts.name, view.facts.voters) = (id, format!("s{id}"), 3);
        view.facts.credentials_expire_at = Some(NOW + 31 * 86_400);
        if member < 4 {
            let of = replica(&mut view);
            (of.leader, of.size_bytes, of.quota_bytes) = (Some(1), 800, Some(1000));
            of.disk_stall_seconds = 4;
        }
        view
    };
    let mut views = (1..=4).map(view).collect();
    change(&mut views);
    (id, views)
}

fn stop(views: &mut Vec<View>, members: &[u64]) {
    views.retain(|view| !members.contains(&view.member));
    views.iter_mut().for_each(|view| view.facts.unreachable = members.to_vec());
}

fn damage(view: &mut View) {
    (view.facts.replica, view.facts.damage) = (None, Some("s20 is torn".to_owned()));
    view.facts.unreachable.push(view.member);
}

fn of_stores(stores: impl IntoIterator<Item = (u64, Vec<View>)>) -> Reports<'static> {
    let names = Names((1..=4).map(|id| (id, format!("n{id}"))).collect());
    Reports { now_ms: NOW_MS, names, stores: stores.into_iter().collect(), ..Reports::default() }
}

#[test]
fn each_problem_has_its_kind_cause_and_remedy() {
    let cases: &[(Change, &str, &str)] = &[
        (|_| {}, "well ", ""),
        (|all| replica(&mut all[0]).followed_at = Some(NOW), "well ", "is_following: true"),
        (
            |all| replica(&mut all[0]).followed_at = Some(9),
            "warning following-stopped",
            "create s20",
        ),
        // The reports of some members are missing.
        (|all| drop(all.remove(0)), "well ", ""),
        (|all| drop(all.drain(..3)), "unknown ", "unknown_count: 1"),
        // One member is cut off.
        (|all| all[2].facts.unreachable = vec![1, 2], "well ", ""),
        // The replicas of an idle store still name their leader.
        (|all| stop(all, &[2, 3]), "critical no-quorum", "replicas on n2, n3,"),
        (|all| stop(all, &[1, 2]), "critical no-quorum", "replicas on n1, n2,"),
        (|all| stop(all, &[1, 2, 3]), "critical no-quorum", "replicas on n1, n2, n3,"),
        (|all| stop(all, &[1]), "critical no-quorum", "not elected"),
        (
            |all| all[1].facts.sickness = Some("its disk is full".into()),
            "warning sick-member",
            "is sick: its disk is full",
        ),
        (
            |all| {
                stop(all, &[2, 3]);
                all[0].facts.sickness = Some("its network does not reach a quorum".into());
            },
            "critical no-quorum",
            "between them and n1.",
        ),
        // The others have a quorum, so the member that is cut off is the sick one.
        (
            |all| {
                (all[2].facts.unreachable, all[2].facts.sickness) = (vec![1, 2], Some("x".into()))
            },
            "warning sick-member",
            "n3 is sick",
        ),
        (|all| all[1].facts.is_catching_up = true, "warning catching-up", "not caught up"),
        (|all| replica(&mut all[0]).missing_replicas = 1, "warning missing-replicas", "too few"),
        (|all| damage(&mut all[1]), "warning damaged-replica", "by itself"),
        (
            |all| all[1..3].iter_mut().for_each(damage),
            "critical no-quorum damaged-replica",
            "Otherwise use the archive or a back-up",
        ),
        (|all| replica(&mut all[1]).size_bytes = 801, "warning almost-full", "store set s20"),
        (|all| replica(&mut all[1]).is_full = true, "critical full", "store compact s20"),
        (|all| replica(&mut all[1]).is_corrupt = true, "critical corrupt", "CORRUPT"),
        (|all| replica(&mut all[1]).disk_stall_seconds = 5, "critical disk-hangs", "n2 hangs"),
        (|all| all[2].facts.backup_error = Some("x".into()), "warning backup-fails", "failed: x"),
        (
            |all| {
                archive(&mut all[0]).lag_seconds = Some(151);
                let restarted = archive(&mut all[1]);
                (restarted.lag_seconds, restarted.is_lag_guessed) = (Some(1), true);
            },
            "warning archive-lags",
            "150s behind",
        ),
        (|all| archive(&mut all[0]).lag_seconds = Some(151), "warning archive-lags", "150s behind"),
        // One replica has missed the news of an upload.
        (
            |all| (0..2).for_each(|at| archive(&mut all[at]).lag_seconds = Some([999, 150][at])),
            "well ",
            "archived_count: 1, archive_lag_seconds: 150, is_archive_lag_minimum: false",
        ),
        // No replica has seen an upload since its start.
        (
            |all| {
                let restarted = archive(&mut all[0]);
                (restarted.lag_seconds, restarted.is_lag_guessed) = (Some(9), true);
            },
            "well ",
            "archived_count: 1, archive_lag_seconds: 9, is_archive_lag_minimum: true",
        ),
        (|all| archive(&mut all[1]).error = Some("s20".into()), "warning archive-fails", "n2: s20"),
        (|all| archive(&mut all[0]).gap_age_seconds = Some(9), "warning archive-gap", "list"),
        (|all| archive(&mut all[0]).gap_age_seconds = Some(3_600), "well ", ""),
        (|all| all[3].usage.limits = vec!["watches".into()], "warning refusals", "--max-watches"),
        // The store has made room again.
        (|all| all[3].usage.limits = vec!["quota".into(), "disk".into()], "well ", ""),
        (|all| all[0].facts.is_lost = true, "critical lost", "store replace s20"),
        (|all| all[0].facts.is_displaced = true, "critical displaced", "store undelete 20"),
        (
            |all| {
                replica(&mut all[0]).missing_replicas = 1;
                all[0].facts.short_pool = Some("fast".into());
            },
            "warning missing-replicas",
            "--pool=fast",
        ),
        (
            |all| {
                for View { facts, .. } in &mut all[..2] {
                    facts.clear_backup_count = 3;
                    facts.clear_backup_directories = vec!["/old".into()];
                }
            },
            "warning backup-clear",
            "on n1, n2 are still in clear text: 3. Look in /old.",
        ),
        (|all| all[0].facts.awaits_snapshot = true, "warning incomplete", "purge 20"),
        (
            |all| all[0].facts.credentials_expire_at = Some(NOW + 29 * 86_400),
            "warning credentials-expire",
            "revoke",
        ),
        (
            |all| all[0].facts.credentials_expire_at = Some(0),
            "critical credentials-expired",
            "1970-01-01",
        ),
    ];
    for (change, health, words) in cases {
        let mut reports = of_stores([store(20, *change)]);
        let fleet = overview(&reports, &judge(&reports));
        let (row, text) = (&fleet.stores[0], format!("{fleet:?}"));
        assert_eq!(format!("{} {}", row.health, row.problems.join(" ")), *health, "{text}");
        assert!(text.contains(words), "{words} in {text}");
        reports.is_restricted = true;
        let hidden = overview(&reports, &judge(&reports));
        assert_eq!(hidden.problems.len(), row.problems.len());
        assert!(!format!("{hidden:?}").contains("s20"), "{hidden:?}");
    }
}

#[test]
fn a_member_with_another_archive_is_told_from_one_that_cannot_write() {
    let default = store(DEFAULT.0, |all| {
        archive(&mut all[0]).unseen_members = vec![2, 3];
        archive(&mut all[1]);
        archive(&mut all[2]).probe_error = Some("refused".into());
    });
    let [differs, fails] = &judge(&of_stores([default])).problems[..] else { panic!() };
    assert!(differs.cause.ends_with(": n1 sees nothing from n2; n4 has no --archive-url."));
    assert_eq!(fails.cause, "Archiving fails on n3: refused.");
}

#[test]
fn stores_with_the_same_cause_share_one_problem() {
    let reports = of_stores((20..1_020).map(|id| store(id, |all| stop(all, &[2, 3]))));
    let [problem] = &list(&judge(&reports), false).problems[..] else { panic!() };
    assert_eq!(problem.stores.len(), 1_000);
    assert!(sentence(problem, 2).starts_with("Stores s20, s21 and 998 more: There is no quorum"));
}

/// A cluster of three members. The first member is the leader.
fn healthy() -> Vec<pb::MemberNow> {
    let state = pb::MemberState {
        leader_id: 1,
        quota_bytes: Some(1000),
        size_bytes: 700,
        sync_p99_us: 8_000,
        certificate_expires_ms: NOW_MS + 14 * DAY_MS,
        backups: Some(pb::Backups { saved_ms: NOW_MS - 1, failed: 3, overdue: false }),
        stores: Some(pb::StoresNow { count: 4, led: 2, ..pb::StoresNow::default() }),
        ..pb::MemberState::default()
    };
    let member = |id: u64| pb::MemberNow {
        id,
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:2380")],
        state: Some(state.clone()),
        ..pb::MemberNow::default()
    };
    (1..=3).map(member).collect()
}

/// The texts of the problems and notes that `change` causes in a healthy cluster.
fn after(change: impl FnOnce(&mut Reports<'_>)) -> Vec<String> {
    let mut reports = Reports { members: healthy(), ..of_stores([]) };
    change(&mut reports);
    let fleet = list(&judge(&reports), false);
    let line = |found: &pb::FleetProblem| {
        format!("{}: {} {} ({})", found.severity, found.cause, found.remedy, found.kind)
    };
    let notes = fleet.notes.iter().map(|note| format!("note {}", line(note)));
    fleet.problems.iter().map(line).chain(notes).collect()
}

fn silence(member: &mut pb::MemberNow) {
    member.state = None;
    member.error = "connection refused".to_owned();
}

#[track_caller]
fn assert_only(problems: &[String], words: &[&str]) {
    assert!(
        problems.len() == 1 && words.iter().all(|word| problems[0].contains(word)),
        "{problems:?}"
    );
}

#[test]
fn a_healthy_cluster_has_no_problem() {
    assert_eq!(after(|_| {}), [""; 0]);
}

#[test]
fn a_silent_member_is_named_with_the_reason() {
    assert_only(
        &after(|all| silence(&mut all.members[2])),
        &["critical: ", "n3 does not answer: connection refused"],
    );
}

#[test]
fn a_connected_member_without_a_report_causes_a_warning() {
    let found = after(|all| {
        silence(&mut all.members[2]);
        all.unreported = vec![3];
    });
    assert_only(&found, &["warning: Member n3 is connected"]);
}

#[test]
fn a_lost_quorum_names_the_members_to_start() {
    let found = after(|all| {
        all.members[1..].iter_mut().for_each(silence);
        all.members[0].state.as_mut().unwrap().leader_id = 0;
    });
    assert_eq!(found.len(), 3, "{found:?}");
    assert!(
        found[0].contains("The members that answer have no leader")
            && found[0].contains("at least 1 of these members: n2, n3. If they already run"),
        "{found:?}"
    );
}

#[test]
fn a_member_that_never_started_is_recognized() {
    let found = after(|all| {
        silence(&mut all.members[2]);
        all.members[2].name = String::new();
    });
    assert_only(&found, &["http://n3:2380", "member remove 3"]);
}

#[test]
fn each_fact_that_is_wrong_is_one_problem() {
    type Change = fn(&mut pb::MemberState);
    let cases: [(Change, &str); 11] = [
        (|state| state.leader_id = 0, "critical: Member n2 has no leader"),
        (|state| state.lag = 10_001, "warning: Member n2 is 10001 entries behind"),
        (
            |state| state.certificate_expires_ms = NOW_MS + DAY_MS,
            "critical: Member n2 has a certificate that expires",
        ),
        (|state| state.errors = vec!["disk".to_owned()], "n2 reports an error: disk"),
        (
            |state| state.errors = vec![DISK_FULL.to_owned()],
            "critical: Member n2 has almost no space left",
        ),
        (|state| state.sync_p99_us = 1_024_000, "note warning: Member n2 has a slow disk"),
        (|state| state.clock_ahead_ms = -1_500, "Member n2 has a clock that is 1.5 s behind"),
        (
            |state| state.certificate_expires_ms = NOW_MS + 2 * DAY_MS,
            "warning: Member n2 has a certificate that expires on 2027-01-17",
        ),
        (
            |state| state.certificate_expires_ms = NOW_MS,
            "critical: Member n2 has a certificate that expired",
        ),
        (
            |state| state.backups.as_mut().unwrap().overdue = true,
            "3 have failed. It has saved one of its stores last at 2027-01-15T07:59",
        ),
        (
            |state| (state.prepared_parts, state.oldest_prepared_ms) = (2, 31_000),
            "2 parts of transactions across stores wait",
        ),
    ];
    for (change, words) in cases {
        let found = after(|all| change(all.members[1].state.as_mut().unwrap()));
        assert_only(&found, &[words]);
    }
    let seen_by_the_slow_member = after(|all| {
        for other in &mut all.members[1..] {
            other.state.as_mut().unwrap().clock_ahead_ms = 600_000;
        }
    });
    assert_only(&seen_by_the_slow_member, &["Member n1 has a clock that is 600.0 s behind"]);
}

#[test]
fn default_has_one_problem_for_its_quota_and_none_for_a_member_that_is_down() {
    let with = |change: Change, alarms: &[&str]| {
        after(|all| {
            all.members[1].alarms = alarms.iter().map(|alarm| (*alarm).to_owned()).collect();
            all.stores.extend([store(DEFAULT.0, change)]);
        })
    };
    let found = with(|all| replica(&mut all[1]).size_bytes = 801, &[]);
    assert_only(&found, &["warning: The store uses 801 B", "(almost-full)"]);
    let fill: Change = |all| {
        replica(&mut all[1]).size_bytes = 1000;
        replica(&mut all[1]).is_full = true;
    };
    assert_only(&with(fill, &["NOSPACE"]), &["critical: The store is full", "(member)"]);
    let found = with(|all| replica(&mut all[1]).is_corrupt = true, &["CORRUPT"]);
    assert_only(&found, &["critical: Member n2 has other data", "--rejoin", "(member)"]);
    let found = after(|all| {
        silence(&mut all.members[2]);
        all.stores.extend([store(DEFAULT.0, |all| replica(&mut all[0]).missing_replicas = 1)]);
    });
    assert_only(&found, &["Member n3 does not answer"]);
    // All members answer, so nothing else says why the store is unwell.
    let found = with(|all| replica(&mut all[0]).missing_replicas = 1, &[]);
    assert_only(&found, &["(missing-replicas)"]);
}

#[test]
fn critical_problems_come_first() {
    let found = after(|all| {
        all.members[0].state.as_mut().unwrap().lag = 1 << 20;
        silence(&mut all.members[2]);
    });
    assert!(found.len() == 2 && found[0].starts_with("critical"), "{found:?}");
}

/// What the command shows if a member has a full store, and the members give this answer.
fn seen_full(
    store: Option<&str>,
    answer: Result<Option<&pb::FleetResponse>, String>,
) -> Vec<String> {
    let mut members = healthy();
    members[0].alarms = vec!["NOSPACE".to_owned()];
    members[0].state.as_mut().unwrap().size_bytes = 1000;
    let all = from_outside(members, &Seen { store, clusters: &[], answer, certificate: None });
    let line = |found: &pb::FleetProblem| {
        format!("{} {} {}", found.severity, found.kind, sentence(found, 9))
    };
    all.problems.iter().map(line).collect()
}

#[test]
fn status_shows_a_full_store_once_whatever_the_members_answer() {
    let answer = |checked_count, kind: &str, stores: &[&str]| {
        let mut fleet = pb::FleetResponse::default();
        fleet.checked_count = checked_count;
        let problem = fleet.problems.push_mut(pb::FleetProblem::default());
        (problem.kind, problem.severity) = (kind.to_owned(), "critical".to_owned());
        problem.cause = "any words".to_owned();
        problem.stores = stores.iter().map(|name| (*name).to_owned()).collect();
        fleet
    };
    let own = "critical member Store default: The store is full";
    // etcd, and members that fail.
    assert_only(&seen_full(None, Ok(None)), &[own]);
    assert_only(&seen_full(Some("shop"), Err("late".into())), &["critical full Store shop: The"]);
    // Version 0.2.0 names no store for an alarm of `default`.
    assert_only(&seen_full(None, Ok(Some(&answer(1, MEMBER, &[])))), &[own]);
    // A flag or a certificate has chosen the store.
    for store in [Some("shop"), None] {
        let found = seen_full(store, Ok(Some(&answer(1, "full", &["shop"]))));
        assert_only(&found, &["critical full Store shop: any words"]);
    }
    // Another store is full too.
    assert_eq!(seen_full(None, Ok(Some(&answer(2, "full", &["shop"])))).len(), 2);
}

#[test]
fn status_is_not_well_if_the_members_give_no_verdict() {
    let certificate = Some(("own.crt", Duration::from_secs(7_200)));
    let seen = Seen { store: None, clusters: &[], answer: Err("denied".into()), certificate };
    let all = from_outside(healthy(), &seen);
    assert_eq!(all.problems[0].cause, "The health of the stores is unknown: denied.");
    assert_eq!(all.notes[0].cause, "Your certificate own.crt expires in 2 hours.");
}

#[test]
fn notes_name_flags_and_unsafe_settings_only_to_a_caller_who_sees_all() {
    let report = |value: &str| {
        let flags = [("max-txn-ops", value), ("auth-token", "jwt")];
        let flags = flags.map(|(flag, value)| (flag.to_owned(), value.to_owned()));
        Report { flags: flags.into(), ..Report::default() }
    };
    // The last member runs 0.2.0, and reports no flags.
    let machines = (1..).zip([report("128"), report("9"), report("128"), Report::default()]);
    let mut reports = Reports { machines: machines.collect(), ..of_stores([]) };
    reports.is_default_open_beside_domain = true;
    let fleet = list(&judge(&reports), false);
    let [open, flags] = &fleet.notes[..] else { panic!("{fleet:?}") };
    assert!(fleet.problems.is_empty() && open.kind == "open-default", "{fleet:?}");
    assert_eq!(flags.cause, "The members differ in --max-txn-ops: 128 on n1, n3; 9 on n2.");
    reports.is_restricted = true;
    assert_eq!(judge(&reports).problems, []);
}
