//! Measures how two stores share the resources of the nodes.

use std::time::Duration;

use anyhow::{Result, bail};
use conclave_api::etcdserverpb::RangeRequest;
use tokio::time::{interval, sleep};

use super::heavy::{Case, Outcomes, Size, Tenant, compares, list, put};
use super::site::{NEIGHBOUR, Site};
use super::{MEMORY_BYTES, conclaves};
use crate::connection::{Call, Framed};
use crate::subject::Subject;
use crate::users::login;

const STORES: [&str; 2] = ["few", "many"];
/// The clients of this benchmark run until they are dropped.
const SIZE: Size =
    Size { keys: 20_000, megabytes: 0, puts: 0, percent: 0, duration: Duration::MAX };
const WARM_UP: Duration = Duration::from_secs(1);

/// Prints the rates of a busy store: alone, beside a quiet store, and beside a store with eight
/// times the clients.
///
/// # Errors
/// Fails if a request gets an unexpected error.
pub async fn run(subjects: &[Subject], duration: Duration) -> Result<()> {
    let scan = RangeRequest { min_mod_revision: i64::MAX, ..list() };
    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    let loads = [
        ("scans", 8, Call::Range, Framed::new(&scan)),
        ("comparisons", 8, Call::Txn, compares(4)),
        ("logins", 8, Call::Authenticate, login()),
        ("puts of 256 B", 128, Call::Put, Framed::new(&put("key".into(), 256))),
        ("puts of 256 B", 512, Call::Put, Framed::new(&put("key".into(), 256))),
        ("gets", 128, Call::Range, Framed::new(&get)),
        ("puts of 100 KB", 64, Call::Put, Framed::new(&put("key".into(), 100_000))),
    ];
    for subject in conclaves(subjects) {
        println!("{}, requests a second\n", subject.name);
        println!("| load | clients | alone | beside a quiet store | beside a crowd | the crowd |");
        println!("|---|---|---|---|---|---|");
        let site = &Site::start(subject, MEMORY_BYTES).await?;
        for store in STORES {
            site.create_store(store, 0).await?;
            let tenant = Tenant { site, store, size: SIZE, outcomes: &Outcomes::default() };
            tenant.prepare(Case::Compares).await?;
        }
        for (name, clients, call, request) in &loads {
            let rate = async |store, clients| {
                let outcomes = &Outcomes::default();
                let tenant = Tenant { site, store, size: SIZE, outcomes };
                let counting = async {
                    sleep(WARM_UP).await;
                    let before = outcomes.served();
                    sleep(duration).await;
                    Ok((outcomes.served() - before) as f64 / duration.as_secs_f64())
                };
                beside(counting, tenant.repeat(clients, *call, request)).await
            };
            let alone = rate(STORES[0], *clients).await?;
            let quiet = beside(rate(STORES[0], *clients), write_rarely(site)).await?;
            let (few, many) =
                tokio::try_join!(rate(STORES[0], *clients), rate(STORES[1], 8 * clients))?;
            println!("| {name} | {clients} | {alone:.0} | {quiet:.0} | {few:.0} | {many:.0} |");
        }
    }
    Ok(())
}

/// Makes a measurement while an endless load runs.
async fn beside(
    measurement: impl Future<Output = Result<f64>>,
    load: impl Future<Output = Result<()>>,
) -> Result<f64> {
    tokio::select! {
        rate = measurement => rate,
        ended = load => bail!("the load has ended: {ended:?}"),
    }
}

/// Writes five times a second.
async fn write_rarely(site: &Site) -> Result<()> {
    let (mut store, mut ticks) =
        (site.connect(NEIGHBOUR, 0).await?, interval(Duration::from_millis(200)));
    loop {
        ticks.tick().await;
        store.call(Call::Put, &Framed::new(&put("key".into(), 256))).await?;
    }
}
