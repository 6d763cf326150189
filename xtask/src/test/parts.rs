//! Divides the long tests into the *parts* among which the gate rotates.

use std::fmt;
use std::str::FromStr;

/// One of the rotating parts of the gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part(u64);

/// The programs whose long tests search many seeds or schedules, and need an optimised build.
const SEARCHES: [&str; 5] = [
    "conclave-catalog/catalog",
    "conclave-hashring/suite",
    "conclave-paxos/suite",
    "conclave-raft/suite",
    "conclave-sim/suite",
];

impl Part {
    pub(crate) const ALL: [Part; 4] = [Part(1), Part(2), Part(3), Part(4)];
    /// The part with all searches. No other part pays for their optimised build.
    pub(crate) const SEARCHES: Part = Part(1);

    /// The part of a long test. It depends only on the names, so a failed test is still in its part
    /// after other tests have been added.
    pub(crate) fn of(program: &str, test: &str) -> Part {
        if is_search(program) { Part::SEARCHES } else { Part(2 + checksum(test) % 3) }
    }

    pub(crate) fn number(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Part {
    type Err = String;

    fn from_str(text: &str) -> Result<Part, String> {
        let found = Part::ALL.into_iter().find(|part| part.to_string() == text);
        found.ok_or_else(|| format!("the parts are 1 to {}", Part::ALL.len()))
    }
}

/// Whether the long tests of a program are searches, which run in an optimised build.
pub(super) fn is_search(program: &str) -> bool {
    SEARCHES.contains(&program)
}

/// A number that spreads tests by their names. It is the same on every machine.
pub(super) fn checksum(name: &str) -> u64 {
    name.bytes().map(u64::from).sum()
}

/// The arguments with which cargo builds the searches, and the programs of the simulator.
pub(super) fn build_of_searches() -> String {
    let programs = SEARCHES.iter().filter_map(|program| program.split_once('/'));
    programs.fold("--profile=optimised --all-features".to_owned(), |all, (package, target)| {
        format!("{all} --package {package} --test {target}")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_test_is_in_a_part_that_the_gate_runs() {
        let names = (0..100).map(|number| format!("whole::test_{number}"));
        let mut parts = BTreeSet::from_iter(names.map(|name| Part::of("a/long", &name)));
        assert!(parts.insert(Part::of("conclave-raft/suite", "any")), "searches have their part");
        assert_eq!(parts, Part::ALL.into());
        assert!("0".parse::<Part>().is_err() && "5".parse::<Part>().is_err());
    }
}
