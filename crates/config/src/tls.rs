//! Reads and checks the TLS settings of the client port and of the peer port.

use std::path::PathBuf;

use conclave_tls::{Names, Protocol, Trust};

use super::Config;
use super::error::ConfigError;
use super::settings::Settings;
use super::url::Url;
use super::values::parse_bool;

/// The TLS settings of one port: either the client port or the peer port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// The PEM file of this member's certificate. Needed for `https` addresses. Default: none.
    pub cert_file: Option<PathBuf>,
    /// The PEM file of the private key for `cert_file`. Default: none.
    pub key_file: Option<PathBuf>,
    /// The certificate that this member presents when it connects to another member. Default:
    /// `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`. Default: none.
    pub client_key_file: Option<PathBuf>,
    /// Whether a client or member that connects must present a certificate. As in etcd,
    /// `trusted_ca_file` also has this effect. Default: false.
    pub client_cert_auth: bool,
    /// The PEM file of the trusted certificate authorities. Default: the authorities that the
    /// operating system trusts.
    pub trusted_ca_file: Option<PathBuf>,
    /// A file with revoked certificates. Default: none.
    pub crl_file: Option<PathBuf>,
    /// The allowed names in the certificates of clients or of other members. Default: any.
    pub allowed_names: Names,
    /// Whether to trust only the authority that has signed this member's certificate. Only the peer
    /// port has a flag for this. Default: false.
    pub only_own_issuer: bool,
    /// Whether the member creates a self-signed certificate if `cert_file` is not set. Default:
    /// false.
    pub auto: bool,
    /// Whether to accept a connecting member even if its certificate does not name its address. Has
    /// no effect on clients. Default: false.
    pub skip_client_san_verification: bool,
}

impl Tls {
    /// Whether this port can serve TLS, because it has a certificate or will make one.
    #[must_use]
    pub(crate) fn is_served(&self) -> bool {
        self.cert_file.is_some() || self.auto
    }

    /// Whether this member makes its certificate itself.
    #[must_use]
    pub fn is_made(&self) -> bool {
        self.auto && self.cert_file.is_none()
    }

    /// Whether any certificate file is set. Such a file contains this member's certificate or the
    /// certificates of trusted authorities.
    pub fn has_files(&self) -> bool {
        [&self.cert_file, &self.client_cert_file, &self.trusted_ca_file]
            .into_iter()
            .any(Option::is_some)
    }

    /// Whether a client or member that connects must present a certificate.
    #[must_use]
    pub fn asks_for_certificates(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some() || self.only_own_issuer
    }

    /// The conditions for the certificate of the other side.
    #[must_use]
    pub fn trust(&self) -> Trust {
        Trust {
            authorities: self.trusted_ca_file.clone(),
            revoked: self.crl_file.clone(),
            names: self.allowed_names.clone(),
            only_own_issuer: self.only_own_issuer,
        }
    }

    pub(super) fn of_clients(settings: &Settings) -> Result<Self, ConfigError> {
        let reader = Reader(settings);
        Ok(Self {
            cert_file: reader.path("cert-file"),
            key_file: reader.path("key-file"),
            client_cert_file: None,
            client_key_file: None,
            client_cert_auth: reader.boolean("client-cert-auth"),
            trusted_ca_file: reader.path("trusted-ca-file"),
            crl_file: reader.path("client-crl-file"),
            allowed_names: reader
                .names("client-cert-allowed-cn", "client-cert-allowed-hostname")?,
            only_own_issuer: false,
            auto: reader.boolean("auto-tls"),
            skip_client_san_verification: true,
        })
    }

    pub(super) fn of_peers(settings: &Settings) -> Result<Self, ConfigError> {
        let reader = Reader(settings);
        Ok(Self {
            cert_file: reader.path("peer-cert-file"),
            key_file: reader.path("peer-key-file"),
            client_cert_file: reader.path("peer-client-cert-file"),
            client_key_file: reader.path("peer-client-key-file"),
            client_cert_auth: reader.boolean("peer-client-cert-auth"),
            trusted_ca_file: reader.path("peer-trusted-ca-file"),
            crl_file: reader.path("peer-crl-file"),
            allowed_names: reader.names("peer-cert-allowed-cn", "peer-cert-allowed-hostname")?,
            only_own_issuer: reader.boolean("peer-only-own-issuer"),
            auto: reader.boolean("peer-auto-tls"),
            skip_client_san_verification: reader.boolean("peer-skip-client-san-verification"),
        })
    }
}

struct Reader<'a>(&'a Settings);

impl Reader<'_> {
    fn path(&self, name: &'static str) -> Option<PathBuf> {
        Some(self.0.value(name).0).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    fn boolean(&self, name: &'static str) -> bool {
        parse_bool(self.0.value(name).0).unwrap_or_default()
    }

    fn names(&self, common: &'static str, hosts: &'static str) -> Result<Names, ConfigError> {
        let list = |name| self.0.items(name).into_iter().map(str::to_owned).collect::<Vec<_>>();
        match (list(common), list(hosts)) {
            (none, also_none) if none.is_empty() && also_none.is_empty() => Ok(Names::Any),
            (names, none) if none.is_empty() => Ok(Names::Common(names)),
            (none, names) if none.is_empty() => Ok(Names::Hosts(names)),
            _ => Err(ConfigError::TwoKindsOfNames(common, hosts)),
        }
    }
}

pub(super) fn protocol(settings: &Settings) -> Result<Protocol, ConfigError> {
    let suites = settings.items("cipher-suites");
    let [min, max] = ["tls-min-version", "tls-max-version"].map(|name| settings.value(name).0);
    Ok(Protocol::parse(&suites, min, max)?)
}

/// Some flags need certificates from a certificate authority. Returns the first such flag that is
/// set.
fn certificate_setting(peers: &Tls) -> Option<&'static str> {
    let settings = [
        (peers.client_cert_auth, "peer-client-cert-auth"),
        (peers.trusted_ca_file.is_some(), "peer-trusted-ca-file"),
        (peers.crl_file.is_some(), "peer-crl-file"),
        (matches!(peers.allowed_names, Names::Common(_)), "peer-cert-allowed-cn"),
        (matches!(peers.allowed_names, Names::Hosts(_)), "peer-cert-allowed-hostname"),
        (peers.only_own_issuer, "peer-only-own-issuer"),
    ];
    settings.into_iter().find_map(|(is_set, flag)| is_set.then_some(flag))
}

/// Checks three rules:
///
/// - Each address with TLS has a certificate.
/// - Each certificate has a private key.
/// - If the peer certificates are self-signed, no flag asks to verify them.
pub(super) fn validate(config: &Config) -> Result<(), ConfigError> {
    let (clients, peers) = (&config.client_tls, &config.peer_tls);
    // A self-signed certificate cannot be verified. So if the members sign their own certificates,
    // refuse the flags that ask for verification. etcd accepts these flags but verifies nothing, so
    // any machine can join an etcd cluster with these settings.
    if let Some(flag) = certificate_setting(peers).filter(|_| peers.is_made()) {
        return Err(ConfigError::UncheckedMembers(flag));
    }
    for (certificate, key, names) in [
        (&clients.cert_file, &clients.key_file, ["cert-file", "key-file"]),
        (&peers.cert_file, &peers.key_file, ["peer-cert-file", "peer-key-file"]),
        (
            &peers.client_cert_file,
            &peers.client_key_file,
            ["peer-client-cert-file", "peer-client-key-file"],
        ),
    ] {
        let [certificate_flag, key_flag] = names;
        match (certificate, key) {
            (Some(_), None) => {
                let (given, missing) = (certificate_flag, key_flag);
                return Err(ConfigError::Unpaired { given, missing });
            }
            (None, Some(_)) => {
                let (given, missing) = (key_flag, certificate_flag);
                return Err(ConfigError::Unpaired { given, missing });
            }
            _ => {}
        }
    }
    let first_secure = |urls: &[Url]| urls.iter().find(|url| url.scheme().is_secure()).cloned();
    // etcd has exactly the same error messages.
    let missing = if !clients.is_served() {
        let urls = [&*config.listen_client_urls, &*config.listen_client_http_urls].concat();
        let url = first_secure(&urls).map(|url| {
            format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} \
                 with HTTPS scheme"
            )
        });
        url.or_else(|| {
            first_secure(&config.listen_metrics_urls).map(|_| {
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure \
                 url"
                .to_owned()
            })
        })
    } else {
        None
    };
    let missing = missing.or_else(|| {
        let url = first_secure(&config.listen_peer_urls).filter(|_| !peers.is_served())?;
        Some(format!(
            "cannot listen on TLS for {}: KeyFile and CertFile are not presented \
             (--peer-cert-file, --peer-key-file)",
            url.listen_address()
        ))
    });
    missing.map_or(Ok(()), |text| Err(ConfigError::NoCertificate(text)))
}
