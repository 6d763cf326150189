//! Runs one node as a process: it starts the logging and the async runtime, handles signals, and
//! notifies the service manager.

use std::{io, time::Duration};

use conclave_config::{API_VERSION, CONCLAVE_VERSION, Config, url};
use conclave_platform::{process::Signals, task::Runtime};
use conclave_replica::Fatal;
use conclave_runtime::open_files;
use rustix::{fs::Mode, io::Errno, process::umask};
use thiserror::Error;
use tokio::time::Instant;

use crate::error::NodeError;
use crate::logging::{self, LoggingError};
use crate::node::Node;
use crate::notify::notify;

/// Maximum number of restarts for repairs within [`RESTART_PERIOD`].
const RESTARTS_MAX: usize = 3;
const RESTART_PERIOD: Duration = Duration::from_secs(3_600);

/// The exit codes after which a service manager must not start the node again. The units for
/// systemd list them.
const EXIT_DISK_FAILED: u8 = 3;
const EXIT_REMOVED: u8 = 4;

/// The errors that end the process. A normal stop after a signal is not an error.
#[derive(Debug, Error)]
pub enum RunError {
    /// Logging cannot start with this configuration.
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// The runtime or a signal handler cannot start.
    #[error("cannot start: {0}")]
    Process(io::Error),
    /// The node did not start, or had to halt.
    #[error("{0}{hint}", hint = remedy(.0))]
    Node(NodeError),
}

impl RunError {
    pub(crate) fn exit_code(&self) -> u8 {
        let Self::Node(error) = self else { return 1 };
        match error {
            NodeError::Halted(Fatal::Removed { .. }) | NodeError::Dismissed(_) => EXIT_REMOVED,
            // A new process gets new file descriptors and memory.
            _ if [Errno::MFILE, Errno::NFILE, Errno::NOMEM]
                .into_iter()
                .any(|number| has_cause(error, number)) =>
            {
                1
            }
            NodeError::Halted(Fatal::Log(_) | Fatal::LogReplaced | Fatal::State { .. }) => {
                EXIT_DISK_FAILED
            }
            _ if has_cause(error, Errno::IO) => EXIT_DISK_FAILED,
            _ => 1,
        }
    }
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        Self::Process(error)
    }
}

impl From<NodeError> for RunError {
    fn from(error: NodeError) -> Self {
        Self::Node(error)
    }
}

/// Searches the message for the operating system's text. The data directory, the log and the state
/// have different error types, but all their messages include this text.
fn has_cause(error: &NodeError, number: Errno) -> bool {
    error.to_string().contains(&io::Error::from(number).to_string())
}

/// Returns advice for an operator whose disk fails or refuses writes.
fn remedy(error: &NodeError) -> &'static str {
    if has_cause(error, Errno::ROFS) {
        "; check the disk, mount it with write access, and start the node again"
    } else if has_cause(error, Errno::IO) {
        "; replace the disk, and start the node with --rejoin"
    } else {
        ""
    }
}

/// Runs a node until SIGTERM or SIGINT, then stops it cleanly. Before the node starts, this
/// function starts the process's logging and logs the `notices`.
///
/// # Errors
/// The reason why the node did not start or had to halt. The last log line contains the same
/// reason.
pub fn run(config: Config, notices: &[String]) -> Result<(), RunError> {
    // The nodes of a simulation share one process, which has its own log and limits.
    if conclave_platform::is_system() {
        conclave_storage::scheduling::limit_allocator();
        hide_new_files();
        logging::init(&config.log, config.log_rotation.as_ref())?;
    }
    for notice in notices {
        tracing::warn!("{notice}");
    }
    raise_open_file_limit();
    // Clients and peers have separate threads. This runtime is only for the node's internal tasks.
    let outcome = Runtime::with_threads(1)?.block_on(serve(config));
    if let Err(error) = &outcome {
        tracing::error!(error = error as &dyn std::error::Error, "the node failed");
    }
    logging::flush();
    outcome
}

/// Lets only the owner read new files, if the umask would let all users read them. The permissions
/// to write stay, because they decide who can connect to a Unix socket.
fn hide_new_files() {
    let former = umask(Mode::RWXG | Mode::RWXO);
    let hidden = Mode::RGRP | Mode::XGRP | Mode::ROTH | Mode::XOTH;
    umask(if former.contains(Mode::ROTH) { former } else { former | hidden });
}

async fn serve(config: Config) -> Result<(), RunError> {
    let mut signals = Signals::new()?;
    tracing::info!(
        version = CONCLAVE_VERSION,
        api_version = API_VERSION,
        name = config.name,
        data_dir = %config.data_dir.display(),
        listen_client_urls = url::join(&config.listen_client_urls),
        listen_peer_urls = url::join(&config.listen_peer_urls),
        advertise_client_urls = url::join(&config.advertise_client_urls),
        initial_advertise_peer_urls = url::join(&config.initial_advertise_peer_urls),
        heartbeat_interval = ?config.heartbeat_interval,
        election_timeout = ?config.election_timeout,
        snapshot_count = config.snapshot_count,
        snapshot_catchup_entries = config.snapshot_catchup_entries,
        max_request_bytes = config.max_request_bytes,
        // As in etcd, log the effective value, whatever `--v2-deprecation` says.
        v2_deprecation = "write-only",
        "starting conclave"
    );
    let mut allowed_from = [Instant::now(); RESTARTS_MAX];
    while run_once(config.clone(), &mut signals, allowed_from[0]).await? {
        allowed_from[0] = Instant::now() + RESTART_PERIOD;
        allowed_from.rotate_left(1);
    }
    Ok(())
}

/// Starts and stops a node. Returns whether it must start again, to repair a damaged state.
async fn run_once(
    config: Config,
    signals: &mut Signals,
    restarts_from: Instant,
) -> Result<bool, RunError> {
    let node = tokio::select! {
        started = Node::start(config) => started?,
        signal = signals.next() => {
            tracing::info!(signal, "stopped before the node was ready");
            return Ok(false);
        }
    };
    // This notification must not wait for a quorum. The other members may start much later, and the
    // service manager ends a service that takes too long to start.
    notify_manager("READY=1");
    let mut is_ready = false;
    let outcome = loop {
        tokio::select! {
            signal = signals.next() => {
                tracing::info!(signal, "received signal; shutting down");
                break Ok(false);
            }
            error = node.halted_with_repairs_from(restarts_from) => break Err(error),
            // As in etcd, write this log line only when the node is able to serve requests.
            () = node.ready(), if !is_ready => {
                is_ready = true;
                tracing::info!(address = %node.client_addr(), "ready to serve client requests");
            }
        }
    };
    if let Err(
        error @ (NodeError::State(_) | NodeError::Halted(Fatal::State { .. } | Fatal::Panicked(_))),
    ) = &outcome
        && Instant::now() >= restarts_from
        && node.damage().is_some()
    {
        tracing::error!(%error, "the node restarts, to replace a damaged state");
        node.shutdown().await;
        return Ok(true);
    }
    // A failed read of the state can end in a panic. The damage is then the cause to report, so
    // that a service manager does not repeat the repairs without a limit.
    let outcome = match (outcome, node.damage()) {
        (Err(NodeError::Halted(Fatal::Panicked(_))), Some(damage)) => Err(damage.into()),
        (outcome, _) => outcome,
    };
    notify_manager("STOPPING=1");
    node.shutdown().await;
    tracing::info!("stopped");
    outcome.map_err(RunError::from)
}

/// Raises the limit of open files as far as the system allows.
fn raise_open_file_limit() {
    if let Err(error) = open_files::raise_limit() {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    let limit = open_files::limit();
    if limit < open_files::RECOMMENDED_LIMIT {
        tracing::warn!(
            limit,
            recommended = open_files::RECOMMENDED_LIMIT,
            "few open files are allowed, so few clients can connect: raise the hard limit \
             (LimitNOFILE= or ulimit -Hn)"
        );
    }
}

fn notify_manager(state: &str) {
    if let Err(error) = notify(state) {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            state,
            "cannot notify the service manager"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conclave_storage::LogError;
    use conclave_transport::{BindError, Refusal};

    use super::*;

    #[test]
    fn only_a_failed_disk_and_a_removal_prevent_a_restart() {
        let of_log =
            |number: Errno| LogError::Io { operation: "sync", source: Arc::new(number.into()) };
        let late = BindError::Io { address: String::new(), source: Errno::ADDRNOTAVAIL.into() };
        let cases: [(NodeError, u8); 7] = [
            (Fatal::Log(of_log(Errno::ROFS)).into(), 3),
            (of_log(Errno::IO).into(), 3),
            (Fatal::Removed { group: conclave_catalog::DEFAULT }.into(), 4),
            (NodeError::Dismissed(Refusal::Removed(conclave_consensus::NodeId(1))), 4),
            (Fatal::Log(of_log(Errno::MFILE)).into(), 1),
            (Fatal::Panicked("leases").into(), 1),
            (late.into(), 1),
        ];
        for (error, code) in cases {
            let error = RunError::Node(error);
            assert_eq!(error.exit_code(), code, "{error}");
        }
    }

    #[test]
    fn an_error_of_the_disk_names_its_remedy() {
        let message = |number: Errno| {
            let error = LogError::Io { operation: "sync", source: Arc::new(number.into()) };
            RunError::Node(error.into()).to_string()
        };
        assert!(message(Errno::IO).ends_with("replace the disk, and start the node with --rejoin"));
        assert!(message(Errno::ROFS).contains("mount it with write access"));
        assert!(!message(Errno::ACCESS).contains("the disk"));
    }
}
