//! Finds out who causes the load of a store, on which keys, and how long the calls take.
//!
//! Each pair of a client and a prefix has a sum of its sampled calls. The sums decay exponentially,
//! so they show the load of about the last minute. Instead of regularly reducing every sum, the
//! code gives each new call a higher weight than earlier calls. The effect is the same.
//!
//! The number of sums is limited ([`SUMS_MAX`]). At this limit, the code removes half of the sums:
//! those with the smallest values.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_kv::browse::prefix_of;
use parking_lot::Mutex;

use super::{Call, Kind, Sample, Stages, Timing};

/// Time constant of the decay: after this time, a call has 1/e (about a third) of its original
/// weight.
const MEMORY: Duration = Duration::from_secs(30);
/// Maximum number of sums for prefixes. The same limit applies to the sums for single keys.
const SUMS_MAX: usize = 512;
/// A longer key counts only for its prefix.
const KEY_BYTES_MAX: usize = 256;
/// When the sums are trimmed, an answer of this size counts like one more call. Otherwise many
/// small writes would hide a few huge lists.
const CALL_BYTES: f64 = 4_096.0;
/// Maximum weight of a new call. Weights start at 1 and grow with time. At this limit, all sums are
/// scaled down and the weights start at 1 again, so that the numbers stay small.
const GROWTH_MAX: f64 = 1e12;

/// Calls and bytes per second.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Rates {
    /// Reads per second.
    #[prost(double, tag = "1")]
    pub reads: f64,
    /// Writes per second.
    #[prost(double, tag = "2")]
    pub writes: f64,
    /// The bytes in the answers to the reads.
    #[prost(double, tag = "3")]
    pub read_bytes: f64,
    /// The bytes in the requests of the writes.
    #[prost(double, tag = "4")]
    pub written_bytes: f64,
    /// The number of recent samples behind these rates. A single call just after a start gives a
    /// high rate, but only one sample.
    #[prost(double, tag = "5")]
    pub samples: f64,
}

impl Rates {
    /// Rates without bytes.
    pub fn of_calls(reads: f64, writes: f64) -> Self {
        Self { reads, writes, ..Self::default() }
    }

    /// Reads and writes per second.
    pub fn total(self) -> f64 {
        self.reads + self.writes
    }

    /// Compares loads by their calls and their bytes.
    pub fn cost(self) -> f64 {
        self.total() + (self.read_bytes + self.written_bytes) / CALL_BYTES
    }

    fn times(self, factor: f64) -> Self {
        Self {
            reads: self.reads * factor,
            writes: self.writes * factor,
            read_bytes: self.read_bytes * factor,
            written_bytes: self.written_bytes * factor,
            samples: self.samples * factor,
        }
    }

    /// Adds two rates.
    pub fn plus(self, other: Self) -> Self {
        Self {
            reads: self.reads + other.reads,
            writes: self.writes + other.writes,
            read_bytes: self.read_bytes + other.read_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
            samples: self.samples + other.samples,
        }
    }
}

/// Who makes calls, and for which keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Source {
    /// A prefix or a key. Empty for a list of all keys.
    #[prost(bytes = "bytes", tag = "1")]
    pub keys: Bytes,
    /// The user, or else the common name of the certificate. Empty if there is neither.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The IP address. Empty for a Unix socket, and for a call that another member has forwarded.
    #[prost(string, tag = "3")]
    pub address: String,
}

impl Source {
    /// The best name of the client.
    pub fn client(&self) -> &str {
        if self.name.is_empty() { &self.address } else { &self.name }
    }
}

/// The calls of one source.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Flow {
    /// Who makes the calls.
    #[prost(message, required, tag = "1")]
    pub source: Source,
    /// How many there are.
    #[prost(message, required, tag = "2")]
    pub rates: Rates,
}

/// The load of one store on one member, per second.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Measured {
    /// All calls, by client and prefix.
    #[prost(message, repeated, tag = "1")]
    pub prefixes: Vec<Flow>,
    /// The calls that are [repeats](Ended::is_repeat), by client and whole key.
    #[prost(message, repeated, tag = "2")]
    pub repeats: Vec<Flow>,
    /// The durations, by the [name](Call::name) of the call.
    #[prost(btree_map = "string, message", tag = "3")]
    pub timings: BTreeMap<String, Timing>,
}

/// A sampled call that has ended.
#[derive(Clone, Debug)]
pub struct Ended<'a> {
    /// The kind of the call.
    pub call: Call,
    /// The first key of the call.
    pub key: &'a [u8],
    /// See [`Source::name`].
    pub name: &'a str,
    /// The size of a read's answer, or of a write's request.
    pub bytes: usize,
    /// Whether a client in a loop would cause this call: it has written its key, or has begun a
    /// list at the start of a prefix.
    pub is_repeat: bool,
    /// Whether the call has failed, or was cancelled.
    pub has_failed: bool,
    /// How long the call took.
    pub stages: Stages,
}

/// The load of one store. Uses memory only after the first sampled call.
#[derive(Debug, Default)]
pub struct Busy(Mutex<Option<Box<Sums>>>);

#[derive(Debug)]
struct Sums {
    /// The time of the first sampled call.
    since: Instant,
    /// The time at which a call has the weight 1. Later calls have a higher weight.
    base: Instant,
    prefixes: BTreeMap<Source, Rates>,
    repeats: BTreeMap<Source, Rates>,
    timings: BTreeMap<Call, Timing>,
    total: Rates,
}

impl Sums {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            base: now,
            prefixes: BTreeMap::new(),
            repeats: BTreeMap::new(),
            timings: BTreeMap::new(),
            total: Rates::default(),
        }
    }

    /// The weight that a call at the time `base` has at the time `now`.
    fn decay(&self, now: Instant) -> f64 {
        decay(now.saturating_duration_since(self.base))
    }

    /// Returns the factor that converts a sum to calls per second at the time `now`.
    fn scale(&self, now: Instant) -> f64 {
        // At a constant rate, the sum approaches the rate times `MEMORY`, so divide by `MEMORY`.
        // Soon after the first call, the sum has reached only a fraction of this final value. So
        // also divide by this fraction, which is `whole`.
        let since = now.saturating_duration_since(self.since).max(Duration::from_secs(1));
        let whole = 1.0 - decay(since);
        self.decay(now) / (MEMORY.as_secs_f64() * whole)
    }

    /// Returns the weight of a call at the time `now`.
    fn growth(&mut self, now: Instant) -> f64 {
        // After a pause of several hours, the weight would overflow to infinity.
        let factor = self.decay(now);
        if factor * GROWTH_MAX < 1.0 {
            self.base = now;
            let all = self.prefixes.values_mut().chain(self.repeats.values_mut());
            all.chain([&mut self.total]).for_each(|rates| *rates = rates.times(factor));
            self.timings.values_mut().for_each(|timing| timing.scale(factor));
        }
        1.0 / self.decay(now)
    }
}

/// Returns the factor by which a sum shrinks during this time.
fn decay(time: Duration) -> f64 {
    (-time.as_secs_f64() / MEMORY.as_secs_f64()).exp()
}

impl Busy {
    /// Counts a sampled call.
    pub fn record(&self, sample: Sample, ended: &Ended<'_>, now: Instant) {
        let address = sample.from.map(|from| from.to_string()).unwrap_or_default();
        let source = |keys| Source {
            keys: Bytes::copy_from_slice(keys),
            name: ended.name.to_owned(),
            address: address.clone(),
        };
        let of_prefix = source(prefix_of(ended.key));
        let is_repeat = ended.is_repeat && ended.key.len() <= KEY_BYTES_MAX;
        let of_key = is_repeat.then(|| source(ended.key));
        let calls = f64::from(sample.weight);
        let bytes = calls * ended.bytes as f64;
        let one = Rates { samples: 1.0, ..Rates::default() };
        let rates = match ended.call.kind() {
            Kind::Read => Rates { reads: calls, read_bytes: bytes, ..one },
            Kind::Write => Rates { writes: calls, written_bytes: bytes, ..one },
        };

        let mut sums = self.0.lock();
        let sums = sums.get_or_insert_with(|| Box::new(Sums::new(now)));
        let growth = sums.growth(now);
        let rates = rates.times(growth);
        sums.total = sums.total.plus(rates);
        add(&mut sums.prefixes, of_prefix, rates);
        if let Some(source) = of_key {
            add(&mut sums.repeats, source, rates);
        }
        let timing = sums.timings.entry(ended.call).or_default();
        timing.record(ended.stages, ended.has_failed, calls * growth);
        timing.samples += growth;
    }

    /// The load at the time `now`.
    pub fn measured(&self, now: Instant) -> Measured {
        let sums = self.0.lock();
        let Some(sums) = &*sums else { return Measured::default() };
        let scale = sums.scale(now);
        let decay = sums.decay(now);
        let flow = |(source, sum): (&Source, &Rates)| Flow {
            source: source.clone(),
            rates: Rates { samples: sum.samples * decay, ..sum.times(scale) },
        };
        let timing = |(call, sums): (&Call, &Timing)| {
            let mut timing = sums.clone();
            timing.scale(scale);
            timing.samples = sums.samples * decay;
            (call.name().to_owned(), timing)
        };
        Measured {
            prefixes: sums.prefixes.iter().map(flow).collect(),
            repeats: sums.repeats.iter().map(flow).collect(),
            timings: sums.timings.iter().map(timing).collect(),
        }
    }

    /// The rates of all calls to the store at the time `now`.
    pub fn total(&self, now: Instant) -> Rates {
        let sums = self.0.lock();
        sums.as_ref().map(|sums| sums.total.times(sums.scale(now))).unwrap_or_default()
    }
}

/// Adds `rates` to the sum for `source`.
fn add(sums: &mut BTreeMap<Source, Rates>, source: Source, rates: Rates) {
    if sums.len() >= SUMS_MAX && !sums.contains_key(&source) {
        let mut costs: Vec<f64> = sums.values().map(|sum| sum.cost()).collect();
        let (_, median, _) = costs.select_nth_unstable_by(SUMS_MAX / 2, f64::total_cmp);
        let median = *median;
        sums.retain(|_, sum| sum.cost() > median);
    }
    let sum = sums.entry(source).or_default();
    *sum = sum.plus(rates);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a sample that stands for five calls. Each has waited `millis` for its quorum.
    fn record_slow(busy: &Busy, call: Call, key: &str, millis: u64, now: Instant) {
        let sample = Sample { from: None, weight: 5, began: now };
        let ended = Ended {
            call,
            key: key.as_bytes(),
            name: "ann",
            bytes: 10,
            is_repeat: true,
            has_failed: false,
            stages: Stages { quorum: Duration::from_millis(millis), ..Stages::default() },
        };
        busy.record(sample, &ended, now);
    }

    fn record(busy: &Busy, call: Call, key: &str, now: Instant) {
        record_slow(busy, call, key, 1, now);
    }

    fn rate_of(busy: &Busy, prefix: &str, now: Instant) -> f64 {
        let found = busy.measured(now).prefixes;
        found.iter().find(|flow| flow.source.keys == prefix).map_or(0.0, |flow| flow.rates.total())
    }

    #[test]
    fn rates_follow_the_load_of_the_last_minute() {
        let (busy, start) = (Busy::default(), Instant::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        // The load begins after a long pause, so the sums are scaled down.
        record(&busy, Call::Get, "old/", start);
        for second in 2_000..2_300 {
            record(&busy, Call::Put, "a/1/x", at(second));
            record(&busy, Call::Put, "a/1/y", at(second));
        }
        let rate = rate_of(&busy, "a/1/", at(2_300));
        assert!((9.0..=11.0).contains(&rate), "{rate}");
        assert!(rate_of(&busy, "old/", at(2_300)) < 0.001);
        let measured = busy.measured(at(2_300));
        assert!((measured.timings["put"].calls() - rate).abs() < 0.001);
        assert!(measured.timings["get"].calls() < 0.001);
        let total = busy.total(at(2_300));
        assert!(total.reads < 0.001 && total.writes > 9.0, "{total:?}");
        assert!(rate_of(&busy, "a/1/", at(2_600)) < 0.01);
    }

    #[test]
    fn the_rates_are_right_after_a_day_without_requests() {
        let (busy, start) = (Busy::default(), Instant::now());
        record(&busy, Call::Get, "k", start);
        let later = start + Duration::from_secs(24 * 60 * 60);
        record(&busy, Call::Get, "k", later);
        let rate = rate_of(&busy, "k", later);
        assert!((0.1..0.2).contains(&rate), "{rate}");
    }

    #[test]
    fn the_first_seconds_already_show_the_right_rate() {
        let (busy, start) = (Busy::default(), Instant::now());
        for tenth in 0..50 {
            record(&busy, Call::Get, "k", start + Duration::from_millis(100 * tenth));
        }
        let rate = rate_of(&busy, "k", start + Duration::from_secs(5));
        assert!((45.0..=55.0).contains(&rate), "{rate}");
    }

    #[test]
    fn thousands_of_quiet_prefixes_do_not_hide_a_busy_one() {
        let (busy, now) = (Busy::default(), Instant::now());
        for number in 0..20_000 {
            record(&busy, Call::Put, &format!("quiet/{number}/"), now);
            if number % 10 == 0 {
                record(&busy, Call::Put, "busy/1/", now);
            }
        }
        let measured = busy.measured(now);
        for flows in [measured.prefixes, measured.repeats] {
            assert!(flows.len() <= SUMS_MAX);
            let most = flows.iter().max_by(|a, b| a.rates.total().total_cmp(&b.rates.total()));
            assert_eq!(most.unwrap().source.keys, "busy/1/");
        }
    }

    #[test]
    fn the_percentiles_of_several_members_are_those_of_all_their_calls() {
        let now = Instant::now();
        let mut all = Timing::default();
        for (calls, millis) in [(95, 2), (5, 402)] {
            let member = Busy::default();
            (0..calls).for_each(|_| record_slow(&member, Call::Put, "k", millis, now));
            all.add(&member.measured(now).timings["put"]);
        }
        assert!((2_000..=2_500).contains(&all.percentile(50)), "{all:?}");
        assert!((402_000..=503_000).contains(&all.percentile(99)), "{all:?}");
        assert!(matches!(all.means_us(), [0, 21_999..=22_000, 0]), "{:?}", all.means_us());
    }
}
