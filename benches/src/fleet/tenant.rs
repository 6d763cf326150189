//! Fills a tenant's store, and connects the tenant as a Kubernetes API server connects: it lists
//! every prefix, watches it from the revision of the list, and keeps a lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    AuthenticateResponse, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use futures::future::try_join_all;
use tokio::sync::watch::{Receiver, Sender};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Options;
use super::objects::{self, Kind, PREFIXES};
use super::requests::{self, FILL_OPS};
use super::tally::Tally;
use crate::connection::{Answer, Call, Connection, Conversation, Framed};
use crate::subject::{Dialer, NODES};
use crate::users;
use crate::workload::random_of;

const LEASE: i64 = 1;
const LEASE_SECONDS: u64 = 15;
/// etcd's clients renew a lease after a third of its time.
const RENEWAL_PAUSE: Duration = Duration::from_secs(LEASE_SECONDS / 3);
/// Until an answer arrives, etcd's client for Go sends the renewal again after each such pause.
const RESEND_PAUSE: Duration = Duration::from_millis(500);
/// The pause before a tenant repeats a failed step.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After this time, a tenant gives up a step of connecting, and the run fails.
const CONNECT_LIMIT: Duration = Duration::from_secs(180);

pub(super) struct Tenant {
    pub(super) number: usize,
    pub(super) options: Options,
    pub(super) dialer: Dialer,
    /// `None` if the tenant has a cluster of its own.
    pub(super) store: Option<String>,
    pub(super) tally: Tally,
    /// The highest revision that the tenant has seen.
    pub(super) revision: AtomicI64,
    /// The revision of the last compaction.
    pub(super) compacted: AtomicI64,
}

/// A connected tenant. Dropping this value ends the watches and the renewals.
pub(super) struct Session {
    pub(super) tenant: Arc<Tenant>,
    pub(super) connections: Vec<Connection>,
    _tasks: JoinSet<()>,
}

impl Tenant {
    pub(super) async fn fill(&self) -> Result<()> {
        let (kind, objects) = (self.options.kind, self.options.objects());
        let (mut connection, mut random) = (self.dial(0).await?, random_of(self.number as u64));
        for first in (0..objects).step_by(FILL_OPS as usize) {
            let batch = first..objects.min(first + FILL_OPS);
            let success = batch.map(|object| kind.put(object, &mut random)).collect();
            let txn = Framed::new(&TxnRequest { success, ..TxnRequest::default() });
            let write = || async { anyhow::Ok(connection.clone().call(Call::Txn, &txn).await?) };
            self.insist("filling", write).await?;
        }
        if self.options.passwords {
            users::require(&mut connection, &["root"]).await?;
        }
        Ok(())
    }

    /// Returns when all watches run. Only the `first` session grants the lease.
    pub(super) async fn connect(self: Arc<Self>, first: bool) -> Result<Session> {
        let began = Instant::now();
        let (count, streams) = match self.options.kind {
            Kind::Small => (NODES, 1),
            Kind::Real => (PREFIXES as usize, PREFIXES as usize),
        };
        // As etcd's clients do, the tenant renews its lease as soon as one member is reachable.
        // The other handshakes go on meanwhile, because a node closes a connection that stalls.
        let mut dials = JoinSet::new();
        for index in 0..count {
            let tenant = Arc::clone(&self);
            dials.spawn(async move { tenant.dial(index).await });
        }
        let mut connections = vec![dials.join_next().await.context("no connection")???];
        let mut token = None;
        if self.options.passwords {
            let login = || async {
                connections[0].clone().call(Call::Authenticate, &users::login()).await?.decode()
            };
            let answer: AuthenticateResponse = self.insist("login", login).await?;
            token = Some(answer.token);
        }
        let sign = |it: &mut Connection| token.iter().try_for_each(|token| it.set_token(token));
        sign(&mut connections[0])?;
        if first {
            self.insist("grant", || grant(connections[0].clone())).await?;
        }
        let (mut tasks, known) = (JoinSet::new(), Sender::new(connections.clone()));
        tasks.spawn(Arc::clone(&self).keep_lease(known.subscribe(), began));
        while let Some(mut connection) = dials.join_next().await.transpose()?.transpose()? {
            sign(&mut connection)?;
            connections.push(connection);
            known.send_replace(connections.clone());
        }
        let tenant = &*self;
        let lists = (0..PREFIXES).zip(connections.iter().cycle()).map(|(prefix, connection)| {
            tenant.insist("list", move || tenant.list(connection.clone(), prefix))
        });
        let lists = try_join_all(lists).await?;
        let (listed, objects) = (lists.iter().map(|it| it.1).sum::<u64>(), self.options.objects());
        ensure!(listed == objects, "tenant {} lists {listed} of {objects} objects", self.number);
        let starts: Vec<_> = (0..PREFIXES).zip(lists.iter().map(|list| list.0 + 1)).collect();
        let watches =
            starts.chunks(starts.len() / streams).zip(&connections).map(|(starts, connection)| {
                tenant.insist("watch", move || watch(connection.clone(), starts))
            });
        for stream in try_join_all(watches).await? {
            let tally = self.tally.clone();
            tasks.spawn(async move {
                tally.check("watch", follow(stream, &tally, drop).await);
            });
        }
        Ok(Session { tenant: self, connections, _tasks: tasks })
    }

    /// Reads a prefix in pages. Returns the revision and the number of objects.
    pub(super) async fn list(&self, mut connection: Connection, prefix: u64) -> Result<(i64, u64)> {
        let began = Instant::now();
        let (revision, count) = requests::list_pages(&mut connection, prefix).await?;
        self.revision.fetch_max(revision, Relaxed);
        self.tally.counts().lists.add(began.elapsed());
        Ok((revision, count))
    }

    /// Tenants begin at different members.
    async fn dial(&self, index: usize) -> Result<Connection> {
        let dial = || self.dialer.connect_to(self.number + index);
        // A restarting node refuses connections, so these failures do not count.
        let connection = repeat("connecting", dial, &Tally::default()).await?;
        self.store.as_ref().map_or(Ok(connection.clone()), |store| connection.in_store(store))
    }

    async fn insist<T, F>(&self, what: &str, step: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        repeat(what, step, &self.tally).await
    }

    /// After a failure, the renewals go to the next member.
    async fn keep_lease(self: Arc<Self>, connections: Receiver<Vec<Connection>>, began: Instant) {
        let mut began = Some(began);
        for turn in 0_usize.. {
            let all = connections.borrow().clone();
            let mut connection = all[turn % all.len()].clone();
            self.tally.check("renewal", self.renew_often(&mut connection, &mut began).await);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn renew_often(&self, at: &mut Connection, began: &mut Option<Instant>) -> Result<()> {
        let mut stream = at.converse(Call::LeaseKeepAlive).await?;
        let mut pause = Duration::ZERO;
        loop {
            let Ok(answer) = timeout(pause, stream.receive()).await else {
                stream.send(&renewal())?;
                pause = RESEND_PAUSE;
                continue;
            };
            self.note_renewal(&answer?)?;
            if let Some(began) = began.take() {
                self.tally.counts().first_renewals.add(began.elapsed());
            }
            pause = RENEWAL_PAUSE;
        }
    }

    fn note_renewal(&self, answer: &Answer) -> Result<()> {
        if answer.decode::<LeaseKeepAliveResponse>()?.ttl <= 0 {
            self.tally.counts().lost_leases.insert(self.number);
        }
        Ok(())
    }
}

impl Session {
    /// Renews the lease now, so that the tally shows whether the lease is lost.
    pub(super) async fn check_lease(&self) -> Result<()> {
        let renew = || async {
            let mut stream = self.connections[0].clone().converse(Call::LeaseKeepAlive).await?;
            self.tenant.note_renewal(&stream.ask(&renewal()).await?)
        };
        self.tenant.insist("renewal", renew).await
    }
}

pub(super) fn renewal() -> Framed {
    Framed::new(&LeaseKeepAliveRequest { id: LEASE })
}

/// Repeats a step until it succeeds, and counts its failures.
async fn repeat<T, F>(what: &str, step: impl Fn() -> F, tally: &Tally) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut last = "no answer".to_owned();
    let attempts = async {
        loop {
            let result = step().await.inspect_err(|error| last = format!("{error:#}"));
            match tally.check(what, result) {
                Some(value) => return value,
                None => sleep(RETRY_PAUSE).await,
            }
        }
    };
    let result = timeout(CONNECT_LIMIT, attempts).await;
    result.with_context(|| format!("{what}: {last}"))
}

/// Grants the lease, and attaches a key to it.
pub(super) async fn grant(mut connection: Connection) -> Result<()> {
    let grant = LeaseGrantRequest { ttl: LEASE_SECONDS as i64, id: LEASE };
    // An earlier attempt may have granted the lease. The put shows whether the lease exists.
    let granted = connection.call(Call::LeaseGrant, &Framed::new(&grant)).await;
    let put = PutRequest { key: "/leased".into(), lease: LEASE, ..PutRequest::default() };
    let attached = connection.call(Call::Put, &Framed::new(&put)).await;
    attached.map_err(|error| granted.err().unwrap_or(error))?;
    Ok(())
}

/// Opens one stream, with a watch for each pair of a prefix and a revision.
pub(super) async fn watch(
    mut connection: Connection,
    starts: &[(u64, i64)],
) -> Result<Conversation> {
    let mut stream = connection.converse(Call::Watch).await?;
    for &(prefix, start_revision) in starts {
        let [key, range_end] = objects::bounds(prefix);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let answer: WatchResponse = stream.ask(&Framed::new(&request)).await?.decode()?;
        ensure!(answer.created && !answer.canceled, "not created: {}", answer.cancel_reason);
    }
    Ok(stream)
}

/// Counts events until the stream fails. `seen` gets the revision of each event.
pub(super) async fn follow(
    mut stream: Conversation,
    tally: &Tally,
    mut seen: impl FnMut(i64),
) -> Result<()> {
    loop {
        let answer: WatchResponse = stream.receive().await?.decode()?;
        ensure!(!answer.canceled, "cancelled: {}", answer.cancel_reason);
        for event in answer.events {
            let kv = event.kv.context("an event has no key")?;
            seen(kv.mod_revision);
            let age = objects::age(&kv.value);
            tally.counts().events.add(age.context("an event has a value that nobody wrote")?);
        }
    }
}
