//! Slows down the calls that etcd's Go client repeats after a member has refused them.
//!
//! The client makes 100 attempts, almost without a pause. If all members refuse a call, these would
//! last two seconds. So a member that is cut off lets a repeat wait before it refuses it again.
//!
//! A *repeat* has the bytes and the deadline of a refused call. Its connection can differ, because
//! the member asks the client to connect again.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The pauses of the first repeats. Further ones wait for the timeout of requests. With three
/// members, a call then makes eight attempts in five seconds.
const PAUSES: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(2_100)];
/// The network can shift the deadline of a repeat by this much.
const SHIFT_MAX: Duration = Duration::from_millis(100);
/// A call counts as new if it was last refused this long ago.
const MEMORY: Duration = Duration::from_secs(60);
const CALLS_MAX: usize = 4_096;
/// A client chooses its endpoints in turn for all its calls together. So a busy client can return
/// by chance, although other members would serve it. While most refused calls do not return, this
/// many repeats in a row need no pause.
const CHANCES: u8 = 6;
/// The number of calls that "most" looks back on.
const LEAD_MAX: u8 = 32;

/// The calls that this member has refused recently.
#[derive(Default)]
pub(super) struct Repeats(Mutex<State>);

/// The hash of the bytes of a call, and its deadline.
type Key = (u64, Option<Instant>);

#[derive(Default)]
struct State {
    calls: BTreeMap<Key, Refused>,
    /// How many more first attempts than repeats there were recently.
    lead: u8,
}

#[derive(Clone, Copy)]
struct Refused {
    arrived: Instant,
    pause: Duration,
    chances: u8,
    pauses: usize,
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
        let mut hasher = DefaultHasher::new();
        call.hash(&mut hasher);
        let key = (hasher.finish(), timeout.and_then(|timeout| arrived.checked_add(timeout)));
        let state = &mut *self.0.lock();
        let found = state.find(key, arrived);
        // While an attempt waits, an equal one belongs to another call of a busy client.
        let is_twin = found.is_some_and(|(_, it)| arrived < it.arrived + it.pause);
        let Some((earlier, mut refused)) = found.filter(|_| !is_twin) else {
            state.lead = if is_twin { LEAD_MAX } else { LEAD_MAX.min(state.lead + 1) };
            if state.calls.len() >= CALLS_MAX {
                state.calls.clear();
            }
            let first = Refused { arrived, pause: Duration::ZERO, chances: CHANCES, pauses: 0 };
            state.calls.insert(key, first);
            return Duration::ZERO;
        };
        state.calls.remove(&earlier);
        state.lead = state.lead.saturating_sub(1);
        let pause = if state.lead > 0 && refused.chances > 0 {
            refused.chances -= 1;
            Duration::ZERO
        } else if key.1.is_none() {
            // Without a deadline, a client that polls looks the same, and must not wait for long.
            PAUSES[0]
        } else {
            refused.pauses += 1;
            PAUSES.get(refused.pauses - 1).copied().unwrap_or(pause_max)
        };
        let chances = if pause.is_zero() { refused.chances } else { CHANCES };
        state.calls.insert(key, Refused { arrived, pause, chances, ..refused });
        pause
    }
}

impl State {
    /// The last attempt that looks like this one.
    fn find(&self, key: Key, arrived: Instant) -> Option<(Key, Refused)> {
        let is_earlier = |((hash, deadline), refused): &(&Key, &Refused)| {
            let age = arrived.saturating_duration_since(refused.arrived);
            // The deadline of a client that polls moves with the time.
            let shift_max = SHIFT_MAX.min(age / 2);
            let has_same_deadline = match (*deadline, key.1) {
                (Some(one), Some(other)) => one.max(other) - one.min(other) <= shift_max,
                (one, other) => one == other,
            };
            *hash == key.0 && age < MEMORY && has_same_deadline
        };
        let nearest = [self.calls.range(..=key).next_back(), self.calls.range(key..).next()];
        nearest.into_iter().flatten().find(is_earlier).map(|(key, refused)| (*key, *refused))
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
            assert!(attempts.count() <= 8, "with {count} members");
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
    fn a_call_that_returns_by_chance_does_not_wait() {
        let (repeats, began) = (Repeats::default(), Instant::now());
        for other in 0..10 {
            repeats.pause(("red", 1, &[other]), began, Some(SECOND), MAX);
        }
        let mut spent = Duration::ZERO;
        let pauses = (0..12).map(|_| {
            let pause = repeats.pause(CALL, began + spent, Some(SECOND - spent), MAX);
            spent += pause + MILLI;
            pause.as_millis()
        });
        assert_eq!(Vec::from_iter(pauses), [0, 0, 0, 0, 0, 0, 0, 300, 0, 0, 0, 2_100]);
    }

    #[test]
    fn equal_calls_with_one_deadline_do_not_add_up_to_a_long_pause() {
        let (repeats, began) = (Repeats::default(), Instant::now());
        for turn in 0..20 {
            let pause = repeats.pause(CALL, began + turn * MILLI, Some(SECOND - turn * MILLI), MAX);
            assert!(pause <= PAUSES[0], "call {turn} waits {pause:?}");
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
