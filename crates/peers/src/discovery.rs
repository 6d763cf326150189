//! Finds the first members of a new cluster (the *founders*) in the DNS SRV records of a domain
//! (`--discovery-srv`).
//!
//! As in etcd, `_etcd-server-ssl._tcp.DOMAIN` lists members with TLS, and
//! `_etcd-server._tcp.DOMAIN` lists members without TLS. The records contain no member names. This
//! member recognises its own record by the host and port. The other members get numbers as names.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use conclave_config::{
    Config, ConfigError, layout,
    url::{self, Members, Url},
};
use conclave_platform::net::lookup_host;
use thiserror::Error;

use crate::dns::NameServers;

/// Why the founders cannot be found.
#[derive(Debug, Error)]
pub enum DiscoveryError {
    /// The system's configuration of name servers cannot be read.
    #[error("cannot read /etc/resolv.conf: {0}")]
    Servers(io::Error),
    /// The domain has no service records.
    #[error("error querying DNS SRV records for _etcd-server of {domain}: {source}")]
    NoRecords {
        /// The domain that the flag `--discovery-srv` names.
        domain: String,
        /// The error of the last query for service records.
        r#source: io::Error,
    },
    /// The members in the domain's service records contradict this member's configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No record contains an address of this member.
    #[error(
        "cannot find local etcd member {name:?} in SRV records: none of {found} is {advertised} \
         (--initial-advertise-peer-urls)"
    )]
    NotListed {
        /// The name of this member.
        name: String,
        /// The addresses that the service records contain.
        found: String,
        /// The peer addresses that this member advertises.
        advertised: String,
    },
}

/// Finds the founders in the domain's service records, and adds them to the configuration. The
/// configuration stays unchanged if `discovery_srv` is not set, or if the member has started
/// before.
pub async fn resolve(config: Config) -> Result<Config, DiscoveryError> {
    let is_in_use = layout::is_in_use(&config.data_dir);
    let Some(domain) = config.discovery_srv.as_ref().filter(|_| !is_in_use) else {
        return Ok(config);
    };
    let servers = NameServers::of_system().map_err(DiscoveryError::Servers)?;
    let initial_cluster = founders(&config, domain, &servers).await?;
    let members: Vec<_> = initial_cluster.values().flatten().cloned().collect();
    tracing::info!(domain, members = url::join(&members), "found the members by service records");
    let config = Config { initial_cluster, ..config };
    config.validate_founders()?;
    Ok(config)
}

async fn founders(
    config: &Config,
    domain: &str,
    servers: &NameServers,
) -> Result<Members, DiscoveryError> {
    let suffix =
        config.discovery_srv_name.as_ref().map_or(String::new(), |name| format!("-{name}"));
    let mut own = BTreeSet::new();
    for url in &config.initial_advertise_peer_urls {
        own.extend(resolve_url(url).await);
    }
    let mut why = io::ErrorKind::NotFound.into();
    let mut found = Vec::new();
    for (service, is_secure) in [("etcd-server-ssl", true), ("etcd-server", false)] {
        match servers.services(&format!("_{service}{suffix}._tcp.{domain}")).await {
            Ok(services) => found.extend(services.into_iter().map(|service| {
                let url = Url::new(service.host.trim_end_matches('.'), service.port);
                if is_secure { url.secured() } else { url }
            })),
            Err(error) => why = error,
        }
    }
    if found.is_empty() {
        return Err(DiscoveryError::NoRecords { domain: domain.to_owned(), source: why });
    }
    let is_own = |url: &Url, places: &[SocketAddr]| {
        let advertised = &config.initial_advertise_peer_urls;
        places.iter().any(|place| own.contains(place))
            && advertised.iter().any(|own| own.scheme() == url.scheme())
    };
    let (mut members, mut number) = (Members::new(), 0);
    for url in &found {
        let name = if is_own(url, &resolve_url(url).await) {
            config.name.clone()
        } else {
            number += 1;
            (number - 1).to_string()
        };
        members.entry(name).or_default().push(url.clone());
    }
    members.values_mut().for_each(|urls| urls.sort());
    if !members.contains_key(&config.name) {
        return Err(DiscoveryError::NotListed {
            name: config.name.clone(),
            found: url::join(&found),
            advertised: url::join(&config.initial_advertise_peer_urls),
        });
    }
    Ok(members)
}

/// The IP addresses and port of a URL. Empty if the host name does not resolve.
async fn resolve_url(url: &Url) -> Vec<SocketAddr> {
    lookup_host(&url.authority()).await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::{RData, SRV};
    use simple_dns::{CLASS, Name, Packet, ResourceRecord};
    use tokio::net::UdpSocket;

    use super::*;

    /// Starts a name server that knows only the name `known`. For this name, the server lists one
    /// service for each of `ports`.
    async fn name_server(known: &'static str, ports: &'static [u16]) -> NameServers {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            loop {
                let (length, from) = socket.recv_from(&mut query).await.unwrap();
                let query = Packet::parse(&query[..length]).unwrap();
                let mut answer = Packet::new_reply(query.id());
                if query.questions[0].qname.to_string() == known {
                    let target = Name::new_unchecked("localhost");
                    for &port in ports {
                        let service = SRV { priority: 0, weight: 0, port, target: target.clone() };
                        answer.answers.push(ResourceRecord::new(
                            Name::new_unchecked(known),
                            CLASS::IN,
                            60,
                            RData::SRV(service),
                        ));
                    }
                }
                socket.send_to(&answer.build_bytes_vec().unwrap(), from).await.unwrap();
            }
        });
        NameServers::at(address)
    }

    fn config(advertised: &str) -> Config {
        Config {
            name: "me".to_owned(),
            initial_advertise_peer_urls: Url::parse_list(advertised).unwrap(),
            ..Config::default()
        }
    }

    #[tokio::test]
    async fn a_member_finds_itself_and_the_others_in_the_records_of_a_domain() {
        let servers = name_server("_etcd-server-ssl._tcp.example.com", &[1, 2, 3]).await;
        let members = founders(&config("https://127.0.0.1:2"), "example.com", &servers).await;
        let shown: Vec<_> = members
            .unwrap()
            .iter()
            .map(|(name, urls)| format!("{name}={}", url::join(urls)))
            .collect();
        assert_eq!(
            shown,
            ["0=https://localhost:1", "1=https://localhost:3", "me=https://localhost:2"]
        );
    }

    #[tokio::test]
    async fn a_member_that_is_not_listed_gets_an_error() {
        let servers = name_server("_etcd-server._tcp.example.com", &[1]).await;
        let why = founders(&config("http://127.0.0.1:2"), "example.com", &servers).await;
        assert_eq!(
            why.unwrap_err().to_string(),
            "cannot find local etcd member \"me\" in SRV records: none of http://localhost:1 is \
             http://127.0.0.1:2 (--initial-advertise-peer-urls)"
        );
        assert!(founders(&config("http://127.0.0.1:1"), "example.org", &servers).await.is_err());
    }
}
