//! The errors of this crate. Each error message tells the user what to do.

use std::{
    collections::BTreeSet,
    error::Error,
    fmt, io,
    path::{Path, PathBuf},
};

use conclave_replica::{BootError, Fatal};
use conclave_storage::{LogError, StateError};
use conclave_transport::BindError;

use crate::{Engine, SaveError, StorageError};

/// The reason why a node does not start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An address is not `host:port`.
    #[error("{0:?} is not an address that other nodes can reach; write it as host:port")]
    Address(String),
    /// The list of peers does not contain this node.
    #[error(
        "the peers {} do not contain this node's own address {address}; give every node the same \
         complete list",
        list(peers)
    )]
    NotListed {
        /// The address of this node.
        address: String,
        /// The list of peers.
        peers: BTreeSet<String>,
    },
    /// Two addresses in the list of peers lead to the same node.
    #[error("{first} and {second} are the same node; list each node only once")]
    SameNode {
        /// One address of the node.
        first: String,
        /// Another address of the node.
        second: String,
    },
    /// Another node was started with a different list of peers.
    #[error(
        "{address} was started with the peers {}, but this node with {}; give every node the same \
         list, and start them again",
        list(theirs),
        list(ours)
    )]
    Disagree {
        /// The address of the other node.
        address: String,
        /// The peers with which the other node was started.
        theirs: BTreeSet<String>,
        /// The peers with which this node was started.
        ours: BTreeSet<String>,
    },
    /// Another node did not answer within the time limit, so the nodes cannot create a new group.
    #[error(
        "{address} does not answer ({why}); the first start needs all nodes, so start them within \
         the time limit of `Builder::start_timeout`"
    )]
    Absent {
        /// The address of the node that did not answer.
        address: String,
        /// The error of the last attempt.
        why: String,
    },
    /// The group is running, but no member has added this node to the group within the time limit.
    #[error(
        "the group of {} does not know the data directory of {address}; if the node used another \
         directory before, start it with that directory; if the node is new or has lost its \
         directory, start it, and call `add({address:?})` on a member while it starts",
        members.join(", ")
    )]
    NotMember {
        /// The address of this node.
        address: String,
        /// The addresses of the group's members.
        members: Vec<String>,
    },
    /// The data directory belongs to another node.
    #[error(
        "{} belongs to the node {found}, not to {address}; start each node with its own directory",
        directory.display()
    )]
    OtherNode {
        /// The data directory.
        directory: PathBuf,
        /// The address of the node to which the directory belongs.
        found: String,
        /// The address of this node.
        address: String,
    },
    /// The data directory belongs to a group that contains none of the given peers.
    #[error(
        "{} belongs to the group of {}, which has none of the other peers {}; start the node with \
         the directory or the peers of its group; to grow a group, call `Node::add`",
        directory.display(), list(found), list(peers)
    )]
    OtherGroup {
        /// The data directory.
        directory: PathBuf,
        /// The addresses of the members of the directory's group.
        found: BTreeSet<String>,
        /// The peers with which this node was started.
        peers: BTreeSet<String>,
    },
    /// The group uses another engine.
    #[error("the group runs on {found}, not on {engine}; a group keeps its engine")]
    OtherEngine {
        /// The engine of the group.
        found: Engine,
        /// The engine of this node.
        engine: Engine,
    },
    /// The directory has files of another program.
    #[error(
        "{} has other files; use an empty directory, or the directory of this node",
        .0.display()
    )]
    Foreign(PathBuf),
    /// Another node uses the directory.
    #[error(
        "{} is in use by a running node; stop that node, or use another directory",
        .0.display()
    )]
    InUse(PathBuf),
    /// The log is missing, but the directory was used before.
    #[error(
        "the log in {} is missing, and the node's votes with it; put the log back, or start with \
         an empty directory and call `add` on a member",
        .0.display()
    )]
    LogMissing(PathBuf),
    /// The directory cannot be used.
    #[error("cannot use the directory {}: {why}", directory.display())]
    Directory {
        /// The data directory.
        directory: PathBuf,
        /// The error of the operating system.
        why: io::Error,
    },
    /// The port is in use, or the node cannot listen on its address for another reason.
    #[error(transparent)]
    Listen(#[from] BindError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The saved state cannot be opened.
    #[error(transparent)]
    State(#[from] StateError),
    /// This version of the program cannot use the saved state, which stays unchanged. See
    /// [Rolling upgrades](crate::upgrades).
    #[error("this program cannot use the saved state: {0}")]
    Incompatible(String),
    /// The log and the saved state do not match.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The consensus engine refuses its settings or its data.
    #[error("the engine does not start: {0}")]
    Engine(Box<dyn Error + Send + Sync>),
    /// The operating system refuses to start a thread.
    #[error("cannot start a thread: {0}")]
    Threads(io::Error),
    /// No group can be created with the given state, for example because the founders have
    /// different first states. The text has the reason and the remedy.
    #[error("cannot found a group from this state: {0}")]
    Founding(String),
    /// A back-up, or the file with the group's first state, cannot be written or read.
    #[error(transparent)]
    FirstState(#[from] BackupError),
    /// The program's state machine does not open.
    #[error("cannot open the state machine: {0}")]
    Open(StorageError),
}

/// The reason why a back-up was not written or read.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file cannot be written or read.
    #[error("cannot use the file {}: {why}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        why: io::Error,
    },
    /// The file is damaged, or another program has written it.
    #[error("{} is damaged, or is no state of conclave-embed; use another copy", .0.display())]
    Damaged(PathBuf),
    /// The state cannot be converted to bytes, or from bytes.
    #[error("this program cannot save or restore the state: {0}")]
    State(SaveError),
    /// The node cannot read the current state.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl BackupError {
    /// Converts the errors of the operating system for one file.
    pub(crate) fn file(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |why| Self::File { path: path.to_owned(), why }
    }
}

/// Implements `Debug` so that it prints the error's `Display` text. When `main` returns an error,
/// Rust prints the `Debug` output, so this output should be readable.
macro_rules! debug_as_text {
    ($($error:ty),*) => {
        $(impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        })*
    };
}

debug_as_text!(StartError, RequestError, MemberError, BackupError);

fn list(addresses: &BTreeSet<String>) -> String {
    addresses.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// The reason why a request failed.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request certainly had no effect. The node has already retried it until the time limit.
    #[error(
        "the group did not accept the request in time, so it had no effect; check that more than \
         half of the members run"
    )]
    Unavailable,
    /// The command may have taken effect, may take effect later, or may never take effect.
    #[error("the outcome is unknown; read the state before you repeat the command")]
    Unknown,
    /// The command is too large. It had no effect.
    #[error("the command has {bytes} bytes, but the maximum is {bytes_max}; it had no effect")]
    TooLarge {
        /// The size of the command in bytes.
        bytes: usize,
        /// The maximum size of a command in bytes.
        bytes_max: usize,
    },
    /// The command cannot be converted to bytes and back. It had no effect.
    #[error("the command cannot be encoded and decoded ({0}); it had no effect")]
    Command(String),
    /// The node has stopped. The request had no effect.
    #[error("the node has stopped: {0}")]
    Stopped(Failure),
    /// This node does not lead in the given term. The command had no effect.
    #[error("this node does not lead in that term, so the command had no effect")]
    NotLeader,
    /// The command of [`Node::propose_once`](crate::Node::propose_once) has taken effect once, but
    /// this node has received the effect in a snapshot without the reply.
    #[error(
        "the command has taken effect, so do not repeat it; its reply is lost, because this node \
         has caught up by a snapshot; read the result from the state"
    )]
    ReplyLost,
}

/// The reason why a member was not added or removed, or has not taken over.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// No new node answers at the address.
    #[error("{address} does not answer ({why}); start the new node first, then add it")]
    Absent {
        /// The address at which no new node answers.
        address: String,
        /// The error of the last attempt.
        why: String,
    },
    /// The node at the address belongs to another group.
    #[error("{0} belongs to another group; start it with an empty directory, then add it")]
    OtherGroup(String),
    /// It is too late to cancel the removal of the node at this address: the removal is complete or
    /// can no longer be stopped.
    #[error(
        "the group can no longer take the removal back; keep {0} running until it stops with \
         `Failure::Removed`, then start it with an empty directory, and add it"
    )]
    Removed(String),
    /// Another call reversed the change before the change was complete.
    #[error("another call has reversed the change of {0}; `members` shows the result")]
    Reversed(String),
    /// The group has the maximum number of members.
    #[error("the group already has {0} members, which is the maximum")]
    TooMany(usize),
    /// No member has this address.
    #[error("{address} is not a member; the members are {}", members.join(", "))]
    NotMember {
        /// The address that the caller gave.
        address: String,
        /// The addresses of the group's members.
        members: Vec<String>,
    },
    /// The member cannot be removed or replaced, because the group would have no voter left.
    #[error("without {0}, the group would have no member that votes; shut this node down instead")]
    OnlyMember(String),
    /// `add` was called for a non-voter, or `add_non_voter` for a voter.
    #[error(
        "{0} is a member with the other role, and a member keeps its role; call `add` for a voter, \
         and `add_non_voter` for a non-voter; to change the role, remove the node, start it with \
         an empty directory, and add it again"
    )]
    OtherRole(String),
    /// A node runs version 0.2.0 of this crate, or does not tell its version. As a leader, such a
    /// node would give each non-voter a vote.
    #[error(
        "a group with non-voters needs a version of conclave-embed after 0.2.0 on every node, but \
         {address} {why}; start that node with a newer version, or remove it"
    )]
    Outdated {
        /// The address of the node.
        address: String,
        /// What is known about the node.
        why: String,
    },
    /// The group has recorded the change, but has not completed it within the time limit.
    #[error(
        "the change is recorded, but not complete; the group completes it as soon as enough \
         members run; until then, a removed member still votes, so keep it running"
    )]
    Incomplete,
    /// No other member has taken over the leadership.
    #[error(
        "no other member has taken over the leadership; check with `progress` that another voting \
         member runs and keeps up"
    )]
    NoSuccessor,
    /// The request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// The reason why a node has stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The program has called [`Node::shutdown`](crate::Node::shutdown).
    #[error("it was shut down")]
    Shutdown,
    /// The group has removed this node.
    #[error(
        "the group has removed it; to add it again, start it with an empty directory, and call \
         `add` on a member"
    )]
    Removed,
    /// The state machine has panicked, cannot read a command or a snapshot, or differs from the
    /// other nodes.
    #[error("{0}")]
    Machine(String),
    /// The disk failed, or an invariant is broken.
    #[error(transparent)]
    Fatal(Fatal),
}

impl From<SaveError> for RequestError {
    fn from(why: SaveError) -> Self {
        Self::Command(why.to_string())
    }
}
