//! Tests members whose clocks are wrong, and whose clocks jump.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_client::{Client, Get, Keys, LeaseId, Put, Revision};
use conclave_tests::solo::Solo;
use xtask::server::{Launch, Ports};

use crate::until;

const DAY_SECONDS: i64 = 86_400;
const HOUR: Duration = Duration::from_secs(3600);
/// The number of keys that must survive, all attached to the lease [`LONG`].
const KEYS: i64 = 20;
const LONG: LeaseId = LeaseId(7);

/// A member with its own clock.
struct Member {
    process: Solo,
    clock: PathBuf,
}

impl Member {
    /// Starts the member `name` without waiting for it. Its clock is wrong by `seconds`.
    fn start(dir: &Path, name: &str, ports: Ports, members: &str, seconds: i64) -> Result<Self> {
        let clock = dir.join(format!("{name}.clock"));
        fs::write(&clock, seconds.to_string())?;
        let flags = [
            ("name", name.to_owned()),
            ("initial-cluster", members.to_owned()),
            ("auto-compaction-retention", "1h".to_owned()),
            ("backup-dir", dir.join("saved").display().to_string()),
            ("backup-interval", "1h".to_owned()),
        ];
        let flags = flags.map(|(flag, value)| format!("--{flag}={value}"));
        let launch = Launch::at(&[ports]).flags(flags).env("CONCLAVE_TEST_CLOCK", clock.display());
        Ok(Self { process: Solo(launch.spawn()?), clock })
    }
}

/// Grants a short lease, and checks that only this lease expires. Also checks that the cluster
/// still has all data.
async fn check(client: &Client, first: Revision) -> Result<()> {
    let short = LeaseId(8);
    client.grant(short, Duration::from_secs(1)).await?;
    client.write(Put::new("short", "").with_lease(short)).await?;
    until("the short lease expires", async || Ok(client.get("short").await?.is_none())).await?;
    let left = client.lease_status(LONG, false).await?.context("the long lease has expired")?;
    ensure!(left.remaining > HOUR * 9 / 10 && left.remaining <= HOUR, "{left:?}");
    let keys = client.read(Get::new(Keys::prefix("key/"))).await?.count;
    ensure!(keys == KEYS, "{keys} keys are left");
    client.read(Get::new("key/0").at(first)).await.context("the history is compacted")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_are_a_day_off_are_reported_and_lose_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ports = Ports::free(3);
    let named = [("m1", ports[0], DAY_SECONDS), ("m2", ports[1], 0), ("m3", ports[2], 0)];
    let members = named.map(|(name, ports, _)| format!("{name}=http://127.0.0.1:{}", ports.peer));
    let start = |(name, ports, seconds)| {
        Member::start(dir.path(), name, ports, &members.join(","), seconds)
    };
    let mut running = named.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    for member in &mut running {
        member.process.wait_ready()?;
    }
    let endpoints = running.iter().map(|member| member.process.endpoint());
    let client = Client::connect(endpoints)?;
    client.grant(LONG, HOUR).await?;
    let mut first = None;
    for key in 0..KEYS {
        let written =
            client.write(Put::new(format!("key/{key}"), "value").with_lease(LONG)).await?;
        first.get_or_insert(written.revision);
    }
    let first = first.context("no keys")?;
    check(&client, first).await?;
    until("a member reports the wrong clock", async || {
        let told = running[1].process.log_text() + &running[2].process.log_text();
        Ok(told.contains("the clock of another member differs") && told.contains("86400s ahead"))
    })
    .await?;
    // Make the clock of every member jump forwards and backwards. This includes the leader's clock.
    for seconds in [DAY_SECONDS, -DAY_SECONDS] {
        for member in &running {
            fs::write(&member.clock, seconds.to_string())?;
        }
        check(&client, first).await?;
    }
    for member in &mut running {
        ensure!(
            !member.process.log_text().contains("lost leader"),
            "a clock has caused an election"
        );
        member.process.check_alive()?;
    }
    until("each member has saved a back-up", async || {
        let mut saved = 0;
        for file in fs::read_dir(dir.path().join("saved"))? {
            saved += usize::from(file?.path().extension().is_some_and(|kind| kind == "db"));
        }
        Ok(saved == 3)
    })
    .await
}
