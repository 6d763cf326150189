//! Tests members whose clocks are wrong, and whose clocks jump.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_client::{Client, Get, Keys, LeaseId, Put, Revision};
use conclave_tests::processes::blocking;
use testbed::{set_clock_error, until};
use xtask::server::Launch;

const DAY_SECONDS: i64 = 86_400;
const HOUR: Duration = Duration::from_secs(3600);
/// The number of keys that must survive, all attached to the lease [`LONG`].
const KEYS: i64 = 20;
const LONG: LeaseId = LeaseId(7);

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

#[testbed::test]
async fn clocks_that_are_a_day_off_are_reported_and_lose_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    set_clock_error("n1", DAY_SECONDS);
    let launch = Launch::nodes(3).flags(["--auto-compaction-retention=1h", "--backup-interval=1h"]);
    let launch = launch.flags([format!("--backup-dir={}", dir.path().join("saved").display())]);
    let mut cluster = blocking(|| launch.start())?;
    let running = cluster.servers();
    let client = Client::connect(cluster.endpoints())?;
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
        let told = running[1].log_text() + &running[2].log_text();
        Ok(told.contains("the clock of another member differs") && told.contains("86400s ahead"))
    })
    .await?;
    // Make the clock of every member jump forwards and backwards. This includes the leader's clock.
    for seconds in [DAY_SECONDS, -DAY_SECONDS] {
        for member in running {
            set_clock_error(member.name(), seconds);
        }
        check(&client, first).await?;
    }
    for member in running {
        ensure!(!member.log_text().contains("lost leader"), "a clock has caused an election");
    }
    cluster.check_alive()?;
    until("each member has saved a back-up", async || {
        let mut saved = 0;
        for file in fs::read_dir(dir.path().join("saved"))? {
            saved += usize::from(file?.path().extension().is_some_and(|kind| kind == "db"));
        }
        Ok(saved == 3)
    })
    .await
}
