//! Tenants with credentials of their own. Each one writes, watches and compacts its store.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Get, Keys, Put, Revision, Watch};
use conclave_tests::{archive::Operator, trial::Trial};
use testbed::until;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

const COUNT: usize = 50;
const KEYS: i64 = 20;
/// A tenant compacts after this number of revisions.
const COMPACT_EVERY: i64 = 50;
/// Maximum time until the watch has the event of an acknowledged write.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
struct Habit {
    value_bytes: usize,
    pause: Duration,
    /// Whether the tenant lists all values after each write.
    lists: bool,
}

/// With these values, the tenants fill their shares of the log in the first third of an hour.
const LIGHT: Habit = Habit { value_bytes: 24 << 10, pause: Duration::from_secs(2), lists: false };
const HEAVY: Habit = Habit { value_bytes: 100 << 10, pause: Duration::ZERO, lists: true };

struct Tenant {
    store: String,
    habit: Habit,
    client: Client,
    /// The revision of the last acknowledged write.
    written: Arc<AtomicI64>,
    /// The work ends when the sender is dropped.
    running: Option<(oneshot::Sender<()>, JoinHandle<Result<()>>)>,
}

/// The light tenants, and a heavy one.
pub(super) struct Tenants(Vec<Tenant>);

/// Connects with the credentials that a command has written to the directory `name`.
fn connect(trial: &Trial, operator: &Operator, name: &str) -> Result<Client> {
    trial.certificates()?.adopt(name, &operator.path(name))?;
    trial.client_of(trial.endpoints(), name)
}

/// Writes again and again. Each write must get a higher revision, and the watch must have each
/// revision once.
async fn work(client: Client, habit: Habit, written: Arc<AtomicI64>) -> Result<()> {
    let mut watched = written.load(Relaxed);
    let mut watch = client.watch(Watch::new(Keys::all()).after(Revision(watched)));
    loop {
        sleep(habit.pause).await;
        let key = format!("key/{}", watched % KEYS);
        let value = format!("{watched:8}").repeat(habit.value_bytes / 8);
        // A fault can make each request fail. The test checks that the tenant makes progress.
        let Ok(put) = client.write(Put::new(key, value.clone())).await else {
            continue;
        };
        let revision = put.revision.0;
        ensure!(revision > watched, "a write got revision {revision} after {watched}");
        written.store(revision, Relaxed);
        while watched < revision {
            for event in timeout(PATIENCE, watch.next()).await.context("no event")??.events {
                watched += 1;
                let is_right = watched != revision || event.kv.value == value;
                ensure!(event.kv.mod_revision.0 == watched && is_right, "a wrong event {watched}");
            }
        }
        if revision % COMPACT_EVERY == 0 {
            let _ = client.compact(put.revision).await;
        }
        if habit.lists
            && let Ok(found) = client.read(Get::new(Keys::all())).await
        {
            ensure!(found.revision >= put.revision, "a list misses the write {revision}");
        }
    }
}

impl Tenant {
    async fn start(&mut self) -> Result<()> {
        let now = self.client.read(Get::new(Keys::all()).count_only()).await?.revision.0;
        ensure!(now >= self.written.swap(now, Relaxed), "{} has lost a write", self.store);
        let work = work(self.client.clone(), self.habit, Arc::clone(&self.written));
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            tokio::select! {
                result = work => result,
                _ = stopped => Ok(()),
            }
        });
        self.running = Some((stop, task));
        Ok(())
    }

    async fn stop(&mut self) -> Result<()> {
        let (stop, task) = self.running.take().context("the tenant has stopped")?;
        drop(stop);
        task.await?.with_context(|| format!("in the store {}", self.store))
    }
}

impl Tenants {
    pub(super) async fn start(trial: &Trial, operator: &Operator) -> Result<Self> {
        let mut all = Vec::new();
        for number in 0..=COUNT {
            let (store, engine) = (format!("t{number}"), ["raft", "paxos"][number % 2]);
            let credentials = format!("--credentials={}", operator.path(&store).display());
            trial.conclave(&["store", "create", &store, &credentials, "--engine", engine])?;
            let (client, written) = (connect(trial, operator, &store)?, Arc::default());
            let habit = if number < COUNT { LIGHT } else { HEAVY };
            all.push(Tenant { store, habit, client, written, running: None });
        }
        for tenant in &mut all {
            tenant.start().await?;
        }
        Ok(Self(all))
    }

    /// Gives one tenant new credentials, and revokes its old ones.
    pub(super) async fn rotate(
        &mut self,
        trial: &Trial,
        operator: &Operator,
        round: usize,
    ) -> Result<()> {
        let (tenant, name) = (&mut self.0[round % COUNT], format!("rotated-{round}"));
        operator.run(trial, &format!("store rotate {} --credentials={name}", tenant.store))?;
        tenant.stop().await?;
        tenant.client = connect(trial, operator, &name)?;
        tenant.start().await?;
        let revoke = format!("store revoke {} --except={name}/authority.crt", tenant.store);
        // The command is refused until the old connections have ended.
        testbed::retry("the revocation", async || operator.run(trial, &revoke)).await;
        let former = match round.checked_sub(COUNT) {
            Some(earlier) => format!("rotated-{earlier}"),
            None => tenant.store.clone(),
        };
        let old = connect(trial, operator, &former)?;
        // The members learn of the revocation one after the other.
        let refused = async {
            while old.with_timeout(Duration::from_secs(3)).get("key/1").await.is_ok() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(10), refused).await.context("revoked credentials still work")
    }

    /// Waits until each tenant has written again.
    pub(super) async fn check_progress(&mut self) -> Result<()> {
        let before: Vec<i64> = self.0.iter().map(|it| it.written.load(Relaxed)).collect();
        for (tenant, before) in self.0.iter_mut().zip(before) {
            let what = format!("a write to {}", tenant.store);
            let written = until(&what, async || tenant.written.load(Relaxed) > before);
            if timeout(testbed::LIMIT / 2, written).await.is_err() {
                return tenant.stop().await.and(Err(anyhow::anyhow!("timed out: {what}")));
            }
        }
        Ok(())
    }

    /// Stops the tenants, and returns the names of their stores.
    pub(super) async fn stop(mut self) -> Result<Vec<String>> {
        for tenant in &mut self.0 {
            tenant.stop().await?;
        }
        // A canceled write can still be on its way.
        sleep(Duration::from_secs(2)).await;
        Ok(self.0.into_iter().map(|tenant| tenant.store).collect())
    }
}
