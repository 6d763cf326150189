//! Parses the addresses that a member listens on or advertises. As in etcd's flags, the notation is
//! `http://host:port` or `unix://path`. No path may follow the port.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use thiserror::Error;

use super::values::{clean, items};

/// The protocol of connections to an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// TCP.
    #[default]
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix socket.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

impl Scheme {
    /// Whether connections use TLS.
    #[must_use]
    pub fn is_secure(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }

    fn is_socket(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }
}

/// An address of a member: `http://host:port`, `https://host:port`, `unix://path` or
/// `unixs://path`.
///
/// Addresses are ordered by host, then by port and scheme, so that every member sorts a list of
/// addresses in the same way.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// The path of a Unix socket, or the host of a TCP address.
    host: String,
    /// The port of a TCP address. Zero for a Unix socket.
    port: u16,
    scheme: Scheme,
}

/// Why a text is not an address that this server supports.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum UrlError {
    /// The scheme requires TLS. This error is no longer returned, because all addresses can use
    /// TLS.
    #[error("{0:?} asks for TLS, which conclave does not serve yet: use http")]
    Tls(String),
    /// The address is a Unix socket, which has no IP address.
    #[error("{0:?} is a unix socket and has no IP address")]
    Unix(String),
    /// Neither conclave nor etcd supports the scheme.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// Host or port is missing or malformed.
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    /// The address has text after the port.
    #[error("URL must not contain a path: {0}")]
    Path(String),
    /// The list contains no addresses.
    #[error("no valid URLs given")]
    Empty,
    /// A listen address contains a domain name, but must contain an IP address or `localhost`.
    #[error("expected IP in URL for binding ({0})")]
    NotAnIp(String),
}

impl Url {
    /// Creates an address without TLS from its parts. If the host is an IPv6 address, pass it
    /// without brackets.
    #[must_use]
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port, scheme: Scheme::Http }
    }

    /// The same address with TLS.
    #[must_use]
    pub fn secured(self) -> Self {
        let scheme = if self.scheme.is_socket() { Scheme::Unixs } else { Scheme::Https };
        Self { scheme, ..self }
    }

    /// Parses one address. `http://host:port` and `https://host:port` can end with a slash.
    ///
    /// # Errors
    /// The text is not a valid address.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = clean(text);
        let unknown = || UrlError::Scheme(text.to_owned());
        let (scheme, rest) = text.split_once(':').ok_or_else(unknown)?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(unknown()),
        };
        if scheme.is_socket() {
            let path = rest.strip_prefix("//").unwrap_or(rest);
            if path.is_empty() {
                return Err(UrlError::HostPort(text.to_owned()));
            }
            return Ok(Self { host: path.to_owned(), port: 0, scheme });
        }
        let rest = rest.strip_prefix("//").ok_or_else(unknown)?;
        let (authority, path) = match rest.find(['/', '?', '#']) {
            Some(at) => rest.split_at(at),
            None => (rest, ""),
        };
        if !matches!(path, "" | "/") {
            return Err(UrlError::Path(text.to_owned()));
        }
        let malformed = || UrlError::HostPort(text.to_owned());
        // Drop the user name, because it is not part of the address.
        let address = authority.rsplit_once('@').map_or(authority, |(_, address)| address);
        let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']').ok_or_else(malformed)?,
            None if host.contains([':', ' ']) => return Err(malformed()),
            None => host,
        };
        let host = unescaped(host).ok_or_else(malformed)?;
        if !port.bytes().all(|digit| digit.is_ascii_digit()) {
            return Err(malformed());
        }
        let port = port.parse().map_err(|_| malformed())?;
        if host.is_empty() {
            return Err(malformed());
        }
        Ok(Self { host, port, scheme })
    }

    /// Parses a comma-separated list. The result is sorted and has no duplicates.
    ///
    /// # Errors
    /// The list is empty, or an address cannot be parsed. The error names the first invalid
    /// address.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, UrlError> {
        let mut urls = items(text).map(Self::parse).collect::<Result<Vec<_>, _>>()?;
        if urls.is_empty() {
            return Err(UrlError::Empty);
        }
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// The host name or the IP address without brackets. For a Unix socket, the path.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The protocol of connections to this address.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The path of the Unix socket, if this address is a Unix socket.
    #[must_use]
    pub fn socket(&self) -> Option<&Path> {
        self.scheme.is_socket().then(|| Path::new(&self.host))
    }

    /// Whether both addresses have the same host and port, or are the same Unix socket. TLS makes
    /// no difference.
    #[must_use]
    pub fn is_same_place(&self, other: &Self) -> bool {
        (&self.host, self.port, self.scheme.is_socket())
            == (&other.host, other.port, other.scheme.is_socket())
    }

    /// The TCP port. Zero for a Unix socket.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The socket address to listen on. `localhost` means 127.0.0.1, as in Go.
    ///
    /// # Errors
    /// The host is a domain name, or the address is a Unix socket. This function refuses domain
    /// names, because they can later resolve to another machine.
    pub fn bind_address(&self) -> Result<SocketAddr, UrlError> {
        if self.scheme.is_socket() {
            return Err(UrlError::Unix(self.to_string()));
        }
        if self.host == "localhost" {
            return Ok(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), self.port));
        }
        let ip: IpAddr = self.host.parse().map_err(|_| UrlError::NotAnIp(self.to_string()))?;
        Ok(SocketAddr::new(ip, self.port))
    }

    /// The address to which other members connect. For TCP without TLS, the result omits `http://`.
    pub fn peer_address(&self) -> String {
        match self.scheme {
            Scheme::Http => self.authority(),
            Scheme::Https => format!("https://{}", self.authority()),
            Scheme::Unix | Scheme::Unixs => self.to_string(),
        }
    }

    /// The address on which a member listens for other members: `host:port` or `unix://path`. The
    /// address is the same with and without TLS.
    pub fn listen_address(&self) -> String {
        if self.scheme.is_socket() { format!("unix://{}", self.host) } else { self.authority() }
    }

    /// The text `host:port`, with brackets around an IPv6 host.
    #[must_use]
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = self.scheme.name();
        if self.scheme.is_socket() {
            return write!(f, "{scheme}://{}", self.host);
        }
        // Escape the `%` that precedes the zone of an IPv6 address, as a URL requires.
        write!(f, "{scheme}://{}", self.authority().replace('%', "%25"))
    }
}

/// Decodes percent escapes in a host: `%C3%BC` becomes `ü`, and `%25` becomes `%`.
fn unescaped(host: &str) -> Option<String> {
    let mut parts = host.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let digits =
            part.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).ok()
}

/// The members of a new cluster: each name with its sorted peer addresses.
pub type Members = BTreeMap<String, Vec<Url>>;

/// Why a text is not a list of members.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembersError {
    /// An item does not have the form `name=url`.
    #[error("{0:?} is not of the form name=http://host:port")]
    NotNamed(String),
    /// An address cannot be parsed.
    #[error(transparent)]
    Url(#[from] UrlError),
}

/// Parses `name=url,name=url`. If a member has several addresses, the text contains one item for
/// each address.
///
/// # Errors
/// An item has no name, or its address cannot be parsed.
pub fn parse_members(text: &str) -> Result<Members, MembersError> {
    let mut members = Members::new();
    for part in items(text) {
        let (name, url) =
            part.split_once('=').ok_or_else(|| MembersError::NotNamed(part.to_owned()))?;
        let name = clean(name);
        if name.is_empty() {
            return Err(MembersError::NotNamed(part.to_owned()));
        }
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

/// Formats addresses as a comma-separated list for messages and logs.
#[must_use]
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_are_parsed() {
        for (text, shown) in [
            ("http://localhost:2379", "http://localhost:2379"),
            ("http://10.0.0.1:1/", "http://10.0.0.1:1"),
            ("http://[::1]:2379", "http://[::1]:2379"),
            (" http://a.example:80 ", "http://a.example:80"),
            ("HTTP://DB-1.Example:80", "http://DB-1.Example:80"),
            ("http://user:p%40ss@a:1", "http://a:1"),
            ("http://m%C3%BCller:1", "http://müller:1"),
            ("http://müller:1", "http://müller:1"),
            ("http://[fe80::1%25eth0]:1", "http://[fe80::1%25eth0]:1"),
            ("https://a:1/", "https://a:1"),
        ] {
            assert_eq!(Url::parse(text).map(|url| url.to_string()), Ok(shown.to_owned()));
        }
    }

    #[test]
    fn the_address_of_a_unix_socket_is_a_path() {
        for (text, shown) in [
            ("unix:///run/conclave.sock", "unix:///run/conclave.sock"),
            ("unixs://relative:1", "unixs://relative:1"),
            ("unix:/run/a", "unix:///run/a"),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!(url.to_string(), shown);
            assert_eq!(url.socket().and_then(Path::to_str), shown.split_once("://").map(|at| at.1));
            assert_eq!(url.peer_address(), shown);
            assert_eq!(url.listen_address(), shown.replace("unixs", "unix"));
            assert!(url.bind_address().is_err());
        }
        assert!(Url::parse("unix://").is_err());
    }

    #[test]
    fn each_malformed_address_has_its_error() {
        let errors = [
            "localhost:2379",
            "ftp://a:1",
            "http:a:1",
            "http://a",
            "http://:2379",
            "http://a:b",
            "http://a:+1",
            "http://a:70000",
            "http://a:1/v3",
            "http://::1:2379",
            "http://a%zz:1",
        ]
        .map(|text| Url::parse(text).expect_err(text).to_string())
        .join("\n");
        expect_test::expect![[r#"
            URL scheme must be http, https, unix, or unixs: localhost:2379
            URL scheme must be http, https, unix, or unixs: ftp://a:1
            URL scheme must be http, https, unix, or unixs: http:a:1
            URL address does not have the form "host:port": http://a
            URL address does not have the form "host:port": http://:2379
            URL address does not have the form "host:port": http://a:b
            URL address does not have the form "host:port": http://a:+1
            URL address does not have the form "host:port": http://a:70000
            URL must not contain a path: http://a:1/v3
            URL address does not have the form "host:port": http://::1:2379
            URL address does not have the form "host:port": http://a%zz:1"#]]
        .assert_eq(&errors);
    }

    #[test]
    fn only_an_ip_or_localhost_can_be_bound() {
        assert_eq!(
            Url::parse("http://localhost:1").unwrap().bind_address(),
            Ok(SocketAddr::from(([127, 0, 0, 1], 1)))
        );
        assert!(Url::parse("http://example.com:1").unwrap().bind_address().is_err());
    }

    #[test]
    fn urls_are_grouped_by_member_name() {
        let members = parse_members("b=http://h:2,a=http://h:3,a=http://h:1").unwrap();
        assert_eq!(members.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(join(&members["a"]), "http://h:1,http://h:3");
        assert!(parse_members("http://h:1").is_err());
    }
}
