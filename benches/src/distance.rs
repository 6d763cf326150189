//! Delays the messages between the nodes, as if the nodes ran on different machines.
//!
//! Each node advertises the port of a [`Relay`] instead of its own peer port. The relays use
//! threads, because the timers of tokio have a resolution of a whole millisecond.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// Maximum number of bytes in one piece of a stream.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of pieces that are on their way in one direction of a connection.
const PIECES_MAX: usize = 1_024;

/// Passes connections on to a port of the loopback interface, and delays their data. Dropping the
/// relay closes its port. Each connection ends when one of its two ends closes it.
#[derive(Debug)]
pub(crate) struct Relay {
    /// The port on which the relay listens.
    pub(crate) port: u16,
    is_closed: Arc<AtomicBool>,
}

impl Relay {
    /// Starts a relay to the port `target`. It adds at least `round_trip` to each round trip.
    pub(crate) fn start(target: u16, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Self { port: listener.local_addr()?.port(), is_closed: Arc::default() };
        let is_closed = Arc::clone(&relay.is_closed);
        thread::spawn(move || {
            let accepted = listener.incoming().take_while(|_| !is_closed.load(Ordering::Acquire));
            for near in accepted.flatten() {
                // This fails while the target is starting. The other node then connects again.
                let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).and_then(|far| {
                    carry(near.try_clone()?, far.try_clone()?, round_trip / 2)?;
                    carry(far, near, round_trip / 2)
                });
            }
        });
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Release);
        // Wake the thread that waits for connections.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

/// Copies data in one direction. One thread reads and another one writes, so that the delay of a
/// piece does not add to the delay of the next piece.
fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, pieces) = mpsc::sync_channel::<(Instant, Vec<u8>)>(PIECES_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; PIECE_BYTES_MAX];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if send.send((Instant::now() + delay, buffer[..read].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        let _ = pieces.into_iter().try_for_each(|(due, piece)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&piece)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_arrives_complete_and_not_before_the_round_trip() {
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let round_trip = Duration::from_millis(40);
        let relay = Relay::start(echo.local_addr().unwrap().port(), round_trip).unwrap();
        let echoing = thread::spawn(move || {
            let (stream, _) = echo.accept().unwrap();
            io::copy(&mut &stream, &mut &stream).unwrap()
        });
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port)).unwrap();
        let (began, mut answer) = (Instant::now(), [0; 5]);
        stream.write_all(b"hello").unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert!(&answer == b"hello" && began.elapsed() >= round_trip);
        drop(stream);
        assert_eq!(echoing.join().unwrap(), 5, "the end of the connection reaches the target");
    }
}
