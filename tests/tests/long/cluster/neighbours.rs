//! Runs each heavy use of a store beside a neighbour, with TLS and users. The sizes suit a build
//! without optimisation. `cargo xtask bench --neighbours` runs the full sizes.

use std::time::Duration;

use anyhow::{Context, Result};
use conclave_benches::neighbours::{Case, Site, Size};
use conclave_benches::subject::Subject;
use conclave_tests::trial::{engine, program};

/// The unread lists and the unread events would each need more than this.
const MEMORY_BYTES: u64 = 512 << 20;
const SIZE: Size =
    Size { keys: 10_000, megabytes: 12, puts: 60, percent: 15, duration: Duration::from_secs(2) };

#[tokio::test]
#[ignore = "prove neighbours: uses all cores and the disk for minutes"]
async fn no_heavy_use_of_a_store_hurts_its_neighbour() -> Result<()> {
    let site = Site::start(&Subject::conclave(program()?, engine()?), MEMORY_BYTES).await?;
    for &case in Case::all() {
        let report = site.try_case(case, 1, SIZE).await;
        println!("{}", report.with_context(|| format!("{}in the case {case}", site.warnings()))?);
    }
    Ok(())
}
