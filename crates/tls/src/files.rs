//! Reads the files whose paths are in the settings: certificates, private keys and certificate
//! revocation lists.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use conclave_platform::clock;
use conclave_platform::text::{self, Alphabet, NotText};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, InconsistentKeys};

use crate::certificate::{Certificate, Revoked};
use crate::in_use::InUse;
use crate::leaf::Leaf;
use crate::settings::{KeyPair, Trust};
use crate::{KeyId, TlsError, failure, keys, revoked_keys};

const CERTIFICATE: &str = "certificate file";
const KEY: &str = "key file";
const AUTHORITIES: &str = "file of trusted authorities";
const REVOKED: &str = "certificate revocation list";

/// The text that [`TlsError`] shows instead of a path, for a certificate that exists only in
/// memory.
const MADE: &str = "made by this program";

#[derive(Clone, PartialEq, Eq)]
struct File {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl File {
    fn is_der(&self) -> bool {
        self.bytes.starts_with(b"\x30")
    }

    fn into_text(self, what: &'static str) -> Result<Self, TlsError> {
        match plain_text(&self.bytes) {
            Ok(text) => Ok(Self { bytes: text.into(), path: self.path }),
            Err(error) => Err(unusable(what, &self, format!("is not text: {error}"))),
        }
    }

    fn revoked_keys(&self, what: &'static str) -> Result<Vec<KeyId>, TlsError> {
        revoked_keys::read(&self.bytes).map_err(|line| unusable(what, self, line.to_string()))
    }
}

/// Removes indentation, and the encodings and line ends of other systems. A parser of PEM would
/// skip a block with any of these.
pub(crate) fn plain_text(bytes: &[u8]) -> Result<String, NotText> {
    let text = text::decode(bytes, Alphabet::Ascii)?;
    let lines = text.split(['\r', '\n']).map(str::trim);
    Ok(Vec::from_iter(lines.filter(|line| !line.is_empty())).join("\n"))
}

/// The contents of all files of a server or client. If two reads give equal contents, no file has
/// changed between them.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Contents {
    certificate: Option<File>,
    key: Option<File>,
    authorities: Option<File>,
    revoked: Option<File>,
    only_own_issuer: bool,
}

impl Contents {
    /// Reads the files.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn read(
        key_pair: Option<&KeyPair>,
        trust: Option<&Trust>,
    ) -> Result<Self, TlsError> {
        let (certificate, key) = match key_pair {
            Some(KeyPair::Files { certificate, key }) => {
                let certificate = read(CERTIFICATE, certificate)?.into_text(CERTIFICATE)?;
                (Some(certificate), Some(read(KEY, key)?.into_text(KEY)?))
            }
            Some(KeyPair::Made(made)) => {
                let file = |text: &str| File { path: MADE.into(), bytes: text.into() };
                (Some(file(&made.certificate)), Some(file(&made.key)))
            }
            None => (None, None),
        };
        let authorities = trust.and_then(|trust| trust.authorities.as_ref());
        let revoked = trust.and_then(|trust| trust.revoked.as_ref());
        let authorities = authorities.map(|path| read_joined(AUTHORITIES, path)).transpose()?;
        let revoked = revoked.map(|path| read(REVOKED, path)).transpose()?;
        Ok(Self {
            certificate,
            key,
            authorities: authorities.map(|file| file.into_text(AUTHORITIES)).transpose()?,
            revoked: revoked
                .map(|file| if file.is_der() { Ok(file) } else { file.into_text(REVOKED) })
                .transpose()?,
            only_own_issuer: trust.is_some_and(|trust| trust.only_own_issuer),
        })
    }

    /// The certificate chain and its key. `None` if the settings have no certificate.
    ///
    /// # Errors
    /// The certificate or the key is malformed, or they do not belong together.
    pub(crate) fn certified_key(
        &self,
        provider: &CryptoProvider,
    ) -> Result<Option<CertifiedKey>, TlsError> {
        let (Some(certificate), Some(key)) = (&self.certificate, &self.key) else {
            return Ok(None);
        };
        let chain = certificates(CERTIFICATE, certificate)?;
        // If the kind of the key is the problem, the certificate tells more than the key file.
        let explained = |error| {
            let why = parsed(certificate).first().and_then(Certificate::why_unsupported_key);
            why.map_or(error, |why| unusable(CERTIFICATE, certificate, why))
        };
        let private = keys::read(&key.bytes, provider);
        let private = private.map_err(|why| explained(unusable(KEY, key, why)))?;
        let readable = Leaf::new(&chain[0]).readable().clone().into_owned();
        let error = match CertifiedKey::new(vec![readable], private.clone()).keys_match() {
            Ok(()) => return Ok(Some(CertifiedKey::new(chain, private))),
            Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => TlsError::KeyMismatch {
                key: key.path.clone(),
                certificate: certificate.path.clone(),
            },
            Err(error) => unusable(CERTIFICATE, certificate, broken_certificate(&error)),
        };
        Err(explained(error))
    }

    /// The trusted certificates. `None` stands for those of the operating system.
    ///
    /// # Errors
    /// Fails if the file of trusted authorities holds no certificate, or if the own issuer is
    /// needed and missing.
    pub(crate) fn authorities(&self) -> Result<Option<Vec<CertificateDer<'static>>>, TlsError> {
        let listed = self.authorities.as_ref().map(|file| certificates(AUTHORITIES, file));
        let listed = listed.transpose()?;
        if !self.only_own_issuer {
            return Ok(listed);
        }
        let file = self.certificate.as_ref().ok_or(Error::NoCertificatesPresented)?;
        let mut known = certificates(CERTIFICATE, file)?;
        let own = Certificate::parse(&known[0]).map_err(|error| malformed(&file.path, &error))?;
        known.extend(listed.into_iter().flatten());
        known.retain(|der| Certificate::parse(der).is_ok_and(|other| own.is_issued_by(&other)));
        if known.is_empty() {
            let why = "lacks the certificate of its issuer: append it to this file";
            return Err(unusable(CERTIFICATE, file, why.to_owned()));
        }
        Ok(Some(known))
    }

    /// The [`authorities`](Self::authorities), and the intermediates of the own chain that are
    /// below them. All of these can sign for the other side. Unusable files give none.
    fn trusted(&self) -> Vec<Certificate> {
        let listed = self.authorities().ok().flatten().unwrap_or_default();
        let mut all = Vec::from_iter(listed.iter().flat_map(|der| Certificate::parse(der)));
        let chain = self.certificate.as_ref().map(parsed).unwrap_or_default();
        for link in chain.into_iter().skip(1).rev() {
            let is_new = all.iter().all(|known| known.key_id() != link.key_id());
            if is_new && all.iter().any(|known| link.is_issued_by(known)) {
                all.push(link);
            }
        }
        all
    }

    /// Converts `error` into a `TlsError` that names the file of trusted authorities. Use it when
    /// `rustls` refuses a certificate from that file.
    pub(crate) fn broken_authority(&self, error: &Error) -> TlsError {
        let path = self.authorities.as_ref().map(|file| file.path.clone()).unwrap_or_default();
        TlsError::Unusable { what: AUTHORITIES, path, reason: broken_certificate(error) }
    }

    /// The revoked certificates.
    ///
    /// # Errors
    /// Fails if the revocation list is malformed, or a line about a revoked key is unclear.
    pub(crate) fn revoked(&self) -> Result<Revoked, TlsError> {
        let mut keys = Vec::new();
        if let Some(file) = &self.authorities {
            keys.extend(file.revoked_keys(AUTHORITIES)?);
        }
        if let Some(file) = self.revoked.as_ref().filter(|file| !file.is_der()) {
            keys.extend(file.revoked_keys(REVOKED)?);
        }
        let mut revoked = Revoked::of_keys(keys);
        let Some(file) = &self.revoked else { return Ok(revoked) };
        let malformed = |why: String| unusable(REVOKED, file, why);
        let lists: Vec<CertificateRevocationListDer<'_>> = if file.is_der() {
            vec![file.bytes.as_slice().into()]
        } else {
            let lists = CertificateRevocationListDer::pem_slice_iter(&file.bytes);
            let lists = lists.collect::<Result<_, _>>();
            lists.map_err(|error| malformed(format!("is malformed: {error}")))?
        };
        if lists.is_empty() {
            return Err(malformed("holds no list in PEM or DER form".to_owned()));
        }
        for list in lists {
            revoked.add(&list).map_err(|error| malformed(format!("is malformed: {error}")))?;
        }
        Ok(revoked)
    }

    /// Checks that the certificate of this server or client is valid now.
    ///
    /// # Errors
    /// Fails if the certificate has expired or is not valid yet.
    pub(crate) fn check_dates(&self) -> Result<(), TlsError> {
        let Some(file) = &self.certificate else { return Ok(()) };
        let why = parsed(file).iter().find_map(Certificate::why_not_now);
        why.map_or(Ok(()), |why| Err(unusable(CERTIFICATE, file, why)))
    }

    /// Warnings about the files. These problems are not fatal:
    ///
    /// - A certificate or an authority is not valid now, or has an unsupported form.
    /// - The certificate of an authority does not allow signing.
    /// - Every user of the machine can read the key.
    pub(crate) fn doubts(&self) -> Vec<String> {
        let mut doubts: Vec<String> =
            self.check_dates().err().map(|why| why.to_string()).into_iter().collect();
        if let Some(file) = &self.certificate {
            let why = parsed(file).iter().find_map(Certificate::why_unsupported);
            doubts.extend(why.map(|why| unusable(CERTIFICATE, file, why).to_string()));
        }
        if let Some(file) = &self.authorities {
            let (what, path) = (AUTHORITIES, file.path.display());
            doubts.extend(parsed(file).iter().filter_map(|authority| {
                let name = authority.subject();
                match authority.why_not_now().or_else(|| authority.why_unsupported_key()) {
                    Some(why) => {
                        Some(format!("in the {what} {path}, the certificate {name} {why}"))
                    }
                    None if authority.may_sign() => None,
                    None => Some(format!(
                        "in the {what} {path}, the certificate {name} is no authority: \
                         certificates that it signed are refused"
                    )),
                }
            }));
        }
        doubts.extend(self.key.as_ref().and_then(|key| open_key_warning(&key.path)));
        doubts
    }

    /// `None` if the settings have no certificate.
    pub(crate) fn describe(&self) -> Option<InUse> {
        Some(InUse::new(parsed(self.certificate.as_ref()?).first()?, &self.trusted()))
    }

    /// The next time at which one of the certificates becomes valid or expires.
    pub(crate) fn next_change(&self) -> Option<SystemTime> {
        let now = clock::wall();
        let files = self.certificate.iter().chain(&self.authorities);
        let times = files.flat_map(parsed).flat_map(|certificate| certificate.validity());
        times.filter(|time| *time > now).min()
    }
}

/// A warning if every user of this machine can read a key file.
#[cfg(unix)]
#[must_use]
pub fn open_key_warning(key: &Path) -> Option<String> {
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(key).ok()?.permissions().mode() & 0o777;
    (mode & 0o004 != 0).then(|| {
        let path = key.display();
        format!(
            "every user of this machine can read the key file {path} (mode {mode:o}): use chmod \
             600"
        )
    })
}

/// Always `None`: this operating system has no Unix file modes, so the function cannot check who
/// can read the key file.
#[cfg(not(unix))]
#[must_use]
pub fn open_key_warning(_: &Path) -> Option<String> {
    None
}

/// Reads the certificates of a PEM file or of a directory, which must hold at least one.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates(CERTIFICATE, &read_joined(CERTIFICATE, path)?.into_text(CERTIFICATE)?)
}

/// Reads the certificates of a file in PEM or DER form, and returns them in DER form. The text can
/// be indented, and can have the encodings and line ends of Windows.
///
/// # Errors
/// Fails if the file cannot be read or holds no certificate.
pub fn read_authorities(path: &Path) -> Result<Vec<Vec<u8>>, TlsError> {
    let file = read_joined(CERTIFICATE, path)?;
    if Certificate::parse(&file.bytes).is_ok() {
        return Ok(vec![file.bytes]);
    }
    Ok(certificates(CERTIFICATE, &file.into_text(CERTIFICATE)?)?
        .iter()
        .map(|der| der.to_vec())
        .collect())
}

/// The known authorities whose certificates a server or client would accept with its present files.
/// The list is empty if the files cannot be used, and has no authority of the operating system.
#[doc(hidden)]
#[must_use]
pub fn trusted_authorities(own: Option<&KeyPair>, trust: &Trust) -> Vec<Certificate> {
    Contents::read(own, Some(trust)).map(|contents| contents.trusted()).unwrap_or_default()
}

pub(crate) fn malformed(path: &Path, error: &x509_cert::der::Error) -> TlsError {
    let (path, reason) = (path.to_owned(), format!("is malformed: {error}"));
    TlsError::Unusable { what: CERTIFICATE, path, reason }
}

fn read(what: &'static str, path: &Path) -> Result<File, TlsError> {
    match fs::read(path) {
        Ok(bytes) => Ok(File { path: path.to_owned(), bytes }),
        Err(source) => Err(TlsError::Unreadable { what, path: path.to_owned(), source }),
    }
}

/// Reads a file, or joins the files `*.crt` and `*.pem` of a directory. Kubernetes can put the
/// authorities of two secrets into one directory, but not into one file.
fn read_joined(what: &'static str, path: &Path) -> Result<File, TlsError> {
    if !path.is_dir() {
        return read(what, path);
    }
    let unreadable = |source| TlsError::Unreadable { what, path: path.to_owned(), source };
    let mut parts = BTreeSet::new();
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let part = entry.map_err(unreadable)?.path();
        if part.extension().is_some_and(|ending| ending == "crt" || ending == "pem") {
            parts.insert(part);
        }
    }
    let mut bytes = Vec::new();
    for part in parts {
        bytes.extend(read(what, &part)?.into_text(what)?.bytes);
        bytes.push(b'\n');
    }
    Ok(File { path: path.to_owned(), bytes })
}

fn unusable(what: &'static str, file: &File, reason: String) -> TlsError {
    TlsError::Unusable { what, path: file.path.clone(), reason }
}

fn broken_certificate(error: &Error) -> String {
    let why = match error {
        Error::InvalidCertificate(CertificateError::Other(why)) => failure::cause(why),
        error => error.to_string(),
    };
    format!("holds a certificate that cannot be used: {why}")
}

/// All certificates of a PEM file.
fn certificates(what: &'static str, file: &File) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_slice_iter(&file.bytes).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| unusable(what, file, format!("is malformed: {error}")))?;
    if found.is_empty() {
        return Err(unusable(what, file, "holds no certificate in PEM form".to_owned()));
    }
    Ok(found)
}

/// The certificates of a PEM file, without those that cannot be parsed.
fn parsed(file: &File) -> Vec<Certificate> {
    let found = CertificateDer::pem_slice_iter(&file.bytes).filter_map(Result::ok);
    found.filter_map(|bytes| Certificate::parse(&bytes).ok()).collect()
}
