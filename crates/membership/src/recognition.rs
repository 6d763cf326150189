//! Finds out whether the other members recognize this node as a member.
//!
//! A member that lost its disk no longer knows how it voted. So a member without data first asks
//! the other members whether it has run before. Only then does it participate. A member with data
//! asks the others whether it was removed while it was down.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use conclave_config::url::Url;
use conclave_consensus::{GroupId, LogState, NodeId, Slot};
use conclave_datadir::identity::{Bootstrap, Identity};
use conclave_storage::LogStore;
use conclave_transport::{
    About, ClusterId, Connector, Doorkeeper, Enquiry, HandshakeError, Refusal, enquire,
};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use prost::Message as _;
use tokio::time::{Duration, Instant, sleep};

use super::{PeerAdmission, joining::PAUSE, peer_addresses, wire::ClusterInfo};

/// Maximum time to wait for one member's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for one answer while this member checks whether it was removed.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for an answer in `find_duplicate`, which looks for a node that runs on a
/// copy of this member's data.
const DUPLICATE_TIMEOUT: Duration = Duration::from_millis(500);
/// While this member waits for other members, it logs their names at this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Sends an *enquiry* to the addresses of a member, one after the other. An enquiry is a request
/// for a description of the cluster. Stops when the member answers, or when a peer refuses to
/// accept this node as a member. Without `member`, any member of the cluster can answer.
///
/// # Errors
/// The refusal, or the error at the last address.
async fn enquire_member(
    member: Option<u64>,
    addresses: impl Iterator<Item = String>,
    own: (NodeId, ClusterId),
    incarnation: u64,
    patience: Duration,
    connector: &dyn Connector,
) -> Result<About, HandshakeError> {
    let enquiry = Enquiry { node: own.0, cluster: own.1, incarnation, ..Enquiry::default() };
    let mut found = HandshakeError::Io(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        match enquire(connector, &address, &enquiry, patience).await {
            Ok(about) => match member.map(NodeId) {
                Some(wanted) if wanted != about.node => {
                    found = Refusal::Target { wanted, here: about.node }.into();
                }
                _ => return Ok(about),
            },
            Err(told @ HandshakeError::Refused(Refusal::Replaced(_) | Refusal::Removed(_))) => {
                return Err(told);
            }
            Err(error) if is_revoked(&error) => return Err(error),
            Err(error) => found = error,
        }
    }
    Err(found)
}

/// Whether the peer has ended the TLS handshake because this member's key is revoked.
fn is_revoked(error: &HandshakeError) -> bool {
    matches!(error, HandshakeError::Io(error) if conclave_tls::is_own_revoked(error))
}

/// Looks for another node that runs on a copy of this member's data, and returns its address. The
/// function sends an enquiry to this member's own peer addresses. So call it before this node
/// listens there, or this node would find itself.
pub async fn find_duplicate(bootstrap: &Bootstrap, connector: &dyn Connector) -> Option<String> {
    let own = (NodeId(bootstrap.identity.member_id), bootstrap.incarnation);
    let urls =
        bootstrap.members.iter().filter(|peer| peer.id == own.0.0).flat_map(|peer| &peer.peer_urls);
    let ask = |address: String| async move {
        let about =
            enquire(connector, &address, &Enquiry::default(), DUPLICATE_TIMEOUT).await.ok()?;
        ((about.node, about.incarnation) == own).then_some(address)
    };
    join_all(urls.map(|url| ask(url.peer_address()))).await.into_iter().flatten().next()
}

/// Whether a log contains neither a term nor an entry. A member with an empty log has never voted,
/// because the engine logs each vote before sending it. A log can still be empty while the member's
/// group is already running and waiting for a quorum.
pub fn has_no_data(log: &LogState) -> bool {
    log.meta.is_empty() && log.last == Slot(0)
}

/// Reads the log to find out whether this member has ever voted in a group.
pub struct Promises {
    /// The reference is weak, because the transport can hold `Promises` for longer than the log may
    /// stay open.
    log: Weak<dyn LogStore>,
    group: GroupId,
    /// Whether the log was empty at the last check. After the first `false`, this value does not
    /// change.
    none: AtomicBool,
}

impl Promises {
    /// The promises that `log` records for a group.
    pub fn of(log: &Arc<dyn LogStore>, group: GroupId) -> Self {
        Self { log: Arc::downgrade(log), group, none: AtomicBool::new(true) }
    }

    /// Whether the log is empty. This can also be true while the group is already running.
    pub(super) fn is_empty(&self) -> bool {
        if self.none.load(Ordering::Relaxed)
            && let Some(log) = self.log.upgrade()
        {
            let none = has_no_data(&log.state(self.group));
            self.none.store(none, Ordering::Relaxed);
            return none;
        }
        false
    }
}

/// The cluster in which a member without data may take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recognised {
    /// The member founds the cluster, together with other members that have no data.
    AsFounder,
    /// The cluster has run before.
    AsNewcomer,
}

/// Waits until this member, which has no data, can safely participate. `listening` is the time at
/// which this member began to listen, or `None` if other members cannot find this member.
///
/// # Errors
/// Fails if the member has run before and lost its data. It must then return as a new replica.
pub async fn wait_until_recognised(
    admission: &PeerAdmission,
    rejoin: bool,
    listening: Option<Instant>,
    connector: &dyn Connector,
) -> Result<Recognised, Refusal> {
    let bootstrap = &admission.bootstrap;
    match listening {
        // A founding member without data was started with `--rejoin`. The cluster may already be
        // running, so the member must return as a new replica.
        _ if bootstrap.founding && rejoin => Err(admission.data_loss_refusal()),
        _ if bootstrap.members.len() > 1 => {
            wait_for_recognition(bootstrap, admission, connector).await
        }
        Some(listening) => {
            admission.wait_for_former_members(listening).await.map(|()| Recognised::AsFounder)
        }
        None => Ok(Recognised::AsFounder),
    }
}

/// Waits until the other members recognise this member, which has no data.
///
/// A member without data cannot know whether it is new or has lost its data, so it asks the others.
/// If the member had another data directory before, the others have recorded the id of that
/// directory. They then refuse the member. But it is possible that only the members of one quorum
/// have this record. So the members that answer must overlap with every quorum. In a cluster of
/// three, both others must answer.
///
/// *Founders*, the members that create the cluster, have a second way to end the wait. A founder
/// continues if the members with an empty log overlap with every quorum. For this,
/// `in_every_quorum` members must have an empty log. That number is normally a majority. The
/// founder itself counts as one of these members. So a new cluster can start while one founder is
/// absent. Decision 4 in `docs/decisions` describes the drawbacks of this rule.
///
/// # Errors
/// Fails in two cases:
///
/// - Another member has recorded a different data directory for this member.
/// - Another member says that this member was removed. This report is ignored if the cluster has a
///   leader and lists this member. In that case, the sender of the report has itself left the
///   cluster.
async fn wait_for_recognition(
    bootstrap: &Bootstrap,
    doorkeeper: &dyn Doorkeeper,
    connector: &dyn Connector,
) -> Result<Recognised, Refusal> {
    let count = bootstrap.members.len();
    let quorum = bootstrap.quorum_min();
    // Any set of `in_every_quorum` members overlaps with every election quorum and with every write
    // quorum.
    let in_every_quorum = (count / 2 + 1).max(count - quorum + 1);
    let Identity { cluster_id, member_id } = bootstrap.identity;
    let (own, incarnation) = ((NodeId(member_id), ClusterId(cluster_id)), bootstrap.incarnation);
    let others = || bootstrap.members.iter().filter(|peer| peer.id != member_id);
    let mut log_at = Instant::now() + LOG_INTERVAL;
    let mut told = false;
    loop {
        let (mut witnesses, mut blank) = (0, 1);
        let (mut removed, mut still_member) = (None, false);
        let (mut silent, mut why) = (Vec::new(), None);
        for peer in others() {
            let addresses = peer.peer_urls.iter().map(Url::peer_address);
            let member = Some(peer.id);
            match enquire_member(member, addresses, own, incarnation, ANSWER_TIMEOUT, connector)
                .await
            {
                Ok(about) if !doorkeeper.knows_otherwise(about.node, about.incarnation) => {
                    let cluster = ClusterInfo::decode(about.about).unwrap_or_default();
                    witnesses += 1;
                    blank += usize::from(cluster.blank);
                    still_member |= cluster.is_led_and_contains(member_id);
                }
                Err(HandshakeError::Refused(refusal @ Refusal::Replaced(_))) => {
                    return Err(refusal);
                }
                Err(HandshakeError::Refused(refusal @ Refusal::Removed(_))) => {
                    removed = Some(refusal);
                    silent.push(peer.name.as_str());
                }
                Err(HandshakeError::Refused(refusal)) => {
                    if !told {
                        told = true;
                        tracing::warn!(
                            name = peer.name,
                            "a founding member cannot be reached: {refusal}"
                        );
                    }
                    silent.push(peer.name.as_str());
                }
                // The member that answered has lost its data directory, and with it the record of
                // its votes. So its answer does not count.
                Ok(_) => silent.push(peer.name.as_str()),
                Err(error) => {
                    silent.push(peer.name.as_str());
                    why = Some(error.to_string());
                }
            }
        }
        if let Some(refusal) = removed.filter(|_| !still_member) {
            return Err(refusal);
        }
        if bootstrap.founding && blank >= in_every_quorum {
            return Ok(Recognised::AsFounder);
        }
        if witnesses > count - quorum {
            return Ok(Recognised::AsNewcomer);
        }
        if Instant::now() >= log_at {
            log_at = Instant::now() + LOG_INTERVAL;
            tracing::warn!(
                waits_for = silent.join(","),
                why,
                "waiting until the other members confirm whether this one has run before"
            );
        }
        sleep(PAUSE).await;
    }
}

/// Asks the other members whether this member still belongs to the cluster. This member no longer
/// belongs to the cluster in two cases:
///
/// - Another member refuses this member. A replaced member gets no answer but the refusal of its
///   revoked key.
/// - A member with a leader, or more than half of the other members, report that this member's
///   replica was removed. They can be successors at the addresses of the members that it knows.
///
/// The refusal `Removed` is ignored if the cluster has a leader and lists this member. In that
/// case, the sender of the refusal has left the cluster with `--force-new-cluster`.
pub(super) async fn ask_whether_dismissed(
    bootstrap: &Bootstrap,
    others: &BTreeMap<u64, Vec<String>>,
    doorkeeper: &dyn Doorkeeper,
    connector: &dyn Connector,
) -> Option<Refusal> {
    let Identity { cluster_id, member_id } = bootstrap.identity;
    let (own, cluster) = (NodeId(member_id), ClusterId(cluster_id));
    let (mut without_us, mut refused, mut still_member) = (0, None, false);
    let asked = others.values().map(|urls| {
        let addresses: Vec<String> = peer_addresses(urls).collect();
        enquire_member(
            None,
            addresses.into_iter(),
            (own, cluster),
            bootstrap.incarnation,
            REMOVAL_CHECK_TIMEOUT,
            connector,
        )
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    while let Some(answer) = answers.next().await {
        match answer {
            Err(HandshakeError::Refused(refusal @ Refusal::Replaced(_))) => {
                return Some(refusal);
            }
            Err(HandshakeError::Refused(refusal @ Refusal::Removed(_))) => refused = Some(refusal),
            Err(error) if is_revoked(&error) => {
                tracing::warn!(
                    "another member says that the peer certificate of this one is revoked"
                );
                refused = Some(Refusal::Removed(own));
            }
            Ok(about) if !doorkeeper.knows_otherwise(about.node, about.incarnation) => {
                let cluster = ClusterInfo::decode(about.about).unwrap_or_default();
                still_member |= cluster.is_led_and_contains(own.0);
                let listed = cluster.members.iter().any(|member| member.id == own.0);
                // The peer may lag behind and not know this member yet. So absence from the peer's
                // list proves a removal only if the peer's `next_replica` is above this member's
                // replica id.
                let removed = !listed && bootstrap.replica < cluster.next_replica;
                if removed && !cluster.members.is_empty() {
                    if cluster.has_leader {
                        return Some(Refusal::Removed(own));
                    }
                    without_us += 1;
                }
            }
            // The remaining cases prove nothing: the peer does not answer, another cluster uses its
            // address, or the peer has lost its data.
            Ok(_) | Err(_) => {}
        }
    }
    if without_us > others.len() / 2 {
        return Some(Refusal::Removed(own));
    }
    refused.filter(|_| !still_member)
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{LogOp, Membership};
    use conclave_datadir::identity::Peer;
    use conclave_ports::free_port;
    use conclave_storage::MemoryLog;
    use conclave_transport::{Plain, TcpTransport};

    use super::*;
    use crate::{addresses_left, testing::FakeMember, wire::MemberInfo};

    /// The group that the tests use.
    const GROUP: GroupId = GroupId(1);

    #[test]
    fn a_member_is_blank_until_its_log_has_data() {
        let log = MemoryLog::new();
        assert!(has_no_data(&log.state(GROUP)));
        log.append(&[(GROUP, vec![LogOp::Meta(bytes::Bytes::from_static(b"term"))])]).unwrap();
        assert!(!has_no_data(&log.state(GROUP)));
    }

    #[testbed::test]
    async fn a_blank_member_counts_for_a_first_start_only_if_it_never_had_data() {
        let free = free_port();
        let blank = ClusterInfo { blank: true, ..ClusterInfo::default() };
        let other = FakeMember(5, blank.clone()).answer_at(2, 9, 0).await;
        let peer = |id, port| {
            let (name, peer_urls) = (format!("n{id}"), vec![Url::new("127.0.0.1", port)]);
            Peer { id, name, peer_urls, replica: id }
        };
        let bootstrap = Bootstrap {
            identity: Identity { cluster_id: 9, member_id: 1 },
            members: vec![peer(1, 1), peer(2, other.addresses()[0].port()), peer(3, free)],
            founding: true,
            replica: 1,
            quorums: None,
            incarnation: 5,
        };
        let begins = async |known, seconds| {
            let member = FakeMember(known, blank.clone());
            let waited = wait_for_recognition(&bootstrap, &member, &Plain);
            tokio::time::timeout(Duration::from_secs(seconds), waited)
                .await
                .is_ok_and(|told| told.is_ok())
        };
        assert!(begins(6, 30).await, "two of three founders have no data");
        assert!(!begins(7, 1).await, "the other founder had another data directory before");
        other.shutdown().await;
    }

    #[testbed::test]
    async fn a_refusal_by_a_removed_member_is_ignored_while_the_cluster_has_a_leader() {
        for (has_leader, told) in [(true, None), (false, Some(Refusal::Removed(NodeId(1))))] {
            let this = MemberInfo { id: 1, replica: 1, ..MemberInfo::default() };
            let about = ClusterInfo {
                members: vec![this],
                next_replica: 5,
                has_leader,
                ..ClusterInfo::default()
            };
            let member = FakeMember(5, about);
            let left = member.clone().answer_at(2, 8, 0).await;
            let one = member.clone().answer_at(3, 9, 0).await;
            let other = member.clone().answer_at(4, 9, 0).await;
            let peer = |id, at: &TcpTransport| {
                let peer_urls = vec![Url::new("127.0.0.1", at.addresses()[0].port())];
                Peer { id, name: format!("n{id}"), peer_urls, replica: id }
            };
            let first = Peer { id: 1, name: "n1".to_owned(), peer_urls: Vec::new(), replica: 1 };
            let bootstrap = Bootstrap {
                identity: Identity { cluster_id: 9, member_id: 1 },
                members: vec![first, peer(2, &left), peer(3, &one), peer(4, &other)],
                founding: true,
                replica: 1,
                quorums: None,
                incarnation: 5,
            };
            let mut others = addresses_left(&bootstrap, &Membership::default());
            others.remove(&1);
            let here = FakeMember(6, ClusterInfo::default());
            let dismissed = ask_whether_dismissed(&bootstrap, &others, &here, &Plain).await;
            assert_eq!(dismissed, told);
            assert_eq!(wait_for_recognition(&bootstrap, &here, &Plain).await.err(), told);
            for transport in [left, one, other] {
                transport.shutdown().await;
            }
        }
    }
}
