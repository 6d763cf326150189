//! Finds the key prefixes and the clients with the most requests in a store.
//!
//! Each prefix and each client has a sum of its sampled requests. The sums decay exponentially, so
//! they show the load of about the last minute. Instead of regularly reducing every sum, the code
//! gives each new request a higher weight than earlier requests. The effect is the same.
//!
//! The number of sums is limited ([`SUMS_MAX`]). At this limit, the code removes half of the sums:
//! those with the smallest values.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Kind, Sample};

/// Time constant of the decay: after this time, a request has 1/e (about a third) of its original
/// weight.
const MEMORY: Duration = Duration::from_secs(30);
/// Maximum number of prefixes whose requests are counted. The same limit applies to the clients.
const SUMS_MAX: usize = 256;
/// Maximum length of a prefix in bytes.
const PREFIX_BYTES_MAX: usize = 128;
/// The byte that separates the names in a key, as in the path of a file.
const SEPARATOR: u8 = b'/';
/// Maximum weight of a new request. Weights start at 1 and grow with time. At this limit, all sums
/// are scaled down and the weights start at 1 again, so that the numbers stay small.
const GROWTH_MAX: f64 = 1e12;

/// Numbers of requests per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// Reads per second.
    pub reads: f64,
    /// Writes per second.
    pub writes: f64,
}

impl Rates {
    fn add(&mut self, kind: Kind, amount: f64) {
        match kind {
            Kind::Read => self.reads += amount,
            Kind::Write => self.writes += amount,
        }
    }

    /// Reads and writes per second.
    pub fn total(self) -> f64 {
        self.reads + self.writes
    }

    fn times(self, factor: f64) -> Self {
        Self { reads: self.reads * factor, writes: self.writes * factor }
    }

    /// Adds two rates.
    pub fn plus(self, other: Self) -> Self {
        Self { reads: self.reads + other.reads, writes: self.writes + other.writes }
    }
}

/// The load of one store. Uses memory only after the first sampled request.
#[derive(Debug, Default)]
pub struct Busy(Mutex<Option<Box<Sums>>>);

/// The busiest prefixes and clients, in no order.
#[derive(Clone, Debug, Default)]
pub struct Busiest {
    pub prefixes: Vec<(Bytes, Rates)>,
    pub clients: Vec<(IpAddr, Rates)>,
}

#[derive(Debug)]
struct Sums {
    /// The time of the first sampled request.
    since: Instant,
    /// The time at which a request has the weight 1. Later requests have a higher weight.
    base: Instant,
    prefixes: HashMap<Bytes, Rates>,
    clients: HashMap<IpAddr, Rates>,
    total: Rates,
}

impl Sums {
    /// Returns the factor that converts a sum to requests per second at the time `now`.
    fn scale(&self, now: Instant) -> f64 {
        // At a constant rate, the sum approaches the rate times `MEMORY`, so divide by `MEMORY`.
        // Soon after the first request, the sum has reached only a fraction of this final value. So
        // also divide by this fraction, which is `whole`.
        let since = now.saturating_duration_since(self.since).max(Duration::from_secs(1));
        let whole = 1.0 - decay(since);
        decay(now.saturating_duration_since(self.base)) / (MEMORY.as_secs_f64() * whole)
    }
}

/// Returns the factor by which a sum shrinks during this time.
fn decay(time: Duration) -> f64 {
    (-time.as_secs_f64() / MEMORY.as_secs_f64()).exp()
}

/// Returns the first two path segments of a key. The load of the key is counted under this prefix.
/// For example, `/registry/pods/default/web` gives `/registry/pods/`. A key with one segment is its
/// own prefix.
fn prefix_of(key: &[u8]) -> &[u8] {
    let ends = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == SEPARATOR);
    let end = ends.take(2).last().map_or(key.len(), |(at, _)| at + 1);
    &key[..end.min(PREFIX_BYTES_MAX)]
}

impl Busy {
    /// Counts a sampled request for this key.
    pub fn record(&self, sample: Sample, kind: Kind, key: &[u8], now: Instant) {
        let mut sums = self.0.lock();
        let sums = sums.get_or_insert_with(|| {
            Box::new(Sums {
                since: now,
                base: now,
                prefixes: HashMap::new(),
                clients: HashMap::new(),
                total: Rates::default(),
            })
        });
        // Scale the sums down before adding the request. After a pause of several hours, the
        // unscaled weight of the request would overflow to infinity.
        let scale = decay(now.saturating_duration_since(sums.base));
        if scale * GROWTH_MAX < 1.0 {
            sums.base = now;
            sums.total = sums.total.times(scale);
            sums.prefixes.values_mut().for_each(|rates| *rates = rates.times(scale));
            sums.clients.values_mut().for_each(|rates| *rates = rates.times(scale));
        }
        let growth = 1.0 / decay(now.saturating_duration_since(sums.base));
        let amount = growth * f64::from(sample.weight);
        sums.total.add(kind, amount);
        add(&mut sums.prefixes, prefix_of(key), Bytes::copy_from_slice, kind, amount);
        if let Some(from) = sample.from {
            add(&mut sums.clients, &from, |from| *from, kind, amount);
        }
    }

    /// The request rates of the busiest prefixes and clients at the time `now`.
    pub fn busiest(&self, now: Instant) -> Busiest {
        let sums = self.0.lock();
        let Some(sums) = &*sums else { return Busiest::default() };
        let scale = sums.scale(now);
        let prefixes = sums.prefixes.iter().map(|(key, rates)| (key.clone(), rates.times(scale)));
        let clients = sums.clients.iter().map(|(from, rates)| (*from, rates.times(scale)));
        Busiest { prefixes: prefixes.collect(), clients: clients.collect() }
    }

    /// The rates of all requests to the store at the time `now`.
    pub fn total(&self, now: Instant) -> Rates {
        let sums = self.0.lock();
        sums.as_ref().map(|sums| sums.total.times(sums.scale(now))).unwrap_or_default()
    }
}

/// Adds `amount` to the sum for `key`. Calls the closure `own` to create the owned key only if
/// there is no sum yet.
fn add<K, Q>(
    sums: &mut HashMap<K, Rates>,
    key: &Q,
    own: impl FnOnce(&Q) -> K,
    kind: Kind,
    amount: f64,
) where
    K: Hash + Eq + std::borrow::Borrow<Q>,
    Q: Hash + Eq + ?Sized,
{
    if let Some(rates) = sums.get_mut(key) {
        return rates.add(kind, amount);
    }
    if sums.len() >= SUMS_MAX {
        let mut totals: Vec<f64> = sums.values().map(|rates| rates.total()).collect();
        let (_, median, _) = totals.select_nth_unstable_by(SUMS_MAX / 2, f64::total_cmp);
        let median = *median;
        sums.retain(|_, rates| rates.total() > median);
    }
    sums.entry(own(key)).or_default().add(kind, amount);
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Sample =
        Sample { from: Some(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST)), weight: 5 };

    fn rate_of(busy: &Busy, prefix: &str, now: Instant) -> f64 {
        let found = busy.busiest(now).prefixes;
        found.iter().find(|(key, _)| *key == prefix).map_or(0.0, |(_, rates)| rates.total())
    }

    #[test]
    fn a_key_counts_for_its_first_two_names() {
        for (key, prefix) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/a/b", "/a/"),
            ("a/b/c", "a/b/"),
            ("lamp", "lamp"),
            ("/", "/"),
            ("", ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
        assert_eq!(prefix_of(&[b'x'; 1_000]).len(), PREFIX_BYTES_MAX);
    }

    #[test]
    fn rates_follow_the_load_of_the_last_minute() {
        let (busy, start) = (Busy::default(), Instant::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        // The load begins after a long pause, so the sums are scaled down.
        busy.record(HERE, Kind::Read, b"old/", start);
        for second in 2_000..2_300 {
            busy.record(HERE, Kind::Write, b"a/1/x", at(second));
            busy.record(HERE, Kind::Write, b"a/1/y", at(second));
        }
        let rate = rate_of(&busy, "a/1/", at(2_300));
        assert!((9.0..=11.0).contains(&rate), "{rate}");
        assert!(rate_of(&busy, "old/", at(2_300)) < 0.001);
        let busiest = busy.busiest(at(2_300));
        assert_eq!(busiest.clients.len(), 1);
        let total = busy.total(at(2_300));
        assert!(total.reads < 0.001 && total.writes > 9.0, "{total:?}");
        assert!(rate_of(&busy, "a/1/", at(2_600)) < 0.01);
    }

    #[test]
    fn the_rates_are_right_after_a_day_without_requests() {
        let (busy, start) = (Busy::default(), Instant::now());
        busy.record(HERE, Kind::Read, b"k", start);
        let later = start + Duration::from_secs(24 * 60 * 60);
        busy.record(HERE, Kind::Read, b"k", later);
        let rate = rate_of(&busy, "k", later);
        assert!((0.1..0.2).contains(&rate), "{rate}");
    }

    #[test]
    fn the_first_seconds_already_show_the_right_rate() {
        let (busy, start) = (Busy::default(), Instant::now());
        for tenth in 0..50 {
            busy.record(HERE, Kind::Read, b"k", start + Duration::from_millis(100 * tenth));
        }
        let rate = rate_of(&busy, "k", start + Duration::from_secs(5));
        assert!((45.0..=55.0).contains(&rate), "{rate}");
    }

    #[test]
    fn thousands_of_quiet_prefixes_do_not_hide_a_busy_one() {
        let (busy, now) = (Busy::default(), Instant::now());
        for number in 0..20_000 {
            busy.record(HERE, Kind::Read, format!("quiet/{number}/").as_bytes(), now);
            if number % 10 == 0 {
                busy.record(HERE, Kind::Read, b"busy/1/", now);
            }
        }
        let busiest = busy.busiest(now);
        assert!(busiest.prefixes.len() <= SUMS_MAX);
        let most = busiest.prefixes.iter().max_by(|a, b| a.1.total().total_cmp(&b.1.total()));
        assert_eq!(most.unwrap().0, "busy/1/");
    }
}
