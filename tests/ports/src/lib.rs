//! Finds free ports, for tests that must know a server's port before the server starts.
//!
//! A port must stay reserved while its server is down, although tests run in several processes at
//! once. So each process takes its TCP ports from blocks that it owns. A process owns a block while
//! it binds the UDP port with the block's first number. The system frees the block when the process
//! ends.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net;

/// This range lies below the ephemeral ports, so an outgoing connection cannot take a port.
const PORTS: Range<u16> = 10_000..32_000;
const BLOCK_PORTS: u16 = 16;

thread_local!(static SIMULATED: Cell<Option<u16>> = const { Cell::new(None) });

/// Declares that the calling thread has a simulated network. Its ports are the same in each run.
pub fn simulate() {
    SIMULATED.set(Some(PORTS.start));
}

/// Returns a free loopback port. No other call returns it, in any process, until this process ends.
///
/// # Panics
/// If no port is free.
pub fn free_port() -> u16 {
    if let Some(port) = SIMULATED.get() {
        SIMULATED.set(Some(port + 1));
        return port;
    }
    static OWN: Mutex<Blocks> = Mutex::new(Blocks::NONE);
    OWN.lock().unwrap_or_else(PoisonError::into_inner).take().expect("a port is free")
}

/// Whether a server listens on this loopback port.
pub fn is_in_use(port: u16) -> bool {
    SIMULATED.get().is_none() && probe(port) == Err(Errno::ADDRINUSE)
}

/// The blocks of one process.
struct Blocks {
    owned: Vec<UdpSocket>,
    /// The remaining ports of the newest block.
    unused: Range<u16>,
}

impl Blocks {
    const NONE: Self = Self { owned: Vec::new(), unused: 0..0 };

    fn take(&mut self) -> Option<u16> {
        let all = PORTS.step_by(BLOCK_PORTS.into());
        // Processes begin at different blocks, so that a freed port is rarely used again at once.
        let begin = std::process::id() as usize % all.len();
        let mut blocks = all.clone().skip(begin).chain(all.take(begin));
        loop {
            if let Some(port) = self.unused.find(|port| probe(*port).is_ok()) {
                return Some(port);
            }
            let first = blocks.next()?;
            if let Ok(socket) = UdpSocket::bind(loopback(first)) {
                self.owned.push(socket);
                self.unused = first..first + BLOCK_PORTS;
            }
        }
    }
}

/// Fails if a server cannot listen on this port. The probe itself does not listen. A child process
/// that another thread starts can hold a copy of the probe, and a listening copy would block the
/// port.
fn probe(port: u16) -> Result<(), Errno> {
    let socket = net::socket(net::AddressFamily::INET, net::SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &loopback(port))
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn two_owners_that_begin_at_the_same_block_get_different_ports() {
        let mut owners = [Blocks::NONE; 2];
        let ports: BTreeSet<u16> = (0..100).map(|turn| owners[turn % 2].take().unwrap()).collect();
        assert_eq!(ports.len(), 100);
    }

    #[test]
    fn a_port_in_use_is_skipped() {
        let busy = free_port();
        let _listener = TcpListener::bind(loopback(busy)).unwrap();
        assert_ne!(Blocks { owned: Vec::new(), unused: busy..busy + 1 }.take().unwrap(), busy);
    }
}
