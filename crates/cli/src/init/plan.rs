//! The names and addresses of a cluster's nodes, and the settings that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conclave_admin::arguments::UsageError;
use conclave_config::{flags::items, url::Url};
use serde::{Deserialize, Serialize};

use super::{members::Placement, revoke::Keys};

/// The contents of `cluster.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Plan {
    /// The ids of the signing authorities for the client port and for the peer port.
    pub(super) authorities: [String; 2],
    pub(super) engine: String,
    /// For how long new certificates are valid.
    pub(super) days: u32,
    /// Further names in the certificates for the client port.
    pub(super) hosts: Vec<String>,
    /// All names that `hosts` has ever had. The operator has dropped those that it lacks now.
    #[serde(default)]
    pub(super) known_hosts: BTreeSet<String>,
    pub(super) nodes: Vec<Node>,
    /// The client URLs of all present and former nodes.
    #[serde(default)]
    pub(super) addresses: BTreeSet<String>,
    #[serde(default)]
    pub(super) keys: Keys,
    /// How often the signing authorities have changed.
    #[serde(default)]
    pub(super) generation: u32,
    /// During a rotation, the authorities that the nodes trust too: the next or the former ones.
    pub(super) also_trusted: Option<Authorities>,
    /// The token of the cluster, if it is not the id of the signing authority for the client port.
    pub(super) token: Option<String>,
    /// What new nodes must still get, by their names.
    #[serde(default)]
    pub(super) placements: BTreeMap<String, Placement>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Authorities {
    pub(super) generation: u32,
    pub(super) ids: [String; 2],
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) host: String,
    client_port: u16,
    peer_port: u16,
}

/// Whether a text is safe as the name of a file, and needs no quotes in a shell or in systemd.
pub(super) fn is_name(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(is_plain)
    };
    text.len() < 254 && text.split('.').all(is_label)
}

/// The usual spelling of a host that others can connect to.
fn host(text: &str) -> Option<String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return (!address.is_unspecified()).then(|| address.to_string());
    }
    // `10.0.0.256` is a mistyped address, not a name.
    let is_number = text.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    (is_name(text) && !is_number).then(|| text.to_ascii_lowercase())
}

/// Reads the value of `--hosts`.
pub(super) fn hosts(list: &str) -> Result<Vec<String>, UsageError> {
    let read = |item: &str| match item.strip_prefix("*.") {
        Some(domain) => host(domain).map(|domain| format!("*.{domain}")),
        None => host(item),
    };
    let why = "--hosts takes host names and IP addresses, without ports";
    items(list).map(|item| read(item).ok_or(UsageError::Contradiction(why))).collect()
}

impl Node {
    /// Reads `NAME=HOST[:PORT[:PEER_PORT]]`. By default, the peer port follows the client port.
    pub(super) fn parse(text: &str) -> Result<Self, UsageError> {
        let read = || {
            let (name, address) = text.split_once('=').filter(|(name, _)| is_name(name))?;
            let (place, ports) = match address.strip_prefix('[') {
                Some(rest) => rest.split_once(']')?,
                None => address.split_at(address.find(':').unwrap_or(address.len())),
            };
            let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
            let (client_port, peer_port) = match Vec::from_iter(ports.split(':'))[..] {
                [""] => (2379, 2380),
                ["", client] => (port(client)?, port(client)?.checked_add(1)?),
                ["", client, peer] if port(client) != port(peer) => (port(client)?, port(peer)?),
                _ => return None,
            };
            Some(Self { name: name.to_owned(), host: host(place)?, client_port, peer_port })
        };
        let why = "write each node like n1=10.0.0.1, n1=[fd00::1] or n1=host.example:2379:2380";
        read().ok_or_else(|| UsageError::InvalidOperand(text.to_owned(), why))
    }

    pub(super) fn folder(&self) -> String {
        format!("nodes/{}", self.name)
    }

    pub(super) fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// The client URL and the peer URL.
    pub(super) fn urls(&self) -> [String; 2] {
        self.urls_at(&self.host)
    }

    fn urls_at(&self, host: &str) -> [String; 2] {
        [self.client_port, self.peer_port].map(|port| Url::new(host, port).secured().to_string())
    }
}

impl Plan {
    pub(super) fn add(&mut self, node: Node) -> Result<(), UsageError> {
        for other in &self.nodes {
            let why = if other.name.eq_ignore_ascii_case(&node.name) {
                "another node has this name: choose a new one"
            } else if other.urls().iter().any(|url| node.urls().contains(url)) {
                "another node has this address: choose another host, or two other ports"
            } else if other.is_local() != node.is_local() {
                "other machines cannot reach a loopback address: use one for all nodes or for none"
            } else {
                continue;
            };
            return Err(UsageError::InvalidOperand(format!("{}={}", node.name, node.host), why));
        }
        self.nodes.push(node);
        Ok(())
    }

    pub(super) fn signing(&self) -> Authorities {
        Authorities { generation: self.generation, ids: self.authorities.clone() }
    }

    /// Whether the same command line has made both plans.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        (&self.nodes, &self.hosts, &self.engine, self.days)
            == (&other.nodes, &other.hosts, &other.engine, other.days)
    }

    /// The value of `--initial-cluster` that lists all nodes.
    pub(super) fn members(&self) -> String {
        let members = self.nodes.iter().map(|node| format!("{}={}", node.name, node.urls()[1]));
        Vec::from_iter(members).join(",")
    }

    pub(super) fn endpoints(&self) -> String {
        Vec::from_iter(self.nodes.iter().map(|node| node.urls()[0].clone())).join(",")
    }

    /// The text of a node's `conclave.env`, which both a shell and systemd can read. `members` and
    /// `state` are the values of `--initial-cluster` and `--initial-cluster-state`.
    pub(super) fn settings(&self, node: &Node, members: &str, state: &str) -> String {
        let (engine, name) = (&self.engine, &node.name);
        let token = self.token.as_ref().unwrap_or(&self.authorities[0]);
        // A node cannot listen on a host name.
        let can_bind = Url::new(&node.host, 0).bind_address().is_ok();
        let [clients, peers] = node.urls_at(if can_bind { &node.host } else { "0.0.0.0" });
        let [client_url, peer_url] = node.urls();
        format!(
            "# `conclave help flags` lists all settings: CONCLAVE_DATA_DIR sets --data-dir.
CONCLAVE_NAME={name}
CONCLAVE_ENGINE={engine}
CONCLAVE_LISTEN_CLIENT_URLS={clients}
CONCLAVE_ADVERTISE_CLIENT_URLS={client_url}
CONCLAVE_LISTEN_PEER_URLS={peers}
CONCLAVE_INITIAL_ADVERTISE_PEER_URLS={peer_url}
CONCLAVE_INITIAL_CLUSTER={members}
CONCLAVE_INITIAL_CLUSTER_STATE={state}
CONCLAVE_INITIAL_CLUSTER_TOKEN={token}
CONCLAVE_CERT_FILE=./server.crt
CONCLAVE_KEY_FILE=./server.key
CONCLAVE_TRUSTED_CA_FILE=./ca.crt
CONCLAVE_CLIENT_CERT_AUTH=true
CONCLAVE_PEER_CERT_FILE=./peer.crt
CONCLAVE_PEER_KEY_FILE=./peer.key
CONCLAVE_PEER_TRUSTED_CA_FILE=./peer-ca.crt
CONCLAVE_PEER_CLIENT_CERT_AUTH=true
"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_and_usable_addresses_are_accepted() {
        for (text, urls) in [
            ("a=DB.example", "https://db.example:2379 https://db.example:2380"),
            ("a=[fd00:0::1]:7", "https://[fd00::1]:7 https://[fd00::1]:8"),
            ("a=10.0.0.1:9:7", "https://10.0.0.1:9 https://10.0.0.1:7"),
        ] {
            assert_eq!(Node::parse(text).unwrap().urls().join(" "), urls);
        }
        let wrong = "a =h ..=h a/b=h $a=h a=h;x a=h,b=i a= a=0.0.0.0 a=10.0.0.256 a=fd00::1 \
                     a=https://h a=h:0 a=h:65535 a=h:1:1 a=[::1]x";
        for text in wrong.split(' ') {
            assert!(Node::parse(text).is_err(), "{text}");
        }
    }
}
