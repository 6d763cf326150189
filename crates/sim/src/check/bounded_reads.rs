//! Checks reads with bounded staleness. Such a read names a maximum age. It must see all writes
//! that are older than this age, and may miss newer writes.

use std::time::Duration;

use super::{ReadFreshness, Violation};
use crate::clock::SimTime;

/// A read with a maximum age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundedRead {
    age: Duration,
    floor: i64,
}

impl BoundedRead {
    /// Creates the check for a read that begins now. `age` must not exceed the maximum age that
    /// [`ReadFreshness::floor_within`] supports.
    #[must_use]
    pub fn begin(freshness: &ReadFreshness, age: Duration, now: SimTime) -> Self {
        Self { age, floor: freshness.floor_within(age, now) }
    }

    /// Checks an answer that shows the state at `revision`.
    ///
    /// # Errors
    /// If the state lacks a write that was already older than the maximum age at the start of the
    /// read.
    pub fn answered(&self, node: u64, revision: i64) -> Result<(), Violation> {
        let Self { age, floor } = *self;
        if revision >= floor {
            return Ok(());
        }
        let what = format!(
            "node {node} answered with revision {revision}, but a client had seen {floor} more \
             than {age:?} before"
        );
        Err(Violation::new("bounded reads", what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::MS;

    #[test]
    fn fires_on_a_read_that_misses_a_write_older_than_its_bound() {
        let mut freshness = ReadFreshness::default();
        freshness.told(10 * MS, 7);
        freshness.told(50 * MS, 8);
        let read = |age| BoundedRead::begin(&freshness, Duration::from_millis(age), 60 * MS);
        assert!(read(20).answered(1, 7).is_ok(), "revision 8 is younger than the bound");
        assert!(read(20).answered(1, 6).is_err());
        assert!(read(5).answered(1, 7).is_err());
    }
}
