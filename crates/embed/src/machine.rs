//! The state machine that a program provides, and the encoding of its commands and its state.

use std::{error::Error, fmt};

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

use crate::{ReplyFormat, lossless};

/// The replicated state of a program. Every node has a copy, and applies the same commands in the
/// same order.
///
/// # Rules
///
/// - **Be deterministic.** [`apply`](Self::apply) must have the same effect on every node. It must
///   not use a clock, random numbers, files, or the iteration order of a `HashMap`. If a command
///   needs the time or a random number, put this value into the command before you propose the
///   command. With [`state_digest`](Self::state_digest), the nodes notice such a mistake.
/// - **Do not panic.** A panic in `apply` stops the node. The other nodes apply the same command,
///   so they stop too. After a restart, each node applies the command again. Report an invalid
///   command in the reply instead.
/// - **Clone completely.** While a node saves a clone of the state, it applies further commands to
///   the original. So the clone and the original must not share mutable data, such as an open
///   database.
/// - **Save completely.** A restarted node continues with the saved state. So the saved state must
///   contain everything that [`apply`](Self::apply) reads. For example, do not use `#[serde(skip)]`
///   for a field that `apply` reads.
/// - **Do not put an empty value into `Some`.** `Some(None)` and `Some(())` have the same stored
///   form as `None`. So instead of `Option<Option<T>>` and `Option<()>`, use an enum or a `bool`.
///   `Some(serde_json::Value::Null)` has the same problem. `propose` refuses a command with such a
///   value, even if serde attributes would preserve the value. If the state has such a value, every
///   node stops at its next save, until you correct the program. No command is lost, because the
///   log keeps all commands.
///
/// # Compatibility
///
/// Commands and state are stored in the [MessagePack](https://msgpack.org) format, with the names
/// of fields and variants. So a new version of your program can add variants, and can add fields
/// with `#[serde(default)]`. Install the new version on all nodes before you use the new variants
/// and fields. A node with an older version stops when it reads an unknown variant. But such a node
/// ignores an unknown field, so its state would differ from the state of the other nodes. To make
/// the node stop at unknown fields too, put `#[serde(deny_unknown_fields)]` on your commands.
///
/// Never change the effect of an existing command, not even to correct a mistake. After a restart,
/// a node applies its most recent commands again, now with the new version. Other nodes have
/// applied them with the old version, so the states would differ. Add a new variant instead. There
/// is one exception: you may change a command that makes the old version panic. This is safe
/// because no node has applied such a command.
///
/// The page [Rolling upgrades](crate::upgrades) shows how to change the type of the state.
pub trait Machine: Save + Clone + Send + Sync + 'static {
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command, for the caller that proposed it.
    type Reply: Send + 'static;

    /// The version of the state's type. Start with 1, and raise it whenever you add, rename or
    /// remove a field. A node refuses a saved state of a higher version, and one with a field that
    /// its type lacks. With the default of 0, it drops such a field, and only logs a warning.
    const STATE_VERSION: u32 = 0;

    /// Lets a snapshot carry the replies to [`Node::propose_once`](crate::Node::propose_once). If
    /// the reply has serde's traits, set this to `Some(ReplyFormat::SERDE)`.
    ///
    /// With the default, a reply never leaves its node. If a node catches up by a snapshot during a
    /// call, the call can then end with [`ReplyLost`](crate::RequestError::ReplyLost).
    const REPLY_FORMAT: Option<ReplyFormat<Self::Reply>> = None;

    /// Applies a command. The reply goes to the caller of [`Node::propose`](crate::Node::propose).
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Converts a state that was saved with a lower [`STATE_VERSION`](Self::STATE_VERSION). See
    /// [Rolling upgrades](crate::upgrades). The default reads the state as the current type.
    ///
    /// # Errors
    /// If the state cannot be converted. The default also fails if a field would be lost. The node
    /// then does not run, and its data stays unchanged.
    fn migrate_state(version: u32, saved: &[u8]) -> Result<Self, SaveError> {
        let _ = version;
        restore_whole(saved)
    }

    /// A hash of the state, usually from [`digest_of`](crate::digest_of). Equal states must have
    /// the same digest on every machine. The default is `None`, which switches the comparison off.
    ///
    /// Nodes with the same [`STATE_VERSION`](Self::STATE_VERSION) compare their digests in the
    /// background. A node [stops](crate::Node::failed) if it differs from another node, unless more
    /// than half of the members have its state. So raise the version whenever you change this
    /// method or a type that it hashes. Otherwise nodes stop during a rolling upgrade.
    ///
    /// The node applies no command while this method runs. The slower the method is, the more
    /// rarely the node calls it.
    fn state_digest(&self) -> Option<u64> {
        None
    }
}

/// Saves and restores a state. Every type with serde's `Serialize` and `Deserialize` implements
/// this trait automatically. So you cannot implement `Save` yourself for such a type.
///
/// To use a format other than MessagePack, implement this trait for a type without serde's traits,
/// such as a struct that wraps your state.
pub trait Save: Sized {
    /// Whether equal states are saved as the same bytes, except for their order. A format with
    /// compression or a checksum changes the bytes with the order of a `HashMap`.
    #[doc(hidden)]
    const DIFFERS_ONLY_IN_ORDER: bool = false;

    /// Converts the state to bytes.
    ///
    /// # Errors
    /// If the state cannot be saved. The node then stops, but loses no data.
    fn save(&self) -> Result<Vec<u8>, SaveError>;

    /// Creates the state from the result of [`save`](Self::save).
    ///
    /// # Errors
    /// If the bytes are not a saved state of this type.
    fn restore(saved: &[u8]) -> Result<Self, SaveError>;

    /// Like `restore`, but also returns the path of the first saved field that this type lacks.
    #[doc(hidden)]
    fn restore_with_loss(saved: &[u8]) -> Result<(Self, Option<String>), SaveError> {
        Ok((Self::restore(saved)?, None))
    }
}

impl<T: Serialize + DeserializeOwned> Save for T {
    const DIFFERS_ONLY_IN_ORDER: bool = true;

    fn save(&self) -> Result<Vec<u8>, SaveError> {
        encode(self)
    }

    fn restore(saved: &[u8]) -> Result<Self, SaveError> {
        decode(saved)
    }

    fn restore_with_loss(saved: &[u8]) -> Result<(Self, Option<String>), SaveError> {
        decode(saved).map(|WithLoss(state, lost)| (state, lost))
    }
}

/// A value, and the path of the first field that its type has ignored.
struct WithLoss<T>(T, Option<String>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for WithLoss<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut lost = None;
        let value = serde_ignored::deserialize(deserializer, |path| {
            lost.get_or_insert_with(|| path.to_string());
        })?;
        Ok(Self(value, lost))
    }
}

/// Restores a state, and checks that the type has all saved fields.
pub(crate) fn restore_whole<M: Machine>(saved: &[u8]) -> Result<M, SaveError> {
    let (machine, lost) = M::restore_with_loss(saved)?;
    if let Some(field) = lost {
        let why = format!("the type of the state lacks the saved field `{field}`");
        if M::STATE_VERSION > 0 {
            return Err(SaveError::new(why));
        }
        tracing::warn!(
            "{why}, so its data is dropped; set `Machine::STATE_VERSION` to refuse this"
        );
    }
    Ok(machine)
}

/// The reason why data cannot be converted to bytes, or from bytes.
#[derive(Debug)]
pub struct SaveError(Box<dyn Error + Send + Sync>);

impl SaveError {
    /// Creates an error from a text or from another error.
    pub fn new(why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(why.into())
    }
}

impl fmt::Display for SaveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for SaveError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>, SaveError> {
    encode_onto(Vec::new(), value)
}

/// Appends the encoded value to `bytes`.
pub(crate) fn encode_onto(
    mut bytes: Vec<u8>,
    value: &impl Serialize,
) -> Result<Vec<u8>, SaveError> {
    lossless::check(value).map_err(SaveError::new)?;
    rmp_serde::encode::write_named(&mut bytes, value).map_err(SaveError::new)?;
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, SaveError> {
    let mut rest = bytes;
    let value = rmp_serde::from_read(&mut rest).map_err(SaveError::new)?;
    if rest.is_empty() { Ok(value) } else { Err(SaveError::new("it is followed by other data")) }
}
