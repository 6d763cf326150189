//! Known bugs that a test can switch on for its thread, to check that the tests find these bugs.
//! This module exists only in builds with the feature `mutants`. Code that contains such a bug asks
//! `mutant!(Variant)`, which is `false` in all other builds.

use std::cell::Cell;

thread_local! {
    static CHOSEN: Cell<Option<Mutant>> = const { Cell::new(None) };
}

macro_rules! mutants {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal,)*) => {
        /// A deliberate bug. Each bug either occurred in a similar system, or breaks one of this
        /// crate's [rules](crate#the-rules).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $($(#[doc = $doc])* $variant,)*
        }

        impl Mutant {
            /// All bugs.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name that selects the bug.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// A description of the bug.
            #[must_use]
            pub fn what(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),*).trim_ascii(),)* }
            }
        }
    };
}

mutants! {
    /// A participant sends its vote before its prepared state is durable.
    VoteBeforeDurable = "vote-before-durable",
    /// The decision log answers before the decision is durable.
    DecisionBeforeDurable = "decision-before-durable",
    /// A blocked participant never asks the decision log for the outcome.
    NeverAsks = "never-asks",
    /// A participant that is blocked for a long time aborts by itself.
    HeuristicAbort = "heuristic-abort",
    /// A coordinator aborts while a slow log is still deciding.
    TimeoutWhileDeciding = "timeout-while-deciding",
    /// The decision log forgets an abort immediately, so the coordinator's later commit succeeds.
    AbortForgotten = "abort-forgotten",
    /// After an epoch has ended, the decision log forgets the epoch's aborts but still records
    /// commits.
    EpochNotFenced = "epoch-not-fenced",
    /// The last decision is final, not the first.
    LastDecisionWins = "last-decision-wins",
    /// A participant takes part again in a transaction that it has finished.
    TakesPartTwice = "takes-part-twice",
    /// A read-only participant releases its locks when it votes.
    ReleasedAtVote = "released-at-vote",
    /// A read-only transaction commits without asking the decision log. So it misses an abort that
    /// the log has recorded for a blocked participant.
    ReadsCommitUnasked = "reads-commit-unasked",
    /// The only participant of a transaction forgets its refusal after a crash.
    RefusalForgotten = "refusal-forgotten",
    /// The decision log records a commit a second time, if a late request arrives after the log has
    /// forgotten the transaction.
    RecordedAgain = "recorded-again",
    /// A coordinator reports an abort although its epoch has ended and the log could have recorded
    /// a commit.
    ShutOutSaysAborted = "shut-out-says-aborted",
}

impl Mutant {
    /// Selects a bug for this thread, or none.
    pub fn choose(mutant: Option<Self>) {
        CHOSEN.set(mutant);
    }

    /// The bug with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|mutant| mutant.name() == name)
    }

    /// Whether this bug is selected on this thread.
    #[must_use]
    pub fn is_on(self) -> bool {
        CHOSEN.get() == Some(self)
    }
}
