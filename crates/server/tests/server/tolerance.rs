//! Sends unusual requests that this server must accept, because etcd's server accepts them. HTTP/2
//! libraries would refuse some of these requests.

use conclave_api::etcdserverpb::{LeaseKeepAliveRequest, PutRequest, PutResponse, RangeResponse};

use crate::backend::start;
use crate::requests::get;
use crate::wire::{Wire, request};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

/// Valid, unusual and invalid values of the header `:authority`. etcd's clients send some of them.
const AUTHORITIES: [&str; 20] = [
    "127.0.0.1:2379",
    "#initially=[http://127.0.0.1:2379]",
    "#initially=[http://a:2379;http://b:2379;unix:///tmp/x]",
    "127.0.0.1:2379/",
    "db.example:2379/prefix?x=1#y",
    "%2Ftmp%2Fx",
    "/tmp/x",
    "unix:///tmp/x",
    "unix:x.sock:0",
    "",
    " ",
    "a:1,b:2",
    "a b",
    "a:1:2",
    "::1",
    "[::1",
    "user@",
    "a%zz",
    "b\u{fc}cher.example",
    "db.example",
];

#[testbed::test]
async fn requests_with_any_authority_are_served() {
    let running = start(|_| {});
    for authority in AUTHORITIES {
        let mut wire = Wire::connect(&running).await;
        // The second request has the same headers, so it contains only indexes into the
        // connection's HPACK table.
        for stream in [1, 3] {
            wire.headers(stream, &request(RANGE, authority.as_bytes()));
            wire.message(stream, &get("k"), true);
            let answer = wire.answer::<RangeResponse>(stream).await;
            assert_eq!(
                answer.map(|answer| answer.header.unwrap().member_id),
                Ok(0xa),
                "{authority:?}"
            );
        }
    }
    running.server.shutdown().await;
}

/// A proxy sends the requests of many clients over one connection, with different headers. So the
/// connection's HPACK table changes constantly.
#[testbed::test]
async fn requests_of_one_connection_may_have_different_authorities() {
    let running = start(|_| {});
    let mut wire = Wire::connect(&running).await;
    for round in 0..2_000 {
        let (stream, is_put) = (2 * round + 1, round % 3 == 0);
        let authority = AUTHORITIES[(round * round) as usize % 7 + round as usize / 200].as_bytes();
        let own = "#".repeat(round as usize * 31 % 257);
        let mut fields = request(if is_put { PUT } else { RANGE }, authority);
        fields.extend([("x-own", own.as_bytes()), ("user-agent", b"grpc-go/1.38.0")]);
        wire.headers(stream, &fields);
        if is_put {
            wire.message(stream, &PutRequest { key: "k".into(), ..PutRequest::default() }, true);
            let revision =
                wire.answer::<PutResponse>(stream).await.unwrap().header.unwrap().revision;
            assert_eq!(revision, i64::from(round) / 3 + 2);
        } else {
            wire.message(stream, &get("k"), true);
            assert_eq!(
                wire.answer::<RangeResponse>(stream).await.unwrap().count,
                1,
                "request {round}"
            );
        }
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn headers_may_be_long_unusual_and_not_ascii() {
    let running = start(|_| {});
    let token = vec![b'x'; 16_000];
    for tokens in [0, 1, 2, 50] {
        let mut fields = request(RANGE, b"#");
        fields.extend::<[(&str, &[u8]); 8]>([
            ("host", b"elsewhere:1"),
            ("user-agent", b"\xff\xfe grpc-go/1.7.5 \t()"),
            ("te", b"trailers"),
            ("x-name", "Zo\u{eb}".as_bytes()),
            ("x-empty", b""),
            ("x-bin", b"AAEC/w"),
            ("grpc-accept-encoding", b"identity,deflate,gzip"),
            ("grpc-timeout", b"4999999u"),
        ]);
        fields.extend((0..tokens).map(|_| ("token", &token[..])));
        let mut wire = Wire::connect(&running).await;
        for stream in [1, 3] {
            wire.headers(stream, &fields);
            wire.message(stream, &get("k"), true);
            let answer = wire.answer::<RangeResponse>(stream).await;
            assert!(answer.is_ok(), "{tokens} tokens of 16 kB: {answer:?}");
        }
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_may_cancel_thousands_of_requests_at_once() {
    let running = start(|_| {});
    let mut wire = Wire::connect(&running).await;
    for stream in (1..20_000).step_by(2) {
        wire.headers(stream, &request(RANGE, b"a"));
        wire.message(stream, &get("k"), true);
        wire.cancel(stream);
    }
    wire.headers(20_001, &request(RANGE, b"a"));
    wire.message(20_001, &get("k"), true);
    let answer = wire.answer::<RangeResponse>(20_001).await;
    assert!(answer.is_ok(), "{answer:?}");
    running.server.shutdown().await;
}

/// After a reconnect, a client can send renewals for all its leases before it reads any answer.
/// HTTP/2 flow control limits the number of unread answers. At this limit, the server stops reading
/// requests. It must resume as soon as the client reads the answers.
#[testbed::test]
async fn tens_of_thousands_of_buffered_renewals_are_answered() {
    const RENEWALS: usize = 50_000;
    let running = start(|_| {});
    running.grant(7).await;
    let mut wire = Wire::connect(&running).await;
    wire.headers(1, &request("/etcdserverpb.Lease/LeaseKeepAlive", b"a"));
    for number in 1..=RENEWALS {
        wire.message(1, &LeaseKeepAliveRequest { id: 7 }, number == RENEWALS);
    }
    wire.send().await;
    wire.take_more(1, 1 << 30);
    let answers = wire.body(1).await.unwrap();
    let one = answers.len() / RENEWALS;
    assert!(one > 5 && answers.len() == one * RENEWALS, "{} bytes", answers.len());
    running.server.shutdown().await;
}
