//! Tests the log lines and the addresses of the real program.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use serde_json::Value;

use crate::http::ask;

/// Maximum time to wait for the next line of the log.
const PATIENCE: Duration = Duration::from_secs(60);

/// A running program. The program ends when this value is dropped.
pub(crate) struct Program {
    child: Child,
    log: Receiver<String>,
}

impl Program {
    /// Starts a member in its own data directory, on free ports.
    pub(crate) fn start(directory: &Path, name: &str, arguments: &[&str]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_conclave"))
            .current_dir(directory)
            .args(["--name", name])
            .args(["--listen-client-urls", "http://127.0.0.1:0"])
            .args(["--advertise-client-urls", "http://127.0.0.1:0"])
            .args(["--listen-peer-urls", "http://127.0.0.1:0"])
            .args(arguments)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let (sender, log) = channel();
        std::thread::spawn(move || {
            lines.map_while(Result::ok).all(|line| sender.send(line).is_ok())
        });
        Self { child, log }
    }

    /// Reads the log up to the next line with this message.
    pub(crate) fn logged(&mut self, message: &str) -> Value {
        let mut read = String::new();
        while let Ok(line) = self.log.recv_timeout(PATIENCE) {
            let parsed: Value = serde_json::from_str(&line).unwrap();
            if parsed["msg"].as_str().unwrap().contains(message) {
                return parsed;
            }
            read += &line;
        }
        panic!("no line {message:?} in {read}");
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // Ignore errors, because the process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn the_first_log_line_shows_settings_with_the_names_of_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--snapshot-catchup-entries", "1000", "--v2-deprecation", "gone"];
    let line = Program::start(directory.path(), "a", &arguments).logged("starting conclave");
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
    Program::start(directory.path(), "a", &arguments).logged("ready to serve client requests");
    assert!(fs::read_to_string(log).unwrap().starts_with('{'));
}

#[cfg(unix)]
#[test]
fn the_first_line_of_the_version_fits_the_name_of_the_program() {
    use std::os::unix::process::CommandExt;
    for (name, first) in [("/bin/etcd", "etcd Version: 3."), ("/etcd/conclave", "conclave ")] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_conclave"));
        let output = program.arg0(name).arg("--version").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.starts_with(first), "{text}");
        assert_eq!(text.contains("testing"), cfg!(feature = "testing"), "{text}");
        assert_eq!(text.contains("mutants"), cfg!(feature = "mutants"), "{text}");
    }
}

#[test]
fn a_slow_request_is_logged_without_its_contents() {
    let directory = tempfile::tempdir().unwrap();
    let mut program =
        Program::start(directory.path(), "a", &["--warning-unary-request-duration=1us"]);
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
    assert_eq!(line["level"], "warn");
    assert_eq!(line["response type"], "/etcdserverpb.KV/Put");
    assert_eq!(line["remote"], client.local_addr().unwrap().to_string());
    assert!(line["time spent"].is_string());
    let line = line.to_string();
    assert!(!line.contains("c2VjcmV0") && !line.contains("secret"), "{line}");
}

#[tokio::test]
async fn a_failed_backup_is_logged_and_counted_and_repeated() {
    let directory = tempfile::tempdir().unwrap();
    // The member cannot create its directory for back-ups, because a file has the same name.
    let obstacle = directory.path().join("saved");
    fs::write(&obstacle, "").unwrap();
    let arguments = ["--backup-dir=saved", "--backup-interval=1s"];
    let mut program = Program::start(directory.path(), "a", &arguments);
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
    let mut programs = members.map(|name| {
        let url = url(name);
        let arguments = [
            "--listen-peer-urls",
            &url,
            "--initial-advertise-peer-urls",
            &url,
            "--initial-cluster",
            &all,
        ];
        Program::start(directory.path(), name, &arguments)
    });
    // A member is ready only if it is connected to a quorum.
    for program in &mut programs {
        program.logged("ready to serve client requests");
    }
}
