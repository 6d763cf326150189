//! Tests watches against a model, with random changes, clients and delays. Also has separate tests
//! for individual rules of etcd's watches.

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    DeleteRangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request,
};
use conclave_fair::Account;
use conclave_kv::{
    Reader,
    watch::{Body, Courier, Errand, Frame, Hub, Options, StreamId, Work},
};
use proptest::{collection::vec, prelude::*};

use crate::{
    harness::{Replica, bytes, put},
    watch_model::{Client, Twin, Write, events, revision_of},
};

/// Reads the next page of changes that the hub needs for its watches, and delivers this page to the
/// hub. Returns false if the hub needs no page.
pub(crate) fn page(hub: &mut Hub, reader: &Reader, page_bytes: usize) -> bool {
    let Some(work) = hub.work(reader.revision()) else { return false };
    read(hub, reader, work, page_bytes).deliver(hub).unwrap();
    true
}

fn read(hub: &Hub, reader: &Reader, work: Work, page_bytes: usize) -> Errand {
    let mut errand = Errand::fetch(work, reader, page_bytes);
    if errand.ask(hub) {
        errand.complete(reader);
    }
    errand
}

pub(crate) fn op(write: &Write) -> RequestOp {
    let request = match write {
        Write::Put(key, value) => Request::RequestPut(put(key, value)),
        Write::Delete(from, end) => Request::RequestDeleteRange(DeleteRangeRequest {
            key: bytes(from),
            range_end: bytes(end),
            prev_kv: false,
        }),
    };
    RequestOp { request: Some(request) }
}

/// A write in a nested transaction.
pub(crate) fn nested(write: Write) -> RequestOp {
    let txn = TxnRequest { success: vec![op(&write)], ..TxnRequest::default() };
    RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// A store with its model, its hub and its clients. The hub serves the watches of the clients.
struct World {
    replica: Replica,
    twin: Twin,
    hub: Hub,
    clients: Vec<(StreamId, Client)>,
    /// A page that was read but not delivered yet.
    pending: Option<Errand>,
    page_bytes: usize,
}

/// The result of a check. The error describes what is wrong.
type Verdict = Result<(), String>;

impl World {
    fn new(options: Options) -> Self {
        let mut hub = Hub::new(options, 1);
        let clients = (0..3).map(|_| (hub.open(), Client::default())).collect();
        Self {
            replica: Replica::with_cache(200),
            twin: Twin::new(),
            hub,
            clients,
            pending: None,
            page_bytes: options.page_bytes,
        }
    }

    fn write(&mut self, writes: &[Write]) {
        let txn = TxnRequest { success: writes.iter().map(op).collect(), ..TxnRequest::default() };
        if self.replica.txn(&txn).is_ok() {
            self.twin.write(writes);
        }
        assert_eq!(self.replica.reader.revision(), self.twin.revision);
    }

    fn compact(&mut self, revision: i64) {
        if self.replica.compact(revision).is_ok() {
            self.twin.compacted = revision;
        }
    }

    fn create(&mut self, client: usize, request: WatchCreateRequest) {
        let (stream, client) = &mut self.clients[client];
        if self.hub.has_room(*stream) {
            client.asked.push(request.clone());
            self.hub.create(*stream, &request, self.replica.reader.now());
        }
    }

    /// Simulates a restart: a new hub serves the watches. All clients get new streams.
    fn restart(&mut self, options: Options) {
        self.pending = None;
        self.hub = Hub::new(options, self.replica.reader.revision());
        for (stream, client) in &mut self.clients {
            (*stream, *client) = (self.hub.open(), Client::default());
        }
    }

    /// Makes a client read at most `frames` frames. Returns false if there was no frame.
    fn take(&mut self, client: usize, frames: usize) -> Result<bool, String> {
        let (stream, client) = &mut self.clients[client];
        for taken in 0..frames {
            let Some(frame) = self.hub.take(*stream) else { return Ok(taken > 0) };
            client.receive(&frame, &self.twin)?;
        }
        Ok(true)
    }

    /// Makes all clients read until no frame is left.
    fn deliver_all(&mut self) -> Verdict {
        if let Some(errand) = self.pending.take() {
            errand.deliver(&mut self.hub).unwrap();
        }
        loop {
            let mut quiet = true;
            while page(&mut self.hub, &self.replica.reader, self.page_bytes) {
                quiet = false;
            }
            for client in 0..self.clients.len() {
                quiet &= !self.take(client, usize::MAX)?;
            }
            if quiet {
                break;
            }
        }
        for (_, client) in &self.clients {
            client.missing(&self.twin)?;
        }
        let stats = self.hub.stats();
        let live: usize = self
            .clients
            .iter()
            .map(|(_, client)| client.watches.values().filter(|seen| !seen.ended).count())
            .sum();
        if (stats.behind, stats.pending_events, stats.watches) == (0, 0, live) {
            Ok(())
        } else {
            Err(format!("{stats:?} with {live} watches"))
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<Write>),
    Compact(u8),
    Freeze,
    Thaw,
    Install,
    Crash,
    Create(usize, WatchCreateRequest),
    Cancel(usize, i64),
    AskProgress(usize),
    TellProgress,
    Close(usize),
    Take(usize, usize),
    Page,
    /// A courier delivers a page. Between its steps, these other steps change the store.
    Courier(Vec<Step>),
    ReadPage,
    GivePage,
}

fn key() -> impl Strategy<Value = String> {
    "[abc]{1,2}"
}

fn write() -> impl Strategy<Value = Write> {
    prop_oneof![
        6 => (key(), "[xyz]{0,40}").prop_map(|(key, value)| Write::Put(key, value)),
        1 => key().prop_map(|key| Write::Delete(key, String::new())),
        1 => (key(), key()).prop_map(|(from, end)| Write::Delete(from, end)),
    ]
}

fn request() -> impl Strategy<Value = WatchCreateRequest> {
    let ranges = prop_oneof![
        key().prop_map(|key| (key, String::new())),
        (key(), key()).prop_map(|(key, end)| (key, end)),
        key().prop_map(|key| (key, "\0".to_owned())),
        Just(("a".to_owned(), "z".to_owned())),
    ];
    let filters = prop::sample::select(vec![vec![], vec![], vec![], vec![0], vec![1]]);
    let start = prop_oneof![Just(0), 0..60_i64, Just(2)];
    let id = prop::sample::select(vec![0, 0, 0, 1, 2, 9]);
    (ranges, filters, start, id, any::<(bool, bool, bool)>()).prop_map(
        |(
            (key, range_end),
            filters,
            start_revision,
            watch_id,
            (prev_kv, fragment, progress_notify),
        )| {
            WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                start_revision,
                progress_notify,
                filters,
                prev_kv,
                watch_id,
                fragment,
            }
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let client = || 0..3_usize;
    let between = prop_oneof![
        3 => vec(write(), 1..5).prop_map(Step::Write),
        1 => any::<u8>().prop_map(Step::Compact),
        4 => prop::sample::select(vec![Step::Freeze, Step::Thaw, Step::Install]),
    ];
    prop_oneof![
        12 => vec(write(), 1..5).prop_map(Step::Write),
        1 => any::<u8>().prop_map(Step::Compact),
        1 => Just(Step::Freeze),
        1 => Just(Step::Thaw),
        1 => prop::sample::select(vec![Step::Install, Step::Crash, Step::Thaw, Step::Thaw]),
        4 => (client(), request()).prop_map(|(client, request)| Step::Create(client, request)),
        1 => (client(), 0..4_i64).prop_map(|(client, id)| Step::Cancel(client, id)),
        1 => client().prop_map(Step::AskProgress),
        1 => Just(Step::TellProgress),
        1 => client().prop_map(Step::Close),
        4 => (client(), 1..6_usize).prop_map(|(client, frames)| Step::Take(client, frames)),
        3 => Just(Step::Page),
        8 => vec(between, 0..4).prop_map(Step::Courier),
        3 => Just(Step::ReadPage),
        4 => Just(Step::GivePage),
    ]
}

fn run(world: &mut World, options: Options, step: Step) -> Verdict {
    match step {
        Step::Write(writes) => world.write(&writes),
        Step::Compact(part) => {
            let revision = world.twin.revision * i64::from(part) / 255;
            world.compact(revision);
        }
        Step::Freeze => world.replica.freeze(),
        Step::Thaw => world.replica.thaw(),
        Step::Install => {
            // Install a snapshot of another replica that has applied the same log. The hub and its
            // streams continue to use the same reader.
            let mut other = Replica::with_cache(0);
            other.follow(&world.replica.log);
            other.checkpoint();
            if world.replica.log.len() > 1 {
                world.replica.thaw();
                world.replica.install_from(&other, 300);
            }
        }
        Step::Crash => {
            world.replica.crash();
            world.restart(options);
        }
        Step::Create(client, request) => world.create(client, request),
        Step::Cancel(client, id) => {
            let stream = world.clients[client].0;
            world.hub.cancel(stream, id, world.replica.reader.now());
        }
        Step::AskProgress(client) => {
            let stream = world.clients[client].0;
            world.hub.ask_progress(stream, world.replica.reader.now());
        }
        Step::TellProgress => world.hub.tell_progress(0, 1),
        Step::Close(client) => {
            world.hub.close(world.clients[client].0);
            world.clients[client] = (world.hub.open(), Client::default());
        }
        Step::Take(client, frames) => return world.take(client, frames).map(drop),
        Step::Page => {
            if world.pending.is_none() {
                page(&mut world.hub, &world.replica.reader, world.page_bytes);
            }
        }
        Step::Courier(mut between) => {
            run(world, options, Step::GivePage)?;
            let mut courier = Courier::new(&mut world.hub, Account::default());
            if between.len() % 2 == 0 {
                courier.short_step(&mut world.hub, &world.replica.reader);
            }
            let mut next = world.hub.work(world.replica.reader.revision());
            while let Some(work) = next {
                courier.step(&mut world.hub, &world.replica.reader, work, true).unwrap();
                next = courier.unfinished();
                if next.is_some()
                    && let Some(step) = between.pop()
                {
                    run(world, options, step)?;
                }
            }
        }
        Step::ReadPage => {
            if world.pending.is_none()
                && let Some(work) = world.hub.work(world.replica.reader.revision())
            {
                world.pending =
                    Some(read(&world.hub, &world.replica.reader, work, world.page_bytes));
            }
        }
        Step::GivePage => {
            if let Some(errand) = world.pending.take() {
                errand.deliver(&mut world.hub).unwrap();
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn every_watch_gets_every_change_once_and_in_order(
        steps in vec(step(), 1..150),
        small in (1..600_usize, 1..600_usize, 1..300_usize),
        page_bytes in prop_oneof![1..20_usize, 1..900_usize],
    ) {
        let (queue_bytes_max, response_bytes_max, fragment_bytes_max) = small;
        let options =
            Options { queue_bytes_max, response_bytes_max, fragment_bytes_max, page_bytes };
        let mut world = World::new(options);
        for step in steps {
            let told = format!("{step:?}");
            if let Err(wrong) = run(&mut world, options, step) {
                return Err(TestCaseError::fail(format!("{wrong}, after {told}")));
            }
        }
        if let Err(wrong) = world.deliver_all() {
            return Err(TestCaseError::fail(format!("{wrong}, in the end")));
        }
    }
}

fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// A store, the hub that serves its watches, and one stream of watches.
struct Plain {
    replica: Replica,
    hub: Hub,
    stream: StreamId,
}

impl Plain {
    fn new(options: Options) -> Self {
        let mut hub = Hub::new(options, 1);
        let stream = hub.open();
        Self { replica: Replica::new(), hub, stream }
    }

    fn create(&mut self, request: &WatchCreateRequest) {
        self.hub.create(self.stream, request, self.replica.reader.now());
    }

    fn pump(&mut self) {
        while page(&mut self.hub, &self.replica.reader, 1 << 20) {}
    }

    fn take(&mut self) -> Vec<Frame> {
        std::iter::from_fn(|| self.hub.take(self.stream)).collect()
    }

    /// The messages of the stream in short form.
    fn told(&mut self) -> Vec<String> {
        self.take().iter().map(short).collect()
    }
}

fn short(frame: &Frame) -> String {
    let what = match &frame.body {
        Body::Events { fragment, .. } => {
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            let events = events(frame).into_iter().map(|event| {
                let kv = event.kv.clone().unwrap();
                let before = event
                    .prev_kv
                    .as_ref()
                    .map_or(String::new(), |kv| format!(" was {}", text(&kv.value)));
                let value = if event.r#type == 1 { "gone".to_owned() } else { text(&kv.value) };
                format!("{}={value}@{}{before}", text(&kv.key), revision_of(&event))
            });
            format!(
                "{}{}",
                events.collect::<Vec<_>>().join(", "),
                if *fragment { " …" } else { "" }
            )
        }
        Body::Refused(why) => format!("refused: {why}"),
        body => format!("{body:?}"),
    };
    format!("{} at {}: {what}", frame.watch_id, frame.revision)
}

#[test]
fn a_watch_gets_the_history_and_then_new_changes() {
    let mut plain = Plain::new(Options::default());
    plain.replica.set("a", "1");
    plain.replica.set("b", "1");
    plain.create(&watch("a", "", 1));
    plain.create(&WatchCreateRequest { prev_kv: true, ..watch("a", "c", 0) });
    plain.pump();
    plain.replica.set("a", "2");
    plain.replica.delete("a", "c");
    plain.pump();
    let expected = [
        "0 at 3: Created",
        "1 at 3: Created",
        "0 at 2: a=1@2",
        "0 at 5: a=2@4, a=gone@5",
        "1 at 5: a=2@4 was 1, a=gone@5 was 2, b=gone@5 was 1",
    ];
    assert_eq!(plain.told(), expected);
}

#[test]
fn a_watch_from_a_future_revision_gets_no_older_change() {
    let mut plain = Plain::new(Options::default());
    plain.create(&watch("a", "", 4));
    plain.hub.ask_progress(plain.stream, plain.replica.reader.now());
    for value in ["2", "3", "4", "5"] {
        plain.replica.set("a", value);
        plain.pump();
    }
    // The client requested progress at revision 1. But the watch starts at revision 4, so the
    // answer must wait until the store reaches revision 3.
    assert_eq!(
        plain.told(),
        ["0 at 1: Created", "-1 at 3: Progress", "0 at 4: a=4@4", "0 at 5: a=5@5"]
    );
}

#[test]
fn a_watch_of_compacted_revisions_ends_with_the_oldest_available_one() {
    let mut plain = Plain::new(Options::default());
    for value in ["2", "3", "4"] {
        plain.replica.set("a", value);
    }
    plain.replica.delete("a", "");
    plain.replica.compact(5).unwrap();
    for _ in 0..3 {
        plain.replica.checkpoint();
    }
    plain.create(&watch("a", "", 4));
    plain.create(&WatchCreateRequest { prev_kv: true, ..watch("a", "", 5) });
    plain.pump();
    // A deletion at exactly the compaction revision is delivered. An old version of etcd lost such
    // a deletion.
    let expected =
        ["0 at 5: Created", "0 at 5: Compacted(5)", "1 at 5: Created", "1 at 5: a=gone@5"];
    assert_eq!(plain.told(), expected);
}

#[test]
fn refusals_have_the_texts_of_etcd() {
    let mut plain = Plain::new(Options::default());
    for request in [
        watch("b", "a", 0),
        watch("a", "a", 0),
        watch("a", "", -1),
        WatchCreateRequest { watch_id: 7, ..watch("a", "", 0) },
        WatchCreateRequest { watch_id: 7, ..watch("a", "", 0) },
        watch("", "\0", 0),
        watch(&"k".repeat(40_000), "", 0),
    ] {
        plain.create(&request);
    }
    let now = plain.replica.reader.now();
    plain.hub.cancel(plain.stream, 99, now);
    plain.hub.cancel(plain.stream, 7, now);
    plain.hub.cancel(plain.stream, 7, now);
    let expected = [
        "-1 at 1: refused: mvcc: watcher range is empty",
        "-1 at 1: refused: mvcc: watcher range is empty",
        "-1 at 1: refused: etcdserver: mvcc: required revision has been compacted",
        "7 at 1: Created",
        "-1 at 1: refused: mvcc: duplicate watch ID provided on the WatchStream",
        "0 at 1: Created",
        "-1 at 1: refused: etcdserver: request is too large",
        "7 at 1: Canceled",
    ];
    assert_eq!(plain.told(), expected);
}

#[test]
fn a_slow_client_is_parked_and_reads_the_history_later() {
    let options = Options { queue_bytes_max: 2000, ..Options::default() };
    let mut plain = Plain::new(options);
    let quick = plain.hub.open();
    plain.create(&watch("a", "", 0));
    plain.hub.create(quick, &watch("a", "", 0), plain.replica.reader.now());
    let mut seen = 0;
    for at in 0..1000 {
        plain.replica.set("a", &format!("value {at}"));
        plain.pump();
        while plain.hub.take(quick).is_some() {
            seen += 1;
        }
        if at % 100 == 0 {
            plain.replica.checkpoint();
        }
    }
    assert_eq!(seen, 1001, "the other client's watch keeps up");
    let stats = plain.hub.stats();
    assert!(stats.behind == 1 && stats.pending_events < 20, "{stats:?}");
    let mut values = 0;
    loop {
        let frames = plain.take();
        if frames.is_empty() {
            break;
        }
        values += frames.iter().flat_map(events).count();
        plain.pump();
    }
    assert_eq!((values, plain.hub.stats().behind), (1000, 0));
}

#[test]
fn a_watch_catches_up_although_each_page_finds_a_new_revision() {
    let mut plain = Plain::new(Options::default());
    plain.replica.set("a", "old");
    plain.create(&watch("b", "", 0));
    plain.create(&watch("a", "", 1));
    for _ in 0..10 {
        plain.replica.set("b", "new");
        page(&mut plain.hub, &plain.replica.reader, 1 << 20);
    }
    assert!(plain.told().iter().any(|told| told.ends_with("a=old@2")));
}

#[test]
fn a_new_watch_of_the_past_waits_while_the_synced_ones_have_a_backlog() {
    let mut plain = Plain::new(Options::default());
    plain.replica.set("a", "old");
    plain.create(&watch("b", "", 0));
    plain.create(&watch("a", "", 2));
    for _ in 0..3 {
        plain.replica.set("b", "new");
    }
    while page(&mut plain.hub, &plain.replica.reader, 1) {}
    assert!(plain.told()[5].ends_with("a=old@2"));
}

#[test]
fn a_parked_watch_ends_if_its_next_change_is_compacted() {
    let options = Options { queue_bytes_max: 300, ..Options::default() };
    let mut plain = Plain::new(options);
    plain.create(&watch("a", "", 0));
    for at in 0..50 {
        plain.replica.set("a", &format!("value {at}"));
        plain.pump();
    }
    plain.replica.compact(50).unwrap();
    for _ in 0..3 {
        plain.replica.checkpoint();
    }
    plain.take();
    plain.pump();
    assert_eq!(plain.told(), ["0 at 51: Compacted(50)"]);
    assert_eq!(plain.hub.stats().watches, 0);
}

#[test]
fn a_watch_that_keeps_up_loses_no_change_to_a_compaction() {
    let mut plain = Plain::new(Options::default());
    plain.create(&watch("a", "", 0));
    for at in 0..50 {
        plain.replica.set("a", &format!("{at}"));
    }
    // The store is compacted before any watch has received the puts.
    plain.replica.compact(51).unwrap();
    plain.pump();
    assert_eq!(plain.take().iter().flat_map(events).count(), 50);
}

/// There are 10,000 watches on one shared key, and 100,000 watches that each have a separate key.
/// All these watches belong to 100 streams.
#[test]
fn each_of_very_many_watches_gets_only_its_own_changes() {
    const SHARED: usize = 10_000;
    const OWN: usize = 100_000;
    let mut plain = Plain::new(Options::default());
    let streams: Vec<StreamId> = (0..100).map(|_| plain.hub.open()).collect();
    for at in 0..SHARED + OWN {
        plain.stream = streams[at % streams.len()];
        let key = if at < SHARED { "shared".to_owned() } else { format!("own/{at}") };
        plain.create(&watch(&key, "", 0));
        assert_eq!(plain.take().len(), 1);
    }
    assert_eq!(plain.hub.stats().watches, SHARED + OWN);
    let mut heard_of = |key: &str| {
        plain.replica.set(key, "1");
        plain.pump();
        let mut heard = Vec::new();
        for stream in &streams {
            plain.stream = *stream;
            heard.extend(
                plain.take().iter().map(|frame| (*stream, frame.watch_id, events(frame).len())),
            );
        }
        heard
    };
    let heard = heard_of("shared");
    assert_eq!(heard.len(), SHARED);
    assert!(heard.iter().all(|(_, watch_id, count)| (0..100).contains(watch_id) && *count == 1));
    for at in [SHARED, SHARED + 777, SHARED + OWN - 1] {
        let nth = (at / streams.len()) as i64;
        assert_eq!(heard_of(&format!("own/{at}")), [(streams[at % streams.len()], nth, 1)]);
    }
    for stream in streams {
        plain.hub.close(stream);
    }
    assert_eq!(plain.hub.stats().watches, 0);
}

#[test]
fn idle_watches_get_regular_progress_and_all_get_it_on_request() {
    let mut plain = Plain::new(Options::default());
    plain.create(&WatchCreateRequest { progress_notify: true, ..watch("a", "", 0) });
    plain.create(&watch("b", "", 0));
    plain.hub.tell_progress(0, 1);
    plain.replica.set("a", "2");
    plain.replica.set("c", "3");
    plain.pump();
    plain.hub.tell_progress(0, 1);
    plain.hub.tell_progress(0, 1);
    plain.hub.ask_progress(plain.stream, plain.replica.reader.now());
    let expected = [
        "0 at 1: Created",
        "1 at 1: Created",
        "0 at 1: Progress",
        "0 at 2: a=2@2",
        "0 at 3: Progress",
        "-1 at 3: Progress",
    ];
    assert_eq!(plain.told(), expected);
    plain.replica.set("c", "4");
    // The progress message must wait until everything up to the store's current revision is
    // delivered.
    plain.hub.ask_progress(plain.stream, plain.replica.reader.now());
    assert_eq!(plain.told(), [""; 0]);
    plain.pump();
    assert_eq!(plain.told(), ["-1 at 4: Progress"]);
}

#[test]
fn a_large_revision_is_split_only_if_the_client_accepts_fragments() {
    let options = Options { fragment_bytes_max: 100, ..Options::default() };
    let mut plain = Plain::new(options);
    plain.create(&WatchCreateRequest { fragment: true, ..watch("k", "l", 0) });
    plain.create(&watch("k", "l", 0));
    let writes: Vec<Write> =
        (0..4).map(|at| Write::Put(format!("k{at}"), "x".repeat(30))).collect();
    let txn = TxnRequest { success: writes.iter().map(op).collect(), ..TxnRequest::default() };
    plain.replica.txn(&txn).unwrap();
    plain.pump();
    let frames = plain.take();
    let shape: Vec<_> = frames[2..]
        .iter()
        .map(|frame| {
            (
                frame.watch_id,
                events(frame).len(),
                matches!(frame.body, Body::Events { fragment: true, .. }),
            )
        })
        .collect();
    assert_eq!(shape, [(0, 2, true), (0, 2, false), (1, 4, false)]);
}

#[test]
fn the_whole_history_survives_restarts_without_a_compaction() {
    let mut plain = Plain::new(Options::default());
    for at in 0..2000 {
        plain.replica.set(&format!("key/{:04}", at % 700), &format!("{at}"));
        if at % 100 == 99 {
            plain.replica.checkpoint();
        }
        if at % 700 == 699 {
            plain.replica.crash();
        }
    }
    plain.create(&watch("", "\0", 1));
    let mut next = 2;
    loop {
        while page(&mut plain.hub, &plain.replica.reader, 10_000) {}
        let frames = plain.take();
        if frames.is_empty() {
            break;
        }
        for event in frames.iter().flat_map(events) {
            assert_eq!(revision_of(&event), next);
            next += 1;
        }
    }
    assert_eq!(next, 2002);
}

#[test]
fn pages_have_no_gaps_while_the_store_changes() {
    let mut replica = Replica::with_cache(0);
    let reader = replica.reader.clone();
    let last = 20_001;
    let reading = std::thread::spawn(move || {
        let mut next = 2;
        let (mut pages, mut largest) = (0, 0);
        while next <= last {
            let changes = reader.changes(next, 20_000).unwrap();
            assert!(changes.from() == next && changes.through() >= next - 1);
            // Check that no change is missing: each revision has exactly one change.
            assert_eq!(changes.len() as i64, changes.through() + 1 - next);
            next = changes.through() + 1;
            (pages, largest) = (pages + 1, largest.max(changes.len()));
            if changes.is_empty() {
                std::thread::yield_now();
            }
        }
        (pages, largest)
    });
    for at in 2..=last {
        replica.set(&format!("key{:03}", at % 300), "value");
        match at % 500 {
            100 => replica.freeze(),
            300 => replica.write(),
            301 => replica.machine_checkpointed(),
            _ => {}
        }
    }
    let (pages, largest) = reading.join().unwrap();
    assert!(pages > 10 && largest > 1, "{pages} pages, of at most {largest} changes");
}

/// As in etcd, one nested transaction can put a key, and the next one can delete this key at the
/// same revision. A watch that follows the newest changes sees both changes, but the history has
/// only the deletion.
#[test]
fn two_changes_of_a_key_in_one_revision_have_the_same_previous_value() {
    let mut plain = Plain::new(Options::default());
    plain.replica.set("a", "1");
    plain.create(&WatchCreateRequest { prev_kv: true, ..watch("a", "", 0) });
    let ops = vec![
        nested(Write::Put("a".to_owned(), "2".to_owned())),
        nested(Write::Delete("a".to_owned(), String::new())),
    ];
    plain.replica.txn(&TxnRequest { success: ops, ..TxnRequest::default() }).unwrap();
    plain.pump();
    plain.replica.checkpoint();
    plain.create(&WatchCreateRequest { prev_kv: true, ..watch("a", "", 3) });
    plain.pump();
    let expected = [
        "0 at 2: Created",
        "0 at 3: a=2@3 was 1, a=gone@3 was 1",
        "1 at 3: Created",
        "1 at 3: a=gone@3 was 1",
    ];
    assert_eq!(plain.told(), expected);
}

#[test]
fn open_watches_are_listed_in_pages_with_the_revision_that_they_have_reached() {
    let mut replica = Replica::with_cache(200);
    let mut hub = Hub::new(Options::default(), 1);
    let [first, second] = [hub.open(), hub.open()];
    let create = |hub: &mut Hub, stream, key: &str, range_end: &str, start_revision| {
        let (key, range_end) = (bytes(key), bytes(range_end));
        let request =
            WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        hub.create(stream, &request, replica.reader.now());
    };
    create(&mut hub, first, "a", "", 0);
    create(&mut hub, first, "b", "\0", 0);
    create(&mut hub, second, "c", "d", 0);
    replica.set("a", "1");
    while page(&mut hub, &replica.reader, 1_000) {}
    hub.create(
        second,
        &WatchCreateRequest { key: bytes("a"), start_revision: 2, ..Default::default() },
        replica.reader.now(),
    );
    let all = hub.list(None, 10);
    let shown: Vec<_> = all
        .iter()
        .map(|of| (of.stream, of.id, of.key.to_vec(), of.range_end.to_vec(), of.reached))
        .collect();
    let of = |stream, id, key: &str, end: &str, reached| {
        (stream, id, key.as_bytes().to_vec(), end.as_bytes().to_vec(), reached)
    };
    assert_eq!(
        shown,
        [
            of(first, 0, "a", "", 2),
            of(first, 1, "b", "\0", 2),
            of(second, 0, "c", "d", 2),
            of(second, 1, "a", "", 1),
        ]
    );
    let (mut pages, mut after) = (Vec::new(), None);
    while let Some(watch) = hub.list(after, 1).pop() {
        after = Some((watch.stream.number(), watch.id));
        pages.push(watch);
    }
    assert_eq!(pages, all);
}
