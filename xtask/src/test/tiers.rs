//! Says which command runs a test: its *tier*.
//!
//! A test is *quick*, unless one of two marks moves it:
//!
//! - The attribute `#[ignore = "TIER: reason"]` moves one test.
//! - A program with `test = false` in its manifest is not built by `cargo test`. Its tests are
//!   *long*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use xtask::workspace;

use super::programs::Program;
use super::proofs;
use crate::metadata::Metadata;

/// This file of a separate workspace runs in `cargo xtask cluster etcd-client`.
pub(super) const ETCD_CLIENT: &str = "tests/etcd-client/tests/smoke.rs";
/// The starts of the attributes that make a function a test.
const ATTRIBUTES: [&str; 3] = ["#[test]", "#[tokio::test", "#[testbed::test"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// `cargo xtask test` and `cargo test`. Each run of the gate has these tests.
    Quick,
    /// `cargo xtask test --tier long`. Each run of the gate has one part of these tests.
    Long,
    /// The subcommand of `cargo xtask prove` with this name.
    Prove(String),
    /// A function that checks nothing: it writes a sample, or another test runs it as a process.
    NoCheck,
}

impl Tier {
    /// The tier that a mark names, if the command of this tier runs tests of the program.
    fn named(name: &str, program: &str) -> Option<Tier> {
        match name.strip_prefix("prove ") {
            Some(proof) => proofs::runs(proof, program).then(|| Tier::Prove(proof.to_owned())),
            None if name == "long" => Some(Tier::Long),
            None => (name == "no check").then_some(Tier::NoCheck),
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tier::Quick => write!(f, "quick"),
            Tier::Long => write!(f, "long"),
            Tier::Prove(proof) => write!(f, "prove {proof}"),
            Tier::NoCheck => write!(f, "no check"),
        }
    }
}

/// The tests of a program, each with its tier. `None` means that no command runs the test.
pub(crate) fn of(program: &Program, metadata: &Metadata) -> Result<Vec<(String, Option<Tier>)>> {
    let package = metadata.members().find(|package| package.name == program.package);
    let Some(package) = package else { bail!("{} is no member", program.package) };
    let tier = |reason: Option<String>| match reason {
        Some(reason) => Tier::named(reason.split_once(": ")?.0, &program.name()),
        None if package.left_out.contains(&program.target) => Some(Tier::Long),
        None => Some(Tier::Quick),
    };
    Ok(program.tests()?.into_iter().map(|(name, reason)| (name, tier(reason))).collect())
}

/// The names of the tests of a program in one tier.
pub(crate) fn select(program: &Program, metadata: &Metadata, tier: &Tier) -> Result<Vec<String>> {
    let tests = of(program, metadata)?.into_iter();
    Ok(tests.filter(|(_, its)| its.as_ref() == Some(tier)).map(|(name, _)| name).collect())
}

/// All tests of the repository, except the examples in the documentation. Each item has the tier,
/// the program and the name. A test that is in no program has its file in place of the program.
pub(crate) fn all(
    programs: &[Program],
    metadata: &Metadata,
) -> Result<BTreeSet<(Option<Tier>, String, String)>> {
    let (mut all, mut built) = (BTreeSet::new(), BTreeMap::<_, usize>::new());
    for program in programs {
        for (name, tier) in of(program, metadata)? {
            let function = name.rsplit("::").next().unwrap_or_default();
            *built.entry((program.package.clone(), function.to_owned())).or_default() += 1;
            all.insert((tier, program.name(), name));
        }
    }
    // A test can also be lost before it reaches a program: in a file that no module includes,
    // behind a feature that no test enables, or in an example.
    for path in sources(&workspace::root())? {
        let file = path.strip_prefix(workspace::root())?.display().to_string();
        let source = fs::read_to_string(&path)?;
        let package = package_of(&path, metadata);
        for function in test_functions(&source) {
            let tier = match built.get_mut(&(package.to_owned(), function.to_owned())) {
                _ if file == ETCD_CLIENT => (!source.contains("#[ignore")).then_some(Tier::Long),
                // Tests in different modules can have the same name, so each one counts only once.
                Some(left @ 1..) => {
                    *left -= 1;
                    continue;
                }
                _ => None,
            };
            all.insert((tier, file.clone(), function.to_owned()));
        }
    }
    Ok(all)
}

/// The Rust files below a folder, without hidden folders and the results of builds.
fn sources(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || name == "target" || path == workspace::target() {
            continue;
        }
        if entry.file_type()?.is_dir() {
            found.extend(sources(&path)?);
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
    Ok(found)
}

/// The innermost package that contains a file.
fn package_of<'a>(file: &Path, metadata: &'a Metadata) -> &'a str {
    let around = metadata.members().filter(|package| file.starts_with(package.dir()));
    around.max_by_key(|package| package.dir().as_os_str().len()).map_or("", |package| &package.name)
}

/// The functions of a source file that have the attribute of a test. Leaves out the definitions of
/// macros, whose tests belong to the programs that call them.
fn test_functions(source: &str) -> Vec<&str> {
    let (mut functions, mut is_test, mut lines) = (Vec::new(), false, source.lines());
    while let Some(line) = lines.next() {
        let code = line.trim_start();
        if code.starts_with("macro_rules!") {
            let end = format!("{}}}", &line[..line.len() - code.len()]);
            lines.find(|line| *line == end);
        }
        is_test |= ATTRIBUTES.iter().any(|attribute| code.starts_with(attribute));
        let function = code.split_once("fn ").filter(|_| is_test && !code.starts_with(['#', '/']));
        if let Some((_, rest)) = function {
            functions.extend(rest.split('(').next());
            is_test = false;
        }
    }
    functions
}

#[cfg(test)]
mod tests {
    use super::super::programs::tests::this_program;
    use super::*;

    #[test]
    fn a_mark_counts_only_if_its_command_runs_the_program() {
        let named = |name, program| Tier::named(name, program).map(|tier| tier.to_string());
        assert_eq!(named("long", "conclave-kv/lib").unwrap(), "long");
        assert_eq!(named("prove placement", "conclave-hashring/suite").unwrap(), "prove placement");
        for name in ["prove placement", "prove nothing", "slow", "quick", ""] {
            assert_eq!(named(name, "conclave-kv/lib"), None, "{name}");
        }
    }

    #[test]
    fn only_functions_with_the_attribute_are_tests() {
        let source = "fn a() {}\n#[test]\n#[ignore = \"a fn of\"]\nfn b() {\nfn c() {}\n}\n\
                      // #[test]\nfn e() {}\nmacro_rules! m {\n #[test]\n fn f() {\n }\n}\n\
                      #[tokio::test(start_paused = true)]\nasync fn d() {}\n\
                      #[testbed::test]\nasync fn g() {}";
        assert_eq!(test_functions(source), ["b", "d", "g"]);
    }

    #[test]
    fn a_test_that_is_in_no_program_has_no_tier() {
        let all = all(&[this_program()], &Metadata::read().unwrap()).unwrap();
        let tier = |test: &str| &all.iter().find(|(.., name)| name.ends_with(test)).unwrap().0;
        assert_eq!(*tier("::a_test_that_is_in_no_program_has_no_tier"), Some(Tier::Quick));
        assert_eq!(*tier("::ends_its_process"), Some(Tier::NoCheck));
        assert_eq!(*tier("a_port_in_use_is_skipped"), None);
    }
}
