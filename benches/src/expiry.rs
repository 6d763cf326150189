//! Measures how other requests are affected when many leases end at the same time.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{LeaseLeasesRequest, LeaseLeasesResponse, LeaseStatus};

use crate::connection::{Call, Connection, Framed};
use crate::load::{self, Measured, Plan};
use crate::side_by_side::Note;
use crate::subject::Running;

/// Time from the first grant until the leases end. Each lease ends at most half a second before or
/// after this time.
const END_AFTER: Duration = Duration::from_secs(35);
/// Minimum time from the end of the first measurement until the leases end.
const CALM: Duration = Duration::from_secs(2);

/// Measures writes twice: before any lease expires, and while all leases expire together. There is
/// one lease for each key.
///
/// # Errors
/// The leases are not granted in time, or no request is answered.
pub async fn run(
    running: &Running,
    plan: &Plan,
    connections: &[Connection],
) -> Result<(Measured, Measured, Note)> {
    let pids = running.pids();
    let end = Instant::now() + END_AFTER;
    let ttl = move || end.saturating_duration_since(Instant::now()).as_secs_f64().round() as i64;
    let leases = running.grant(plan.keys, ttl).await?;
    running.fill(plan.keys, &leases).await?;
    let needed = plan.warm_up + plan.duration + CALM;
    ensure!(
        end.saturating_duration_since(Instant::now()) > needed,
        "granting leases took too long"
    );
    let calm = load::run(plan, connections, &pids).await?;
    tokio::time::sleep_until((end + Duration::from_millis(500)).into()).await;
    let storm = load::run(plan, connections, &pids).await?;
    let left = connections[0]
        .clone()
        .call(Call::LeaseLeases, &Framed::new(&LeaseLeasesRequest {}))
        .await?;
    let mut ours = leases.to_vec();
    ours.sort_unstable();
    let is_ours = |lease: &&LeaseStatus| ours.binary_search(&lease.id).is_ok();
    let left = left.decode::<LeaseLeasesResponse>()?.leases.iter().filter(is_ours).count();
    let took = end.elapsed().as_secs_f64();
    let text = format!("{left} leases left after {took:.0} s");
    Ok((calm, storm, Note { figure: left as f64, text }))
}
