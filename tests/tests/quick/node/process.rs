//! Tests the log lines and the addresses of the real program.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use xtask::server::{Cluster, Launch, Process};

use crate::node::http_client::ask;

/// Maximum time to wait for a line of the log.
const PATIENCE: Duration = Duration::from_secs(60);

/// A running program. The program ends when this value is dropped.
struct Program(Cluster);

impl Program {
    /// Starts a member in this working directory.
    fn start(directory: &Path, arguments: &[&str]) -> Self {
        let launch = Launch::nodes(1).working_dir(directory);
        let launch = launch.program(&crate::binary());
        Self(launch.flags(arguments.iter().copied()).spawn().unwrap())
    }

    /// Waits for a log line with this message.
    fn logged(&self, message: &str) -> Value {
        let began = Instant::now();
        loop {
            let log = self.0.servers()[0].log_text();
            for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
                let parsed: Value = serde_json::from_str(line).expect(line);
                if parsed["msg"].as_str().unwrap().contains(message) {
                    return parsed;
                }
            }
            assert!(began.elapsed() < PATIENCE, "no line {message:?} in {log}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[test]
fn the_first_log_line_shows_settings_with_the_names_of_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--snapshot-catchup-entries", "1000", "--v2-deprecation", "gone"];
    let line = Program::start(directory.path(), &arguments).logged("starting conclave");
    assert_eq!(line["snapshot-catchup-entries"], 1000);
    assert_eq!(line["v2-deprecation"], "write-only");
}

#[test]
fn a_full_log_file_is_rotated() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("a.log");
    fs::write(&log, vec![b'\n'; 1 << 20]).unwrap();
    let limits = r#"--log-rotation-config-json={"maxsize": 1}"#;
    let arguments = ["--log-outputs=stderr,a.log", "--enable-log-rotation", limits];
    Program::start(directory.path(), &arguments).logged("ready to serve client requests");
    assert!(fs::read_to_string(log).unwrap().starts_with('{'));
}

#[cfg(unix)]
#[test]
fn the_first_line_of_the_version_fits_the_name_of_the_program() {
    use std::os::unix::process::CommandExt;
    for (name, first) in [("/bin/etcd", "etcd Version: 3."), ("/etcd/conclave", "conclave ")] {
        let mut program = Command::new(crate::binary());
        let output = program.arg0(name).arg("--version").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.starts_with(first), "{text}");
        assert!(text.contains("built with the features testing and mutants"), "{text}");
    }
}

#[test]
fn a_slow_request_is_logged_without_its_contents() {
    let directory = tempfile::tempdir().unwrap();
    let program = Program::start(directory.path(), &["--warning-unary-request-duration=1us"]);
    let ready = program.logged("ready to serve client requests");
    let mut client = TcpStream::connect(ready["address"].as_str().unwrap()).unwrap();
    let body = r#"{"key":"a2V5","value":"c2VjcmV0"}"#;
    write!(
        client,
        "POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let line = program.logged("request stats");
    assert_eq!(line["store"], "default");
    assert_eq!(line["level"], "warn");
    assert_eq!(line["response type"], "/etcdserverpb.KV/Put");
    assert_eq!(line["remote"], client.local_addr().unwrap().to_string());
    assert!(line["time spent"].is_string());
    let line = line.to_string();
    assert!(!line.contains("c2VjcmV0") && !line.contains("secret"), "{line}");
}

#[tokio::test]
async fn a_member_serves_and_stops_although_nobody_reads_its_standard_error() {
    use rustix::process::{Pid, Signal, kill_process};

    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(crate::binary());
    let (reader, mut writer) = std::io::pipe().unwrap();
    command.current_dir(directory.path()).stderr(writer.try_clone().unwrap());
    let client = format!("http://127.0.0.1:{}", testbed::free_port());
    let peer = format!("http://127.0.0.1:{}", testbed::free_port());
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.arg(format!("--initial-cluster=default={peer}"));
    let mut member = Process::spawn(command.arg("--warning-unary-request-duration=1us")).unwrap();
    let mut lines = BufReader::new(reader).lines();
    let is_last = |line: &str| line.contains("ready to serve") || line.starts_with("conclave:");
    let line = lines.by_ref().map(Result::unwrap).find(|line| is_last(line)).unwrap();
    assert!(line.starts_with('{'), "{line}");
    let filling = std::thread::spawn(move || writer.write_all(&vec![b'\n'; 16 << 20]));

    // The member logs each of these calls as slow.
    let root = conclave_client::Client::connect([client]).unwrap();
    for call in 0..10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let answer = tokio::time::timeout(PATIENCE / 6, root.get("key")).await;
        assert!(matches!(answer, Ok(Ok(_))), "call {call} waits for its log line");
    }
    kill_process(Pid::from_child(&member.0), Signal::TERM).unwrap();
    let began = Instant::now();
    while member.0.try_wait().unwrap().is_none() {
        assert!(began.elapsed() < PATIENCE, "the stop waits for the log");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(member.0.wait().unwrap().success());
    assert!(!filling.is_finished(), "the pipe was never full");
}

#[tokio::test]
async fn a_failed_backup_is_logged_and_counted_and_repeated() {
    let directory = tempfile::tempdir().unwrap();
    // The member cannot create its directory for back-ups, because a file has the same name.
    let obstacle = directory.path().join("saved");
    fs::write(&obstacle, "").unwrap();
    let arguments = ["--backup-dir=saved", "--backup-interval=1s"];
    let program = Program::start(directory.path(), &arguments);
    let ready = program.logged("ready to serve client requests");
    let line = program.logged("cannot save a back-up");
    assert_eq!(line["level"], "error");
    let error = line["error"].as_str().unwrap();
    assert!(error.starts_with("cannot use the directory saved: "), "{error}");
    let address = ready["address"].as_str().unwrap().parse().unwrap();
    let metrics = ask(address, "GET", "/metrics").await;
    let failures = metrics
        .lines()
        .find_map(|line| line.strip_prefix("conclave_backup_failures_total ")?.parse::<u64>().ok());
    assert!(failures > Some(0), "{metrics}");
    fs::remove_file(&obstacle).unwrap();
    program.logged("saved a back-up");
}

#[cfg(unix)]
#[test]
fn members_with_unix_sockets_form_a_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let url = |name: &str| format!("unix://{name}.sock:1");
    let members = ["a", "b", "c"];
    let all = members.map(|name| format!("{name}={}", url(name))).join(",");
    let programs = members.map(|name| {
        let url = url(name);
        let arguments = [
            "--name",
            name,
            "--listen-peer-urls",
            &url,
            "--initial-advertise-peer-urls",
            &url,
            "--initial-cluster",
            &all,
        ];
        Program::start(directory.path(), &arguments)
    });
    // A member is ready only if it is connected to a quorum.
    for program in &programs {
        program.logged("ready to serve client requests");
    }
}
