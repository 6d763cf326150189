//! Checks what only `conclave status` can see, because the command is outside the cluster.

use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::AlarmType;
use conclave_catalog::{DEFAULT, DEFAULT_NAME, FIRST};

use super::machines::EXPIRY_NOTICE;
use super::members::has_alarm;
use super::{Case, Kind, NO_MEMBER, Reports, Verdict, View};

/// What `conclave status` has found out, beside the state of the members.
pub struct Seen<'a> {
    /// The named store of the command line.
    pub store: Option<&'a str>,
    /// The id and the endpoints of each cluster that has answered.
    pub clusters: &'a [(u64, Vec<&'a str>)],
    /// The verdict of the members, or the reason why they have given none. etcd gives `Ok(None)`.
    pub answer: Result<Option<&'a pb::FleetResponse>, String>,
    /// The file of the command's own certificate, and the time until it expires.
    pub certificate: Option<(&'a str, Duration)>,
}

pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    let Some(seen) = reports.seen else { return };
    data(seen, reports, verdict);
    clusters(seen.clusters, verdict);
    // Any other problem is the likely reason.
    if let Err(reason) = &seen.answer
        && verdict.problems.is_empty()
    {
        let cause = format!("The health of the stores is unknown: {reason}.");
        let remedy = "Check --user, and try again. If the error stays, see the members' logs.";
        verdict.add(Kind::UnknownHealth, NO_MEMBER, cause, remedy);
    }
    if let Some((file, left)) = seen.certificate.filter(|(_, left)| *left < EXPIRY_NOTICE) {
        let cause = format!("Your certificate {file} expires in {} hours.", left.as_secs() / 3_600);
        let remedy = "Renew it: see docs/operations/certificates.md.";
        verdict.add(Kind::OwnCertificate, NO_MEMBER, cause, remedy);
    }
}

/// Checks the alarms and the quota of the command's store as etcd's API shows them. This covers
/// etcd, and members that give no verdict.
fn data(seen: &Seen<'_>, reports: &Reports<'_>, verdict: &mut Verdict) {
    let (id, name) = seen.store.map_or((DEFAULT.0, DEFAULT_NAME), |name| (FIRST.0, name));
    let view = |member: &pb::MemberNow| {
        let mut view = View { member: member.id, ..View::default() };
        (view.facts.id, view.facts.name) = (id, name.to_owned());
        let replica = view.facts.replica.insert(Default::default());
        replica.is_full = has_alarm(member, AlarmType::Nospace);
        replica.is_corrupt = has_alarm(member, AlarmType::Corrupt);
        if let Some(state) = &member.state {
            (replica.size_bytes, replica.quota_bytes) = (state.size_bytes, state.quota_bytes);
        }
        view
    };
    let views = Vec::from_iter(reports.members.iter().map(view));
    let Some(View { facts: store, .. }) = views.first() else { return };
    let mut case = Case { store, views: &views, reports, verdict };
    // A certificate or a host name can choose a store whose name the command does not know. The
    // answer then covers only that store.
    let is_reported = |kind: Kind| {
        let Ok(Some(answer)) = seen.answer else { return false };
        let mut same = answer.problems.iter().filter(|problem| problem.kind == kind.name());
        same.any(|problem| answer.checked_count == 1 || problem.stores.contains(&store.name))
    };
    if !is_reported(Kind::Corrupt) {
        case.corruption();
    }
    if !is_reported(Kind::Full) && !is_reported(Kind::AlmostFull) {
        case.quota();
    }
}

fn clusters(clusters: &[(u64, Vec<&str>)], verdict: &mut Verdict) {
    if clusters.len() < 2 {
        return;
    }
    let shown =
        clusters.iter().map(|(id, urls)| format!("cluster id {id:x} at {}", urls.join(", ")));
    let shown = Vec::from_iter(shown).join("; ");
    verdict.add(
        Kind::SeveralClusters,
        NO_MEMBER,
        format!("The endpoints belong to {} different clusters: {shown}.", clusters.len()),
        "Check --endpoints. If these members should be one cluster, stop their clients, and save a \
         snapshot of each, because each cluster may have writes of its own. Then restore all \
         members from one snapshot, with the same --initial-cluster.",
    );
}
