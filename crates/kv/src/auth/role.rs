//! Keeps the permissions of a role. Users refer to the role, and hold no copy of its permissions.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::authpb::{Permission, permission::Type};

use super::{
    TEXT_FACTOR,
    ranges::{End, Ranges},
};

/// Estimated memory of the first nodes of a role's three maps.
const MAPS_BYTES: usize = 2_000;
/// Estimated memory of a permission and its ranges, without its keys.
pub(super) const PERMISSION_BYTES: usize = 480;

/// What a user does with a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Use {
    Read,
    Write,
}

impl Use {
    const ALL: [Self; 2] = [Self::Read, Self::Write];

    fn is_in(self, allowed: Type) -> bool {
        !matches!((self, allowed), (Self::Read, Type::Write) | (Self::Write, Type::Read))
    }
}

/// Maps each `(key, range_end)` to the granted type of access.
type Permissions = BTreeMap<(Bytes, Bytes), Type>;

#[derive(Clone, Debug, Default)]
pub(super) struct Role {
    permissions: Permissions,
    /// The permitted keys for each [`Use`].
    ranges: [Ranges; 2],
    key_bytes: usize,
}

/// The permissions that begin within a range.
fn within<'a>(
    all: &'a Permissions,
    first: &Bytes,
    end: &'a End,
) -> impl Iterator<Item = (&'a (Bytes, Bytes), &'a Type)> + use<'a> {
    all.range((first.clone(), Bytes::new())..).take_while(|((key, _), _)| end.is_after(key))
}

impl Role {
    /// `None` if a permission has an unknown type.
    pub(super) fn of(permissions: Vec<Permission>) -> Option<Self> {
        let mut role = Self::default();
        for Permission { perm_type, key, range_end } in permissions {
            role.grant(&key, &range_end, perm_type.try_into().ok()?);
        }
        Some(role)
    }

    /// The permissions, ordered by key and range end.
    pub(super) fn messages(&self) -> Vec<Permission> {
        let message = |((key, range_end), allowed): (&(Bytes, Bytes), &Type)| Permission {
            perm_type: (*allowed).into(),
            key: key.clone(),
            range_end: range_end.clone(),
        };
        self.permissions.iter().map(message).collect()
    }

    pub(super) fn ranges(&self, usage: Use) -> &Ranges {
        &self.ranges[usage as usize]
    }

    pub(super) fn size_bytes(&self) -> usize {
        let count = self.permissions.len();
        MAPS_BYTES + count * PERMISSION_BYTES + self.key_bytes * TEXT_FACTOR
    }

    /// The number of permissions that the role examines if it loses this one.
    pub(super) fn steps_without(&self, key: &Bytes, range_end: &Bytes) -> usize {
        if !self.permissions.contains_key(&(key.clone(), range_end.clone())) {
            return 0;
        }
        let around = self.ranges.iter().filter_map(|ranges| ranges.around(key));
        around.map(|(first, end)| within(&self.permissions, first, end).count()).sum()
    }

    /// Adds a permission, or replaces its type.
    pub(super) fn grant(&mut self, key: &[u8], range_end: &[u8], allowed: Type) {
        // A slice of a log entry would keep the whole buffer in which the entry has arrived.
        let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
        self.revoke(&key, &range_end);
        for usage in Use::ALL.into_iter().filter(|usage| usage.is_in(allowed)) {
            self.ranges[usage as usize].add(&key, &range_end);
        }
        self.key_bytes += key.len() + range_end.len();
        self.permissions.insert((key, range_end), allowed);
    }

    /// Returns false if the role lacks this permission.
    pub(super) fn revoke(&mut self, key: &Bytes, range_end: &Bytes) -> bool {
        if self.permissions.remove(&(key.clone(), range_end.clone())).is_none() {
            return false;
        }
        self.key_bytes -= key.len() + range_end.len();
        for (usage, ranges) in Use::ALL.into_iter().zip(&mut self.ranges) {
            // Other permissions can overlap with this one, so build the merged range again.
            let Some((first, end)) = ranges.remove_around(key) else { continue };
            for ((key, range_end), allowed) in within(&self.permissions, &first, &end) {
                if usage.is_in(*allowed) {
                    ranges.add(key, range_end);
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeBounds;

    use proptest::{collection::vec, option, prelude::*, sample::select};

    use super::*;
    use crate::{auth::Union, interval::Interval};

    const BOUNDS: [&[u8]; 7] = [b"", b"\0", b"a", b"b", b"b\0", b"c", b"d"];
    /// Every other key behaves like the next smaller key in this list.
    const KEYS: [&[u8]; 12] =
        [b"", b"\0", b"\0\0", b"a", b"a\0", b"b", b"b\0", b"b\0\0", b"c", b"c\0", b"d", b"d\0"];
    const TYPES: [Type; 3] = [Type::Read, Type::Write, Type::Readwrite];

    fn range() -> impl Strategy<Value = (Bytes, Bytes)> {
        (select(&BOUNDS[..]), select(&BOUNDS[..])).prop_map(|(key, end)| (key.into(), end.into()))
    }

    fn has((first, end): &(Bytes, Bytes), key: &[u8]) -> bool {
        Interval::new(first, end)
            .bounds()
            .is_some_and(|bounds| RangeBounds::<[u8]>::contains(&bounds, key))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1_000,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn roles_permit_what_their_permissions_do(
            count in 1..7_usize,
            ranges in vec(range(), 6),
            changes in vec((0..6_usize, 0..6_usize, option::of(select(&TYPES[..]))), 0..14),
            asked in vec(range(), 24),
        ) {
            let (mut roles, mut model) = (vec![Role::default(); count], BTreeMap::new());
            for (role, at, allowed) in changes {
                let (key, end) = &ranges[at];
                let before = model.insert((role % count, &ranges[at]), allowed).flatten();
                match allowed {
                    Some(allowed) => roles[role % count].grant(key, end, allowed),
                    None => prop_assert_eq!(roles[role % count].revoke(key, end), before.is_some()),
                }
            }
            for (usage, other) in [(Use::Read, Type::Write), (Use::Write, Type::Read)] {
                let all = Union::of(roles.iter().map(|role| role.ranges(usage)).collect());
                let granted = model.iter().filter(|(_, kind)| kind.is_some_and(|it| it != other));
                let permits = |key: &[u8]| granted.clone().any(|((_, range), _)| has(range, key));
                for range @ (first, end) in &asked {
                    let each = KEYS.iter().filter(|key| has(range, key)).all(|key| permits(key));
                    let found = all.contain(&Interval::new(first, end));
                    prop_assert_eq!(found, each && permits(first), "{:?}", range);
                }
            }
        }
    }
}
