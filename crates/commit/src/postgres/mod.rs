//! PostgreSQL as a participant, with `PREPARE TRANSACTION`.
//!
//! ```no_run
//! use std::sync::Arc;
//! use conclave_commit::{Options, TransactionManager, WalLog, postgres::Postgres};
//! use conclave_commit::twopc::{ParticipantId, Transaction};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! const LEFT: ParticipantId = ParticipantId(1);
//! const RIGHT: ParticipantId = ParticipantId(2);
//! let left = Postgres::new("bank", LEFT, "host=left user=bank".parse::<tokio_postgres::Config>()?)?;
//! let right = Postgres::new("bank", RIGHT, "host=right user=bank".parse::<tokio_postgres::Config>()?)?;
//! let manager = TransactionManager::start(Arc::new(WalLog::open("decisions")?), Options::of("teller-1"));
//! manager.register(LEFT, Arc::new(left.clone()));
//! manager.register(RIGHT, Arc::new(right.clone()));
//! manager.recovered().await?;
//!
//! let (from, to) = (left.begin().await?, right.begin().await?);
//! from.execute("UPDATE accounts SET balance = balance - 5 WHERE id = 7", &[]).await?;
//! to.execute("UPDATE accounts SET balance = balance + 5 WHERE id = 9", &[]).await?;
//! let parts = vec![(LEFT, from.part()), (RIGHT, to.part())];
//! manager.commit(Transaction { parts, ..Transaction::default() }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Requirements of the database
//!
//! - PostgreSQL 13 or later.
//! - `max_prepared_transactions` is at least the number of concurrent transactions.
//! - All coordinators use the same user for a database, because only the user that prepared a
//!   transaction can finish it. A *branch*, which is one database's part of a transaction, can
//!   switch to another role. The role is reset before the branch is prepared.
//! - The server allows each participant eight connections in addition to those of its branches.
//! - The user may call `pg_logical_emit_message`, as every user may by default.
//!
//! # Lost answers and canceled waits
//!
//! If `COMMIT PREPARED` finds no transaction with the given name, there are three possible reasons:
//! the transaction was committed and the answer was lost, it was never prepared, or an operator
//! rolled it back by hand. To tell these cases apart, the participant puts PostgreSQL's transaction
//! id into its vote. The decision log stores this id with the decision, and returns the id with the
//! outcome. `pg_xact_status` then reports the state of the transaction with this id.
//!
//! After a crash, PostgreSQL assigns the ids again that never reached its log. The id of a prepared
//! transaction is in the log. But a transaction with a single database is not prepared. Before its
//! `COMMIT`, the participant therefore commits an empty logical message with the prefix `conclave`,
//! which puts a higher id into the log. This costs one more sync and two more round trips. Both
//! commits wait for the disk even if `synchronous_commit` is off.
//!
//! A server loses a part of its log if an older backup or an asynchronous standby replaces it. Such
//! a server can lose committed transactions, and the participant does not always notice that.
//!
//! If the server replicates synchronously (`synchronous_standby_names`), a transaction counts as
//! prepared or committed only after the standby has it. This is also true if the wait for the
//! standby is canceled.
//!
//! # Session state
//!
//! Connections are reused. When a branch has ended, its changes to the session are reset. The reset
//! covers settings, the role, temporary tables, advisory locks, cursors, `LISTEN`, and statements
//! created with SQL's `PREPARE`. The reset keeps what [`Connect`] has set on a new connection: the
//! settings, the role and the session user. Custom settings such as `app.tenant` are an exception:
//! they stay only if [`Connect::after_reset`] sets them again.

#![allow(clippy::disallowed_methods, reason = "PostgreSQL is outside the simulation")]

mod branch;
mod gid;
mod participant;
mod pool;
mod standby;

use std::{
    collections::HashMap,
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_twopc::{ParticipantId, TxnId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::{IsolationLevel, SimpleQueryRow};

use self::{
    branch::{Session, Xid},
    gid::Naming,
    participant::Ending,
    pool::Pool,
};

pub use branch::Branch;
pub use pool::{Connect, Connected};
pub use standby::drive;

/// Maximum number of connections for branches. A branch is this database's part of a transaction.
const BRANCHES_MAX: usize = 64;
/// Maximum number of connections that commit or roll back prepared transactions. These connections
/// have their own pool, to avoid a deadlock. In a shared pool, branches could occupy all
/// connections while they wait for the locks of a prepared transaction. No connection would be left
/// to finish that transaction.
const FINISHERS_MAX: usize = 8;
/// Settings of the connections that commit or roll back prepared transactions.
///
/// - No statement timeout, because it could cancel the server's wait for a synchronous standby.
/// - Warnings are on. If the wait for the standby is canceled for another reason, the server
///   reports this only in a warning.
/// - The role is reset, because only the user that prepared a transaction can finish it.
const FINISHER_SETTINGS: &str =
    "SET statement_timeout = 0; SET client_min_messages = warning; RESET ROLE; ";
/// Maximum time without an answer from the database. After this time, a connection counts as dead,
/// even if the operating system reports no error. The limit does not apply to statements that the
/// caller runs in a branch.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A database that takes part in transactions. A clone is another handle to the same database.
#[derive(Clone, Debug)]
pub struct Postgres {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    naming: Naming,
    sessions: Arc<Pool>,
    finishers: Arc<Pool>,
    /// Open branches by number.
    branches: Mutex<HashMap<u64, Arc<Session>>>,
    next_branch: AtomicU64,
    /// For each transaction, the start time and the result of the request that prepares or commits
    /// its branch.
    endings: Mutex<HashMap<TxnId, (Instant, Ending)>>,
    /// The transactions that the database reported as prepared in its latest answer, each with its
    /// PostgreSQL transaction id.
    in_doubt: Mutex<HashMap<TxnId, Xid>>,
}

/// Why a branch could not begin.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The database or the connection failed.
    #[error("{}", with_cause(.0))]
    Postgres(tokio_postgres::Error),
    /// The database is not set up for two-phase commit.
    #[error(
        "the database cannot prepare transactions: set max_prepared_transactions above zero and \
         restart it"
    )]
    Disabled,
    /// The argument `domain` is not valid. The domain identifies the decision log, and becomes part
    /// of each prepared transaction's name.
    #[error(
        "`{0}` is not a valid domain: use up to 64 letters, digits, dots, hyphens and underscores"
    )]
    Domain(String),
    /// All connections were in use for ten seconds.
    #[error("all connections to the database are in use: try again later")]
    Busy,
    /// The database did not answer for ten seconds.
    #[error("the database does not answer")]
    Silent,
    /// The database's answer is incomplete.
    #[error("the database's answer lacks {0}")]
    Answer(&'static str),
}

impl From<tokio_postgres::Error> for PostgresError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Postgres(error)
    }
}

/// Formats an error together with its `source()`, which contains the database's message. The
/// `tokio-postgres` error alone often says only "db error".
fn with_cause(error: &tokio_postgres::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

impl Postgres {
    /// Creates the participant `id` for a database. Connections are opened on demand.
    ///
    /// `domain` identifies the decision log. Coordinators must use the same domain if they share a
    /// log, and different domains if they do not. Otherwise, a coordinator could ask the wrong log
    /// about a transaction, and that log would report an abort.
    ///
    /// # Errors
    /// [`PostgresError::Domain`].
    pub fn new(
        domain: &str,
        id: ParticipantId,
        connect: impl Connect + 'static,
    ) -> Result<Self, PostgresError> {
        let connect: Arc<dyn Connect> = Arc::new(connect);
        let shared = Shared {
            naming: Naming::new(domain, id)?,
            sessions: Pool::new(Arc::clone(&connect), "", BRANCHES_MAX),
            finishers: Pool::new(connect, FINISHER_SETTINGS, FINISHERS_MAX),
            branches: Mutex::default(),
            next_branch: AtomicU64::new(0),
            endings: Mutex::default(),
            in_doubt: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Begins this database's part of a transaction at the server's default isolation level. If 64
    /// branches are already open, waits up to ten seconds until one of them ends.
    ///
    /// # Errors
    /// See [`PostgresError`].
    pub async fn begin(&self) -> Result<Branch, PostgresError> {
        self.branch(None).await
    }

    /// Like [`begin`](Self::begin), but at this isolation level.
    ///
    /// # Errors
    /// See [`PostgresError`].
    pub async fn begin_at(&self, isolation: IsolationLevel) -> Result<Branch, PostgresError> {
        self.branch(Some(isolation)).await
    }

    async fn branch(&self, isolation: Option<IsolationLevel>) -> Result<Branch, PostgresError> {
        let session = Session::begin(self.shared.sessions.take().await?, isolation).await?;
        Ok(Branch::new(session, Arc::clone(&self.shared)))
    }
}

/// The text of a column. `None` if the column is null, or if the answer has too few columns.
fn column(row: &SimpleQueryRow, place: usize) -> Option<&str> {
    row.try_get(place).ok().flatten()
}

impl Shared {
    fn admit(&self, session: Arc<Session>) -> u64 {
        let number = self.next_branch.fetch_add(1, Relaxed);
        self.branches.lock().insert(number, session);
        number
    }

    fn dismiss(&self, branch: u64) {
        self.branches.lock().remove(&branch);
    }
}
