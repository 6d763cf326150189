//! `cargo xtask bench-embed`: compares small programs by their lines of code, imported names,
//! dependencies and build time. Each program has variants that use either our crates or other
//! libraries. Each variant becomes a package outside the workspace, with only the dependencies that
//! it needs. Each package is built in an empty target folder.
//!
//! With `--speed`, it runs the package `benches/peers-embed` instead.

use std::collections::BTreeSet;
use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask::{command, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Write the packages into this new folder, and keep them. Default: a temporary folder.
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Instead, measure the commands per second and the time of a lone command, beside hiqlite. The
    /// logs are in the folder for temporary files, which TMPDIR chooses.
    #[arg(long, conflicts_with = "keep")]
    speed: bool,
}

struct Program {
    library: &'static str,
    source: &'static str,
    /// The lock file that selects the versions of the dependencies.
    lock: &'static str,
    /// The lines of the manifest that list the dependencies. `ROOT` stands for the root folder of
    /// the workspace.
    dependencies: &'static [&'static str],
}

const SERDE: &str = r#"serde = { version = "1", features = ["derive"] }"#;

const PROGRAMS: [Program; 5] = [
    Program {
        library: "conclave-embed",
        source: "crates/embed/examples/replicated_kv.rs",
        lock: "Cargo.lock",
        dependencies: &[
            "conclave-embed = { path = 'ROOT/crates/embed' }",
            SERDE,
            r#"tokio = { version = "1", features = ["macros", "rt-multi-thread"] }"#,
        ],
    },
    Program {
        library: "raft",
        source: "benches/peers-consensus/examples/kv_raft.rs",
        lock: "benches/peers-consensus/Cargo.lock",
        dependencies: &[
            r#"postcard = { version = "1", default-features = false, features = ["use-std"] }"#,
            r#"raft = { version = "0.7", default-features = false, features = ["protobuf-codec"] }"#,
            SERDE,
            r#"slog = "2""#,
        ],
    },
    Program {
        library: "openraft",
        source: "benches/peers-consensus/examples/kv_openraft.rs",
        lock: "benches/peers-consensus/Cargo.lock",
        dependencies: &[
            r#"openraft = { version = "0.9", features = ["serde", "storage-v2"] }"#,
            SERDE,
            r#"tokio = { version = "1", features = ["macros", "rt"] }"#,
        ],
    },
    Program {
        library: "conclave-hashring",
        source: "benches/peers-hashring/examples/ring_conclave.rs",
        lock: "benches/peers-hashring/Cargo.lock",
        dependencies: &["conclave-hashring = { path = 'ROOT/crates/hashring' }"],
    },
    Program {
        library: "hashring",
        source: "benches/peers-hashring/examples/ring_hashring.rs",
        lock: "benches/peers-hashring/Cargo.lock",
        dependencies: &[r#"hashring = "0.3""#],
    },
];

pub(crate) fn run(args: &Args) -> Result<()> {
    if args.speed {
        // Without `--locked`, a new dependency of `conclave-embed` does not stop the benchmark.
        let mut bench = command::cargo(["run", "--release", "--manifest-path"]);
        bench.arg(workspace::root().join("benches/peers-embed/Cargo.toml"));
        return command::run(bench.env("CARGO_TARGET_DIR", workspace::target()));
    }
    let temporary = tempfile::tempdir()?;
    let folder = std::path::absolute(args.keep.as_deref().unwrap_or(temporary.path()))?;
    fs::create_dir_all(&folder)?;
    println!("| library | lines | imported names | dependencies | processor time of the build |");
    println!("|---|---|---|---|---|");
    for program in &PROGRAMS {
        let source = fs::read_to_string(workspace::root().join(program.source))?;
        let package = folder.join(program.library);
        write_package(program, &source, &package)?;
        let (lines, names) = (lines_of_code(&source), imported_names(&source));
        // This step also downloads the dependencies, so the measured build time includes no
        // downloads.
        let dependencies = dependencies(&package)?;
        let seconds = build_seconds(&package)?;
        println!("| `{}` | {lines} | {names} | {dependencies} | {seconds:.1} s |", program.library);
    }
    Ok(())
}

fn write_package(program: &Program, source: &str, package: &Path) -> Result<()> {
    fs::create_dir(package).with_context(|| format!("creating {}", package.display()))?;
    fs::create_dir(package.join("src"))?;
    fs::write(package.join("src/main.rs"), source)?;
    fs::copy(workspace::root().join(program.lock), package.join("Cargo.lock"))?;
    let root = workspace::root();
    let dependencies = program.dependencies.join("\n").replace("ROOT", &root.to_string_lossy());
    let head = "[workspace]\n\n[package]\nname = \"program\"\nedition = \"2024\"\n";
    Ok(fs::write(package.join("Cargo.toml"), format!("{head}\n[dependencies]\n{dependencies}\n"))?)
}

/// The number of dependencies that a build on this system compiles.
fn dependencies(package: &Path) -> Result<usize> {
    let mut tree = command::cargo(["tree", "--quiet", "--edges=normal,build", "--prefix=none"]);
    let tree = output(tree.arg("--manifest-path").arg(package.join("Cargo.toml")))?;
    // Each line starts with a name and a version. The first line is the program itself.
    let packages = tree.lines().skip(1).map(|line| line.split(' ').take(2).collect::<Vec<_>>());
    Ok(packages.collect::<BTreeSet<_>>().len())
}

/// The processor time of a debug build with cargo's default profile. Unlike the elapsed time, this
/// time hardly depends on the number of CPU cores.
fn build_seconds(package: &Path) -> Result<f64> {
    let mut build = Command::new("sh");
    build.current_dir(workspace::root()).args(["-c", r#""$@" && times"#, "sh"]);
    build.arg(command::cargo(["build"]).get_program()).args(["build", "--quiet"]);
    build.arg("--manifest-path").arg(package.join("Cargo.toml"));
    build.arg("--target-dir").arg(package.join("target"));
    // Turn off any compiler cache, because it would hide the real build time.
    build.env("RUSTC_WRAPPER", "").env("LC_ALL", "C");
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("CARGO_PROFILE_") {
            build.env_remove(name);
        }
    }
    let times = output(&mut build)?;
    seconds_of_children(&times).with_context(|| format!("unexpected output of `times`: {times}"))
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output().context("starting cargo")?;
    ensure!(output.status.success(), "cargo failed: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Reads the output of the shell's command `times`. Its last line has the user time and the system
/// time of all child processes.
fn seconds_of_children(times: &str) -> Option<f64> {
    let seconds = |time: &str| {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        Some(minutes.parse::<f64>().ok()? * 60.0 + seconds.parse::<f64>().ok()?)
    };
    times.lines().last()?.split_whitespace().map(seconds).sum()
}

/// The number of lines, without blank lines and comments.
fn lines_of_code(source: &str) -> usize {
    source.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

/// The number of names in the `use` declarations at the top level, including those from `std`.
fn imported_names(source: &str) -> usize {
    let declarations = source.split("\nuse ").skip(1).filter_map(|rest| rest.split(';').next());
    let paths = declarations.flat_map(|tree| tree.split([',', '{', '}'])).map(str::trim);
    paths.filter(|path| !path.is_empty() && !path.ends_with("::")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_names_and_seconds_are_counted() {
        let source =
            "//! A.\n\nuse a::{\n    B,\n    c::{D, E},\n};\nuse f::G;\n\nfn main() {} // H.\n";
        assert_eq!((lines_of_code(source), imported_names(source)), (6, 4));
        assert_eq!(seconds_of_children("0m0.01s 0m0.00s\n1m2.50s 0m4.25s\n"), Some(66.75));
    }

    #[test]
    fn the_files_of_all_programs_exist() {
        for file in PROGRAMS.iter().flat_map(|program| [program.source, program.lock]) {
            assert!(workspace::root().join(file).is_file(), "{file}");
        }
    }
}
