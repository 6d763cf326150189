//! The encoding of a [`SnapshotMeta`].
//!
//! | bytes | field |
//! |---|---|
//! | 1 | version, 1 |
//! | 8 | slot |
//! | 24 | ballot: configuration, round, replica |
//! | 8 | generation |
//! | 4 + n | membership, as [`Membership::encode`] writes it |

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{Ballot, Membership, MembershipError, ReplicaId, Slot, SnapshotMeta};

const VERSION: u8 = 1;
/// Number of bytes before the membership in an encoded record.
const FIXED_BYTES: usize = 1 + 8 + 24 + 8 + 4;

impl SnapshotMeta {
    /// Encodes this metadata as a record. Store the record together with the state that it
    /// describes.
    ///
    /// # Panics
    /// If [`Membership::encode`] panics.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let Self { slot, ballot, config, generation } = self;
        let config = config.encode();
        let mut out = BytesMut::with_capacity(FIXED_BYTES + config.len());
        out.put_u8(VERSION);
        out.put_u64(slot.0);
        out.put_u64(ballot.config);
        out.put_u64(ballot.round);
        out.put_u64(ballot.replica.0);
        out.put_u64(*generation);
        out.put_u32(u32::try_from(config.len()).expect("a membership is bounded by MEMBERS_MAX"));
        out.put_slice(&config);
        out.freeze()
    }

    /// Decodes a record that [`encode`](Self::encode) wrote.
    ///
    /// # Errors
    /// If the bytes are not a valid output of `encode`.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let meta = Self::decode_from(&mut bytes)?;
        if bytes.is_empty() { Ok(meta) } else { Err(MembershipError::Length) }
    }

    /// Decodes the record at the start of `bytes`, and advances `bytes` past the record.
    ///
    /// # Errors
    /// If `bytes` does not start with a valid output of `encode`.
    pub fn decode_from(bytes: &mut &[u8]) -> Result<Self, MembershipError> {
        let version = *bytes.first().ok_or(MembershipError::Length)?;
        if version != VERSION {
            return Err(MembershipError::Version(version));
        }
        if bytes.len() < FIXED_BYTES {
            return Err(MembershipError::Length);
        }
        bytes.advance(1);
        let slot = Slot(bytes.get_u64());
        let ballot = Ballot {
            config: bytes.get_u64(),
            round: bytes.get_u64(),
            replica: ReplicaId(bytes.get_u64()),
        };
        let generation = bytes.get_u64();
        let config_bytes = bytes.get_u32() as usize;
        let (config, rest) = bytes.split_at_checked(config_bytes).ok_or(MembershipError::Length)?;
        *bytes = rest;
        Ok(Self { slot, ballot, config: Membership::decode(config)?, generation })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    #[test]
    fn only_a_complete_record_is_decoded() {
        let meta = SnapshotMeta {
            slot: Slot(7),
            ballot: Ballot { config: 1, round: 2, replica: ReplicaId(3) },
            config: Membership::of_voters([(ReplicaId(1), NodeId(10)), (ReplicaId(2), NodeId(20))]),
            generation: 4,
        };
        let bytes = meta.encode();
        assert_eq!(SnapshotMeta::decode(&bytes), Ok(meta));
        for length in 0..bytes.len() {
            assert_eq!(SnapshotMeta::decode(&bytes[..length]), Err(MembershipError::Length));
        }
        let longer = [&bytes[..], b"more"].concat();
        assert_eq!(SnapshotMeta::decode(&longer), Err(MembershipError::Length));
        assert_eq!(SnapshotMeta::decode(b"\x02"), Err(MembershipError::Version(2)));
    }
}
