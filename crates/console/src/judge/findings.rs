//! Decides why a store is slow or full, and which command is the next step.
//!
//! A finding appears even if the caller may not see its key or its client. It then names neither.

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::end_of_prefix;
use conclave_config::layout::quoted;
use conclave_kv::browse::prefix_of;
use conclave_load::Flow;
use conclave_metrics::ReplicaFacts;

use super::space::near_quota;
use super::{Kind, Problem, Reports, Severity, largest_replica};
use crate::busy::busiest;
use crate::problems::bytes;
use crate::report::{Observed, Sight, filled};

/// A key is rewritten too often from this rate on. Kubernetes renews a lease every two seconds.
const REWRITES_MIN: f64 = 5.0;
/// The number of recent samples that show that the rewriting is no short burst.
const REWRITE_SAMPLES_MIN: f64 = 30.0;
/// The same for lists. When three API servers start, each lists a prefix once.
const LIST_SAMPLES_MIN: f64 = 4.0;
/// Repeated lists matter if their client reads this many bytes of the prefix in each second.
const LISTED_BYTES_MIN: f64 = (256 << 10) as f64;
/// A client that reads this much in each second needs only two recent lists. A huge list takes so
/// long that it is never repeated often.
const HUGE_LISTS_BYTES: f64 = (16 << 20) as f64;
/// A history that nobody compacts matters from this size on, or from a quarter of the quota.
const HISTORY_BYTES_MIN: u64 = 64 << 20;
/// Calls are slow if their median takes this long.
const SLOW_US: u32 = 100_000;
/// The number of recent samples that show that more than a single call is slow.
const SLOW_SAMPLES_MIN: f64 = 5.0;
/// Maximum length of a key in a sentence.
const KEY_BYTES_MAX: usize = 256;

/// What the members have observed of one store.
#[derive(Clone, Copy)]
pub(crate) struct Load<'a> {
    /// The calls, the sizes and the watches, before anything is concealed.
    pub(crate) report: &'a pb::StoreReport,
    pub(crate) observed: &'a [Observed],
    /// Whether somebody compacts the store regularly.
    pub(crate) is_compacting: bool,
    pub(crate) sight: Sight<'a>,
}

/// A store that is being examined.
struct Case<'a> {
    report: &'a pb::StoreReport,
    observed: &'a [Observed],
    is_compacting: bool,
    sight: Sight<'a>,
    name: &'a str,
    largest: ReplicaFacts,
}

/// The findings, the most important first. `problems` are those of the same store.
pub(super) fn find(reports: &Reports<'_>, problems: &[Problem]) -> Vec<pb::Finding> {
    let Some(Load { report, observed, is_compacting, sight }) = reports.load else {
        return Vec::new();
    };
    let views = reports.stores.values().next().map_or(&[][..], Vec::as_slice);
    let name = views.first().map_or("", |view| &*view.facts.name);
    let largest = largest_replica(views).unwrap_or_default();
    let case = Case { report, observed, is_compacting, sight, name, largest };
    let repeated = |matters: &dyn Fn(Kind) -> bool| {
        let problems = problems.iter().filter(|problem| matters(problem.kind));
        Vec::from_iter(problems.map(|problem| case.of_problem(problem)))
    };
    let is_of_space = |kind| matches!(kind, Kind::Full | Kind::AlmostFull);
    let mut found = repeated(&|kind| kind.severity() == Severity::Critical && !is_of_space(kind));
    let full = problems.iter().find(|problem| is_of_space(problem.kind));
    found.extend(full.map(|problem| case.full(problem)));
    found.extend(repeated(&|kind| kind == Kind::SickMember));
    found.extend([case.rewritten_key(), case.lists(), case.watch()].into_iter().flatten());
    if full.is_none() {
        found.extend(case.long_history());
    }
    found.extend(repeated(&|kind| kind == Kind::Refusals));
    if found.is_empty() {
        found.extend(case.slow_calls());
    }
    found
}

fn finding(kind: Kind, cause: String, remedy: &str, command: String) -> pb::Finding {
    filled!(pb::Finding {
        kind: kind.name().to_owned(),
        severity: kind.severity().name().to_owned(),
        cause: cause,
        remedy: remedy.to_owned(),
        command: command,
    })
}

/// A key in quotes, with escapes for control characters. A very long key is cut off.
fn text(key: &[u8]) -> String {
    let (head, rest) = key.split_at(key.len().min(KEY_BYTES_MAX));
    format!("{:?}{}", String::from_utf8_lossy(head), if rest.is_empty() { "" } else { "..." })
}

/// A key as the operand of a command. `None` if a terminal or the parser could change it.
fn operand(key: &[u8]) -> Option<String> {
    let is_plain = key.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'`');
    let begins_well = key.first().is_none_or(|byte| !b"-~".contains(byte));
    (is_plain && begins_well).then(|| quoted(&*String::from_utf8_lossy(key)))
}

impl<'a> Case<'a> {
    fn of_problem(&self, problem: &Problem) -> pb::Finding {
        let mut found =
            finding(problem.kind, problem.cause.clone(), &problem.remedy, self.status());
        found.problem.clone_from(&found.kind);
        found
    }

    fn status(&self) -> String {
        match self.sight {
            Sight::Inside { .. } => format!("conclave status --store={}", self.name),
            Sight::Outside => "conclave status".to_owned(),
        }
    }

    /// The command that shows whether a remedy has helped.
    fn show_again(&self) -> String {
        format!("conclave store show {}", self.name)
    }

    fn client(&self, name: &str) -> String {
        if self.sight.shows_clients() && !name.is_empty() {
            format!("The client {name:?}")
        } else {
            "A client".to_owned()
        }
    }

    fn prefix(&self, prefix: &Bytes) -> String {
        match prefix {
            _ if !self.sight.shows_prefix(prefix) => "one prefix".to_owned(),
            _ if prefix.is_empty() => "all keys".to_owned(),
            _ => format!("the prefix {}", text(prefix)),
        }
    }

    fn repeats(&self) -> impl Iterator<Item = &'a Flow> + use<'a> {
        self.observed.iter().flat_map(|own| &own.load.repeats)
    }

    fn rewritten_key(&self) -> Option<pb::Finding> {
        let writes = || self.repeats().filter(|flow| flow.rates.writes > 0.0);
        let keys = busiest(writes().map(|flow| (&flow.source.keys, flow.rates)));
        let (key, rates) = keys.into_iter().find(|(_, rates)| {
            rates.writes >= REWRITES_MIN && rates.samples >= REWRITE_SAMPLES_MIN
        })?;
        let writers = writes().filter(|flow| flow.source.keys == key);
        let writers = busiest(writers.map(|flow| (flow.source.client(), flow.rates)));
        let shown = self.sight.shows_key(key).then_some(key);
        let others = if writers.len() > 1 { ", together with others," } else { "" };
        let cause = format!(
            "{}{others} rewrites {} {:.0} times a second, with {} a second. Each write stays in \
             the history, and goes to every watch of the key.",
            self.client(writers.first()?.0),
            shown.map_or("one key".to_owned(), |key| format!("the key {}", text(key))),
            rates.writes,
            bytes(rates.written_bytes as u64),
        );
        let command = match shown.and_then(|key| operand(key)) {
            Some(key) => format!("conclave get {key} --store={}", self.name),
            None => self.show_again(),
        };
        let remedy = "Let the client write only if the value has changed. Often two controllers \
                      undo each other's changes.";
        Some(finding(Kind::RewrittenKey, cause, remedy, command))
    }

    fn lists(&self) -> Option<pb::Finding> {
        let lists = self.repeats().filter(|flow| flow.rates.reads > 0.0);
        let lists = lists.map(|Flow { source, rates }| ((source.client(), &source.keys), *rates));
        // The later pages of a list count only for the prefix.
        let read_bytes = |client: &str, key: &[u8]| -> f64 {
            let flows = self.observed.iter().flat_map(|own| &own.load.prefixes);
            let own = flows.filter(|Flow { source, .. }| {
                source.client() == client && source.keys == prefix_of(key)
            });
            own.map(|flow| flow.rates.read_bytes).sum()
        };
        let ((client, key), rates) =
            busiest(lists).into_iter().find(|((client, key), rates)| {
                let bytes_min = match rates.samples {
                    LIST_SAMPLES_MIN.. => LISTED_BYTES_MIN,
                    1.5.. => HUGE_LISTS_BYTES,
                    _ => return false,
                };
                read_bytes(client, key) >= bytes_min
            })?;
        // Unlike a counted prefix, the prefix of a list need not end with a slash.
        let first = if key.is_empty() { Bytes::from_static(&[0]) } else { key.clone() };
        let shown = self.sight.shows_range(&first, &end_of_prefix(key)).then_some(key);
        let cause = format!(
            "{} lists {} {:.0} times a minute, and reads {} a second.",
            self.client(client),
            shown.map_or("one prefix".to_owned(), |key| self.prefix(key)),
            rates.reads * 60.0,
            bytes(read_bytes(client, key) as u64),
        );
        let command = match shown.and_then(|key| operand(key)) {
            Some(key) => format!("conclave watch {key} --prefix --store={}", self.name),
            None => self.show_again(),
        };
        let remedy = "Let the client list once, and then watch the changes.";
        Some(finding(Kind::RepeatedLists, cause, remedy, command))
    }

    fn watch(&self) -> Option<pb::Finding> {
        let watch = self.report.lagging_watches.iter().find(|watch| watch.is_stalled)?;
        let keys = if self.sight.shows_range(&watch.key, &watch.range_end) {
            format!(" of {}", text(&watch.key))
        } else {
            String::new()
        };
        let cause = format!(
            "{} does not read its watch{keys} on member {}. The watch is {} revisions behind, so \
             the client works with old data.",
            self.client(&watch.client),
            watch.member,
            watch.lag,
        );
        let remedy = "Restart the client, or find out what blocks it. Then look again.";
        Some(finding(Kind::StalledWatch, cause, remedy, self.show_again()))
    }

    fn sizes(&self) -> Option<(&'a pb::StoreSizes, &'a pb::KeySizes)> {
        let sizes = self.report.sizes.as_ref()?;
        Some((sizes, sizes.total.as_ref()?))
    }

    /// Explains what fills a store that is full, or almost full.
    fn full(&self, problem: &Problem) -> pb::Finding {
        let mut found = self.of_problem(problem);
        let Some((sizes, total)) = self.sizes() else { return found };
        if 3 * total.history_bytes > total.live_bytes {
            // The finding keeps the severity of the problem.
            let pb::Finding { kind, cause, remedy, command, .. } = self.history(sizes, total);
            (found.kind, found.remedy, found.command) = (kind, remedy, command);
            found.cause += &format!(" {cause}");
        } else if near_quota(self.largest).is_none()
            || 2 * total.live_bytes < self.largest.size_bytes
        {
            // The alarm has outlived its cause, or the space of a compaction is not free yet.
            found.command = format!("conclave store compact {}", self.name);
        } else if let Some(most) = sizes.prefixes.iter().max_by_key(|row| row.live_bytes) {
            found.cause += &format!(
                " A compaction would free little. Of {} of live data, {} belong to {}.",
                bytes(total.live_bytes),
                bytes(most.live_bytes),
                self.prefix(&most.key),
            );
            if self.sight.shows_prefix(&most.key)
                && let Some(prefix) = operand(&most.key)
            {
                let range = if most.key.ends_with(b"/") { " --prefix --limit=20" } else { "" };
                found.command =
                    format!("conclave get {prefix}{range} --keys-only --store={}", self.name);
            }
        }
        found
    }

    fn long_history(&self) -> Option<pb::Finding> {
        let (sizes, total) = self.sizes()?;
        let quota_bytes = self.largest.quota_bytes.unwrap_or(u64::MAX);
        let bytes_min = if self.is_compacting {
            quota_bytes / 2
        } else {
            HISTORY_BYTES_MIN.min(quota_bytes / 4)
        };
        (total.history_bytes > total.live_bytes.max(bytes_min)).then(|| self.history(sizes, total))
    }

    fn history(&self, sizes: &pb::StoreSizes, total: &pb::KeySizes) -> pb::Finding {
        let mut cause = format!(
            "Old revisions take {}, and live data {}.",
            bytes(total.history_bytes),
            bytes(total.live_bytes),
        );
        if let Some(most) = sizes.prefixes.iter().max_by_key(|row| row.history_bytes) {
            cause += &format!(" The largest history belongs to {}.", self.prefix(&most.key));
        }
        cause += &match sizes.compact_revision {
            0 => " Nobody has ever compacted the store.".to_owned(),
            oldest => format!(" The store keeps {} revisions.", sizes.revision - oldest),
        };
        let remedy = "Compact the store now. Then let its clients compact, or let an administrator \
                      limit the history: see docs/operations/quota.md.";
        finding(Kind::History, cause, remedy, format!("conclave store compact {}", self.name))
    }

    /// Names the stage that takes longest. No member counts as sick if all are equally slow.
    fn slow_calls(&self) -> Option<pb::Finding> {
        let samples = |call: &String| -> f64 {
            let timings = self.observed.iter().filter_map(|own| own.load.timings.get(call));
            timings.map(|timing| timing.samples).sum()
        };
        let mut calls = self.report.calls.iter();
        let slow =
            calls.find(|call| call.p50_us >= SLOW_US && samples(&call.call) >= SLOW_SAMPLES_MIN)?;
        let longest_us = slow.quorum_us.max(slow.answer_us).max(slow.arrival_us);
        let (kind, stage, remedy) = if longest_us == slow.quorum_us {
            let remedy = "If the syncs are slow, give the members faster disks. Otherwise check \
                          their network, and the load of other stores.";
            (Kind::SlowQuorum, "for its quorum", remedy)
        } else if longest_us == slow.answer_us {
            let remedy = "Let the clients read less at once. If the store waits for a resource, \
                          an administrator can raise its weight.";
            (Kind::SlowAnswers, "until its keys are read", remedy)
        } else {
            let remedy = "Check the network of the clients, and whether a member has just started.";
            (Kind::SlowArrival, "until a replica can begin with it", remedy)
        };
        let mut cause =
            format!("A {} waits {} ms {stage} on average.", slow.call, longest_us / 1_000);
        let resources = self.report.resources.iter().filter(|times| times.waiting >= 0.1);
        if let Some(most) = resources.max_by(|a, b| a.waiting.total_cmp(&b.waiting)) {
            cause += &format!(" The store waits most for the resource {}.", most.resource);
        }
        Some(finding(kind, cause, remedy, self.status()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stays_text_in_a_sentence_and_in_a_command() {
        assert_eq!(text(b"\x1b[2J\n"), r#""\u{1b}[2J\n""#);
        assert_eq!(operand(b"$(reboot);x").unwrap(), "'$(reboot);x'");
        for key in [&b"--help"[..], b"~/a", b"a`b`", b"a\nb", b"a b", b"\xff"] {
            assert_eq!(operand(key), None, "{key:?}");
        }
    }
}
