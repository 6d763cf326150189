//! Maps keys to slots, with hash tags and policies for prefixes.
//!
//! Each key has the [`Policy`] of the longest prefix that matches it, or [`Policy::Hash`] if no
//! prefix matches. With [`Policy::Pin`], the key is in the slot that the policy names, even if the
//! key contains a tag such as `{u17}`.
//!
//! With [`Policy::Hash`] and [`Policy::Colocate`], the slot depends on a part of the key, the
//! *placement key*. The slot is the [hash](KeyHash) of this part, modulo the number of slots. The
//! number of slots is a power of two. The placement key is the first of the following that exists:
//!
//! 1. The tag: the text between the first `{` and the next `}`, if it is not empty. So
//!    `cart/{u17}/items` and `{u17}` have the same slot.
//! 2. With [`Policy::Colocate`], the first `depth` parts of the key, if the key has that many. Each
//!    part ends with `/`.
//! 3. The whole key.
//!
//! | key | slot of 16,384 |
//! |---|---|
//! | (empty) | 5314 |
//! | `a` | 3615 |
//! | `abc` | 14672 |
//! | `cart/{a}/items` | 3615 |

use std::fmt;

use crate::hash::KeyHash;

/// Default number of slots of a table.
pub const SLOTS_DEFAULT: u32 = 16_384;
/// Maximum number of slots in a table. Each slot is one row of the table.
pub const SLOTS_MAX: u32 = 65_536;
/// Maximum number of prefixes with a policy.
pub const PREFIXES_MAX: usize = 4_096;
/// Maximum length of a prefix with a policy, in bytes.
pub const PREFIX_BYTES_MAX: usize = 1_024;

/// The number of a slot, which is a row of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Slot(pub u32);

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The number of slots: a power of two up to [`SLOTS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slots(u32);

impl Default for Slots {
    /// Returns [`SLOTS_DEFAULT`] slots.
    fn default() -> Self {
        Self(SLOTS_DEFAULT)
    }
}

impl Slots {
    /// Converts `count` to a number of slots, if `count` is valid.
    ///
    /// # Errors
    /// If the number is not a power of two, or is more than [`SLOTS_MAX`].
    pub fn new(count: u32) -> Result<Self, KeyError> {
        if count.is_power_of_two() && count <= SLOTS_MAX {
            Ok(Self(count))
        } else {
            Err(KeyError::Slots(count))
        }
    }

    /// The number of slots.
    #[must_use]
    pub fn count(self) -> u32 {
        self.0
    }

    /// The slot of a hash: the lowest bits of the hash.
    #[must_use]
    #[inline]
    pub fn of(self, key: KeyHash) -> Slot {
        Slot(key.0 as u32 & (self.0 - 1))
    }
}

/// The rule that places the keys with a certain prefix. A key can contain a *tag*, which is the
/// text between `{` and `}`. The tag overrides `Hash` and `Colocate`, but not `Pin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(deny_unknown_fields))]
pub enum Policy {
    /// The slot of a key depends on all bytes of the key.
    Hash,
    /// Keys whose first `depth` parts are equal get the same slot. Each part ends with `/`, as in a
    /// path. If a key has fewer parts, its slot depends on the whole key. `depth` must be at least
    /// 1.
    Colocate {
        /// The number of parts.
        depth: u32,
    },
    /// All keys with the prefix are in one slot.
    Pin {
        /// The slot of all these keys.
        slot: Slot,
    },
}

/// Why the policies or the slot count are invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyError {
    /// The number of slots is invalid.
    Slots(u32),
    /// A prefix has two policies.
    Twice(Vec<u8>),
    /// A prefix is pinned to a slot that does not exist.
    NoSuchSlot {
        /// The slot that the policy names.
        slot: Slot,
        /// The number of slots that exist.
        slots: u32,
    },
    /// The `depth` of a `Policy::Colocate` is 0.
    DepthZero,
    /// There are too many prefixes.
    TooMany(usize),
    /// A prefix is too long.
    TooLong(usize),
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slots(count) => write!(
                f,
                "{count} slots: the number must be a power of two, and at most {SLOTS_MAX}"
            ),
            Self::Twice(prefix) => write!(f, "two policies for one prefix {prefix:?}"),
            Self::NoSuchSlot { slot, slots } => {
                write!(f, "slot {slot} does not exist: there are {slots} slots")
            }
            Self::DepthZero => {
                f.write_str("a depth of 0 puts everything in one slot: pin it instead")
            }
            Self::TooMany(count) => {
                write!(f, "{count} prefixes: at most {PREFIXES_MAX} are possible")
            }
            Self::TooLong(length) => {
                write!(f, "a prefix of {length} bytes: at most {PREFIX_BYTES_MAX} are possible")
            }
        }
    }
}

impl std::error::Error for KeyError {}

/// The number of slots and the policies for prefixes. Memory: the prefixes, and 40 bytes for each
/// of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(
    feature = "serde",
    serde(try_from = "crate::serial::KeyspaceForm", into = "crate::serial::KeyspaceForm")
)]
pub struct Keyspace {
    pub(crate) slots: Slots,
    /// The prefixes and their policies, sorted by prefix.
    pub(crate) policies: Vec<(Vec<u8>, Policy)>,
    /// The distinct lengths of the prefixes, longest first.
    lengths: Vec<usize>,
}

impl Keyspace {
    /// Creates a keyspace. The policies can be in any order.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn new(slots: Slots, policies: Vec<(Vec<u8>, Policy)>) -> Result<Self, KeyError> {
        if policies.len() > PREFIXES_MAX {
            return Err(KeyError::TooMany(policies.len()));
        }
        for (prefix, policy) in &policies {
            match policy {
                Policy::Colocate { depth: 0 } => return Err(KeyError::DepthZero),
                Policy::Pin { slot } if slot.0 >= slots.0 => {
                    return Err(KeyError::NoSuchSlot { slot: *slot, slots: slots.0 });
                }
                _ if prefix.len() > PREFIX_BYTES_MAX => {
                    return Err(KeyError::TooLong(prefix.len()));
                }
                _ => {}
            }
        }
        let mut policies = policies;
        policies.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some(pair) = policies.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(KeyError::Twice(pair[0].0.clone()));
        }
        let mut lengths: Vec<usize> = policies.iter().map(|(prefix, _)| prefix.len()).collect();
        lengths.sort_unstable_by(|a, b| b.cmp(a));
        lengths.dedup();
        Ok(Self { slots, policies, lengths })
    }

    /// The number of slots.
    #[must_use]
    pub fn slots(&self) -> Slots {
        self.slots
    }

    /// The slot of a key.
    #[must_use]
    #[inline]
    pub fn slot(&self, key: &[u8]) -> Slot {
        match self.policy(key) {
            Policy::Pin { slot } => slot,
            policy => self.slots.of(KeyHash::of(placement_key(key, policy))),
        }
    }

    /// The policy of the longest matching prefix.
    #[must_use]
    pub fn policy(&self, key: &[u8]) -> Policy {
        for length in &self.lengths {
            let Some(prefix) = key.get(..*length) else { continue };
            if let Ok(at) =
                self.policies.binary_search_by(|(other, _)| other.as_slice().cmp(prefix))
            {
                return self.policies[at].1;
            }
        }
        Policy::Hash
    }
}

/// The part of a key that determines its slot. With [`Policy::Pin`], the slot does not depend on
/// the key, and this function returns the whole key.
#[must_use]
pub fn placement_key(key: &[u8], policy: Policy) -> &[u8] {
    if let Policy::Pin { .. } = policy {
        return key;
    }
    if let Some(tag) = tag(key) {
        return tag;
    }
    match policy {
        Policy::Colocate { depth } => {
            let mut ends = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
            match ends.nth(depth.saturating_sub(1) as usize) {
                Some((end, _)) => &key[..=end],
                None => key,
            }
        }
        Policy::Hash | Policy::Pin { .. } => key,
    }
}

/// The text in the first pair of braces, if it is not empty.
fn tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let inner = &key[open + 1..];
    let close = inner.iter().position(|byte| *byte == b'}')?;
    (close > 0).then(|| &inner[..close])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(key: &str, policy: Policy) -> String {
        String::from_utf8(placement_key(key.as_bytes(), policy).to_vec()).unwrap()
    }

    #[test]
    fn tags_work_like_in_redis_cluster() {
        for (key, expected) in [
            ("{u17}/cart", "u17"),
            ("cart/{u17}/items", "u17"),
            ("a{b}{c}", "b"),
            ("a{}{c}", "a{}{c}"),
            ("a{{b}}", "{b"),
            ("a{b", "a{b"),
            ("a}b{c}", "c"),
            ("", ""),
        ] {
            assert_eq!(part(key, Policy::Hash), expected, "{key}");
        }
    }

    #[test]
    fn a_depth_counts_the_parts_from_the_beginning() {
        let at = |depth| Policy::Colocate { depth };
        assert_eq!(part("a/b/c", at(1)), "a/");
        assert_eq!(part("a/b/c", at(2)), "a/b/");
        assert_eq!(part("a/b/c", at(3)), "a/b/c");
        assert_eq!(part("/a/b", at(2)), "/a/");
        assert_eq!(part("a/{t}/c", at(1)), "t", "a tag comes first");
    }

    #[test]
    fn the_longest_prefix_decides() {
        let pin = Policy::Pin { slot: Slot(7) };
        let deep = Policy::Colocate { depth: 2 };
        let keys = Keyspace::new(
            Slots::default(),
            vec![(b"a/".to_vec(), deep), (b"a/pin/".to_vec(), pin), (b"b".to_vec(), Policy::Hash)],
        )
        .unwrap();
        assert_eq!(keys.policy(b"a/x/y"), deep);
        assert_eq!(keys.policy(b"a/pin/y"), pin);
        assert_eq!(keys.policy(b"a/pi"), deep);
        assert_eq!(keys.policy(b"c"), Policy::Hash);
        assert_eq!(keys.slot(b"a/pin/{tag}"), Slot(7));
        assert_eq!(keys.slot(b"a/x/1"), keys.slot(b"a/x/2"));
        assert_ne!(keys.slot(b"b/x/1"), keys.slot(b"b/x/2"));
    }

    #[test]
    fn keys_map_to_the_documented_slots() {
        let keys = Keyspace::default();
        for (key, slot) in [("", 5314), ("a", 3615), ("abc", 14672), ("cart/{a}/items", 3615)] {
            assert_eq!(keys.slot(key.as_bytes()), Slot(slot), "{key}");
        }
    }

    #[test]
    fn invalid_policies_are_refused() {
        let of = |policies| Keyspace::new(Slots::default(), policies).map(|_| ());
        assert_eq!(Slots::new(0), Err(KeyError::Slots(0)));
        assert_eq!(Slots::new(12_000), Err(KeyError::Slots(12_000)));
        assert_eq!(Slots::new(1 << 17), Err(KeyError::Slots(1 << 17)));
        assert_eq!(of(vec![(vec![1], Policy::Colocate { depth: 0 })]), Err(KeyError::DepthZero));
        assert_eq!(
            of(vec![(vec![1], Policy::Hash), (vec![1], Policy::Hash)]),
            Err(KeyError::Twice(vec![1]))
        );
        assert_eq!(of(vec![(vec![0; 1025], Policy::Hash)]), Err(KeyError::TooLong(1025)));
        let far = Policy::Pin { slot: Slot(16_384) };
        assert!(matches!(of(vec![(vec![1], far)]), Err(KeyError::NoSuchSlot { .. })));
    }
}
