//! Makes and reads private keys, and decrypts with them.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, Read},
    os::unix::fs::FileExt as _,
};

use age::{DecryptError, Decryptor, Identity, IdentityFile, secrecy::ExposeSecret as _};

const MAGIC: [u8; 19] = *b"age-encryption.org/";
/// Maximum size of a file of private keys.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Private keys. Only commands have them, and never a member.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn Identity + Send + Sync>>);

impl Identities {
    /// Adds the keys of a file as `age-keygen` writes it: one key or comment on each line.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has other content. No message repeats the content.
    pub fn add(&mut self, file: impl Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        // Keys are ASCII. This drops byte order marks, and the zeros of UTF-16.
        bytes.retain(|byte| byte.is_ascii_graphic() || *byte == b'\n');
        let keys =
            IdentityFile::from_buffer(&*bytes).ok().and_then(|file| file.into_identities().ok());
        let expected =
            "expected private keys without a passphrase, which begin with AGE-SECRET-KEY";
        self.0.extend(
            keys.filter(|keys| !keys.is_empty()).ok_or_else(|| io::Error::other(expected))?,
        );
        Ok(())
    }

    /// Opens an encrypted stream. Returns `None` if no key fits. A read of the result fails if the
    /// data is cut or changed.
    ///
    /// # Errors
    /// Fails if the start of the stream is damaged.
    pub fn decrypt<R: BufRead>(&self, input: R) -> io::Result<Option<impl Read + use<R>>> {
        let keys = self.0.iter().map(|key| &**key as &dyn Identity);
        match Decryptor::new_buffered(input).and_then(|stream| stream.decrypt(keys)) {
            Ok(clear) => Ok(Some(clear)),
            Err(DecryptError::NoMatchingKeys) => Ok(None),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "the header is damaged")),
        }
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} private keys", self.0.len())
    }
}

/// Returns a new public key, and the text of a file with its private key.
#[must_use]
#[expect(deprecated, reason = "only recent versions of other programs read post-quantum keys")]
pub fn new_key_pair(is_post_quantum: bool) -> (String, String) {
    let (public, private) = if is_post_quantum {
        let key = age::pq::Identity::generate();
        (key.to_public().to_string(), key.to_string())
    } else {
        let key = age::x25519::Identity::generate();
        (key.to_public().to_string(), key.to_string())
    };
    let file = format!("# public key: {public}\n{}\n", private.expose_secret());
    (public, file)
}

/// Whether a file begins like an encrypted stream.
#[must_use]
pub fn is_encrypted(file: &File) -> bool {
    let mut start = [0; MAGIC.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == MAGIC
}
