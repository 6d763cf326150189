//! The figures of a node, as a value and as a text for Prometheus.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use conclave_storage::WalObserver;

use crate::{Node, RequestError, State, upkeep::GROUP};

/// Defines the struct and its text. Each field has one line of documentation, which is also the
/// help text of its metric.
macro_rules! metrics {
    ($(#[$outer:meta])* $($kind:ident $field:ident: $type:ty = $help:literal;)*) => {
        $(#[$outer])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Metrics {
            $(#[doc = $help] pub $field: $type,)*
        }

        impl fmt::Display for Metrics {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $(let kind = stringify!($kind);
                write_metric(f, stringify!($field), kind, $help, u64::from(self.$field))?;)*
                Ok(())
            }
        }
    };
}

metrics! {
    /// The figures of one node, from [`Node::metrics`]. Counts begin at the node's start.
    ///
    /// `to_string()` gives the text format of Prometheus. There, each name begins with
    /// `conclave_embed_`, and the name of a count ends with `_total`. The lag of the other members
    /// comes from [`Node::progress`].
    gauge is_running: bool = "Whether the node runs. A stopped node has only some of its counts.";
    gauge has_leader: bool = "Whether the node knows a leader.";
    gauge is_leader: bool = "Whether the node leads.";
    gauge members: u64 = "The number of members.";
    gauge voters: u64 = "The number of members that vote.";
    gauge committed_slot: u64 = "The last log entry that the node knows as committed.";
    gauge applied_slot: u64 = "The last log entry that the node has applied.";
    gauge commands_pending: u64 = "The commands of this node that wait for their outcome.";
    gauge log_stalled_milliseconds: u64 = "How long the current write of the log has been running.";
    counter leader_changes: u64 = "The changes of the leader that the node has seen.";
    counter commands_succeeded: u64 = "The commands of this node that have taken effect.";
    counter commands_failed: u64 = "The commands of this node that had no effect.";
    counter commands_unknown: u64 = "The commands of this node whose outcome is unknown.";
    counter commands_repeated: u64 = "The repetitions of commands by `propose_once`.";
    counter reads_succeeded: u64 = "The calls of `read` that have succeeded.";
    counter reads_failed: u64 = "The calls of `read` that have failed.";
    counter log_written_bytes: u64 = "The bytes that the log has written.";
    counter log_syncs: u64 = "The syncs of the log.";
    counter saves: u64 = "The completed saves of the state.";
    counter snapshots_installed: u64 = "The snapshots that have replaced the state.";
    counter snapshots_failed: u64 = "The fetches of a snapshot that have failed.";
    counter snapshot_received_bytes: u64 = "The received bytes of snapshots.";
}

fn write_metric(
    f: &mut fmt::Formatter<'_>,
    field: &str,
    kind: &str,
    help: &str,
    value: u64,
) -> fmt::Result {
    let suffix = if kind == "counter" { "_total" } else { "" };
    let name = format!("conclave_embed_{field}{suffix}");
    writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}")
}

impl<S: State> Node<S> {
    /// The figures of this node. The call waits for no other node and for no disk. It works after
    /// a failure too.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        let counts = &self.inner.shared.counts;
        let counted = Metrics {
            commands_succeeded: counts.commands_succeeded.value(),
            commands_failed: counts.commands_failed.value(),
            commands_unknown: counts.commands_unknown.value(),
            commands_repeated: counts.commands_repeated.value(),
            reads_succeeded: counts.reads_succeeded.value(),
            reads_failed: counts.reads_failed.value(),
            saves: counts.saves.value(),
            snapshots_installed: counts.snapshots_installed.value(),
            ..Metrics::default()
        };
        let (Ok(handle), Some(log)) = (self.handle(), self.log()) else { return counted };
        let members = self.members();
        let role = handle.role(GROUP).map(|role| *role.borrow());
        let host = handle.counters();
        Metrics {
            is_running: true,
            has_leader: role.is_some_and(|role| role.leader.is_some()),
            is_leader: role.is_some_and(|role| role.serving),
            members: members.len() as u64,
            voters: members.iter().filter(|member| member.votes).count() as u64,
            // Read the applied slot first, so that it never exceeds the committed one.
            applied_slot: handle.applied(GROUP).0,
            committed_slot: handle.committed(GROUP).0,
            commands_pending: handle.proposals_pending() as u64,
            log_stalled_milliseconds: handle.log_stalled_for().as_millis() as u64,
            leader_changes: host.leader_changes,
            log_written_bytes: log.written_bytes(),
            log_syncs: self.inner.log_syncs.value(),
            snapshots_failed: host.fetches_failed,
            snapshot_received_bytes: host.fetched_bytes,
            ..counted
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl WalObserver for Count {
    fn synced(&self, _: Duration) {
        self.add();
    }
}

/// What this crate counts itself.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    commands_succeeded: Count,
    commands_failed: Count,
    commands_unknown: Count,
    pub(crate) commands_repeated: Count,
    pub(crate) reads_succeeded: Count,
    pub(crate) reads_failed: Count,
    pub(crate) saves: Count,
    pub(crate) snapshots_installed: Count,
}

impl Counts {
    pub(crate) fn count_command<T>(&self, outcome: &Result<T, RequestError>) {
        match outcome {
            Ok(_) | Err(RequestError::ReplyLost) => self.commands_succeeded.add(),
            Err(RequestError::Unknown) => self.commands_unknown.add(),
            Err(_) => self.commands_failed.add(),
        }
    }
}
