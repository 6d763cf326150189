//! Reduces the state of a replica to a canonical text. Two states with the same text behave in the
//! same way.
//!
//! The text starts as the `Debug` output, which contains every field. The reduction then makes
//! these changes:
//!
//! * It removes the settings, the random numbers, and the time until future deadlines.
//! * It replaces each point in time with a description relative to the replica's clock.
//! * It replaces the sequence number of each write with its distance from the last durable write.

use conclave_consensus::Time;

use super::replica::TIMING;

/// The fields that contain the sequence number of a write.
const WRITES: [&str; 7] =
    ["issued", "durable", "meta_in", "voted_in", "promised_in", "entered_in", "written"];
/// Number of heartbeats after which a candidate no longer waits for other nodes.
const PATIENCE_BEATS: u128 = 3;

/// Reads from the `Debug` text of a core how many times the core has searched for a leader. Returns
/// 0 if the engine does not count searches.
pub(super) fn searches(text: &str) -> u64 {
    const SEEK: &str = "seek: Seek { round: ";
    text.find(SEEK).map_or(0, |at| number(&text[at + SEEK.len()..]).0)
}

/// Removes the irrelevant details from the `Debug` text of a core. The core's clock shows `now`.
pub(super) fn reduce(text: &str, now: Time) -> String {
    // Extract the core's counter of durable writes. It is the only field named `durable` that holds
    // a number.
    let durable = text.rfind("durable: ").map_or(0, |at| number(&text[at + "durable: ".len()..]).0);
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut field = "";
    while let Some(first) = rest.chars().next() {
        if first == '"' {
            let end = string_end(rest);
            out.push_str(&rest[..end]);
            rest = &rest[end..];
            continue;
        }
        if !is_word(first) {
            out.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        }
        let end = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        rest = after;
        if let Some(value) = after.strip_prefix(": ") {
            field = word;
            // This duration only prolongs deadlines.
            if word == "last_write_took" {
                rest = &value[value.find(',').unwrap_or(0)..];
                continue;
            }
            if WRITES.contains(&word) {
                let (written, length) = number(value);
                out.push_str(word);
                out.push_str(&format!(":{}", written.saturating_sub(durable)));
                rest = &value[length..];
                continue;
            }
        }
        match word {
            "Time" if after.starts_with('(') => {
                let (time, length) = number(&after[1..]);
                out.push_str(&relation(field, Time(time), now));
                rest = &after[length + 2..];
            }
            "Random" if after.starts_with('(') => {
                rest = &after[after.find(')').map_or(0, |at| at + 1)..]
            }
            "Mark" | "Settings" if after.starts_with(" {") => rest = &after[braces_end(after)..],
            _ => out.push_str(word),
        }
    }
    out
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// The number at the start of the text, and its length in bytes.
fn number(text: &str) -> (u64, usize) {
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    (text[..length].parse().unwrap_or(0), length)
}

/// The position at which a string literal ends. `text` must begin with this literal.
fn string_end(text: &str) -> usize {
    let mut escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

/// The end of the first pair of braces in `text`.
fn braces_end(text: &str) -> usize {
    let mut depth = 0;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return at + 1,
            b'}' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

fn relation(field: &str, time: Time, now: Time) -> String {
    let age = now.since(time);
    let relation = match field {
        "now" | "election_due" | "beat_due" => "",
        _ if time > now => "ahead",
        // Fields named `*until` or `*after` hold the end of a period. In this arm, the period has
        // already ended, so the exact time makes no difference.
        _ if field.ends_with("until") || field.ends_with("after") => "over",
        // A candidate waits for other nodes for `PATIENCE_BEATS` heartbeats. After that, the exact
        // time makes no difference.
        "seeks" | "connected_since" => {
            let beats = age.as_nanos() / TIMING.heartbeat.as_nanos();
            return format!("{} beats ago", beats.min(PATIENCE_BEATS));
        }
        _ if age >= TIMING.election => "long ago",
        _ => "lately",
    };
    relation.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: u64 = TIMING.election.as_nanos() as u64;
    const BEAT: u64 = TIMING.heartbeat.as_nanos() as u64;

    fn reduced(text: &str) -> String {
        reduce(text, Time(ELECTION * 2))
    }

    fn ago(field: &str, age: u64) -> String {
        reduced(&format!("{field}: Some(Time({}))", ELECTION * 2 - age))
    }

    #[test]
    fn reduced_times_keep_only_what_affects_decisions() {
        assert_eq!(
            reduced(&format!("quiet_until: Time({}), x", ELECTION * 2 + 1)),
            "quiet_until: ahead, x"
        );
        assert_eq!(ago("quiet_until", 0), ago("quiet_until", ELECTION));
        assert_eq!(ago("heard", 0), ago("heard", ELECTION - 1));
        assert_ne!(ago("heard", ELECTION - 1), ago("heard", ELECTION));
        assert_eq!(ago("election_due", 0), ago("election_due", ELECTION));
        assert_ne!(ago("connected_since", BEAT - 1), ago("connected_since", BEAT));
        assert_eq!(ago("connected_since", BEAT * 3), ago("connected_since", ELECTION));
    }

    #[test]
    fn searches_for_a_leader_are_found() {
        assert_eq!(searches("x: 1, seek: Seek { round: 12, connected_since: None }"), 12);
        assert_eq!(searches("round: 1"), 0);
    }

    #[test]
    fn write_numbers_become_relative_and_marks_are_removed() {
        let text = |written: u64| {
            format!(
                "voted_in: {}, Mark {{ ballot: Ballot {{ round: 1 }}, sequence: {written} }}, \
                 upto: 3, durable: {}",
                written + 2,
                written
            )
        };
        assert_eq!(reduced(&text(7)), reduced(&text(9)));
        assert!(reduced(&text(7)).contains("voted_in:2, , upto: 3"), "{}", reduced(&text(7)));
    }

    #[test]
    fn strings_stay_as_they_are() {
        assert_eq!(
            reduced(r#"meta: b"Time(7)\" Mark {", y: 1"#),
            r#"meta: b"Time(7)\" Mark {", y: 1"#
        );
    }
}
