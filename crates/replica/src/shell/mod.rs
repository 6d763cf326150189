//! The shell: a task and several threads around a [`Host`](crate::Host). The task and the threads
//! wait for clocks, disks and sockets. The host makes the decisions.
//!
//! - The host's task usually runs on the transport's runtime. It waits for its mailbox and the next
//!   deadline, passes inputs to the host, and carries out the host's effects.
//! - The thread `log` waits for its mailbox and the disk. It appends the operations of all groups
//!   and syncs them together. After the sync, the thread passes the packets that waited for this
//!   sync to the host's task, which sends them.
//! - The `apply` threads apply chosen entries, answer clients, and release waiting reads. They also
//!   load idle groups, and store and install snapshots. No thread belongs to a group.
//! - The `checkpoint` threads write checkpoints.
//! - The thread `catchup` reads the log, and serves snapshots.
//! - The thread `upkeep` waits for the clock. It hands out regular chores, and frees memory.
//!
//! All queues are bounded. If too many proposals or reads of clients are waiting, the shell refuses
//! further requests as busy. If too many packets are waiting, it drops further packets. The
//! consensus engines limit all other work.

mod apply;
mod backlog;
mod calls;
mod catchup;
mod checkpoint;
mod clock;
mod config;
mod decide;
mod ending;
mod fatal;
mod greetings;
mod group;
mod group_client;
mod handle;
mod known_groups;
mod lifecycle;
mod log;
mod mailbox;
mod pool;
mod proposals;
mod reach;
mod reads;
mod setup;
mod shared;
mod start;
#[cfg(test)]
mod tests;
mod unapplied;
mod upkeep;
mod vitals;
mod waiters;
mod window;

pub use self::{
    calls::{Answerer, Responder},
    clock::now as boot_time,
    config::{ShellConfig, ShellObserver},
    ending::GroupEnd,
    fatal::Fatal,
    group::Role,
    group_client::{CallError, CallFuture, GroupClient, NoSuchGroup, QueryError},
    handle::Handle,
    lifecycle::{AddError, DestroyError},
    reads::BarrierError,
    setup::{GroupSetup, SetupError},
    start::{Prepared, Shell},
};
