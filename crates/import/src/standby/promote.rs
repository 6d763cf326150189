//! `conclave store promote`: opens a store that follows.

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::{Connection, block_on},
    output::{Format, notice},
};
use conclave_client::Revision;
use conclave_kv::following::{Batch, Source};
use tokio::time::{Instant, sleep};

use super::quiet::{Observer, SHORT_TTL};
use super::{Standby, Store};
use crate::PAUSE;
use crate::duration;
use crate::events::Events;
use crate::progress::INTERVAL;
use crate::progress::Progress;
use crate::stop::Stop;

#[doc(hidden)]
pub const PROMOTE: Command = Command {
    name: "store promote",
    operands: &["NAME"],
    summary: "Compare a store with the source that it follows, and open it for writes. The store \
              remembers the flags for its source, except the password.",
    connects: true,
    flags: &[
        Flag::new(
            "wait",
            "DURATION",
            "Compare first, and then wait this long for the clients of the source to stop. By \
             default, the command fails if a client is at work.",
        ),
        Flag::new("idle", "DURATION", "How long no client must have used the source. Default: 3s."),
        Flag::switch(
            "force",
            "The source is lost: open the store as it is, far above the source's revisions.",
        ),
    ],
    run: Run::Plain(run),
};

/// The default of `--idle`.
const IDLE: Duration = Duration::from_secs(3);
/// Pause between two looks at the source.
const LOOK: Duration = Duration::from_millis(250);
/// Maximum number of attempts. An attempt can fail because the source compacts meanwhile.
const ATTEMPTS_MAX: u32 = 3;
/// `--force` adds this number to the revision, so that no revision of the source occurs again.
const BUMP: i64 = 1_000_000_000;

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (wait, idle) = (duration(arguments, "wait")?, duration(arguments, "idle")?);
    let (forces, format) = (arguments.is_on("force"), Format::of(arguments)?);
    if forces && wait.or(idle).is_some() {
        return Err(UsageError::Contradiction("--force excludes --wait and --idle").into());
    }
    block_on(async {
        let name = &arguments.operands()[0];
        let store = Store::at(&Connection::of(arguments)?, name).await?;
        let open = || format!("the store {name:?} follows nothing: it is open for writes already");
        let source = store.refresh().await?.ok_or_else(open)?;
        if forces {
            force(&store, source).await?;
            return Ok(Progress::new(format).promoted(name, store.revision())?);
        }
        let standby = Standby::connect(store, arguments, source.flags).await;
        let standby = standby.map_err(|error| match error.is::<UsageError>() {
            true => error,
            false => format!("{error}; only if the source is lost, use --force").into(),
        })?;
        loop {
            if !standby.follows().await.map_err(|stop| standby.with_remedy(stop))? {
                return Err(open().into());
            }
            match standby.promote(wait, idle.unwrap_or(IDLE)).await {
                Err(Stop::Again(why)) if standby.progress.failures() + 1 < ATTEMPTS_MAX => {
                    standby.progress.failed(&why);
                    sleep(PAUSE).await;
                }
                outcome => return outcome.map_err(|stop| standby.with_remedy(stop)),
            }
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn force(store: &Store, source: Source) -> Result<(), Stop> {
    if store.position().is_partial {
        return Err(Stop::Final(
            "the store has only a part of a second copy of its source: restore a back-up instead"
                .to_owned(),
        ));
    }
    let mut batch = Batch::default();
    (batch.source, batch.after) = (Some(source), store.revision().0);
    batch.gap_end = batch.after.saturating_add(BUMP);
    open(store, batch).await
}

/// Sends the last batch.
async fn open(store: &Store, mut batch: Batch) -> Result<(), Stop> {
    batch.promotes = true;
    match store.apply(&batch).await {
        // The store refuses the repetition of a batch whose answer was lost.
        Err(stop) if store.refresh().await?.is_some() => Err(stop),
        _ => Ok(()),
    }
}

impl Standby {
    async fn promote(&self, wait: Option<Duration>, idle: Duration) -> Result<(), Stop> {
        // The source may have compacted the start of this watch. The check then explains more.
        let events = Events::until_broken(&self.source, self.store.revision()).await;
        if !self.check_past(false).await? {
            // Another attempt can succeed, because another command can have these changes.
            return Err(Stop::Again(
                self.outdated("the source has compacted changes that the store lacks"),
            ));
        }
        let events = events?;
        let mut observer = tokio::select! {
            stop = self.feed(events, false) => return Err(stop),
            checked = self.check(wait, idle) => checked?,
        };
        open(&self.store, self.batch()).await?;
        // The command cannot lock the source, so it reports a client that has won the race.
        match observer.activity().await {
            Ok(None) => {}
            Ok(Some(activity)) => {
                return Err(Stop::Final(format!(
                    "the store is open, but {activity}: the store lacks the changes after revision \
                     {}; stop this client, and copy the source into a new store",
                    self.store.revision()
                )));
            }
            Err(stop) => notice(&format!("the last look at the source has failed: {stop}")),
        }
        if let count @ 1.. = observer.uncertain() {
            notice(&format!(
                "the promotion did not wait for renewals of leases above {SHORT_TTL:?} ({count} of \
                 them): make sure that their owners have stopped"
            ));
        }
        self.progress.promoted(&self.store.name, self.store.revision())
    }

    /// Waits until the store equals an unused source.
    async fn check(&self, wait: Option<Duration>, idle: Duration) -> Result<Observer<'_>, Stop> {
        self.progress.show("comparing the store with its source")?;
        let mut observer = Observer::begin(&self.source).await?;
        let first = observer.revision;
        let compare = async {
            self.reach(first).await;
            self.compare().await
        };
        if let Some(wait) = wait {
            compare.await?;
            self.check_users().await?;
            observer = Observer::begin(&self.source).await?;
            self.progress.show("the store equals its source: stop the clients of the source")?;
            self.await_silence(&mut observer, wait, idle).await?;
        } else {
            tokio::try_join!(compare, self.await_silence(&mut observer, Duration::ZERO, idle))?;
        }
        self.check_users().await?;
        self.await_silence(&mut observer, Duration::ZERO, Duration::ZERO).await?;
        self.reach(observer.revision).await;
        let mut batch = self.batch();
        batch.leases = observer.ttls();
        let own = self.own_leases().await?.into_iter().map(|id| id.0);
        batch.ended_leases = own.filter(|id| !batch.leases.contains_key(id)).collect();
        self.store.apply(&batch).await?;
        Ok(observer)
    }

    /// Waits until no client has used the source for the time `idle`. Fails if a client is at work
    /// after the time `wait`.
    async fn await_silence(
        &self,
        observer: &mut Observer<'_>,
        wait: Duration,
        idle: Duration,
    ) -> Result<(), Stop> {
        let began = Instant::now();
        let (mut used, mut shown) = (began, began);
        loop {
            let looked = Instant::now();
            let why = match (observer.activity().await?, observer.awaited()) {
                (Some(activity), _) if began.elapsed() >= wait => {
                    return Err(Stop::Final(format!(
                        "{activity}: stop all clients of the source, and run the command again"
                    )));
                }
                (Some(activity), _) => {
                    used = Instant::now();
                    activity
                }
                (None, Some(lease)) => format!("the lease {lease} can still have an owner"),
                (None, None) if looked >= used + idle => return Ok(()),
                (None, None) => format!("the source must be idle for {idle:?}"),
            };
            if shown.elapsed() >= INTERVAL {
                self.progress.show(&format!("waiting: {why}"))?;
                shown = Instant::now();
            }
            sleep(LOOK).await;
        }
    }

    /// Waits until [`feed`](Self::feed) has brought the store to this revision.
    async fn reach(&self, revision: Revision) {
        while self.store.revision() < revision {
            sleep(LOOK / 25).await;
        }
    }

    async fn check_users(&self) -> Result<(), Stop> {
        match self.compare_users().await? {
            true => Ok(()),
            false => Err(Stop::Final(
                self.outdated("the users of the source have changed since the copy"),
            )),
        }
    }

    fn outdated(&self, why: &str) -> String {
        format!("{why}: run `{}` again, and wait for lag 0", self.command())
    }
}
