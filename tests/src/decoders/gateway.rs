//! Tests the decoders of the JSON gateway.

use conclave_gateway::json::MessageType;
use conclave_gateway::objects::Objects;

/// Request types with all kinds of fields.
const TYPES: [&str; 5] = [
    "etcdserverpb.TxnRequest",
    "etcdserverpb.RangeRequest",
    "etcdserverpb.WatchRequest",
    "etcdserverpb.AuthRoleGrantPermissionRequest",
    "v3electionpb.ProclaimRequest",
];

/// Splits a body into JSON objects. The body arrives in parts of `part_bytes` bytes. Returns:
///
/// - the objects;
/// - whether invalid data follows them;
/// - the bytes of an incomplete last object.
fn split(data: &[u8], part_bytes: usize) -> (Vec<Vec<u8>>, bool, Vec<u8>) {
    let (mut objects, mut found) = (Objects::default(), Vec::new());
    for part in data.chunks(part_bytes) {
        objects.push(part);
        loop {
            match objects.take() {
                Ok(Some(object)) => found.push(object.to_vec()),
                Ok(None) => break,
                Err(_) => return (found, true, Vec::new()),
            }
        }
    }
    (found, false, objects.rest().to_vec())
}

/// Uses the bytes as the body of a request to the gateway. The first byte, a digit, selects the
/// message type. The result must not depend on how the body is split into chunks. Every accepted
/// message must survive a round trip through JSON.
pub(super) fn requests(data: &[u8]) {
    let Some((first, body)) = data.split_first() else { return };
    let kind = MessageType::named(TYPES[usize::from(first.wrapping_sub(b'0')) % TYPES.len()])
        .expect("a known type");
    let (found, is_broken, rest) = split(body, usize::MAX);
    assert_eq!(split(body, 7), (found.clone(), is_broken, rest.clone()));
    assert!(rest.is_empty() || kind.from_json(&rest).is_err(), "an incomplete object is accepted");
    for object in found {
        let Ok(message) = kind.from_json(&object) else { continue };
        let json = kind.to_json(message.clone().into()).expect("a message that was just written");
        // `json` and `object` can differ, because the gateway omits unknown fields and writes each
        // value in only one way. So the test compares the decoded messages.
        assert_eq!(kind.from_json(&json).expect("the gateway's own JSON"), message);
    }
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    [
        r#"0{"compare":[{"result":"EQUAL","target":1,"key":"Zm9v","createRevision":"0"}],"success":[{"request_put":{"key":"Zm9v","value":"_-8","lease":7}}],"failure":[{"requestTxn":{"failure":[{"request_range":{"key":"Zm9v"}}]}}]}"#,
        r#"1{"key":"AA==","range_end":"AA","limit":1e2,"sort_order":"DESCEND","serializable":true,"unknown":[{}]} {"key":null}"#,
        r#"2{"create_request":{"key":"Zm9v","start_revision":-2,"filters":["NOPUT",1]}}{"cancel_request":{"watch_id":"9223372036854775807"}}"#,
        r#"3{"name":"r\u00f6le\n","perm":{"permType":"READWRITE","key":"Zm9v"}}"#,
        r#"4{"leader":{"name":"ZQ==","rev":18446744073709551615},"value":"\/+8="}"#,
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
