//! Installs the clients in `target/real`. Their sources are in `tests/real-clients`.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use xtask::{command, postgres, real_clients, workspace};

use crate::real::programs;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    Go,
    /// Knows all endpoints. Its first streams are at the same member as those of the other clients.
    GoAtAll,
    PythonEtcd3,
    Etcd3gw,
    Jetcd,
    Rust,
    Patroni3,
    Patroni4,
}

impl Client {
    /// A program that this client needs, and that the user must install.
    pub(super) fn missing_program(self) -> Option<&'static str> {
        let needed: &[&str] = match self {
            Self::Go | Self::GoAtAll => &["go"],
            Self::PythonEtcd3 | Self::Etcd3gw => &["python3"],
            Self::Jetcd => &["mvn", "java"],
            Self::Rust => &[],
            Self::Patroni3 | Self::Patroni4 if postgres::programs().is_none() => &["initdb"],
            Self::Patroni3 | Self::Patroni4 if workspace::on_path("bwrap").is_none() => {
                &["python3", "curl", "micromamba"]
            }
            Self::Patroni3 | Self::Patroni4 => &["python3", "curl"],
        };
        needed.iter().copied().find(|program| workspace::on_path(program).is_none())
    }

    /// Does little if the client is installed already.
    pub(super) fn install(self) -> Result<()> {
        match self {
            Self::Go | Self::GoAtAll => programs::build_go(&go_client(), real_clients::GO),
            // The generated code of etcd3 does not work with protobuf 4.
            Self::PythonEtcd3 | Self::Etcd3gw => {
                self.pip("etcd3==0.12.0 grpcio==1.86.1 protobuf==3.20.3 etcd3gw==2.8.0")
            }
            Self::Jetcd => command::run(&mut real_clients::compile_java()),
            // xtask has built it, because only xtask finds protoc.
            Self::Rust => Ok(()),
            Self::Patroni3 | Self::Patroni4 => {
                programs::from_conda("bwrap", "bubblewrap")?;
                let version = if self == Self::Patroni3 { "3.0.2" } else { "4.1.6" };
                self.pip(&format!("patroni[etcd3]=={version} psycopg2-binary==2.9.13"))
            }
        }
    }

    pub(super) fn command(self) -> Command {
        match self {
            Self::Go | Self::GoAtAll => Command::new(go_client()),
            Self::PythonEtcd3 | Self::Etcd3gw => {
                let mut python = Command::new(self.environment().join("bin/python"));
                python.arg(real_clients::sources().join("watch.py"));
                python.arg(if self == Self::Etcd3gw { "etcd3gw" } else { "etcd3" });
                python
            }
            Self::Jetcd => {
                let mut java = Command::new("java");
                java.current_dir(real_clients::java_output()).arg("-XX:TieredStopAtLevel=1");
                java.args(["--class-path", "classes:dependency/*", "Jetcd"]);
                java
            }
            Self::Rust => Command::new(workspace::target().join("debug/real-client")),
            Self::Patroni3 | Self::Patroni4 => Command::new(self.environment().join("bin/patroni")),
        }
    }

    /// The virtual environment of a client in Python.
    fn environment(self) -> PathBuf {
        workspace::target().join("real").join(match self {
            Self::Patroni3 => "patroni-3",
            Self::Patroni4 => "patroni-4",
            _ => "python-clients",
        })
    }

    fn pip(self, packages: &str) -> Result<()> {
        let environment = self.environment();
        let receipt = environment.join("installed.txt");
        if fs::read_to_string(&receipt).is_ok_and(|installed| installed == packages) {
            return Ok(());
        }
        programs::pip(&environment, packages)?;
        Ok(fs::write(receipt, packages)?)
    }
}

fn go_client() -> PathBuf {
    workspace::target().join("real/go-client")
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Go => "Go",
            Self::GoAtAll => "Go, all endpoints",
            Self::PythonEtcd3 => "python-etcd3",
            Self::Etcd3gw => "etcd3gw",
            Self::Jetcd => "jetcd",
            Self::Rust => "etcd-client",
            Self::Patroni3 => "Patroni 3.0",
            Self::Patroni4 => "Patroni 4.1",
        })
    }
}
