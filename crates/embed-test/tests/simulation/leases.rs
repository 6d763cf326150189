//! A program that lends one lease. The leader has a timer, and ends the lease when its time is up.

use std::time::Duration;

use conclave_embed::{Machine, Node, RequestError};
use conclave_embed_test::Simulation;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Leases {
    /// The mistake: `Expire` ends whichever lease exists.
    ends_any_lease: bool,
    current: Option<u64>,
    /// A lease that the timer of another lease has ended.
    ended_early: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Acquire(u64),
    Expire(u64),
}

impl Machine for Leases {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Acquire(lease) => self.current = self.current.or(Some(lease)),
            Command::Expire(lease) if self.current == Some(lease) => self.current = None,
            Command::Expire(_) if self.ends_any_lease => {
                self.ended_early = self.ended_early.or(self.current.take());
            }
            Command::Expire(_) => {}
        }
    }
}

/// The checks before the proposal look careful, but a node that lags passes them too.
async fn expire(node: Node<Leases>, term: Duration) -> Result<(), RequestError> {
    loop {
        let lease = node.wait_until(|leases| leases.current).await?;
        sleep(term).await;
        let leads = node.leader().as_deref() == Some(node.address());
        if leads && node.read_local(|leases| leases.current == Some(lease))? {
            let _ = node.propose_once(Command::Expire(lease)).await;
        }
    }
}

fn simulation(ends_any_lease: bool, seconds: u64) -> Simulation<Leases> {
    Simulation::new(move || Leases { ends_any_lease, ..Leases::default() })
        .clients(2, async |node, call| node.propose(Command::Acquire(call.number())).await)
        .on_each_node(async move |node| expire(node, Duration::from_secs(seconds)).await)
        .invariant(|leases| assert_eq!(leases.ended_early, None, "an old timer has ended a lease"))
}

#[test]
#[ignore = "long: searches several seeds"]
#[should_panic = "an old timer has ended a lease"]
fn an_old_timer_of_5_seconds_is_found() {
    simulation(true, 5).run();
}

#[test]
#[ignore = "long: searches several seeds"]
#[should_panic = "an old timer has ended a lease"]
fn an_old_timer_of_30_seconds_is_found() {
    simulation(true, 30).run();
}

#[test]
#[ignore = "long: many seeds"]
fn a_timer_that_names_its_lease_passes() {
    simulation(false, 5).run();
}
