//! Tests that a panic in a background task stops the node. The testbed fails a run at any panic, so
//! this test uses real time.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::*;

/// Lets the task panic that logs a text, after it was logged a number of times.
struct Trap(&'static str, AtomicUsize);

impl<S: Subscriber> Layer<S> for Trap {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if format!("{event:?}").contains(self.0) && self.1.fetch_sub(1, Relaxed) == 0 {
            panic!("a bug");
        }
    }
}

#[tokio::test]
async fn a_panic_in_a_background_task_halts_the_node() {
    // With only one subscriber, `tracing` would let any thread decide which events are enabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    for (text, skipped, task) in [
        ("tracks the deadlines of leases", 0, "leases"),
        ("tracks the deadlines of leases", 1, "leases"),
        ("the catalog of stores runs", 0, "catalog"),
        ("a replica has started", 0, "duties"),
    ] {
        let trap = tracing_subscriber::registry().with(Trap(text, skipped.into()));
        let _on_this_thread = tracing::subscriber::set_default(trap);
        let mut cluster = Cluster::new(1, speed_up);
        cluster.start_member(0).await;
        let mut request = NewStore::default();
        request.name = "a".to_owned();
        let create = async {
            loop {
                let _ = cluster.stores(0).admin().create(request.clone()).await;
                sleep(PAUSE).await;
            }
        };
        let why = tokio::select! {
            why = within(text, cluster.node(0).halted()) => why,
            never = create => never,
        };
        assert!(why.to_string().ends_with(&format!("{task} panicked")), "{text}: {why}");
        cluster.shutdown().await;
    }
}
