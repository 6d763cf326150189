//! A map from group ids to values, with constant lookup time.
//!
//! The map uses hashing, because a tree is slow here: when inputs of many groups alternate, the
//! processor mispredicts the branches of the tree search. The values are stored in a `Vec`, so the
//! order of iteration does not depend on the hashes.

use conclave_consensus::GroupId;
use rustc_hash::FxHashMap;

#[derive(Debug)]
pub(crate) struct Groups<T> {
    /// A simple hash is safe here, because peers cannot add ids that collide.
    places: FxHashMap<GroupId, usize>,
    /// New values are added at the end. A removal moves the last value into the gap.
    values: Vec<(GroupId, T)>,
}

impl<T> Default for Groups<T> {
    fn default() -> Self {
        Self { places: FxHashMap::default(), values: Vec::new() }
    }
}

impl<T> Groups<T> {
    /// Adds a group's value or replaces it.
    pub(crate) fn insert(&mut self, group: GroupId, value: T) {
        if let Some(known) = self.get_mut(group) {
            *known = value;
            return;
        }
        self.places.insert(group, self.values.len());
        self.values.push((group, value));
    }

    pub(crate) fn remove(&mut self, group: GroupId) -> Option<T> {
        let place = self.places.remove(&group)?;
        let (_, value) = self.values.swap_remove(place);
        if let Some((moved, _)) = self.values.get(place) {
            self.places.insert(*moved, place);
        }
        Some(value)
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&T> {
        self.places.get(&group).map(|place| &self.values[*place].1)
    }

    pub(crate) fn get_mut(&mut self, group: GroupId) -> Option<&mut T> {
        self.places.get(&group).map(|place| &mut self.values[*place].1)
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// All values. Their order depends only on the earlier insertions and removals, so it is
    /// deterministic.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &T)> {
        self.values.iter().map(|(group, value)| (*group, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut T)> {
        self.values.iter_mut().map(|(group, value)| (*group, value))
    }
}

impl<T> FromIterator<(GroupId, T)> for Groups<T> {
    fn from_iter<I: IntoIterator<Item = (GroupId, T)>>(values: I) -> Self {
        let mut groups = Self::default();
        values.into_iter().for_each(|(group, value)| groups.insert(group, value));
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_has_its_own_value_in_the_order_of_insertion() {
        // Consecutive ids, and ids that differ only in high bits.
        let ids = || (0..1_000).chain((1..1_000).map(|nth| nth << 48)).map(GroupId);
        let mut groups: Groups<u64> = ids().map(|group| (group, group.0)).collect();
        assert!(ids().all(|group| groups.get(group) == Some(&group.0)));
        assert_eq!(groups.get(GroupId(u64::MAX)), None);
        groups.insert(GroupId(0), 7);
        *groups.get_mut(GroupId(0)).unwrap() += 1;
        assert_eq!(groups.get(GroupId(0)), Some(&8));
        let firsts: Vec<GroupId> = groups.iter().map(|(group, _)| group).take(3).collect();
        assert_eq!(firsts, ids().take(3).collect::<Vec<_>>());
    }

    #[test]
    fn the_other_groups_keep_their_values_after_a_removal() {
        let mut groups: Groups<u64> = (0..100).map(|id| (GroupId(id), id)).collect();
        for id in (0..100).filter(|id| id % 3 > 0) {
            assert_eq!(groups.remove(GroupId(id)), Some(id));
            assert_eq!(groups.remove(GroupId(id)), None);
        }
        let left: Vec<u64> = (0..100).step_by(3).collect();
        assert!((0..100).all(|id| groups.get(GroupId(id)).is_some() == left.contains(&id)));
        let mut found: Vec<u64> = groups.iter().map(|(group, value)| group.0.min(*value)).collect();
        found.sort_unstable();
        assert_eq!(found, left);
        left.iter().for_each(|id| assert_eq!(groups.remove(GroupId(*id)), Some(*id)));
        assert!(groups.places.is_empty() && groups.values.is_empty());
    }
}
