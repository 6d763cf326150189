//! What runs in the process of a node: the node, the user's work, and the invariants.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use conclave_embed::{Builder, Failure, Node, State};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{Simulation, story};

/// What the process of a node shares with the test.
pub(crate) struct Shared<S: State> {
    /// `None` until the node has started, and after it has stopped.
    pub(crate) node: Option<Node<S>>,
    pub(crate) may_be_removed: bool,
}

/// The main function of a node's process.
pub(crate) struct Program<S: State> {
    pub(crate) simulation: Arc<Simulation<S>>,
    pub(crate) name: String,
    pub(crate) never_votes: bool,
    pub(crate) shared: Arc<Mutex<Shared<S>>>,
    pub(crate) is_busy: watch::Receiver<bool>,
    /// The successful commands of all nodes that have ended.
    pub(crate) past_commands: Arc<AtomicU64>,
}

impl<S: State> Program<S> {
    pub(crate) async fn run(self, builder: Builder) {
        let name = &self.name;
        let builder = (self.simulation.configure)(builder);
        let started = builder.start((self.simulation.first_state)()).await;
        let node = started.unwrap_or_else(|why| panic!("{name} does not start: {why}"));
        self.shared.lock().node = Some(node.clone());
        let why = tokio::select! {
            biased;
            why = node.failed() => why,
            () = self.check_invariants(&node) => node.failed().await,
            () = self.record_leadership(&node) => node.failed().await,
            () = self.work(&node) => node.failed().await,
        };
        match why {
            Failure::Shutdown => {}
            Failure::Removed if self.shared.lock().may_be_removed => {
                story::event(&format!("{name} learns that it was removed"));
            }
            why => panic!("{name} has stopped: {why}"),
        }
    }

    async fn check_invariants(&self, node: &Node<S>) {
        let what = format!("the invariant on {}", self.name);
        let checking = node.wait_until(|state| {
            story::running(&what, || {
                self.simulation.invariants.iter().for_each(|check| check(state))
            });
            None::<()>
        });
        let _ = checking.await;
    }

    async fn record_leadership(&self, node: &Node<S>) {
        let mut leaders = node.leaders();
        while let Ok(leader) = leaders.changed().await {
            if leader.is_some_and(|leader| leader.is_local) {
                story::event(&format!("{} leads", self.name));
                assert!(!self.never_votes, "{} leads, although it is a non-voter", self.name);
            }
        }
    }

    async fn work(&self, node: &Node<S>) {
        let what = format!("the work on {}", self.name);
        let mut is_busy = self.is_busy.clone();
        while is_busy.wait_for(|is_busy| *is_busy).await.is_ok() {
            let all = self.simulation.work.iter().map(async |work| {
                let result = story::named(&what, work(node.clone())).await;
                story::event(&format!("{what} returns {result}"));
            });
            let working = async {
                join_all(all).await;
                pending().await
            };
            tokio::select! {
                biased;
                _ = is_busy.wait_for(|is_busy| !*is_busy) => {}
                () = working => {}
            }
        }
    }
}

impl<S: State> Drop for Program<S> {
    /// A kill drops the program too.
    fn drop(&mut self) {
        let node = self.shared.lock().node.take();
        if let Some(node) = node {
            self.past_commands.fetch_add(node.metrics().commands_succeeded, Relaxed);
        }
    }
}
