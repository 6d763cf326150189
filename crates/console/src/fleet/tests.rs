//! Tests the rules for the health of stores, and the rates.

use std::collections::HashMap;

use conclave_fair::{Budget, Limit, Resource};
use conclave_metrics::{ArchiveFacts, ReplicaFacts};
use tokio::time::Instant;

use super::*;
use crate::problems::sentence;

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
        view.facts.credentials_expire_at = Some(now_ms() / 1_000 + 31 * 86_400);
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

fn names() -> Names {
    Names((1..=4).map(|id| (id, format!("n{id}"))).collect())
}

#[test]
fn each_problem_has_its_kind_cause_and_remedy() {
    let cases: &[(Change, &str, &str)] = &[
        (|_| {}, "well ", ""),
        (
            |all| replica(&mut all[0]).followed_at = Some(now_ms() / 1_000),
            "well ",
            "is_following: true",
        ),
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
        (|all| all[0].facts.awaits_snapshot = true, "warning incomplete", "purge 20"),
        (
            |all| all[0].facts.credentials_expire_at = Some(now_ms() / 1_000 + 29 * 86_400),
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
        let fleet = overview(&[store(20, *change)].into(), &names(), &[], |_| true);
        let (row, text) = (&fleet.stores[0], format!("{fleet:?}"));
        assert_eq!(format!("{} {}", row.health, row.problems.join(" ")), *health, "{text}");
        assert!(text.contains(words), "{words} in {text}");
        let hidden = overview(&[store(20, *change)].into(), &names(), &[], |_| false);
        assert_eq!(hidden.problems.len(), row.problems.len());
        assert!(!format!("{hidden:?}").contains("s20"), "{hidden:?}");
    }
}

#[test]
fn a_member_with_another_archive_is_told_from_one_that_cannot_write() {
    let (_, views) = store(DEFAULT.0, |all| {
        archive(&mut all[0]).unseen_members = vec![2, 3];
        archive(&mut all[1]);
        archive(&mut all[2]).probe_error = Some("refused".into());
    });
    let [differs, fails] = &judge(&views, &names(), 0)[..] else { panic!() };
    assert!(differs.cause.ends_with(": n1 sees nothing from n2; n4 has no --archive-url."));
    assert_eq!(fails.cause, "Archiving fails on n3: refused.");
}

#[test]
fn stores_with_the_same_cause_share_one_problem() {
    let views = (20..1_020).map(|id| store(id, |all| stop(all, &[2, 3]))).collect();
    let [problem] = &overview(&views, &names(), &[], |_| true).problems[..] else { panic!() };
    assert_eq!(problem.stores.len(), 1_000);
    assert!(sentence(problem, 2).starts_with("Stores s20, s21 and 998 more: There is no quorum"));
}

#[test]
fn rates_cover_the_recent_past_and_refusals_are_forgotten() {
    let (start, budget) = (Instant::now(), Budget::default());
    let (mut meters, account) = (Meters::new(start), budget.account(7));
    let mut read = |seconds, served| {
        let now = start + Duration::from_secs(seconds);
        meters.read(&budget.accounts(), &HashMap::from([(7, served)]), now);
        meters.usage(7)
    };
    account.add_refusal(Limit::Watches);
    account.add_work(Resource::Apply, Duration::from_secs(5));
    let usage = read(10, 100);
    assert_eq!((usage.requests_per_second, usage.work["apply"]), (10.0, 0.5));
    // The node has created the store's server again.
    let usage = read(20, 30);
    assert_eq!((usage.requests_per_second, usage.work.len()), (3.0, 0));
    assert_eq!(read(69, 30).limits, ["watches"]);
    assert_eq!(read(70, 30), Usage::default());
}
