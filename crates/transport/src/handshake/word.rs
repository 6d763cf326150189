//! Writes and reads the messages of the handshake. An encoded message with its prefix is called a
//! *word*.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::HandshakeError;
use crate::Stream;

const MAGIC: [u8; 8] = *b"CONCLAVE";
const PREFIX_BYTES: usize = 16;
/// Maximum length in bytes of an encoded [`Hello`](crate::wire::Hello) or
/// [`Answer`](crate::wire::Answer).
pub(super) const WORD_BYTES_MAX: usize = 1024;

pub(super) async fn write_word(stream: &mut dyn Stream, message: &impl Message) -> io::Result<()> {
    stream.write_all(&word(message)).await?;
    stream.flush().await
}

pub(super) fn word(message: &impl Message) -> BytesMut {
    let body = message.encode_to_vec();
    let mut word = BytesMut::with_capacity(PREFIX_BYTES + body.len());
    word.put_slice(&MAGIC);
    word.put_u32_le(crc32fast::hash(&body));
    word.put_u32_le(u32::try_from(body.len()).expect("a handshake message is short"));
    word.put_slice(&body);
    word
}

pub(super) async fn read_word<T: Message + Default>(
    stream: &mut dyn Stream,
    bytes_max: usize,
) -> Result<T, HandshakeError> {
    let mut prefix = [0; PREFIX_BYTES];
    let mut filled = 0;
    // Check the prefix after each read, even while the prefix is incomplete. The reason is that a
    // client of another protocol may send only a few bytes and then wait for an answer.
    while filled < PREFIX_BYTES {
        let read = stream.read(&mut prefix[filled..]).await?;
        if read == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        filled += read;
        let seen = filled.min(MAGIC.len());
        if prefix[..seen] != MAGIC[..seen] {
            return Err(HandshakeError::Foreign(guess(&prefix[..filled])));
        }
    }
    let mut fields = &prefix[MAGIC.len()..];
    let (crc, length) = (fields.get_u32_le(), fields.get_u32_le() as usize);
    if length > bytes_max {
        return Err(HandshakeError::Foreign("its handshake is too long"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    if crc32fast::hash(&body) != crc {
        return Err(HandshakeError::Foreign("its handshake has a wrong checksum"));
    }
    T::decode(&*body).map_err(|_| HandshakeError::Foreign("its handshake is malformed"))
}

/// Guesses the sender's protocol from the first bytes.
fn guess(bytes: &[u8]) -> &'static str {
    const HTTP: [&[u8]; 7] = [b"GET ", b"POST", b"PUT ", b"HEAD", b"PRI ", b"HTTP", b"OPTI"];
    if HTTP.iter().any(|start| bytes.starts_with(start)) {
        "it speaks HTTP (is this the client port's address, or a client on the peer port?)"
    } else if bytes.starts_with(&[0x16, 0x03]) {
        "it speaks TLS, but this connection does not use TLS"
    } else if bytes.starts_with(&[0x15, 0x03]) || bytes.starts_with(&[0, 0]) {
        "it speaks another protocol (TLS or HTTP/2)"
    } else {
        "its first bytes are not a handshake"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Hello;

    #[tokio::test]
    async fn the_error_names_a_foreign_protocol() {
        for (bytes, expected) in [
            (&b"GET / HTTP/1.1\r\n\r\n"[..], "HTTP"),
            (&[0x16, 3, 1, 2, 0][..], "TLS"),
            (&b"xxxxx"[..], "not a handshake"),
            (&b"CONCLAVE\0\0\0\0\xff\xff\xff\xff"[..], "too long"),
            (&b"CONCLAVE\x01\0\0\0\x01\0\0\0a"[..], "checksum"),
        ] {
            let (mut left, mut right) = tokio::io::duplex(4096);
            left.write_all(bytes).await.unwrap();
            let received = read_word::<Hello>(&mut right, WORD_BYTES_MAX).await;
            let error = received.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_format_of_the_first_handshake_message_never_changes() {
        let hello = Hello {
            version_min: 1,
            version_max: 1,
            cluster: 0xc1,
            from: 1,
            to: 2,
            lane: 1,
            ..Hello::default()
        };
        let hex: String = word(&hello).iter().map(|byte| format!("{byte:02x}")).collect();
        let prefix = "434f4e434c415645a7f9663121000000";
        let body = "0801100119c1000000000000002101000000000000002902000000000000003001";
        assert_eq!(hex, [prefix, body].concat());
    }
}
