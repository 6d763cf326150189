//! Compares lists of addresses.
//!
//! One address can have several spellings: a short host name such as `db1`, the full host name, or
//! the IP address. An IPv6 address also has several notations. As in etcd, two addresses are the
//! same if their names resolve to the same machine. The node resolves names only if it cannot
//! decide by comparing the texts.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::url::Url;

/// Maximum duration of one DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two lookups of a name that does not resolve yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Finds the IP addresses of a host name.
pub trait Resolver: Sync {
    /// Looks up the host name once, without retries.
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>>;
}

/// The resolver of the operating system.
#[derive(Clone, Copy, Debug)]
pub struct System;

impl Resolver for System {
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(
            async move { timeout(LOOKUP_TIMEOUT, conclave_platform::net::resolve(host)).await? },
        )
    }
}

/// The host of an address, in one normalized spelling.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    Ip(IpAddr),
    Name(String),
    /// The path of a Unix socket.
    Socket(String),
}

impl Host {
    fn of(url: &Url) -> Self {
        if url.socket().is_some() {
            return Self::Socket(url.host().to_owned());
        }
        let name = url.host().trim_end_matches('.').to_ascii_lowercase();
        name.parse().map_or(Self::Name(name), |ip: IpAddr| Self::Ip(ip.to_canonical()))
    }
}

/// The normalized spelling of an address. Every member gets the same spelling, because the result
/// does not depend on DNS.
pub fn normalize(url: &Url) -> String {
    let host = match Host::of(url) {
        Host::Ip(ip) => ip.to_string(),
        Host::Name(name) => name,
        Host::Socket(_) => return url.to_string(),
    };
    let spelled = Url::new(host, url.port());
    let spelled = if url.scheme().is_secure() { spelled.secured() } else { spelled };
    spelled.to_string()
}

/// The IP addresses of the host names that were looked up so far.
#[derive(Clone, Debug)]
pub struct ResolvedHosts(BTreeMap<String, Vec<IpAddr>>);

impl Default for ResolvedHosts {
    /// Contains only `localhost`.
    fn default() -> Self {
        let loopback = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        Self([("localhost".to_owned(), loopback)].into())
    }
}

impl ResolvedHosts {
    /// Whether both lists contain the same addresses. A host name that is not resolved yet is equal
    /// only to the same name.
    pub fn are_same(&self, left: &[Url], right: &[Url]) -> bool {
        let in_list = |url: &Url, list: &[Url]| list.iter().any(|other| self.is_same(url, other));
        left.iter().all(|url| in_list(url, right)) && right.iter().all(|url| in_list(url, left))
    }

    fn is_same(&self, left: &Url, right: &Url) -> bool {
        let (one, other) = (Host::of(left), Host::of(right));
        let meet = || {
            let (one, other) = (self.of(&one), self.of(&other));
            one.iter().any(|ip| other.contains(ip))
        };
        let (left, right) = ((left.scheme(), left.port()), (right.scheme(), right.port()));
        left == right && (one == other || meet())
    }

    fn of(&self, host: &Host) -> Vec<IpAddr> {
        match host {
            Host::Ip(ip) => vec![*ip],
            Host::Name(name) => self.0.get(name).cloned().unwrap_or_default(),
            Host::Socket(_) => Vec::new(),
        }
    }

    /// The host names that were not looked up yet or did not resolve.
    pub fn unknown<'a>(&self, urls: impl IntoIterator<Item = &'a Url>) -> Vec<String> {
        let name = |url| match Host::of(url) {
            Host::Name(name) if !self.0.contains_key(&name) => Some(name),
            _ => None,
        };
        let mut names: Vec<String> = urls.into_iter().filter_map(name).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Resolves host names.
    ///
    /// # Errors
    /// Returns the last name that did not resolve, and the reason. The addresses of the names that
    /// did resolve are still stored.
    pub async fn look_up(
        &mut self,
        resolver: &dyn Resolver,
        names: Vec<String>,
    ) -> Result<(), (String, io::Error)> {
        let answers = join_all(names.iter().map(|name| resolver.resolve(name))).await;
        let mut outcome = Ok(());
        for (name, answer) in names.into_iter().zip(answers) {
            match answer {
                Ok(found) => {
                    self.0.insert(name, found.iter().map(IpAddr::to_canonical).collect());
                }
                Err(error) => outcome = Err((name, error)),
            }
        }
        outcome
    }
}

/// Whether two lists of addresses are certain to differ, no matter how their host names resolve.
pub(crate) fn certainly_differ(left: &[Url], right: &[Url]) -> bool {
    let hosts = ResolvedHosts::default();
    if hosts.are_same(left, right) {
        return false;
    }
    let may_meet = |url: &Url, list: &[Url]| {
        list.iter().any(|other| {
            let open = !hosts.unknown([url, other]).is_empty();
            let is_alike = (url.scheme(), url.port()) == (other.scheme(), other.port());
            is_alike && (open || hosts.is_same(url, other))
        })
    };
    !(left.iter().all(|url| may_meet(url, right)) && right.iter().all(|url| may_meet(url, left)))
}

/// Whether two lists contain the same addresses after all host names are resolved. If a name does
/// not resolve, this function retries it until `limit` has passed.
///
/// # Errors
/// Returns the name that did not resolve, and the reason.
pub async fn resolve_to_same(
    resolver: &dyn Resolver,
    left: &[Url],
    right: &[Url],
    limit: Duration,
) -> Result<bool, (String, io::Error)> {
    let (mut hosts, until) = (ResolvedHosts::default(), Instant::now() + limit);
    loop {
        let names = hosts.unknown(left.iter().chain(right));
        if hosts.are_same(left, right) {
            return Ok(true);
        }
        if names.is_empty() || certainly_differ(left, right) {
            return Ok(false);
        }
        let Err(why) = hosts.look_up(resolver, names).await else { continue };
        if hosts.are_same(left, right) {
            return Ok(true);
        }
        if Instant::now() + RETRY_INTERVAL >= until {
            return Err(why);
        }
        tracing::warn!(
            host = why.0,
            error = %why.1,
            "a host name does not resolve yet; the node tries again"
        );
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// A resolver with fixed answers. Each name maps to `(n, addresses)`: the first `n` lookups
    /// fail, and later lookups return `addresses`.
    #[derive(Debug, Default)]
    struct Table(Mutex<BTreeMap<String, (u32, Vec<IpAddr>)>>);

    impl Table {
        fn of(names: &[(&str, u32, &str)]) -> Self {
            let entry = |(name, from, ip): &(&str, u32, &str)| {
                (name.to_string(), (*from, vec![ip.parse().unwrap()]))
            };
            Self(Mutex::new(names.iter().map(entry).collect()))
        }
    }

    impl Resolver for Table {
        fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
            let mut names = self.0.lock();
            let found = match names.get_mut(host) {
                Some((0, found)) => Ok(found.clone()),
                Some((left, _)) => {
                    *left -= 1;
                    Err(io::Error::other("not yet"))
                }
                None => Err(io::Error::other("no such name")),
            };
            Box::pin(std::future::ready(found))
        }
    }

    fn urls(list: &str) -> Vec<Url> {
        Url::parse_list(list).unwrap()
    }

    #[test]
    fn spellings_of_one_address_are_the_same_without_a_resolver() {
        for (left, right) in [
            ("http://DB1:1/", "http://db1.:1"),
            ("http://[::1]:1", "http://[0:0:0:0:0:0:0:1]:1"),
            ("http://[::ffff:10.0.0.1]:1", "http://10.0.0.1:1"),
            ("http://localhost:1", "http://127.0.0.1:1"),
            ("http://localhost:1", "http://[::1]:1"),
            ("http://a:1,http://b:2", "http://b:2,http://A:1"),
            ("unix://A:1", "unix:A:1"),
        ] {
            assert!(ResolvedHosts::default().are_same(&urls(left), &urls(right)), "{left} {right}");
            assert!(!certainly_differ(&urls(left), &urls(right)));
        }
        assert_eq!(normalize(&urls("http://DB1:7")[0]), "http://db1:7");
        assert_eq!(normalize(&urls("http://[0::1]:7")[0]), "http://[::1]:7");
        assert_eq!(normalize(&urls("unixs:/Run/a")[0]), "unixs:///Run/a");
    }

    #[test]
    fn addresses_with_different_ports_or_ips_differ_without_a_resolver() {
        for (left, right) in [
            ("http://a:1", "http://b:2"),
            ("http://10.0.0.1:1", "http://10.0.0.2:1"),
            ("http://localhost:1", "http://10.0.0.2:1"),
            ("http://a:1", "https://a:1"),
            ("http://a:1,http://b:2", "http://a:1"),
            ("unix://a", "unix://A"),
            ("unix://a", "unixs://a"),
            ("unix://a:1", "http://a:1"),
        ] {
            assert!(certainly_differ(&urls(left), &urls(right)), "{left} {right}");
        }
        assert!(!certainly_differ(&urls("http://a:1"), &urls("http://10.0.0.1:1")));
    }

    #[tokio::test(start_paused = true)]
    async fn host_names_are_the_same_if_they_resolve_to_one_machine_and_lookups_are_retried() {
        let names =
            [("db1", 0, "10.0.0.1"), ("db1.example", 3, "10.0.0.1"), ("db2", 0, "10.0.0.2")];
        let agreed = async |left: &str, right: &str| {
            let table = Table::of(&names);
            let agreed =
                resolve_to_same(&table, &urls(left), &urls(right), Duration::from_secs(10)).await;
            agreed.map_err(|(name, _)| name)
        };
        assert_eq!(agreed("http://db1:1", "http://10.0.0.1:1").await, Ok(true));
        assert_eq!(agreed("http://db1:1", "http://db1.example:1").await, Ok(true));
        assert_eq!(agreed("http://db1:1", "http://db2:1").await, Ok(false));
        assert_eq!(
            agreed("http://db1:1,http://db2:1", "http://10.0.0.2:1,http://10.0.0.1:1").await,
            Ok(true)
        );
        assert_eq!(agreed("http://db1:1", "http://never:1").await, Err("never".to_owned()));
        assert_eq!(
            agreed("http://never:1", "http://NEVER:1").await,
            Ok(true),
            "equal names need no resolver"
        );
    }
}
