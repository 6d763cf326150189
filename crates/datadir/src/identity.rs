//! Derives the ids of clusters and members from the list of members and the cluster's token. Every
//! member derives the same ids.
//!
//! As in etcd, the ids are digests, so no coordinator has to assign them. A member's id is the
//! digest of its peer addresses and the token. The cluster's id is the digest of its members' ids.

use std::collections::BTreeMap;
use std::fmt;

use conclave_config::{Config, addresses, engine::Engine, url::Url};
use conclave_consensus::Quorums;
use sha2::{Digest, Sha256};
use thiserror::Error;

/// The ids of a member and of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster's id. Never zero.
    pub cluster_id: u64,
    /// The member's id. Never zero.
    pub member_id: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {:x} of cluster {:x}", self.member_id, self.cluster_id)
    }
}

/// An entry of the list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The id of the member.
    pub id: u64,
    /// The name of the member.
    pub name: String,
    /// The member's peer addresses, sorted.
    pub peer_urls: Vec<Url>,
    /// Id of the member's replica of the store `default`. Zero if the id is not known.
    pub replica: u64,
}

/// The initial configuration of a member. This configuration does not change after the creation of
/// the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// The ids of this member and its cluster.
    pub identity: Identity,
    /// The cluster's members at the time when the data directory was created, ordered by id. The
    /// list includes this member.
    pub members: Vec<Peer>,
    /// Whether this member is a founder: one of the members that create the cluster.
    pub founding: bool,
    /// Id of this member's replica of the store `default`.
    pub replica: u64,
    /// The quorum sizes, recorded when this member created or joined the cluster. `None` means
    /// majorities.
    pub quorums: Option<Quorums>,
    /// The random id of the data directory, chosen when the directory is created. Never zero.
    pub incarnation: u64,
}

impl Bootstrap {
    /// Returns the quorum size for elections or the quorum size for commits, whichever is smaller.
    pub fn quorum_min(&self) -> usize {
        let majority = self.members.len() / 2 + 1;
        self.quorums.map_or(majority, |sizes| usize::from(sizes.elect.min(sizes.commit)))
    }
}

/// The reasons why the ids cannot be derived.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdentityError {
    /// The configured list of members does not contain this member.
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NotAMember(String),
    /// Two members have the same id.
    #[error("members {0:?} and {1:?} of the initial cluster have the same id")]
    SameId(String, String),
}

/// Derives the ids of a new cluster.
///
/// # Errors
/// Fails if the list of members does not contain this member, or if two members have the same id.
pub fn bootstrap(config: &Config) -> Result<Bootstrap, IdentityError> {
    let mut by_id = BTreeMap::new();
    for (name, urls) in &config.initial_cluster {
        let id = member_id(urls, &config.initial_cluster_token);
        let peer = Peer { id, name: name.clone(), peer_urls: urls.clone(), replica: 0 };
        if let Some(other) = by_id.insert(id, peer) {
            return Err(IdentityError::SameId(other.name, name.clone()));
        }
    }
    let mut members: Vec<_> = by_id.into_values().collect();
    number_founders(&mut members);
    let this = members
        .iter()
        .find(|peer| peer.name == config.name)
        .ok_or_else(|| IdentityError::NotAMember(config.name.clone()))?;
    let (member_id, replica) = (this.id, this.replica);
    let cluster_id = cluster_id(&members, config.engine, config.quorums);
    Ok(Bootstrap {
        identity: Identity { cluster_id, member_id },
        members,
        founding: true,
        replica,
        quorums: config.quorums,
        incarnation: new_incarnation(),
    })
}

/// Numbers the replicas of a new cluster from 1, in the order of their member ids. Every member
/// derives the same numbers.
pub(crate) fn number_founders(members: &mut [Peer]) {
    for (replica, peer) in (1..).zip(members) {
        peer.replica = replica;
    }
}

/// Creates an id for a member that is added to a running cluster. As in etcd, the id is a digest of
/// the addresses, the token and the time. So a member that is removed and added again gets a new
/// id.
pub fn new_member_id(peer_urls: &[String], token: &str) -> u64 {
    let now = conclave_runtime::utc::now().as_nanos();
    let parts = peer_urls.iter().map(|url| url.as_bytes().to_vec());
    digest(parts.chain([token.as_bytes().to_vec(), now.to_be_bytes().to_vec()]))
}

/// An id that stands for the next member at these peer addresses. No member has it.
pub fn address_id(peer_urls: &[String]) -> u64 {
    let urls = Vec::from_iter(peer_urls.iter().filter_map(|url| Url::parse(url).ok()));
    // No flag can give a token this character.
    member_id(&urls, "\0")
}

/// Creates a random id that is never zero. Each new data directory gets such an id. After
/// `--force-new-cluster`, the new cluster also gets such an id.
pub fn new_incarnation() -> u64 {
    use std::hash::{BuildHasher as _, Hasher as _};
    std::hash::RandomState::new().build_hasher().finish().max(1)
}

/// Derives the cluster's id from the members' ids, as etcd does. The id also depends on the engine
/// and on custom quorum sizes. So members with different settings get different cluster ids, and
/// refuse each other's messages.
fn cluster_id(members: &[Peer], engine: Engine, quorums: Option<Quorums>) -> u64 {
    let ids = members.iter().map(|peer| peer.id.to_be_bytes().to_vec());
    let other = (engine != Engine::Raft).then(|| engine.name().as_bytes().to_vec());
    let sizes = quorums.map(|sizes| vec![sizes.elect, sizes.commit]);
    digest(ids.chain(other).chain(sizes))
}

fn member_id(urls: &[Url], token: &str) -> u64 {
    let mut urls: Vec<_> = urls.iter().map(addresses::normalize).collect();
    urls.sort();
    let token = token.to_owned();
    digest(urls.into_iter().chain([token]))
}

/// The first eight bytes of the SHA-256 hash of all parts. The length of each part is hashed too,
/// so that the lists `["ab", "c"]` and `["a", "bc"]` have different digests.
fn digest(parts: impl Iterator<Item = impl AsRef<[u8]>>) -> u64 {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.as_ref().len() as u64).to_be_bytes());
        hash.update(part.as_ref());
    }
    let mut first = [0; 8];
    first.copy_from_slice(&hash.finalize()[..8]);
    // Avoid the value 0, which means "no id".
    u64::from_be_bytes(first).max(1)
}

#[cfg(test)]
mod tests {
    use conclave_config::url::parse_members;

    use super::*;

    fn config(name: &str, members: &str, token: &str) -> Config {
        Config {
            name: name.to_owned(),
            initial_cluster: parse_members(members).unwrap(),
            initial_cluster_token: token.to_owned(),
            ..Config::default()
        }
    }

    #[test]
    fn every_member_derives_the_same_cluster_id() {
        let members = "a=http://h:1,b=http://h:2,c=http://h:3";
        let a = bootstrap(&config("a", members, "t")).unwrap();
        let b = bootstrap(&config("b", "c=http://h:3,b=http://h:2,a=http://h:1", "t")).unwrap();
        assert_eq!((a.identity.cluster_id, &a.members), (b.identity.cluster_id, &b.members));
        assert_ne!((a.replica, a.incarnation), (b.replica, b.incarnation));
        assert_ne!(a.identity.member_id, b.identity.member_id);
        let other = bootstrap(&config("a", members, "u")).unwrap();
        assert_ne!(a.identity.cluster_id, other.identity.cluster_id);
    }

    #[test]
    fn the_member_id_does_not_depend_on_the_spelling_or_order_of_addresses() {
        let id = |urls| member_id(&Url::parse_list(urls).unwrap(), "t");
        assert_eq!(id("http://db1:1,http://[::1]:2"), id("http://[0::1]:2/,http://DB1:1"));
        assert_ne!(id("http://db1:1"), id("http://db1:2"));
    }

    #[test]
    fn founders_with_other_quorum_sizes_derive_another_cluster_id() {
        let members = "a=http://h:1,b=http://h:2,c=http://h:3";
        let founder = |name, elect, commit| {
            let quorums = Some(Quorums { elect, commit });
            bootstrap(&Config { engine: Engine::Paxos, quorums, ..config(name, members, "t") })
                .unwrap()
        };
        let majorities =
            bootstrap(&Config { engine: Engine::Paxos, ..config("a", members, "t") }).unwrap();
        let (a, b, other) = (founder("a", 3, 1), founder("b", 3, 1), founder("c", 2, 2));
        assert_eq!(a.identity.cluster_id, b.identity.cluster_id);
        assert_ne!(a.identity.cluster_id, other.identity.cluster_id);
        assert_ne!(a.identity.cluster_id, majorities.identity.cluster_id);
        assert_eq!([&majorities, &a, &other].map(Bootstrap::quorum_min), [2, 1, 2]);
    }

    #[test]
    fn the_default_configuration_has_fixed_ids() {
        let lone = bootstrap(&Config::default()).unwrap();
        expect_test::expect!["member 4dc9c8d97897f841 of cluster 680e7f20c92fe2e3"]
            .assert_eq(&lone.identity.to_string());
    }

    #[test]
    fn a_name_outside_the_member_list_has_no_identity() {
        assert!(bootstrap(&config("z", "a=http://h:1", "t")).is_err());
    }
}
