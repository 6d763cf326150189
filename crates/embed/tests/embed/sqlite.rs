//! Tests the example `sqlite`: against the suite for state machines, and as real processes.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Lines, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use conclave_embed::{Engine, FileMachine, Frozen, StorageError, check_file_machine};

use crate::{
    example::{Database, serve},
    fixture::{Group, PATIENCE, free_address},
};

/// The arguments of the example, one in each line.
const ARGUMENTS: &str = "CONCLAVE_SQLITE_ARGUMENTS";
/// The size of the database that a new node joins.
const MEGABYTES: &str = "CONCLAVE_SQLITE_MEGABYTES";

#[test]
fn the_example_passes_the_suite_for_state_machines() {
    let commands = [
        "CREATE TABLE seats (number INTEGER PRIMARY KEY, owner UNIQUE)",
        "INSERT INTO seats (owner) VALUES ('a'), ('b')",
        "nonsense",
        "INSERT INTO seats (owner) VALUES ('c'); INSERT OR ROLLBACK INTO seats VALUES (1, 'd')",
        "UPDATE seats SET owner = 'e' WHERE number = 1",
        "INSERT INTO seats (owner) VALUES (random())",
        "DELETE FROM seats WHERE number = 2",
        "CREATE INDEX owners ON seats (owner)",
        "INSERT INTO seats (owner) VALUES ('f')",
    ];
    let contents = |database: &Database| database.query("SELECT * FROM seats").ok();
    check_file_machine(tempfile::tempdir().unwrap().path(), &commands.map(str::to_owned), contents);
}

/// The example, but its `apply` does not store the position.
struct Forgetful(Database);

impl FileMachine for Forgetful {
    type Command = String;
    type Reply = Result<u64, String>;

    fn open(path: &Path) -> Result<Self, StorageError> {
        Database::open(path).map(Self)
    }

    fn position(&self) -> Result<Vec<u8>, StorageError> {
        self.0.position()
    }

    fn apply(&mut self, sql: String, _: &[u8]) -> Result<Self::Reply, StorageError> {
        self.0.apply(sql, &self.position()?)
    }

    fn sync(&mut self, position: &[u8]) -> Result<(), StorageError> {
        self.0.sync(position)
    }

    fn freeze(&self) -> Result<Frozen, StorageError> {
        self.0.freeze()
    }
}

#[test]
#[should_panic = "`FileMachine::apply` has not stored the position"]
fn a_machine_that_forgets_the_position_fails_at_its_first_command() {
    let commands = ["a", "b", "c"].map(|table| format!("CREATE TABLE {table} (x)"));
    check_file_machine(tempfile::tempdir().unwrap().path(), &commands, |_: &Forgetful| ());
}

#[test]
fn statements_with_local_effects_are_refused_and_change_only_the_position() {
    let directory = tempfile::tempdir().unwrap();
    let mut database = Database::open(&directory.path().join("data")).unwrap();
    database.apply("CREATE TABLE t (x)".to_owned(), b"0").unwrap().unwrap();
    for sql in [
        "INSERT INTO t VALUES (RANDOM())",
        "INSERT INTO t VALUES (CURRENT_TIMESTAMP)",
        "INSERT INTO t VALUES (1); COMMIT",
        "INSERT INTO t SELECT syncs FROM _replica",
        "CREATE TEMP TABLE u (x)",
        "DROP TABLE _replica",
        "CREATE TRIGGER x AFTER UPDATE ON _replica BEGIN INSERT INTO t VALUES (1); END",
        "PRAGMA synchronous = OFF",
    ] {
        let reply = database.apply(sql.to_owned(), sql.as_bytes()).unwrap();
        assert!(reply.is_err(), "{sql}");
        assert_eq!(database.position().unwrap(), sql.as_bytes());
        assert!(database.query("SELECT * FROM t").unwrap().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "no check: the other tests run the example in this way"]
async fn the_example() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        serve(&arguments.lines().map(str::to_owned).collect::<Vec<_>>()).await.unwrap();
    }
}

/// A process of the example. Dropping the value sends SIGKILL.
struct Server {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Server {
    fn start(group: &Group, address: &str) -> Self {
        let directory = group.directory.path().join(address).display().to_string();
        let arguments = [&directory, address, address, &group.addresses.join("\n")].join("\n");
        let mut process = Command::new(env::current_exe().unwrap())
            .args(["--exact", "sqlite::the_example", "--ignored", "--nocapture"])
            .env(ARGUMENTS, arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, output }
    }

    fn send(&mut self, line: &str) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    fn answer(&mut self) -> String {
        let is_answer = |line: &String| line.starts_with("ok: ") || line.starts_with("error: ");
        self.output.by_ref().map(Result::unwrap).find(is_answer).expect("the example has ended")
    }

    fn change(&mut self, sql: &str) {
        self.send(sql);
        let answer = self.answer();
        assert!(answer.starts_with("ok: "), "{answer}");
    }

    /// Repeats a request while the node is not ready for it.
    fn ask(&mut self, line: &str, patience: Duration) -> String {
        let began = Instant::now();
        loop {
            self.send(line);
            let answer = self.answer();
            if answer.starts_with("ok: ") {
                return answer;
            }
            assert!(began.elapsed() < patience, "{line}: {answer}");
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn numbers(&mut self, sql: &str, patience: Duration) -> Vec<u64> {
        let answer = self.ask(sql, patience);
        answer.split(['(', ')']).filter_map(|part| part.parse().ok()).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn start_all(group: &Group) -> Vec<Server> {
    group.addresses.iter().map(|address| Server::start(group, address)).collect()
}

#[test]
fn after_kill_9_each_node_has_every_acknowledged_transaction_once() {
    const SELL: &str = "UPDATE stock SET sold = sold + 1; INSERT INTO sales SELECT sold FROM stock";
    let group = Group::new(3, Engine::Raft);
    let mut servers = start_all(&group);
    servers[0].change("CREATE TABLE sales (number); CREATE TABLE stock AS SELECT 0 AS sold");
    let mut sold = 0;
    for round in 0..3 {
        // A back-up takes a checkpoint, so the file is ahead of a checkpoint at the kill.
        let backup = group.directory.path().join("backup");
        servers[round].ask(&format!(".backup {}", backup.display()), PATIENCE);
        (0..100).for_each(|_| servers[round].send(SELL));
        (0..20).for_each(|_| assert_eq!(servers[round].answer(), "ok: 2 rows"));
        servers.clear();
        servers = start_all(&group);
        let sql = "SELECT sold, count(*), count(DISTINCT number) FROM stock, sales";
        let found: Vec<_> =
            servers.iter_mut().map(|server| server.numbers(sql, PATIENCE)).collect();
        let now = found[0][0];
        assert!((sold + 20..=sold + 100).contains(&now), "{now} after {sold}");
        assert_eq!(found, [[now; 3]; 3]);
        sold = now;
    }
}

/// Set `CONCLAVE_SQLITE_MEGABYTES` for a larger database, and add `--nocapture` to see the figures.
#[test]
fn a_new_node_joins_a_database_while_the_others_write() {
    let megabytes: u32 = env::var(MEGABYTES).map_or(8, |size| size.parse().unwrap());
    let patience = PATIENCE + Duration::from_millis(100) * megabytes;
    let group = Group::new(3, Engine::Raft);
    let mut servers = start_all(&group);
    servers[0].change("CREATE TABLE pages (content); CREATE TABLE writes (number)");
    for _ in 0..megabytes {
        servers[0].change("INSERT INTO pages VALUES (printf('%.*c', 1000000, 'x'))");
    }
    let address = free_address();
    let has_joined = AtomicBool::new(false);
    let [writer, adder, _] = &mut servers[..] else { unreachable!() };
    let began = Instant::now();
    let (mut new, writes) = thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut writes = 0;
            while writes == 0 || !has_joined.load(Relaxed) && began.elapsed() < patience {
                writer.change("INSERT INTO writes VALUES (1)");
                writes += 1;
            }
            writes
        });
        let mut new = Server::start(&group, &address);
        adder.ask(&format!(".add {address}"), patience);
        new.ask("SELECT 1", patience);
        has_joined.store(true, Relaxed);
        (new, writing.join().unwrap())
    });
    println!("joined in {:?}, during {writes} writes", began.elapsed());
    let sql = "SELECT sum(length(content)), (SELECT count(*) FROM writes) FROM pages";
    assert_eq!(new.numbers(sql, patience), [u64::from(megabytes) * 1_000_000, writes]);
    let replayed = group.directory.path().join(address).join("machine/0");
    assert!(!replayed.exists(), "the node has not got a snapshot");
    for server in servers.iter().chain([&new]) {
        let status = fs::read_to_string(format!("/proc/{}/status", server.process.id()));
        println!("{:?}", status.unwrap_or_default().lines().find(|line| line.starts_with("VmHWM")));
    }
}
