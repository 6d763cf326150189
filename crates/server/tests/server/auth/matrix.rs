//! Calls every method of the API as every kind of user. The expected verdicts come from a
//! deliberately simple table.

use conclave_api::authpb::permission::Type;
use conclave_api::conclave::v1::{HistoryRequest, KeysRequest};
use conclave_api::etcdserverpb::{
    AlarmRequest, AuthRoleGetRequest, AuthUserAddRequest, AuthUserGetRequest, CompactionRequest,
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, request_op,
    watch_request::RequestUnion,
};
use conclave_api::prost::Message;
use conclave_api::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use conclave_api::v3lockpb::{LockRequest, UnlockRequest};
use futures::stream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use super::{USERS, by, start_with_users};
use crate::backend::Running;

/// A codec that passes messages through unchanged, because they are already encoded.
#[derive(Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(into, &message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let length = bytes::Buf::remaining(from);
        Ok(Some(bytes::Buf::copy_to_bytes(from, length).to_vec()))
    }
}

/// A valid request for a method. It uses only keys between `k` and `l`. Most methods accept an
/// empty message.
fn request(method: &str, user: &str) -> Vec<u8> {
    let key = || bytes::Bytes::from("k");
    let range = || RangeRequest { key: key(), ..RangeRequest::default() };
    let leader = || Some(LeaderKey { key: key(), ..LeaderKey::default() });
    // Each user has its own lock, so that the users do not wait for each other.
    let name = || bytes::Bytes::from(format!("k-{user}"));
    match method {
        "Range" | "RangeStream" => range().encode_to_vec(),
        "Put" => PutRequest { key: key(), ..PutRequest::default() }.encode_to_vec(),
        "DeleteRange" => {
            DeleteRangeRequest { key: key(), ..DeleteRangeRequest::default() }.encode_to_vec()
        }
        "Txn" => {
            let put = PutRequest { key: key(), ..PutRequest::default() };
            let put = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
            let compare = vec![Compare { key: key(), ..Compare::default() }];
            TxnRequest { compare, success: vec![put], failure: Vec::new() }.encode_to_vec()
        }
        "Compact" => CompactionRequest { revision: 1, physical: false }.encode_to_vec(),
        "Watch" => {
            let create = WatchCreateRequest { key: key(), ..WatchCreateRequest::default() };
            let request_union = Some(RequestUnion::CreateRequest(create));
            WatchRequest { request_union }.encode_to_vec()
        }
        "LeaseGrant" => LeaseGrantRequest { ttl: 60, id: 0 }.encode_to_vec(),
        "Alarm" => AlarmRequest::default().encode_to_vec(),
        "UserAdd" => {
            let (name, password) = ("new".to_owned(), "new".to_owned());
            AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() }.encode_to_vec()
        }
        "UserGet" => AuthUserGetRequest { name: "root".to_owned() }.encode_to_vec(),
        "RoleGet" => AuthRoleGetRequest { role: "root".to_owned() }.encode_to_vec(),
        "Lock" => LockRequest { name: name(), lease: 0 }.encode_to_vec(),
        "Unlock" => UnlockRequest { key: key() }.encode_to_vec(),
        "Campaign" => CampaignRequest { name: name(), lease: 0, value: key() }.encode_to_vec(),
        "Proclaim" => ProclaimRequest { leader: leader(), value: key() }.encode_to_vec(),
        "Resign" => ResignRequest { leader: leader() }.encode_to_vec(),
        "Keys" => KeysRequest { prefix: key(), ..KeysRequest::default() }.encode_to_vec(),
        "History" => HistoryRequest { key: key(), ..HistoryRequest::default() }.encode_to_vec(),
        "Leader" | "Observe" => LeaderRequest { name: key() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// Returns the permission that a method needs. "any" means that any user can call it.
fn needed(path: &str) -> &'static str {
    let (service, method) = path.rsplit_once('/').unwrap();
    match method {
        _ if service == "/grpc.health.v1.Health" => "nothing",
        "Authenticate" | "AuthStatus" => "nothing",
        "Caller" => "nothing",
        "MemberList" | "Status" | "Alarm" => "any",
        // The answers contain only what the caller is allowed to read. The test
        // `console::users::a_reader_sees_only_its_keys_and_root_sees_everything` checks this.
        "Now" | "Fleet" | "Report" | "Series" | "Busy" | "Leases" | "Locks" | "Watches" => "any",
        "Keys" | "History" => "read",
        "Placement" | "Survey" => "read all",
        "Check" if service.ends_with(".Room") => "read all",
        "List" if service.ends_with(".Nodes") || service.ends_with(".Transactions") => "read all",
        // A lease with keys needs more permissions than a lease without keys. The leases in this
        // test have no keys.
        "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseLeases" => {
            "any"
        }
        "Range" | "RangeStream" | "Watch" | "Leader" | "Observe" => "read",
        "Put" | "DeleteRange" | "Unlock" => "write",
        "Txn" | "Lock" | "Campaign" | "Proclaim" | "Resign" => "both",
        _ => "root",
    }
}

fn may(user: &str, needed: &str) -> bool {
    match user {
        "root" => true,
        "nobody" => needed == "nothing",
        "without-role" => matches!(needed, "nothing" | "any"),
        "reader" => matches!(needed, "nothing" | "any" | "read"),
        "writer" => matches!(needed, "nothing" | "any" | "write"),
        "both" => !matches!(needed, "root" | "read all"),
        "all-reader" => matches!(needed, "nothing" | "any" | "read" | "read all"),
        _ => unreachable!("{user}"),
    }
}

/// Calls a method. Returns the error text if the server denies permission. Returns `None` for any
/// other outcome, including other errors.
async fn refusal(running: &Running, path: &'static str, user: &str) -> Option<String> {
    let method = path.rsplit_once('/').unwrap().1;
    let mut call = Request::new(stream::iter([request(method, user)]));
    if user != "nobody" {
        let token = running.token(user).await;
        call.metadata_mut().insert("token", token.parse().unwrap());
    }
    let mut grpc = Grpc::new(running.channel());
    grpc.ready().await.unwrap();
    let answer = grpc.streaming(call, PathAndQuery::from_static(path), Raw).await;
    let first = match answer {
        Ok(answer) => answer.into_inner().message().await,
        Err(status) => Err(status),
    };
    let text = match first {
        // The server refuses a watch with a response message, not with an error status.
        Ok(Some(answer)) if method == "Watch" && path.contains("etcdserverpb") => {
            WatchResponse::decode(answer.as_slice()).unwrap().cancel_reason
        }
        Ok(_) => String::new(),
        Err(status) => status.message().to_owned(),
    };
    let refusals = ["user name is empty", "permission denied"];
    refusals.iter().any(|refusal| text.contains(refusal)).then_some(text)
}

#[testbed::test]
#[ignore = "long: tries every method with every kind of user"]
async fn every_method_accepts_exactly_the_users_with_its_permission() {
    let users = ["nobody"].into_iter().chain(USERS.map(|(user, _)| user));
    let users: Vec<_> = users.chain(["all-reader", "root"]).collect();
    assert!(conclave_api::METHODS.len() > 50);
    // For a transaction over several stores, the user needs permissions in each of these stores.
    // The test `stores::transactions::each_store_checks_the_user_of_its_part` checks this.
    let over_stores = "/conclave.v1.Transactions/Txn";
    assert!(conclave_api::METHODS.contains(&over_stores));
    for path in conclave_api::METHODS.iter().filter(|path| **path != over_stores) {
        // Each method gets a new server, because a call by root can change the users or disable
        // authentication. For the same reason, root calls the method last.
        let running = start_with_users().await;
        running.add_user_with("all-reader", Type::Read, "\0", "\0").await;
        running.enable().await;
        let put = PutRequest { key: "k/leader".into(), ..PutRequest::default() };
        running.kv().put(by(&running.token("root").await, put)).await.unwrap();
        for user in &users {
            let refusal = refusal(&running, path, user).await;
            let expected = may(user, needed(path));
            assert_eq!(refusal.is_none(), expected, "{user} calls {path}: {refusal:?}");
            if *user == "nobody" && !expected {
                assert!(refusal.unwrap().contains("user name is empty"), "{path}");
            }
        }
        running.server.shutdown().await;
    }
}
