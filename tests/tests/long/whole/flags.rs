//! The operator gives the members different flags, and forgets it.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_archive::Time;
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{cluster::SECOND, model::State, operator::Operator, restores::revision_of};

/// With `--archive-keep=5s` on all members, a moment expires within this time.
const EXPIRY: Duration = Duration::from_secs(120);

impl Operator {
    /// Only one member still promises the usual history, and that history must stay.
    pub(crate) async fn vary_flags(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let count = self.clusters[at].nodes.len();
        let generous = self.random.index(count);
        // The generous member restarts first, because its earlier value can be short.
        for node in (generous..count).chain(0..generous) {
            let quota_bytes = self.random.between(2, 8) << 30;
            let keep = if node == generous { "7d" } else { "5s" };
            let cluster = &mut self.clusters[at];
            let flags = format!("--archive-keep={keep} --quota-backend-bytes={quota_bytes}");
            cluster.flags.insert(cluster.names[node].clone(), flags);
            cluster.repeat(&format!("node ok-to-stop {}", cluster.names[node])).await;
            cluster.restart(node).await;
            cluster.calm_since = elapsed();
        }
        self.settle(at).await?;
        if elapsed() < self.clusters[at].archive_doubtful_until {
            return Ok(());
        }
        sleep(3 * SECOND).await;
        let moment = Time(conclave_runtime::utc::now_ms());
        sleep(self.clusters[at].archive_interval + 3 * SECOND).await;
        let promised = self.revisions_at(at, moment).await;
        sleep(EXPIRY).await;
        let kept = self.revisions_at(at, moment).await;
        ensure!(
            promised.iter().all(Result::is_ok) && kept == promised,
            "check durability: the archive had {promised:?}, and has {kept:?}"
        );
        *self.done.entry("different flags".to_owned()).or_default() += 1;
        Ok(())
    }

    /// The revision that the archive has of each active store at a moment.
    async fn revisions_at(&mut self, at: usize, moment: Time) -> Vec<Result<i64, String>> {
        let mut revisions = Vec::new();
        for index in self.stores_in(at, State::Active) {
            let file = self.new_path();
            let cluster = &self.clusters[at];
            let store = &self.stores[index];
            let source = format!("{} {}", cluster.archive(), file.display());
            let words = format!("archive export {source} --store={} --at={moment}", store.id);
            let said = cluster.run(&words).await;
            let name = said.json[0]["name"].as_str().unwrap_or_default();
            revisions.push(revision_of(&said, name).ok_or(said.text));
        }
        revisions
    }
}

#[testbed::test]
async fn history_stays_although_most_members_have_a_short_archive_keep() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    // Two stores have two leaders, so one of them has the short value.
    operator.create(1, false).await?;
    operator.vary_flags(1).await?;
    operator.check_cluster(1).await
}
