//! Tests of the engine: its rules, known bugs of other systems, and random schedules.

#![allow(clippy::unwrap_used)] // A failed unwrap shows where the test failed.

mod conformance {
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] crate::PAXOS }
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] optional crate::PAXOS }
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] @own crate::PAXOS }
}
mod golden;
mod lease;
mod membership;
#[cfg(feature = "mutants")]
mod mutants;
mod partitions;
mod recovery;
mod snapshots;
mod wounds;

use conclave_consensus::{
    Ballot, Message, ReplicaId,
    cluster::{Agreement, Engine, Words},
};
use conclave_paxos::{Paxos, describe};

const PAXOS: Engine = Engine {
    boot: |boot, settings| match Paxos::new(boot, *settings) {
        Ok(paxos) => Ok(Box::new(paxos)),
        Err(error) => Err(error.to_string()),
    },
    describe,
    words: Words { candidacy: "prepare", promise: "promise", take_over: "take-over" },
    promised,
    agreement: Agreement::Slots,
    recovers_within: 4,
    sleeps: true,
};

/// Returns the ballot in a promise or an acknowledgement. Returns `None` for every other message.
fn promised(message: &Message) -> Option<Ballot> {
    let line = describe(message);
    let mut words = line.split(' ').skip(1);
    let (Some("promise" | "accepted"), Some(ballot)) = (words.next(), words.next()) else {
        return None;
    };
    let mut parts = ballot.split('.').map(|part| part.parse().unwrap());
    let (config, round, replica) =
        (parts.next().unwrap(), parts.next().unwrap(), parts.next().unwrap());
    Some(Ballot { config, round, replica: ReplicaId(replica) })
}
