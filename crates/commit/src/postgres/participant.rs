//! Implements [`Participant`] for PostgreSQL. A *branch* is one database's part of a transaction. A
//! *standby* is a server that keeps a copy of the data.

use std::{collections::HashMap, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_twopc::{
    AllPrepared, BoxFuture, OnePhase, Outcome, Participant, ParticipantError, Patience, Refusal,
    Rule, TxnId, Vote,
};
use futures::{FutureExt, future::Shared as SharedFuture};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{
    Client, SimpleQueryMessage, SimpleQueryRow,
    error::{Severity, SqlState},
};

use super::{
    Postgres, PostgresError, SILENCE_MAX, Shared,
    branch::{Session, Xid},
    column,
    pool::answer,
    standby::Waits,
};

/// Commits an empty transaction. With synchronous replication, this commit waits until the standby
/// has everything that the server wrote before this commit.
const REPLICATED: &str = "SELECT pg_logical_emit_message(true, 'conclave', '') WHERE \
                          current_setting('synchronous_standby_names') <> ''";
/// Makes the commit of the current transaction wait for the disk, whatever the settings say.
const DURABLY: &str = "SELECT set_config('synchronous_commit', 'local', true) WHERE \
                       current_setting('synchronous_commit') = 'off'";
/// Takes a new transaction id, and writes it to the server's log. Without a write, the commit would
/// not wait for the disk.
const LOG_NEW_XID: &str = "SELECT pg_logical_emit_message(true, 'conclave', '')";
/// Time between two attempts to find out how a branch ended.
const POLL: Duration = Duration::from_millis(50);
/// Maximum time to find out how a branch ended. After that, the result of the branch is reported as
/// unknown.
const POLLING_MAX: Duration = Duration::from_secs(60);
/// Time for which the participant keeps the result of a branch. After that, it drops the result
/// even if no request has asked for it.
const ENDING_KEPT: Duration = Duration::from_secs(600);

/// Resolves to the result of preparing or committing a branch. The operation continues even if the
/// caller stops waiting.
pub(super) type Ending = SharedFuture<BoxFuture<'static, Fate>>;

/// How a branch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Prepared(Xid),
    Committed,
    Refused(Refusal),
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Prepare,
    Commit,
}

/// The state of a transaction, as the database reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Prepared,
    InProgress,
    Committed,
    Aborted,
    /// The transaction is so old that the database has deleted its state.
    Forgotten,
    /// The transaction id is higher than all ids that the database has assigned. So the database
    /// has lost data, for example because an old backup was restored.
    Lost,
}

impl Shared {
    /// Ends a branch. Repeated calls only return the result of the first call.
    fn end(self: &Arc<Self>, txn: TxnId, part: &Bytes, end: End) -> Ending {
        let mut endings = self.endings.lock();
        if let Some((_, known)) = endings.get(&txn) {
            return known.clone();
        }
        let Some(session) = self.take_branch(part) else {
            // The caller has dropped the branch, or has used it in another transaction.
            return ready(Fate::Refused(Refusal::Late)).boxed().shared();
        };
        let shared = Arc::clone(self);
        let task = tokio::spawn(async move { shared.end_session(txn, session, end).await });
        let ending = task.map(|fate| fate.unwrap_or(Fate::Unknown)).boxed().shared();
        endings.insert(txn, (Instant::now(), ending.clone()));
        ending
    }

    fn take_branch(&self, part: &Bytes) -> Option<Arc<Session>> {
        let number = part[..].try_into().map(u64::from_be_bytes).ok()?;
        self.branches.lock().remove(&number)
    }

    /// Rolls back a branch that is not prepared.
    async fn undo(&self, part: &Bytes) {
        if let Some(session) = self.take_branch(part) {
            // If this fails, the server rolls the branch back when the session ends.
            let _ = timeout(SILENCE_MAX, session.simple_query("ROLLBACK")).await;
        }
    }

    async fn end_session(&self, txn: TxnId, session: Arc<Session>, end: End) -> Fate {
        let (gid, xid) = (self.naming.gid(txn), session.xid);
        let statement = match end {
            End::Prepare => format!("PREPARE TRANSACTION '{gid}'"),
            End::Commit => match self.reserve_xid(&session).await {
                Ok(()) => format!("{DURABLY}; COMMIT"),
                Err(error) => {
                    // If this fails, the server rolls the branch back when the session ends.
                    let _ = answer_to(&session, "ROLLBACK").await;
                    return refusal_before_commit(&error).map_or_else(unconfirmed, Fate::Refused);
                }
            },
        };
        let canceled = session.waits().canceled();
        let Ok(ended) = timeout(SILENCE_MAX, session.end(&statement)).await else {
            drop(session);
            return self.look_for(&gid, xid, end).await;
        };
        let is_unconfirmed =
            matches!(ended, Ok(true)) && !self.is_replicated(session.waits(), canceled).await;
        match (ended, end) {
            (Ok(true), _) if is_unconfirmed => {
                drop(session);
                self.look_for(&gid, xid, end).await
            }
            (Ok(true), End::Prepare) => Fate::Prepared(xid),
            (Ok(true), End::Commit) => Fate::Committed,
            (Ok(false), _) => {
                // The caller has already ended the branch's transaction block, and has opened a
                // second block. `session.end` may have prepared the second block, so roll that
                // block back. If the rollback fails, recovery aborts the block later.
                let _ = self.roll_back(&gid).await;
                Fate::Refused(Refusal::Rejected(Bytes::from_static(
                    b"the branch's transaction block was ended before",
                )))
            }
            (Err(error), _) => match refusal(&error) {
                Some(refusal) => Fate::Refused(refusal),
                None => {
                    drop(session);
                    self.look_for(&gid, xid, end).await
                }
            },
        }
    }

    /// Makes sure that no other transaction gets the id of `session`, even after a crash. Only then
    /// does [`status`](Self::status) show the result of a `COMMIT` whose answer is lost.
    ///
    /// After a crash, the server continues above the highest id in its log. So this function
    /// commits a transaction with a higher id. It retries for at most [`SILENCE_MAX`].
    async fn reserve_xid(&self, session: &Session) -> Result<(), PostgresError> {
        let (began, statement) = (Instant::now(), format!("{DURABLY}; {LOG_NEW_XID}"));
        while let Err(error) = self.execute(&statement).await {
            let is_refused = refusal_before_commit(&error).is_some();
            if is_refused || session.is_closed() || began.elapsed() >= SILENCE_MAX {
                return Err(error);
            }
            sleep(POLL).await;
        }
        // The new id is higher only if the server has not crashed since the branch began. A crash
        // ends all sessions, so any answer proves this.
        answer_to(session, "SELECT 1").await.map(drop)
    }

    /// Whether the standby has everything that was written on the connection of `waits`. Without
    /// synchronous replication, every write counts as replicated. `canceled` is the value that
    /// `waits.canceled()` returned before the last write.
    async fn is_replicated(&self, waits: &Waits, canceled: u64) -> bool {
        if waits.is_heard() {
            waits.canceled() == canceled
        } else {
            self.execute(REPLICATED).await.is_ok()
        }
    }

    /// Asks the database what happened to a branch after its `PREPARE TRANSACTION` or `COMMIT`.
    /// This is necessary if the answer to that statement did not arrive, or if the standby might
    /// not have received the result.
    ///
    /// If the branch is prepared, this function rolls it back, and the participant refuses the
    /// transaction. A vote to commit would be unsafe: if the standby takes over, the prepared
    /// branch could be missing there. The rollback is safe, because this participant has not yet
    /// sent its vote to the transaction manager.
    async fn look_for(&self, gid: &str, xid: Xid, end: End) -> Fate {
        let began = Instant::now();
        while began.elapsed() < POLLING_MAX {
            match self.status(gid, xid).await {
                Ok(Status::Prepared) if self.roll_back(gid).await.is_ok() => return unconfirmed(),
                Ok(Status::Committed) if end == End::Commit => return Fate::Committed,
                // Nobody commits a prepared branch before its vote. So `Committed` is the state of
                // another transaction, which has got the same id after a crash.
                Ok(Status::Committed | Status::Aborted | Status::Lost) => return unconfirmed(),
                Ok(Status::Forgotten) => return Fate::Unknown,
                // Ask again after a pause. Either the server does not answer, or the branch is
                // still open, perhaps because the server has not noticed the broken connection.
                Ok(Status::Prepared | Status::InProgress) | Err(_) => sleep(POLL).await,
            }
        }
        Fate::Unknown
    }

    async fn status(&self, gid: &str, xid: Xid) -> Result<Status, PostgresError> {
        let ask = format!(
            "SELECT EXISTS (SELECT FROM pg_prepared_xacts WHERE gid = '{gid}'), \
             pg_xact_status('{}')",
            xid.0
        );
        let rows = match self.query(&ask).await {
            Err(PostgresError::Postgres(error))
                if error.code() == Some(&SqlState::INVALID_PARAMETER_VALUE) =>
            {
                return Ok(Status::Lost);
            }
            answer => answer?,
        };
        let row = rows.first().ok_or(PostgresError::Answer("a transaction's status"))?;
        Ok(match (column(row, 0), column(row, 1)) {
            (Some("t"), _) => Status::Prepared,
            (_, Some("committed")) => {
                // The server may have canceled the commit's wait for the standby, so wait for the
                // standby here.
                self.execute(REPLICATED).await?;
                Status::Committed
            }
            (_, Some("aborted")) => Status::Aborted,
            (_, Some(_)) => Status::InProgress,
            (_, None) => Status::Forgotten,
        })
    }

    async fn carry_out(
        &self,
        txn: TxnId,
        outcome: Outcome,
        receipt: Bytes,
    ) -> Result<(), ParticipantError> {
        let (gid, commits) = (self.naming.gid(txn), outcome != Outcome::Abort);
        let ending = self.endings.lock().get(&txn).map(|(_, ending)| ending.clone());
        let xid = match ending {
            Some(ending) => match ending.await {
                Fate::Prepared(xid) => Some(xid),
                Fate::Refused(_) if !commits => {
                    self.finished(txn);
                    return Ok(());
                }
                Fate::Refused(_) => return Err(ParticipantError::NotPrepared),
                Fate::Committed | Fate::Unknown => None,
            },
            None => None,
        };
        let told = receipt[..].try_into().map(|number| Xid(u64::from_be_bytes(number)));
        let xid = xid.or(told.ok()).or_else(|| self.in_doubt.lock().get(&txn).copied());
        let verb = if commits { "COMMIT" } else { "ROLLBACK" };
        match self.execute(&format!("{verb} PREPARED '{gid}'")).await {
            Ok(()) => {}
            Err(PostgresError::Postgres(error))
                if error.code() == Some(&SqlState::UNDEFINED_OBJECT) =>
            {
                let status = match xid {
                    Some(xid) => self.status(&gid, xid).await.map_err(silent)?,
                    None => Status::Forgotten,
                };
                match (status, commits) {
                    // A late abort for a committed transaction is harmless. The decision log
                    // forgets finished commits. If recovery asks for the outcome after that, the
                    // log reports an abort.
                    (Status::Committed, _)
                    | (Status::Aborted | Status::Forgotten | Status::Lost, false) => {}
                    (Status::Aborted | Status::Lost, true) => {
                        tracing::error!(
                            %gid,
                            ?status,
                            "a transaction must be committed, but another client has rolled it back"
                        );
                        return Err(ParticipantError::NotPrepared);
                    }
                    (Status::Prepared | Status::InProgress | Status::Forgotten, _) => {
                        return Err(silent(error.into()));
                    }
                }
            }
            Err(error) => return Err(silent(error)),
        }
        self.finished(txn);
        Ok(())
    }

    fn finished(&self, txn: TxnId) {
        self.endings.lock().remove(&txn);
    }

    async fn list_in_doubt(
        &self,
        prepared_for: Duration,
        limit: usize,
    ) -> Result<Vec<TxnId>, PostgresError> {
        // Drop old results, because their callers gave up long ago.
        self.endings.lock().retain(|_, (began, _)| began.elapsed() < ENDING_KEPT);
        let ask = format!(
            "SELECT gid, transaction::text, pg_snapshot_xmax(pg_current_snapshot())::text FROM \
             pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, '{}') AND \
             prepared <= clock_timestamp() - make_interval(secs => {}) ORDER BY prepared LIMIT \
             {limit}",
            self.naming.prefix(),
            prepared_for.as_secs_f64(),
        );
        let mut in_doubt = HashMap::new();
        let mut txns = Vec::new();
        for row in self.query(&ask).await? {
            let txn = column(&row, 0).and_then(|gid| self.naming.txn(gid));
            let short = column(&row, 1).and_then(|number| number.parse().ok());
            let end = column(&row, 2).and_then(|number| number.parse().ok());
            let (Some(txn), Some(short), Some(end)) = (txn, short, end) else { continue };
            in_doubt.insert(txn, full_xid(short, end));
            txns.push(txn);
        }
        *self.in_doubt.lock() = in_doubt;
        Ok(txns)
    }

    async fn roll_back(&self, gid: &str) -> Result<(), PostgresError> {
        self.execute(&format!("ROLLBACK PREPARED '{gid}'")).await
    }

    async fn execute(&self, statement: &str) -> Result<(), PostgresError> {
        self.query(statement).await.map(drop)
    }

    /// Runs a statement outside any branch. With synchronous replication, succeeds only after the
    /// standby has the result.
    async fn query(&self, statement: &str) -> Result<Vec<SimpleQueryRow>, PostgresError> {
        let connection = self.finishers.take().await?;
        let canceled = connection.waits().canceled();
        let mut answer = answer_to(&connection, statement).await;
        if answer.is_ok() && !connection.waits().is_heard() {
            // This connection does not report whether the wait for the standby was canceled. So
            // wait for the standby again.
            answer = answer_to(&connection, REPLICATED).await.and(answer);
        }
        let is_heard = match &answer {
            Err(PostgresError::Postgres(error)) => is_answer(error),
            answer => answer.is_ok(),
        };
        let is_canceled = connection.waits().canceled() != canceled;
        if is_heard {
            connection.release();
        }
        if is_canceled {
            return Err(PostgresError::Answer("a standby's confirmation"));
        }
        let rows = answer?.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }
}

impl Participant for Postgres {
    fn prepare(
        &self,
        txn: TxnId,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>> {
        let ending = self.shared.end(txn, &part, End::Prepare);
        Box::pin(async move {
            match ending.await {
                Fate::Prepared(xid) => {
                    let receipt = Bytes::copy_from_slice(&xid.0.to_be_bytes());
                    Ok(Vote { receipt, ..Vote::default() })
                }
                Fate::Refused(why) => {
                    self.shared.finished(txn);
                    Err(why.into())
                }
                Fate::Committed | Fate::Unknown => {
                    Err(silent(PostgresError::Answer("the outcome of the branch")))
                }
            }
        })
    }

    fn finish(
        &self,
        txn: TxnId,
        outcome: Outcome,
        receipt: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>> {
        Box::pin(self.shared.carry_out(txn, outcome, receipt))
    }

    fn commit_one_phase(
        &self,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        patience: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>> {
        self.commit_one_phase_by(&AllPrepared, txn, terms, part, patience)
    }

    fn commit_one_phase_by<'a>(
        &'a self,
        rule: &'a dyn Rule,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'a, Result<OnePhase, ParticipantError>> {
        // Evaluate the rule before the commit, because the rule can decide to abort, and a commit
        // cannot be undone. The rule needs the value that this participant returns with its vote. A
        // database always returns an empty value, so the value is known in advance.
        let value = Bytes::new();
        let outcome = rule.outcome(&terms, std::slice::from_ref(&value));
        if outcome == Outcome::Abort {
            return Box::pin(async move {
                self.shared.undo(&part).await;
                Ok(OnePhase { outcome, value })
            });
        }
        let ending = self.shared.end(txn, &part, End::Commit);
        Box::pin(async move {
            match ending.await {
                Fate::Committed => {
                    self.shared.finished(txn);
                    Ok(OnePhase { outcome, value })
                }
                Fate::Refused(why) => {
                    self.shared.finished(txn);
                    Err(why.into())
                }
                Fate::Prepared(_) | Fate::Unknown => {
                    Err(silent(PostgresError::Answer("the outcome of the branch")))
                }
            }
        })
    }

    fn in_doubt(
        &self,
        prepared_for: Duration,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<TxnId>, ParticipantError>> {
        Box::pin(
            async move { self.shared.list_in_doubt(prepared_for, limit).await.map_err(silent) },
        )
    }
}

fn unconfirmed() -> Fate {
    Fate::Refused(Refusal::Rejected(Bytes::from_static(
        b"the connection broke, or the wait for a standby was canceled",
    )))
}

fn silent(error: PostgresError) -> ParticipantError {
    ParticipantError::Unavailable(Box::new(error))
}

async fn answer_to(
    client: &Client,
    statement: &str,
) -> Result<Vec<SimpleQueryMessage>, PostgresError> {
    answer(client.simple_query(statement)).await
}

/// Whether the server itself reported this error. In that case, the connection is still usable.
fn is_answer(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|error| error.parsed_severity() == Some(Severity::Error))
}

/// Why a commit cannot begin. `None` if a connection or the wait for a standby has failed.
fn refusal_before_commit(error: &PostgresError) -> Option<Refusal> {
    match error {
        PostgresError::Busy => Some(Refusal::Full),
        PostgresError::Postgres(error) if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => {
            Some(Refusal::Full)
        }
        PostgresError::Postgres(error) => refusal(error),
        _ => None,
    }
}

/// The reason why the server rolled back the branch. `None` if the branch might still exist.
fn refusal(error: &tokio_postgres::Error) -> Option<Refusal> {
    if !is_answer(error) {
        return None;
    }
    let code = error.code()?;
    let conflicts = [
        &SqlState::T_R_SERIALIZATION_FAILURE,
        &SqlState::T_R_DEADLOCK_DETECTED,
        &SqlState::LOCK_NOT_AVAILABLE,
    ];
    Some(if conflicts.contains(&code) {
        Refusal::Conflict
    } else if code.code().starts_with("53") {
        // Codes that start with 53 report an exhausted resource. For example, the server has
        // reached `max_prepared_transactions`.
        Refusal::Full
    } else {
        let message = error.as_db_error().map_or("", |error| error.message());
        Refusal::Rejected(Bytes::copy_from_slice(message.as_bytes()))
    })
}

/// Restores a 64-bit transaction id from its lower 32 bits, which are all that `pg_prepared_xacts`
/// shows. `end` is the `xmax` of the current snapshot. The full id differs from `end` by less than
/// 2^31.
fn full_xid(short: u32, end: u64) -> Xid {
    let beyond = short.wrapping_sub(end as u32) as i32;
    Xid(end.wrapping_add_signed(beyond.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_transaction_ids_are_completed() {
        const EPOCH: u64 = 1 << 32;
        // The id of a prepared transaction can be `>= end`, where `end` is the snapshot's `xmax`.
        // This is because `xmax` rises above the id only when that transaction or a later one ends.
        assert_eq!(full_xid(700, 700), Xid(700));
        assert_eq!(full_xid(705, 3 * EPOCH + 700), Xid(3 * EPOCH + 705));
        assert_eq!(full_xid(2, 3 * EPOCH - 1), Xid(3 * EPOCH + 2));
        assert_eq!(full_xid(700, 701), Xid(700));
        assert_eq!(full_xid(700, 3 * EPOCH + 701), Xid(3 * EPOCH + 700));
        assert_eq!(full_xid(u32::MAX - 4, 3 * EPOCH + 10), Xid(3 * EPOCH - 5));
    }
}
