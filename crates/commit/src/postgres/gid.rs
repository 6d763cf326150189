//! The name under which PostgreSQL keeps a prepared transaction.
//!
//! The format is `conclave:<domain>:<participant>:<epoch>:<sequence>`. A name must be unique in a
//! whole PostgreSQL server, not only in a database. So the name contains the participant's id,
//! which distinguishes two databases on one server. The domain distinguishes the transactions of
//! different decision logs.

use conclave_twopc::{Epoch, ParticipantId, TxnId};

use super::PostgresError;

/// Maximum length of the domain in bytes. The domain identifies the decision log in the name of a
/// prepared transaction. PostgreSQL limits the whole name to 199 bytes.
const DOMAIN_BYTES_MAX: usize = 64;

/// The prefix with which one participant starts the name of each prepared transaction.
#[derive(Clone, Debug)]
pub(super) struct Naming(String);

impl Naming {
    /// # Errors
    /// [`PostgresError::Domain`] if the domain is empty, is too long, or contains a forbidden
    /// character. The domain becomes part of SQL statements, so only characters that need no
    /// quoting are allowed.
    pub(super) fn new(domain: &str, participant: ParticipantId) -> Result<Self, PostgresError> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if domain.is_empty() || domain.len() > DOMAIN_BYTES_MAX || !domain.bytes().all(is_plain) {
            return Err(PostgresError::Domain(domain.to_owned()));
        }
        Ok(Self(format!("conclave:{domain}:{}:", participant.0)))
    }

    pub(super) fn prefix(&self) -> &str {
        &self.0
    }

    pub(super) fn gid(&self, txn: TxnId) -> String {
        format!("{}{}:{}", self.0, txn.epoch.0, txn.sequence)
    }

    pub(super) fn txn(&self, gid: &str) -> Option<TxnId> {
        let (epoch, sequence) = gid.strip_prefix(&self.0)?.split_once(':')?;
        Some(TxnId { epoch: Epoch(epoch.parse().ok()?), sequence: sequence.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_decode_as_encoded() {
        let naming = Naming::new("bank.eu-1", ParticipantId(u64::MAX)).unwrap();
        let txn = TxnId { epoch: Epoch(u64::MAX), sequence: u64::MAX };
        assert!(naming.gid(txn).len() < 200);
        assert_eq!(naming.txn(&naming.gid(txn)), Some(txn));
        let neighbour = Naming::new("bank.eu-1", ParticipantId(1)).unwrap();
        assert_eq!(neighbour.txn(&naming.gid(txn)), None);
        assert_eq!(naming.txn("another program's"), None);
    }

    #[test]
    fn domains_that_need_quotes_are_refused() {
        for domain in ["", "a'b", "a b", "a:b", "ä", &"x".repeat(65)] {
            assert!(
                matches!(Naming::new(domain, ParticipantId(1)), Err(PostgresError::Domain(_))),
                "{domain}"
            );
        }
    }
}
