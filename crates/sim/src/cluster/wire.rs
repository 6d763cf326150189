//! Passes packets through the transport's real encoder and decoder.
//!
//! At each boot, the simulator decides whether the node runs the current release or a simulated
//! later release. The later release adds unknown fields to the engine's messages. The node that
//! receives such a message must skip these fields.
//!
//! To simulate a broken link, the decoder sometimes also gets a copy of the bytes with one flipped
//! bit. The decoder must reject the copy, or wait for more bytes. It must never wait for more than
//! the maximum frame size, and must never return a packet that was not sent. The damaged copy does
//! not replace the original packets.

use std::collections::BTreeSet;

use bytes::{Buf as _, BytesMut};
use conclave_consensus::Head;
use conclave_transport::{
    Packet,
    codec::{Decoder, Encoder, HEADER_BYTES},
};

use crate::{check::Violation, rng::Rng};

/// Maximum frame size in bytes, far above the size of any packet that a simulated node sends.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// A protobuf field that no message defines: field number 2047, with three bytes of content.
const UNKNOWN_FIELD: &[u8] = &[0xfa, 0x7f, 3, b'n', b'e', b'w'];

/// The encoder and the decoder for all links.
#[derive(Debug)]
pub(super) struct Wire {
    /// The random numbers that decide which release each node runs.
    rng: Rng,
    /// The random numbers that decide which bits flip.
    noise: Rng,
    /// The nodes that run a later release.
    later: BTreeSet<u64>,
    encoder: Encoder,
    decoder: Decoder,
}

impl Wire {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            noise: rng.clone().fork(),
            rng,
            later: BTreeSet::new(),
            encoder: Encoder::new(),
            decoder: Decoder::new(FRAME_BYTES_MAX),
        }
    }

    /// Selects a random release for a node that boots.
    pub(super) fn boots(&mut self, node: u64) {
        if self.rng.chance(333_333) {
            self.later.insert(node);
        } else {
            self.later.remove(&node);
        }
    }

    /// Encodes the packets and returns what the receiver decodes.
    ///
    /// # Errors
    /// If the decoded packets differ from the sent ones.
    pub(super) fn pass(
        &mut self,
        from: u64,
        mut packets: Vec<Packet>,
        garbled_ppm: u64,
    ) -> Result<Vec<Packet>, Violation> {
        let broken = |what: String| Violation::new("wire", what);
        if self.later.contains(&from) {
            packets.iter_mut().for_each(add_unknown_field);
        }
        let encoder = &mut self.encoder;
        encoder.clear();
        for packet in &packets {
            encoder.push(packet, FRAME_BYTES_MAX).map_err(|error| broken(error.to_string()))?;
        }
        let bytes = encoder.copy_to_bytes(encoder.remaining());
        if self.noise.chance(garbled_ppm) {
            garble(&mut self.noise, &bytes, &packets)?;
        }
        let mut bytes = BytesMut::from(bytes);
        let mut received = Vec::with_capacity(packets.len());
        let decoded = self.decoder.decode(&mut bytes, &mut received);
        decoded.map_err(|error| broken(error.to_string()))?;
        if received == packets {
            return Ok(received);
        }
        Err(broken(format!("sent {packets:?}, received {received:?}")))
    }
}

/// Flips one bit and checks that the decoder does not accept the result. Half of the flipped bits
/// are in the header of the first frame. That header is critical, because the decoder uses the
/// header's length field before the checksum can be verified.
fn garble(noise: &mut Rng, bytes: &[u8], sent: &[Packet]) -> Result<(), Violation> {
    let mut garbled = BytesMut::from(bytes);
    let within = if noise.chance(500_000) { HEADER_BYTES.min(bytes.len()) } else { bytes.len() };
    let bit = noise.below(within as u64 * 8) as usize;
    garbled[bit / 8] ^= 1 << (bit % 8);
    let mut received = Vec::new();
    let decoded = Decoder::new(FRAME_BYTES_MAX).decode(&mut garbled, &mut received);
    let what = match decoded {
        Ok(missing) if missing > FRAME_BYTES_MAX + HEADER_BYTES => {
            format!("asks for {missing} more bytes, though a frame has at most {FRAME_BYTES_MAX}")
        }
        Ok(_) if received.len() == sent.len() => "takes it for whole".to_owned(),
        _ if !sent.starts_with(&received) => format!("reads {received:?} instead of {sent:?}"),
        _ => return Ok(()),
    };
    Err(Violation::new("wire", format!("bit {bit} is flipped, and the decoder {what}")))
}

/// Adds an unknown field to the *head* of a message, as a later release might. The head is the
/// engine's part of the message. Some heads are fixed lists of numbers. Such a head cannot have
/// extra fields, so it stays unchanged.
fn add_unknown_field(packet: &mut Packet) {
    if let Packet::Consensus { message, .. } = packet
        && let Head::Bytes(head) = &mut message.head
    {
        *head = [head, UNKNOWN_FIELD].concat().into();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{
        Ballot, Class, Entry, GroupId, Kind, Message, ProposalId, ReplicaId, Slot,
    };

    use super::*;

    fn packet() -> Packet {
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::default(),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: Bytes::from_static(b"payload"),
        };
        let message = Message {
            from: ReplicaId(1),
            to: ReplicaId(2),
            class: Class::Append,
            head: Bytes::from_static(&[8, 1]).into(),
            entries: vec![entry(1), entry(2)].into(),
        };
        Packet::Consensus { group: GroupId(1), message }
    }

    #[test]
    fn releases_of_every_kind_talk_to_each_other() {
        let mut wire = Wire::new(Rng::new(1));
        let mut seen = BTreeSet::new();
        for _ in 0..100 {
            wire.boots(1);
            let is_later = wire.later.contains(&1);
            seen.insert(is_later);
            let received =
                wire.pass(1, vec![packet()], 1_000_000).expect("they understand each other");
            assert_eq!(received != vec![packet()], is_later);
        }
        assert_eq!(seen.len(), 2);
    }
}
