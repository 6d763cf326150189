//! The format of a log entry. The first byte tells what follows:
//!
//! | byte | content |
//! |---|---|
//! | 0 | a command of the program |
//! | 1 | a change of the roster, in MessagePack |
//! | 2 | the id of a call of `propose_once` (25 bytes), and a command of the program |
//! | 3 | nothing |

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
use conclave_consensus::Slot;

use crate::{
    SaveError,
    ledger::CallId,
    machine::{decode, encode},
    roster::RosterChange,
};

const COMMAND: u8 = 0;
const MEMBERS: u8 = 1;
const ONCE: u8 = 2;
const EMPTY: u8 = 3;

/// An entry without effect. It makes an idle node look for due checkpoints.
pub(crate) const WAKE_UP: Bytes = Bytes::from_static(&[EMPTY]);

/// A decoded log entry.
pub(crate) enum Content {
    Command(Option<CallId>, Bytes),
    Members(RosterChange),
    Empty,
}

/// The bytes that come before a command.
pub(crate) fn command_header(call: Option<CallId>) -> Vec<u8> {
    let Some(CallId { node, lane, epoch, number }) = call else { return vec![COMMAND] };
    let mut header = vec![ONCE];
    header.put_u64(node);
    header.put_u8(lane);
    header.put_u64(epoch);
    header.put_u64(number);
    header
}

pub(crate) fn encode_members(change: &RosterChange) -> Result<Bytes, SaveError> {
    Ok([MEMBERS].into_iter().chain(encode(change)?).collect())
}

pub(crate) fn decode_entry(payload: &Bytes) -> Result<Content, SaveError> {
    let mut rest = payload.clone();
    match rest.try_get_u8() {
        Ok(COMMAND) => Ok(Content::Command(None, rest)),
        Ok(MEMBERS) => decode(&rest).map(Content::Members),
        Ok(ONCE) => {
            let call = take_call(&mut rest).map_err(SaveError::new)?;
            Ok(Content::Command(Some(call), rest))
        }
        Ok(EMPTY) => Ok(Content::Empty),
        _ => Err(SaveError::new("its kind is unknown")),
    }
}

fn take_call(bytes: &mut Bytes) -> Result<CallId, TryGetError> {
    Ok(CallId {
        node: bytes.try_get_u64()?,
        lane: bytes.try_get_u8()?,
        epoch: bytes.try_get_u64()?,
        number: bytes.try_get_u64()?,
    })
}

/// Why a node stops at an entry that it cannot decode.
pub(crate) fn unreadable(slot: Slot, why: &SaveError) -> String {
    format!(
        "this node cannot read the command in slot {slot} ({why}): another node runs a newer \
         version of the program; install that version here too"
    )
}
