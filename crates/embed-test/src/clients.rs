//! Lets the clients make their calls.

use std::{cell::Cell, ops::Range, rc::Rc, sync::Arc, time::Duration};

use conclave_embed::State;
use fastrand::Rng;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    group::{Group, Member},
    simulation::Client,
    story,
};

/// The pause before each call, in milliseconds.
const PAUSE_MS: Range<u64> = 0..200;
/// A call that still runs this long after the end of its round is dropped.
const GRACE: Duration = Duration::from_secs(30);

/// One call of a client.
#[derive(Debug)]
pub struct Call {
    client: usize,
    number: u64,
    random: Mutex<Rng>,
}

impl Call {
    /// The number of the client, from 0.
    #[must_use]
    pub fn client(&self) -> usize {
        self.client
    }

    /// The number of this call among the calls of all clients, from 0. It can serve as an id.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A random number that follows from the seed.
    ///
    /// # Panics
    /// If the range is empty.
    #[must_use]
    #[track_caller]
    pub fn random(&self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "the range {range:?} has no number");
        self.random.lock().u64(range)
    }

    /// Adds a line to the report.
    pub fn note(&self, text: impl std::fmt::Display) {
        story::call(&format!("call {}: {text}", self.number));
    }
}

/// Runs all clients until the round has ended. `calls` counts the calls of all rounds.
pub(crate) async fn run<S: State>(group: &Group<S>, calls: &Cell<u64>) {
    let clients = group.simulation.clients.iter().enumerate().map(async |(client, code)| {
        let mut chosen: Option<Rc<Member<S>>> = None;
        loop {
            group.pause(PAUSE_MS).await;
            if !*group.is_busy.borrow() {
                return;
            }
            // If each call chose a new node, all clients would soon wait at a node that is cut off.
            let has_node = chosen.as_ref().is_some_and(|member| member.node().is_some());
            if !has_node || group.draw(0..4) == 0 {
                chosen = group.any_running();
            }
            if let Some(member) = &chosen {
                let random = Mutex::new(group.random.borrow_mut().fork());
                let call = Call { client, number: calls.replace(calls.get() + 1), random };
                make(group, member, Arc::clone(code), call).await;
            }
        }
    });
    join_all(clients).await;
}

async fn make<S: State>(group: &Group<S>, member: &Member<S>, code: Client<S>, call: Call) {
    let what = format!("call {} of client {} on {}", call.number, call.client, member.name);
    story::call(&format!("{what} begins"));
    let name = what.clone();
    let running = member.run(async move |node| story::named(&name, code(node, call)).await);
    let Some(mut running) = running else { return };
    let overdue = async {
        let _ = group.is_busy.subscribe().wait_for(|is_busy| !*is_busy).await;
        sleep(GRACE).await;
    };
    tokio::select! {
        biased;
        ended = &mut running => match ended {
            Ok(Some(result)) => story::call(&format!("{what} returns {result}")),
            _ => story::call(&format!("{what} ends with its node")),
        },
        () = overdue => {
            running.abort();
            story::event(&format!("{what} still waits, and is dropped"));
        }
    }
}
