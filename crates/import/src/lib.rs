#![doc = include_str!("../README.md")]
//!
//! `conclave import`: copies the data of a running etcd or Conclave cluster (the source) to a
//! running Conclave cluster (the target). Then it applies the source's changes until the clients
//! have moved to the target.
//!
//! 1. *Copy.* The import reads the source's keys in order, in pages, and corrects the target where
//!    it differs. Meanwhile, if the source changes a key that is already copied, the import applies
//!    the change. So a long copy succeeds even if the source compacts its history in the meantime
//!    (`copy`).
//! 2. *Follow.* The import applies each later transaction as a whole (`follow`). If the target has
//!    fallen behind, one transaction of the target can contain several transactions of the source.
//! 3. *Position.* Each transaction at the target also writes a position record. The record contains
//!    the last revision of the source that the target has applied. If the import is interrupted,
//!    the next import continues after this revision (`target`, `start`). At its end, the import
//!    removes the record.
//! 4. *Twins.* A twin is a target that was restored from a snapshot of the source. So the twin has
//!    the same revisions as the source. To keep these revisions equal, the import writes no record
//!    to a twin, and applies each transaction separately (`start`).
//! 5. *Leases.* The import renews the target's leases as long as the source has them (`leases`).
//!
//! Until the import has ended, no other client may write to the target. The target can also change
//! without a write by a client, for example because a lease expires. The import then compares all
//! keys again.
//!
//! After a failed attempt, the import makes another one. Each attempt begins like a new process: it
//! reads the position from the target.
//!
//! The commands that fill a new store with the source's own revisions use the same parts
//! (`standby`).

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod changes;
mod copy;
mod events;
mod follow;
mod leases;
mod pages;
mod progress;
mod spool;
mod standby;
mod start;
mod stop;
mod target;
mod wide;

use std::cell::Cell;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::{Connection, SOURCE_FLAGS, block_on},
    output::Format,
};
use conclave_api::etcdserverpb::MemberListRequest;
use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_client::{Client, Get, Revision};
use conclave_config::flags::parse_duration;
use conclave_platform::process::Signals;
use futures::future::{FutureExt as _, LocalBoxFuture, Shared};
use tokio::time::sleep;

use self::leases::Leases;
use self::progress::Progress;
pub use self::standby::{NEW_TIMELINE, PROMOTE, create_store};
use self::start::Start;
use self::stop::{SOURCE, Stop, TARGET};
use self::target::Target;

#[doc(hidden)]
pub const COMMAND: Command = Command {
    name: "import",
    operands: &[],
    summary: "Copy all keys and leases of a running etcd or Conclave (--from) to a running \
              Conclave (--endpoints). Users and roles are not copied: for them, use `conclave \
              store create NAME --from=ENDPOINTS`.",
    connects: true,
    flags: &[
        Flag::switch(
            "follow",
            "Then apply all changes of the source, until Ctrl-C. Stop the clients of the source \
             first, and wait for lag 0.",
        ),
        Flag::new(
            "until-idle",
            "DURATION",
            "With --follow: end when the source has not changed for this time, for example 30s.",
        ),
        Flag::new("prefix", "PREFIX", "Copy only keys with this prefix."),
        Flag::switch(
            "overwrite",
            "Accept a target with other data. Its keys (with --prefix: those with the prefix) \
             that the source does not have are deleted.",
        ),
        Flag::switch(
            "new-revisions",
            "Accept that a target that was restored from a snapshot of the source gets other, \
             lower revisions. Not for Kubernetes.",
        ),
    ],
    run: Run::Plain(run),
};

/// The timeout of a request. The timeout is long enough even if the cluster must elect a new leader
/// and then answers slowly.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for a small answer, such as the newest revision.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of failed attempts in a row. Each attempt lasts up to [`REQUEST_TIMEOUT`] if a
/// cluster does not answer.
const ATTEMPTS_MAX: u32 = 60;
/// Pause after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum time to apply all changes after the user has asked the import to end.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// Completes when the user asks the command to end. After that, each clone of this future completes
/// immediately.
type Interrupt = Shared<LocalBoxFuture<'static, ()>>;

struct Options {
    follows: bool,
    idle: Option<Duration>,
    prefix: String,
    overwrites: bool,
    accepts_new_revisions: bool,
    /// Whether `--from-store` and `--store` name two different stores.
    has_two_stores: bool,
    format: Format,
}

impl Options {
    fn of(arguments: &Arguments) -> Result<Self, UsageError> {
        let options = Self {
            follows: arguments.is_on("follow"),
            idle: duration(arguments, "until-idle")?,
            prefix: arguments.text("prefix").unwrap_or_default().to_owned(),
            overwrites: arguments.is_on("overwrite"),
            accepts_new_revisions: arguments.is_on("new-revisions"),
            has_two_stores: (arguments.text("from-store").zip(arguments.text("store")))
                .is_some_and(|(from, to)| !from.eq_ignore_ascii_case(to)),
            format: Format::of(arguments)?,
        };
        if options.idle.is_some() && !options.follows {
            return Err(UsageError::Contradiction("--until-idle needs --follow"));
        }
        Ok(options)
    }
}

struct Import {
    options: Options,
    source: Client,
    target: Target,
    leases: Leases,
    progress: Progress,
    interrupt: Interrupt,
    /// Whether a compaction at the source has removed changes that the target still needs.
    has_gap: Cell<bool>,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let options = Options::of(arguments)?;
    let from = arguments.text("from").filter(|from| !from.is_empty());
    let from = from.ok_or(UsageError::Contradiction(
        "--from is missing: it names the client URLs of the cluster to copy",
    ))?;
    let source = Connection::to(from, arguments, "from-")?;
    let target = Connection::of(arguments)?;
    block_on(async {
        let import = Import::begin(options, &source, &target).await?;
        conclave_admin::protection::check_import(arguments).await?;
        let too_late = import.interrupt.clone().then(|()| sleep(END_TIMEOUT));
        tokio::select! {
            ended = import.run() => ended,
            () = too_late => Err(import.progress.incomplete().into()),
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

fn interrupt() -> io::Result<Interrupt> {
    let mut signals = Signals::new()?;
    let received = async move { _ = signals.next().await };
    Ok(received.boxed_local().shared())
}

impl Import {
    /// Connects to both clusters.
    ///
    /// # Errors
    /// Fails if one of the clusters does not answer, or if source and target are the same cluster.
    async fn begin(
        options: Options,
        source: &Connection,
        target: &Connection,
    ) -> Result<Self, Failure> {
        let (source, source_id) = reach(source, SOURCE, "--from").await?;
        let (target, target_id) = reach(target, TARGET, "--endpoints").await?;
        if source_id == target_id && !options.has_two_stores {
            return Err("--from and --endpoints name the same cluster: to copy between two of \
                        its stores, give both --from-store and --store"
                .into());
        }
        Ok(Self {
            // Without a prefix, the import owns all leases at the target. If the import copies only
            // a prefix, other clients can have their own leases at the target.
            leases: Leases::new(source.clone(), target.clone(), options.prefix.is_empty()),
            target: Target::new(target, source_id, &options.prefix),
            progress: Progress::new(options.format),
            interrupt: interrupt()?,
            has_gap: Cell::new(false),
            source,
            options,
        })
    }

    /// Makes attempts until one succeeds, or until the import must give up.
    async fn run(&self) -> Result<(), Failure> {
        loop {
            let followed = tokio::select! {
                followed = self.attempt() => followed,
                stop = self.leases.keep() => Err(stop),
                stop = self.report() => Err(stop),
            };
            // Do not interrupt `end`. It removes the position record, which a new attempt would
            // need to resume the import.
            let ended = match followed {
                Ok(position) => self.end(position).await,
                Err(stop) => Err(stop),
            };
            match ended {
                Ok(()) => return Ok(()),
                Err(Stop::Again(why)) if self.progress.failures() < ATTEMPTS_MAX => {
                    self.progress.failed(&why);
                    sleep(PAUSE).await;
                }
                Err(stop) => return Err(stop.into()),
            }
        }
    }

    /// Resumes the import at the position that is recorded in the target, and continues until the
    /// import is complete.
    async fn attempt(&self) -> Result<Revision, Stop> {
        let following = match self.start().await? {
            Start::Copy => self.unless_interrupted(self.copy()).await?,
            Start::Follow(position) => self.follow_from(position).await?,
        };
        let position = self.follow(following).await?;
        self.leases.compare(Some(position)).await?;
        Ok(position)
    }

    /// Ends the import. After that, the clients must renew their leases themselves. This function
    /// renews each lease once more, so that the clients have the full TTL for their first renewal.
    async fn end(&self, position: Revision) -> Result<(), Stop> {
        self.leases.renew_all().await?;
        self.target.finish().await?;
        self.progress.complete(position, self.target.revision(), self.options.follows)
    }

    /// Waits for `work`. If the user interrupts the command, returns an error instead.
    async fn unless_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, Stop>>,
    ) -> Result<T, Stop> {
        tokio::select! {
            done = work => done,
            () = self.interrupt.clone() => Err(Stop::Final(self.progress.incomplete())),
        }
    }

    /// The newest revision of the source.
    async fn source_revision(&self) -> Result<Revision, Stop> {
        newest_revision(&self.source).await
    }
}

/// The value of a flag that is a duration.
fn duration(arguments: &Arguments, flag: &'static str) -> Result<Option<Duration>, UsageError> {
    let parse = |text: &str| {
        parse_duration(text).ok_or_else(|| UsageError::InvalidValue {
            flag,
            value: text.to_owned(),
            expected: "expected a duration such as 30s".to_owned(),
        })
    };
    arguments.text(flag).map(parse).transpose()
}

async fn newest_revision(source: &Client) -> Result<Revision, Stop> {
    // This key does not exist, but every answer contains the newest revision.
    let found = source.with_timeout(ANSWER_TIMEOUT).read(Get::new("\0").keys_only()).await;
    Ok(found.map_err(|error| Stop::of(SOURCE, &error))?.revision)
}

/// Connects to a cluster, and asks for its id. A failure probably means a wrong address, so the
/// error names `flag`, which sets the address.
async fn reach(cluster: &Connection, name: &str, flag: &str) -> Result<(Client, u64), Failure> {
    let client = cluster.client_of(cluster.endpoints().to_vec(), REQUEST_TIMEOUT).await?;
    let request = MemberListRequest { linearizable: false };
    let list = |way, request| async move { ClusterClient::new(way).member_list(request).await };
    let error = match client.with_timeout(ANSWER_TIMEOUT).ask(request, list).await {
        Ok(list) => return Ok((client, list.header.unwrap_or_default().cluster_id)),
        Err(error) => error,
    };
    let advice = |why| format!("{why}: check {flag}, and whether it needs https");
    Err(match Stop::of(name, &error) {
        Stop::Again(why) => cluster.refusal().await.unwrap_or_else(|| advice(why)).into(),
        stop => stop.to_string().into(),
    })
}
