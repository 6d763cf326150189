#![doc = include_str!("../README.md")]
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
//! # The rules
//!
//! In each rule, the sentence after *Else* says what would go wrong without the rule. Each rule
//! ends with the names of its tests: `file::test` means a test in `tests/suite`.
//!
//! ## Promises
//!
//! 1. **A vote is durable before it is sent.** The same is true for any other answer for which the
//!    participant writes a record. The [`Persist`](resource::Effect::Persist) effect contains both
//!    the record and the answer. The *host* is the program that runs the state machine. It writes
//!    the record first, and then sends the answer. *Else* a participant can crash and forget the
//!    transaction, while the other participants commit it.
//!    `resource::nothing_is_promised_before_it_is_durable`.
//! 2. **Only the outcome ends a promise.** Other systems allow "heuristic decisions", but here a
//!    timeout or a guess never ends a promise. *Else* one participant commits a transaction that
//!    another participant has given up.
//!    `resource::a_promise_survives_a_crash_and_ends_only_with_the_outcome`.
//! 3. **All locks are held until the end**, even the locks of read-only participants. *Else* other
//!    transactions can see only a part of this transaction's changes, or write skew is possible.
//!    For example, suppose that a read-only participant releases its locks when it votes. Another
//!    transaction can then overwrite this participant's data before the other participants have
//!    taken their locks. `resource::a_reader_holds_its_locks_until_the_end`.
//! 4. **A participant never takes part in a transaction twice.** For each epoch, the participant
//!    remembers the ids of the newest finished transactions. It refuses all transactions that are
//!    older than these. *Else* a late or repeated request to prepare is carried out again, or
//!    leaves locks behind. `resource::a_participant_never_takes_part_twice`,
//!    `resource::an_abort_before_the_request_to_prepare_leaves_no_lock`,
//!    `resource::memory_is_bounded_and_older_transactions_are_refused`.
//!
//! ## Decisions
//!
//! 5. **The record in the log decides.** Neither the caller nor a participant learns of a commit
//!    before the log has confirmed it. *Else* a crash of the coordinator can lose the commit after
//!    one participant has carried it out.
//!    `coordinator::a_commit_is_announced_only_after_the_log_has_recorded_it`.
//! 6. **The first decision is final**, even if a later request proposes another decision. *Else* a
//!    blocked participant gets an abort, and a later commit contradicts it.
//!    `decisions::the_first_decision_stands`,
//!    `coordinator::the_logs_decision_overrides_the_proposed_one`.
//! 7. **Abort is presumed** (R\*): an abort needs no record, and an unknown transaction counts as
//!    aborted. *Else* every refusal causes a write to the log, and the participants must
//!    acknowledge the abort. `coordinator::one_refusal_aborts_and_nothing_is_recorded`.
//! 8. **After the coordinator has asked the log, only the log decides.** The coordinator repeats
//!    its request until the log answers. A refusal by the log counts as an abort only if every
//!    earlier attempt has certainly had no effect. *Else* the client learns of an abort although
//!    the transaction was committed. `coordinator::a_slow_log_is_asked_again_until_it_answers`,
//!    `coordinator::a_log_that_failed_and_then_refuses_is_asked_to_record_the_abort`.
//! 9. **An ended epoch commits nothing more**, and no epoch is assigned twice. A coordinator that
//!    restarts ends its earlier epoch. *Else* a late request of a dead coordinator commits after
//!    its participants have learned of an abort.
//!    `decisions::an_ended_epoch_commits_nothing_and_is_never_reused`,
//!    `coordinator::a_coordinator_whose_epoch_ended_does_not_guess_an_abort`.
//! 10. **A decision is kept as long as a request to commit can arrive**: until the epoch's floor is
//!     above the transaction, or the epoch has ended. *Else* a late request to commit finds no
//!     decision because the log has removed it, and the log records the commit again.
//!     `decisions::an_abort_is_kept_while_a_request_to_commit_may_arrive`,
//!     `decisions::a_completed_commit_is_not_recorded_again`.
//! 11. **Read-only transactions also ask the log** whether it has recorded an abort, although they
//!     write nothing. *Else* a blocked participant can get an abort from the log and release its
//!     locks, while a second participant has not taken any locks yet. The two participants then
//!     read their data at two different moments.
//!     `decisions::read_only_transactions_learn_of_an_abort`.
//!
//! ## Lost participants and coordinators
//!
//! 12. **A blocked participant asks the log**, repeatedly and with growing pauses. *Else* the locks
//!     of a dead coordinator's transactions stay for ever.
//!     `resource::a_blocked_participant_keeps_asking`.
//! 13. **A commit is kept until every participant has carried it out.** After a while the
//!     coordinator stops sending the commit to an unreachable participant. Later the coordinator
//!     gets the commit from the log and resumes the delivery. *Else* the commits for an unreachable
//!     participant fill the coordinator's memory, or this participant never learns the outcome.
//!     `coordinator::an_undeliverable_commit_is_dropped_and_adopted_later`.
//!
//! ## Fewer steps
//!
//! 14. **A single participant decides by itself**, in one write. If the participant does not
//!     answer, the outcome is unknown. The participant stores each answer, even a refusal. *Else* a
//!     repeated request is carried out a second time, or is carried out although a refusal was
//!     reported. `coordinator::a_single_participant_decides_in_one_phase`,
//!     `resource::a_single_participant_repeats_its_answer_after_a_crash`,
//!     `coordinator::a_single_silent_participant_leaves_the_outcome_unknown`.
//! 15. **The last agent needs only one write** (R\*, BHG 7.4). If the log has its own part, the log
//!     checks this part. One write then carries out the part and records the decision. *Else* this
//!     part costs one more round trip and one more record.
//!     `coordinator::the_coordinators_own_part_is_decided_with_the_record`.
//! 16. **The last agent can wait for its locks.** If the caller gives up, the log records an abort
//!     and stops the wait. *Else* the other participants keep their locks for a transaction that is
//!     no longer needed. `coordinator::a_caller_that_gives_up_ends_the_wait_of_the_last_agent`,
//!     `coordinator::a_log_that_waits_for_locks_is_not_asked_again`.
//!
//! ## Waiting and limits
//!
//! 17. **A first attempt never waits for locks. After too many refusals, the next attempt waits in
//!     a queue.** In that attempt, the coordinator asks the participants in ascending order of
//!     their ids, and no later transaction overtakes the waiting one. *Else* two transactions wait
//!     for each other, or a writer waits for ever. `locks::readers_do_not_starve_a_waiting_writer`,
//!     `locks::the_table_grants_the_same_locks_as_a_simple_model`,
//!     `coordinator::a_patient_attempt_asks_participants_in_ascending_order`.
//! 18. **Everything is bounded**, and a request beyond a limit gets a specific error. *Else* one
//!     slow participant uses up the memory.
//!     `coordinator::transactions_beyond_the_limits_do_not_begin`,
//!     `resource::a_full_participant_refuses_until_there_is_room`,
//!     `decisions::requests_beyond_the_limits_are_refused`.
//!
//! ## Several logs
//!
//! 19. **A transaction's id names its log**, and only this log knows the outcome. *Else* two logs
//!     use the same id for different transactions. Then a participant mistakes one transaction for
//!     the other, or learns the wrong outcome. `decisions::two_logs_never_assign_the_same_epoch`,
//!     `decisions::a_log_does_not_decide_for_another_log`,
//!     `resource::the_old_epochs_of_one_log_do_not_affect_another_log`.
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

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Whether this variant of `Mutant`, a deliberate bug for tests, is switched on.
#[cfg(feature = "mutants")]
macro_rules! mutant {
    ($variant:ident) => {
        $crate::Mutant::$variant.is_on()
    };
}

/// Always `false`, because this build has no mutants.
#[cfg(not(feature = "mutants"))]
macro_rules! mutant {
    ($variant:ident) => {
        false
    };
}

mod by_txn;
pub mod coordinator;
mod decision_log;
pub mod decisions;
mod ids;
pub mod locks;
mod message;
#[cfg(feature = "mutants")]
mod mutant;
mod participant;
pub mod resource;
mod transaction;

pub use coordinator::{
    Answer, BeginError, Cause, Coordinator, CoordinatorConfig, CoordinatorStatus,
};
pub use decision_log::{
    Decision, DecisionLog, Listener, LogError, LogRefusal, Proposal, Unfinished, Verdict,
};
pub use decisions::{DecisionRecord, Decisions, DecisionsConfig, Recorded};
pub use ids::{Epoch, ParticipantId, TxnId};
pub use locks::{Lock, LockTable};
pub use message::{Reply, Request};
#[cfg(feature = "mutants")]
pub use mutant::Mutant;
#[doc(hidden)]
pub use participant::InDoubtMissing;
pub use participant::{OnePhase, Participant, ParticipantError};
pub use resource::{ResourceManager, ResourceManagerConfig, ResourceRecord, ResourceStatus};
pub use transaction::{AllPrepared, Outcome, Patience, Refusal, Rule, Transaction, Vote};

/// The type of the futures that this crate's traits return.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
