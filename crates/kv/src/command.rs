//! Encodes and decodes the commands that are proposed to a group, and the replies of the replicas.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_api::{
    conclave::kv::v1::{
        self, Alarm, CatalogFounder, ChangeAlarm, ChangeAuth, CheckpointLeases, Command,
        ExpireLeases, FoundCatalog, LeaseRemaining, RaiseFeatureLevel, RegisterNode, Seal,
        UnregisterNode,
        command::{FeatureOperation, Operation},
    },
    errors::EtcdError,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
        LeaseCheckpointResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
        LeaseRevokeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse,
    },
};
use conclave_consensus::{NodeId, Slot};
use conclave_storage::StateError;
use prost::{
    Message,
    encoding::{
        WireType, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint,
    },
};

use crate::{
    auth::{Caller, Change},
    leases::Granted,
    request_id::{ClientId, RequestId},
};

/// The revision that a command's changes get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Revision {
    /// The revision after the group's last revision.
    #[default]
    Next,
    /// A revision above 0 that the caller has chosen. If the group already has this revision or a
    /// higher one, the command is refused and has no effect.
    At(i64),
}

/// Numbers of the fields of a [`Command`] that this module recognizes without decoding the
/// command.
pub(crate) mod field {
    pub(super) const REVISION: u32 = 1;
    pub(crate) const PUT: u32 = 2;
    pub(crate) const DELETE_RANGE: u32 = 3;
    pub(crate) const TXN: u32 = 4;
    pub(crate) const LEASE_GRANT: u32 = 9;
    pub(super) const LEASE_REVOKE: u32 = 10;
    pub(crate) const TRANSACTION_STEP: u32 = 26;
}

/// Encodes a put as a command.
#[must_use]
pub fn put(revision: Revision, request: &PutRequest) -> Bytes {
    encode(revision, field::PUT, request)
}

/// Encodes a deletion as a command.
#[must_use]
pub fn delete_range(revision: Revision, request: &DeleteRangeRequest) -> Bytes {
    encode(revision, field::DELETE_RANGE, request)
}

/// Encodes a transaction as a command.
#[must_use]
pub fn txn(revision: Revision, request: &TxnRequest) -> Bytes {
    encode(revision, field::TXN, request)
}

/// Encodes a compaction as a command. The command creates no revision.
#[must_use]
pub fn compaction(request: &CompactionRequest) -> Bytes {
    encode(Revision::Next, 5, request)
}

/// Encodes a command that registers a node or replaces its registration. Other nodes reach the node
/// at `peer_urls`: at most [`PEER_URLS_MAX`](crate::registry::PEER_URLS_MAX) URLs of at most
/// [`PEER_URL_BYTES_MAX`](crate::registry::PEER_URL_BYTES_MAX) bytes each. `votes` tells whether
/// the node's replica becomes a voter. The command creates no revision.
#[must_use]
pub fn register_node(id: NodeId, peer_urls: &[String], votes: bool) -> Bytes {
    encode(Revision::Next, 6, &RegisterNode { id: id.0, peer_urls: peer_urls.to_vec(), votes })
}

/// Encodes a command that removes a node's registration. The command creates no revision. The
/// command has no effect if the node is unknown.
#[must_use]
pub fn unregister_node(id: NodeId) -> Bytes {
    encode(Revision::Next, 7, &UnregisterNode { id: id.0 })
}

/// Encodes a command that raises the group's feature level to `level`. The group can then use all
/// features of this level and of lower levels. The command creates no revision. Propose the command
/// only after members that run older versions of Conclave can no longer take part in the group; see
/// [`feature`](crate::feature).
#[must_use]
pub fn raise_feature_level(level: u32) -> Bytes {
    encode(Revision::Next, 13, &RaiseFeatureLevel { level })
}

/// Encodes the grant of a lease as a command. The proposer chooses the id, which must not be 0, and
/// a time to live of at least one second. The command creates no revision.
#[must_use]
pub fn lease_grant(request: &LeaseGrantRequest) -> Bytes {
    encode(Revision::Next, field::LEASE_GRANT, request)
}

/// Encodes the revocation of a lease as a command. The command also deletes the lease's keys.
#[must_use]
pub fn lease_revoke(revision: Revision, request: &LeaseRevokeRequest) -> Bytes {
    encode(revision, field::LEASE_REVOKE, request)
}

/// Encodes a command that ends expired leases. The keys of all these leases are deleted at one
/// revision. The command skips leases that have already ended.
///
/// The leader must find the expired leases and propose the command within one ballot. If it loses
/// the leadership in between, another leader may renew the leases.
#[must_use]
pub fn expire_leases(revision: Revision, leases: &[Granted]) -> Bytes {
    let leases = leases.iter().copied().map(Into::into).collect();
    encode(revision, 11, &ExpireLeases { leases })
}

/// Encodes a command that records the remaining seconds of leases; 0 means the full time to live.
/// The command creates no revision, and skips leases that have already ended.
///
/// The leader must compute the remaining seconds and propose the command within one ballot. If it
/// loses the leadership in between, another leader may renew the leases.
#[must_use]
pub fn checkpoint_leases(leases: &[(Granted, i64)]) -> Bytes {
    let remaining = |(lease, remaining_seconds): &(Granted, i64)| LeaseRemaining {
        lease: Some((*lease).into()),
        remaining_seconds: *remaining_seconds,
    };
    encode(Revision::Next, 12, &CheckpointLeases { leases: leases.iter().map(remaining).collect() })
}

impl From<Granted> for v1::Granted {
    fn from(Granted { id, slot }: Granted) -> Self {
        Self { id, slot: slot.0 }
    }
}

impl From<v1::Granted> for Granted {
    fn from(v1::Granted { id, slot }: v1::Granted) -> Self {
        Self { id, slot: Slot(slot) }
    }
}

/// Encodes a change of users, roles or permissions as a command. The command creates no revision.
/// The reply is [`Reply::Registry`].
#[must_use]
pub fn change_auth(change: Change) -> Bytes {
    encode(Revision::Next, 20, &ChangeAuth { change: Some(change) })
}

/// Encodes a command that changes nothing. The command marks the log position at which all replicas
/// compare their states; see [`Reader::checksum`](crate::Reader::checksum). The reply is
/// [`Reply::Registry`].
#[must_use]
pub fn mark() -> Bytes {
    encode(Revision::Next, 23, &v1::Mark {})
}

/// Encodes a command that raises an alarm. The command creates no revision. The reply is
/// [`Reply::Registry`], even if the alarm is already active. See [`alarms`](crate::alarms).
#[must_use]
pub fn raise_alarm(alarm: &Alarm) -> Bytes {
    encode(Revision::Next, 22, &ChangeAlarm { alarm: Some(*alarm), ends: false })
}

/// Encodes a command that ends an alarm. The command creates no revision. The reply is
/// [`Reply::Registry`], even if the alarm is not active. If [`Alarm::by_quota`] is set, the command
/// does not end an alarm raised by a client.
#[must_use]
pub fn end_alarm(alarm: &Alarm) -> Bytes {
    encode(Revision::Next, 22, &ChangeAlarm { alarm: Some(*alarm), ends: true })
}

/// Encodes a command that names the first replicas (*founders*) of the catalog. The catalog is the
/// group that lists all stores. The command creates no revision. The reply is [`Reply::Registry`],
/// even if the catalog already has founders. See [`stores`](crate::stores).
#[must_use]
pub fn found_catalog(founders: &[CatalogFounder]) -> Bytes {
    encode(Revision::Next, 24, &FoundCatalog { founders: founders.to_vec() })
}

/// Encodes a command that seals a deleted store, or unseals a restored store. A sealed store
/// refuses the commands of clients. The command creates no revision. The reply is
/// [`Reply::Registry`], even if the command has no effect. See [`stores`](crate::stores).
#[must_use]
pub fn seal(seal: Seal) -> Bytes {
    encode(Revision::Next, 25, &seal)
}

/// Adds the caller's identity to a client's command. While authentication is enabled, the store
/// refuses a client's command that names no caller.
#[must_use]
pub fn called_by(command: &[u8], caller: &Caller) -> Bytes {
    extended(command, &Command { caller: Some(caller.clone()), ..Command::default() })
}

/// Adds the client's request id to a command. A command with an id is applied only once, even if it
/// is proposed several times.
#[must_use]
pub fn identified(command: &[u8], RequestId { client, sequence }: RequestId) -> Bytes {
    let client = Bytes::copy_from_slice(&client.0.to_be_bytes());
    let request_id = Some(v1::RequestId { client, sequence });
    extended(command, &Command { request_id, ..Command::default() })
}

/// Appends fields to an encoded command. This works because a Protobuf decoder accepts fields in
/// any order.
fn extended(command: &[u8], fields: &Command) -> Bytes {
    let mut out = BytesMut::with_capacity(command.len() + fields.encoded_len());
    out.put_slice(command);
    fields.encode_raw(&mut out);
    out.freeze()
}

/// Whether the command is an ordinary write of a client: a put, a deletion, a transaction in one
/// store, or the grant or revocation of a lease. The check is cheap, because it reads only the
/// first bytes. Pass only commands that were encoded by this crate.
#[must_use]
pub fn is_ordinary_write(mut command: &[u8]) -> bool {
    use field::{DELETE_RANGE, LEASE_GRANT, LEASE_REVOKE, PUT, REVISION, TXN};

    let mut key = decode_key(&mut command);
    // A command with `Revision::At` begins with the revision field. The operation comes next.
    if matches!(key, Ok((REVISION, _))) && decode_varint(&mut command).is_ok() {
        key = decode_key(&mut command);
    }
    matches!(key, Ok((PUT | DELETE_RANGE | TXN | LEASE_GRANT | LEASE_REVOKE, _)))
}

/// Whether the command is a step of a [transaction across stores](crate::across). Like
/// [`is_ordinary_write`], this function reads only the first bytes.
#[must_use]
pub fn is_transaction_step(mut command: &[u8]) -> bool {
    matches!(decode_key(&mut command), Ok((field::TRANSACTION_STEP, _)))
}

/// Whether the command can change users, roles or permissions.
#[doc(hidden)]
#[must_use]
pub fn may_change_users(command: &Bytes) -> bool {
    use FeatureOperation::{ChangeAuth, Follow};
    !is_ordinary_write(command)
        && decode(command.clone()).is_ok_and(|decoded| {
            // A standby gets the users of its source together with the keys.
            matches!(decoded.operation, AnyOperation::Feature(ChangeAuth(_) | Follow(_)))
        })
}

/// Encodes a [`Command`] with a borrowed request. The generated type would need an owned request.
pub(crate) fn encode(revision: Revision, field: u32, request: &impl Message) -> Bytes {
    let request_bytes = request.encoded_len();
    let mut out =
        BytesMut::with_capacity(16 + encoded_len_varint(request_bytes as u64) + request_bytes);
    if let Revision::At(at) = revision {
        prost::encoding::int64::encode(field::REVISION, &at, &mut out);
    }
    encode_key(field, WireType::LengthDelimited, &mut out);
    encode_varint(request_bytes as u64, &mut out);
    request.encode_raw(&mut out);
    out.freeze()
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AnyOperation {
    /// An operation that every version of Conclave knows.
    Basic(Operation),
    /// An operation that the first released version does not know.
    Feature(FeatureOperation),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Decoded {
    pub(crate) revision: Revision,
    pub(crate) operation: AnyOperation,
    pub(crate) id: Option<RequestId>,
    pub(crate) caller: Option<Caller>,
}

impl Decoded {
    pub(crate) fn is_transaction_step(&self) -> bool {
        matches!(self.operation, AnyOperation::Feature(FeatureOperation::TransactionStep(_)))
    }
}

/// Decodes a command. The messages share the memory of `bytes`.
pub(crate) fn decode(bytes: Bytes) -> Result<Decoded, KvError> {
    let command = Command::decode(bytes).map_err(|_| KvError::Malformed)?;
    let revision = match command.at_revision {
        0 => Revision::Next,
        at if at > 0 => Revision::At(at),
        _ => return Err(KvError::Malformed),
    };
    let id = match command.request_id {
        None => None,
        Some(v1::RequestId { client, sequence }) => {
            let client: [u8; 16] = client.as_ref().try_into().map_err(|_| KvError::Malformed)?;
            Some(RequestId { client: ClientId(u128::from_be_bytes(client)), sequence })
        }
    };
    let operation = match (command.operation, command.feature_operation) {
        // If both fields are set, use `operation`, because the first released version knows only
        // this field.
        (Some(operation), _) => AnyOperation::Basic(operation),
        (None, Some(operation)) => AnyOperation::Feature(operation),
        (None, None) => return Err(KvError::Malformed),
    };
    Ok(Decoded { revision, operation, id, caller: command.caller })
}

/// Why a request or a command had no effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KvError {
    /// An error of etcd, with etcd's code and text.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// The revision in the command is not above the group's last revision. Get a new revision and
    /// retry.
    #[error("the revision given for the command is not above the group's last one")]
    RevisionPassed,
    /// The group already has the maximum number of nodes.
    #[error("too many nodes are registered")]
    TooManyNodes,
    /// The node to register has too many URLs, or a URL is too long.
    #[error("the node has too many or too long peer URLs")]
    NodeTooLarge,
    /// The group already has the maximum number of leases.
    #[error("etcdserver: too many leases")]
    TooManyLeases,
    /// The request is older than all outcomes that the group still keeps for this client. So the
    /// group no longer knows whether the request was applied.
    #[error("etcdserver: request is older than the outcomes kept for this client")]
    RequestTooOld,
    /// The request was applied without an error, but its answer was too large. For a repeated
    /// request, the limit is [`ANSWER_BYTES_MAX`](crate::ANSWER_BYTES_MAX). For the first answer,
    /// the limit is 256 MiB, not counting the largest list of keys.
    #[error(
        "etcdserver: request was applied at revision {revision}, but its answer was too large to \
         keep"
    )]
    AnswerNotKept {
        /// The revision in the header of the answer that was not kept.
        revision: i64,
    },
    /// The bytes are not a valid command.
    #[error("malformed command")]
    Malformed,
    /// The request uses a feature that the API does not support.
    #[error("{0}")]
    Unimplemented(&'static str),
    /// An error of the state engine.
    #[error(transparent)]
    Engine(#[from] StateError),
}

impl KvError {
    /// The error to return to the client, or `None` if etcd does not have this error.
    #[must_use]
    pub fn etcd(&self) -> Option<EtcdError> {
        match self {
            Self::Etcd(error) => Some(*error),
            _ => None,
        }
    }
}

/// The reply of a replica to the client that waits for a command. In the header of each response,
/// only the revision is set.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The reply to a put.
    Put(PutResponse),
    /// The reply to a deletion.
    DeleteRange(DeleteRangeResponse),
    /// The reply to a transaction.
    Txn(TxnResponse),
    /// The reply to a compaction.
    Compaction(CompactionResponse),
    /// The reply to a command that returns no data. These are the commands that:
    ///
    /// - register or unregister a node,
    /// - raise the feature level,
    /// - mark a log position,
    /// - change users, roles, permissions, alarms or stores.
    Registry,
    /// The reply to the grant of a lease.
    LeaseGrant(LeaseGrantResponse),
    /// The reply to a command that ends one or more leases.
    LeaseRevoke(LeaseRevokeResponse),
    /// The reply to a command that records the remaining time of leases.
    LeaseCheckpoint(LeaseCheckpointResponse),
}

const TAG_ERROR: u8 = 0;
const TAG_PUT: u8 = 1;
const TAG_DELETE_RANGE: u8 = 2;
const TAG_TXN: u8 = 3;
const TAG_COMPACTION: u8 = 4;
const TAG_REGISTRY: u8 = 5;
const TAG_LEASE_GRANT: u8 = 6;
const TAG_LEASE_REVOKE: u8 = 7;
const TAG_LEASE_CHECKPOINT: u8 = 8;
/// The first byte of an [`across::Answer`](crate::across::Answer).
pub(crate) const TAG_TRANSACTION: u8 = 9;

/// Error numbers for errors that etcd does not have. These numbers are higher than all error
/// numbers of etcd.
const ERROR_REVISION_PASSED: u16 = 0xff01;
const ERROR_MALFORMED: u16 = 0xff02;
const ERROR_TOO_MANY_NODES: u16 = 0xff03;
const ERROR_NODE_TOO_LARGE: u16 = 0xff04;
const ERROR_REQUEST_TOO_OLD: u16 = 0xff05;
const ERROR_ANSWER_NOT_KEPT: u16 = 0xff06;
const ERROR_TOO_MANY_LEASES: u16 = 0xff07;

impl Reply {
    /// Encodes the outcome of a command. The first byte is a tag. For a success, the response
    /// follows. For an error, the error's number and data follow.
    pub(crate) fn encode(outcome: &Result<Self, KvError>) -> Bytes {
        match outcome {
            Ok(Self::Put(response)) => tagged(TAG_PUT, response),
            Ok(Self::DeleteRange(response)) => tagged(TAG_DELETE_RANGE, response),
            Ok(Self::Txn(response)) => tagged(TAG_TXN, response),
            Ok(Self::Compaction(response)) => tagged(TAG_COMPACTION, response),
            Ok(Self::Registry) => Bytes::from_static(&[TAG_REGISTRY]),
            Ok(Self::LeaseGrant(response)) => tagged(TAG_LEASE_GRANT, response),
            Ok(Self::LeaseRevoke(response)) => tagged(TAG_LEASE_REVOKE, response),
            Ok(Self::LeaseCheckpoint(response)) => tagged(TAG_LEASE_CHECKPOINT, response),
            Err(error) => {
                let number = match error {
                    KvError::Etcd(error) => error.number(),
                    KvError::RevisionPassed => ERROR_REVISION_PASSED,
                    KvError::TooManyNodes => ERROR_TOO_MANY_NODES,
                    KvError::NodeTooLarge => ERROR_NODE_TOO_LARGE,
                    KvError::TooManyLeases => ERROR_TOO_MANY_LEASES,
                    KvError::RequestTooOld => ERROR_REQUEST_TOO_OLD,
                    KvError::AnswerNotKept { .. } => ERROR_ANSWER_NOT_KEPT,
                    // `apply` never returns `Unimplemented` or `Engine`. So these errors need no
                    // separate number.
                    KvError::Malformed | KvError::Unimplemented(_) | KvError::Engine(_) => {
                        ERROR_MALFORMED
                    }
                };
                let mut out = BytesMut::with_capacity(3 + 8);
                out.put_u8(TAG_ERROR);
                out.put_u16(number);
                if let KvError::AnswerNotKept { revision } = error {
                    out.put_i64(*revision);
                }
                out.freeze()
            }
        }
    }

    /// The revision in the reply's header.
    pub(crate) fn revision(&self) -> i64 {
        let header = match self {
            Self::Put(response) => &response.header,
            Self::DeleteRange(response) => &response.header,
            Self::Txn(response) => &response.header,
            Self::Compaction(response) => &response.header,
            Self::LeaseGrant(response) => &response.header,
            Self::LeaseRevoke(response) => &response.header,
            Self::LeaseCheckpoint(response) => &response.header,
            Self::Registry => &None,
        };
        header.as_ref().map_or(0, |header| header.revision)
    }

    /// Decodes a reply of [`StateMachine::apply`](conclave_storage::StateMachine::apply).
    ///
    /// # Errors
    /// The error that the command returned, or [`KvError::Malformed`] if the bytes are not a valid
    /// reply.
    pub fn decode(mut bytes: Bytes) -> Result<Self, KvError> {
        let malformed = |_| KvError::Malformed;
        match bytes.try_get_u8().map_err(|_| KvError::Malformed)? {
            TAG_PUT => Ok(Self::Put(PutResponse::decode(bytes).map_err(malformed)?)),
            TAG_DELETE_RANGE => {
                Ok(Self::DeleteRange(DeleteRangeResponse::decode(bytes).map_err(malformed)?))
            }
            TAG_TXN => Ok(Self::Txn(TxnResponse::decode(bytes).map_err(malformed)?)),
            TAG_COMPACTION => {
                Ok(Self::Compaction(CompactionResponse::decode(bytes).map_err(malformed)?))
            }
            TAG_REGISTRY if bytes.is_empty() => Ok(Self::Registry),
            TAG_LEASE_GRANT => {
                Ok(Self::LeaseGrant(LeaseGrantResponse::decode(bytes).map_err(malformed)?))
            }
            TAG_LEASE_REVOKE => {
                Ok(Self::LeaseRevoke(LeaseRevokeResponse::decode(bytes).map_err(malformed)?))
            }
            TAG_LEASE_CHECKPOINT => Ok(Self::LeaseCheckpoint(
                LeaseCheckpointResponse::decode(bytes).map_err(malformed)?,
            )),
            TAG_ERROR => Err(match bytes.try_get_u16() {
                Ok(ERROR_REVISION_PASSED) => KvError::RevisionPassed,
                Ok(ERROR_TOO_MANY_NODES) => KvError::TooManyNodes,
                Ok(ERROR_NODE_TOO_LARGE) => KvError::NodeTooLarge,
                Ok(ERROR_TOO_MANY_LEASES) => KvError::TooManyLeases,
                Ok(ERROR_REQUEST_TOO_OLD) => KvError::RequestTooOld,
                Ok(ERROR_ANSWER_NOT_KEPT) => bytes
                    .try_get_i64()
                    .map_or(KvError::Malformed, |revision| KvError::AnswerNotKept { revision }),
                Ok(number) => {
                    EtcdError::from_number(number).map_or(KvError::Malformed, KvError::Etcd)
                }
                Err(_) => KvError::Malformed,
            }),
            _ => Err(KvError::Malformed),
        }
    }
}

fn tagged(tag: u8, response: &impl Message) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + response.encoded_len());
    out.put_u8(tag);
    response.encode_raw(&mut out);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_decode_as_encoded() {
        let request = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let operation = Operation::Put(request.clone());
        let expected =
            Command { at_revision: 7, operation: Some(operation.clone()), ..Command::default() };
        assert_eq!(put(Revision::At(7), &request), expected.encode_to_vec());
        let operation = AnyOperation::Basic(operation);
        let expected = Decoded { revision: Revision::Next, operation, id: None, caller: None };
        assert_eq!(decode(put(Revision::Next, &request)).unwrap(), expected);
        let id = RequestId { client: ClientId(7), sequence: 9 };
        let named = identified(&put(Revision::Next, &request), id);
        let caller = Caller { user: "ann".to_owned(), auth_revision: 3 };
        let called = called_by(&named, &caller);
        let expected = Decoded { id: Some(id), ..expected };
        assert_eq!(decode(called).unwrap(), Decoded { caller: Some(caller), ..expected.clone() });
        assert_eq!(decode(named).unwrap(), expected);
        assert!(decode(txn(Revision::Next, &TxnRequest::default())).is_ok());
        assert!(decode(compaction(&CompactionRequest::default())).is_ok());
        assert!(decode(delete_range(Revision::Next, &DeleteRangeRequest::default())).is_ok());
        assert!(decode(register_node(NodeId(7), &["http://a:1".to_owned()], true)).is_ok());
        assert!(decode(unregister_node(NodeId(7))).is_ok());
        assert!(decode(raise_feature_level(2)).is_ok());
        assert!(decode(raise_alarm(&Alarm::default())).is_ok());
        assert!(decode(mark()).is_ok());
        assert!(decode(found_catalog(&[CatalogFounder::default()])).is_ok());
        assert!(decode(seal(Seal::default())).is_ok());
    }

    #[test]
    fn invalid_commands_are_refused() {
        for bytes in [
            &b""[..],
            b"\xff",
            b"\x08\x01",
            b"\x12\x7f",
            b"\x12\x00\x42\x00",
            b"\x12\x00\x42\x11\x0a\x0f123456789abcdef",
            b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x12\x00",
        ] {
            assert!(
                matches!(decode(Bytes::from_static(bytes)), Err(KvError::Malformed)),
                "{bytes:?}"
            );
        }
    }

    #[test]
    fn errors_decode_as_encoded() {
        for error in [
            KvError::Etcd(EtcdError::Compacted),
            KvError::RevisionPassed,
            KvError::TooManyNodes,
            KvError::NodeTooLarge,
            KvError::TooManyLeases,
            KvError::RequestTooOld,
            KvError::AnswerNotKept { revision: i64::MAX },
            KvError::Malformed,
        ] {
            let text = error.to_string();
            assert_eq!(Reply::decode(Reply::encode(&Err(error))).unwrap_err().to_string(), text);
        }
        assert!(
            Reply::decode(Bytes::new()).is_err()
                && Reply::decode(Bytes::from_static(b"\x09")).is_err()
        );
    }

    #[test]
    fn ordinary_writes_differ_from_all_other_commands() {
        let id = RequestId { client: ClientId(1), sequence: 1 };
        for revision in [Revision::Next, Revision::At(1_000)] {
            for write in [
                put(revision, &PutRequest::default()),
                delete_range(revision, &DeleteRangeRequest::default()),
                txn(revision, &TxnRequest::default()),
                lease_grant(&LeaseGrantRequest::default()),
                lease_revoke(revision, &LeaseRevokeRequest::default()),
            ] {
                assert!(is_ordinary_write(&write) && is_ordinary_write(&identified(&write, id)));
            }
            for other in [
                expire_leases(revision, &[]),
                checkpoint_leases(&[]),
                compaction(&CompactionRequest::default()),
                mark(),
                crate::across::resolve(conclave_twopc::TxnId::default()),
                Bytes::new(),
                Bytes::from_static(&[0x08, 0xff]),
            ] {
                assert!(!is_ordinary_write(&other), "{other:?}");
            }
        }
    }

    #[test]
    fn steps_of_transactions_differ_from_other_commands() {
        let step = crate::across::resolve(conclave_twopc::TxnId::default());
        assert!(is_transaction_step(&step));
        assert!(is_transaction_step(&called_by(&step, &Caller::default())));
        for other in [txn(Revision::Next, &TxnRequest::default()), mark(), Bytes::new()] {
            assert!(!is_transaction_step(&other), "{other:?}");
        }
    }
}
