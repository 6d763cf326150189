//! Writes log lines to systemd's journal. Each line is one datagram in the journal's native
//! protocol.

#[cfg(unix)]
pub(crate) use unix::Journal;

#[cfg(unix)]
mod unix {
    use std::io;
    use std::os::unix::net::UnixDatagram;
    use std::path::{Path, PathBuf};

    use tracing::Level;

    const SOCKET: &str = "/run/systemd/journal/socket";

    /// A connection to the journal.
    #[derive(Debug)]
    pub(crate) struct Journal {
        socket: UnixDatagram,
        path: PathBuf,
    }

    impl Journal {
        /// Connects to the journal.
        ///
        /// # Errors
        /// Fails if no journal is running, as in most containers.
        pub(crate) fn open() -> io::Result<Self> {
            Self::at(Path::new(SOCKET))
        }

        /// Connects to a journal that listens at `path`.
        ///
        /// # Errors
        /// Fails if no journal listens there.
        pub(crate) fn at(path: &Path) -> io::Result<Self> {
            UnixDatagram::unbound()?.connect(path)?;
            Ok(Self { socket: UnixDatagram::unbound()?, path: path.to_owned() })
        }

        /// # Errors
        /// Fails if the journal has stopped, or if the line is too long for a datagram.
        pub(crate) fn write(&self, level: Level, line: &[u8]) -> io::Result<()> {
            self.socket.send_to(&entry(level, line), &self.path).map(drop)
        }
    }

    /// Encodes a log line. The short fields have the form `NAME=value`. The message is encoded with
    /// a length prefix instead, because it can contain newlines.
    fn entry(level: Level, line: &[u8]) -> Vec<u8> {
        // The numbers are syslog's priorities.
        let priority = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        let mut entry =
            format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=conclave\nMESSAGE\n").into_bytes();
        let message = line.strip_suffix(b"\n").unwrap_or(line);
        entry.extend_from_slice(&(message.len() as u64).to_le_bytes());
        entry.extend_from_slice(message);
        entry.push(b'\n');
        entry
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn the_journal_gets_a_line_with_its_priority() {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("journal");
            assert!(Journal::at(&path).is_err());
            let listening = UnixDatagram::bind(&path).unwrap();
            Journal::at(&path).unwrap().write(Level::WARN, b"two\nlines\n").unwrap();
            let mut buffer = [0; 128];
            let length = listening.recv(&mut buffer).unwrap();
            let expected =
                b"PRIORITY=4\nSYSLOG_IDENTIFIER=conclave\nMESSAGE\n\x09\0\0\0\0\0\0\0two\nlines\n";
            assert_eq!(&buffer[..length], expected);
        }
    }
}

/// This platform has no journal.
#[cfg(not(unix))]
#[derive(Debug)]
pub(crate) enum Journal {}

#[cfg(not(unix))]
impl Journal {
    pub(crate) fn open() -> std::io::Result<Self> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn write(&self, _: tracing::Level, _: &[u8]) -> std::io::Result<()> {
        match *self {}
    }
}
