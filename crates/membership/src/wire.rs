//! Defines the messages between members, and the answers to nodes that want to join.

use conclave_api::errors::EtcdError;
use conclave_backend::Change;
use conclave_config::{addresses::ResolvedHosts, url::Url};
use conclave_consensus::Quorums;

/// A request from one member to another. A request that contains no membership change asks for the
/// receiver's name and addresses. Other requests use [other fields](crate::calls::Field).
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PeerRequest {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 6")]
    pub(super) change: Option<Change>,
    /// The sender's own name and addresses.
    #[prost(message, optional, tag = "10")]
    pub(super) introduction: Option<Introduction>,
    /// Whether a member that rejoins gives up the stores that need its old data.
    #[prost(bool, tag = "50")]
    pub(super) accepts_loss: bool,
}

impl PeerRequest {
    pub(super) fn of(change: Change) -> Self {
        Self { change: Some(change), ..Self::default() }
    }
}

/// The answer to a request for a membership change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ChangeResult {
    /// The number of the [`EtcdError`], or zero if the change succeeded.
    #[prost(uint32, tag = "1")]
    error: u32,
    /// The id of the changed member, or zero after an error.
    #[prost(fixed64, tag = "2")]
    id: u64,
    /// The stores because of which a rejoin is refused.
    #[prost(string, repeated, tag = "50")]
    pub(super) endangered: Vec<String>,
}

impl ChangeResult {
    pub(super) fn of(outcome: Result<u64, EtcdError>) -> Self {
        match outcome {
            Ok(id) => Self { id, ..Self::default() },
            Err(error) => Self { error: u32::from(error.number()), ..Self::default() },
        }
    }

    pub(super) fn outcome(self) -> Result<u64, EtcdError> {
        if self.error == 0 {
            return Ok(self.id);
        }
        let known = u16::try_from(self.error).ok().and_then(EtcdError::from_number);
        // A newer version sent an error that this version does not know, so it is unknown whether
        // the change was executed.
        Err(known.unwrap_or(EtcdError::Timeout))
    }
}

/// The name and client URLs of a member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Introduction {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) client_urls: Vec<String>,
    /// The time on the member's clock when it answered, in milliseconds since 1970. Zero in
    /// requests.
    #[prost(uint64, tag = "3")]
    pub(super) unix_milliseconds: u64,
    /// Whether the member's disk is almost full.
    #[prost(bool, tag = "4")]
    pub(super) disk_full: bool,
    /// Set while keys almost fill the member's memory. A store whose keys need this much memory
    /// must not grow.
    #[prost(uint64, optional, tag = "5")]
    pub(super) keys_bytes_max: Option<u64>,
    /// The stores that must not grow, because they would fill the member's disk.
    #[prost(uint64, repeated, tag = "32")]
    pub(super) stopped_stores: Vec<u64>,
    /// Whether these stores stop even if the other replicas would be a quorum.
    #[prost(bool, tag = "33")]
    pub(super) stops_alone: bool,
}

/// The answer to an enquiry at a member's peer address.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ClusterInfo {
    #[prost(message, repeated, tag = "1")]
    pub(super) members: Vec<MemberInfo>,
    /// Whether the member's log is empty. A member with an empty log has never voted.
    #[prost(bool, tag = "2")]
    pub(super) blank: bool,
    /// The id that the next new replica will get. Replica ids only increase, which has two
    /// consequences:
    ///
    /// - If a replica has an id below this value and is not in `members`, it was removed.
    /// - Among several answers, the one with the highest value is the newest.
    #[prost(uint64, tag = "3")]
    pub(super) next_replica: u64,
    /// The name of the cluster's engine. Empty means Raft.
    #[prost(string, tag = "4")]
    pub(super) engine: String,
    /// The cluster's quorum sizes. Zero means majorities.
    #[prost(uint32, tag = "5")]
    pub(super) elect_quorum: u32,
    #[prost(uint32, tag = "6")]
    pub(super) commit_quorum: u32,
    /// Whether the member that answers knows a leader.
    #[prost(bool, tag = "7")]
    pub(super) has_leader: bool,
}

impl ClusterInfo {
    /// Whether the cluster has a leader, and the given member belongs to the cluster.
    pub(super) fn is_led_and_contains(&self, member: u64) -> bool {
        self.has_leader && self.members.iter().any(|known| known.id == member)
    }

    /// The cluster's quorum sizes, or `None` for majorities.
    pub(super) fn quorums(&self) -> Option<Quorums> {
        let (elect, commit) =
            (u8::try_from(self.elect_quorum).ok()?, u8::try_from(self.commit_quorum).ok()?);
        (elect > 0 && commit > 0).then_some(Quorums { elect, commit })
    }
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct MemberInfo {
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    /// The id of the member's replica, or zero if it is not known yet.
    #[prost(uint64, tag = "2")]
    pub(super) replica: u64,
    #[prost(string, repeated, tag = "3")]
    pub(super) peer_urls: Vec<String>,
    #[prost(string, tag = "4")]
    pub(super) name: String,
}

impl ClusterInfo {
    /// Returns the member with these peer addresses, if there is one.
    pub(super) fn member_at(&self, urls: &[Url], hosts: &ResolvedHosts) -> Option<&MemberInfo> {
        let is_there =
            |member: &&MemberInfo| member.replica > 0 && hosts.are_same(&member.urls(), urls);
        self.members.iter().find(is_there)
    }
}

impl MemberInfo {
    pub(super) fn urls(&self) -> Vec<Url> {
        self.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
    }
}
