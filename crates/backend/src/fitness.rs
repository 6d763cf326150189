//! Says how well each replica can serve, and where a call therefore goes.

use std::collections::{BTreeMap, BTreeSet};

/// How well a replica can serve, from best to worst. Members send these numbers to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Grade {
    /// Nothing is wrong.
    Fit = 0,
    /// The replica was unfit a short time ago.
    Recovering = 1,
    /// The member sends no reports, for example because it starts.
    Unknown = 2,
    /// The replica serves, but much more slowly than others.
    Slow = 3,
    /// Calls fail or wait for long.
    Stuck = 4,
    /// The replica reaches no quorum, or this member does not reach the replica.
    CutOff = 5,
}

/// The grades of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grades {
    /// No replica of the member is better than this.
    pub node: Grade,
    /// The replicas that have a problem of their own, by the id of their store.
    pub replicas: BTreeMap<u64, Grade>,
}

impl Grades {
    /// The grade of the member's replica of a store.
    pub fn of(&self, store: u64) -> Grade {
        self.replicas.get(&store).map_or(self.node, |grade| self.node.max(*grade))
    }
}

/// Where a call goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// To this member's replica.
    Here,
    /// To the first of these members that takes it.
    Elsewhere(Vec<u64>),
    /// This member reaches no replica that has a quorum. The client should try another member.
    Nowhere,
}

/// The grades of all replicas, as one member sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// The grades of this member.
    pub own: Grades,
    /// The grades of the other members, by id.
    pub others: BTreeMap<u64, Grades>,
    /// The other members that are silent, and whose peer port refused the last attempt to connect.
    /// A member that only times out may still run behind a cut link, and is not listed.
    pub down: BTreeSet<u64>,
}

impl Verdicts {
    /// The grade of another member's replica.
    pub fn of(&self, member: u64, store: u64) -> Grade {
        self.others.get(&member).map_or(Grade::Unknown, |grades| grades.of(store))
    }

    /// The route of a call whose present replica has the grade `present`. `others` are the members
    /// with the remaining replicas. A call moves only to a replica that is known to be better.
    pub fn route(&self, store: u64, present: Grade, mut others: Vec<u64>) -> Route {
        others.retain(|member| {
            let grade = self.of(*member, store);
            grade < present && grade != Grade::Unknown
        });
        match self.route_to_any(store, others) {
            Route::Nowhere if present < Grade::CutOff => Route::Here,
            route => route,
        }
    }

    /// The route of a call that one of `members` must serve.
    pub fn route_to_any(&self, store: u64, mut members: Vec<u64>) -> Route {
        let grade = |member: &u64| self.of(*member, store);
        members.sort_by_key(grade);
        match members.first().map(grade) {
            None | Some(Grade::CutOff) => Route::Nowhere,
            Some(best) => {
                members.retain(|member| grade(member) <= best.max(Grade::Unknown));
                Route::Elsewhere(members)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Grade::*, Route::*, *};

    const STORE: u64 = 16;

    /// The first member has a problem of its node, and the second one a problem of its replica.
    fn verdicts([first, second]: [Grade; 2]) -> Verdicts {
        let first = Grades { node: first, ..Grades::default() };
        let second = Grades { node: Fit, replicas: [(STORE, second)].into() };
        Verdicts { others: [(1, first), (2, second)].into(), ..Verdicts::default() }
    }

    #[test]
    fn a_call_leaves_its_replica_only_for_a_better_one() {
        for (own, others, expected) in [
            (Fit, [Fit, Fit], Here),
            (Recovering, [Recovering, Fit], Elsewhere(vec![2])),
            (Slow, [Slow, Stuck], Here),
            (Stuck, [Recovering, Fit], Elsewhere(vec![2, 1])),
            (Stuck, [Slow, Fit], Elsewhere(vec![2])),
            (Stuck, [Slow, CutOff], Elsewhere(vec![1])),
            (Stuck, [Unknown, Stuck], Here),
            (CutOff, [CutOff, Fit], Elsewhere(vec![2])),
            (CutOff, [CutOff, CutOff], Nowhere),
        ] {
            assert_eq!(
                verdicts(others).route(STORE, own, vec![1, 2]),
                expected,
                "{own:?} {others:?}"
            );
        }
    }

    #[test]
    fn a_member_without_a_replica_uses_the_best_ones() {
        for (others, expected) in [
            ([Unknown, Fit], Elsewhere(vec![2, 1])),
            ([Unknown, Slow], Elsewhere(vec![1])),
            ([Stuck, Stuck], Elsewhere(vec![1, 2])),
            ([CutOff, CutOff], Nowhere),
        ] {
            assert_eq!(verdicts(others).route_to_any(STORE, vec![1, 2]), expected, "{others:?}");
        }
    }
}
