//! The rules of the protocol, with their reasons and their tests.
//!
//! The [overview](super::overview) explains the terms, and names the sources.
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

#[cfg(doc)]
use crate::resource;
