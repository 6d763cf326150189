//! Counts the messages and durable writes of a transaction until its caller has the answer. Checks
//! that the table in the overview shows the same numbers.

use std::fmt::Write as _;

use super::group::{Costs, run};

const OVERVIEW: &str = include_str!("../../src/docs/overview.rs");

#[test]
fn the_documented_table_matches_the_code() {
    let mut table = String::from(
        "| transaction | messages | durable writes | messages in a row | writes in a row \
         |\n|---|---|---|---|---|\n",
    );
    for (name, participants, read_only, own) in [
        ("one participant", 1, false, false),
        ("two", 2, false, false),
        ("ten", 10, false, false),
        ("two that only read", 2, true, false),
        ("the coordinator's own part alone", 0, false, true),
        ("own part and one participant", 1, false, true),
        ("own part and nine participants", 9, false, true),
    ] {
        let in_messages = run(participants, read_only, own, Costs { message: 1, write: 0 });
        let in_writes = run(participants, read_only, own, Costs { message: 0, write: 1 });
        let (messages, writes) = (in_messages.messages, in_messages.writes);
        assert_eq!((messages, writes), (in_writes.messages, in_writes.writes));
        let (hops, syncs) = (in_messages.time, in_writes.time);
        writeln!(table, "| {name} | {messages} | {writes} | {hops} | {syncs} |").unwrap();
    }
    assert!(OVERVIEW.replace("//! ", "").contains(&table), "the overview should say:\n{table}");
}
