//! The codec of gRPC messages. It works like tonic's own codec, but allocates buffers of the right
//! size.
//!
//! Tonic's codec allocates 8 KiB for each message. For a large message this buffer grows several
//! times, and its content is copied each time. For a small message, the buffer is too large. The
//! decoded keys and values point into the buffer, so each of them keeps the whole buffer in memory.

use std::marker::PhantomData;

use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::{ProstCodec, ProstDecoder};

/// Initial size of a buffer for encoding. This is enough for the prefix that gRPC puts before each
/// message. The encoder then makes room for the whole message.
const PREFIX_BYTES: usize = 8;
/// Initial size of a buffer for decoding. This size is enough for most requests. For a larger
/// request, the buffer grows in one step, because the message prefix contains the size of the
/// request.
const REQUEST_BYTES: usize = 512;
/// Number of encoded bytes that a stream collects before it sends them.
const YIELD_BYTES: usize = 32 * 1024;

/// Encodes `T`s and decodes `U`s.
#[derive(Clone, Debug)]
pub struct ExactCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ExactCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for ExactCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ExactEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ExactEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(REQUEST_BYTES, YIELD_BYTES))
    }
}

/// The encoder of an [`ExactCodec`].
#[derive(Clone, Debug)]
pub struct ExactEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ExactEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.reserve(item.encoded_len());
        item.encode(into).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(PREFIX_BYTES, YIELD_BYTES)
    }
}
