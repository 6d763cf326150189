//! Tests of the engine: the paper's rules, known bugs of other systems, and random schedules.

#![allow(clippy::unwrap_used)] // A failed unwrap shows where the test failed.

mod conformance {
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] crate::RAFT }
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] optional crate::RAFT }
    conclave_consensus::conformance! { [#[ignore = "long: many seeds"]] @own crate::RAFT }
}
mod golden;
mod lease;
mod logs;
mod membership;
#[cfg(feature = "mutants")]
mod mutants;
mod paper;
mod quiescence;
mod replication;
mod wounds;

use conclave_consensus::cluster::{Agreement, Engine, Words};
use conclave_raft::{Raft, describe};

const RAFT: Engine = Engine {
    boot: |boot, settings| match Raft::new(boot, *settings) {
        Ok(raft) => Ok(Box::new(raft)),
        Err(error) => Err(error.to_string()),
    },
    describe,
    words: Words { candidacy: "vote", promise: "vote-reply", take_over: "timeout-now" },
    promised: |_| None,
    agreement: Agreement::Prefixes,
    recovers_within: 20,
    sleeps: true,
};
