//! Reads the moment that an operator wants to restore.

use std::time::Duration;

use chrono::DateTime;
use conclave_admin::arguments::{Arguments, UsageError};
use conclave_api::conclave::v1::Origin;
use conclave_archive::{At, Mark, Time, Tolerance};
use conclave_config::{PERIOD_EXPECTED, parse_period};
use conclave_runtime::utc;

use super::{AT, CLOCKS, REVISION, TOLERANCE, selected};

pub(super) const LATEST: &str = "latest";
/// A time can be this far ahead of the clock of this machine.
const AHEAD_MAX: Duration = Duration::from_secs(60);

pub(super) struct Moment {
    pub(super) at: At,
    /// The operator's words.
    pub(super) request: String,
    /// Whether the words mean the same moment at any time. `10m ago` and `latest` do not.
    pub(super) is_exact: bool,
    pub(super) tolerance: Tolerance,
}

impl Moment {
    /// Reads the flags. `default` stands for a missing `--at`.
    pub(super) fn of(arguments: &Arguments, default: Option<&str>) -> Result<Self, UsageError> {
        let invalid = |flag, value: &str, expected: &str| UsageError::InvalidValue {
            flag,
            value: value.to_owned(),
            expected: expected.to_owned(),
        };
        let (time, revision) = (arguments.text(AT.name), arguments.text(REVISION.name));
        let (at, request) = match (time.or(default), revision) {
            (Some(text), None) => {
                let at = parse(text, Time(utc::now_ms()), arguments.is_on(CLOCKS.name));
                (at.map_err(|expected| invalid(AT.name, text, expected))?, text.to_owned())
            }
            (None, Some(_)) if selected(arguments)?.len() > 1 => {
                return Err(UsageError::Contradiction(
                    "each store has its own revisions: use --at",
                ));
            }
            (None, Some(text)) => match text.parse::<i64>() {
                Ok(revision @ 1..) => (At::Revision(revision), format!("revision {revision}")),
                _ => return Err(invalid(REVISION.name, text, "expected a number from 1 on")),
            },
            _ => return Err(UsageError::Contradiction("use either --at or --revision")),
        };
        let mut tolerance = Tolerance::default();
        match arguments.text(TOLERANCE.name) {
            Some(text) => {
                tolerance.fallback = parse_period(text)
                    .ok_or_else(|| invalid(TOLERANCE.name, text, PERIOD_EXPECTED))?;
            }
            None => tolerance.is_exact = true,
        }
        let is_exact = at != At::Latest && !request.ends_with("ago");
        Ok(Self { at, request, is_exact, tolerance })
    }

    pub(super) fn latest() -> Self {
        Self {
            at: At::Latest,
            request: LATEST.to_owned(),
            is_exact: false,
            tolerance: Tolerance::default(),
        }
    }

    pub(super) fn time(&self) -> Option<Time> {
        if let At::Time(time) = self.at { Some(time) } else { None }
    }

    /// Whether data that has all changes before `reached` is known to have all before this moment.
    /// A cut between two marks can report a slightly earlier time than it has.
    pub(super) fn is_met_by(&self, reached: Time) -> bool {
        self.time().is_none_or(|time| time <= reached + Mark::SPAN)
    }

    /// Explains that this moment is ambiguous, if the members' clocks are `ahead_ms` ahead of the
    /// clock of this machine. Nobody can tell which side is right.
    pub(super) fn doubt(&self, ahead_ms: i64) -> Option<String> {
        let difference = Duration::from_millis(ahead_ms.unsigned_abs());
        let time = self.time().filter(|_| difference > utc::CLOCK_DIFFERENCE_MAX)?;
        Some(format!(
            "the clocks of the members are {:.1} s {} this machine, so they have called this \
             moment {}",
            difference.as_secs_f64(),
            if ahead_ms > 0 { "ahead of" } else { "behind" },
            Time(time.0.saturating_add_signed(ahead_ms))
        ))
    }

    /// Lets words such as `10m ago` keep the meaning that they had in an earlier attempt, if this
    /// attempt was at most `age_max` ago. `origins` are those of the stores that exist already.
    pub(super) fn resume<'a>(
        &mut self,
        origins: impl Iterator<Item = &'a Origin>,
        age_max: Duration,
    ) {
        let same = origins.filter(|origin| origin.request == self.request);
        if let (Some(time), Some(earlier)) =
            (self.time(), same.map(|origin| origin.requested_ms).max())
            && time.since(Time(earlier)) <= age_max
        {
            self.at = At::Time(Time(earlier));
        }
    }

    /// Whether a store was restored for this moment.
    pub(super) fn has_made(&self, origin: &Origin) -> bool {
        self.time().map_or(origin.request == self.request, |time| time.0 == origin.requested_ms)
    }
}

fn parse(text: &str, now: Time, may_be_ahead: bool) -> Result<At, &'static str> {
    const EXPECTED: &str = "expected a time such as 2026-05-04T14:05:00Z, \"10m ago\", or latest";
    if text == LATEST {
        return Ok(At::Latest);
    }
    if let Some(age) = text.strip_suffix("ago") {
        return Ok(At::Time(now - parse_period(age.trim_end()).ok_or(EXPECTED)?));
    }
    let time = match DateTime::parse_from_rfc3339(text) {
        Ok(time) => Time(time.timestamp_millis().try_into().map_err(|_| EXPECTED)?),
        Err(_) if DateTime::parse_from_rfc3339(&format!("{text}Z")).is_ok() => {
            return Err("the time needs a zone: add Z for UTC, or an offset such as +02:00");
        }
        Err(_) => return Err(EXPECTED),
    };
    if time > now + AHEAD_MAX && !may_be_ahead {
        return Err("this time is in the future: check its zone");
    }
    Ok(At::Time(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_zone_and_must_have_passed() {
        let (now, parse) = (Time(2 * 86_400_000), |text, now| parse(text, now, false));
        for (text, ms) in [
            ("1970-01-01T00:00:01.5Z", 1_500),
            ("1970-01-01 02:00:01+02:00", 1_000),
            ("10m ago", now.0 - 600_000),
            ("1d12h ago", 43_200_000),
        ] {
            assert_eq!(parse(text, now), Ok(At::Time(Time(ms))), "{text}");
        }
        assert!(parse("1970-01-01T14:05:00", now).unwrap_err().contains("needs a zone"));
        assert!(parse("1970-01-03T01:00:00Z", now).unwrap_err().contains("future"));
        for text in ["", "ago", "10 ago", "-1m ago", "10m", "14:05", "1969-01-01T00:00:00Z"] {
            assert!(parse(text, now).unwrap_err().starts_with("expected"), "{text}");
        }
    }
}
