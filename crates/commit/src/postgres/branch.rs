//! Runs a *branch*, which is one database's part of a transaction, until the branch is prepared or
//! committed.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Release},
    },
};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio_postgres::{Client, IsolationLevel, SimpleQueryMessage};

use super::{
    PostgresError, Shared, column,
    pool::{Connection, answer},
    standby::Waits,
};

/// Returns the transaction's id. Assigns an id if the transaction has none yet.
const NUMBER: &str = "SELECT pg_current_xact_id()::text";
/// Statements that run just before a branch is prepared or committed. A branch is this database's
/// part of a transaction.
///
/// 1. Check the deferred constraints while the branch still runs under the PostgreSQL role that the
///    caller set.
/// 2. Reset the role, so that the login user prepares the transaction. The connections that finish
///    transactions run as the login user, and they can only finish what this user has prepared.
/// 3. Turn warnings on. The server sends a warning if its wait for a standby is cancelled.
const BEFORE_END: &str =
    "SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE; SET LOCAL client_min_messages = warning";

/// PostgreSQL's 64-bit transaction id. After a crash, the server assigns an id again unless its log
/// contains this id or a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Xid(pub(super) u64);

/// A connection with an open transaction block.
#[derive(Debug)]
pub(super) struct Session {
    /// The connection on which the transaction block is open. `None` after the session is dropped.
    connection: Option<Connection>,
    pub(super) xid: Xid,
    /// Whether the server has confirmed the end of the transaction block.
    is_over: AtomicBool,
    runtime: Handle,
}

impl Session {
    pub(super) async fn begin(
        connection: Connection,
        isolation: Option<IsolationLevel>,
    ) -> Result<Self, PostgresError> {
        let level = match isolation {
            None => "",
            Some(IsolationLevel::ReadUncommitted) => " ISOLATION LEVEL READ UNCOMMITTED",
            Some(IsolationLevel::ReadCommitted) => " ISOLATION LEVEL READ COMMITTED",
            Some(IsolationLevel::RepeatableRead) => " ISOLATION LEVEL REPEATABLE READ",
            Some(_) => " ISOLATION LEVEL SERIALIZABLE",
        };
        let xid =
            number_in(&answer(connection.simple_query(&format!("BEGIN{level}; {NUMBER}"))).await?)?;
        Ok(Self {
            connection: Some(connection),
            xid,
            is_over: AtomicBool::new(false),
            runtime: Handle::current(),
        })
    }

    /// Ends the open transaction block with `statement`.
    ///
    /// Returns `false` if the ended block was not the one that `begin` opened. That happens if the
    /// caller has ended the original block and opened another one. Returns an error if an earlier
    /// statement in the block has failed.
    pub(super) async fn end(&self, statement: &str) -> Result<bool, tokio_postgres::Error> {
        // All statements are in one message: if one fails, the server skips the rest.
        let answer = self.simple_query(&format!("{NUMBER}; {BEFORE_END}; {statement}")).await?;
        self.is_over.store(true, Release);
        Ok(number_in(&answer).is_ok_and(|xid| xid == self.xid))
    }

    /// Counts how often the server cancelled a wait for a standby on this connection.
    pub(super) fn waits(&self) -> &Waits {
        self.connection
            .as_ref()
            .expect("the connection is there until the session is dropped")
            .waits()
    }
}

impl Deref for Session {
    type Target = Client;

    fn deref(&self) -> &Client {
        self.connection.as_deref().expect("the connection is there until the session is dropped")
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        if !connection.is_closed() {
            connection.reset(&self.runtime, !*self.is_over.get_mut());
        }
    }
}

fn number_in(answer: &[SimpleQueryMessage]) -> Result<Xid, PostgresError> {
    let mut rows = answer.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => column(row, 0),
        _ => None,
    });
    rows.next()
        .and_then(|number| number.parse().ok())
        .map(Xid)
        .ok_or(PostgresError::Answer("a transaction's number"))
}

/// One database's part of a transaction. A branch is a session with an open transaction block. It
/// dereferences to the [`Client`] on which you run statements.
///
/// - Pass the result of [`part`](Self::part) to the transaction manager.
/// - Keep the branch until the manager has returned the outcome. Dropping the branch rolls back any
///   work that is not prepared yet.
/// - Do not run `COMMIT` or `ROLLBACK` yourself. If you do, the manager refuses the branch.
#[derive(Debug)]
pub struct Branch {
    session: Arc<Session>,
    number: u64,
    postgres: Arc<Shared>,
}

impl Branch {
    pub(super) fn new(session: Session, postgres: Arc<Shared>) -> Self {
        let session = Arc::new(session);
        let number = postgres.admit(Arc::clone(&session));
        Self { session, number, postgres }
    }

    /// Returns the id of this branch, for use with the transaction manager. Put this value into
    /// [`Transaction::parts`](conclave_twopc::Transaction::parts).
    #[must_use]
    pub fn part(&self) -> Bytes {
        Bytes::copy_from_slice(&self.number.to_be_bytes())
    }
}

impl Deref for Branch {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.session
    }
}

impl Drop for Branch {
    fn drop(&mut self) {
        self.postgres.dismiss(self.number);
    }
}
