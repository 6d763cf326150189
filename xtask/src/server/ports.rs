//! Chooses the ports of servers.

use anyhow::{Result, bail};
use conclave_ports::{free_port, is_in_use};

/// The two ports of a node on the loopback interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port for clients.
    pub client: u16,
    /// The port for other nodes.
    pub peer: u16,
}

impl Ports {
    /// The ports that etcd's examples use to run several nodes on one machine: 2379/2380,
    /// 22379/22380, 32379/32380, 42379/42380. Further nodes get the ports from 42381 on.
    pub fn customary(nodes: usize) -> Result<Vec<Ports>> {
        (0..nodes)
            .map(|i| match i {
                0..=3 => port(if i == 0 { 2379 } else { 12379 + 10_000 * i }),
                _ => port(42379 + 2 * (i - 3)),
            })
            .collect()
    }

    /// Node i gets client port `base + 2i` and peer port `base + 2i + 1`.
    pub fn from_base(base: u16, nodes: usize) -> Result<Vec<Ports>> {
        (0..nodes).map(|i| port(usize::from(base) + 2 * i)).collect()
    }

    /// Returns free ports, which stay reserved until this process ends.
    pub fn free(nodes: usize) -> Vec<Ports> {
        (0..nodes).map(|_| Ports { client: free_port(), peer: free_port() }).collect()
    }

    /// Returns the ports that are in use.
    pub fn in_use(all: &[Ports]) -> Vec<u16> {
        all.iter().flat_map(|p| [p.client, p.peer]).filter(|port| is_in_use(*port)).collect()
    }
}

fn port(client: usize) -> Result<Ports> {
    match u16::try_from(client) {
        Ok(client) if client < u16::MAX => Ok(Ports { client, peer: client + 1 }),
        _ => bail!("port {client} is beyond the last port, 65535"),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn customary_ports_are_those_of_etcd_examples() {
        let ports: Vec<(u16, u16)> =
            Ports::customary(6).unwrap().into_iter().map(|p| (p.client, p.peer)).collect();
        assert_eq!(
            ports,
            [
                (2379, 2380),
                (22379, 22380),
                (32379, 32380),
                (42379, 42380),
                (42381, 42382),
                (42383, 42384)
            ]
        );
    }

    #[test]
    fn ports_from_a_base_alternate_and_end_at_65535() {
        let ports = Ports::from_base(9000, 2).unwrap();
        assert_eq!(ports[1], Ports { client: 9002, peer: 9003 });
        assert!(Ports::from_base(65534, 2).is_err());
    }

    #[test]
    fn a_port_in_use_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = listener.local_addr().unwrap().port();
        let peer = free_port();
        assert_eq!(Ports::in_use(&[Ports { client, peer }]), [client]);
    }
}
