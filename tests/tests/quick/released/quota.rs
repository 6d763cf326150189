//! Checks that a store above the default quota keeps serving after an upgrade. The release
//! `c0fe8cc` had no quota, so its stores can be larger than the default quota.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use conclave_tests::load::{Client, connect};
use tokio::time::sleep;

use crate::released::{levels::Sample, samples::unpack};

/// The default quota of the node in this test. The data of the sample exceeds it.
const QUOTA_BYTES: usize = 512;
const WARNING: &str = "the store is larger than the default quota, so it has no quota";
const PATIENCE: Duration = Duration::from_secs(30);

async fn put(kv: &mut Client, value_bytes: usize) -> Result<()> {
    let value = vec![0_u8; value_bytes].into();
    kv.put(PutRequest { key: "new".into(), value, ..PutRequest::default() }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_above_the_default_quota_keeps_serving_with_a_warning() -> Result<()> {
    let sample = Sample::of(1);
    let directory = unpack(&sample.name())?;
    let launch = sample.launch(directory.path());
    let mut cluster = launch.env("CONCLAVE_TEST_QUOTA_BYTES", QUOTA_BYTES).start()?;
    let mut kv = connect(&cluster.servers()[0].endpoint())?;

    let (log, began) = (directory.path().join("n1.log"), Instant::now());
    while !fs::read_to_string(&log)?.contains(WARNING) {
        ensure!(began.elapsed() < PATIENCE, "the node logs no warning");
        put(&mut kv, 1).await?;
        sleep(Duration::from_millis(20)).await;
    }
    // The new data alone is a hundred times larger than the quota.
    for _ in 0..100 {
        put(&mut kv, QUOTA_BYTES).await?;
    }
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    ensure!(kv.range(all).await?.into_inner().count > 1, "the old keys are lost");
    cluster.check_alive()
}
