//! Checks that a member connects from an address that is listed in its certificate, as etcd does.
//!
//! The check makes a stolen certificate useless on another machine.
//! `--peer-skip-client-san-verification` turns it off, for networks that translate addresses.
//!
//! A DNS lookup can take longer than the time limit of a handshake. In this case, the connection
//! fails, but the lookup continues, and the next connection uses its result. A successful result is
//! cached until the process ends, so members can reconnect even while DNS is down.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use conclave_platform::{net::resolve, task::spawn};
use conclave_tls::Certificate;
use parking_lot::Mutex;

use crate::dns;

/// Maximum number of successful lookups to remember. A cluster has far fewer members.
const KNOWN_MAX: usize = 256;

/// The IP address of a peer whose certificate this member has accepted, and the host names in that
/// certificate.
type Known = (IpAddr, Vec<String>);

/// The cache of successful lookups. Each entry has a member's IP address, and the host names from
/// its certificate.
#[derive(Clone, Debug, Default)]
pub(super) struct Origins(Arc<Mutex<BTreeSet<Known>>>);

impl Origins {
    /// Checks that the peer's address is listed in the peer's certificate.
    ///
    /// # Errors
    /// Fails if the certificate lists only other addresses. The text of the error is the same as in
    /// Go's standard library.
    pub(super) async fn check(
        &self,
        certificate: &Certificate,
        from: IpAddr,
    ) -> Result<(), String> {
        let Ok((hosts, addresses)) = certificate.hosts() else {
            return Err("the names in the certificate cannot be read".to_owned());
        };
        if addresses.contains(&from) || (hosts.is_empty() && addresses.is_empty()) {
            return Ok(());
        }
        if hosts.is_empty() {
            let valid: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
            return Err(format!("x509: certificate is valid for {}, not {from}", valid.join(", ")));
        }
        let place = (from, hosts);
        if self.0.lock().contains(&place) {
            return Ok(());
        }
        let (this, hosts) = (self.clone(), place.1.clone());
        let looked_up = spawn(async move {
            let leads_here = resolve_to(&place.1, from).await;
            let mut known = this.0.lock();
            if leads_here && known.len() < KNOWN_MAX {
                known.insert(place);
            }
            leads_here
        });
        if looked_up.await.unwrap_or_default() {
            return Ok(());
        }
        Err(format!("tls: {:?} does not match any of DNSNames {hosts:?}", from.to_string()))
    }
}

/// Whether one of these host names belongs to the address `from`.
async fn resolve_to(hosts: &[String], from: IpAddr) -> bool {
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let found = resolve(host).await;
        if found.is_ok_and(|found| found.iter().any(|ip| ip.to_canonical() == from)) {
            return true;
        }
    }
    // A wildcard name cannot be resolved. So do a reverse lookup of the address, and match the
    // resulting names against the wildcard.
    let names = dns::names_of(from).await;
    names.iter().any(|name| hosts.iter().any(|host| matches(host, name)))
}

/// Whether `host`, a host name from a certificate, matches `name`. `host` can be a wildcard.
fn matches(host: &str, name: &str) -> bool {
    match host.strip_prefix('*') {
        Some(domain) => name.len() > domain.len() && name.ends_with(domain),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use conclave_tls::{Subject, self_signed};

    use super::*;

    async fn checked(hosts: &[&str], from: &str) -> Result<(), String> {
        let made = self_signed(&Subject::new("", hosts.iter().copied())).unwrap();
        Origins::default().check(&made.parse().unwrap(), from.parse().unwrap()).await
    }

    #[tokio::test]
    async fn a_member_must_come_from_an_address_of_its_certificate() {
        assert_eq!(checked(&["127.0.0.1", "::1"], "::1").await, Ok(()));
        assert_eq!(checked(&["localhost"], "127.0.0.1").await, Ok(()));
        assert_eq!(checked(&[], "10.0.0.9").await, Ok(()));
        let elsewhere = checked(&["127.0.0.1"], "10.0.0.9").await.unwrap_err();
        assert_eq!(elsewhere, "x509: certificate is valid for 127.0.0.1, not 10.0.0.9");
    }

    #[tokio::test]
    async fn a_certificate_with_unreadable_names_is_refused() {
        let mut bytes = self_signed(&Subject::new("", ["127.0.0.1"])).unwrap().der().unwrap();
        let name = [0x87, 4, 127, 0, 0, 1];
        let at = bytes.windows(name.len()).position(|window| window == name).unwrap();
        bytes[at + 1] = 3;
        let certificate = Certificate::parse(&bytes).unwrap();
        for from in ["127.0.0.1", "10.0.0.9"] {
            let checked = Origins::default().check(&certificate, from.parse().unwrap()).await;
            assert_eq!(checked.unwrap_err(), "the names in the certificate cannot be read");
        }
    }

    #[tokio::test]
    async fn a_confirmed_address_is_not_looked_up_again() {
        let made = self_signed(&Subject::new("", ["gone.invalid"])).unwrap().parse().unwrap();
        let (origins, from) = (Origins::default(), "10.0.0.9".parse().unwrap());
        origins.0.lock().insert((from, vec!["gone.invalid".to_owned()]));
        assert_eq!(origins.check(&made, from).await, Ok(()));
    }

    #[test]
    fn a_wildcard_matches_names_below_its_domain() {
        assert!(matches("*.example.com", "db1.example.com"));
        assert!(!matches("*.example.com", ".example.com"));
        assert!(!matches("*.example.com", "db1.example.org"));
        assert!(matches("db1.example.com", "db1.example.com"));
    }
}
