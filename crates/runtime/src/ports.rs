//! Finds free ports, for tests that must know a server's port before the server starts.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Returns a loopback port that is free now. Never returns the same port twice. Outgoing
/// connections cannot take the port, because the operating system gives them ports from a higher
/// range.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let next = std::process::id().wrapping_mul(61).wrapping_add(NEXT.fetch_add(1, Relaxed));
        let port = 10_000 + u16::try_from(next % 22_000).expect("the remainder fits");
        if is_free(port) {
            return port;
        }
    }
}

/// Whether a server can listen on this port. The probe itself does not listen. A child process that
/// another thread starts can briefly hold a copy of the probe, and a listening copy would block the
/// port.
fn is_free(port: u16) -> bool {
    let probe = tokio::net::TcpSocket::new_v4().expect("a socket");
    probe.set_reuseaddr(true).expect("the socket is new");
    probe.bind(([127, 0, 0, 1], port).into()).is_ok()
}
