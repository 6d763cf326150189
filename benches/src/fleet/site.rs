//! Runs the servers and the tenants of one measurement.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use super::Options;
use super::objects::Kind;
use super::results::OTHER_SIZE;
use super::results::Outcome;
use super::tally::{Counts, Tally};
use super::tenant::{Session, Tenant};
use crate::memory::Memory;
use crate::process::{self, Sample};
use crate::stores;
use crate::subject::NODES;
use crate::subject::{Running, Subject};

/// Number of tenants that are set up at the same time.
const ARRIVING: usize = 4;
/// The longest pause before a measurement, in which leaders spread and checkpoints end. It is also
/// the longest time for which the tenants work after a restart.
const SETTLING: Duration = Duration::from_secs(10);

pub(super) struct Site {
    name: String,
    options: Options,
    sessions: Vec<Arc<Session>>,
    clusters: Vec<Running>,
    tally: Tally,
}

impl Site {
    pub(super) async fn start(subject: &Subject, options: &Options, count: usize) -> Result<Self> {
        process::allow_many_files();
        let mut subject = subject.clone();
        subject.tls |= options.kind == Kind::Real;
        let shared = !subject.is_etcd();
        if shared {
            subject.flags.push(format!("--memory-limit={}MiB", options.memory_mib));
        }
        let nodes = if shared { options.nodes.into() } else { NODES };
        let starts = stream::repeat(subject.clone()).take(if shared { 1 } else { count });
        let starts =
            starts.map(|it| async move { spawn_blocking(move || it.start_nodes(nodes)).await? });
        let clusters: Vec<Running> = starts.buffered(ARRIVING).try_collect().await?;
        if shared {
            stores::create(&clusters[0].connect(1).await?, 0..count).await?;
        }
        let tally = Tally::default();
        let tenants = (0..count).zip(clusters.iter().cycle()).map(|(number, cluster)| Tenant {
            number,
            options: options.clone(),
            dialer: cluster.dialer(),
            store: shared.then(|| stores::name(number)),
            tally: tally.clone(),
            revision: 0.into(),
            compacted: 0.into(),
        });
        let tenants: Vec<_> = tenants.map(Arc::new).collect();
        let fills = stream::iter(&tenants).map(|tenant| tenant.fill());
        fills.buffer_unordered(ARRIVING).try_collect::<()>().await?;
        let sessions = stream::iter(tenants).map(|tenant| tenant.connect(true));
        let sessions = sessions.buffer_unordered(ARRIVING).map_ok(Arc::new).try_collect().await?;
        let users = if options.passwords { "-users" } else { "" };
        let size = if nodes == NODES { String::new() } else { format!("-{nodes}{OTHER_SIZE}") };
        let name = [subject.name, users, &size].concat();
        Ok(Self { name, options: options.clone(), sessions, clusters, tally })
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.clusters.iter().flat_map(Running::pids).collect()
    }

    pub(super) async fn measure(&mut self, duration: Duration) -> Result<Outcome> {
        sleep(SETTLING.min(duration / 4)).await;
        let messages_before = self.peer_messages().await?;
        self.tally.take();
        let (pids, dir) = (self.pids(), self.clusters[0].dir().to_owned());
        let (before, own_us) = (Sample::of(&pids)?, process::own_cpu_us()?);
        let dirtied = process::dirtied_bytes(&pids);
        let (written, began) = (process::written_bytes(&dir), Instant::now());
        let counts = self.work(duration).await?;
        let (used, seconds) = (Sample::of(&pids)?.since(&before), began.elapsed().as_secs_f64());
        let messages = self.peer_messages().await?.zip(messages_before);
        let rate = |now: Option<u64>, then: Option<u64>| Some((now? - then?) as f64 / seconds);
        let cores = |cpu_us: f64| cpu_us / 1e6 / seconds;
        let servers = self.clusters.iter().flat_map(|running| running.cluster.servers());
        Ok(Outcome {
            subject: self.name.clone(),
            kind: self.options.kind,
            tenants: self.sessions.len(),
            rate: self.options.rate,
            data_bytes: self.options.data_bytes(),
            seconds: duration.as_secs_f64(),
            updates: counts.acknowledged,
            compactions: counts.compactions,
            update_ms: counts.updates.summary_ms(),
            event_ms: counts.events.summary_ms(),
            list_ms: counts.lists.summary_ms(),
            errors: counts.errors,
            first_error: counts.first_error,
            lost_leases: counts.lost_leases.len(),
            cores: cores(used.total.cpu_us),
            loader_cores: cores(process::own_cpu_us()? - own_us),
            messages: messages.map(|(now, then)| now.saturating_sub(then)),
            waits: used.threads.values().map(|thread| thread.waits).sum(),
            threads: used.threads.into_iter().map(|(name, it)| (name, cores(it.cpu_us))).collect(),
            memory_bytes: process::resident_bytes(&pids)?.iter().sum(),
            peak_bytes: process::peak_bytes(&pids)?,
            written_bytes_per_second: rate(process::written_bytes(&dir), written),
            dirtied_bytes_per_second: rate(process::dirtied_bytes(&pids), dirtied),
            disk_bytes: self.clusters.iter().map(|it| process::disk_bytes(it.dir())).sum(),
            memory: Some(Memory::of(servers)?),
        })
    }

    /// etcd does not count the messages between its members.
    async fn peer_messages(&self) -> Result<Option<u64>> {
        if self.name.starts_with("etcd") {
            return Ok(None);
        }
        self.clusters[0].peer_messages().await
    }

    /// Kills and restarts all nodes. The tenants do not wait until the nodes are ready.
    pub(super) async fn restart(&mut self, duration: Duration) -> Result<Restart> {
        let tenants: Vec<_> = self.sessions.drain(..).map(|it| Arc::clone(&it.tenant)).collect();
        self.clusters.iter_mut().try_for_each(Running::crash)?;
        let began = Instant::now();
        let sessions = try_join_all(tenants.into_iter().map(|it| it.connect(false))).await;
        self.check_alive()?;
        self.sessions = sessions?.into_iter().map(Arc::new).collect();
        let (took, connecting) = (began.elapsed(), self.tally.take());
        let working = self.work(SETTLING.min(duration)).await?;
        Ok(Restart { took, connecting, working, peak_bytes: process::peak_bytes(&self.pids())? })
    }

    /// Lets all tenants work, and then checks their watches and leases.
    async fn work(&mut self, duration: Duration) -> Result<Counts> {
        let end = Instant::now() + duration;
        let sessions = self.sessions.iter().cloned();
        let tasks = sessions.map(|session| tokio::spawn(async move { session.work(end).await }));
        join_all(tasks).await.into_iter().collect::<Result<(), _>>()?;
        sleep_until(end).await;
        self.check_alive()?;
        self.tally.await_events(1).await;
        try_join_all(self.sessions.iter().map(|session| session.check_lease())).await?;
        Ok(self.tally.take())
    }

    fn check_alive(&mut self) -> Result<()> {
        self.clusters.iter_mut().try_for_each(|running| running.cluster.check_alive())
    }
}

/// What the tenants observed after a restart of all nodes.
#[derive(Default)]
pub(super) struct Restart {
    took: Duration,
    connecting: Counts,
    working: Counts,
    peak_bytes: u64,
}

impl Restart {
    pub(super) fn check(&self, limit_bytes: u64) -> Result<()> {
        let (Counts { lost_leases, .. }, peak) = (&self.working, self.peak_bytes);
        ensure!(lost_leases.is_empty(), "these tenants have lost their leases: {lost_leases:?}");
        ensure!(peak <= limit_bytes, "a node had {peak} bytes, and its limit is {limit_bytes}");
        ensure!(self.working.errors == 0, "calls or watches failed after all tenants were back");
        Ok(())
    }
}

impl fmt::Display for Restart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { took, connecting, working, peak_bytes } = self;
        let [early, late] = [connecting, working].map(|it| it.first_renewals.summary_ms()[2]);
        write!(
            f,
            "after the restart, all had renewed their leases in {:.1} s, and listed and watched in \
             {took:.1?}; {} repeated calls; then p99 {:.0} ms and {} errors; {} lost leases; peak \
             of a node {} MB",
            early.max(late) / 1e3,
            connecting.errors,
            working.updates.summary_ms()[1],
            working.errors,
            working.lost_leases.len(),
            peak_bytes / 1_000_000
        )?;
        let mut errors = connecting.first_error.iter().chain(&working.first_error);
        errors.try_for_each(|error| write!(f, "\n  {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_fails_with_a_lost_lease_an_error_or_too_much_memory() {
        let mut restart = Restart { peak_bytes: 100, ..Restart::default() };
        assert!(restart.check(100).is_ok() && restart.check(99).is_err());
        restart.working.errors = 1;
        assert!(restart.check(100).is_err());
        restart.working.lost_leases.insert(7);
        assert!(restart.check(100).unwrap_err().to_string().ends_with("{7}"));
    }
}
