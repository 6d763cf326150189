//! Lets the clients make their calls.

use std::{cell::Cell, ops::Range, rc::Rc, sync::Arc, time::Duration};

use conclave_embed::{Node, State};
use fastrand::Rng;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{task::AbortHandle, time::sleep};

use crate::{
    Remote,
    group::{Group, Member},
    simulation::{Client, Code},
    story,
};

/// The pause before each call, in milliseconds.
const PAUSE_MS: Range<u64> = 0..200;
/// The pause while a member is absent. That can last a minute, and each call costs real time.
const SLOW_PAUSE_MS: Range<u64> = 0..1_500;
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
pub(crate) async fn run<S: State>(group: &Rc<Group<S>>, calls: &Cell<u64>) {
    let clients = group.simulation.clients.iter().enumerate().map(async |(client, kind)| {
        let next_call = || {
            let random = Mutex::new(group.random.borrow_mut().fork());
            Call { client, number: calls.replace(calls.get() + 1), random }
        };
        let mut chosen: Option<Rc<Member<S>>> = None;
        loop {
            let is_slow = group.absent.borrow().is_some();
            group.pause(if is_slow { SLOW_PAUSE_MS } else { PAUSE_MS }).await;
            if !*group.is_busy.borrow() {
                return;
            }
            match kind {
                Client::Remote(code) => call_from_afar(group, code, next_call()).await,
                Client::OnNode(code) => {
                    // If each call chose a new node, all clients would soon wait at a node that is
                    // cut off.
                    let has_node = chosen.as_ref().is_some_and(|member| group.takes_calls(member));
                    if !has_node || group.draw(0..4) == 0 {
                        chosen = group.any_running();
                    }
                    if let Some(member) = &chosen {
                        call_on(group, member, Arc::clone(code), next_call()).await;
                    }
                }
            }
        }
    });
    join_all(clients).await;
    end_handlers(group).await;
}

async fn call_on<S: State>(group: &Group<S>, member: &Member<S>, code: Code<Node<S>>, call: Call) {
    let what = format!("call {} of client {} on {}", call.number, call.client, member.name);
    story::call(&format!("{what} begins"));
    let name = what.clone();
    let running = member.run(async move |node| story::named(&name, code(node, call)).await);
    let Some(mut running) = running else { return };
    match unless_overdue(group, &what, &mut running).await {
        Some(Ok(Some(result))) => story::call(&format!("{what} returns {result}")),
        Some(_) => story::call(&format!("{what} ends with its node")),
        None => running.abort(),
    }
}

async fn call_from_afar<S: State>(group: &Rc<Group<S>>, code: &Code<Remote<S>>, call: Call) {
    let what = format!("call {} of client {}", call.number, call.client);
    story::call(&format!("{what} begins"));
    let remote = Remote::new(Rc::clone(group), call.number);
    let running = story::named(&what, code(remote, call));
    if let Some(result) = unless_overdue(group, &what, running).await {
        story::call(&format!("{what} returns {result}"));
    }
}

/// Waits for the requests that their clients have given up. None may run during the checks.
async fn end_handlers<S: State>(group: &Group<S>) {
    let handlers = group.handlers.take();
    let ending = async {
        while !handlers.iter().all(AbortHandle::is_finished) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    unless_overdue(group, "a request without a client", ending).await;
    handlers.iter().for_each(AbortHandle::abort);
}

async fn unless_overdue<S: State, T>(
    group: &Group<S>,
    what: &str,
    running: impl Future<Output = T>,
) -> Option<T> {
    let overdue = async {
        let _ = group.is_busy.subscribe().wait_for(|is_busy| !*is_busy).await;
        sleep(GRACE).await;
    };
    tokio::select! {
        biased;
        result = running => Some(result),
        () = overdue => {
            story::event(&format!("{what} still waits, and is dropped"));
            None
        }
    }
}
