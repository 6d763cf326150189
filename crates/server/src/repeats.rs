//! Slows down the calls that etcd's Go client repeats after a member has refused them.
//!
//! The client makes 100 attempts, almost without a pause. If all members refuse a call, these would
//! last two seconds. So a member that is cut off lets a repeat wait before it refuses it again.
//!
//! A *repeat* has the bytes and the deadline of a refused call. Its connection can differ, because
//! the member asks the client to connect again. Without a deadline, a repeat must also follow the
//! refusal at once. So only one member lets it pause, and most clients that poll do not look like
//! a repeat.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::retries::WAIT_MAX;

/// The pause of the first repeat. A later one pauses for as long as its call has lasted. With three
/// members, a call then makes eight attempts in five seconds.
const PAUSE_MIN: Duration = Duration::from_millis(400);
/// A call without a deadline returns within this time, if all other members refuse it at once.
const RETURN_MAX: Duration = Duration::from_millis(150);
/// A client that polls very often still looks like such a call. So its pause is at most this part
/// of the time in which no refused call has stayed away, and at most [`WAIT_MAX`].
const SLOW_GROWTH: u32 = 4;
/// The network can shift the deadline of a repeat by this much.
const SHIFT_MAX: Duration = Duration::from_millis(100);
const CALLS_MAX: usize = 4_096;
/// The number of calls that [`Evidence::lead`] looks back on.
const LEAD_MAX: u8 = 32;

/// The calls that this member has refused recently.
#[derive(Default)]
pub(super) struct Repeats(Mutex<State>);

/// The hash of a call, and its deadline. A call without one has the time of its refusal instead.
type Key = (u64, Instant);

#[derive(Default)]
struct State {
    /// The arrival of each call's first attempt. Equal calls with one deadline share an entry.
    calls: BTreeMap<Key, Instant>,
    by_store: BTreeMap<String, Evidence>,
}

/// Shows that other members serve the calls of a store.
#[derive(Default)]
struct Evidence {
    /// How many more first attempts than repeats there were recently.
    ///
    /// A client chooses its endpoints in turn for all its calls together. So a busy client can
    /// return by chance, although other members would serve it. While most refused calls stay away,
    /// a call therefore does not pause in its first moments.
    lead: u8,
    /// The hash of a call that has not returned yet, and the time until which it may.
    awaited: Option<(u64, Instant)>,
    /// When such a call has last stayed away.
    stayed_away_at: Option<Instant>,
}

impl Evidence {
    fn note(&mut self, hash: u64, is_repeat: bool, arrived: Instant) {
        if let Some((_, until)) = self.awaited.take_if(|(_, until)| *until <= arrived) {
            self.stayed_away_at = Some(until);
        }
        self.awaited.take_if(|(awaited, _)| *awaited == hash);
        if is_repeat {
            self.lead = self.lead.saturating_sub(1);
        } else {
            self.lead = LEAD_MAX.min(self.lead + 1);
            self.awaited.get_or_insert((hash, arrived + WAIT_MAX + RETURN_MAX));
        }
    }
}

/// The time after which the client of a call gives up.
pub(super) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

impl Repeats {
    /// Records a call that this member is about to refuse, and returns how long it must wait first.
    pub(super) fn pause(
        &self,
        call: (&str, usize, &[u8]),
        arrived: Instant,
        timeout: Option<Duration>,
        pause_max: Duration,
    ) -> Duration {
        let deadline = timeout.and_then(|timeout| arrived.checked_add(timeout));
        let mut hasher = DefaultHasher::new();
        (call, deadline.is_some()).hash(&mut hasher);
        let key = (hasher.finish(), deadline.unwrap_or(arrived));
        let state = &mut *self.0.lock();
        if state.calls.len() >= CALLS_MAX {
            *state = State::default();
        }
        let found = match deadline {
            Some(_) => state.with_deadline(key, arrived),
            None => state.take_just_refused(key),
        };
        let (key, first) = found.unwrap_or((key, arrived));
        let evidence = state.by_store.entry(call.0.to_owned()).or_default();
        evidence.note(key.0, found.is_some(), arrived);
        let age = arrived - first;
        let is_chance = evidence.lead > 0 && age < PAUSE_MIN;
        let pause = match (deadline, evidence.stayed_away_at.filter(|at| first < *at)) {
            _ if found.is_none() || is_chance => Duration::ZERO,
            (Some(_), _) => age.max(PAUSE_MIN).min(pause_max),
            (None, Some(at)) => ((arrived - at) / (2 * SLOW_GROWTH)).min(WAIT_MAX),
            (None, None) => (age / SLOW_GROWTH).clamp(PAUSE_MIN, WAIT_MAX),
        };
        state.calls.insert(if deadline.is_some() { key } else { (key.0, arrived + pause) }, first);
        pause
    }
}

/// Both methods return the entry of a call that looks like this one.
impl State {
    fn with_deadline(&self, key: Key, arrived: Instant) -> Option<(Key, Instant)> {
        let is_earlier = |((hash, deadline), first): &(Key, Instant)| {
            // The deadline of a client that polls moves with the time.
            let shift_max = SHIFT_MAX.min((arrived - *first) / 2);
            let shift = key.1.max(*deadline) - key.1.min(*deadline);
            *hash == key.0 && arrived < *deadline && shift <= shift_max
        };
        let nearest = [self.calls.range(..=key).next_back(), self.calls.range(key..).next()];
        nearest.into_iter().flatten().map(|(key, first)| (*key, *first)).find(is_earlier)
    }

    fn take_just_refused(&mut self, (hash, arrived): Key) -> Option<(Key, Instant)> {
        let recent = (hash, arrived.checked_sub(RETURN_MAX)?)..(hash, arrived);
        self.calls.extract_if(recent, |_, _| true).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: (&str, usize, &[u8]) = ("red", 1, b"key");
    const SECOND: Duration = Duration::from_secs(1);
    const MAX: Duration = Duration::from_secs(7);
    const MILLI: Duration = Duration::from_millis(1);

    #[test]
    fn a_call_that_all_members_refuse_makes_at_most_eight_attempts_in_five_seconds() {
        for count in 1..=3 {
            let members = Vec::from_iter((0..count).map(|_| Repeats::default()));
            let began = Instant::now();
            let mut spent = Duration::ZERO;
            let attempts = members.iter().cycle().take_while(|member| {
                let is_in_time = spent < 5 * SECOND;
                let pause = member.pause(CALL, began + spent, Some(60 * SECOND - spent), MAX);
                spent += pause + MILLI;
                is_in_time
            });
            let attempts = attempts.count();
            assert!(attempts <= 8, "{attempts} with {count} members");
        }
    }

    #[test]
    fn a_client_that_polls_is_not_slowed_down() {
        let (repeats, began) = (Repeats::default(), Instant::now());
        for turn in 0..100 {
            assert!(repeats.pause(CALL, began + turn * MILLI, Some(5 * SECOND), MAX).is_zero());
        }
    }

    #[test]
    fn a_call_that_returns_by_chance_does_not_wait_at_first() {
        let pauses = |store| {
            let (repeats, began) = (Repeats::default(), Instant::now());
            for other in 0..10 {
                repeats.pause((store, 1, &[other]), began, Some(SECOND), MAX);
            }
            let spent = [0, 25, 50, 75, 500].map(|ms| ms * MILLI);
            spent.map(|it| repeats.pause(CALL, began + it, Some(SECOND - it), MAX).as_millis())
        };
        assert_eq!(pauses("red"), [0, 0, 0, 0, 500]);
        assert_eq!(pauses("blue"), [0, 400, 400, 400, 500], "another store is no evidence");
    }

    #[test]
    fn the_attempts_of_a_call_without_a_deadline_last_for_most_of_a_minute() {
        let (members, began) = ([(); 3].map(|()| Repeats::default()), Instant::now());
        let attempts = members.iter().cycle().take(100);
        let end = attempts.fold(began, |at, member| at + member.pause(CALL, at, None, MAX) + MILLI);
        assert!(end - began > 45 * SECOND, "{:?}", end - began);
        assert!(members[0].pause(CALL, end + 11 * SECOND, None, MAX).is_zero(), "a new call");
    }

    #[test]
    fn two_calls_without_a_deadline_are_no_evidence_for_each_other() {
        let (members, began) = ([(); 3].map(|()| Repeats::default()), Instant::now());
        // The time and the number of each call's next attempt. They begin at different members.
        let mut calls = [(began, 0), (began + MILLI, 1)];
        while let Some(call) = (0..2).filter(|it| calls[*it].1 < 100).min_by_key(|it| calls[*it]) {
            let (at, attempt) = calls[call];
            let pause = members[attempt % 3].pause(("red", call, b""), at, None, MAX);
            calls[call] = (at + pause + 10 * MILLI, attempt + 1);
        }
        assert!(calls.iter().all(|(end, _)| *end - began > 45 * SECOND));
    }

    #[test]
    fn polls_without_a_deadline_wait_little() {
        let (repeats, mut now) = (Repeats::default(), Instant::now());
        for _ in 0..100 {
            now += SECOND / 5;
            assert!(repeats.pause(CALL, now, None, MAX).is_zero());
        }
        // These polls follow each other at once, but the writes between them stay away.
        for turn in 0..100 {
            repeats.pause(("red", 2, &[turn]), now, None, MAX);
            let pause = repeats.pause(CALL, now, None, MAX);
            assert!(pause < SECOND * 2 / 3, "{pause:?} in turn {turn}");
            now += pause + 10 * MILLI;
        }
    }

    #[test]
    fn a_timeout_has_a_number_and_a_unit() {
        let read = |text| {
            timeout_of(&HeaderMap::from_iter([(
                http::HeaderName::from_static("grpc-timeout"),
                http::HeaderValue::from_static(text),
            )]))
        };
        assert_eq!(["59999000u", "2M"].map(read), [Some(59_999 * MILLI), Some(120 * SECOND)]);
        assert_eq!(["", "S", "5", "-1S"].map(read), [None; 4]);
    }
}
