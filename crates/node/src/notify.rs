//! Notifies a service manager when the node is ready. The notification uses the protocol of
//! systemd's `Type=notify`: one datagram to the socket that systemd names in `NOTIFY_SOCKET`.

use std::io;

/// Sends a state such as `READY=1` to the socket in `NOTIFY_SOCKET`. Does nothing if the variable
/// is not set.
///
/// # Errors
/// Fails if the variable is set but the message cannot be sent.
#[cfg(target_os = "linux")]
pub(crate) fn notify(state: &str) -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET") {
        Some(path) => send(std::os::unix::ffi::OsStrExt::as_bytes(path.as_os_str()), state),
        None => Ok(()),
    }
}

/// Does nothing, because only Linux has the notification socket of systemd.
///
/// # Errors
/// Never.
#[cfg(not(target_os = "linux"))]
pub(crate) fn notify(_state: &str) -> io::Result<()> {
    Ok(())
}

#[cfg(target_os = "linux")]
fn send(path: &[u8], state: &str) -> io::Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let address = match path {
        // A leading `@` stands for the zero byte at the start of an abstract socket name.
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        path => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_service_manager_is_notified_when_the_node_is_ready() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("notify");
        let manager = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str().as_encoded_bytes(), "READY=1").unwrap();
        let mut buffer = [0; 16];
        let length = manager.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1");
    }
}
