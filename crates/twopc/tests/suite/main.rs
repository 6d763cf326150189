//! Tests each rule of the protocol, also with invalid input. Compares the locks with a simple
//! model, and checks the costs that the overview states.

#![allow(clippy::unwrap_used)] // A failed unwrap shows where the test failed.

mod coordinator;
mod decisions;
mod figures;
mod group;
mod locks;
mod resource;

use std::time::Duration;

use bytes::Bytes;
use conclave_twopc::{Epoch, Outcome, ParticipantId, Request, TxnId, Vote};

const SECOND: Duration = Duration::from_secs(1);

fn txn(epoch: u64, sequence: u64) -> TxnId {
    TxnId { epoch: Epoch(epoch), sequence }
}

fn id(number: u64) -> ParticipantId {
    ParticipantId(number)
}

fn commit() -> Outcome {
    Outcome::Commit(Bytes::new())
}

fn finish(outcome: Outcome) -> Request {
    Request::Finish { outcome, receipt: Bytes::new() }
}

fn vote(value: &'static str) -> Vote {
    Vote { value: Bytes::from_static(value.as_bytes()), ..Vote::default() }
}
