//! Describes a flag: its name, its section of the help text, and the values that it accepts.

use super::MEMORY_LIMIT_MIN;
use super::gates;
use super::sizes::{SIZE_EXPECTED, format_size, parse_size};
use super::values::{items, parse_bool, parse_duration, parse_number};

/// The sections of the help text, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// This member: name, data, addresses, limits.
    Member,
    /// The search for other members, and the rules for changes of the cluster.
    Clustering,
    /// TLS, and the allowed origins and hosts.
    Security,
    /// Settings for users, their tokens and their passwords.
    Auth,
    /// The level, format and targets of logs.
    Logging,
    /// Metrics, profiles and traces.
    Monitoring,
    /// Background work on the data.
    Maintenance,
    /// Flags that weaken guarantees.
    Unsafe,
}

impl Group {
    /// All sections, in the order of the help text.
    pub(crate) const ALL: [Self; 8] = [
        Self::Member,
        Self::Clustering,
        Self::Security,
        Self::Auth,
        Self::Logging,
        Self::Monitoring,
        Self::Maintenance,
        Self::Unsafe,
    ];

    /// The title of the section.
    #[must_use]
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Member => "Member",
            Self::Clustering => "Cluster",
            Self::Security => "Security",
            Self::Auth => "Authentication",
            Self::Logging => "Logging",
            Self::Monitoring => "Monitoring",
            Self::Maintenance => "Maintenance",
            Self::Unsafe => "Unsafe",
        }
    }
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any text. If the text is a list, its items are checked later, by the code that reads the
    /// list.
    Text,
    /// `true` or `false`. On the command line, a flag without a value means `true`.
    Bool,
    /// A non-negative whole number, in Go's notations: `100`, `0x64`, `0144`.
    Number,
    /// A duration in Go's notation: `1h30m`, `100ms`, `0`.
    Duration,
}

impl Kind {
    /// Whether the text is a valid value of this kind.
    #[must_use]
    pub(crate) fn accepts(self, value: &str) -> bool {
        match self {
            Self::Text => true,
            Self::Bool => parse_bool(value).is_some(),
            Self::Number => parse_number(value).is_some_and(|number| u64::try_from(number).is_ok()),
            Self::Duration => parse_duration(value).is_some(),
        }
    }

    /// Whether two texts mean the same value, if both are parsed as this kind. For example, `0x64`
    /// and `100` are the same number.
    fn same(self, left: &str, right: &str) -> bool {
        match self {
            Self::Text => left == right,
            Self::Bool => parse_bool(left) == parse_bool(right),
            Self::Number => parse_number(left) == parse_number(right),
            Self::Duration => parse_duration(left) == parse_duration(right),
        }
    }
}

/// Whether conclave supports a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// Conclave supports the flag.
    Yes,
    /// The flag is not supported. The string names the missing feature; error messages show it
    /// after the word "needs". If the string is empty, conclave accepts any value and ignores it.
    NotYet(&'static str),
}

/// A flag of the command line.
#[derive(Debug)]
pub struct Flag {
    /// The name of the flag, without dashes.
    pub name: &'static str,
    /// Section of the help text.
    pub group: Group,
    /// Type of the flag's value.
    pub kind: Kind,
    /// The value that applies if the flag is not set.
    pub default: &'static str,
    /// Whether conclave supports the flag.
    pub served: Served,
    /// For a supported flag, the help text. For other flags, the reason why conclave ignores the
    /// flag, or an empty text.
    pub help: &'static str,
}

/// Flags for which etcd also accepts negative numbers.
const SIGNED: &[&str] = &[
    "backend-batch-limit",
    "compaction-batch-limit",
    "distributed-tracing-sampling-rate",
    "quota-backend-bytes",
];

/// The values of `--v2-deprecation` that etcd accepts.
const V2_STAGES: [&str; 4] =
    ["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

impl Flag {
    /// If `value` needs a feature that conclave lacks, returns the name of this feature. Returns
    /// `None` if conclave accepts the value.
    #[must_use]
    pub(crate) fn refuses(&self, value: &str) -> Option<&'static str> {
        let what = match self.served {
            Served::Yes | Served::NotYet("") => return None,
            Served::NotYet(what) => what,
        };
        let is_unset = self.kind == Kind::Text && value.is_empty();
        (!is_unset && !self.kind.same(value, self.default)).then_some(what)
    }

    /// Checks the form of a value.
    ///
    /// # Errors
    /// If the value is malformed, returns a description of the expected form.
    pub(super) fn check(&self, value: &str) -> Result<(), String> {
        let is_signed = SIGNED.contains(&self.name);
        let is_valid = is_signed && parse_number(value).is_some() || self.kind.accepts(value);
        if !is_valid {
            let expected = match self.kind {
                Kind::Number if is_signed => "expected a whole number",
                Kind::Text => "a text",
                Kind::Bool => "expected true or false",
                Kind::Number => "expected a whole number that is not negative",
                Kind::Duration => "expected a duration such as 5s, 100ms or 1h30m",
            };
            return Err(expected.to_owned());
        }
        if self.name == "memory-limit"
            && !value.is_empty()
            && (1..MEMORY_LIMIT_MIN).contains(&parse_size(value).ok_or(SIZE_EXPECTED)?)
        {
            return Err(format!("expected at least {}", format_size(MEMORY_LIMIT_MIN)));
        }
        if self.name == "feature-gates" {
            gates::missing(value)?;
        }
        if self.name == "auto-compaction-mode" && !["periodic", "revision"].contains(&value) {
            return Err("expected periodic or revision".to_owned());
        }
        let unknown = |stage: &&str| !V2_STAGES.contains(stage);
        if self.name == "v2-deprecation"
            && let Some(stage) = items(value).find(unknown)
        {
            return Err(format!("invalid value {stage:?}: expected {}", V2_STAGES.join(", ")));
        }
        Ok(())
    }
}

/// The environment variable for `flag`. The variable's name starts with `prefix`.
pub(super) fn variable(flag: &str, prefix: &str) -> String {
    format!("{prefix}{}", flag.replace('-', "_").to_ascii_uppercase())
}
