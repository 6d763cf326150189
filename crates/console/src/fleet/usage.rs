//! Turns the counters of each store into rates, and remembers recent refusals.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use conclave_fair::{Account, Limit, Resource};
use tokio::time::Instant;

/// A rate covers between one and two such periods.
const PERIOD: Duration = Duration::from_secs(10);
/// A refusal is a problem for this long.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(60);

/// What a store uses on one member. Resources and limits appear by name, because other versions
/// can have other ones.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Usage {
    #[prost(uint64, tag = "1")]
    pub(crate) memory_bytes: u64,
    #[prost(double, tag = "2")]
    pub(crate) requests_per_second: f64,
    #[prost(double, tag = "3")]
    pub(crate) refusals_per_second: f64,
    /// Seconds of work in each second, by resource.
    #[prost(btree_map = "string, double", tag = "4")]
    pub(crate) work: BTreeMap<String, f64>,
    /// Seconds of waiting in each second, by resource.
    #[prost(btree_map = "string, double", tag = "5")]
    pub(crate) waiting: BTreeMap<String, f64>,
    /// The limits that have recently refused requests.
    #[prost(string, repeated, tag = "6")]
    pub(crate) limits: Vec<String>,
}

/// Seconds for each of [`Resource::ALL`].
type Times = [f64; Resource::ALL.len()];

/// The counters of a store since the start of this member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) requests: u64,
    pub(super) refusals: [u64; Limit::ALL.len()],
    pub(super) worked: Times,
    pub(super) waited: Times,
}

#[derive(Debug, Default)]
struct Meter {
    now: Totals,
    /// The counters at the beginning of the previous period and of the current period.
    earlier: [Totals; 2],
    /// The last count of the store's server. It begins at 0 whenever the node creates the server.
    served: u64,
    memory_bytes: u64,
    refused_at: BTreeMap<Limit, Instant>,
}

/// The meters of all stores on this member.
#[derive(Debug)]
pub(crate) struct Meters {
    stores: HashMap<u64, Meter>,
    /// The beginnings of the previous period and of the current period.
    began: [Instant; 2],
    read_at: Instant,
}

impl Meters {
    pub(crate) fn new(now: Instant) -> Self {
        Self { stores: HashMap::new(), began: [now; 2], read_at: now }
    }

    /// Reads the counters. `accounts` is ordered by id. `served` counts the requests of each store.
    pub(super) fn read(&mut self, accounts: &[Account], served: &HashMap<u64, u64>, now: Instant) {
        self.stores.retain(|id, _| accounts.binary_search_by_key(id, Account::id).is_ok());
        self.read_at = now;
        let has_ended = now >= self.began[1] + PERIOD;
        if has_ended {
            self.began = [self.began[1], now];
        }
        for account in accounts {
            let meter = self.stores.entry(account.id()).or_default();
            let served = served.get(&account.id()).copied().unwrap_or_default();
            meter.now.requests += served.checked_sub(meter.served).unwrap_or(served);
            (meter.served, meter.memory_bytes) = (served, account.bytes() as u64);
            for (at, &resource) in Resource::ALL.iter().enumerate() {
                meter.now.worked[at] = account.worked(resource).as_secs_f64();
                meter.now.waited[at] = account.waited(resource).as_secs_f64();
            }
            for (known, &limit) in meter.now.refusals.iter_mut().zip(Limit::ALL) {
                let refusals = account.refusals(limit);
                if std::mem::replace(known, refusals) < refusals {
                    meter.refused_at.insert(limit, now);
                }
            }
            meter.refused_at.retain(|_, at| now < *at + REFUSAL_SHOWN_FOR);
            if has_ended {
                meter.earlier = [meter.earlier[1], meter.now];
            }
        }
    }

    pub(super) fn totals(&self, id: u64) -> Totals {
        self.stores.get(&id).map(|meter| meter.now).unwrap_or_default()
    }

    pub(super) fn usage(&self, id: u64) -> Usage {
        let Some(meter) = self.stores.get(&id) else { return Usage::default() };
        let (now, then) = (&meter.now, &meter.earlier[0]);
        let seconds = (self.read_at - self.began[0]).as_secs_f64().max(1.0);
        let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;
        let rates = |now: &Times, then: &Times| {
            let grown = Resource::ALL.iter().enumerate().filter(|(at, _)| now[*at] > then[*at]);
            grown.map(|(at, of)| (of.name().to_owned(), (now[at] - then[at]) / seconds)).collect()
        };
        Usage {
            memory_bytes: meter.memory_bytes,
            requests_per_second: rate(now.requests, then.requests),
            refusals_per_second: rate(now.refusals.iter().sum(), then.refusals.iter().sum()),
            work: rates(&now.worked, &then.worked),
            waiting: rates(&now.waited, &then.waited),
            limits: meter.refused_at.keys().map(|limit| limit.name().to_owned()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_fair::Budget;

    use super::*;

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
}
