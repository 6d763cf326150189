//! Says why one store is slow or full. `conclave store show` and the store's page show this answer.
//!
//! Calls reach a store at any member. So each member reports what it has `observed`, and this
//! module adds it up. One replica counts the `sizes`. The [judge](crate::judge) draws the
//! conclusions, and this module then removes what the caller may not see.
//!
//! No step needs a quorum. If a member does not answer, the report says what it lacks.

mod observed;
mod sizes;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_kv::auth::{Access, Caller};
use conclave_load::{Flow, Rates, Timing};
use conclave_services::ServiceContext;
use futures::future::join;
use tonic::{Code, Status};

pub(crate) use self::observed::Observed;
use self::sizes::Counted;
pub(crate) use self::sizes::Counts;
use crate::Console;
use crate::busy::{busiest, may_read_prefix};
use crate::fleet::{LEADER, SILENT, overview::overview};
use crate::judge::{Load, Reports, judge};
use crate::peer_requests::Topic;

/// Maximum number of rows in each list of keys or clients.
const ROWS_MAX: usize = 10;
/// A lower rate is only the fading rest of old calls.
const RATE_MIN: f64 = 0.01;
/// Maximum number of replicas that are asked for the sizes, one after the other.
const COUNTERS_MAX: usize = 2;

/// Creates a message that can get more fields. Rust allows no literal for such a type.
macro_rules! filled {
    ($kind:path { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <$kind>::default();
        $(message.$field = $value;)*
        message
    }};
}
pub(crate) use filled;

/// What a caller may see of a store.
#[derive(Clone, Copy)]
pub(crate) enum Sight<'a> {
    /// The caller has entered the store, so the store's users decide.
    Inside { context: &'a ServiceContext, caller: Option<&'a Caller> },
    /// The caller oversees the cluster. It sees neither keys nor clients.
    Outside,
}

impl Sight<'_> {
    pub(crate) fn shows_clients(self) -> bool {
        matches!(self, Self::Inside { context, caller } if context.may_oversee(caller))
    }

    pub(crate) fn shows_prefix(self, prefix: &Bytes) -> bool {
        matches!(self, Self::Inside { context, caller } if may_read_prefix(context, caller, prefix))
    }

    pub(crate) fn shows_range(self, key: &Bytes, range_end: &Bytes) -> bool {
        let Self::Inside { context, caller } = self else { return false };
        context.backend.reader().authorize(caller, Access::Read { key, range_end }).is_ok()
    }

    pub(crate) fn shows_key(self, key: &Bytes) -> bool {
        self.shows_range(key, &Bytes::new())
    }
}

impl Console {
    /// The report about the store with this id.
    pub(crate) async fn report_on(self: &Arc<Self>, id: u64, sight: Sight<'_>) -> pb::StoreReport {
        let (reports, (observed, missing)) = join(self.reports_on(id), self.observe(id)).await;
        let (mut report, mut replicas) = self.describe(id, &reports);
        report.missing = missing;
        for (member, own) in &observed {
            if let Some(replica) = replicas.get_mut(member) {
                replica.revision = own.revision;
                replica.sync_p99_us = own.sync_p99_us;
            }
        }
        let observed = Vec::from_iter(observed.into_values());
        let counted = self.find_sizes(id, &replicas).await;
        report.is_counting = counted.is_counting;
        report.sizes = counted.sizes;
        if report.sizes.is_none() && self.is_on {
            let why = if report.is_counting { "is still counting" } else { "has failed to count" };
            report.missing.push(format!("The sizes are missing: a replica {why} the keys."));
        }
        report.replicas = replicas.into_values().collect();
        report.replicas.sort_by(|a, b| a.member.cmp(&b.member));
        add_calls(&mut report, &observed);
        add_traffic(&mut report, &observed, sight);
        report.watch_count = observed.iter().map(|own| own.watch_count).sum();
        report.lagging_watches = observed.iter().flat_map(|own| own.lagging.clone()).collect();
        report.lagging_watches.sort_by_key(|watch| Reverse((watch.is_stalled, watch.lag)));
        let is_compacting = counted.is_compacting;
        let load = Load { report: &report, observed: &observed, is_compacting, sight };
        let reports = Reports { load: Some(load), ..reports };
        let verdict = judge(&reports);
        let mut fleet = overview(&reports, &verdict);
        report.health = fleet.stores.pop();
        report.problems = fleet.problems;
        report.findings = verdict.findings;
        conceal(&mut report, sight);
        report
    }

    /// Asks all members. Returns their answers by id, and a sentence for each gap.
    async fn observe(&self, id: u64) -> (BTreeMap<u64, Observed>, Vec<String>) {
        if !self.is_on {
            let why =
                "Calls, sizes and watches are missing: this member runs with --console=false.";
            return (BTreeMap::new(), vec![why.to_owned()]);
        }
        let ask = |member: Member| async move {
            let here = |()| self.own_observations(id);
            let answer = self.ask(member.id, (Topic::Observations, id), (), here).await;
            Ok::<_, Status>((member, answer))
        };
        let (answers, _) = self.ask_all(ask).await;
        let mut observed = BTreeMap::new();
        let mut missing = Vec::new();
        for (Member { id, name, .. }, answer) in answers {
            match answer {
                Ok(mut own) => {
                    if own.lacks_watches {
                        missing.push(format!("Member {name} has not examined all its watches."));
                    }
                    own.lagging.iter_mut().for_each(|watch| watch.member.clone_from(&name));
                    observed.insert(id, own);
                }
                Err(status) => {
                    let why = match status.code() {
                        Code::Unimplemented => "runs an older version, or with --console=false",
                        _ => "does not answer",
                    };
                    missing
                        .push(format!("Member {name} {why}: its calls and watches are missing."));
                }
            }
        }
        (observed, missing)
    }

    /// Asks a fit replica for the sizes. The order is stable, so that a repeated request finds the
    /// count that the first one has begun.
    async fn find_sizes(
        self: &Arc<Self>,
        id: u64,
        replicas: &BTreeMap<u64, pb::ReplicaReport>,
    ) -> Counted {
        // A member without a revision has not answered, or does not know the question.
        let can_count =
            |replica: &pb::ReplicaReport| replica.role != SILENT && replica.revision > 0;
        let mut able = Vec::from_iter(replicas.iter().filter(|(_, replica)| can_count(replica)));
        able.sort_by_key(|(_, replica)| (!replica.sickness.is_empty(), replica.role != LEADER));
        for (&member, replica) in able.into_iter().take(COUNTERS_MAX) {
            let here = |()| self.own_sizes(id);
            let answer = self.ask(member, (Topic::Sizes, id), (), here).await;
            let mut counted = answer.unwrap_or_default();
            if let Some(sizes) = &mut counted.sizes {
                sizes.member.clone_from(&replica.member);
            }
            if counted.sizes.is_some() || counted.is_counting {
                return counted;
            }
        }
        Counted::default()
    }
}

fn add_calls(report: &mut pb::StoreReport, observed: &[Observed]) {
    let mut timings = BTreeMap::<&str, Timing>::new();
    for (call, timing) in observed.iter().flat_map(|own| &own.load.timings) {
        timings.entry(call).or_default().add(timing);
    }
    timings.retain(|_, timing| timing.calls() >= RATE_MIN);
    let describe = |(call, timing): (&str, Timing)| {
        let [arrival_us, quorum_us, answer_us] = timing.means_us();
        filled!(pb::CallTimes {
            call: call.to_owned(),
            per_second: timing.calls(),
            failed_per_second: timing.failures,
            p50_us: timing.percentile(50),
            p99_us: timing.percentile(99),
            arrival_us: arrival_us,
            quorum_us: quorum_us,
            answer_us: answer_us,
        })
    };
    report.calls = timings.into_iter().map(describe).collect();
}

fn add_traffic(report: &mut pb::StoreReport, observed: &[Observed], sight: Sight<'_>) {
    let flows = || observed.iter().flat_map(|own| &own.load.prefixes);
    let row = |client: &str, prefix: Bytes, rates: Rates| {
        (rates.total() >= RATE_MIN).then(|| {
            filled!(pb::Traffic {
                client: client.to_owned(),
                prefix: prefix,
                reads_per_second: rates.reads,
                writes_per_second: rates.writes,
                read_bytes_per_second: rates.read_bytes,
                written_bytes_per_second: rates.written_bytes,
            })
        })
    };
    if sight.shows_clients() {
        let clients = busiest(flows().map(|Flow { source, rates }| (source.client(), *rates)));
        let rows = clients.into_iter().filter_map(|(name, rates)| row(name, Bytes::new(), rates));
        report.clients = rows.take(ROWS_MAX).collect();
    }
    let prefixes = busiest(flows().map(|Flow { source, rates }| (source.keys.clone(), *rates)));
    let readable = prefixes.into_iter().filter(|(prefix, _)| sight.shows_prefix(prefix));
    let rows = readable.filter_map(|(prefix, rates)| row("", prefix, rates));
    report.prefixes = rows.take(ROWS_MAX).collect();
}

/// Removes the sizes and watches that the caller may not see, and shortens their lists.
fn conceal(report: &mut pb::StoreReport, sight: Sight<'_>) {
    if let Some(sizes) = &mut report.sizes {
        sizes.prefixes.retain(|row| sight.shows_prefix(&row.key));
        sizes.prefixes.truncate(ROWS_MAX);
        sizes.largest_keys.retain(|row| sight.shows_key(&row.key));
        sizes.largest_keys.truncate(ROWS_MAX);
    }
    report.lagging_watches.retain(|watch| sight.shows_range(&watch.key, &watch.range_end));
    report.lagging_watches.truncate(ROWS_MAX);
    if !sight.shows_clients() {
        for watch in &mut report.lagging_watches {
            watch.client.clear();
            watch.address.clear();
        }
    }
    if !sight.shows_prefix(&Bytes::new()) {
        let why = "Keys that you may not read are left out. Names of clients can be left out too.";
        report.missing.push(why.to_owned());
    }
}
