//! Sells seats under faults.

use std::collections::BTreeMap;

use conclave_embed::{Machine, RequestError};
use conclave_embed_test::Simulation;
use serde::{Deserialize, Serialize};

/// The order for which each seat was sold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Seats(Vec<u64>);

impl Machine for Seats {
    type Command = u64; // the id of an order
    type Reply = usize; // its seat

    fn apply(&mut self, order: u64) -> usize {
        // Remove this `if`, and the test fails.
        if let Some(seat) = self.0.iter().position(|sold| *sold == order) {
            return seat;
        }
        self.0.push(order);
        self.0.len() - 1
    }
}

#[test]
fn no_order_gets_two_seats() {
    Simulation::new(Seats::default)
        .clients(3, async |node, call| {
            let order = call.number();
            match node.propose(order).await {
                Err(RequestError::Unknown) => node.propose(order).await,
                outcome => outcome,
            }
        })
        .invariant(|seats| {
            let mut seen = BTreeMap::new();
            for (seat, order) in seats.0.iter().enumerate() {
                assert_eq!(seen.insert(order, seat), None, "order {order} also has seat {seat}");
            }
        })
        .run();
}
