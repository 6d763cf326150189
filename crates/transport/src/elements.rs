//! Limits the number of *elements* in a frame's head before the head is decoded. An element is a
//! forwarded proposal or the id of a refused proposal. An element can be as short as two bytes in
//! the head, but takes dozens of bytes in memory.
//!
//! Entries are not counted here, because the decoder of consensus messages has its own limit.

use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use crate::codec::{FORWARD, FrameError, REFUSED};

/// The protobuf number of the repeated field that contains the elements.
const ELEMENTS: u32 = 2;

/// Refuses the head of a frame if it has more than `max` elements.
pub(crate) fn check(kind: u8, head: &[u8], max: usize) -> Result<(), FrameError> {
    // Each element takes at least one byte, so a head of at most `max` bytes cannot have too many
    // elements.
    if !matches!(kind, FORWARD | REFUSED) || head.len() <= max {
        return Ok(());
    }
    let mut count = 0;
    let mut rest = head;
    while !rest.is_empty() {
        // Parse the fields exactly as the decoder of the head does. Any difference could make this
        // function miss elements.
        let (field, layout) = decode_key(&mut rest)?;
        if layout == WireType::StartGroup {
            return Err(FrameError::Malformed("a field of the head has an invalid wire type"));
        }
        count += usize::from(field == ELEMENTS);
        if count > max {
            return Err(FrameError::TooMany { max });
        }
        skip_field(layout, field, &mut rest, DecodeContext::default())?;
    }
    Ok(())
}
