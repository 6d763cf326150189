//! The allowed protocol versions and cipher suites. They have the same names as in Go.

use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::crypto::{CryptoProvider, ring};
use rustls::version::{TLS12, TLS13};

use crate::TlsError;

/// The cipher suites that the settings can select. All of them belong to TLS 1.2. The suites of TLS
/// 1.3 are always allowed.
const SUITES: [(&str, rustls::CipherSuite); 6] = {
    use rustls::CipherSuite as Suite;
    [
        ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", Suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", Suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", Suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", Suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        (
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
            Suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        (
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
            Suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
    ]
};

/// The suites of TLS 1.3. The settings can contain these names, but the names have no effect,
/// because these suites are always allowed.
const SUITES_OF_TLS13: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that Go supports, but that this crate leaves out because they are too weak.
const WEAK: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The protocol versions and cipher suites that connections can use. The default allows TLS 1.2 and
/// 1.3 with all supported suites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    tls12: bool,
    tls13: bool,
    /// The allowed suites of TLS 1.2, or `None` for all.
    suites: Option<Vec<rustls::CipherSuite>>,
}

impl Default for Protocol {
    fn default() -> Self {
        Self { tls12: true, tls13: true, suites: None }
    }
}

impl Protocol {
    /// Parses names of cipher suites and versions. An empty list or an empty name selects the
    /// default. Weak suites are left out.
    ///
    /// # Errors
    /// Fails if a name is unknown, if the settings contradict each other, or if all suites are
    /// weak.
    pub fn parse(suites: &[&str], min: &str, max: &str) -> Result<Self, TlsError> {
        let (oldest, newest) = (version(min)?.unwrap_or(2), version(max)?.unwrap_or(3));
        if oldest > newest {
            return Err(TlsError::Versions { min: min.to_owned(), max: max.to_owned() });
        }
        if oldest == 3 && !suites.is_empty() {
            return Err(TlsError::SuitesOfTls13);
        }
        let mut chosen = Vec::new();
        for name in suites {
            // Two suites also have an older name without the suffix `_SHA256`.
            let whole = if name.ends_with("_POLY1305") {
                format!("{name}_SHA256")
            } else {
                (*name).to_owned()
            };
            match SUITES.iter().find(|(known, _)| *known == whole) {
                Some((_, suite)) => chosen.push(*suite),
                None if WEAK.contains(name) || SUITES_OF_TLS13.contains(name) => {}
                None => return Err(TlsError::CipherSuite((*name).to_owned())),
            }
        }
        let needs_suite = newest == 2 || suites.iter().any(|name| WEAK.contains(name));
        if chosen.is_empty() && !suites.is_empty() && needs_suite {
            return Err(TlsError::WeakCipherSuites(suites.join(",")));
        }
        let suites = (!suites.is_empty()).then_some(chosen);
        Ok(Self { tls12: oldest == 2, tls13: newest == 3, suites })
    }

    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let has_suites = self.suites.as_ref().is_none_or(|suites| !suites.is_empty());
        let allowed = [(self.tls13, &TLS13), (self.tls12 && has_suites, &TLS12)];
        allowed
            .into_iter()
            .filter_map(|(is_allowed, version)| is_allowed.then_some(version))
            .collect()
    }

    /// The cryptographic functions for the TLS library, with only the allowed cipher suites.
    #[allow(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but its alternative needs minutes to \
                  compile"
    )]
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = ring::default_provider();
        // Leave out the curve P-384. A `rustls` server would prefer it, even if the client has
        // already sent a key for X25519. The handshake would then need another round trip, and its
        // CPU cost would be several times higher.
        provider.kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
        if let Some(suites) = &self.suites {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || suites.contains(&suite.suite()));
        }
        Arc::new(provider)
    }
}

/// The minor number of a TLS version, for example 3 for "TLS1.3". `None` for an empty name.
fn version(name: &str) -> Result<Option<u8>, TlsError> {
    match name {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(2)),
        "TLS1.3" => Ok(Some(3)),
        _ => Err(TlsError::Version(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_versions_and_suites() {
        assert_eq!(Protocol::parse(&[], "", "").unwrap(), Protocol::default());
        assert_eq!(Protocol::parse(&[], "TLS1.2", "TLS1.3").unwrap(), Protocol::default());
        let only_13 = Protocol::parse(&[], "TLS1.3", "").unwrap();
        assert_eq!(only_13.versions(), [&TLS13]);
        let weak_too = ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_RSA_WITH_AES_128_CBC_SHA"];
        let chosen = Protocol::parse(&weak_too, "TLS1.2", "TLS1.2").unwrap();
        assert_eq!(chosen.versions(), [&TLS12]);
        let suites = &chosen.provider().cipher_suites;
        assert_eq!(suites.iter().filter(|suite| suite.tls13().is_none()).count(), 1);
    }

    #[test]
    fn each_contradiction_has_its_error() {
        let refused =
            |suites: &[&str], min, max| Protocol::parse(suites, min, max).unwrap_err().to_string();
        let suite = SUITES[0].0;
        expect_test::expect![[r#"
            unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)
            min version (TLS1.3) is greater than max version (TLS1.2)
            cipher suites cannot be configured when only TLS1.3 is enabled
            unexpected TLS cipher suite "nonsense"
            none of the given cipher suites is supported: TLS_RSA_WITH_RC4_128_SHA
            none of the given cipher suites is supported: TLS_AES_128_GCM_SHA256"#]]
        .assert_eq(
            &[
                refused(&[], "TLS1.1", ""),
                refused(&[], "TLS1.3", "TLS1.2"),
                refused(&[suite], "TLS1.3", ""),
                refused(&["nonsense"], "", ""),
                refused(&[WEAK[0]], "", ""),
                refused(&[SUITES_OF_TLS13[0]], "", "TLS1.2"),
            ]
            .join("\n"),
        );
    }
}
