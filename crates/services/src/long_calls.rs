//! Moves transactions with very many operations off the threads of the connections.
//!
//! Nested transactions can have 400,000 operations in one request. Decoded, they take thirty times
//! the size of the request, and each pass over them takes many milliseconds.

use std::{
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use conclave_fair::{Account, Memory, Resource};
use conclave_runtime::limits::{refuse, reserve};
use futures::future::BoxFuture;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tokio::sync::Notify;
use tonic::Status;

use super::ServiceContext;

/// With the default `--max-txn-ops`, only a nested transaction has more operations.
const SHORT_OPERATIONS_MAX: usize = 512;
/// Estimated memory of a decoded operation, with its copy for a read or for the admission.
const OPERATION_BYTES: usize = 512;
/// The decoder refuses messages that are nested more deeply.
const DEPTH_MAX: usize = 100;

/// The messages that can contain lists.
#[derive(Clone, Copy)]
enum Message {
    Parts,
    Part,
    Txn,
    Operation,
}

/// Counts the elements of all lists without decoding them. Stops where the decoder would fail.
fn count(message: Message, mut bytes: &[u8], depth: usize, total: &mut usize) -> Option<()> {
    while !bytes.is_empty() && depth <= DEPTH_MAX {
        let (field, kind) = decode_key(&mut bytes).ok()?;
        if kind != WireType::LengthDelimited {
            skip_field(kind, field, &mut bytes, DecodeContext::default()).ok()?;
            continue;
        }
        let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
        let content = bytes.split_off(..length)?;
        *total += usize::from(!matches!(message, Message::Operation));
        let inner = match (message, field) {
            (Message::Parts, 1) => Message::Part,
            (Message::Part, 3 | 4) | (Message::Txn, 2 | 3) => Message::Operation,
            (Message::Operation, 4) => Message::Txn,
            _ => continue,
        };
        count(inner, content, depth + 1, total)?;
    }
    Some(())
}

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl ServiceContext {
    /// Runs the call of an encoded transaction. `payer` is set for a transaction across stores.
    /// With many operations, the call reserves their memory first, and each of its steps runs on a
    /// separate thread.
    pub async fn run_txn<T: Send + 'static>(
        &self,
        request: &[u8],
        payer: Option<Account>,
        mut call: BoxFuture<'static, T>,
    ) -> Result<T, Status> {
        let mut operations = 0;
        count(
            if payer.is_some() { Message::Parts } else { Message::Txn },
            request,
            0,
            &mut operations,
        );
        if operations <= SHORT_OPERATIONS_MAX {
            return Ok(call.await);
        }
        let threads = payer.map_or_else(
            || self.long_calls.clone(),
            |payer| self.long_calls.of_store(&payer, Resource::Requests),
        );
        let (account, bytes) = (threads.account(), operations * OPERATION_BYTES);
        let memory =
            Box::pin(reserve(account, Memory::Requests, bytes, self.request_timeout)).await;
        let _memory = memory.map_err(|limit| refuse(account, limit))?;
        let woken = Arc::<Woken>::default();
        loop {
            let waker = Waker::from(Arc::clone(&woken));
            let step = move || match call.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(answer) => Ok(answer),
                Poll::Pending => Err(call),
            };
            match threads.next().await.run(step).await? {
                Ok(answer) => return Ok(answer),
                Err(unfinished) => call = unfinished,
            }
            woken.0.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_api::{
        conclave::v1,
        etcdserverpb::{Compare, RequestOp, TxnRequest, request_op::Request},
    };
    use prost::Message as _;

    use super::*;

    #[test]
    fn nested_operations_count_before_they_are_decoded() {
        let (compare, empty) = (vec![Compare::default(); 3], vec![RequestOp::default(); 5]);
        let inner = TxnRequest { compare, success: empty.clone(), failure: empty };
        let nested = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 10];
        let txn = TxnRequest { failure: nested.clone(), ..TxnRequest::default() }.encode_to_vec();
        let parts =
            v1::TxnRequest { parts: vec![v1::Part { success: nested, ..v1::Part::default() }; 2] }
                .encode_to_vec();
        for (message, bytes, expected) in [
            (Message::Txn, &txn[..], 140),
            (Message::Txn, &txn[..txn.len() - 1], 126),
            (Message::Parts, &parts, 282),
        ] {
            let mut total = 0;
            count(message, bytes, 0, &mut total);
            assert_eq!(total, expected);
        }
    }
}
