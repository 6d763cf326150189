//! Parses the values of settings. This module removes invisible characters around a value, and
//! reads the notations of Go's flags and of etcd's YAML.

use std::time::Duration;

/// Removes spaces, tabs, line ends, no-break spaces, byte order marks and other invisible
/// characters around a value. Copied text and files from Windows often contain such characters. The
/// function does not change characters inside the value.
pub fn clean(text: &str) -> &str {
    let invisible = |c| {
        matches!(
            c,
            '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{feff}'
        )
    };
    text.trim_matches(|c: char| c.is_whitespace() || c.is_control() || invisible(c))
}

/// The items of a comma-separated list, each without surrounding space. Empty items are left out.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(clean).filter(|item| !item.is_empty())
}

/// Parses a boolean in the notations of Go's flag package.
#[must_use]
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a whole number in the notations of Go's flag package. A prefix `0x`, `0o`, `0b` or `0`
/// selects the base, and `_` can separate digits.
pub(super) fn parse_number(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (base, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };
    // In Go, `_` can directly follow a base prefix, as in `0x_64`.
    let misplaced =
        digits.contains("__") || digits.ends_with('_') || (base == 10 && digits.starts_with('_'));
    let digits = digits.replace('_', "");
    if misplaced || !digits.chars().all(|c| c.is_digit(base)) {
        return None;
    }
    let number = i128::from_str_radix(&digits, base).ok()?;
    Some(if text.starts_with('-') { -number } else { number })
}

/// Parses a duration in Go's notation: numbers with units `ns us µs ms s m h`, or `0`. A negative
/// duration becomes zero, because etcd treats negative durations like zero. Unlike in Go,
/// the unit `d` means 24 hours.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    if let Some(span) = text.strip_prefix('-') {
        return parse_unsigned_duration(span).map(|_| Duration::ZERO);
    }
    parse_unsigned_duration(text.strip_prefix('+').unwrap_or(text))
}

fn parse_unsigned_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(digits);
        let unit_end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let nanos_per_unit: u64 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" => 86_400_000_000_000,
            _ => return None,
        };
        let part = match number.parse::<u64>() {
            Ok(whole) => Duration::from_nanos(whole.checked_mul(nanos_per_unit)?),
            Err(_) => Duration::try_from_secs_f64(
                number.parse::<f64>().ok()? * nanos_per_unit as f64 / 1e9,
            )
            .ok()?,
        };
        total = total.checked_add(part)?;
        rest = tail;
    }
    (!text.is_empty()).then_some(total)
}

/// Parses an unquoted YAML text as a boolean, in all notations that etcd's parser accepts.
pub fn yaml_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" => Some(true),
        "n" | "no" | "off" => Some(false),
        _ => parse_bool(text),
    }
}

/// Parses an unquoted YAML text as a whole number. As in etcd's parser, `_` is allowed anywhere,
/// and `1e3` and `1000.0` are also whole numbers.
pub(super) fn yaml_number(text: &str) -> Option<i128> {
    let plain = text.replace('_', "");
    let as_float = || {
        let number: f64 = plain.parse().ok()?;
        let is_number =
            plain.contains(|c: char| c.is_ascii_digit()) && number.abs() <= u64::MAX as f64;
        (is_number && number.fract() == 0.0).then_some(number as i128)
    };
    parse_number(&plain).or_else(as_float)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_removed_only_around_a_value() {
        for around in ["\r", "\r\n", " ", "\t", "\u{a0}", "\u{feff}", "\u{200b}", "\u{1a}"] {
            let text = format!("{around}/my data/é{around}");
            assert_eq!(clean(&text), "/my data/é", "{around:?}");
        }
        assert_eq!(items(" a b ,,\r\n,c\r").collect::<Vec<_>>(), ["a b", "c"]);
    }

    #[test]
    fn numbers_mean_the_same_as_in_go() {
        for (text, number) in [
            ("0", 0),
            ("100", 100),
            ("+5", 5),
            ("-5", -5),
            ("0x10", 16),
            ("0XfF", 255),
            ("010", 8),
            ("0o10", 8),
            ("0b101", 5),
            ("1_000", 1000),
            ("0x_10", 16),
            ("0_7", 7),
        ] {
            assert_eq!(parse_number(text), Some(number), "{text}");
        }
        let long = "9".repeat(90);
        for bad in ["", "-", "08", "1__0", "_1", "1_", "0x", "0x+5", "1e3", "1.0", " 1", "५", &long]
        {
            assert_eq!(parse_number(bad), None, "{bad}");
        }
    }

    #[test]
    fn yaml_numbers_mean_the_same_as_in_etcd() {
        for (text, number) in [
            ("1e3", 1000),
            ("1000.0", 1000),
            (".5e1", 5),
            ("010", 8),
            ("08", 8),
            ("1__0", 10),
            ("-0x10", -16),
        ] {
            assert_eq!(yaml_number(text), Some(number), "{text}");
        }
        for bad in ["1.5", "inf", "nan", "1e30", "", "2001-01-01", "x"] {
            assert_eq!(yaml_number(bad), None, "{bad}");
        }
    }

    #[test]
    fn durations_mean_the_same_as_in_go() {
        let millis = |text| parse_duration(text).map(|span| span.as_millis());
        assert_eq!(millis("1h30m"), Some(5_400_000));
        assert_eq!(millis("1d12h"), millis("36h"));
        assert_eq!(millis("1.5s"), Some(1_500));
        assert_eq!(millis(".5s"), Some(500));
        assert_eq!(millis("+20s"), Some(20_000));
        assert_eq!(millis("0"), Some(0));
        assert_eq!(millis("-1s"), Some(0));
        for bad in [
            "",
            "-",
            "5",
            "s",
            "--1s",
            "1x",
            "1s2",
            "99999999999999999999h",
            "18446744073709551615h",
        ] {
            assert_eq!(millis(bad), None, "{bad}");
        }
    }
}
