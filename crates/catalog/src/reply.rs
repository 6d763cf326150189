//! The encoding of replies. A reply never leaves the process, so its encoding can change.

use bytes::Bytes;
use prost::Message as _;

use crate::{AmendError, Changed, NameError, Refusal, Store};

pub(crate) const TOO_MANY_STORES: Refusal = Refusal::TooMany("stores");
pub(crate) const TOO_MANY_NODES: Refusal = Refusal::TooMany("nodes");
pub(crate) const TOO_MANY_REPLICAS: Refusal = Refusal::TooMany("replicas of one store");

/// All refusals of commands.
const REFUSALS: [Refusal; 15] = [
    Refusal::Invalid,
    Refusal::Exists,
    Refusal::NotFound,
    Refusal::Outdated,
    Refusal::Name(NameError::Empty),
    Refusal::Name(NameError::TooLong),
    Refusal::Name(NameError::Characters),
    Refusal::Name(NameError::Reserved),
    Refusal::Name(NameError::Domain),
    TOO_MANY_STORES,
    TOO_MANY_NODES,
    TOO_MANY_REPLICAS,
    Refusal::DomainInUse,
    Refusal::ClientNames,
    Refusal::ReplicaCount,
];

/// All errors. A reply encodes an error as its position in this list, counted from 1.
fn errors(owner: &str) -> impl Iterator<Item = AmendError> + use<> {
    REFUSALS.into_iter().map(AmendError::Refused).chain([
        AmendError::Weight,
        AmendError::Retention,
        AmendError::Authorities,
        AmendError::NoAuthority,
        AmendError::Taken(owner.to_owned()),
        AmendError::Buried(owner.to_owned()),
        AmendError::Home(owner.to_owned()),
        AmendError::NoTombstone,
        AmendError::Tombstones,
        AmendError::Pool,
    ])
}

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    /// The number of the refusal. 0 if the catalog accepted the command.
    #[prost(uint32, tag = "1")]
    refusal: u32,
    #[prost(message, optional, tag = "2")]
    store: Option<Store>,
    /// The store that the error names.
    #[prost(string, tag = "3")]
    owner: String,
}

pub(crate) fn encode(outcome: Result<Changed, AmendError>) -> Bytes {
    let record = match outcome {
        Ok(store) => Record { refusal: 0, store, owner: String::new() },
        Err(refusal) => {
            let owner = match &refusal {
                AmendError::Taken(owner) | AmendError::Buried(owner) | AmendError::Home(owner) => {
                    owner.clone()
                }
                _ => String::new(),
            };
            let at = errors(&owner).position(|known| known == refusal).unwrap_or(0);
            Record { refusal: at as u32 + 1, store: None, owner }
        }
    };
    record.encode_to_vec().into()
}

/// Decodes the catalog's reply to a command.
///
/// # Errors
/// Returns the reason if the catalog refused the command.
pub fn read_reply(reply: &[u8]) -> Result<Changed, Refusal> {
    read_amendment_reply(reply).map_err(|error| match error {
        AmendError::Refused(refusal) => refusal,
        _ => Refusal::Invalid,
    })
}

/// Decodes the catalog's reply to an amendment or to a command.
///
/// # Errors
/// Returns the reason if the catalog refused the change.
pub fn read_amendment_reply(reply: &[u8]) -> Result<Changed, AmendError> {
    let record = Record::decode(reply).map_err(|_| Refusal::Invalid)?;
    match record.refusal.checked_sub(1) {
        None => Ok(record.store),
        Some(at) => Err(errors(&record.owner).nth(at as usize).unwrap_or(Refusal::Invalid.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_is_decoded_as_it_was() {
        for refusal in REFUSALS {
            assert_eq!(read_reply(&encode(Err(refusal.clone().into()))), Err(refusal));
        }
        let store = Store { name: "a".to_owned(), ..Store::default() };
        for changed in [None, Some(store)] {
            assert_eq!(read_reply(&encode(Ok(changed.clone()))), Ok(changed));
        }
        assert_eq!(read_reply(b"\xff"), Err(Refusal::Invalid));
    }
}
