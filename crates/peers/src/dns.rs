//! Finds the services of a domain in SRV records. Finds the names of an IP address in `/etc/hosts`,
//! or else in PTR records. The standard library has no functions for these lookups.

#![allow(clippy::disallowed_methods, reason = "name servers are outside the simulation")]

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use conclave_platform::task::spawn_blocking;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Maximum time to wait for one answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of queries to each server. The second query helps if a datagram was lost.
const ATTEMPTS: usize = 2;
/// Maximum number of servers to ask, as in the system's own resolver.
const SERVERS_MAX: usize = 3;
/// Maximum size of an answer over UDP, in bytes.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// The name servers to ask, in order.
#[derive(Clone, Debug)]
pub(crate) struct NameServers(Vec<SocketAddr>);

/// Returns the names of an IP address. Like the system's own resolver, this function queries name
/// servers only if `/etc/hosts` does not list the address.
pub(crate) async fn names_of(ip: IpAddr) -> Vec<String> {
    let reading = spawn_blocking(move || {
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        (names_in(&hosts, ip), NameServers::of_system())
    });
    match reading.await {
        Ok((listed, Ok(servers))) if listed.is_empty() => {
            servers.names_of(ip).await.unwrap_or_default()
        }
        Ok((listed, _)) => listed,
        // The task was cancelled, because the node is stopping.
        Err(_) => Vec::new(),
    }
}

/// The names of an IP address in a text with the format of `/etc/hosts`.
fn names_in(hosts: &str, ip: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_ascii_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(ip) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl NameServers {
    /// The name servers in `/etc/resolv.conf`.
    pub(crate) fn of_system() -> io::Result<Self> {
        Ok(Self::parse(&std::fs::read_to_string("/etc/resolv.conf")?))
    }

    /// A single server, for tests.
    #[cfg(test)]
    pub(crate) fn at(address: SocketAddr) -> Self {
        Self(vec![address])
    }

    fn parse(text: &str) -> Self {
        let server = |line: &str| {
            let address = line.trim().strip_prefix("nameserver")?.trim();
            // Ignore the zone of an IPv6 address, which follows a percent sign.
            let ip = address.split('%').next()?.parse().ok()?;
            Some(SocketAddr::new(ip, 53))
        };
        let mut servers: Vec<_> = text.lines().filter_map(server).take(SERVERS_MAX).collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, 53).into());
        }
        Self(servers)
    }

    /// Looks up the service records (SRV) of a name such as `_etcd-server._tcp.example.com`.
    ///
    /// # Errors
    /// No server answers, or the name does not exist.
    pub(crate) async fn services(&self, name: &str) -> io::Result<Vec<Service>> {
        let service = |data: &RData<'_>| match data {
            RData::SRV(found) => Some(Service { host: found.target.to_string(), port: found.port }),
            _ => None,
        };
        self.look_up(name, TYPE::SRV, service).await
    }

    /// The names of an IP address.
    ///
    /// # Errors
    /// No server answers, or the address has no name.
    async fn names_of(&self, ip: IpAddr) -> io::Result<Vec<String>> {
        let name = match ip {
            IpAddr::V4(ip) => {
                let [a, b, c, d] = ip.octets();
                format!("{d}.{c}.{b}.{a}.in-addr.arpa")
            }
            IpAddr::V6(ip) => {
                let digits = ip.octets().into_iter().rev();
                let digits = digits.map(|byte| format!("{:x}.{:x}.", byte & 15, byte >> 4));
                format!("{}ip6.arpa", digits.collect::<String>())
            }
        };
        let name_of = |data: &RData<'_>| match data {
            RData::PTR(found) => Some(found.0.to_string()),
            _ => None,
        };
        self.look_up(&name, TYPE::PTR, name_of).await
    }

    async fn look_up<T>(
        &self,
        name: &str,
        kind: TYPE,
        read: impl Fn(&RData<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let id = conclave_platform::random_bits() as u16;
        let mut query = Packet::new_query(id);
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        let name = Name::new(name).map_err(io::Error::other)?;
        query.questions.push(Question::new(
            name.clone(),
            QTYPE::TYPE(kind),
            QCLASS::CLASS(CLASS::IN),
            false,
        ));
        let query = query.build_bytes_vec().map_err(io::Error::other)?;
        let mut outcome = Err(io::ErrorKind::TimedOut.into());
        for server in self.0.iter().cycle().take(ATTEMPTS * self.0.len()) {
            let answer = match timeout(ANSWER_TIMEOUT, ask(*server, id, &query)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => {
                    outcome = Err(error);
                    continue;
                }
                Err(_) => continue,
            };
            let answer = Packet::parse(&answer).map_err(io::Error::other)?;
            match answer.rcode() {
                RCODE::NoError => {
                    return Ok(answer
                        .answers
                        .iter()
                        .filter_map(|found| read(&found.rdata))
                        .collect());
                }
                RCODE::NameError => {
                    let why = format!("no such name: {name}");
                    return Err(io::Error::new(io::ErrorKind::NotFound, why));
                }
                code => outcome = Err(io::Error::other(format!("{server} answers {code:?}"))),
            }
        }
        outcome
    }
}

/// Sends a query over UDP, and again over TCP if the answer is too long for a datagram.
async fn ask(server: SocketAddr, id: u16, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Ignore an answer with another id: it is late or forged.
        let is_ours = length > 2 && answer[..2] == id.to_be_bytes();
        if !is_ours {
            continue;
        }
        answer.truncate(length);
        let is_cut =
            Packet::parse(&answer).map_or(true, |answer| answer.has_flags(PacketFlag::TRUNCATION));
        return if is_cut { ask_over_tcp(server, query).await } else { Ok(answer) };
    }
}

async fn ask_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], query].concat()).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_from_the_hosts_file() {
        let hosts = "127.0.0.1\tlocalhost # here\n10.0.0.1  db1.example db1\n#10.0.0.2 old\n\n::1 \
                     localhost\n10.0.0.1 db.example\n";
        let names = |ip: &str| names_in(hosts, ip.parse().unwrap());
        assert_eq!(names("10.0.0.1"), ["db1.example", "db1", "db.example"]);
        assert_eq!(names("::1"), ["localhost"]);
        assert_eq!(names("10.0.0.2"), [""; 0]);
    }

    #[tokio::test]
    async fn no_name_server_is_asked_for_an_address_in_the_hosts_file() {
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let localhost = Ipv4Addr::LOCALHOST.into();
        let listed = names_in(&hosts, localhost);
        if !listed.is_empty() {
            assert_eq!(names_of(localhost).await, listed);
        }
    }
}
