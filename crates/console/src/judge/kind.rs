//! Lists the kinds of problems, each with its name, its severity and its alerts.

/// The name of the kinds that etcd's API shows too.
pub(crate) const MEMBER: &str = "member";
/// The name of the kinds about the machine of a member.
const MACHINE: &str = "machine";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// The problem needs an operator now.
    Critical,
    Warning,
    /// An operator should know this, but the cluster counts as well.
    Note,
}

impl Severity {
    /// The API has only two names. It lists the notes separately.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning | Self::Note => "warning",
        }
    }
}

macro_rules! kinds {
    ($($severity:ident { $($kind:ident: $name:expr $(, $alert:literal)*;)* })*) => {
        /// The kinds of problems, the most severe first. Several kinds can share a name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind {
            $($($kind,)*)*
        }

        impl Kind {
            #[cfg(test)]
            const ALERTS: &[(Self, &[&str])] = &[$($((Self::$kind, &[$($alert),*]),)*)*];

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $($(Self::$kind => $name,)*)*
                }
            }

            pub(crate) fn severity(self) -> Severity {
                match self {
                    $($(Self::$kind => Severity::$severity,)*)*
                }
            }
        }
    };
}

kinds! {
    Critical {
        SeveralClusters: MEMBER;
        NoLeader: MEMBER, "ConclaveNoLeader";
        Silent: MEMBER, "ConclaveMemberDown", "ConclaveMemberMissing";
        DiskFull: MEMBER, "ConclaveDiskFull";
        UnknownHealth: MEMBER;
        CertificateExpiresNow: MACHINE, "ConclaveCertificateExpiresNow";
        TransactionStuck: MACHINE, "ConclaveTransactionStuck";
        DiskHangs: "disk-hangs", "ConclaveDiskHangs";
        Lost: "lost", "ConclaveStoreLost";
        Displaced: "displaced", "ConclaveStoreDisplaced";
        NoQuorum: "no-quorum", "ConclaveStoresWithoutLeader";
        Corrupt: "corrupt", "ConclaveStoreCorrupt", "ConclaveAlarm";
        Full: "full", "ConclaveStoresAlarm", "ConclaveAlarm";
        OutgrowsDisk: "outgrows-disk", "ConclaveStoreOutgrowsDisk";
        CredentialsExpired: "credentials-expired", "ConclaveCredentialsExpired";
    }
    Warning {
        NotStarted: MEMBER;
        Unreported: MEMBER;
        Lags: MEMBER;
        OtherError: MEMBER;
        CertificateExpires: MACHINE, "ConclaveCertificateExpires";
        BackupsLate: MACHINE, "ConclaveBackupOld";
        WrongClock: MACHINE, "ConclaveClockWrong";
        DamagedReplica: "damaged-replica", "ConclaveReplicaDamaged";
        SickMember: "sick-member", "ConclaveMemberSick";
        Refusals: "refusals", "ConclaveStoreRefusesRequests";
        BackupMissing: "backup-missing", "ConclaveBackupMissing";
        BackupFails: "backup-fails", "ConclaveStoresBackupFails", "ConclaveBackupFails";
        BackupClear: "backup-clear", "ConclaveBackupClear";
        ArchiveDiffers: "archive-differs", "ConclaveArchiveDiffers";
        ArchiveFails: "archive-fails", "ConclaveArchiveFails";
        ArchiveLags: "archive-lags", "ConclaveArchiveLags";
        ArchiveGap: "archive-gap", "ConclaveArchiveGap";
        FollowingStopped: "following-stopped", "ConclaveFollowingStopped";
        AlmostFull: "almost-full", "ConclaveStoresSpaceLow", "ConclaveSpaceLow";
        MissingReplicas: "missing-replicas", "ConclaveStoresLackReplicas";
        CatchingUp: "catching-up", "ConclaveMemberCatchesUpSlowly";
        OutsidePool: "outside-pool", "ConclaveStoreOutsidePool";
        CredentialsExpire: "credentials-expire", "ConclaveCredentialsExpire";
        CredentialsOutdated: "credentials-outdated", "ConclaveCredentialsOutdated";
        Incomplete: "incomplete", "ConclaveStoreIncomplete";
        MemoryLow: "memory", "ConclaveMemoryLow";
        DiskCrowded: "disk", "ConclaveDiskCrowded";
        NoSpareRoom: "no-spare-room", "ConclaveNoSpareRoom";
    }
    Note {
        OpenDefault: "open-default";
        SharedAuthority: "shared-authority";
        FlagsDiffer: "flags-differ";
        NoSpareReplica: "no-spare-replica";
        // On a quiet member, a single slow sync is enough.
        SlowDisk: MACHINE, "ConclaveSlowDisk";
        // Some operators have certificates for a few hours on purpose.
        OwnCertificate: "own-certificate";
        // The rest appears only among the findings about one store.
        History: "history";
        RewrittenKey: "rewritten-key";
        RepeatedLists: "repeated-lists";
        StalledWatch: "stalled-watch";
        SlowQuorum: "slow-quorum";
        SlowAnswers: "slow-answers";
        SlowArrival: "slow-arrival";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_in_the_manual_and_its_alerts_have_its_severity() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
        let read = |path| std::fs::read_to_string(format!("{root}/{path}")).unwrap();
        let rules = read("deploy/helm/conclave/files/alerts.yaml");
        let manual = read("docs/operations/health.md") + &read("docs/operations/slow-or-full.md");
        for (kind, alerts) in Kind::ALERTS {
            assert!(manual.contains(&format!("`{}`", kind.name())), "{kind:?}");
            let needs_none = kind.name() == MEMBER || kind.severity() == Severity::Note;
            assert!(needs_none || !alerts.is_empty(), "{kind:?} has no alert");
            for alert in *alerts {
                let (_, rule) = rules.split_once(&format!("- alert: {alert}\n")).expect(alert);
                let (_, severity) = rule.split_once("severity: ").unwrap();
                assert!(severity.starts_with(kind.severity().name()), "{alert}");
            }
        }
    }
}
