//! Finds the problems of the members, and tells the operator what to do. The console and the
//! command `conclave status` use the same rules.

use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_runtime::utc::{CLOCK_DIFFERENCE_MAX, timestamp};
use conclave_services::DISK_FULL;

use super::health::UNREPORTED;
use super::millis;

/// Maximum lag of a member, in log entries. A larger lag is reported as a problem. A small lag is
/// normal, because the members answer at slightly different times.
const LAG_MAX: u64 = 10_000;
/// Maximum use of the quota, in percent. Higher use is reported as a problem.
const QUOTA_USED_PERCENT_MAX: u64 = 80;
/// Limit for the 99th percentile of sync durations, in microseconds. Above this limit, the disk
/// delays all writes, and can even cause elections.
const SYNC_US_MAX: u32 = 512_000;
/// A certificate that expires within this time is a problem.
pub const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// Maximum time that a part of a transaction should stay prepared. A longer time is reported as a
/// problem. Usually the members finish a part within a few seconds.
const PREPARED_MAX: Duration = Duration::from_secs(30);

/// The problem needs an operator now.
pub const CRITICAL: &str = "critical";
pub(crate) const WARNING: &str = "warning";
/// The kind of the problems that [`problems`] finds.
pub const MEMBER: &str = "member";
/// The kind of the problems that `of_machines` finds.
pub(crate) const MACHINE: &str = "machine";
const SLOW_DISK: &str = "has a slow disk:";

/// Whether a problem is only about slow syncs that have ended.
pub fn is_slow_disk(kind: &str, cause: &str) -> bool {
    kind == MACHINE && cause.contains(SLOW_DISK)
}

/// The problems found so far, and the member that is being checked.
struct Findings {
    found: Vec<pb::Problem>,
    member_id: u64,
}

impl Findings {
    fn add(&mut self, severity: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.found.push(pb::Problem {
            severity: severity.to_owned(),
            what: what.into(),
            remedy: remedy.into(),
            member_id: self.member_id,
            ..pb::Problem::default()
        });
    }
}

/// A number of bytes in a readable unit.
pub fn bytes(count: u64) -> String {
    let mut value = count as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            let digits = usize::from(unit != "B" && value < 10.0);
            return format!("{value:.digits$} {unit}");
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

/// The cause of a problem, after the names of at most `names_max` affected stores.
pub fn sentence(problem: &pb::FleetProblem, names_max: usize) -> String {
    let names = &problem.stores[..problem.stores.len().min(names_max)];
    let (more, cause) =
        ((problem.store_count as usize).saturating_sub(names.len()), &problem.cause);
    match (names, more) {
        ([], 0) => cause.clone(),
        ([], 1) => format!("1 store: {cause}"),
        ([], _) => format!("{more} stores: {cause}"),
        ([name], 0) => format!("Store {name}: {cause}"),
        (_, 0) => format!("Stores {}: {cause}", names.join(", ")),
        _ => format!("Stores {} and {more} more: {cause}", names.join(", ")),
    }
}

/// The problems that etcd's API shows, the most severe first.
pub fn problems(members: &[pb::MemberNow]) -> Vec<pb::Problem> {
    let mut states = members.iter().filter_map(|member| member.state.as_ref());
    let has_leader = states.any(|state| state.leader_id != 0);
    let mut findings = Findings { found: Vec::new(), member_id: 0 };
    if !has_leader {
        no_leader(members, &mut findings);
    }
    for member in members {
        findings.member_id = member.id;
        let name = shown(member);
        match &member.state {
            None => silent(&name, member, &mut findings),
            Some(state) => of_data(&name, member, state, has_leader, &mut findings),
        }
        member.alarms.iter().for_each(|alarm| of_alarm(&name, alarm, &mut findings));
    }
    let mut found = findings.found;
    found.sort_by_key(|problem| problem.severity != CRITICAL);
    found
}

/// The name of a member in messages. A member that has never started has no name, so messages show
/// its id and addresses.
fn shown(member: &pb::MemberNow) -> String {
    match &*member.name {
        "" => format!("The member {:x} at {}", member.id, member.peer_urls.join(", ")),
        name => format!("Member {name}"),
    }
}

fn no_leader(members: &[pb::MemberNow], findings: &mut Findings) {
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let silent: Vec<_> = voters.iter().filter(|member| member.state.is_none()).collect();
    let majority = voters.len() / 2 + 1;
    let missing = majority.saturating_sub(voters.len() - silent.len());
    let (what, remedy) = if missing > 0 {
        let name = |member: &&&pb::MemberNow| match &*member.name {
            "" => format!("{:x}", member.id),
            name => name.to_owned(),
        };
        let names: Vec<_> = silent.iter().map(name).collect();
        // The message mentions only the members that answer, because in a network partition the
        // other members may still have a leader.
        (
            "The members that answer have no leader, so they accept no writes.",
            format!(
                "Start at least {missing} of these members: {}. If they already run, repair the \
                 network. Only if their data is lost, see \"Recover from a lost quorum\" in \
                 docs/operations/lost-quorum.md. If they stop because a state is damaged, see \
                 docs/operations/damage.md.",
                names.join(", ")
            ),
        )
    } else {
        (
            "There is no leader, so the cluster accepts no writes.",
            "Wait a few seconds for an election. If there is still no leader, check that the \
             members reach each other's peer URLs."
                .to_owned(),
        )
    };
    findings.add(CRITICAL, what, remedy);
}

fn silent(name: &str, member: &pb::MemberNow, findings: &mut Findings) {
    if member.name.is_empty() {
        return findings.add(
            WARNING,
            format!("{name} was added, but has not started yet."),
            format!(
                "Start it with --initial-cluster-state=existing, or remove it: `etcdctl member \
                 remove {:x}`",
                member.id
            ),
        );
    }
    if member.error.ends_with(UNREPORTED) {
        findings.add(
            WARNING,
            format!("{name} {}.", member.error),
            "If it has just started, wait a few seconds. Otherwise see its log.",
        );
        return;
    }
    findings.add(
        CRITICAL,
        format!("{name} does not answer: {}.", member.error),
        "Start it, or check the network and its log.",
    );
}

/// Checks the data of a member, and its role in the cluster.
fn of_data(
    name: &str,
    member: &pb::MemberNow,
    state: &pb::MemberState,
    has_leader: bool,
    findings: &mut Findings,
) {
    if has_leader && state.leader_id == 0 {
        findings.add(
            CRITICAL,
            format!("{name} has no leader, but other members do."),
            "Check that it reaches the peer URLs of the others, and that they accept its \
             certificate.",
        );
    }
    if state.lag > LAG_MAX {
        findings.add(
            WARNING,
            format!("{name} is {} entries behind.", state.lag),
            "Look again in a minute. If the lag grows, check the member's disk and network.",
        );
    }
    // Skip this warning if the member has an alarm. A full quota raises an alarm, and alarms are
    // reported separately.
    if let Some(quota) = state.quota_bytes
        && state.in_use_bytes > quota / 100 * QUOTA_USED_PERCENT_MAX
        && member.alarms.is_empty()
    {
        findings.add(
            WARNING,
            format!("{name} uses {} of its quota of {}.", bytes(state.in_use_bytes), bytes(quota)),
            FREE_SPACE,
        );
    }
    for error in &state.errors {
        match &**error {
            DISK_FULL => findings.add(
                CRITICAL,
                format!("{name} has almost no space left on its disk, so it refuses new data."),
                "Free some space or enlarge the disk. The member then continues by itself.",
            ),
            _ => {
                findings.add(WARNING, format!("{name} reports an error: {error}."), "See its log.")
            }
        }
    }
}

/// Checks the disk, the certificates and the back-ups of a member.
fn of_machine(name: &str, state: &pb::MemberState, now_ms: u64, findings: &mut Findings) {
    if state.sync_p99_us > SYNC_US_MAX {
        findings.add(
            WARNING,
            format!(
                "{name} {SLOW_DISK} in the last minute, 1 of 100 syncs took up to {} ms.",
                state.sync_p99_us / 1_000
            ),
            "Check what else uses the disk, or use a faster one. `conclave check DATA-DIR` \
             measures a disk.",
        );
    }
    let expires = state.certificate_expires_ms;
    if expires != 0 && expires < now_ms.saturating_add(millis(EXPIRY_NOTICE)) {
        let (severity, verb) =
            if expires <= now_ms { (CRITICAL, "expired") } else { (WARNING, "expires") };
        let at = timestamp(expires / 1_000, 0);
        findings.add(
            severity,
            format!("{name} has a certificate that {verb} on {}.", &at[..10]),
            "Renew it, in a cluster from init with `conclave init renew`, and copy the files to \
             the machine. The member reads them without a restart, or logs why it cannot.",
        );
    }
    if let Some(backups) = state.backups.filter(|backups| backups.overdue) {
        let last = match backups.saved_ms {
            0 => "has made no back-up since its start".to_owned(),
            saved => format!("made its last back-up at {}", &timestamp(saved / 1_000, 0)[..16]),
        };
        findings.add(
            WARNING,
            format!("{name} {last}, and {} back-ups have failed.", backups.failed),
            "See its log for the reason. Often the directory of --backup-dir is full or not \
             writable.",
        );
    }
}

const FREE_SPACE: &str = "Delete keys and run `conclave store compact default`, or raise \
                          --quota-backend-bytes on all members.";

fn of_alarm(name: &str, alarm: &str, findings: &mut Findings) {
    match alarm {
        "NOSPACE" => findings.add(
            CRITICAL,
            format!(
                "{name} has used up its space (alarm NOSPACE), so the cluster accepts only \
                 deletions."
            ),
            FREE_SPACE,
        ),
        "CORRUPT" => findings.add(
            CRITICAL,
            format!("{name} has other data than the other members (alarm CORRUPT)."),
            "If it has stopped, start it with its usual flags and --rejoin. If it still runs, see \
             \"Compare the data of members\" in docs/operations/hash-checks.md.",
        ),
        _ => findings.add(WARNING, format!("{name} has the alarm {alarm}."), "See its log."),
    }
}

/// Checks a clock that is `ahead_ms` ahead of the median of all clocks.
fn of_clock(name: &str, ahead_ms: i64, findings: &mut Findings) {
    let difference = Duration::from_millis(ahead_ms.unsigned_abs());
    if difference > CLOCK_DIFFERENCE_MAX {
        let direction = if ahead_ms > 0 { "ahead" } else { "behind" };
        findings.add(
            WARNING,
            format!("{name} has a clock that is {:.1} s {direction}.", difference.as_secs_f64()),
            "Synchronize the clocks of all members, for example with chrony. Tokens, certificates \
             and the times in the archive depend on them.",
        );
    }
}

/// The problems that only Conclave's members report. `now_ms` counts from 1970.
pub(crate) fn of_machines(members: &[pb::MemberNow], now_ms: u64) -> Vec<pb::Problem> {
    let mut findings = Findings { found: Vec::new(), member_id: 0 };
    let states = || members.iter().filter_map(|member| member.state.as_ref());
    // The states compare each clock with the clock of this member, which can be the wrong one.
    let mut clocks: Vec<i64> = states().map(|state| state.clock_ahead_ms).collect();
    clocks.sort_unstable();
    // If half of the clocks disagree with the other half, all are suspect.
    let ahead_ms = |own: i64| {
        let middle = [clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]];
        own.saturating_sub(middle[usize::from(own < middle[1])])
    };
    for member in members {
        if let Some(state) = &member.state {
            findings.member_id = member.id;
            of_machine(&shown(member), state, now_ms, &mut findings);
            of_clock(&shown(member), ahead_ms(state.clock_ahead_ms), &mut findings);
        }
    }
    findings.member_id = 0;
    let oldest = states().map(|state| state.oldest_prepared_ms).max().unwrap_or_default();
    if oldest > millis(PREPARED_MAX) {
        let parts: u32 = states().map(|state| state.prepared_parts).sum();
        findings.add(
            WARNING,
            format!(
                "{parts} parts of transactions across stores wait for their outcome, the oldest \
                 for {} s. Other requests for their keys wait too.",
                oldest / 1_000
            ),
            "Make sure that all stores have a leader. `conclave txn list` shows the parts.",
        );
    }
    findings.found
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    type Change = fn(&mut pb::MemberState);

    /// A cluster of three members. The first member is the leader.
    fn healthy() -> Vec<pb::MemberNow> {
        let state = pb::MemberState {
            leader_id: 1,
            quota_bytes: Some(1000),
            in_use_bytes: 700,
            sync_p99_us: 8_000,
            certificate_expires_ms: NOW_MS + 2 * millis(EXPIRY_NOTICE),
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

    /// The texts of the problems that `change` causes in a healthy cluster.
    fn after(change: impl FnOnce(&mut [pb::MemberNow])) -> Vec<String> {
        let mut members = healthy();
        change(&mut members);
        let found = problems(&members).into_iter().chain(of_machines(&members, NOW_MS));
        found.map(|of| format!("{}: {} {}", of.severity, of.what, of.remedy)).collect()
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
            &after(|members| silence(&mut members[2])),
            &["critical: ", "n3 does not answer: connection refused"],
        );
    }

    #[test]
    fn a_connected_member_without_a_report_causes_a_warning() {
        let found = after(|members| {
            silence(&mut members[2]);
            members[2].error = format!("is connected, but {UNREPORTED}");
        });
        assert_only(&found, &["warning: Member n3 is connected"]);
    }

    #[test]
    fn a_lost_quorum_names_the_members_to_start() {
        let found = after(|members| {
            members[1..].iter_mut().for_each(silence);
            members[0].state.as_mut().unwrap().leader_id = 0;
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
        let found = after(|members| {
            silence(&mut members[2]);
            members[2].name = String::new();
        });
        assert_only(&found, &["http://n3:2380", "member remove 3"]);
    }

    #[test]
    fn each_fact_that_is_wrong_is_one_problem() {
        let cases: [(Change, &str); 11] = [
            (|state| state.leader_id = 0, "critical: Member n2 has no leader"),
            (|state| state.lag = 10_001, "warning: Member n2 is 10001 entries behind"),
            (|state| state.in_use_bytes = 801, "warning: Member n2 uses 801 B of its quota"),
            (|state| state.errors = vec!["disk".to_owned()], "n2 reports an error: disk"),
            (
                |state| state.errors = vec![DISK_FULL.to_owned()],
                "critical: Member n2 has almost no space left",
            ),
            (|state| state.sync_p99_us = 1_024_000, "syncs took up to 1024 ms"),
            (|state| state.clock_ahead_ms = -1_500, "Member n2 has a clock that is 1.5 s behind"),
            (
                |state| state.certificate_expires_ms = NOW_MS + 1,
                "warning: Member n2 has a certificate that expires on 2027-01-15",
            ),
            (
                |state| state.certificate_expires_ms = NOW_MS,
                "critical: Member n2 has a certificate that expired",
            ),
            (
                |state| state.backups.as_mut().unwrap().overdue = true,
                "last back-up at 2027-01-15T07:59, and 3 back-ups have failed",
            ),
            (
                |state| (state.prepared_parts, state.oldest_prepared_ms) = (2, 31_000),
                "2 parts of transactions across stores wait",
            ),
        ];
        for (change, words) in cases {
            let found = after(|members| change(members[1].state.as_mut().unwrap()));
            assert_only(&found, &[words]);
            assert_eq!(is_slow_disk(MACHINE, &found[0]), words.starts_with("syncs"));
        }
        let seen_by_the_slow_member = after(|members| {
            for other in &mut members[1..] {
                other.state.as_mut().unwrap().clock_ahead_ms = 600_000;
            }
        });
        assert_only(&seen_by_the_slow_member, &["Member n1 has a clock that is 600.0 s behind"]);
    }

    #[test]
    fn an_alarm_replaces_the_warning_about_the_quota() {
        let found = after(|members| {
            members[1].alarms = vec!["NOSPACE".to_owned()];
            members[1].state.as_mut().unwrap().in_use_bytes = 1000;
        });
        assert_only(&found, &["n2 has used up its space", "compact"]);
    }

    #[test]
    fn critical_problems_come_first() {
        let found = after(|members| {
            members[0].state.as_mut().unwrap().lag = 1 << 20;
            silence(&mut members[2]);
        });
        assert!(found.len() == 2 && found[0].starts_with("critical"), "{found:?}");
    }
}
