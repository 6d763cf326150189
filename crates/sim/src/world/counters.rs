//! Counts the events in a run.

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Statistics of a run.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            /// Adds the counters of another run.
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counters! {
    /// Number of operations that were answered.
    answered,
    /// Number of operations that were definitely refused.
    refused,
    /// Number of operations whose outcome the client never learned.
    unknown,
    /// Number of power cuts of running nodes. If all nodes lose power at the same time, each
    /// running node counts as one power cut.
    crashes,
    /// Number of power cuts during a disk operation. The disk operations of a booting node count
    /// too.
    disk_crashes,
    /// Number of times that all nodes lost power together.
    blackouts,
    /// Number of killed processes.
    kills,
    /// Number of processes that ended because they were killed, because a sync failed, or because
    /// the disk was full.
    halts,
    /// Number of injected disk faults: failed syncs, full disks, flipped bits, and lost or
    /// misdirected writes.
    disk_faults,
    /// Number of times that a node had little free space on its disks.
    full,
    /// Number of nodes that found damage in their log.
    damages_found,
    /// Number of replicas that were lost permanently.
    lost,
    /// Number of pauses of nodes.
    pauses,
    /// Number of clock jumps.
    jumps,
    /// Number of puts that were refused because of an alarm.
    alarmed,
    /// Number of attempts to transfer leadership.
    transfers,
    /// Number of network partitions.
    partitions,
    /// Number of lost packets.
    packets_lost,
    /// Number of duplicated packets.
    packets_doubled,
    /// Number of terms that had a leader.
    elections,
    /// Number of checkpoints that became durable.
    checkpoints,
    /// Number of times that entries were delayed because the running checkpoint was too slow.
    delays,
    /// Number of times that work had to wait for the end of the running checkpoint.
    waits,
    /// Number of installed snapshots.
    snapshots,
    /// Number of snapshot transfers that continued where they had stopped, after the source failed
    /// or changed.
    resumed,
    /// Number of snapshot transfers that restarted from the beginning, because no source could
    /// resume them.
    begun_anew,
    /// Number of chosen entries.
    entries,
    /// Number of requested membership changes.
    changes,
    /// Number of nodes that were wiped because their replica was removed.
    retired,
    /// Number of chosen configurations.
    memberships,
    /// Number of times that the leader of an idle group went to sleep. A sleeping group sends no
    /// heartbeats.
    naps,
    /// Number of times that a lock went from one owner to another.
    handovers,
    /// Number of times that a session paused while it owned a lock or waited for one.
    stands,
    /// Number of session reads whose answer was too old for a linearizable read.
    session_reads_behind,
    /// Number of `Bounded` reads whose answer lacked a write that the same client had already seen.
    bounded_reads_behind,
    /// Number of `Stale` reads whose answer was too old for a `Bounded` read.
    stale_reads_behind,
    /// Number of writes that had no fencing token and took effect too late: the writer had lost the
    /// lock, and a later owner had already written.
    stale_effects,
    /// Number of hints about the end of a process that were given without a reason.
    false_hints,
    /// Number of slow syncs on nodes that let others lead because of their slow disks.
    yielding_syncs,
}

impl Counters {
    /// The number of all faults, except lost and duplicated packets.
    #[must_use]
    pub fn faults(&self) -> u64 {
        let power = self.crashes + self.blackouts + self.kills;
        power + self.pauses + self.jumps + self.transfers + self.partitions + self.disk_faults
    }

    /// The number of operations that have ended.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.answered + self.refused + self.unknown
    }

    /// Measures how busy a run was. Each row describes one kind of event: its name, its count in
    /// the run, and the minimum count that is expected per simulated hour.
    #[must_use]
    pub fn density(&self) -> [(&'static str, u64, u64); 6] {
        [
            ("operations", self.operations(), 100_000),
            ("faults", self.faults(), 200),
            ("crashes", self.crashes, 20),
            ("elections", self.elections, 20),
            ("snapshots", self.snapshots, 10),
            ("membership changes", self.memberships, 10),
        ]
    }
}
