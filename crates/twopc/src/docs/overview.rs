//! What the state machines do, and how they work.
//!
//! # What the crate does
//!
//! - **No participant is blocked for a long time.** A *decision log* stores the outcome of each
//!   transaction. You provide this log through a trait. If a participant gets no outcome from the
//!   coordinator, it asks the decision log. The first decision that the log records for a
//!   transaction is final. If the decision log is replicated, no participant has to wait for a
//!   failed coordinator.
//! - **Every system that can prepare a transaction can take part.** The work that one participant
//!   does in a transaction is called its *part*. The crate treats parts, votes and outcomes as
//!   plain bytes, so you choose their format. You also write the rule that derives the outcome from
//!   the votes. Examples of such rules are "all or nothing" and "then-branch or else-branch" (the
//!   votes select one of two branches of the transaction).
//! - **As few steps as possible.** The crate uses *presumed abort*: the decision log does not have
//!   to record an abort, because a transaction without a recorded decision counts as aborted. A
//!   transaction with a single participant needs only one phase. If all participants only read
//!   data, the log does not record a decision. If the decision log has its own part in the
//!   transaction, a single write stores both this part and the decision.
//! - **Several decision logs.** A participant can take part in transactions whose outcomes are
//!   stored in different decision logs. A transaction's id says which log knows the outcome of this
//!   transaction.
//! - **Safe defaults.** The decision log deletes the records of finished transactions. Even after
//!   this deletion, a late request cannot commit such a transaction a second time. The size of
//!   every table in memory is limited, and a full table refuses new entries with a typed error.
//!   After a participant has voted, it never decides by itself whether to commit or to abort, not
//!   even after a timeout (there are no *heuristic decisions*).
//! - **Locks.** A transaction can lock keys and ranges, in shared or exclusive mode. The
//!   transaction requests all its locks together, and gets either all of them or none. Deadlocks
//!   and starvation are impossible.
//!
//! # The problem
//!
//! A transaction changes several stores, each with its own log. Either all of the changes must
//! happen, or none. Messages can be lost, repeated and delayed, and every process can crash between
//! any two steps. So all participants first *prepare*: they take their locks and durably promise to
//! carry out the outcome, whether it is a commit or an abort. After all participants have promised,
//! one durable record decides the outcome. Then the participants learn the outcome.
//!
//! Between its promise and the outcome, a participant is *in doubt*. A participant in doubt can
//! neither commit nor abort, and its locks block other transactions. Two-phase commit can therefore
//! block: if only the coordinator knows the decision, and the coordinator crashes, no participant
//! can learn the outcome.
//!
//! In this crate, a [`DecisionLog`] holds the decision. A blocked participant asks this log for the
//! outcome. If the log finds no decision, it records an abort. A replicated log survives the loss
//! of the coordinator, so a participant is in doubt only until this log answers. The protocol of
//! Gray and Lamport's *Consensus on Transaction Commit* is similar, but it replicates the vote of
//! each participant. This crate replicates only the decision.
//!
//! Further sources:
//!
//! * Mohan, Lindsay and Obermarck, *Transaction Management in the R\* Distributed Database
//!   Management System* (presumed abort, 1986, "R\*" below);
//! * Bernstein, Hadzilacos and Goodman, *Concurrency Control and Recovery in Database Systems*
//!   (1987, "BHG");
//! * Aguilera et al., *Sinfonia* (minitransactions, 2007);
//! * Guo et al., *Cornus* (2022), where participants decide by writing to each other's logs.
//!
//! # Vocabulary
//!
//! * *Coordinator*: begins transactions, collects votes, asks the log to decide, and sends the
//!   outcome. It writes nothing itself.
//! * *Participant*: carries out a part of a transaction. [`ResourceManager`] is its state machine,
//!   and [`Participant`] is its interface.
//! * *Vote*: a participant's promise to carry out the outcome, whether it is a commit or an abort.
//!   A vote can include data. *Refusal*: the answer of a participant that does not take part in the
//!   transaction.
//! * *Rule*: turns the votes into an outcome. The caller provides the rule, for example "commit if
//!   all are prepared" or "then-branch or else-branch". The protocol itself only distinguishes the
//!   outcome `Abort` from all other outcomes.
//! * *Epoch*: a number that the log assigns to one coordinator, usually when the coordinator
//!   starts. The epoch contains the number of the log. Each transaction id contains the
//!   coordinator's epoch.
//! * *Floor* of an epoch: a transaction id. The coordinator will never again ask the log to decide
//!   a transaction below the floor.
//! * *Last agent*: the log itself, if it has its own part in the transaction.
//!
//! ```text
//!  coordinator            participants             decision log
//!      │ ── Prepare ──────────► lock, check, write
//!      │ ◄─────────────── vote ─┘                       │
//!      │ ── all have voted: Decide ───────────────────► write (the first decision stands)
//!      │ ◄─────────────────────────── standing decision ┘
//!      ├──► answer to the caller                        │
//!      │ ── Finish ───────────► write, apply, unlock    │
//!      │ ◄─────────────── done ─┘                       │
//!      │ ── Forget ───────────────────────────────────► │
//!                        in doubt for long: Resolve ──► the decision, or an abort from now on
//! ```
//!
//! # Messages and writes
//!
//! The table counts the messages and writes that a transaction needs before the client gets its
//! answer. A test checks that the code needs exactly these numbers. The first column says how many
//! participants the transaction has. "Own part" and "the coordinator's own part" both mean the part
//! that the coordinator's decision log carries out itself. Some messages and writes can happen at
//! the same time. So the last two columns count only the messages and writes that must happen one
//! after the other. In this table, the decision log is on the coordinator's machine. If the
//! decision log is on another machine, each call to the log adds two messages: a request and a
//! response.
//!
//! | transaction | messages | durable writes | messages in a row | writes in a row |
//! |---|---|---|---|---|
//! | one participant | 2 | 1 | 2 | 1 |
//! | two | 4 | 3 | 2 | 2 |
//! | ten | 20 | 11 | 2 | 2 |
//! | two that only read | 4 | 2 | 2 | 1 |
//! | the coordinator's own part alone | 0 | 1 | 0 | 1 |
//! | own part and one participant | 2 | 2 | 2 | 2 |
//! | own part and nine participants | 18 | 10 | 2 | 2 |
//!
//! # Caveats
//!
//! * After a coordinator restarts, the host must drop all answers to requests that were sent before
//!   the restart. Such an answer could contain an old [epoch](coordinator::Input::Epoch), and the
//!   coordinator would then use the same transaction ids twice.
//! * If a participant asks the log for an outcome while the coordinator still collects votes, the
//!   log aborts the transaction. So [`resolve_after`](ResourceManagerConfig::resolve_after) should
//!   be well above the coordinators' [`vote_timeout`](CoordinatorConfig::vote_timeout). A lower
//!   value causes unnecessary aborts, but is safe.
//! * If the outcome cannot be known, the answer is [`Answer::Unknown`].
//!
//! # Tests and features
//!
//! `conclave-sim` runs a few transactions in every possible order of events, with a limited number
//! of crashes and timeouts. `conclave-sim` also runs many transactions in long, random orders of
//! events. The feature `mutants` adds known bugs, and the tests must detect each of these bugs.
//! With the feature `serde`, the records that you must store on disk implement serde's traits, and
//! so do the types inside these records.

#[cfg(doc)]
use crate::{
    Answer, CoordinatorConfig, DecisionLog, Participant, ResourceManager, ResourceManagerConfig,
    coordinator,
};
