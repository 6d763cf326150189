//! Decides what is wrong with a cluster, how severe it is, and what an operator can do.
//!
//! [`judge`] is the only way in. It reads nothing but its [`Reports`], not even a clock. The
//! commands, the console and the metrics differ only in the reports that they have:
//!
//! | caller | reports |
//! |---|---|
//! | `Now` and `Fleet` in `default` | those of all members, about themselves and all stores |
//! | `Fleet` in a named store | those of all members, about this store |
//! | `Report` | the same, and the load and the sizes of this store |
//! | the metrics | those of one member, about all stores |
//! | `conclave status` | what the command has [`Seen`], which includes an answer of `Fleet` |
//!
//! To add a problem, add a row to [`kind`], and a rule to the file of its subject. The row alone
//! decides the severity. No code reads a cause or a remedy.

mod access;
pub(crate) mod archive;
mod backups;
mod findings;
mod flags;
mod kind;
mod machines;
mod margins;
mod members;
mod outside;
mod refusals;
mod replicas;
mod reports;
mod space;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use conclave_api::conclave::v1 as pb;
use conclave_metrics::StoreFacts;

pub(crate) use self::findings::Load;
pub(crate) use self::kind::{Kind, MEMBER, Severity};
pub use self::outside::Seen;
pub(crate) use self::replicas::is_electing;
pub(crate) use self::reports::{Names, Report, Reports, View, largest_replica};

/// In place of a member's id: the problem belongs to no single member.
const NO_MEMBER: u64 = 0;

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    pub(crate) kind: Kind,
    /// The cause does not name the store, so that many stores can share it.
    pub(crate) cause: String,
    pub(crate) remedy: String,
    /// The id and the name of the affected store.
    pub(crate) store: Option<(u64, String)>,
    /// The id of the affected member, or 0. A store's problem has one only if it is an alarm that
    /// names a member.
    pub(crate) member: u64,
    /// Whether a problem of a member says the same in more detail. Lists omit such a problem, but
    /// it counts for the health of its store.
    pub(crate) is_explained: bool,
}

/// The result of [`judge`].
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// The problems and the notes, the most severe first.
    pub(crate) problems: Vec<Problem>,
    /// Why the store is slow or full, the most important first. Empty without a [`Load`].
    pub(crate) findings: Vec<pb::Finding>,
}

/// Turns the reports of members into problems.
pub(crate) fn judge(reports: &Reports<'_>) -> Verdict {
    let mut verdict = Verdict::default();
    members::check(reports, &mut verdict);
    machines::check(reports, &mut verdict);
    flags::check(reports, &mut verdict);
    access::check(reports, &mut verdict);
    for views in reports.stores.values() {
        if let Some(View { facts: store, .. }) = views.first() {
            Case { store, views, reports, verdict: &mut verdict }.check();
        }
    }
    // These three depend on the problems that are already found.
    margins::check(reports, &mut verdict);
    outside::check(reports, &mut verdict);
    verdict.problems.sort();
    verdict.findings = findings::find(reports, &verdict.problems);
    verdict
}

impl Verdict {
    fn add(
        &mut self,
        kind: Kind,
        member: u64,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> &mut Problem {
        let (cause, remedy) = (cause.into(), remedy.into());
        let problem = Problem { kind, cause, remedy, store: None, member, is_explained: false };
        self.problems.push_mut(problem)
    }

    /// The kinds of each store's problems, by its id. The first kind decides the store's health.
    pub(crate) fn kinds_of_stores(&self) -> BTreeMap<u64, Vec<Kind>> {
        let mut all = BTreeMap::<u64, Vec<Kind>>::new();
        for Problem { kind, store, .. } in &self.problems {
            if let Some((id, _)) = store
                && kind.severity() != Severity::Note
            {
                all.entry(*id).or_default().push(*kind);
            }
        }
        all.values_mut().for_each(Vec::dedup);
        all
    }
}

/// A store that is being judged.
struct Case<'a> {
    store: &'a StoreFacts,
    /// The reports of one or more members about the store.
    views: &'a [View],
    reports: &'a Reports<'a>,
    verdict: &'a mut Verdict,
}

impl Case<'_> {
    fn check(&mut self) {
        if self.is_out_of_service() {
            return;
        }
        self.quorum();
        self.replicas();
        self.pool();
        self.corruption();
        self.quota();
        self.growth();
        self.refusals();
        self.archive();
        self.backups();
        self.credentials();
        self.following();
    }

    fn add(
        &mut self,
        kind: Kind,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> &mut Problem {
        let problem = self.verdict.add(kind, NO_MEMBER, cause, remedy);
        problem.store = Some((self.store.id, self.store.name.clone()));
        problem
    }

    /// The names of the members whose report passes a test.
    fn members(&self, test: impl Fn(&View) -> bool) -> String {
        self.reports.names.of(self.views.iter().filter(|view| test(view)).map(|view| view.member))
    }
}
