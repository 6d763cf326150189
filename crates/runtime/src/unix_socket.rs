//! Peeks into Unix sockets, for which tokio has no such method.

use std::io;

use tokio::{io::Interest, net::UnixStream};

/// Waits for the first byte on a Unix socket. A later read returns this byte again. `None` means
/// that the client closed the connection.
pub async fn first_byte(stream: &UnixStream) -> io::Result<Option<u8>> {
    use rustix::net::{RecvFlags, recv};
    let mut byte = [0];
    loop {
        stream.readable().await?;
        let peek = || Ok(recv(stream, &mut byte[..], RecvFlags::PEEK)?.0);
        match stream.try_io(Interest::READABLE, peek) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return Ok((read? > 0).then_some(byte[0])),
        }
    }
}
