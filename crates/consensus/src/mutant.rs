//! Known bugs that can be switched on at run time, to show whether the tests find them.
//!
//! This module exists only with the feature `mutants`. Code that contains such a bug asks
//! `mutant!(Variant)`, or `node_mutant!(Variant)` for a bug of the whole node. With the feature,
//! the macro calls [`Mutant::is_on`]. Without the feature, the macro is `false`:
//!
//! ```text
//! let is_durable = is_durable || mutant!(TraceForgottenEarly);
//! ```
//!
//! If the bug needs more work, put the macro first in the condition, so that other builds skip this
//! work. Put a long bug into a function at the end of the file. Use one macro per condition,
//! because Clippy would see `false || false` in a build without the feature.
//!
//! A simulator switches a bug on for its own thread, so that several seeds can run in parallel. A
//! process with real threads switches the bug on for all its threads. If a thread and its process
//! have both selected a bug, the thread uses its own selection.

/// Defines an enum of bugs, with their names and their switches.
macro_rules! mutants {
    ($(#[$of_enum:meta])* $mutant:ident: $($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        thread_local! {
            static HERE: std::cell::Cell<Option<$mutant>> = const { std::cell::Cell::new(None) };
        }
        static EVERYWHERE: std::sync::OnceLock<$mutant> = std::sync::OnceLock::new();

        $(#[$of_enum])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $mutant {
            $($(#[$doc])* $variant,)*
        }

        impl $mutant {
            /// All bugs.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name that selects the bug.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The bug with this name.
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|mutant| mutant.name() == name)
            }

            /// Whether this bug is selected.
            #[must_use]
            pub fn is_on(self) -> bool {
                HERE.get().or_else(|| EVERYWHERE.get().copied()) == Some(self)
            }

            /// Selects a bug for this thread. With `None`, the thread uses the bug that the process
            /// selected.
            pub fn choose_here(chosen: Option<Self>) {
                HERE.set(chosen);
            }

            /// Selects the bug for every thread that has not selected a bug itself. Only the first
            /// call has an effect. Returns whether this call was the first.
            pub fn choose_everywhere(self) -> bool {
                EVERYWHERE.set(self).is_ok()
            }
        }
    };
}
pub(crate) use mutants;

mutants! {
    /// A known bug that a test can switch on. Most of these bugs have occurred in similar systems.
    Mutant:

    // Bugs of the consensus engines: promises and durability.

    /// A follower acknowledges entries before its disk holds them.
    AcknowledgedBeforeDurable = "acknowledged-before-durable",
    /// A leader counts its own entries towards a quorum before its disk holds them.
    CommittedBeforeOwnDurable = "committed-before-own-durable",
    /// A vote is sent and counted before it is durable.
    VoteBeforeDurable = "vote-before-durable",
    /// A replica writes entries first, and writes the new term and its vote only in a later batch.
    MetaAfterEntries = "meta-after-entries",
    /// A write completes after its entries were truncated and replaced. The replica wrongly treats
    /// the replacement entries as durable.
    LateDurableOfOldTerm = "late-durable-of-old-term",
    /// Entries are delivered to the state machine although the replica's log can still lose them.
    AppliedBeyondLog = "applied-beyond-log",
    /// A truncated proposal is immediately reported as dropped, although it can still be chosen.
    TruncatedReportedDropped = "truncated-reported-dropped",

    // Bugs of the host: forwarded commands.

    /// When the leader changes, a host immediately forwards a command again, to the new leader. But
    /// the copy that went to the old leader can still be chosen.
    ForwardedAgainAtOnce = "forwarded-again-at-once",
    /// A leader proposes every forwarded command that arrives, even a late or duplicate command.
    ForwardTakenTwice = "forward-taken-twice",

    // Bugs of the consensus engines: elections.

    /// A leader that has lost its quorum does not step down. In Raft's terms, the group has
    /// pre-vote but no check-quorum.
    PreVoteWithoutCheckQuorum = "pre-vote-without-check-quorum",
    /// A leader or candidate still uses an old term, and the other replicas do not tell it that
    /// this term has ended.
    StaleTermNotTold = "stale-term-not-told",
    /// When a replica grants a pre-vote, it treats the pre-vote as contact with a leader.
    PreVoteRefreshesContact = "pre-vote-refreshes-contact",
    /// A replica votes immediately after a reboot, although it may have promised its leader that it
    /// would not vote.
    BootedReplicaVotes = "booted-replica-votes",
    /// A leader with a hanging disk continues to lead.
    HangingDiskKeepsLeadership = "hanging-disk-keeps-leadership",
    /// The target of a leadership transfer asks for pre-votes first. The transfer fails, because
    /// replicas that still hear from the old leader refuse pre-votes.
    TransferBlockedByPreVote = "transfer-blocked-by-pre-vote",
    /// A leader transfers leadership to a non-voter, which then becomes the leader.
    TransferToNonVoter = "transfer-to-non-voter",
    /// The answers of non-voters are counted as votes.
    NonVotersCounted = "non-voters-counted",
    /// A replica that lost its disk returns under its old id.
    DiskLossSameId = "disk-loss-same-id",

    // Bugs of the consensus engines: membership changes.

    /// A replica starts to use a new configuration only when the configuration is committed. The
    /// replica should use the configuration as soon as its log contains it.
    ConfigActiveOnApply = "config-active-on-apply",
    /// A leader accepts a membership change before an entry of its term is committed.
    ChangeBeforeOwnTerm = "change-before-own-term",
    /// Only the leader that began a joint configuration can end it. If this leader fails, the
    /// configuration stays joint.
    JointNeverLeft = "joint-never-left",
    /// A replica installs a snapshot, but keeps its own earlier membership instead of the
    /// snapshot's membership.
    SnapshotStaleMembership = "snapshot-stale-membership",
    /// A removed replica returns under its old id with an empty disk.
    ReplicaIdReused = "replica-id-reused",

    // Bugs that only Paxos can have.

    /// A new Paxos leader also recovers the slots that follow a membership change in the log. But
    /// only the next configuration may decide these slots.
    RecoveredBeyondStop = "recovered-beyond-stop",
    /// A new leader fills every gap of its own log with a no-op, even if other replicas accepted an
    /// entry for that slot.
    GapOverwritten = "gap-overwritten-by-noop",
    /// An acceptor loses its promise at a restart.
    PromiseLostOnRestart = "promise-lost-on-restart",
    /// After a membership change, a leader commits entries with one voter fewer than a quorum.
    CommitQuorumTooSmall = "commit-quorum-too-small-after-reconfiguration",

    // Bugs of the consensus engines: reads.

    /// Followers promise not to elect another leader for some time, and the leader's lease lasts
    /// for all of this time. The lease must be shorter, because clocks drift.
    LeaseIgnoresDrift = "lease-ignores-drift",
    /// A leader keeps its lease although it has told a transfer target to start an election.
    LeaseKeptInTransfer = "lease-kept-in-transfer",
    /// The target of an old leadership transfer starts its election late, when a newer leader
    /// already holds a lease. A replica supports the election, and so breaks its promise to the
    /// newer leader.
    LateHeirBreaksLease = "late-heir-breaks-lease",
    /// A leader confirms reads before it has committed an entry of its term.
    ReadBeforeCommitInTerm = "read-before-commit-in-term",
    /// A follower uses the same request id each time that it asks the leader at which slot reads
    /// are safe. So the follower mistakes a late answer to an old request for the answer to a newer
    /// one.
    ReadIdReused = "read-id-reused",

    // Bugs of the storage.

    /// The log's sync does nothing.
    LogSyncDoesNothing = "log-sync-does-nothing",
    /// A failed sync of the log is retried. If the retry succeeds, the data is considered durable.
    FailedSyncRetried = "failed-sync-retried",
    /// A write to the log ignores a full disk.
    FullDiskIgnored = "full-disk-ignored",
    /// An incomplete write at the end of the log (a *torn tail*) is treated as damage.
    TornTailIsDamage = "torn-tail-is-damage",
    /// Damage in the middle of the log is treated as a torn tail, which is an incomplete write at
    /// the end of the log.
    DamageIsTornTail = "damage-is-torn-tail",
    /// The log mistakes leftover frames in a recycled segment for its newest frames.
    StaleFramesPass = "stale-frames-pass",
    /// The directory entry of a new segment file is not made durable.
    NewNameNotSynced = "new-name-not-synced",
    /// A segment is deleted before the record of its deletion is durable.
    ReclaimedBeforeFloor = "reclaimed-before-floor-is-durable",
    /// The log drops entries that a checkpoint covers, although this checkpoint was never written
    /// to disk.
    LogCutBeforeState = "log-cut-before-state-is-persisted",
    /// A checkpoint's log position is not written atomically with its data.
    AppliedIndexNotAtomic = "applied-index-not-atomic",
    /// A snapshot that arrives late replaces entries that the replica has already acknowledged.
    DelayedSnapshotForgets = "delayed-snapshot-forgets",
    /// A replica accepts the pieces of a snapshot without checking that they belong together. It
    /// also ignores the count and the hash in the last piece. So the replica can mix pieces of two
    /// snapshots.
    SnapshotsMixed = "snapshots-mixed",
    /// After the first quota alarm, a replica refuses new data whenever its own state is too large,
    /// even if the alarm is no longer active.
    OwnSizeRefuses = "own-size-refuses",
    /// A snapshot does not contain the alarms of the group.
    AlarmLostInSnapshot = "alarm-lost-in-snapshot",
    /// A replica replaces its state with a snapshot although the snapshot's `LogOp::Reset` is not
    /// yet durable in the log.
    SwitchedBeforeReset = "switched-before-reset",
    /// After a boot, the store continues from the highest revision of its keys. But compaction may
    /// have removed keys with higher revisions.
    RevisionFromKeys = "revision-from-keys",

    // Bugs of the host: missing limits for background work.

    /// While a checkpoint runs, a replica keeps applying entries. Nothing limits how much applied
    /// data exists only in memory.
    AppliedWithoutLimit = "applied-without-limit",
    /// A node sends snapshots faster than the limit allows.
    ServedWithoutLimit = "served-without-limit",
    /// Snapshot pieces are not served in turns: one node gets all its requested pieces before other
    /// nodes get any.
    ServedOutOfTurn = "served-out-of-turn",

    // Bugs in the management of stores. The *catalog* is the list of all stores and their replicas.

    /// After a store was permanently deleted, the catalog reuses its group id for the next new
    /// store.
    GroupIdReused = "group-id-reused",
    /// The catalog gives the id of a removed replica to a new replica.
    StoreReplicaIdReused = "store-replica-id-reused",
    /// A node that lost its disk returns with the id of its old data directory.
    DirectoryNumberKept = "directory-number-kept",
    /// A node destroys a replica as soon as the catalog no longer wants this replica. But the
    /// store's group still needs the replica.
    DestroyedBeforeRemoved = "destroyed-before-removed",
    /// A node forgets too early that it has destroyed a replica. The node's copy of the catalog is
    /// not durable yet, so a crash can bring back an older catalog that still lists the replica.
    TraceForgottenEarly = "trace-forgotten-early",
    /// After a restart, a node forgets that it has destroyed a replica, although its copy of the
    /// catalog has not caught up yet.
    TraceForgottenUnconfirmed = "trace-forgotten-unconfirmed",
    /// The leader of a store bases its next step on a membership that is not committed yet.
    StepFromUnsettled = "step-from-unsettled",
    /// The deletion of a store is acknowledged before the store's own log contains the seal. The
    /// seal is the command after which the store refuses requests.
    DeletedWithoutSeal = "deleted-without-seal",
    /// An old seal arrives late and replaces a newer seal. A seal is the command that marks a store
    /// as deleted or as not deleted.
    OldSealWins = "old-seal-wins",

    // Bugs of transactions over several stores. In such a transaction, each store has a *part*, and
    // the *anchor* is the store that decides the outcome.

    /// A transaction's id does not include its anchor (the store that decides the outcome). So two
    /// transactions with different anchors can have the same id.
    IdsWithoutAnchor = "ids-without-anchor",
    /// The anchor is not always the store with the highest id. So two transactions over the same
    /// stores can choose different anchors and deadlock. The anchor is the store that decides the
    /// outcome.
    AnchorOfAnyOrder = "anchor-of-any-order",
    /// A checkpoint omits the prepared parts of transactions. It also omits the commands that wait
    /// for locks.
    LocksNotInCheckpoint = "locks-not-in-checkpoint",
    /// A command for a single store ignores the locks of transactions.
    CommandPassesLocks = "command-passes-locks",
    /// A linearizable read ignores the locks of transactions.
    ReadPassesLocks = "read-passes-locks",
    /// A store does not check the request id of a command that has waited for locks.
    WaitingCommandAppliedTwice = "waiting-command-applied-twice",
    /// The expiry of a lease waits for the locks of transactions.
    ExpiryWaits = "expiry-waits",
    /// The expiry of a lease ignores the locks of transactions.
    ExpiryPassesLocks = "expiry-passes-locks",
    /// A part of a transaction attaches keys to leases, but does not lock these leases.
    PutLeavesLeaseFree = "put-leaves-lease-free",
    /// A part of a transaction locks the keys of its success operations, but not the keys of its
    /// failure operations.
    OneBranchLocked = "one-branch-locked",
    /// A part of a transaction does not lock the keys of nested transactions.
    NestedNotLocked = "nested-not-locked",
    /// A store votes on a transaction without checking whether the operations of the store's part
    /// would fail.
    BranchNotTried = "branch-not-tried",
    /// A store checks its quota again when it finishes a committed part. If the store has become
    /// full since its vote, it skips the part.
    QuotaCheckedAtFinish = "quota-checked-at-finish",
    /// When a store is deleted, it forgets its prepared parts and the outcomes that it has decided.
    SealEndsParts = "seal-ends-parts",
    /// The data of a deleted store is removed although the store has unfinished transactions.
    PurgeDoesNotWait = "purge-does-not-wait",
    /// If the coordinator of a transaction does not answer, a store aborts its prepared part
    /// without asking for the outcome.
    PartAbortsAlone = "part-aborts-alone",
    /// After the coordinator of a transaction is lost, a store with a prepared part never asks for
    /// the outcome. The store's leader should ask the anchor, which decides the outcome.
    LostPartNeverAsks = "lost-part-never-asks",
    /// A coordinator does not notice that a member has lost its power. It sends each step of a
    /// transaction to this member first.
    WaitsForSilentMember = "waits-for-silent-member",
    /// A command does not wait for earlier commands that wait for the same locks.
    CommandOvertakes = "command-overtakes",
    /// A store prepares a part although the client has no permission for it.
    PartWithoutPermission = "part-without-permission",
    /// The hash of the history depends on the prepared parts.
    LocksInHistoryHash = "locks-in-history-hash",

    // Bugs of the service.

    /// A watch that starts at a future revision gets events from before this revision.
    FutureWatchSeesOld = "future-watch-sees-old-events",
    /// A watch with a slow client loses events, because the watch skips to the newest events.
    StarvedWatchLoses = "starved-watch-loses-events",
    /// If the events that a watch needs next were compacted, the watch skips them without telling
    /// its client.
    CompactedWatchGoesOn = "compacted-watch-goes-on",
    /// A watch stream reports progress up to revision R, although some of its watches have not
    /// delivered all events up to R.
    ProgressAheadOfEvents = "progress-ahead-of-events",
    /// If a progress report of a watch stream has to wait for the delivery of events, the report
    /// contains revision 0.
    ProgressOfRevisionZero = "progress-of-revision-0",
    /// A waiting client gets the lock when it is next in the queue, even if the client's lease has
    /// expired.
    LockAfterLeaseExpired = "lock-after-lease-expired",
    /// A member does not check how old its last read barrier is. So a member with an outdated state
    /// can tell a waiting client that the client has the lock.
    TurnOfAnyAge = "turn-of-any-age",
    /// An operation with a fencing token is executed even if another client already owns the lock.
    LockWithoutFencing = "lock-without-fencing",
    /// A new leader ignores the remaining time of each lease, and lets the lease expire after one
    /// election timeout.
    LeaseShortened = "lease-shortened-by-new-leader",
    /// A new leader doubles the remaining time of each lease.
    LeaseProlonged = "lease-prolonged-by-new-leader",
    /// If a client repeats a request, the request is applied twice.
    RetryAppliedTwice = "retry-applied-twice",
    /// A range read in a transaction does not see earlier puts of the same transaction.
    PutInvisibleToRange = "put-invisible-to-later-range",

    // Bugs of the transport.

    /// The decoder trusts a length field in a message without checking it.
    LengthBelieved = "length-believed",
}

impl Mutant {
    /// Whether the bug is in the code that creates, moves and removes stores.
    #[must_use]
    pub fn is_of_stores(self) -> bool {
        use Mutant::{
            DeletedWithoutSeal, DestroyedBeforeRemoved, DirectoryNumberKept, GroupIdReused,
            OldSealWins, StepFromUnsettled, StoreReplicaIdReused, TraceForgottenEarly,
            TraceForgottenUnconfirmed,
        };
        matches!(
            self,
            GroupIdReused
                | StoreReplicaIdReused
                | DirectoryNumberKept
                | DestroyedBeforeRemoved
                | TraceForgottenEarly
                | TraceForgottenUnconfirmed
                | StepFromUnsettled
                | DeletedWithoutSeal
                | OldSealWins
        )
    }

    /// Whether a test of `conclave-kv` detects the bug. The simulator cannot detect these bugs,
    /// because they change no answer that its clients check.
    #[must_use]
    pub fn has_own_test(self) -> bool {
        matches!(
            self,
            Self::CommandOvertakes | Self::PartWithoutPermission | Self::LocksInHistoryHash
        )
    }

    /// Whether the simulator of transactions over several stores detects the bug.
    #[must_use]
    pub fn is_of_transactions(self) -> bool {
        matches!(
            self,
            Self::IdsWithoutAnchor
                | Self::AnchorOfAnyOrder
                | Self::LocksNotInCheckpoint
                | Self::CommandPassesLocks
                | Self::ReadPassesLocks
                | Self::WaitingCommandAppliedTwice
                | Self::ExpiryWaits
                | Self::ExpiryPassesLocks
                | Self::PutLeavesLeaseFree
                | Self::OneBranchLocked
                | Self::NestedNotLocked
                | Self::BranchNotTried
                | Self::QuotaCheckedAtFinish
                | Self::SealEndsParts
                | Self::PurgeDoesNotWait
                | Self::PartAbortsAlone
                | Self::LostPartNeverAsks
                | Self::WaitsForSilentMember
        )
    }

    /// Whether only Paxos can have the bug.
    #[must_use]
    pub fn is_of_paxos(self) -> bool {
        use Mutant::{
            CommitQuorumTooSmall, GapOverwritten, LateHeirBreaksLease, PromiseLostOnRestart,
            RecoveredBeyondStop,
        };
        matches!(
            self,
            RecoveredBeyondStop
                | GapOverwritten
                | PromiseLostOnRestart
                | CommitQuorumTooSmall
                | LateHeirBreaksLease
        )
    }

    /// Whether only Raft can have the bug. The same behaviour is correct in Paxos. In Paxos, a
    /// configuration takes effect only after it is chosen, and a new leader can accept a membership
    /// change immediately. Paxos also writes a record with each snapshot, and the sync of this
    /// record covers the reset of the log.
    #[must_use]
    pub fn is_of_raft(self) -> bool {
        matches!(
            self,
            Self::ConfigActiveOnApply | Self::ChangeBeforeOwnTerm | Self::SwitchedBeforeReset
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_find_their_mutant() {
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::named(mutant.name()), Some(*mutant));
        }
        assert_eq!(Mutant::named("none"), None);
    }

    #[test]
    fn a_threads_choice_does_not_affect_other_threads() {
        Mutant::choose_here(Some(Mutant::ReadIdReused));
        assert!(Mutant::ReadIdReused.is_on() && !Mutant::LogSyncDoesNothing.is_on());
        let elsewhere = std::thread::spawn(|| Mutant::ReadIdReused.is_on()).join();
        assert!(!elsewhere.unwrap());
        Mutant::choose_here(None);
        assert!(!Mutant::ReadIdReused.is_on());
    }
}
