//! The settings of a node.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{NodeId, Settings};
use conclave_platform::task::spawn_in_on;
use conclave_replica::CheckpointPolicy;
use conclave_transport::{Acceptor, ClusterId, Connector, Doorkeeper, Plain, TcpOptions};
use tokio::task::JoinSet;

use crate::{
    Engine, FileMachine, InFile, Machine, Node, StartError, State, backup,
    claim::Claim,
    disk::WRITE_BYTES_MAX,
    first_state::Origin,
    in_file::snapshot_of_file,
    launch::launch,
    node::Limits,
    probe::Recording,
    running::Network,
    snapshot_file,
    state::{Adapter, Form},
};

/// Default maximum size of the entries that the log writes in one step.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum timeout. Longer timeouts are reduced to this value, because the clock cannot represent
/// every duration.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// A new member becomes a voter once it lags behind the leader by at most this many entries.
const PROMOTE_WITHIN_ENTRIES: u64 = 100;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Builder {
    pub(crate) directory: PathBuf,
    pub(crate) address: String,
    pub(crate) peers: BTreeSet<String>,
    listen: Option<String>,
    pub(crate) engine: Engine,
    pub(crate) settings: Settings,
    pub(crate) checkpoint: CheckpointPolicy,
    request_timeout: Duration,
    pub(crate) start_timeout: Duration,
    pub(crate) connector: Arc<dyn Connector>,
    acceptor: Arc<dyn Acceptor>,
    pub(crate) recording: Option<Recording>,
}

impl Builder {
    /// A node that stores its data in `directory`. The other nodes reach it at `address`, which is
    /// `host:port`. `peers` are the addresses of all nodes, including this one. Give every node the
    /// same list.
    ///
    /// A node takes the members from `peers` only at its first start. After that, the directory
    /// stores the members, and [`Node::add`] and [`Node::remove`] change them. But the node checks
    /// `peers` at every start:
    ///
    /// - The list must contain `address`.
    /// - If the list has other addresses, at least one of them must belong to a member that is
    ///   recorded in the directory.
    pub fn new(
        directory: impl Into<PathBuf>,
        address: impl Into<String>,
        peers: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Self {
            directory: directory.into(),
            address: address.into(),
            peers: peers.into_iter().map(Into::into).collect(),
            listen: None,
            engine: Engine::default(),
            settings: Settings {
                batch_bytes_max: BATCH_BYTES_MAX,
                promote_within_entries: Some(PROMOTE_WITHIN_ENTRIES),
                ..Settings::default()
            },
            checkpoint: CheckpointPolicy { first_percent: 0, ..CheckpointPolicy::default() },
            request_timeout: Duration::from_secs(10),
            start_timeout: Duration::from_secs(60),
            connector: Arc::new(Plain),
            acceptor: Arc::new(Plain),
            recording: None,
        }
    }

    /// The consensus engine. Default [`Engine::Raft`].
    #[must_use]
    pub fn engine(self, engine: Engine) -> Self {
        Self { engine, ..self }
    }

    /// The address on which this node listens, for example `0.0.0.0:7001`. Set it only if it
    /// differs from the address at which the other nodes reach this node.
    #[must_use]
    pub fn listen(self, address: impl Into<String>) -> Self {
        Self { listen: Some(address.into()), ..self }
    }

    /// The time limit for a request. Default 10 s.
    #[must_use]
    pub fn request_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout: request_timeout.min(TIMEOUT_MAX), ..self }
    }

    /// How long this node waits for the other nodes at its first start. Default 60 s.
    #[must_use]
    pub fn start_timeout(self, start_timeout: Duration) -> Self {
        Self { start_timeout: start_timeout.min(TIMEOUT_MAX), ..self }
    }

    /// Lets your own code open the connections between the nodes. The default is plain TCP.
    /// For TLS, use the method `tls` instead, which needs the feature `tls`.
    #[must_use]
    pub fn connections(self, connector: Arc<dyn Connector>, acceptor: Arc<dyn Acceptor>) -> Self {
        Self { connector, acceptor, ..self }
    }

    /// Changes the settings of the consensus engine, such as the election timeout. The log can
    /// write at most 6 MiB in one step, so `entry_bytes_max` and `batch_bytes_max` cannot be
    /// larger.
    #[must_use]
    pub fn settings(mut self, change: impl FnOnce(&mut Settings)) -> Self {
        change(&mut self.settings);
        self
    }

    /// Changes how often a node saves its state. By default, a node saves in these cases:
    ///
    /// - The total size of the unsaved commands reaches 24 MiB or the size of the state, whichever
    ///   is larger.
    /// - There are 250,000 unsaved commands, or the oldest unsaved command is one minute old. This
    ///   case applies only if the total size of the unsaved commands is at least an eighth of the
    ///   state's size.
    ///
    /// A state on disk saves only its changes, so its size does not count in these rules.
    ///
    /// The first save after each start comes earlier. For this save, the size limit and the limit
    /// on the number of commands are reduced to the percentage `first_percent`. With the default of
    /// 0, each node chooses a different percentage, so that the nodes do not all save at the same
    /// moment.
    #[must_use]
    pub fn checkpoint(mut self, change: impl FnOnce(&mut CheckpointPolicy)) -> Self {
        change(&mut self.checkpoint);
        self
    }

    /// Starts the node with any kind of [`State`]. If the directory has a saved state, the node
    /// continues with that state.
    ///
    /// For a [`Machine`], `state` is the state before the first command. It must be the same on all
    /// founders. They refuse to start if their digests or their serde forms show a difference. The
    /// order of a `HashMap` is none. Without a digest, the check can miss a difference, such as two
    /// swapped values. In any case, all founders take the first state of the lowest address. To
    /// begin with the data of one node, use [`found`](Self::found).
    ///
    /// The node stores this first state. At a later start, and on a node that joins, the stored
    /// state counts. The node logs a warning if it notices that `state` differs.
    ///
    /// At its first start, a node waits for answers from all its listed peers before it creates a
    /// group. So a node that has lost its directory does not create a second group. The node finds
    /// the existing group instead, provided that `peers` names another current member. At later
    /// starts, a node does not wait for its peers.
    ///
    /// It is safe to drop the future, for example after a timeout. The next start in this process
    /// waits until the cancelled one has released its directory and its port.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start<S: State>(self, state: S) -> Result<Node<S>, StartError> {
        self.run(state.adapter(), Origin::Start).await
    }

    /// Starts the node, and creates a new group that begins with `state`. Use this to
    /// [restore a back-up, or after a lost quorum](crate::operations).
    ///
    /// All nodes need empty directories. Call `found` on one node, and [`start`](Self::start) on
    /// the others. They fetch the state, and store it before they vote. Later, all nodes use
    /// `start`.
    ///
    /// # Errors
    /// [`StartError::Founding`] if this node or a peer already belongs to a group, or if the state
    /// cannot be saved. See also [`StartError`].
    pub async fn found<M: Machine>(self, state: M) -> Result<Node<M>, StartError> {
        self.run(state.adapter(), Origin::Given).await
    }

    /// Like [`found`](Self::found), for every kind of state: the group begins with the state in
    /// the file `backup`, from [`Node::back_up`] or [`rescue_to`](Self::rescue_to). Pass the same
    /// `state` as to [`start`](Self::start).
    ///
    /// # Errors
    /// [`StartError::FirstState`] if the file cannot be used, and the errors of `found`.
    pub async fn restore<S: State>(
        self,
        state: S,
        backup: impl Into<PathBuf>,
    ) -> Result<Node<S>, StartError> {
        let backup = backup.into();
        let adapter = state.adapter();
        let form = adapter.form();
        let copy = move |first_state: &Path| backup::copy(&backup, first_state, form);
        self.run(adapter, Origin::File(Box::new(copy))).await
    }

    /// Like [`found`](Self::found), for a [`FileMachine`]: the group begins with a copy of an
    /// existing file, such as a database that was not replicated so far. The method opens `file`
    /// with [`FileMachine::open`], and applies no command to it. `open` itself can change the file,
    /// for example by adding a table for the position. To avoid that, import a copy.
    ///
    /// # Errors
    /// [`StartError::FirstState`] if the file cannot be used, and the errors of `found`.
    pub async fn import<F: FileMachine>(
        self,
        file: impl Into<PathBuf>,
    ) -> Result<Node<InFile<F>>, StartError> {
        let file = file.into();
        let convert = move |first_state: &Path| {
            let source = snapshot_of_file::<F>(&file, first_state)?;
            snapshot_file::write(first_state, Form::InFile, source)
        };
        self.run(InFile::new().adapter(), Origin::File(Box::new(convert))).await
    }

    async fn run<S: State>(
        self,
        adapter: Box<dyn Adapter<S>>,
        origin: Origin,
    ) -> Result<Node<S>, StartError> {
        self.check()?;
        let (claim, owner) = Claim::take(&self.directory, self.listen_address()).await?;
        let network = Network::new().map_err(StartError::Threads)?;
        // If the caller drops this future, the set is dropped too, which ends the task.
        let mut starting = JoinSet::new();
        spawn_in_on(&mut starting, &network.handle(), launch(self, adapter, origin, claim));
        let launched = starting.join_next().await.expect("the set has one task");
        let launched = launched.map_err(|why| StartError::Threads(why.into()))??;
        Ok(launched.into_node(network, owner))
    }

    fn check(&self) -> Result<(), StartError> {
        for address in self.peers.iter().chain([&self.address]) {
            let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
            if port.and_then(|(_, port)| port.parse().ok()).is_none_or(|port: u16| port == 0) {
                return Err(StartError::Address(address.clone()));
            }
        }
        if !self.peers.contains(&self.address) {
            let (address, peers) = (self.address.clone(), self.peers.clone());
            return Err(StartError::NotListed { address, peers });
        }
        self.settings.validate().map_err(|why| StartError::Engine(why.into()))?;
        let Settings { entry_bytes_max, batch_bytes_max, .. } = self.settings;
        for (name, value) in
            [("entry_bytes_max", entry_bytes_max), ("batch_bytes_max", batch_bytes_max)]
        {
            if value > WRITE_BYTES_MAX {
                let why = format!("{name} of {value} is more than {WRITE_BYTES_MAX}");
                return Err(StartError::Engine(why.into()));
            }
        }
        Ok(())
    }

    pub(crate) fn listen_address(&self) -> &str {
        self.listen.as_ref().unwrap_or(&self.address)
    }

    pub(crate) fn transport_options(
        &self,
        node: NodeId,
        group: ClusterId,
        doorkeeper: Arc<dyn Doorkeeper>,
    ) -> TcpOptions {
        let listen = self.listen_address().to_owned();
        TcpOptions {
            doorkeeper,
            advertised: vec![self.address.clone()],
            connector: Arc::clone(&self.connector),
            acceptor: Arc::clone(&self.acceptor),
            ..TcpOptions::new(node, group, vec![listen])
        }
    }

    pub(crate) fn limits(&self) -> Limits {
        Limits {
            request_timeout: self.request_timeout,
            command_bytes_max: self.settings.entry_bytes_max,
            hand_over_timeout: self.settings.timing.election.saturating_mul(2).min(TIMEOUT_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder() -> Builder {
        Builder::new("unused", "a:1", ["a:1"])
    }

    #[test]
    fn settings_that_the_log_cannot_write_are_refused() {
        assert!(builder().settings(|change| change.entry_bytes_max = 6 << 20).check().is_ok());
        let refused = builder().settings(|change| change.entry_bytes_max = 8 << 20).check();
        let why = refused.unwrap_err().to_string();
        assert!(why.contains("entry_bytes_max of 8388608 is more than 6291456"), "{why}");
        assert!(builder().settings(|change| change.batch_bytes_max = 7 << 20).check().is_err());
    }

    #[test]
    fn the_clock_can_represent_every_timeout() {
        let builder = builder().request_timeout(Duration::MAX).start_timeout(Duration::MAX);
        let now = tokio::time::Instant::now();
        assert!(now.checked_add(builder.request_timeout).is_some());
        assert!(now.checked_add(builder.start_timeout).is_some());
    }
}
