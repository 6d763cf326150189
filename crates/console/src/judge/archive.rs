//! Decides what is wrong with the archive of a store.

use std::collections::BTreeMap;

use conclave_catalog::DEFAULT;
use conclave_config::format_period;

use super::{Case, Kind, View};

/// An archive lags if it is two intervals and this time behind.
const UPLOAD_SECONDS: u64 = 30;
/// A gap counts as a problem for this long.
const GAP_SECONDS: u64 = 3_600;

/// How far the archive of a store is behind. A replica can have missed the news of an upload, so
/// the smallest value is right. But a replica that has just started knows only that no upload has
/// happened since, and the lag can be much larger.
pub(crate) fn lag_seconds(views: &[View]) -> Option<u64> {
    lags(views, false).min().or_else(|| lags(views, true).max())
}

/// Whether [`lag_seconds`] counts only from the start of the replicas.
pub(crate) fn is_lag_minimum(views: &[View]) -> bool {
    lag_seconds(views).is_some() && lags(views, false).next().is_none()
}

fn lags(views: &[View], is_guessed: bool) -> impl Iterator<Item = u64> {
    let all = views.iter().filter_map(|view| view.facts.archive.as_ref());
    all.filter(move |facts| facts.is_lag_guessed == is_guessed)
        .filter_map(|facts| facts.lag_seconds)
}

impl Case<'_> {
    pub(super) fn archive(&mut self) {
        let views = self.views;
        self.same_recipients();
        let all =
            || views.iter().filter_map(|view| Some((view.member, view.facts.archive.as_ref()?)));
        let Some(interval) = all().map(|(_, facts)| facts.interval_seconds).max() else { return };
        let mut errors = BTreeMap::<&str, Vec<u64>>::new();
        for (member, of) in all() {
            if let Some(error) = of.probe_error.as_ref().or(of.error.as_ref()) {
                errors.entry(error).or_default().push(member);
            }
        }
        for (error, members) in errors {
            self.add(
                Kind::ArchiveFails,
                format!("Archiving fails on {}: {error}.", self.reports.names.of(members)),
                "Check the bucket of --archive-url, its free space, and the members' credentials. \
                 The members try again by themselves.",
            );
        }
        let limit = interval.saturating_mul(2).saturating_add(UPLOAD_SECONDS);
        if lag_seconds(views).is_some_and(|lag| lag > limit) {
            self.add(
                Kind::ArchiveLags,
                format!("The archive is more than {} behind.", format_period(limit)),
                "Check the bucket, and the network to it. `conclave store top --sort=archive` \
                 shows the lag of each store.",
            );
        }
        if all().any(|(_, facts)| facts.gap_age_seconds.is_some_and(|age| age < GAP_SECONDS)) {
            self.add(
                Kind::ArchiveGap,
                "The archive got a gap in the last hour, so some moments cannot be restored.",
                "The archive continues by itself. \"conclave archive list URL\" shows the gap. \
                 If the members' logs report lost or damaged objects, check the bucket.",
            );
        }
        if self.store.id == DEFAULT.0 {
            self.same_archive();
        }
    }

    /// The recipients also apply to the back-ups of a cluster without an archive.
    fn same_recipients(&mut self) {
        let others = self.members(|view| view.facts.has_other_recipients);
        if !others.is_empty() {
            self.add(
                Kind::ArchiveDiffers,
                format!("The cluster does not use the --archive-recipient of {others}."),
                "To change the keys, run \"conclave archive encrypt KEYS\". Otherwise give the \
                 flag the keys that `conclave store list` shows.",
            );
        }
    }

    fn same_archive(&mut self) {
        let (views, names) = (self.views, &self.reports.names);
        // A member that cannot write has another problem.
        let fails = |id: u64| {
            let view = views.iter().find(|view| view.member == id);
            view.and_then(|view| view.facts.archive.as_ref()?.probe_error.as_ref()).is_some()
        };
        let describe = |View { member, facts, .. }: &View| {
            let member = names.of([*member]);
            let Some(archive) = &facts.archive else {
                return Some(format!("{member} has no --archive-url"));
            };
            let unseen = names.of(archive.unseen_members.iter().copied().filter(|id| !fails(*id)));
            (!unseen.is_empty()).then(|| format!("{member} sees nothing from {unseen}"))
        };
        let mut found: Vec<_> = views.iter().filter_map(describe).collect();
        found.sort();
        if !found.is_empty() {
            self.add(
                Kind::ArchiveDiffers,
                format!("The members do not share one archive: {}.", found.join("; ")),
                "Give all members the same --archive-url. A directory must be on a file system \
                 that they share.",
            );
        }
    }
}
