//! Decides the order in which watches read the history.
//!
//! The *next revision* of a watch is the first revision that it has not received yet. Watches with
//! the same next revision form a *cohort*. The cohorts take turns. In its turn, a cohort reads one
//! page. The page also serves all other cohorts whose next revision is in the page. Afterwards, all
//! these watches have the same next revision and form one cohort. So a watch never has to wait
//! until another watch has completely caught up. Also, watches with nearby revisions share the
//! pages.
//!
//! With equal turns, all cohorts would keep their distances, and each would read the whole history
//! on its own. So each second page goes to the cohort that is farthest behind. It reaches the other
//! cohorts one by one, and takes them along.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Debug, Default)]
pub(super) struct Cohorts {
    /// The watches of each cohort. A cohort is the set of watches with the same next revision. This
    /// revision is the key in the map. An empty cohort stays in the map until its turn comes.
    by_revision: BTreeMap<i64, BTreeSet<u32>>,
    /// The keys of `by_revision`, in the order in which the cohorts take turns to read the history.
    /// No revision occurs twice.
    turns: VecDeque<i64>,
    /// Whether the next page goes to the cohort that is farthest behind, outside of `turns`.
    is_turn_of_last: bool,
}

impl Cohorts {
    pub(super) fn insert(&mut self, next: i64, watch: u32) {
        let turns = &mut self.turns;
        let cohort = self.by_revision.entry(next).or_insert_with(|| {
            turns.push_back(next);
            BTreeSet::new()
        });
        cohort.insert(watch);
    }

    pub(super) fn remove(&mut self, next: i64, watch: u32) {
        if let Some(cohort) = self.by_revision.get_mut(&next) {
            cohort.remove(&watch);
        }
    }

    /// Returns the revision at which the next page must start. A *cohort* is the set of watches
    /// with the same next revision. The cohorts take turns, and the page starts at the next
    /// revision of the current cohort. The turn ends with the call of [`take`](Self::take).
    pub(super) fn turn(&mut self) -> Option<i64> {
        loop {
            let next = *self.turns.front()?;
            if self.by_revision.get(&next).is_some_and(|cohort| !cohort.is_empty()) {
                break;
            }
            self.turns.pop_front();
            self.by_revision.remove(&next);
        }
        if !self.is_turn_of_last {
            return self.turns.front().copied();
        }
        self.by_revision.iter().find(|(_, cohort)| !cohort.is_empty()).map(|(next, _)| *next)
    }

    pub(super) fn watches(&self) -> impl Iterator<Item = u32> {
        self.by_revision.values().flatten().copied()
    }

    /// Takes all watches whose next revision is in this range, including both ends.
    pub(super) fn take(&mut self, from: i64, through: i64) -> Vec<(i64, u32)> {
        let mut taken = Vec::new();
        for (next, cohort) in self.by_revision.range_mut(from..=through) {
            taken.extend(std::mem::take(cohort).into_iter().map(|watch| (*next, watch)));
        }
        // The cohort at `from` has no watches left. If this cohort has the turn, end the turn.
        if self.turns.front() == Some(&from) {
            self.turns.pop_front();
            self.by_revision.remove(&from);
        }
        self.is_turn_of_last = !self.is_turn_of_last;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cohorts_take_turns_and_merge() {
        let mut cohorts = Cohorts::default();
        for (next, watch) in [(10, 1), (50, 2), (10, 3), (12, 4), (90, 5)] {
            cohorts.insert(next, watch);
        }
        assert_eq!(cohorts.turn(), Some(10));
        assert_eq!(cohorts.take(10, 20), [(10, 1), (10, 3), (12, 4)]);
        for watch in [1, 3, 4] {
            cohorts.insert(21, watch);
        }
        assert_eq!(cohorts.turn(), Some(21));
        assert_eq!(cohorts.take(21, 30), [(21, 1), (21, 3), (21, 4)]);
        for watch in [1, 3, 4] {
            cohorts.insert(31, watch);
        }
        // The cohort at revision 50 has its turn now, although the watches at revision 31 are
        // farther behind.
        assert_eq!(cohorts.turn(), Some(50));
        assert_eq!(cohorts.take(50, 60), [(50, 2)]);
        cohorts.insert(61, 2);
        assert_eq!(cohorts.turn(), Some(31));
        assert_eq!(cohorts.take(31, 70), [(31, 1), (31, 3), (31, 4), (61, 2)]);
        assert_eq!(cohorts.turn(), Some(90));
        cohorts.remove(90, 5);
        assert_eq!(cohorts.turn(), None);
        assert!(cohorts.by_revision.is_empty() && cohorts.turns.is_empty());
    }

    #[test]
    fn a_hundred_cohorts_read_at_most_twice_as_many_pages_as_one() {
        const PAGES: i64 = 1_000;
        let mut cohorts = Cohorts::default();
        (0..100).for_each(|watch| cohorts.insert(5 * i64::from(watch), watch));
        let mut pages = 0;
        while let Some(page) = cohorts.turn() {
            pages += 1;
            for (_, watch) in cohorts.take(page, page) {
                if page + 1 < PAGES {
                    cohorts.insert(page + 1, watch);
                }
            }
        }
        assert!(pages <= 2 * PAGES, "{pages} pages");
    }

    #[test]
    fn removed_watches_leave_no_empty_cohort() {
        let mut cohorts = Cohorts::default();
        cohorts.insert(7, 0);
        for watch in 1..100 {
            cohorts.insert(7, watch);
            cohorts.remove(7, watch);
            assert_eq!((cohorts.turn(), cohorts.turns.len()), (Some(7), 1));
        }
        cohorts.remove(7, 0);
        assert_eq!(cohorts.turn(), None);
        assert!(cohorts.by_revision.is_empty() && cohorts.turns.is_empty());
    }
}
