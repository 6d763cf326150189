//! Tests PostgreSQL as a participant while its server hangs. The mock server runs in memory, and
//! supports only the part of the protocol that a participant uses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_commit::{
    CommitError, MemoryLog, Options, TransactionManager,
    postgres::{Connect, Connected, Postgres, PostgresError},
    twopc::{
        BoxFuture, Cause, Outcome, Participant, ParticipantError, ParticipantId, Patience, Rule,
        Transaction, TxnId,
    },
};
use futures::future::try_join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    time::{sleep, timeout},
};
use tokio_postgres::{Config, NoTls};

/// The transaction id that the mock server reports for every transaction.
const XID: u64 = 700;

/// Time for which the server hangs before it closes the connection.
const HANGS_FOR: Duration = Duration::from_secs(3_600);

/// A server that hangs on one kind of statement: it executes the statement but sends no answer.
#[derive(Debug)]
struct HangingServer {
    at: &'static str,
    /// Maximum number of columns in the server's answers.
    columns_max: usize,
}

const HANGS_AT_PREPARE: HangingServer = HangingServer { at: "PREPARE TRANSACTION", columns_max: 9 };

impl Connect for HangingServer {
    fn connect(&self) -> BoxFuture<'_, Result<Connected, tokio_postgres::Error>> {
        Box::pin(async {
            let (near, far) = duplex(4_096);
            tokio::spawn(serve(far, self.at, self.columns_max));
            let (client, connection) = Config::new().user("test").connect_raw(near, NoTls).await?;
            Ok((client, Box::pin(connection) as _))
        })
    }
}

/// Serves one connection until the client closes it.
async fn serve(
    mut stream: DuplexStream,
    hangs_at: &str,
    columns_max: usize,
) -> std::io::Result<()> {
    let startup = stream.read_i32().await?;
    read(&mut stream, startup).await?;
    let ready = message(b'Z', b"I");
    stream.write_all(&[message(b'R', &[0; 4]), ready.clone()].concat()).await?;
    loop {
        let _query = stream.read_u8().await?;
        let length = stream.read_i32().await?;
        let statement = String::from_utf8_lossy(&read(&mut stream, length).await?).into_owned();
        let xid = XID.to_string();
        let mut row = match &statement {
            statement if statement.contains(hangs_at) => {
                sleep(HANGS_FOR).await;
                return Ok(());
            }
            statement if statement.contains("pg_xact_status") => vec!["t", "in progress"],
            statement if statement.contains("SHOW") => vec!["9"],
            _ => vec![xid.as_str()],
        };
        row.truncate(columns_max);
        let (mut columns, mut values) = (count(row.len()), count(row.len()));
        for value in row {
            // The name of the column is empty, so it takes only one byte. The other 18 bytes
            // describe the column's type.
            columns.extend([0; 19]);
            values.extend(i32::try_from(value.len()).unwrap().to_be_bytes());
            values.extend(value.as_bytes());
        }
        let answer = [
            message(b'T', &columns),
            message(b'D', &values),
            message(b'C', b"SELECT 1\0"),
            ready.clone(),
        ];
        stream.write_all(&answer.concat()).await?;
    }
}

fn count(columns: usize) -> Vec<u8> {
    i16::try_from(columns).unwrap().to_be_bytes().to_vec()
}

/// Reads the rest of a message. `length` also counts the four bytes of the length itself.
async fn read(stream: &mut DuplexStream, length: i32) -> std::io::Result<Vec<u8>> {
    let mut body = vec![0; usize::try_from(length).unwrap() - 4];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = i32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[tag], &length[..], body].concat()
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_counts_until_it_closes() {
    let database = Postgres::new("test", ParticipantId(1), HANGS_AT_PREPARE).unwrap();
    for sequence in 1..=64 {
        let branch = database.begin().await.unwrap();
        let vote =
            database.prepare(TxnId { sequence, ..TxnId::default() }, branch.part(), Patience::None);
        let vote = timeout(Duration::from_secs(15), vote)
            .await
            .expect("another connection finds the outcome");
        assert!(matches!(vote, Err(ParticipantError::Refused(_))), "{vote:?}");
    }
    let refused = database.begin().await;
    assert!(
        matches!(refused, Err(PostgresError::Busy)),
        "the server has not closed any connection: {refused:?}"
    );
    sleep(HANGS_FOR).await;
    database.begin().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_connection_ends_with_an_error() {
    let database = Postgres::new("test", ParticipantId(1), HANGS_AT_PREPARE).unwrap();
    let branches = try_join_all((0..64).map(|_| database.begin())).await.unwrap();
    let refused = timeout(Duration::from_secs(15), database.begin()).await.expect("an answer");
    assert!(matches!(refused, Err(PostgresError::Busy)), "{refused:?}");
    drop(branches);
    database.begin().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_an_error() {
    for at in ["SHOW", "BEGIN"] {
        let server = HangingServer { at, columns_max: 9 };
        let database = Postgres::new("test", ParticipantId(1), server).unwrap();
        let refused = timeout(Duration::from_secs(15), database.begin()).await.expect("an answer");
        assert!(matches!(refused, Err(PostgresError::Silent)), "{at}: {refused:?}");
    }
}

/// A rule that looks only at a transaction's `terms`. It aborts if `terms` is empty. Otherwise, it
/// commits, with `terms` as the result.
struct ByTerms;

impl Rule for ByTerms {
    fn outcome(&self, terms: &Bytes, _: &[Bytes]) -> Outcome {
        if terms.is_empty() { Outcome::Abort } else { Outcome::Commit(terms.clone()) }
    }
}

#[tokio::test(start_paused = true)]
async fn a_custom_rule_decides_for_a_single_database_too() {
    const ID: ParticipantId = ParticipantId(1);
    let commit = async |hangs_at, terms: &'static str| {
        let server = HangingServer { at: hangs_at, columns_max: 9 };
        let database = Postgres::new("test", ID, server).unwrap();
        let log = Arc::new(MemoryLog::default());
        let manager = TransactionManager::start_with(log, Options::of("m"), Arc::new(ByTerms));
        manager.register(ID, Arc::new(database.clone()));
        let branch = database.begin().await.unwrap();
        let (parts, terms) = (vec![(ID, branch.part())], Bytes::from_static(terms.as_bytes()));
        manager.commit(Transaction { parts, terms, ..Transaction::default() }).await
    };
    assert_eq!(commit("nothing", "else").await.unwrap().path, "else");
    let aborted = commit("COMMIT", "").await;
    assert_eq!(aborted, Err(CommitError::Aborted(Cause::Votes(vec![Bytes::new()]))));
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_lacks_columns_is_an_error() {
    let server = HangingServer { at: "nothing", columns_max: 0 };
    let database = Postgres::new("test", ParticipantId(1), server).unwrap();
    let refused = database.begin().await;
    assert!(matches!(refused, Err(PostgresError::Answer(_))), "{refused:?}");
}
