//! Transactions. Depending on its conditions, a transaction runs one of two lists of operations.
//! All operations run at one revision.

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    self as pb, RequestOp, ResponseOp, TxnRequest, compare, request_op, response_op,
};

use crate::{
    error::Error,
    kv::{
        Delete, Deleted, Found, Get, Keys, LeaseId, Put, Revision, Written, deleted, found, written,
    },
};

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Is {
    /// The stored value is equal to the given value.
    Equal,
    /// The stored value is different from the given value.
    NotEqual,
    /// The stored value is less than the given value.
    Less,
    /// The stored value is greater than the given value.
    Greater,
}

/// A condition on a key, or on every key of a range. A missing key has no value, and its revisions,
/// version and lease are all 0.
///
/// ```
/// use conclave_client::{Compare, Is};
///
/// let unlocked = Compare::absent("door/lock");
/// let rich = Compare::value("balance", Is::Greater, "0100");
/// # let _ = (unlocked, rich);
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Compare(pb::Compare);

impl Compare {
    /// The condition that the key exists.
    pub fn exists(key: impl Into<Keys>) -> Self {
        Self::create_revision(key, Is::NotEqual, Revision(0))
    }

    /// The condition that the key does not exist.
    pub fn absent(key: impl Into<Keys>) -> Self {
        Self::create_revision(key, Is::Equal, Revision(0))
    }

    /// Compares the value of the key. The condition is false if the key does not exist.
    pub fn value(key: impl Into<Keys>, is: Is, value: impl Into<Bytes>) -> Self {
        Self::new(key, is, compare::TargetUnion::Value(value.into()))
    }

    /// Compares the version of the key. The version is the number of puts since the key was
    /// created.
    pub fn version(key: impl Into<Keys>, is: Is, version: i64) -> Self {
        Self::new(key, is, compare::TargetUnion::Version(version))
    }

    /// Compares the revision that created the key.
    pub fn create_revision(key: impl Into<Keys>, is: Is, revision: Revision) -> Self {
        Self::new(key, is, compare::TargetUnion::CreateRevision(revision.0))
    }

    /// Compares the revision of the last put.
    pub fn mod_revision(key: impl Into<Keys>, is: Is, revision: Revision) -> Self {
        Self::new(key, is, compare::TargetUnion::ModRevision(revision.0))
    }

    /// Compares the lease of the key; `None` means no lease.
    pub fn lease(key: impl Into<Keys>, is: Is, lease: Option<LeaseId>) -> Self {
        Self::new(key, is, compare::TargetUnion::Lease(lease.map_or(0, |lease| lease.0)))
    }

    fn new(key: impl Into<Keys>, is: Is, union: compare::TargetUnion) -> Self {
        let Keys { from, to } = key.into();
        let result = match is {
            Is::Equal => compare::CompareResult::Equal,
            Is::NotEqual => compare::CompareResult::NotEqual,
            Is::Less => compare::CompareResult::Less,
            Is::Greater => compare::CompareResult::Greater,
        };
        let target = match union {
            compare::TargetUnion::Version(_) => compare::CompareTarget::Version,
            compare::TargetUnion::CreateRevision(_) => compare::CompareTarget::Create,
            compare::TargetUnion::ModRevision(_) => compare::CompareTarget::Mod,
            compare::TargetUnion::Value(_) => compare::CompareTarget::Value,
            compare::TargetUnion::Lease(_) => compare::CompareTarget::Lease,
        };
        Self(pb::Compare {
            result: result as i32,
            target: target as i32,
            key: from,
            range_end: to,
            target_union: Some(union),
        })
    }
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Reads keys. The read sees the results of earlier operations.
    Get(Get),
    /// Writes one key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// A nested transaction. The server checks the conditions of the nested transaction before the
    /// outer transaction runs its first operation.
    Txn(Txn),
}

macro_rules! op_from {
    ($($kind:ident),*) => {$(
        impl From<$kind> for Op {
            fn from(op: $kind) -> Self {
                Self::$kind(op)
            }
        }
    )*};
}
op_from!(Get, Put, Delete, Txn);

/// A transaction. If all conditions hold, the operations from [`then`](Self::then) run. If not, the
/// operations from [`otherwise`](Self::otherwise) run. By default, a server accepts at most 128
/// conditions, and at most 128 operations in each of the two lists. The conditions and operations
/// of nested transactions count towards these limits. A transaction must not write the same key
/// twice.
///
/// ```no_run
/// use conclave_client::{Client, Compare, Get, Put, Txn};
///
/// # async fn example(client: Client) -> Result<(), conclave_client::Error> {
/// let claim = Txn::new()
///     .when(Compare::absent("owner"))
///     .then(Put::new("owner", "me"))
///     .otherwise(Get::new("owner"));
/// let answer = client.txn(claim).await?;
/// if !answer.succeeded {
///     println!("it is {:?}'s", answer.found(0)?.kvs[0].value);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Txn {
    when: Vec<Compare>,
    then: Vec<Op>,
    otherwise: Vec<Op>,
}

impl Txn {
    /// A transaction without conditions and operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.when.push(compare);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.then.push(op.into());
        self
    }

    /// Adds an operation that runs if at least one condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, op: impl Into<Op>) -> Self {
        self.otherwise.push(op.into());
        self
    }

    /// Adds the conditions and operations of another transaction.
    pub(crate) fn append(&mut self, other: Self) {
        self.when.extend(other.when);
        self.then.extend(other.then);
        self.otherwise.extend(other.otherwise);
    }

    /// Whether the transaction contains no write, not even in a nested transaction.
    pub(crate) fn is_read_only(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(|op| match op {
            Op::Get(_) => true,
            Op::Txn(txn) => txn.is_read_only(),
            Op::Put(_) | Op::Delete(_) => false,
        })
    }

    pub(crate) fn into_request(self) -> TxnRequest {
        let ops = |ops: Vec<Op>| ops.into_iter().map(into_request_op).collect();
        TxnRequest {
            compare: self.when.into_iter().map(|compare| compare.0).collect(),
            success: ops(self.then),
            failure: ops(self.otherwise),
        }
    }
}

fn into_request_op(op: Op) -> RequestOp {
    let request = match op {
        Op::Get(get) => request_op::Request::RequestRange(get.into_request()),
        Op::Put(put) => request_op::Request::RequestPut(put.into_request()),
        Op::Delete(delete) => request_op::Request::RequestDeleteRange(delete.into_request()),
        Op::Txn(txn) => request_op::Request::RequestTxn(txn.into_request()),
    };
    RequestOp { request: Some(request) }
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpAnswer {
    /// The result of a read.
    Get(Found),
    /// The result of a write.
    Put(Written),
    /// The result of a deletion.
    Delete(Deleted),
    /// The result of a nested transaction.
    Txn(TxnAnswer),
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnAnswer {
    /// The store's revision after the transaction. It increases only if the transaction changed
    /// something.
    pub revision: Revision,
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The results of the operations, in order.
    pub answers: Vec<OpAnswer>,
}

impl TxnAnswer {
    /// The result of the operation with index `step`, which must be a read.
    ///
    /// # Errors
    /// [`Error::Malformed`] if that operation was not a read.
    pub fn found(&self, step: usize) -> Result<&Found, Error> {
        match self.answers.get(step) {
            Some(OpAnswer::Get(found)) => Ok(found),
            _ => Err(Error::Malformed("a transaction's answer without a read's result")),
        }
    }

    pub(crate) fn new(
        succeeded: bool,
        responses: Vec<ResponseOp>,
        revision: Revision,
    ) -> Result<Self, Error> {
        let answers = responses.into_iter().map(|response| match response.response {
            Some(response_op::Response::ResponseRange(answer)) => {
                Ok(OpAnswer::Get(found(answer, revision)))
            }
            Some(response_op::Response::ResponsePut(answer)) => {
                Ok(OpAnswer::Put(written(answer, revision)))
            }
            Some(response_op::Response::ResponseDeleteRange(answer)) => {
                Ok(OpAnswer::Delete(deleted(answer, revision)))
            }
            Some(response_op::Response::ResponseTxn(answer)) => {
                Self::new(answer.succeeded, answer.responses, revision).map(OpAnswer::Txn)
            }
            None => Err(Error::Malformed("a step without an answer")),
        });
        Ok(Self { revision, succeeded, answers: answers.collect::<Result<_, _>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_becomes_a_request() {
        let txn = Txn::new()
            .when(Compare::mod_revision("k", Is::Less, Revision(7)))
            .then(Put::new("k", "v"))
            .then(Txn::new().when(Compare::absent("l")).otherwise(Delete::new("l")))
            .otherwise(Get::new(Keys::prefix("k")));
        let request = txn.into_request();
        let compare = &request.compare[0];
        assert_eq!(compare.target, compare::CompareTarget::Mod as i32);
        assert_eq!(compare.result, compare::CompareResult::Less as i32);
        assert_eq!(compare.target_union, Some(compare::TargetUnion::ModRevision(7)));
        assert_eq!((request.success.len(), request.failure.len()), (2, 1));
    }

    #[test]
    fn a_transaction_that_can_write_is_not_read_only() {
        let reads = Txn::new().then(Get::new("k")).otherwise(Txn::new().then(Get::new("l")));
        assert!(Txn::new().is_read_only() && reads.is_read_only());
        for op in [Op::from(Put::new("k", "v")), Delete::new("k").into()] {
            assert!(!reads.clone().otherwise(op.clone()).is_read_only());
            assert!(!reads.clone().then(Txn::new().otherwise(op)).is_read_only());
        }
    }

    #[test]
    fn incomplete_answers_are_malformed() {
        let empty_step = vec![ResponseOp { response: None }];
        let answer = TxnAnswer::new(true, empty_step, Revision(3));
        assert!(matches!(answer, Err(Error::Malformed(_))), "{answer:?}");
    }
}
