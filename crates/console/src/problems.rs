//! Presents the problems that the judge has found as the messages of the API.

use std::collections::BTreeMap;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT;

pub use crate::judge::Seen;
use crate::judge::{MEMBER, Names, Problem, Reports, Severity, Verdict, judge};
use crate::report::filled;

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

/// The verdict for `conclave status`. `members` have the state that etcd's API shows.
///
/// The command judges the members as a client reaches them. That replaces the problems of the kind
/// `member` in the answer of the cluster. The rest of this answer stays.
pub fn from_outside(members: Vec<pb::MemberNow>, seen: &Seen<'_>) -> pb::FleetResponse {
    let names = Names(members.iter().map(|member| (member.id, member.name.clone())).collect());
    let reports = Reports { names, members, seen: Some(seen), ..Reports::default() };
    let own = list(&judge(&reports), false);
    let mut all = seen.answer.clone().ok().flatten().cloned().unwrap_or_default();
    all.problems.retain(|problem| problem.kind != MEMBER);
    all.problems.splice(..0, own.problems);
    all.problems.sort_by_key(|problem| problem.severity != Severity::Critical.name());
    all.notes.extend(own.notes);
    all
}

/// Fills in the problems and the notes. Stores with the same cause and remedy share one problem. If
/// the caller `is_restricted`, the problems of named stores are only counted.
pub(crate) fn list(verdict: &Verdict, is_restricted: bool) -> pb::FleetResponse {
    let mut shared = BTreeMap::<_, BTreeMap<u64, Option<&String>>>::new();
    for problem in verdict.problems.iter().filter(|problem| !problem.is_explained) {
        let Problem { kind, cause, remedy, store, member, .. } = problem;
        let is_hidden = is_restricted && store.as_ref().is_some_and(|(id, _)| *id != DEFAULT.0);
        let texts = (!is_hidden).then_some((cause, remedy));
        let stores = shared.entry((*kind, texts, *member)).or_default();
        stores.extend(store.iter().map(|(id, name)| (*id, (!is_hidden).then_some(name))));
    }
    let mut fleet = pb::FleetResponse::default();
    for ((kind, texts, member), stores) in shared {
        let (cause, remedy) = match texts {
            Some((cause, remedy)) => (cause.clone(), remedy.as_str()),
            None => (
                format!("The problem is {}.", kind.name()),
                "A user who can read all keys of default sees more.",
            ),
        };
        // The manual lists an alarm of `default` among the problems of the member that it names.
        let is_alarm_of_member = member != 0 && !stores.is_empty();
        let is_note = kind.severity() == Severity::Note;
        let listed = if is_note { &mut fleet.notes } else { &mut fleet.problems };
        listed.push(filled!(pb::FleetProblem {
            kind: if is_alarm_of_member { MEMBER } else { kind.name() }.to_owned(),
            severity: kind.severity().name().to_owned(),
            cause: cause,
            remedy: remedy.to_owned(),
            store_count: crate::count(stores.len()),
            stores: stores.into_values().flatten().cloned().collect(),
            member_id: member,
        }));
    }
    fleet
}

/// The form of a problem in the answer of `Now`.
pub(crate) fn in_one_sentence(problem: &pb::FleetProblem) -> pb::Problem {
    pb::Problem {
        severity: problem.severity.clone(),
        what: sentence(problem, 10),
        remedy: problem.remedy.clone(),
        member_id: problem.member_id,
        kind: problem.kind.clone(),
    }
}
