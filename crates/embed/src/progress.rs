//! Reports the lag and the last contact of each member.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use conclave_consensus::{MEMBERS_MAX, NodeId, Status};
use conclave_replica::Handle;
use conclave_transport::{Inbound, Packet};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    Node, RequestError, State,
    door::{Question, ask_member},
    machine::decode,
    members::by_address,
    upkeep::GROUP,
};

/// Maximum number of nodes with a recorded contact. A further node replaces the oldest contact.
const CONTACTS_MAX: usize = 2 * MEMBERS_MAX;

/// How well a member keeps up. See [`Node::progress`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The address of the member.
    pub address: String,
    /// The number of committed log entries that the member has not confirmed. `None` if no leader
    /// answers, or if the member has confirmed nothing to this leader.
    pub lag_entries: Option<u64>,
    /// The time since the leader last heard from the member. If no leader answers, the time since
    /// this node did. `None` if there was no contact since that node's start.
    pub last_contact: Option<Duration>,
}

impl<S: State> Node<S> {
    /// The progress of each member, ordered by address. Any node can call this method. It asks the
    /// leader, and waits for at most 2 s.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the node has stopped.
    pub async fn progress(&self) -> Result<Vec<Progress>, RequestError> {
        let report = match self.report_of_leader().await {
            Some(report) => report,
            None => self.inner.reports.current().await.unwrap_or_default(),
        };
        let (roster, membership) = self.known_members()?;
        let members =
            by_address(&roster, &membership).into_iter().map(|(address, node)| Progress {
                address,
                lag_entries: report.lags.get(&node.0).copied(),
                last_contact: report.contacts.get(&node.0).copied(),
            });
        Ok(members.collect())
    }

    async fn report_of_leader(&self) -> Option<Report> {
        let leader = self.leader().filter(|leader| leader != self.address())?;
        let transport = self.transport().ok()?;
        let asking =
            ask_member(transport.connector(), &leader, self.inner.group, &Question::Progress);
        decode(&asking.await.ok()?).ok()
    }
}

/// What one node knows about the members, by node id.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    lags: BTreeMap<u64, u64>,
    contacts: BTreeMap<u64, Duration>,
}

/// Gets reports from a task. The transport owns a clone, and so must not own a handle of the shell:
/// the shell owns the transport, and neither would ever be dropped.
#[derive(Clone, Debug)]
pub(crate) struct Reports(mpsc::Sender<oneshot::Sender<Report>>);

impl Reports {
    /// Also returns the task.
    pub(crate) fn new(
        own: NodeId,
        handle: Handle,
        contacts: Arc<Contacts>,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, mut requests) = mpsc::channel::<oneshot::Sender<Report>>(1);
        let task = async move {
            while let Some(answer) = requests.recv().await {
                let lags = handle.status(GROUP).await.as_ref().map(lags).unwrap_or_default();
                let heard = contacts.heard();
                let others = heard.iter().map(|(node, at)| (node.0, at.elapsed()));
                let contacts = others.chain([(own.0, Duration::ZERO)]).collect();
                let _ = answer.send(Report { lags, contacts });
            }
        };
        (Self(sender), task)
    }

    /// `None` if the node has stopped.
    pub(crate) async fn current(&self) -> Option<Report> {
        let (answer, report) = oneshot::channel();
        self.0.send(answer).await.ok()?;
        report.await.ok()
    }
}

fn lags(status: &Status) -> BTreeMap<u64, u64> {
    let mut lags = BTreeMap::new();
    let peers = status.progress.iter().map(|peer| (peer.replica, peer.matched));
    for (replica, stored) in peers.chain([(status.replica, status.persisted)]) {
        if status.serving
            && stored.0 > 0
            && let Some(node) = status.config.nodes.get(&replica)
        {
            lags.insert(node.0, status.committed.0.saturating_sub(stored.0));
        }
    }
    lags
}

/// Passes packets to the shell, and records when each node has last sent some.
#[derive(Debug)]
pub(crate) struct Contacts {
    shell: Arc<dyn Inbound>,
    heard: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Contacts {
    pub(crate) fn new(shell: Arc<dyn Inbound>) -> Self {
        Self { shell, heard: Mutex::default() }
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inbound for Contacts {
    fn receive(&self, from: NodeId, packets: Vec<Packet>) {
        let mut heard = self.heard();
        heard.insert(from, Instant::now());
        if heard.len() > CONTACTS_MAX {
            let oldest = heard.values().min().copied();
            heard.retain(|_, at| Some(*at) != oldest);
        }
        drop(heard);
        self.shell.receive(from, packets);
    }

    fn suspect(&self, node: NodeId) {
        self.shell.suspect(node);
    }
}
