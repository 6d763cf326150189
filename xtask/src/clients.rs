//! Runs etcd clients from other projects on a running cluster: the Rust crate `etcd-client`,
//! `etcdctl`, python-etcd3, and the recipes of etcd's own client for Go.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use xtask::{command, skipped, workspace};

use crate::cluster::LIMIT;
use crate::etcd_recipes;

/// Maximum time to wait for the expected output of a command that never ends, such as a watch.
const FOLLOW_LIMIT: Duration = Duration::from_secs(10);

/// A client and its scenario.
pub(crate) struct Client {
    pub(crate) name: &'static str,
    /// Whether `cargo xtask cluster` and `cargo xtask ci` run this client by default. If false, the
    /// client runs only if the command line names it.
    pub(crate) in_gate: bool,
    /// Runs the client's scenario on a cluster with these endpoints.
    pub(crate) walk: fn(&[String]) -> Result<()>,
}

pub(crate) static CLIENTS: [Client; 5] = [
    Client { name: "etcd-client", in_gate: true, walk: etcd_client },
    Client { name: "etcdctl", in_gate: true, walk: etcdctl },
    Client { name: "python-etcd3", in_gate: false, walk: python_etcd3 },
    Client { name: "etcd-recipes", in_gate: false, walk: etcd_recipes::run },
    Client { name: "etcd-go-stores", in_gate: false, walk: go_stores },
];

/// Runs the tests of `tests/etcd-client`: first in the store `default`, and then in another store.
fn etcd_client(endpoints: &[String]) -> Result<()> {
    let mut test = with_protoc("test", "tests/etcd-client")?;
    command::run_within(test.env("ENDPOINTS", endpoints.join(",")), LIMIT)?;
    let (node, store, domain) = (workspace::tested_node()?, "tenant", "stores.example");
    if !node.ends_with("conclave") {
        println!("this server has no stores");
        return Ok(());
    }
    for arguments in [&["domain", domain, "--give-up=default"][..], &["create", store]] {
        let mut change = Command::new(&node);
        change.arg("store").args(arguments).args(["--endpoints", &endpoints.join(",")]);
        command::run(&mut change)?;
    }
    command::run_within(test.env("STORE_HOST", format!("{store}.{domain}")), LIMIT)
}

/// A subcommand of cargo for the package in `folder`, whose build needs `protoc`. A dependency of
/// the package provides this program.
pub(crate) fn with_protoc(subcommand: &str, folder: &str) -> Result<Command> {
    let manifest = workspace::root().join(folder).join("Cargo.toml");
    let manifest = manifest.to_string_lossy();
    let host = host_triple()?;
    let metadata =
        command::cargo(["metadata", "--format-version=1", "--locked", "--filter-platform", &host])
            .args(["--manifest-path", &*manifest])
            .stderr(std::process::Stdio::inherit())
            .output()?;
    ensure!(metadata.status.success(), "cargo metadata of {manifest} failed");
    let metadata: Value = serde_json::from_slice(&metadata.stdout)?;
    let protoc = vendored_protoc(&metadata)?;
    let mut cargo = command::cargo([subcommand, "--locked", "--manifest-path", &*manifest]);
    cargo.env("PROTOC", protoc).env("CARGO_TARGET_DIR", workspace::target());
    Ok(cargo)
}

/// Runs `benches/peers/stores`, which uses etcd's client for Go in several stores.
fn go_stores(endpoints: &[String]) -> Result<()> {
    if workspace::on_path("go").is_none() {
        skipped::record("the scenario etcd-go-stores needs Go on the PATH");
        return Ok(());
    }
    let mut run = Command::new("go");
    run.current_dir(workspace::root().join("benches").join("peers")).env("CGO_ENABLED", "0");
    command::run_within(run.args(["run", "./stores"]).args(endpoints), LIMIT)
}

fn host_triple() -> Result<String> {
    let output = Command::new("rustc").arg("-vV").output()?;
    let text = String::from_utf8(output.stdout)?;
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("rustc -vV names no host")?.to_owned())
}

fn vendored_protoc(metadata: &Value) -> Result<PathBuf> {
    let resolved =
        metadata["resolve"]["nodes"].as_array().context("no resolve in cargo metadata")?;
    let id = resolved
        .iter()
        .filter_map(|node| node["id"].as_str())
        .find(|id| id.contains("protoc-bin-vendored-"));
    let packages = metadata["packages"].as_array().context("no packages in cargo metadata")?;
    let package = packages.iter().find(|p| id.is_some() && p["id"].as_str() == id);
    let manifest =
        package.and_then(|p| p["manifest_path"].as_str()).context("no protoc for this platform")?;
    let protoc = PathBuf::from(manifest).with_file_name("bin").join("protoc");
    ensure!(protoc.is_file(), "no protoc at {}", protoc.display());
    Ok(protoc)
}

/// Runs typical etcdctl commands and checks their output. Does nothing if etcdctl is not available.
fn etcdctl(endpoints: &[String]) -> Result<()> {
    let program = match workspace::peer("etcdctl") {
        Ok(program) => program,
        Err(reason) => {
            skipped::record(&format!("the scenario etcdctl: {reason:#}"));
            return Ok(());
        }
    };
    let endpoints = &*endpoints.join(",");
    let ctl = |args: &[&str], stdin: &str, expected: &str| -> Result<()> {
        let shown = args.join(" ");
        let output =
            pipe(Command::new(&program).args(["--endpoints", endpoints]).args(args), stdin)?;
        ensure!(
            output.contains(expected),
            "`etcdctl {shown}` said `{output}`, expected `{expected}`"
        );
        println!("etcdctl {shown} ... ok");
        Ok(())
    };
    ctl(&["put", "fruit/apple", "red"], "", "OK")?;
    ctl(&["put", "fruit/lemon", "yellow", "--prev-kv"], "", "OK")?;
    ctl(&["get", "fruit/apple"], "", "fruit/apple\nred")?;
    ctl(
        &["get", "fruit/", "--prefix", "--keys-only", "--sort-by=KEY", "--order=DESCEND"],
        "",
        "fruit/lemon\n\nfruit/apple",
    )?;
    ctl(&["get", "fruit/", "--prefix", "--count-only", "--write-out=fields"], "", "\"Count\" : 2")?;
    let txn = "value(\"fruit/apple\") = \"red\"\n\nput fruit/apple green\n\nget fruit/lemon\n\n";
    ctl(&["txn"], txn, "SUCCESS")?;
    ctl(&["get", "fruit/apple", "--print-value-only", "--consistency=s", "--rev=4"], "", "green")?;
    ctl(&["del", "fruit/", "--prefix"], "", "2")?;
    ctl(&["get", "fruit/apple", "--rev=2"], "", "red")?;
    let follow = |args: &[&str], expected: &str| -> Result<()> {
        follow(Command::new(&program).args(["--endpoints", endpoints]).args(args), expected)
            .with_context(|| format!("etcdctl {}", args.join(" ")))?;
        println!("etcdctl {} ... ok", args.join(" "));
        Ok(())
    };
    follow(
        &["watch", "fruit/apple", "--rev=2"],
        "PUT\nfruit/apple\nred\nPUT\nfruit/apple\ngreen\nDELETE\nfruit/apple\n",
    )?;
    follow(
        &["watch", "fruit/", "--prefix", "--rev=5", "--prev-kv"],
        "DELETE\nfruit/apple\ngreen\nfruit/apple\n\nDELETE\nfruit/lemon\nyellow\nfruit/lemon\n",
    )?;
    ctl(&["compaction", "4"], "", "compacted revision 4")?;
    follow(
        &["watch", "fruit/apple", "--rev=2"],
        "watch was canceled (etcdserver: mvcc: required revision has been compacted)",
    )?;
    ctl(&["member", "list"], "", "started")?;
    ctl(&["endpoint", "status", "--write-out=json"], "", "\"version\":\"3.7.1\"")?;
    ctl(&["endpoint", "hashkv"], "", "127.0.0.1")?;
    let granted = ask(&program, endpoints, &["lease", "grant", "60"])?;
    // The lease id is the second word of the output, for example `lease 694d… granted with
    // TTL(60s)`.
    let lease = granted.split_whitespace().nth(1).context("no lease was granted")?;
    ctl(&["put", "leased/a", "1", "--lease", lease], "", "OK")?;
    ctl(&["lease", "keep-alive", "--once", lease], "", "keepalived with TTL(60)")?;
    ctl(&["lease", "timetolive", lease, "--keys"], "", "granted with TTL(60s), remaining(")?;
    ctl(&["lease", "timetolive", lease, "--keys"], "", "attached keys([leased/a])")?;
    ctl(&["lease", "list"], "", lease)?;
    ctl(&["lease", "revoke", lease], "", "revoked")?;
    ctl(
        &["get", "leased/", "--prefix", "--count-only", "--write-out=fields"],
        "",
        "\"Count\" : 0",
    )?;
    ctl(&["lease", "timetolive", lease], "", "already expired")?;
    ctl(&["lock", "mutex", "echo", "owned"], "", "owned")?;
    ctl(&["lock", "mutex", "--ttl=5", "echo", "again"], "", "again")?;
    // `follow` kills the first client after that client has won the election. The first client's
    // lease is still alive, so the second client still sees the first as the winner.
    follow(&["elect", "office", "me"], "\nme\n")?;
    follow(&["elect", "--listen", "office"], "\nme\n")
}

/// Runs `walk.py` with python-etcd3, in a virtual environment that the first run creates.
fn python_etcd3(endpoints: &[String]) -> Result<()> {
    let environment = workspace::target().join("python-etcd3");
    let python = environment.join("bin").join("python");
    if let Err(reason) = python_environment(&environment, &python) {
        skipped::record(&format!("the scenario python-etcd3: {reason:#}"));
        return Ok(());
    }
    let walk = workspace::root().join("tests").join("python-etcd3").join("walk.py");
    command::run_within(Command::new(python).arg(walk).args(endpoints), LIMIT)
}

fn python_environment(environment: &Path, python: &Path) -> Result<()> {
    if Command::new(python)
        .args(["-c", "import etcd3"])
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return Ok(());
    }
    pipe(Command::new("python3").args(["-m", "venv", "--clear"]).arg(environment), "")
        .context("no Python")?;
    // The generated code of etcd3 does not work with protobuf 4, and the locks of etcd3 do not work
    // with tenacity 7.
    let packages = ["etcd3==0.12.0", "protobuf<4", "tenacity<7"];
    pipe(Command::new(python).args(["-m", "pip", "install", "--quiet"]).args(packages), "")
        .context("no package")?;
    Ok(())
}

/// Runs one etcdctl command and returns its output.
fn ask(program: &Path, endpoints: &str, args: &[&str]) -> Result<String> {
    pipe(Command::new(program).args(["--endpoints", endpoints]).args(args), "")
}

/// Starts a command that does not end by itself, and kills it after it has printed the expected
/// text.
fn follow(command: &mut Command, expected: &str) -> Result<()> {
    use std::io::Read;
    use std::process::Stdio;
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (sender, receiver) = std::sync::mpsc::channel();
    let pipes: [Box<dyn Read + Send>; 2] = [
        Box::new(child.stdout.take().context("no standard output")?),
        Box::new(child.stderr.take().context("no standard error")?),
    ];
    for mut pipe in pipes {
        let sender = sender.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = pipe.read(&mut buffer) {
                if sender.send(buffer[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    let until = std::time::Instant::now() + FOLLOW_LIMIT;
    let mut said = String::new();
    while !said.contains(expected) {
        let left = until.saturating_duration_since(std::time::Instant::now());
        match receiver.recv_timeout(left) {
            Ok(more) => said.push_str(&String::from_utf8_lossy(&more)),
            Err(_) => break,
        }
    }
    // Ignore an error, because it means that the command has already ended by itself.
    let _ = child.kill();
    child.wait()?;
    ensure!(said.contains(expected), "said `{said}`, expected `{expected}`");
    Ok(())
}

/// Runs a command with the given standard input. Returns the command's standard output, followed by
/// its standard error.
fn pipe(command: &mut Command, stdin: &str) -> Result<String> {
    use std::io::Write;
    use std::process::Stdio;
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("no standard input")?.write_all(stdin.as_bytes())?;
    let output = child.wait_with_output()?;
    let mut said = String::from_utf8_lossy(&output.stdout).into_owned();
    said.push_str(&String::from_utf8_lossy(&output.stderr));
    if !output.status.success() {
        bail!("{}: {said}", output.status);
    }
    Ok(said)
}
