//! Checks that a cluster refuses the binary of the first release after the cluster has begun to use
//! a newer feature.
//!
//! `cargo xtask prove upgrade` builds that binary and runs these tests.

use std::{
    io::Read as _,
    path::Path,
    process::{Command, Stdio},
};

use conclave_config::layout::IDENTITY;

use super::*;

/// Starts the released version on a data directory, waits until it ends, and returns its log.
fn refusal(data_dir: &Path, name: &str, flags: &[String]) -> String {
    let program = std::env::var_os("CONCLAVE_RELEASED_BIN").expect("CONCLAVE_RELEASED_BIN is set");
    let mut command = Command::new(program);
    command.arg("--data-dir").arg(data_dir).args(["--name", name]).args(flags);
    command.args(["--listen-client-urls=http://127.0.0.1:0"]);
    command.args(["--advertise-client-urls=http://127.0.0.1:1"]);
    let mut process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let until = Instant::now() + PATIENCE;
    while process.try_wait().unwrap().is_none() && Instant::now() < until {
        std::thread::sleep(PAUSE);
    }
    // This call has no effect if the process has ended.
    process.kill().unwrap();
    let mut log = String::new();
    process.stderr.take().unwrap().read_to_string(&mut log).unwrap();
    assert_eq!(process.wait().unwrap().code(), Some(1), "{log}");
    log
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn the_released_version_is_refused_once_a_newer_feature_is_in_use() {
    for (feature, format) in [(Feature::Users, 4), (Feature::Alarms, 5)] {
        let members = cluster(3).await;
        members[0].backend().require(feature).await.unwrap();
        let port = free_port();
        members[0].add_learner(port).await;

        let joined = &members[0].network.transport.addresses()[0];
        let peers = format!("--initial-cluster=n1=http://{joined},new=http://127.0.0.1:{port}");
        let own = format!("http://127.0.0.1:{port}");
        let flags = [
            peers,
            format!("--listen-peer-urls={own}"),
            format!("--initial-advertise-peer-urls={own}"),
            "--initial-cluster-state=existing".to_owned(),
        ];
        let empty = tempfile::tempdir().unwrap();
        let log = tokio::task::block_in_place(|| refusal(empty.path(), "new", &flags));
        assert!(log.contains("cannot join") && log.contains("(code 1)"), "{log}");

        // Copy only the identity file. It is enough for the test, because the released version
        // reads it before all other files.
        let (used, copied) = (members[2].data_dir.path(), tempfile::tempdir().unwrap());
        std::fs::copy(used.join(IDENTITY), copied.path().join(IDENTITY)).unwrap();
        let anywhere = ["--listen-peer-urls=http://127.0.0.1:0".to_owned()];
        let log = tokio::task::block_in_place(|| refusal(copied.path(), "n3", &anywhere));
        let why = format!("has format {format}; this version of conclave reads format 2");
        assert!(log.contains(&why), "{log}");
    }
}
