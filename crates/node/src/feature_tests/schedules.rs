//! Tries all orders of events in a small cluster that begins to use a newer feature.
//!
//! In the model, two members create the cluster, and a third member joins later. The first member
//! raises the feature level, which allows newer commands in the log. The first member never
//! restarts. The other two can restart at any time, with the older or the newer version. The older
//! version skips newer commands. So data is lost if the older version runs on a log that contains
//! such commands.
//!
//! There are two tests:
//!
//! - With all rules of the protocol, no order of events loses data.
//! - If any one rule is left out, some order of events loses data. So every rule is necessary.

use std::collections::{BTreeSet, VecDeque};

/// The number of members. The last one joins later.
const MEMBERS: usize = 3;
const RAISING: usize = 0;
const JOINING: usize = MEMBERS - 1;

/// A rule of the protocol. The code that implements the rule is in parentheses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Members promise to refuse older versions (`Request::Promise`). Without this rule, the
    /// feature level can rise as soon as the members support the new level.
    Promise,
    /// After its promise, a member refuses older versions (`PeerAdmission::version_min`).
    Refuse,
    /// When two members connect, a promise to refuse older versions spreads from one member to the
    /// other (`PeerAdmission::raise_version_min`).
    PassOn,
    /// The leader reads the membership again before it raises the feature level. All members must
    /// then have promised to refuse older versions. It is not enough to read the membership only at
    /// the start, because a member can join later.
    LookAgain,
    /// The command to raise the feature level takes effect only in the ballot in which the leader
    /// read the membership (`propose_in`).
    SameBallot,
    /// A new member starts only after it was added to the membership (`membership::find_cluster`).
    JoinFirst,
}

const RULES: [Rule; 6] =
    [Rule::Promise, Rule::Refuse, Rule::PassOn, Rule::LookAgain, Rule::SameBallot, Rule::JoinFirst];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    Older,
    Newer,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    runs: Option<Version>,
    /// Whether the member has promised to refuse the older version. The promise is stored in its
    /// data directory, so the older version cannot open the directory.
    has_promised: bool,
    /// Whether the member's log contains commands that only the newer version understands.
    has_newer: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Cluster {
    members: [Member; MEMBERS],
    /// Pairs of connected members. The member with the lower index comes first. The members check
    /// each other only when they connect, not later.
    connected: BTreeSet<(usize, usize)>,
    has_joined: bool,
    /// Whether the first member, which raises the feature level, has lost the leadership without
    /// knowing it.
    is_deposed: bool,
    /// The members that have answered the first member's request to support the new feature level.
    answered: BTreeSet<usize>,
    /// Whether the first member has seen the joining member in the membership.
    saw_joined: bool,
}

/// Receives the description of an event, and a function that applies the event to a cluster.
type Event<'a> = dyn FnMut(String, &dyn Fn(&mut Cluster)) + 'a;

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::default();
        for member in &mut cluster.members[..JOINING] {
            member.runs = Some(Version::Newer);
        }
        cluster
    }

    fn loses_data(&self) -> bool {
        self.members.iter().any(|member| member.has_newer && member.runs == Some(Version::Older))
    }

    /// Returns all possible next states, each with the event that leads to it.
    fn next(&self, without: Option<Rule>) -> Vec<(String, Self)> {
        let applies = |rule| without != Some(rule);
        let mut all = Vec::new();
        let mut event = |what: String, change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            all.push((what, next));
        };
        for (at, member) in self.members.iter().enumerate() {
            let may_start = at != JOINING || self.has_joined || !applies(Rule::JoinFirst);
            for version in [Version::Older, Version::Newer] {
                let opens = version == Version::Newer || !member.has_promised;
                if at != RAISING && may_start && opens {
                    event(format!("{at} starts with the {version:?} version"), &|next| {
                        next.members[at].runs = Some(version);
                        next.connected.retain(|(a, b)| *a != at && *b != at);
                    });
                }
            }
            let is_reached = at == RAISING || self.connected.contains(&(RAISING, at));
            if member.runs == Some(Version::Newer) && is_reached {
                event(format!("{at} answers"), &|next| {
                    next.members[at].has_promised |= applies(Rule::Promise);
                    next.answered.insert(at);
                });
            }
            for other in at + 1..MEMBERS {
                self.connect(at, other, &applies, &mut event);
            }
        }
        if !self.has_joined {
            event("a member joins".to_owned(), &|next| {
                next.has_joined = true;
                // A deposed leader does not learn of the new member. Without the rule `LookAgain`,
                // the leader reads the membership only before the first answer, and misses a member
                // that joins later.
                next.saw_joined =
                    !next.is_deposed && (applies(Rule::LookAgain) || next.answered.is_empty());
            });
        }
        event("another member becomes the leader".to_owned(), &|next| next.is_deposed = true);
        let asked = if self.saw_joined { MEMBERS } else { JOINING };
        let is_in_time = !self.is_deposed || !applies(Rule::SameBallot);
        if (0..asked).all(|at| self.answered.contains(&at)) && is_in_time {
            event("the level rises".to_owned(), &|next| next.members[RAISING].has_newer = true);
        }
        all
    }

    /// Adds the possible events between two members: they connect, or one of them sends its log to
    /// the other.
    fn connect(&self, a: usize, b: usize, applies: &dyn Fn(Rule) -> bool, event: &mut Event<'_>) {
        let pair = [self.members[a], self.members[b]];
        if self.connected.contains(&(a, b)) {
            let is_member = b != JOINING || self.has_joined;
            if is_member && pair[0].has_newer != pair[1].has_newer {
                event(format!("{a} and {b} have the same log"), &|next| {
                    next.members[a].has_newer = true;
                    next.members[b].has_newer = true;
                });
            }
            return;
        }
        let promised = pair.iter().any(|member| member.has_promised);
        let runs = |version| pair.iter().any(|member| member.runs == Some(version));
        let is_refused = promised && runs(Version::Older) && applies(Rule::Refuse);
        if pair.iter().all(|member| member.runs.is_some()) && !is_refused {
            event(format!("{a} and {b} connect"), &|next| {
                next.connected.insert((a, b));
                for at in [a, b] {
                    let learns = next.members[at].runs == Some(Version::Newer);
                    next.members[at].has_promised |= promised && learns && applies(Rule::PassOn);
                }
            });
        }
    }
}

/// Leaves out the given rule, and returns the shortest sequence of events that loses data.
fn search(without: Option<Rule>) -> Option<Vec<String>> {
    let mut seen = BTreeSet::from([Cluster::new()]);
    let mut left = VecDeque::from([(Cluster::new(), Vec::new())]);
    while let Some((cluster, events)) = left.pop_front() {
        if cluster.loses_data() {
            return Some(events);
        }
        for (event, next) in cluster.next(without) {
            if seen.insert(next.clone()) {
                left.push_back((next, [events.clone(), vec![event]].concat()));
            }
        }
    }
    assert!(seen.len() > 1_000, "the model has too few states");
    None
}

#[test]
fn the_older_version_never_runs_newer_commands_in_any_order_of_events() {
    assert_eq!(search(None), None);
}

#[test]
fn without_any_one_rule_the_search_finds_an_error() {
    for rule in RULES {
        let events = search(Some(rule));
        assert!(events.is_some(), "the rule {rule:?} is not needed");
    }
}
