//! `conclave store create --from` and `conclave store promote`: keep a store equal to a running
//! source, with the same revisions, leases and users, and then open the store. Until then, the
//! store is a *standby*.
//!
//! The store's replicas [enforce the rules](conclave_kv::following) and keep the position. So the
//! commands keep no state, can be killed at any time, and can run side by side. They change no data
//! of the source.

mod compare;
mod feed;
mod promote;
mod quiet;
mod snapshot;
mod store;
mod timeline;
mod users;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::process::ExitCode;

use bytes::Bytes;
use conclave_admin::{
    Failure,
    arguments::{Arguments, UsageError},
    connection::Connection,
    output::{Format, notice},
};
use conclave_api::conclave::v1::ListRequest;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_client::{Client, LeaseId, Revision};
use conclave_config::{flags::items, layout::quoted, secrets::without_logins};
use conclave_kv::following::{Batch, Source};
use conclave_platform::task::Runtime;
use prost::Message as _;
use tokio::time::{Duration, Instant, sleep};

pub use self::promote::PROMOTE;
use self::store::Store;
pub use self::timeline::NEW_TIMELINE;
use self::users::{HAS_AUTH_STATUS, UserChecks};
use super::events::Events;
use super::progress::Progress;
use super::stop::{SOURCE, Stop};
use super::{PAUSE, SOURCE_FLAGS, reach};

/// Maximum pause between attempts. The pause grows, because an attempt can download a snapshot.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Maximum wait for the import that another command has begun.
const IMPORT_WAIT: Duration = Duration::from_secs(300);

/// Creates a store from a snapshot and an encoded [`Source`].
type Create<'a> = dyn Fn(File, Bytes) -> Result<(), Failure> + 'a;

/// A store and its source.
struct Standby {
    store: Store,
    source: Client,
    description: Source,
    progress: Progress,
    /// The leases whose time to live this command has sent to the store.
    leases: RefCell<BTreeSet<LeaseId>>,
    /// Whether the store lacks something that no watch can deliver.
    needs_copy: Cell<bool>,
    users: UserChecks,
}

/// Runs `conclave store create --from` until the store is promoted. Calls `create` unless the store
/// exists already.
pub fn create_store(arguments: &Arguments, create: &Create<'_>) -> Result<ExitCode, Failure> {
    let runtime = runtime()?;
    let (standby, existed) = runtime.block_on(async {
        let name = &arguments.operands()[0];
        conclave_catalog::check_name(name)?;
        let exists = exists(arguments, Duration::ZERO).await?;
        let store = Store::at(&Connection::of(arguments)?, name).await?;
        if exists && store.refresh().await?.is_none() {
            let why = format!("the store {name:?} exists and follows nothing: choose another name");
            return Err(Failure::from(why));
        }
        let flags = remembered_flags(&store, arguments);
        Ok((Standby::connect(store, arguments, flags).await?, exists))
    })?;
    let mut spooled = None;
    if !existed {
        let (events, file) = runtime.block_on(standby.watch_and_download())?;
        standby.progress.show("copying: creating the store from the snapshot")?;
        if let Err(error) = create(file, standby.record().encode_to_vec().into()) {
            // The cluster completes the creation that a killed command has begun.
            let is_created = runtime.block_on(async {
                exists(arguments, IMPORT_WAIT).await.unwrap_or(false)
                    && standby.follows().await.unwrap_or(false)
            });
            if !is_created {
                return Err(error);
            }
        } else {
            spooled = Some(events);
        }
    }
    if spooled.is_none() {
        notice("the store exists: it keeps its settings");
    }
    runtime.block_on(standby.run(arguments, spooled)).map(|()| ExitCode::SUCCESS)
}

/// The flags that a standby has kept, if the command line has only an address of the same source.
/// `--from-store` stays in any case. Otherwise, `default` would pass for a new timeline.
fn remembered_flags(store: &Store, arguments: &Arguments) -> BTreeMap<String, String> {
    let mut flags = store.source().unwrap_or_default().flags;
    let known = flags.get("from").map_or("", String::as_str);
    let mut given = items(arguments.text("from").unwrap_or_default());
    let is_same = given.any(|address| items(known).any(|other| other == address));
    let has_more = SOURCE_FLAGS.iter().any(|flag| {
        !["from", "from-password"].contains(&flag.name) && arguments.text(flag.name).is_some()
    });
    if !is_same || has_more {
        flags.retain(|name, _| name == "from-store");
    }
    flags
}

/// Whether the store is active. Waits up to `patience` while the cluster imports its snapshot.
async fn exists(arguments: &Arguments, patience: Duration) -> Result<bool, Failure> {
    let (client, began) = (conclave_admin::store::client(arguments).await?, Instant::now());
    let list = |channel, request| async move { StoresClient::new(channel).list(request).await };
    loop {
        let mut stores = client.ask(ListRequest {}, list).await?.stores;
        stores.retain(|store| store.name == arguments.operands()[0]);
        let is = |state: &str| stores.iter().any(|store| store.state == state);
        if is("active") || !is("incomplete") || began.elapsed() >= patience {
            return Ok(is("active"));
        }
        notice("waiting: the cluster still imports an earlier snapshot for this store");
        sleep(5 * PAUSE).await;
    }
}

/// Creates a runtime that reads the watch even while the main thread reads or sends a snapshot.
fn runtime() -> std::io::Result<Runtime> {
    Runtime::with_threads(1)
}

fn source_id(cluster_id: u64, flags: &BTreeMap<String, String>) -> String {
    match flags.get("from-store").filter(|name| *name != conclave_catalog::DEFAULT_NAME) {
        Some(name) => format!("{cluster_id:x}/{name}"),
        None => format!("{cluster_id:x}"),
    }
}

impl Standby {
    /// Connects to the source. The command line overrides the stored `flags`.
    async fn connect(
        store: Store,
        arguments: &Arguments,
        mut flags: BTreeMap<String, String>,
    ) -> Result<Self, Failure> {
        flags.retain(|name, _| SOURCE_FLAGS.iter().any(|flag| flag.name == name));
        for flag in SOURCE_FLAGS {
            let Some(value) = arguments.text(flag.name) else { continue };
            let value = match flag.name {
                "from-cacert" | "from-cert" | "from-key" if !value.is_empty() => {
                    std::path::absolute(value)?.display().to_string()
                }
                "from" => without_logins(value),
                _ => value.to_owned(),
            };
            flags.insert(flag.name.to_owned(), value);
        }
        let text = |flag: &str| flags.get(flag).map(String::as_str);
        let connection = Connection::read(text("from").unwrap_or_default(), text, "from-")?;
        if connection.endpoints().is_empty() {
            return Err(
                UsageError::Contradiction("--from needs the client URLs of the source").into()
            );
        }
        let (source, cluster_id) = reach(&connection, SOURCE, "--from").await?;
        let mut description = Source::default();
        description.id = source_id(cluster_id, &flags);
        if flags.remove("from-password").is_none()
            && let Some(user) = flags.get_mut("from-user")
        {
            user.truncate(user.find(':').unwrap_or(user.len()));
        }
        description.flags = flags;
        let progress = Progress::new(Format::of(arguments)?);
        let (leases, needs_copy, users) = Default::default();
        Ok(Self { store, source, description, progress, leases, needs_copy, users })
    }

    /// Follows the source until the store is promoted. There is no limit on the attempts, because a
    /// standby must outlast an outage of either cluster.
    async fn run(
        &self,
        arguments: &Arguments,
        mut spooled: Option<(Revision, Events)>,
    ) -> Result<(), Failure> {
        let mut is_verified = spooled.is_some();
        let mut pause = PAUSE;
        loop {
            let began = Instant::now();
            let stop = match self.follows().await {
                Ok(true) => match self.prepare(spooled.take(), is_verified).await {
                    Ok(events) => {
                        is_verified = true;
                        self.feed(events, true).await
                    }
                    Err(stop) => stop,
                },
                Ok(false) => break,
                Err(stop) => stop,
            };
            match stop {
                _ if matches!(self.follows().await, Ok(false)) => break,
                Stop::Again(why) => self.progress.failed(&why),
                // The operator has accepted the past that the source has now, but no later one.
                Stop::Diverged(proof) if !is_verified && arguments.is_on(NEW_TIMELINE.name) => {
                    notice(&format!("the source has another past ({proof}): copying it again"));
                    (spooled, is_verified) = (Some(self.accept_timeline(arguments).await?), true);
                }
                Stop::Diverged(_) => {
                    self.record_divergence().await;
                    return Err(self.with_remedy(stop));
                }
                Stop::Final(_) => return Err(stop.into()),
            }
            pause =
                if began.elapsed() > 4 * PAUSE_MAX { PAUSE } else { PAUSE_MAX.min(pause * 3 / 2) };
            sleep(pause).await;
        }
        Ok(self.progress.promoted(&self.store.name, self.store.revision())?)
    }

    /// Makes sure that a watch can deliver all that the store lacks, and returns this watch.
    /// `is_verified` says whether this command has found the store equal to its source before.
    async fn prepare(
        &self,
        mut spooled: Option<(Revision, Events)>,
        mut is_verified: bool,
    ) -> Result<Events, Stop> {
        if spooled.is_none() {
            let newest = self.source_revision().await?;
            // Only a snapshot shows whether the users of etcd 3.4 have changed.
            if self.needs_copy.get()
                || self.has_gap().await?
                || !self.has_same_users(is_verified).await?.unwrap_or(is_verified)
            {
                let events = Events::until_broken(&self.source, newest).await?;
                let is_compared = self.check_past(!is_verified).await?;
                self.progress.copying();
                let file = self.download().await?;
                events.link.check()?;
                self.copy_again(file, is_compared).await?;
                self.needs_copy.set(false);
                (spooled, is_verified) = (Some((newest, events)), true);
            }
        }
        // The snapshot of a lagging member can be older than the start of the watch.
        if let Some((_, events)) = spooled.filter(|(after, _)| *after <= self.store.revision()) {
            return Ok(events);
        }
        let events = Events::until_broken(&self.source, self.store.revision()).await?;
        match self.check_past(!is_verified).await? {
            true => Ok(events),
            false => Err(Stop::Again("the source has just compacted its history".to_owned())),
        }
    }

    /// Whether the store still follows. Fails if it follows another source.
    async fn follows(&self) -> Result<bool, Stop> {
        let Some(Source { id, flags, .. }) = self.store.refresh().await? else { return Ok(false) };
        if id != self.description.id {
            return Err(Stop::Diverged(format!(
                "the store follows the cluster {id} at {:?}, but this source is {}",
                flags.get("from").map_or("", String::as_str),
                self.description.id
            )));
        }
        self.users.is_supported.update(|known| known || flags.contains_key(HAS_AUTH_STATUS));
        Ok(true)
    }

    /// The command that follows this source. It has no password.
    fn command(&self) -> String {
        let flags = self.description.flags.iter();
        let flags = flags.map(|(name, value)| format!(" --{name}={}", quoted(value)));
        format!("conclave store create {}{}", self.store.name, String::from_iter(flags))
    }

    fn with_remedy(&self, stop: Stop) -> Failure {
        let Stop::Diverged(_) = stop else { return stop.into() };
        let followed = self.store.source().unwrap_or_default().flags;
        if let Some(name) = followed.get("from-store")
            && self.description.flags.get("from-store") != Some(name)
        {
            return format!(
                "{stop}: repeat this with --from-store={}; only to replace the data with that of \
                 the other store, add --accept-new-timeline",
                quoted(name)
            )
            .into();
        }
        format!(
            "{stop}: check --from and --from-store; if the source was restored, copy it again with \
             `{} --accept-new-timeline`, or open the store with `conclave store promote {} \
             --force`",
            self.command(),
            self.store.name
        )
        .into()
    }

    /// What the store keeps about its source.
    fn record(&self) -> Source {
        let mut source = self.description.clone();
        if self.users.is_supported.get() {
            source.flags.insert(HAS_AUTH_STATUS.to_owned(), String::new());
        }
        source
    }

    /// An empty batch that continues the store.
    fn batch(&self) -> Batch {
        let mut batch = Batch::default();
        (batch.source, batch.after) = (Some(self.record()), self.store.revision().0);
        batch
    }
}
