use conclave_api::mvccpb::{Event, KeyValue};
use conclave_runtime::body_limits::length_of;

use super::*;
use crate::sessions::Cutter;

fn create(watch_id: i64) -> Bytes {
    let request = WatchCreateRequest { key: "k".into(), watch_id, ..WatchCreateRequest::default() };
    request_of(RequestUnion::CreateRequest(request))
}

fn progress(watch_id: i64, revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, watch_id, ..WatchResponse::default() }
}

fn created(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse { created: true, ..progress(watch_id, revision) }
}

/// Each event has one of `keys`, and a value that is longer than the start of a message.
fn events(revision: i64, keys: &[u8], fragment: bool) -> WatchResponse {
    let kv =
        |key| KeyValue { key: vec![key].into(), value: vec![0; 300].into(), ..KeyValue::default() };
    let events = keys.iter().map(|key| Event { kv: Some(kv(*key)), ..Event::default() });
    WatchResponse { events: events.collect(), fragment, ..progress(0, revision) }
}

/// What the client gets if the source sends these responses in chunks of this size.
fn relay(ledger: &mut Watches, responses: &[WatchResponse], size: usize) -> Vec<WatchResponse> {
    let mut cutter = Cutter::default();
    for chunk in Vec::from_iter(responses.iter().map(framed)).concat().chunks(size) {
        assert!(cutter.push(Bytes::copy_from_slice(chunk), ledger, size.is_multiple_of(2)));
    }
    let mut bytes = Bytes::from(Vec::from(cutter.ready).concat());
    std::iter::from_fn(|| unframed(&bytes.split_to(length_of(&bytes)?))).collect()
}

/// The requests for a new source, in short words.
fn resumed(ledger: &mut Watches) -> Vec<String> {
    let words = |message: Bytes| match unframed::<WatchRequest>(&message).unwrap().request_union {
        Some(RequestUnion::CreateRequest(it)) => {
            format!("{} from {}", it.watch_id, it.start_revision)
        }
        Some(RequestUnion::CancelRequest(it)) => format!("cancel {}", it.watch_id),
        _ => "progress".to_owned(),
    };
    ledger.resume().0.into_iter().map(words).collect()
}

/// A ledger whose watches were created at revision 10.
fn with_watches(count: i64) -> Watches {
    let mut ledger = Watches::default();
    for id in 0..count {
        ledger.asks(create(0));
        relay(&mut ledger, &[created(id, 10)], 1_000);
    }
    ledger
}

#[test]
fn a_new_source_gets_each_watch_and_each_request_without_an_answer() {
    let mut ledger = with_watches(3);
    let ended = WatchResponse { canceled: true, ..progress(2, 13) };
    relay(&mut ledger, &[events(12, b"a", false), ended], 1_000);
    for request in [cancellation(1), create(0), create(4), create(0), cancellation(4)] {
        ledger.asks(request);
    }
    ledger.asks(request_of(RequestUnion::ProgressRequest(WatchProgressRequest {})));
    let expected = [
        "0 from 13",
        "1 from 11",
        "cancel 1",
        "3 from 0",
        "4 from 0",
        "5 from 0",
        "cancel 4",
        "progress",
    ];
    assert_eq!(resumed(&mut ledger), expected);
    assert_eq!(resumed(&mut ledger), expected, "an attempt can fail");
    let answers = [created(0, 20), created(1, 20), created(3, 20)];
    assert_eq!(relay(&mut ledger, &answers, 1_000), [created(3, 20)]);
}

#[test]
fn a_mark_moves_only_the_watches_that_its_source_has() {
    let mut ledger = with_watches(2);
    assert_eq!(relay(&mut ledger, &[progress(MARK, 20)], 1_000), []);
    assert_eq!(resumed(&mut ledger), ["0 from 21", "1 from 21"]);
    relay(&mut ledger, &[created(0, 30), progress(MARK, 30)], 1_000);
    assert_eq!(ledger.farewell(), [framed(&progress(0, 30)), framed(&progress(1, 20))]);
    assert_eq!(resumed(&mut ledger), ["0 from 31", "1 from 21"]);
}

#[test]
fn a_revision_in_fragments_continues_after_its_last_event() {
    for size in [1, 2, 7, 130, 131, 100_000] {
        let mut ledger = with_watches(1);
        let first = [events(11, b"a", false), events(12, b"bc", true), events(12, b"d", true)];
        assert_eq!(relay(&mut ledger, &first, size), first);
        assert_eq!(resumed(&mut ledger), ["0 from 12"]);
        let again = [
            created(0, 20),
            events(12, b"bc", true),
            events(12, b"de", true),
            events(12, b"f", false),
            events(13, b"g", false),
        ];
        let rest = [events(12, b"e", true), events(12, b"f", false), events(13, b"g", false)];
        assert_eq!(relay(&mut ledger, &again, size), rest, "in chunks of {size}");
        assert_eq!(resumed(&mut ledger), ["0 from 14"]);
    }
}

#[test]
fn half_a_message_of_another_member_does_not_reach_the_client() {
    let mut ledger = with_watches(1);
    let mut cutter = Cutter::default();
    assert!(cutter.push(framed(&events(11, b"a", false)).slice(..200), &mut ledger, true));
    assert!(cutter.ready.is_empty() && cutter.is_between_messages());
    assert_eq!(resumed(&mut ledger), ["0 from 11"]);
}

#[test]
fn a_message_is_held_back_only_within_the_share_of_its_store() {
    let account = conclave_fair::Budget::new(4 << 20).account(16);
    let start = framed(&events(11, &[0; 3_000], false)).slice(..200);
    let held = Vec::from_iter((0..8).map(|_| {
        let mut cutter = Cutter { account: account.clone(), ..Cutter::default() };
        assert!(cutter.push(start.clone(), &mut with_watches(1), true));
        cutter
    }));
    assert!(held[0].is_between_messages() && !held[7].is_between_messages());
    assert!(held.iter().map(|cutter| cutter.held.capacity()).sum::<usize>() < 4 << 20);
}

#[test]
fn the_stream_ends_if_the_new_source_refuses_a_watch() {
    let mut ledger = with_watches(1);
    ledger.resume();
    let refusal = WatchResponse { canceled: true, ..created(ALL_WATCHES, 20) };
    assert_eq!(ledger.answers(&framed(&refusal)), Relay::End);
}
