//! Imitates a program that uses the types of the first released version. Such a program can match
//! all variants of an enum, and can create a struct with all its fields. So the released enums and
//! structs must stay as they are: this file no longer compiles if one of them changes.
//!
//! There are two exceptions: structs with options, such as `Config` and `HostConfig`, and the
//! simulator's `Counters`. These structs can get new fields, because a program starts with default
//! values and changes only some fields.

#![allow(deprecated, reason = "programs can still use the released names")]

/// Matches all variants of each enum.
macro_rules! enums {
    ($($name:ty: $($variant:ident)+;)+) => {$(
        const _: fn(&$name) = |value| {
            type Released = $name;
            match value {
                $(Released::$variant { .. })|+ => {}
            }
        };
    )+};
}

/// Names all fields of each struct.
macro_rules! structs {
    ($($name:ty: $($field:ident)+;)+) => {$(
        const _: fn(&$name) = |value| {
            type Released = $name;
            let Released { $($field: _),+ } = value;
        };
    )+};
}

enums! {
    conclave_api::errors::Code: Canceled InvalidArgument DeadlineExceeded NotFound PermissionDenied
        ResourceExhausted FailedPrecondition OutOfRange Unavailable DataLoss Unauthenticated;
    conclave_client::By: Key Version Created Modified Value;
    conclave_client::EventKind: Put Delete;
    conclave_client::Is: Equal NotEqual Less Greater;
    conclave_client::Isolation: Serializable Snapshot;
    conclave_client::Op: Get Put Delete Txn;
    conclave_client::OpAnswer: Get Put Delete Txn;
    conclave_client::RequestIds: Detect Honoured Ignored;
    conclave_commit::CommitError: Aborted NotBegun NotRegistered Closed Unknown;
    conclave_commit::WalLogError: Directory Log Foreign Closed;
    conclave_commit::postgres::PostgresError: Postgres Disabled Domain Busy Silent Answer;
    conclave_consensus::ChangeError: Nothing Joint UnknownReplica NotLearner NodeTaken NoVoters
        IdsExhausted TooManyMembers Quorums;
    conclave_consensus::Class: Beat Control Append Bulk;
    conclave_consensus::ConfigError: Length Version TooManyMembers Inconsistent Quorums;
    conclave_consensus::Effect: Send Write Persist Commit Lost ReadReady ReadFailed ReadLog
        FetchSnapshot InstallSnapshot Membership Role;
    conclave_consensus::Head: Numbers Bytes;
    conclave_consensus::Input: Tick Message Peer Propose ReadBarrier Reconfigure Transfer Persisted
        LogRead SnapshotReady SnapshotFailed SnapshotInstalled Applied Compacted;
    conclave_consensus::Kind: Command Noop Config;
    conclave_consensus::LogOp: Meta Put Accept TruncateFrom CutBelow Reset;
    conclave_consensus::LogSlice: Entries Compacted;
    conclave_consensus::MembershipChange: AddLearner AddVoter Promote Remove SetQuorums;
    conclave_consensus::Outcome: Dropped Unknown;
    conclave_consensus::QuorumsError: Apart Size;
    conclave_consensus::ReadError: NoLeader LeaderChanged Busy;
    conclave_consensus::ReadMode: Quorum Lease Follower;
    conclave_consensus::SettingsError: Zero ElectionTooShort ElectionTooLong DriftTooLarge
        MessageTooLarge Order;
    conclave_consensus::StepError: BadMessage NotLeader Busy TooLarge NotTransferable NotServing
        Change ChangeInProgress LearnerNotReady Unsupported Broken;
    conclave_hashring::DecodeError: Magic Format Length Checksum Table NotCanonical;
    conclave_hashring::KeyError: Slots Twice NoSuchSlot DepthZero TooMany TooLong;
    conclave_hashring::NodesError: Empty Twice TooMany Unknown Weighted;
    conclave_hashring::PlanError: NoNodes TooManyNodes IdTwice NameTwice TooFewNodes TooFewZones Pin
        PinsCollide Sizes Unplaceable Table;
    conclave_hashring::Policy: Hash Colocate Pin;
    conclave_hashring::Reason: Vacant Gone Drains Pinned ZoneShared AboveBound BelowBound MakesRoom;
    conclave_hashring::TableError: Rows Replicas Nodes Shape Twice Version NoSuchSlot NotThere
        ChangedTwice Exhausted;
    conclave_kv::Duty: Rest Confirm TakeOver Propose;
    conclave_kv::HistoryError: Compacted Engine;
    conclave_kv::KvError: Etcd RevisionPassed TooManyNodes NodeTooLarge TooManyLeases RequestTooOld
        AnswerNotKept Malformed Unimplemented Engine;
    conclave_kv::LeaseChange: Granted Ended;
    conclave_kv::OpenError: Engine;
    conclave_kv::Proposed: Applied Dropped Unknown;
    conclave_kv::Renewal: Renewed Unknown Later;
    conclave_kv::Reply: Put DeleteRange Txn Compaction Registry LeaseGrant LeaseRevoke
        LeaseCheckpoint;
    conclave_kv::command::Revision: Next At;
    conclave_kv::queue::Turn: Owns Waits Confirm Lost;
    conclave_kv::watch::Body: Created Refused Canceled Compacted Progress Events;
    conclave_kv::watch::Refusal: EmptyRange DuplicateId Etcd;
    conclave_kv::watch::Work: Newest History;
    conclave_node::Engine: Raft Paxos;
    conclave_node::JoinError: Alone Nobody NotAMember OtherEngine Unequal NobodyElse OtherName Runs
        TooFew;
    conclave_node::NodeError: Config Identity Listen Bind DataDir LogDir Log LogMissing State Store
        Boot Quorums Engine Join Dismissed Peers Threads Halted;
    conclave_node::RunError: Logging Process Node;
    conclave_node::awaited::Awaited: Key Folder;
    conclave_node::backend::BarrierError: Overloaded NoLeader LeaderChanged Stopped;
    conclave_node::backend::Change: Add Remove Update Promote Replace;
    conclave_node::backend::ProposeError: Overloaded NoLeader Dropped TooLarge Unknown Stopped;
    conclave_node::config::ClusterState: New Existing;
    conclave_node::config::ConfigError: UnknownFlag NotAFlag Command MissingValue InvalidValue
        NotServed NotUnicode File FileForm Url Members NotAdvertised Zero ElectionTooShort
        ElectionTooLong ClusterState Name NotAMember DuplicateUrl AdvertiseMismatch ListenTwice
        QuorumAlone QuorumsOfRaft Quorums QuorumsOfExisting OutOfBounds;
    conclave_node::config::Invocation: Serve Print;
    conclave_node::config::LogFormat: Json Console;
    conclave_node::config::LogLevel: Debug Info Warn Error;
    conclave_node::config::LogOutput: Stderr Stdout File;
    conclave_node::config::Source: Flag Variable File Default;
    conclave_node::datadir::DataDirError: Io Locked Etcd Foreign Damaged Format Identity
        OtherCluster OtherEngine OtherQuorums OtherMember;
    conclave_node::engine::EngineError: Raft Paxos;
    conclave_node::front::ListenError: Bind Address Threads;
    conclave_node::identity::IdentityError: NotAMember SameId;
    conclave_node::logging::LoggingError: Open Twice;
    conclave_node::config::flags::Group: Member Clustering Security Auth Logging Monitoring
        Maintenance Unsafe;
    conclave_node::config::flags::Kind: Text Bool Number Duration;
    conclave_node::config::flags::Served: Yes NotYet;
    conclave_node::config::url::MembersError: NotNamed Url;
    conclave_node::config::url::UrlError: Tls Unix Scheme HostPort Path Empty NotAnIp;
    conclave_paxos::BootError: Config Quiesce Nobody Meta PromiseBehindLog Order Membership;
    conclave_raft::BootError: Config Nobody Quorums Meta TermBehindLog Gap TermFalls Membership;
    conclave_replica::BarrierError: Busy NoGroup Stopped;
    conclave_replica::BootError: Log OtherNode Record LogBehind Gap;
    conclave_replica::Fatal: Log State Broken Removed Panicked;
    conclave_replica::HostEffect: Send Log ReadLog Apply Install Failed ChangeRefused ReadReady
        ReadFailed StorePiece ForgetFetch ServePiece Role Membership Halt;
    conclave_replica::HostInput: Tick Packets Propose ProposeIn ReadBarrier Transfer Reconfigure
        Logged LogRead Applied Checkpointed PieceStored PieceStrange SnapshotStored SnapshotBroken
        Installed;
    conclave_replica::ProposeError: Busy NoLeader LeaderChanged TooLarge Unknown NoGroup Stopped;
    conclave_replica::ReconfigureError: NotLeader NotServing InProgress LearnerNotReady Change
        Unknown Dropped NoGroup Stopped Busy;
    conclave_replica::Served: Piece Later Gone Nothing;
    conclave_sim::check::Told: Asked Created Events Progress Compacted;
    conclave_sim::disk::Fate: Lost Kept Prefix Scattered;
    conclave_sim::disk::Lie: Lost Misdirected;
    conclave_sim::engine::Engine: Raft Paxos;
    conclave_sim::explore::Bug: AcknowledgesEarly StaleRecord ForgetsChanges;
    conclave_sim::explore::Move: Elect Silence Propose Remove Bring Lose Persist Crash;
    conclave_sim::history::Action: Put Delete Swap PutAll Compact Read Guarded Grant Revoke Expire
        Remaining;
    conclave_sim::history::Ending: Answered Refused Unknown;
    conclave_sim::history::Then: Hold Leave Write;
    conclave_sim::net::Cut: Isolate Mute Deafen Split Bridge Random Clog;
    conclave_sim::recovery::Case: QuorumLoss ConstrainedElection Chained LeaderLost TwoLost;
    conclave_sim::run::Load: Keys Sessions;
    conclave_sim::commit::anomalies::Ending: Read Nothing Unknown;
    conclave_sim::commit::audit::Answered: Committed Aborted Unknown;
    conclave_sim::commit::cluster::Body: Request Reply Question Told;
    conclave_sim::commit::cluster::Place: Coordinator Shard Log;
    conclave_sim::commit::ledger::Question: Open Decide Resolve Forget Unfinished;
    conclave_sim::commit::ledger::Told: Opened Decided Resolved Unfinished;
    conclave_sim::commit::shard::Op: Read Scan Append Add Absent;
    conclave_sim::commit::shard::Said: Reply Resolve Committed;
    conclave_storage::LogError: Damaged Foreign Full Io Failed Misuse;
    conclave_storage::Preparation: Background Inline;
    conclave_storage::StateError: Unsorted KeyTooLong NoGeneration InUse Closed Foreign Locked
        Damaged Full Engine;
    conclave_transport::BindError: InUse Io;
    conclave_transport::HandshakeError: Io Foreign Refused Unwelcome;
    conclave_transport::Lane: Consensus Bulk;
    conclave_transport::Packet: Consensus Alive Forward Refused Request Response SnapshotPull
        SnapshotPiece;
    conclave_transport::Refusal: Version Cluster Target SameId Removed Replaced Other;
    conclave_transport::codec::FrameError: TooLong Header TooMany Checksum Head Message Malformed;
    conclave_twopc::Answer: Committed Aborted Unknown;
    conclave_twopc::BeginError: NoEpoch Busy Nobody Twice TooMany;
    conclave_twopc::Cause: Refused Votes Timeout Cancelled Resolved Log;
    conclave_twopc::DecisionRecord: Opened Ended Decided Forgotten Allotted;
    conclave_twopc::LogError: Refused Unavailable;
    conclave_twopc::LogRefusal: EpochEnded Full NoOwnPart OwnPart;
    conclave_twopc::Outcome: Abort Commit;
    conclave_twopc::ParticipantError: Refused NotPrepared Unavailable;
    conclave_twopc::Patience: None InTurn;
    conclave_twopc::Refusal: Conflict Rejected Full Late EpochLate;
    conclave_twopc::Reply: Prepared Alone Refused Finished NotPrepared Unavailable;
    conclave_twopc::Request: Prepare CommitOnePhase Finish;
    conclave_twopc::ResourceRecord: Prepared Finished Alone Remembered EpochsFrom;
    conclave_twopc::Verdict: Outcome LastAgent;
    conclave_twopc::coordinator::Effect: OpenEpoch Ask Decide Forget Answer Breach;
    conclave_twopc::coordinator::Input: Tick Epoch Reply Decided Undecided Cancel Adopt;
    conclave_twopc::coordinator::StepError: Unknown Stranger Again Past Epoch;
    conclave_twopc::locks::Acquired: Granted Waiting;
    conclave_twopc::locks::LockError: Conflict Full Again;
    conclave_twopc::locks::Span: Key Range;
    conclave_twopc::resource::Effect: Work Persist Reply Undo Resolve;
    conclave_twopc::resource::Input: Tick Request Ready Resolved;
    conclave_twopc::resource::ResourceError: UnderWay Unknown;
    conclave_twopc::resource::Settled: Reply Commit;
}

structs! {
    conclave_client::Batch: revision events;
    conclave_client::Config: endpoints request_timeout attempt_timeout connect_timeout backoff_min
        backoff_max answer_bytes_max request_ids;
    conclave_client::Deleted: revision count previous;
    conclave_client::Event: kind kv previous;
    conclave_client::Found: revision kvs more count;
    conclave_client::KeyValue: key value create_revision mod_revision version lease;
    conclave_client::Leader: key proclamation token;
    conclave_client::LeaseStatus: remaining granted keys;
    conclave_client::TxnAnswer: revision succeeded answers;
    conclave_client::Written: revision previous;
    conclave_commit::Committed: txn path votes;
    conclave_commit::MetricsSnapshot: committed aborted unknown answered_within resolved_commits
        resolved_aborts adopted breaches late_answers calls_given_up status;
    conclave_consensus::Ballot: config round replica;
    conclave_consensus::Boot: replica meta state entries first now seed;
    conclave_consensus::Config: voters outgoing learners nodes next_replica number quorums
        outgoing_quorums;
    conclave_consensus::Entry: slot ballot kind id payload;
    conclave_consensus::LogState: meta reset first last;
    conclave_consensus::Mark: ballot sequence;
    conclave_consensus::Message: from to class head entries;
    conclave_consensus::Progress: replica matched active;
    conclave_consensus::Proposal: id payload;
    conclave_consensus::ProposalId: node sequence;
    conclave_consensus::Quorums: elect commit;
    conclave_consensus::Settings: timing inflight_messages_max inflight_bytes_max message_bytes_max
        uncommitted_entries_max uncommitted_bytes_max unapplied_entries_max batch_bytes_max
        entry_bytes_max reads_max read_rounds_max apply_window_entries apply_window_bytes
        cache_kept_bytes cache_bytes_max compaction_margin_entries compaction_lag_entries_max
        priority quiesce lease_drift_ppm promote_within_entries;
    conclave_consensus::SlotRange: from to;
    conclave_consensus::SnapshotMeta: slot ballot config generation;
    conclave_consensus::Status: replica ballot leader serving last persisted committed applied
        config progress;
    conclave_consensus::Timing: heartbeat election;
    conclave_hashring::Bounds: least most;
    conclave_hashring::Cluster: members pins slack may_share_zones;
    conclave_hashring::Member: id name weight zone draining;
    conclave_hashring::Move: slot from to reason bytes;
    conclave_hashring::Node: id weight;
    conclave_hashring::SkeletonCluster: nominal nodes;
    conclave_hashring::Step: version moves;
    conclave_hashring::Throttle: moves_max node_moves_max bytes_max;
    conclave_hashring::TooFewNodes: asked nodes;
    conclave_kv::Granted: id slot;
    conclave_kv::LeaseInfo: granted ttl_seconds remaining_seconds;
    conclave_kv::Limits: txn_ops_max request_bytes_max;
    conclave_kv::Options: value_cache_bytes observer lease_observer key_observer;
    conclave_kv::RequestId: client sequence;
    conclave_kv::Stats: revision compact_revision keys leases pending_bytes cached_value_bytes
        engine_bytes engine_reads;
    conclave_kv::watch::Frame: watch_id revision body;
    conclave_kv::watch::Now: revision oldest;
    conclave_kv::watch::Options: queue_bytes_max response_bytes_max fragment_bytes_max page_bytes;
    conclave_kv::watch::Stats: streams watches behind pending_events events;
    conclave_node::backend::Add: peer_urls learner;
    conclave_node::backend::RaftStatus: term leader committed_index applied_index is_learner;
    conclave_node::backend::StorageStatus: size_bytes in_use_bytes;
    conclave_node::backend::Update: id peer_urls;
    conclave_node::config::LogConfig: level format outputs;
    conclave_node::identity::Bootstrap: identity members founding replica quorums incarnation;
    conclave_node::identity::Identity: cluster_id member_id;
    conclave_node::identity::Peer: id name peer_urls replica;
    conclave_node::metrics::BackendMetrics: leader_changes proposals_pending proposals_failed
        read_barriers_failed wal_fsync wal_written_bytes backend_commit peers snapshots keys leases;
    conclave_node::metrics::LeaseMetrics: granted ended renewed ttl;
    conclave_node::metrics::Metrics: client_received_bytes client_sent_bytes puts ranges deletes
        txns slow_read_barriers health_successes health_failures;
    conclave_node::metrics::PeerMetrics: id sent_bytes received_bytes sent_failures connected;
    conclave_node::metrics::SnapshotMetrics: begun resumed failed bytes;
    conclave_node::config::flags::Flag: name group kind default served help;
    conclave_paxos::synod::Acceptance<u8>: ballot value;
    conclave_paxos::synod::Refused: promised;
    conclave_replica::ArrivedPiece: fetch generation after body last;
    conclave_replica::CheckpointPolicy: pending_bytes entries first_percent;
    conclave_replica::GroupSetup: group core machine state;
    conclave_replica::HostCounters: bad_messages forwarded proposals_failed leader_changes fetches
        fetches_resumed fetches_anew fetches_failed fetched_bytes;
    conclave_replica::HostRecord: cluster node epoch;
    conclave_replica::PieceRequest: fetch at_least piece have;
    conclave_replica::Role: ballot leader serving;
    conclave_sim::check::Chosen: id entry;
    conclave_sim::check::LeaseEnd: lease node at;
    conclave_sim::check::MirrorEntry: ballot hash;
    conclave_sim::check::Owned: queue key token revision;
    conclave_sim::check::Violation: invariant what;
    conclave_sim::check::Wishes: from to puts deletions before;
    conclave_sim::commit::Bounds: crashes repetitions timeouts sweeps usurpers rest_every
        states_max;
    conclave_sim::commit::Outcome: begun committed crashes disturbed time trace violation;
    conclave_sim::commit::Report: states steps depth rested complete violation;
    conclave_sim::commit::Run: seed transactions calm mutant;
    conclave_sim::disk::DiskCounters: writes syncs name_syncs cuts sectors_lost sectors_torn;
    conclave_sim::disk::Outcome: lost kept between lied;
    conclave_sim::explore::Bounds: replicas spare opening terms searches proposals in_flight writes
        crashes repetitions changes states_max;
    conclave_sim::explore::Counterexample: violation steps;
    conclave_sim::explore::Report: states steps depth complete replica_states messages leaders
        chosen memberships violation;
    conclave_sim::history::Answer: revision done seen;
    conclave_sim::history::Operation: client node called action id again ending;
    conclave_sim::history::Seen: key value modified created version;
    conclave_sim::model::Change: revision key now before;
    conclave_sim::net::NetworkCounters: sent lost duplicated reordered partitions;
    conclave_sim::options::FaultOptions: crash_every disk_crash_every blackout_every down_max
        partition_every partition_max pause_every pause_max jump_every jump_max drift_ppm
        transfer_every ambush_ppm kill_every sync_failure_every full_every full_max rot_every
        lie_every disk_loss_every change_every change_ambush_ppm retire_max;
    conclave_sim::options::NetworkOptions: loss_ppm duplication_ppm reordering_ppm hiccup_ppm hiccup
        delay_min delay_max wire garbled_ppm;
    conclave_sim::options::SessionOptions: sessions locks ttl_seconds_max stand_ppm patience
        checkpoint_every;
    conclave_sim::options::SleepOptions: alive_every alive_for;
    conclave_sim::options::WatchOptions: watchers restless slow_ppm slow_max step progress_every
        hub;
    conclave_sim::recovery::Recovery: after ballots;
    conclave_sim::run::Plan: seed engine load locks duration mutant calm lease_bound_ppm print;
    conclave_sim::run::Report: trace counters simulated violation;
    conclave_sim::commit::anomalies::Bank: total;
    conclave_sim::commit::cluster::Happened: sent answers;
    conclave_sim::commit::cluster::Packet: from to body;
    conclave_sim::commit::cluster::Plan: parts own patience;
    conclave_sim::commit::cluster::Settings: coordinator resource decisions;
    conclave_sim::commit::ledger::Answered<u8>: asker told committed;
    conclave_storage::Checkpoint: meta record;
    conclave_storage::LsmOptions: cache_bytes;
    conclave_storage::WalOptions: log_id segment_bytes pinned_segments_max preparation observer;
    conclave_storage::WalStats: frames bytes syncs rotations segments_freed segments_recycled
        entries_copied tail_bytes_cut;
    conclave_transport::About: node cluster incarnation about;
    conclave_transport::Enquiry: node cluster incarnation question;
    conclave_transport::Failure: at why;
    conclave_transport::LaneStats: connected_since last_failure queued_packets queued_bytes
        sent_bytes sent_packets writes received_bytes received_packets reads dropped_full
        dropped_stale dropped_too_long replaced connects failures;
    conclave_transport::Link: cut delay;
    conclave_transport::PeerStats: node address consensus bulk;
    conclave_transport::QueueBounds: packets_max bytes_max;
    conclave_transport::SnapshotPrefix: slot pieces digest;
    conclave_transport::TcpOptions: node cluster listen frame_bytes_max consensus_queue bulk_queue
        inbound_max advertised dial_timeout handshake_timeout write_timeout backoff_min backoff_max
        versions incarnation doorkeeper connector acceptor;
    conclave_transport::TransportStats: peers inbound_connections inbound_refused inbound_foreign
        inbound_turned_away unknown_frames dropped_unknown_peer;
    conclave_transport::codec::TooLong: length head_len max;
    conclave_twopc::CoordinatorStatus: epoch in_flight undecided left;
    conclave_twopc::Decision: outcome own;
    conclave_twopc::Listener: id receipt;
    conclave_twopc::Lock: span exclusive;
    conclave_twopc::OnePhase: outcome value;
    conclave_twopc::Proposal: txn floor listeners verdict;
    conclave_twopc::Recorded<u8>: record answer;
    conclave_twopc::ResourceManagerConfig: resolve_after resolve_after_max in_flight_max
        remembered_max epochs_max;
    conclave_twopc::ResourceStatus: working prepared remembered;
    conclave_twopc::Transaction: parts own terms patience;
    conclave_twopc::TxnId: epoch sequence;
    conclave_twopc::Unfinished: txn outcome listeners;
    conclave_twopc::Vote: value read_only receipt;
    conclave_twopc::locks::LockStatus: holding waiting locks;
}
