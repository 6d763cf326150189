//! Checks whether the members answer, have a leader and keep up. etcd's API shows all of this, so
//! `conclave status` also applies these rules to what it sees itself.

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::AlarmType;
use conclave_services::DISK_FULL;

use super::{Kind, NO_MEMBER, Reports, Verdict};

/// Maximum lag of a member, in log entries. A larger lag is reported as a problem. A small lag is
/// normal, because the members answer at slightly different times.
const LAG_MAX: u64 = 10_000;

pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    let members = &reports.members;
    let mut states = members.iter().filter_map(|member| member.state.as_ref());
    let has_leader = states.any(|state| state.leader_id != 0);
    if !has_leader && !members.is_empty() {
        no_leader(reports, verdict);
    }
    for member in members {
        match &member.state {
            None => silent(member, reports.unreported.contains(&member.id), verdict),
            Some(state) => answering(member, state, has_leader, verdict),
        }
    }
}

pub(super) fn has_alarm(member: &pb::MemberNow, alarm: AlarmType) -> bool {
    member.alarms.iter().any(|name| AlarmType::from_str_name(name) == Some(alarm))
}

/// The name of a member in messages. A member that has never started has no name, so messages show
/// its id and addresses.
pub(super) fn shown(member: &pb::MemberNow) -> String {
    match &*member.name {
        "" => format!("The member {:x} at {}", member.id, member.peer_urls.join(", ")),
        name => format!("Member {name}"),
    }
}

fn no_leader(reports: &Reports<'_>, verdict: &mut Verdict) {
    let voters: Vec<_> = reports.members.iter().filter(|member| !member.is_learner).collect();
    let silent: Vec<_> = voters.iter().filter(|member| member.state.is_none()).collect();
    let majority = voters.len() / 2 + 1;
    let missing = majority.saturating_sub(voters.len() - silent.len());
    let (cause, remedy) = if missing > 0 {
        // The message mentions only the members that answer, because in a network partition the
        // other members may still have a leader.
        (
            "The members that answer have no leader, so they accept no writes.",
            format!(
                "Start at least {missing} of these members: {}. If they already run, repair the \
                 network. Only if their data is lost, see \"Recover from a lost quorum\" in \
                 docs/operations/lost-quorum.md. If they stop because a state is damaged, see \
                 docs/operations/damage.md.",
                reports.names.of(silent.iter().map(|member| member.id))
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
    verdict.add(Kind::NoLeader, NO_MEMBER, cause, remedy);
}

fn silent(member: &pb::MemberNow, is_connected: bool, verdict: &mut Verdict) {
    let (id, name) = (member.id, shown(member));
    if member.name.is_empty() {
        let cause = format!("{name} was added, but has not started yet.");
        let remedy = format!(
            "Start it with --initial-cluster-state=existing, or remove it: `etcdctl member remove \
             {id:x}`"
        );
        verdict.add(Kind::NotStarted, id, cause, remedy);
    } else if is_connected {
        let cause = format!("{name} is connected, but does not report its state.");
        let remedy = "If it has just started, wait a few seconds. Otherwise see its log.";
        verdict.add(Kind::Unreported, id, cause, remedy);
    } else {
        let cause = format!("{name} does not answer: {}.", member.error);
        verdict.add(Kind::Silent, id, cause, "Start it, or check the network and its log.");
    }
}

fn answering(
    member: &pb::MemberNow,
    state: &pb::MemberState,
    has_leader: bool,
    verdict: &mut Verdict,
) {
    let (id, name) = (member.id, shown(member));
    if has_leader && state.leader_id == 0 {
        let cause = format!("{name} has no leader, but other members do.");
        let remedy = "Check that it reaches the peer URLs of the others, and that they accept its \
                      certificate.";
        verdict.add(Kind::NoLeader, id, cause, remedy);
    }
    if state.lag > LAG_MAX {
        let cause = format!("{name} is {} entries behind.", state.lag);
        let remedy =
            "Look again in a minute. If the lag grows, check the member's disk and network.";
        verdict.add(Kind::Lags, id, cause, remedy);
    }
    // The errors of etcd's `Status` have no codes. `DISK_FULL` is a constant of the protocol.
    for error in &state.errors {
        if error == DISK_FULL {
            let cause =
                format!("{name} has almost no space left on its disk, so it refuses new data.");
            let remedy =
                "Free some space or enlarge the disk. The member then continues by itself.";
            verdict.add(Kind::DiskFull, id, cause, remedy);
        } else {
            let cause = format!("{name} reports an error: {error}.");
            verdict.add(Kind::OtherError, id, cause, "See its log.");
        }
    }
}
