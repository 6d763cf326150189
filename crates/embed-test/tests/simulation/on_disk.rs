//! Runs both kinds of state on disk. Their clients also test `propose_once`.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use conclave_embed::{
    Engine, FileMachine, Frozen, InFile, OnDisk, StorageError,
    storage::{MapMachine, MapReader},
};
use conclave_embed_test::Simulation;

const NONE: u8 = 0;
const COUNTS_IN_MEMORY: u8 = 1;
const FREEZES_LATE: u8 = 2;

/// A file with the position in its first line, and a line for each sold seat.
struct Seats<const MISTAKE: u8> {
    path: PathBuf,
    position: Vec<u8>,
    sales: String,
    next_seat: usize,
}

impl<const MISTAKE: u8> Seats<MISTAKE> {
    fn text(&self) -> String {
        let position: Vec<_> = self.position.iter().map(u8::to_string).collect();
        format!("{}\n{}", position.join(" "), self.sales)
    }
}

impl<const MISTAKE: u8> FileMachine for Seats<MISTAKE> {
    type Command = u64;
    type Reply = ();

    fn open(path: &Path) -> Result<Self, StorageError> {
        let text = if path.exists() { fs::read_to_string(path)? } else { "\n".to_owned() };
        let (position, sales) = text.split_once('\n').ok_or("the file has no position")?;
        let position =
            position.split_whitespace().map(str::parse).collect::<Result<Vec<u8>, _>>()?;
        let next_seat = if MISTAKE == COUNTS_IN_MEMORY { 0 } else { sales.lines().count() };
        fs::write(path, &text)?;
        Ok(Self { path: path.to_owned(), position, sales: sales.to_owned(), next_seat })
    }

    fn position(&self) -> Result<Vec<u8>, StorageError> {
        Ok(self.position.clone())
    }

    fn apply(&mut self, order: u64, position: &[u8]) -> Result<(), StorageError> {
        self.sales += &format!("{} {order}\n", self.next_seat);
        self.next_seat += 1;
        self.sync(position)
    }

    /// A simulated crash never interrupts this method, so it needs no transaction.
    fn sync(&mut self, position: &[u8]) -> Result<(), StorageError> {
        self.position = position.to_vec();
        Ok(fs::write(&self.path, self.text())?)
    }

    fn freeze(&self) -> Result<Frozen, StorageError> {
        if MISTAKE == FREEZES_LATE {
            let path = self.path.clone();
            return Ok(Box::new(move |copy| Ok(fs::copy(path, copy).map(drop)?)));
        }
        let text = self.text();
        Ok(Box::new(move |copy| Ok(fs::write(copy, text)?)))
    }
}

fn in_file<const MISTAKE: u8>() -> Simulation<InFile<Seats<MISTAKE>>> {
    Simulation::on_disk(InFile::<Seats<MISTAKE>>::new, |seats| seats.sales.clone())
        .clients(3, async |node, call| node.propose_once(call.number()).await)
        .when_quiet(|seats| {
            let sales = seats.sales.lines().filter_map(|sale| sale.split_once(' '));
            let mut orders: Vec<_> = sales.map(|(_, order)| order).collect();
            orders.sort_unstable();
            assert!(!orders.is_empty());
            assert_eq!(orders.windows(2).find(|pair| pair[0] == pair[1]), None);
        })
}

fn in_map() -> Simulation<OnDisk<MapReader>> {
    let state = || {
        OnDisk::new(|storage| {
            Ok(MapMachine::open(storage.store()?, |map, order| {
                let value = if map.get(order)?.is_some() { "twice" } else { "once" };
                map.put(order, value)?;
                Ok(value.into())
            }))
        })
    };
    let contents = |reader: &MapReader| reader.read(|map| map.list("")).unwrap();
    Simulation::on_disk(state, contents)
        .clients(3, async |node, call| {
            let reply = node.propose_once(call.number().to_string().into()).await;
            reply.inspect(|reply| assert_eq!(reply, "once"))
        })
        .when_quiet(move |reader| {
            let orders = contents(reader);
            assert!(!orders.is_empty());
            assert_eq!(orders.iter().find(|(_, value)| value != "once"), None);
        })
}

fn both_kinds_pass(engine: Engine, seeds: Range<u64>) {
    in_file::<NONE>().configure(move |node| node.engine(engine)).seeds(seeds.clone()).run();
    in_map().configure(move |node| node.engine(engine)).seeds(seeds).run();
}

#[test]
fn right_programs_pass() {
    both_kinds_pass(Engine::Raft, 1..2);
}

#[test]
#[ignore = "long: many seeds"]
fn right_programs_pass_many_seeds() {
    both_kinds_pass(Engine::Raft, 10..18);
    both_kinds_pass(Engine::Paxos, 20..28);
}

#[test]
#[should_panic = "their states differ"]
fn a_value_that_the_file_lacks_is_found() {
    in_file::<COUNTS_IN_MEMORY>().run();
}

#[test]
#[should_panic = "a snapshot must have the state at the slot"]
fn a_late_read_in_freeze_is_found() {
    in_file::<FREEZES_LATE>().run();
}

#[test]
fn a_view_may_fail_before_the_first_command() {
    let view = |seats: &Seats<NONE>| seats.sales.lines().last().unwrap().to_owned();
    Simulation::on_disk(InFile::<Seats<NONE>>::new, view)
        .clients(3, async |node, call| node.propose_once(call.number()).await)
        .rounds(1)
        .seeds(1..2)
        .run();
}
