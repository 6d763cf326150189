//! Refuses the peers whose keys are revoked, and ends their connections.
//!
//! The catalog has the list, but it needs connections to peers before it is current. So each
//! member keeps a copy in its data directory. The copy only grows.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fs, io};

use conclave_config::layout::{REVOKED, REVOKED_NEW, replace_text};
use conclave_tls::{Certificate, KeyId, TlsError, revoked_keys};
use conclave_transport::Stream;
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

type Keys = Arc<RwLock<BTreeSet<KeyId>>>;

/// This member's copy of the revoked keys.
#[derive(Debug)]
pub struct RevokedKeys {
    data_dir: PathBuf,
    keys: Keys,
    /// The number of keys that this process has saved.
    saved: Mutex<usize>,
}

impl RevokedKeys {
    /// A missing file counts as empty, because the catalog fills it again.
    pub(super) fn open(data_dir: &Path) -> Result<Self, TlsError> {
        let what = "list of revoked keys";
        let path = data_dir.join(REVOKED);
        let text = match fs::read(&path) {
            Err(source) if path.exists() => {
                return Err(TlsError::Unreadable { what, path, source });
            }
            text => text.unwrap_or_default(),
        };
        let keys = revoked_keys::read(&text).map_err(|line| TlsError::Unusable {
            what,
            path,
            reason: line.to_string(),
        })?;
        let keys = Arc::new(BTreeSet::from_iter(keys).into());
        Ok(Self { data_dir: data_dir.to_owned(), saved: Mutex::new(0), keys })
    }

    /// Refuses these keys from now on.
    pub fn add(&self, keys: Vec<KeyId>) {
        self.keys.write().extend(keys);
    }

    /// Makes the copy durable. The call waits for the disk.
    pub fn save(&self) -> io::Result<()> {
        let keys = self.all();
        let count = keys.len();
        if *self.saved.lock() < count {
            let [new, file] = [REVOKED_NEW, REVOKED].map(|name| self.data_dir.join(name));
            replace_text(&new, &file, revoked_keys::write(keys).as_bytes(), 0o666)?;
            fs::File::open(&self.data_dir)?.sync_all()?;
            *self.saved.lock() = count;
        }
        Ok(())
    }

    fn all(&self) -> Vec<KeyId> {
        self.keys.read().iter().copied().collect()
    }

    /// Lets a stream fail as soon as the key in the other side's certificate is revoked.
    pub(super) fn guard(
        &self,
        peer: Option<Certificate>,
        stream: impl Stream + 'static,
    ) -> Box<dyn Stream> {
        let Some(peer) = peer else { return Box::new(stream) };
        Box::new(Guarded { stream, key: peer.key_id(), revoked: Arc::clone(&self.keys) })
    }
}

struct Guarded<S> {
    stream: S,
    key: KeyId,
    revoked: Keys,
}

impl<S: Stream> Guarded<S> {
    fn checked(&mut self) -> io::Result<Pin<&mut S>> {
        if self.revoked.read().contains(&self.key) {
            let why = "the other side's certificate is revoked";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: Stream> AsyncRead for Guarded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked()?.poll_read(cx, buffer)
    }
}

impl<S: Stream> AsyncWrite for Guarded<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use conclave_tls::{Subject, self_signed};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_revocation_ends_an_open_stream_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let peer = self_signed(&Subject::new("n1", ["h"])).unwrap().parse().unwrap();
        let key = peer.key_id();
        let revoked = RevokedKeys::open(dir.path()).unwrap();
        let (near, mut far) = duplex(8);
        let mut near = revoked.guard(Some(peer), near);
        far.write_all(b"ab").await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), b'a');
        revoked.add(vec![key]);
        assert!(near.read_u8().await.is_err() && near.write_u8(0).await.is_err());
        revoked.save().unwrap();
        assert_eq!(RevokedKeys::open(dir.path()).unwrap().all(), [key]);
    }
}
