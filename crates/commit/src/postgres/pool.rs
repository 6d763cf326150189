//! Opens and reuses connections to one database, up to a maximum number. A *branch* is the
//! database's part of one transaction.

use std::{fmt, sync::Arc, time::Duration};

use conclave_twopc::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::JoinHandle,
    time::timeout,
};
use tokio_postgres::{Client, Config, Error, NoTls, SimpleQueryMessage};

use super::{
    PostgresError, SILENCE_MAX, column,
    standby::{Waits, drive},
};

/// Maximum time to wait for a free connection.
///
/// The limit breaks a deadlock that no database can detect. For example, one caller holds the last
/// connection to database A, and waits for a connection to database B. Another caller holds the
/// last connection to B, and waits for a connection to A.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A query that reads the settings, the session user and the role of a new connection. The query
/// returns SQL statements that can restore these values later.
///
/// - The generated SQL restores the settings first, because some settings need the rights of the
///   login user.
/// - The query reads the session user and the role separately, because `pg_settings` does not list
///   them.
/// - Custom settings are not restored, because `pg_settings` does not list them either.
const READ_SETTINGS: &str = "SELECT concat(string_agg(format('SELECT set_config(%L, %L, false); \
                             ', name, current_setting(name)), ''), format('SET SESSION \
                             AUTHORIZATION %I; SET ROLE %I; ', session_user, \
                             current_setting('role'))) FROM pg_settings WHERE source = 'session'";
/// Rolls back a transaction block that is still open, and then resets the session. This has the
/// same effect as `DISCARD ALL`, except that prepared statements stay, because the `tokio-postgres`
/// client itself uses some of them.
const RESET: &str = "ROLLBACK; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; CLOSE \
                     ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES; SELECT \
                     pg_advisory_unlock_all(); ";
/// Counts the statements that a branch created with SQL's `PREPARE` and did not deallocate.
const STATEMENTS_LEFT: &str = "SELECT count(*) FROM pg_prepared_statements WHERE from_sql";
/// The default `keepalives_idle` of a [`Config`]: two hours.
const KEEPALIVES_IDLE_UNSET: Duration = Duration::from_secs(2 * 60 * 60);

/// A client, and the future that drives the client's connection until the connection ends.
pub type Connected = (Client, BoxFuture<'static, Result<(), Error>>);

/// Opens connections to a database. [`Config`] implements this trait without TLS. For TLS, write an
/// implementation with these lines:
///
/// ```ignore
/// let (client, connection) = config.connect(tls).await?;
/// Ok((client, drive(connection)))
/// ```
///
/// A connection counts towards the pool's limit until the connection has ended. If the server has
/// disappeared, only timeouts end the connection. So set `tcp_user_timeout`, `keepalives_idle` and
/// `keepalives_interval`. The implementation for [`Config`] uses ten seconds for each of these
/// timeouts that you have not set.
pub trait Connect: Send + Sync + fmt::Debug {
    /// Opens a connection.
    ///
    /// # Errors
    /// Any error of the database or of the network.
    fn connect(&self) -> BoxFuture<'_, Result<Connected, Error>>;

    /// SQL statements, separated by semicolons, that run after each reset of a session. Empty by
    /// default. The pool calls this method once for each new connection.
    ///
    /// The pool resets a session after each transaction. The reset restores what
    /// [`connect`](Self::connect) has set: ordinary settings, the role and the session user. It
    /// cannot restore custom settings, whose names contain a dot, because PostgreSQL does not list
    /// them. So if `connect` runs `SET app.tenant = 'one'`, return the same statement here.
    fn after_reset(&self) -> String {
        String::new()
    }
}

impl Connect for Config {
    fn connect(&self) -> BoxFuture<'_, Result<Connected, Error>> {
        let mut config = self.clone();
        if config.get_tcp_user_timeout().is_none() {
            config.tcp_user_timeout(SILENCE_MAX);
        }
        if config.get_keepalives_idle() == KEEPALIVES_IDLE_UNSET {
            config.keepalives_idle(SILENCE_MAX);
        }
        if config.get_keepalives_interval().is_none() {
            config.keepalives_interval(SILENCE_MAX);
        }
        Box::pin(async move {
            let (client, connection) = config.connect(NoTls).await?;
            Ok((client, drive(connection)))
        })
    }
}

#[derive(Debug)]
pub(super) struct Pool {
    connect: Arc<dyn Connect>,
    /// Statements that run on each connection immediately after it is opened.
    settings: &'static str,
    places: Arc<Semaphore>,
    idle: Mutex<Vec<Link>>,
}

#[derive(Debug)]
struct Link {
    client: Arc<Client>,
    waits: Arc<Waits>,
    /// Statements that run after a reset. These statements restore the session to the state of a
    /// new connection.
    settings: Arc<str>,
    /// The task that resets the session, and returns whether the session can be reused. `None` if
    /// no reset is pending.
    reset: Option<JoinHandle<bool>>,
    /// When a `Connection` is dropped, it sends its place in the pool to this channel. The channel
    /// holds the place until the connection has ended.
    until_ended: oneshot::Sender<OwnedSemaphorePermit>,
}

impl Pool {
    pub(super) fn new(
        connect: Arc<dyn Connect>,
        settings: &'static str,
        connections_max: usize,
    ) -> Arc<Self> {
        let places = Arc::new(Semaphore::new(connections_max));
        Arc::new(Self { connect, settings, places, idle: Mutex::default() })
    }

    /// Takes an idle connection, or opens a new one. If the maximum number of connections is in
    /// use, waits until one is free.
    pub(super) async fn take(self: &Arc<Self>) -> Result<Connection, PostgresError> {
        loop {
            let place = timeout(WAIT_MAX, Arc::clone(&self.places).acquire_owned()).await;
            let place =
                place.map_err(|_| PostgresError::Busy)?.expect("the semaphore is never closed");
            let Some(mut link) = self.idle() else { return self.connect(place).await };
            let reset = link.reset.take();
            let connection = Connection { held: Some((link, place)), pool: Arc::clone(self) };
            let is_reset = match reset {
                Some(reset) => reset.await.unwrap_or(false),
                None => true,
            };
            if is_reset {
                return Ok(connection);
            }
        }
    }

    /// Takes the most recently released idle connection. Prefers connections whose reset has
    /// finished.
    fn idle(&self) -> Option<Link> {
        let mut idle = self.idle.lock();
        idle.retain(|link| !link.client.is_closed());
        let is_ready = |link: &Link| link.reset.as_ref().is_none_or(JoinHandle::is_finished);
        let at = idle.iter().rposition(is_ready).or(idle.len().checked_sub(1))?;
        Some(idle.remove(at))
    }

    async fn connect(
        self: &Arc<Self>,
        place: OwnedSemaphorePermit,
    ) -> Result<Connection, PostgresError> {
        let (client, driven) = answer(self.connect.connect()).await?;
        let (until_ended, kept) = oneshot::channel();
        let waits = Arc::new(Waits::default());
        tokio::spawn(Arc::clone(&waits).listen(async move {
            if let Err(error) = driven.await {
                tracing::debug!(%error, "a connection to PostgreSQL broke");
            }
            drop(kept);
        }));
        let link = Link {
            client: Arc::new(client),
            waits,
            settings: Arc::from(""),
            reset: None,
            until_ended,
        };
        let mut connection = Connection { held: Some((link, place)), pool: Arc::clone(self) };
        let settings = check(&connection, self.settings).await?;
        if let Some((link, _)) = &mut connection.held {
            // The text from `after_reset` can end with an SQL comment. The line break ends this
            // comment, so that the following semicolon is not part of it.
            link.settings = format!("{settings}{}\n; ", self.connect.after_reset()).into();
        }
        Ok(connection)
    }
}

/// Waits for the database's answer, for at most `SILENCE_MAX`.
pub(super) async fn answer<T>(
    asked: impl Future<Output = Result<T, Error>>,
) -> Result<T, PostgresError> {
    Ok(timeout(SILENCE_MAX, asked).await.map_err(|_| PostgresError::Silent)??)
}

/// Checks the database's configuration. Returns the statements that restore the settings, the
/// session user and the role of this new connection.
async fn check(client: &Client, settings: &str) -> Result<String, PostgresError> {
    let ask = format!("{settings}SHOW max_prepared_transactions; {READ_SETTINGS}");
    let answer = answer(client.simple_query(&ask)).await?;
    let mut told = first_columns(&answer);
    if told.next() == Some(Some("0")) {
        return Err(PostgresError::Disabled);
    }
    Ok(told.next().flatten().unwrap_or_default().to_owned())
}

/// Resets a session. Returns false if the session must not be reused.
async fn reset(client: Arc<Client>, settings: Arc<str>) -> bool {
    let reset = format!("{RESET}{settings}{STATEMENTS_LEFT}");
    match answer(client.simple_query(&reset)).await {
        Ok(answer) => first_columns(&answer).last() == Some(Some("0")),
        Err(error) => {
            tracing::debug!(%error, "a PostgreSQL session could not be reset, so it is not reused");
            false
        }
    }
}

fn first_columns(answer: &[SimpleQueryMessage]) -> impl Iterator<Item = Option<&str>> {
    answer.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(column(row, 0)),
        _ => None,
    })
}

/// A connection in use. [`release`](Self::release) returns the connection to the pool. Dropping
/// this value closes the connection instead, because a statement might still be running on it. A
/// dropped connection keeps its place in the pool until the server has also closed the connection.
#[derive(Debug)]
pub(super) struct Connection {
    /// The connection and its place in the pool. `None` after the connection is released or
    /// dropped.
    held: Option<(Link, OwnedSemaphorePermit)>,
    pool: Arc<Pool>,
}

impl Connection {
    /// Returns the connection to the pool. Call this only if no statement is running on the
    /// connection, and if its session is unchanged.
    pub(super) fn release(mut self) {
        if let Some((link, _place)) = self.held.take()
            && !link.client.is_closed()
        {
            self.pool.idle.lock().push(link);
        }
    }

    /// Resets the session after a transaction, and returns the connection to the pool.
    ///
    /// - If `is_running` is true, a statement might still be running. The connection returns to the
    ///   pool only after the reset.
    /// - If `is_running` is false, the connection returns immediately, and its next user waits for
    ///   the reset.
    pub(super) fn reset(mut self, runtime: &Handle, is_running: bool) {
        let Some((link, _)) = &mut self.held else { return };
        let reset = reset(Arc::clone(&link.client), Arc::clone(&link.settings));
        if is_running {
            runtime.spawn(async move {
                if reset.await {
                    self.release();
                }
            });
        } else {
            link.reset = Some(runtime.spawn(reset));
            self.release();
        }
    }

    /// Counts how often the server cancelled a wait for a standby on this connection.
    pub(super) fn waits(&self) -> &Waits {
        &self.link().waits
    }

    fn link(&self) -> &Link {
        &self
            .held
            .as_ref()
            .expect("the link is there until the connection is released or dropped")
            .0
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some((link, place)) = self.held.take() {
            // If the connection has already ended, its place becomes free immediately.
            let _ = link.until_ended.send(place);
        }
    }
}

impl std::ops::Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.link().client
    }
}
