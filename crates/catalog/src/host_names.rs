//! Finds the name of a store in the host name that a client uses.

use core::net::IpAddr;

use crate::Reader;

/// Returns `NAME` if `host` has the form `NAME.DOMAIN`, where `DOMAIN` is the domain of the stores.
#[must_use]
pub fn store_below<'a>(domain: &str, host: &'a str) -> Option<&'a str> {
    let host = host.strip_suffix('.').unwrap_or(host);
    let (name, end) = host.split_at_checked(host.len().checked_sub(domain.len())?)?;
    name.strip_suffix('.').filter(|_| end.eq_ignore_ascii_case(domain))
}

impl Reader {
    /// The first label of a host name, if a store has this name, even a deleted one. A client of
    /// `shop.other.example` probably means the store `shop`, and must not reach `default`.
    #[must_use]
    pub fn store_resembling<'a>(&self, host: &'a str) -> Option<&'a str> {
        if host == "localhost" || host.parse::<IpAddr>().is_ok() {
            return None;
        }
        host.split('.').next().filter(|label| self.knows_name(label))
    }
}

#[cfg(test)]
mod tests {
    use super::store_below;

    #[test]
    fn a_store_is_named_by_the_part_of_the_host_before_the_domain() {
        let named = |host| store_below("stores.example", host);
        assert_eq!(named("t1.stores.example"), Some("t1"));
        assert_eq!(named("T1.Stores.EXAMPLE."), Some("T1"));
        assert_eq!(named("a.t1.stores.example"), Some("a.t1"));
        for host in ["stores.example", "t1stores.example", "t1.other.example", "example", "", "ü.x"]
        {
            assert_eq!(named(host), None, "{host}");
        }
    }
}
