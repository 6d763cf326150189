//! Finds and builds the tests of each subcommand of `cargo xtask prove`.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::programs;
use super::tiers::{self, Tier};
use crate::metadata::Metadata;

/// The program with the long tests of whole nodes.
const LONG: &str = "conclave-tests/long";
/// The programs in which each proof looks for its tests.
const PROGRAMS: [(&str, &str); 13] = [
    ("clients", LONG),
    ("crash-points", "conclave-sim/suite"),
    ("explore", "conclave-sim/suite"),
    ("full-disk", "conclave-storage/lib"),
    ("kubernetes", LONG),
    ("neighbours", LONG),
    ("placement", "conclave-hashring/suite"),
    ("power-cuts", "conclave-storage/killed"),
    ("real", LONG),
    ("soak", LONG),
    ("stores", "conclave-catalog/catalog"),
    ("transactions-across", "conclave-sim/suite"),
    ("upgrade", LONG),
];

/// Whether a proof runs its tests in this program.
pub(super) fn runs(proof: &str, program: &str) -> bool {
    PROGRAMS.contains(&(proof, program))
}

/// Builds the tests of a proof with optimisation. Returns commands that run those whose names
/// contain `wanted`, one after the other.
pub(crate) fn tests(proof: &str, wanted: &str) -> Result<Vec<Command>> {
    tests_in("optimised", proof, wanted)
}

/// Like [`tests`], with this profile of cargo.
pub(crate) fn tests_in(profile: &str, proof: &str, wanted: &str) -> Result<Vec<Command>> {
    let (metadata, tier) = (Metadata::read()?, Tier::Prove(proof.to_owned()));
    let mut commands = Vec::new();
    for (_, program) in PROGRAMS.iter().filter(|(name, _)| *name == proof) {
        let (package, target) = program.split_once('/').context("a program has a package")?;
        let selection = match (package, target) {
            // These tests start the node, so they share its build.
            ("conclave-tests", _) => format!("--workspace --test {target}"),
            (_, "lib") => format!("--package {package} --all-features --lib"),
            _ => format!("--package {package} --all-features --test {target}"),
        };
        programs::build(&format!("--profile={profile} {selection}"), |program| {
            let mut tests = tiers::select(&program, &metadata, &tier)?;
            tests.retain(|name| name.contains(wanted));
            let mut command = program.command();
            command.args(["--include-ignored", "--nocapture", "--test-threads=1", "--exact"]);
            command.args(&tests);
            commands.extend((!tests.is_empty()).then_some(command));
            Ok(())
        })?;
    }
    ensure!(!commands.is_empty(), "`prove {proof}` has no test whose name contains `{wanted}`");
    Ok(commands)
}
