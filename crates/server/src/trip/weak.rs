//! Finds out whether a call can show a revision without a barrier of its own.

use bytes::Bytes;
use conclave_services::CONSISTENCY;
use conclave_services::methods::Demand;
use http::HeaderMap;

use crate::messages::unframed;

/// `message` is the request with its prefix.
pub(super) fn is_weak(demand: Demand, headers: &HeaderMap, message: &Bytes) -> bool {
    match (demand, headers.get(CONSISTENCY)) {
        (Demand::Report, _) => true,
        (Demand::Read | Demand::ReadOrLog, Some(level)) => level != "linearizable",
        (Demand::Read, None) => unframed(message).is_some_and(|it: Range| it.serializable),
        (Demand::ReadOrLog, None) => unframed(message).is_some_and(|it: Txn| it.is_serializable()),
        _ => false,
    }
}

/// The fields of a `RangeRequest` and of a `TxnRequest` that ask for a weak read. A whole
/// transaction can need a hundred times its size in memory.
#[derive(Clone, Copy, prost::Message)]
struct Range {
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, Copy, prost::Message)]
struct Op {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
}

#[derive(prost::Message)]
struct Txn {
    #[prost(message, repeated, tag = "2")]
    success: Vec<Op>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<Op>,
}

impl Txn {
    fn is_serializable(&self) -> bool {
        let mut ops = self.success.iter().chain(&self.failure).peekable();
        ops.peek().is_some() && ops.all(|op| op.range.is_some_and(|range| range.serializable))
    }
}
