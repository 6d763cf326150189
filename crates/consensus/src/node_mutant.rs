//! Known bugs of the whole node and of its commands. [`Mutant`](crate::Mutant) has the bugs of the
//! code that decides, and says how the switches work.

use crate::mutant::mutants;

mutants! {
    /// A known bug of the whole node or of a command, which a test can switch on.
    #[doc(hidden)]
    #[non_exhaustive]
    NodeMutant:

    /// `archive restore` replaces the users of a cluster that is in service.
    RestoreIntoService = "restore-into-service",
    /// A store that continues another past has the same `cluster_id` as before.
    TimelineKeepsId = "timeline-keeps-id",
    /// A rewind or a restore opens a standby for writes.
    RestoreOpensStandby = "restore-opens-standby",
    /// A rewind does not ask the cluster to upload the changes that wait.
    RewindWithoutUpload = "rewind-without-upload",
    /// A rewind of one store tears its transactions with another store.
    RewindTearsTransactions = "rewind-tears-transactions",
    /// A rewound store serves before it has its other replicas.
    RewoundWithOneReplica = "rewound-with-one-replica",
    /// A new store admits the clients of a former store, whose credentials are in the directory.
    FormerCredentialsReused = "former-credentials-reused",
    /// An uploader continues an object that is no longer in the bucket.
    UploadContinuesLostObject = "upload-continues-lost-object",
    /// A change of access waits for the next regular upload.
    RevocationWaits = "revocation-waits",
    /// The archive dates changes by the clock of the uploader alone.
    OwnClockTrusted = "own-clock-trusted",
    /// A standby follows a source that has another past.
    StandbyIgnoresTimeline = "standby-ignores-timeline",
    /// After a start, a replica serves weak reads from its checkpoint.
    CheckpointShown = "checkpoint-shown",
    /// After a start, a replica checks stale reads against the users in its checkpoint.
    OutdatedUsersTrusted = "outdated-users-trusted",
    /// A node is ready although its replicas have not caught up.
    ReadyWhileBehind = "ready-while-behind",
    /// A leader with a slow disk resigns, although no other disk is faster.
    SlowLeaderResigns = "slow-leader-resigns",
    /// A node keeps a silent connection to a peer until TCP gives up.
    SilentConnectionKept = "silent-connection-kept",
    /// A sick node keeps its clients and its leaderships.
    SickNodeServes = "sick-node-serves",
    /// A dry run does not replay the archive, so it misses a key that is not there.
    DryRunSkipsReplay = "dry-run-skips-replay",
    /// A repeated rewind says "unchanged" without a look at the store's data.
    UnchangedWithoutRead = "unchanged-without-read",
    /// `init add` does not learn the settings with which the members run.
    SetupsNotReported = "setups-not-reported",
    /// The nodes do not learn of revoked keys.
    RevokedKeysAdmitted = "revoked-keys-admitted",
    /// No store is stopped before it fills a disk.
    GrowthUnchecked = "growth-unchecked",
    /// The planner does not know the disks.
    MovesIgnoreDisks = "moves-ignore-disks",
    /// A follower sleeps again although it holds an undecided entry.
    SleepsUndecided = "sleeps-undecided",
    /// A leader sleeps again although its work is not done.
    SleepsUnfinished = "sleeps-unfinished",
    /// A leader sends no heartbeats after work, although a follower needs them.
    LightSleepAssumed = "light-sleep-assumed",
    /// A leader in a light sleep serves reads without a round.
    SleepConfirmsReads = "sleep-confirms-reads",
    /// A late read round asks no further followers.
    LateRoundWaits = "late-round-waits",
    /// A forwarded call of the gateway loses the host name of its store. `MemberList` then returns
    /// addresses that lead the client to the store `default`.
    ForwardLosesHost = "forward-loses-host",
    /// A member forwards the certificate names that a client has put into its own metadata.
    ForgedNameForwarded = "forged-name-forwarded",
    /// A member confirms a token to another member, although a different store has issued it.
    TokenOfAnyStore = "token-of-any-store",
    /// A gRPC call counts against the limits of the store that the gateway's header names, although
    /// the call goes to a different store.
    NeighbourPays = "neighbour-pays",
    /// A store gets new keys although its memory for keys is full.
    KeysExceedMemory = "keys-exceed-memory",
}
