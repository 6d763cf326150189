//! Makes and reads private keys, and decrypts with them.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek as _},
    os::unix::fs::FileExt as _,
};

use age::{DecryptError, Decryptor, Identity, secrecy::ExposeSecret as _};
use conclave_platform::text::{self, Alphabet};

const MAGIC: [u8; 19] = *b"age-encryption.org/";
/// Maximum size of a file of private keys.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Private keys. Only commands have them, and never a member.
#[derive(Default)]
pub struct Identities(Vec<KeyPair>);

struct KeyPair {
    public: String,
    private: Box<dyn Identity + Send + Sync>,
}

fn parse_key(line: &str) -> Option<KeyPair> {
    if let Ok(key) = line.parse::<age::x25519::Identity>() {
        return Some(KeyPair { public: key.to_public().to_string(), private: Box::new(key) });
    }
    let key = line.parse::<age::pq::Identity>().ok()?;
    Some(KeyPair { public: key.to_public().to_string(), private: Box::new(key) })
}

impl Identities {
    /// Adds the keys of a file as `age-keygen` writes it: one key or comment on each line.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has other content. No message repeats the content.
    pub fn add(&mut self, file: impl Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let mut text = text::decode(&bytes, Alphabet::Ascii).map_err(io::Error::other)?;
        text.retain(|letter| letter.is_ascii_graphic() || letter == '\n');
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let keys: Option<Vec<_>> = lines.map(parse_key).collect();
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
        let keys = self.0.iter().map(|key| &*key.private as &dyn Identity);
        match Decryptor::new_buffered(input).and_then(|stream| stream.decrypt(keys)) {
            Ok(clear) => Ok(Some(clear)),
            Err(DecryptError::NoMatchingKeys) => Ok(None),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "the header is damaged")),
        }
    }

    /// The public key of the first private key that opens an encrypted file.
    #[must_use]
    pub fn recipient_of(&self, mut file: &File) -> Option<&str> {
        let found = self.0.iter().find(|key| {
            let private = std::iter::once(&*key.private as &dyn Identity);
            file.rewind().is_ok()
                && Decryptor::new_buffered(BufReader::new(file))
                    .is_ok_and(|stream| stream.decrypt(private).is_ok())
        });
        found.map(|key| &*key.public)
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
