//! A replicated SQLite database. Start three nodes, each in its own terminal:
//!
//! ```text
//! PEERS="127.0.0.1:5201 127.0.0.1:5202 127.0.0.1:5203"
//! cargo run -p conclave-embed --example sqlite -- data/1 127.0.0.1:5201 $PEERS
//! ```
//!
//! Each line of the input is a query, or statements that run as one transaction. The lines
//! `.add ADDRESS`, `.add_non_voter ADDRESS`, `.remove ADDRESS` and `.backup FILE` manage the group.

use std::{io::stdin, path::Path};

use conclave_embed::{Builder, FileMachine, Frozen, InFile, Node, StorageError};
use rusqlite::{
    Connection, ErrorCode, MAIN_DB,
    backup::NO_PROGRESS,
    hooks::{AuthAction, AuthContext, Authorization},
    types::Value,
};

pub(crate) struct Database(Connection);

impl FileMachine for Database {
    type Command = String;
    /// The number of changed rows, or the reason why the statements had no effect.
    type Reply = Result<u64, String>;

    fn open(path: &Path) -> Result<Self, StorageError> {
        let connection = Connection::open(path)?;
        // In this mode, a commit does not wait for the disk, and a reader does not block it.
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "NORMAL")?;
        connection.execute_batch(
            "CREATE TABLE IF NOT EXISTS _replica (id INTEGER PRIMARY KEY, position, syncs);
             INSERT OR IGNORE INTO _replica VALUES (1, x'', 0)",
        )?;
        Ok(Self(connection))
    }

    fn position(&self) -> Result<Vec<u8>, StorageError> {
        Ok(self.0.query_one("SELECT position FROM _replica", [], |row| row.get(0))?)
    }

    fn apply(&mut self, sql: String, position: &[u8]) -> Result<Self::Reply, StorageError> {
        match self.run(&sql, position) {
            Ok(rows) => Ok(Ok(rows)),
            Err(why) if is_failure_of_this_node(&why) => Err(why.into()),
            Err(invalid) => {
                if !self.0.is_autocommit() {
                    self.0.execute_batch("ROLLBACK")?;
                }
                self.run("", position)?;
                Ok(Err(invalid.to_string()))
            }
        }
    }

    fn sync(&mut self, position: &[u8]) -> Result<(), StorageError> {
        self.0.pragma_update(None, "synchronous", "FULL")?;
        // SQLite syncs only if a row really changes, and the position can be the same.
        self.0.execute("UPDATE _replica SET position = ?, syncs = syncs + 1", [position])?;
        Ok(self.0.pragma_update(None, "synchronous", "NORMAL")?)
    }

    fn freeze(&self) -> Result<Frozen, StorageError> {
        let reader = Self(Connection::open(self.0.path().ok_or("the database has no file")?)?);
        // From its first read on, a transaction sees no later commit.
        reader.0.execute_batch("BEGIN")?;
        reader.position()?;
        Ok(Box::new(move |copy| Ok(reader.0.backup(MAIN_DB, copy, NO_PROGRESS)?)))
    }
}

impl Database {
    fn run(&mut self, sql: &str, position: &[u8]) -> rusqlite::Result<u64> {
        self.0.execute_batch("BEGIN")?;
        let before = self.0.total_changes();
        self.0.authorizer(Some(refuse_local_effects))?;
        let outcome = self.0.execute_batch(sql);
        self.0.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        outcome?;
        let rows = self.0.total_changes() - before;
        self.0.execute("UPDATE _replica SET position = ?", [position])?;
        self.0.execute_batch("COMMIT")?;
        Ok(rows)
    }

    pub(crate) fn query(&self, sql: &str) -> rusqlite::Result<Vec<Vec<Value>>> {
        let mut statement = self.0.prepare(sql)?;
        let columns = statement.column_count();
        statement
            .query_map([], |row| (0..columns).map(|column| row.get(column)).collect())?
            .collect()
    }
}

/// Every other error comes from the statement, so all nodes get it.
fn is_failure_of_this_node(error: &rusqlite::Error) -> bool {
    use ErrorCode::{
        AuthorizationForStatementDenied, ConstraintViolation, TooBig, TypeMismatch, Unknown,
    };
    let of_statement =
        [Unknown, ConstraintViolation, TypeMismatch, TooBig, AuthorizationForStatementDenied];
    error.sqlite_error_code().is_some_and(|code| !of_statement.contains(&code))
}

/// Refuses the usual ways in which a statement gets another effect on each node. It does not see a
/// function in the `DEFAULT` of a column, or a table that reaches the largest rowid.
fn refuse_local_effects(context: AuthContext<'_>) -> Authorization {
    const LOCAL: &str = "random randomblob date time datetime julianday unixepoch strftime \
        timediff current_date current_time current_timestamp changes total_changes \
        last_insert_rowid";
    let is_local = match context.action {
        AuthAction::Function { function_name } => {
            LOCAL.split(' ').any(|name| name == function_name)
        }
        AuthAction::Insert { table_name: "sqlite_temp_master" }
        | AuthAction::Transaction { .. }
        | AuthAction::Pragma { .. }
        | AuthAction::Attach { .. } => true,
        AuthAction::Read { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. } => table_name == "_replica",
        _ => false,
    };
    if is_local { Authorization::Deny } else { Authorization::Allow }
}

async fn answer(node: &Node<InFile<Database>>, line: &str) -> Result<String, StorageError> {
    match line.split_once(' ') {
        Some((".add", address)) => node.add(address).await?,
        Some((".add_non_voter", address)) => node.add_non_voter(address).await?,
        Some((".remove", address)) => node.remove(address).await?,
        Some((".backup", path)) => node.back_up(path).await?,
        Some((word, _)) if word.eq_ignore_ascii_case("select") => {
            return Ok(format!("{:?}", node.read(|database| database.query(line)).await??));
        }
        _ => return Ok(format!("{} rows", node.propose_once(line.to_owned()).await??)),
    }
    Ok("done".to_owned())
}

pub(crate) async fn serve(arguments: &[String]) -> Result<(), StorageError> {
    let [directory, address, peers @ ..] = arguments else {
        return Err("give a directory, this node's address, and the addresses of all nodes".into());
    };
    let node = Builder::new(directory, address, peers).start(InFile::<Database>::new()).await?;
    println!("ready");
    for line in stdin().lines() {
        match answer(&node, line?.trim()).await {
            Ok(answer) => println!("ok: {answer}"),
            Err(why) => println!("error: {why}"),
        }
    }
    node.shutdown().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), StorageError> {
    serve(&std::env::args().skip(1).collect::<Vec<_>>()).await
}
