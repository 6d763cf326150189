//! Lists the kinds of problems of stores. Each has a name in status and metrics, and an alert.

use crate::problems::{CRITICAL, WARNING};

macro_rules! kinds {
    ($($kind:ident: $name:literal, $alert:literal;)*) => {
        /// The kinds of problems, the most severe first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind {
            $($kind),*
        }

        const NAMES: &[&str] = &[$($name),*];
        #[cfg(test)]
        const ALERTS: &[&str] = &[$($alert),*];
    };
}

kinds! {
    DiskHangs: "disk-hangs", "ConclaveDiskHangs";
    Lost: "lost", "ConclaveStoreLost";
    NoQuorum: "no-quorum", "ConclaveStoresWithoutLeader";
    Corrupt: "corrupt", "ConclaveStoreCorrupt";
    Full: "full", "ConclaveStoresAlarm";
    OutgrowsDisk: "outgrows-disk", "ConclaveStoreOutgrowsDisk";
    CredentialsExpired: "credentials-expired", "ConclaveCredentialsExpired";
    DamagedReplica: "damaged-replica", "ConclaveReplicaDamaged";
    SickMember: "sick-member", "ConclaveMemberSick";
    Refusals: "refusals", "ConclaveStoreRefusesRequests";
    BackupMissing: "backup-missing", "ConclaveBackupMissing";
    BackupFails: "backup-fails", "ConclaveStoresBackupFails";
    ArchiveDiffers: "archive-differs", "ConclaveArchiveDiffers";
    ArchiveFails: "archive-fails", "ConclaveArchiveFails";
    ArchiveLags: "archive-lags", "ConclaveArchiveLags";
    ArchiveGap: "archive-gap", "ConclaveArchiveGap";
    FollowingStopped: "following-stopped", "ConclaveFollowingStopped";
    AlmostFull: "almost-full", "ConclaveStoresSpaceLow";
    MissingReplicas: "missing-replicas", "ConclaveStoresLackReplicas";
    CatchingUp: "catching-up", "ConclaveMemberCatchesUpSlowly";
    OutsidePool: "outside-pool", "ConclaveStoreOutsidePool";
    CredentialsExpire: "credentials-expire", "ConclaveCredentialsExpire";
    CredentialsOutdated: "credentials-outdated", "ConclaveCredentialsOutdated";
    Incomplete: "incomplete", "ConclaveStoreIncomplete";
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        NAMES[self as usize]
    }

    pub(crate) fn severity(self) -> &'static str {
        if self <= Self::CredentialsExpired { CRITICAL } else { WARNING }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_an_alert_and_a_row_in_the_manual() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
        let read = |path| std::fs::read_to_string(format!("{root}/{path}")).unwrap();
        let rules = read("deploy/helm/conclave/files/alerts.yaml");
        let manual = read("docs/operations/health.md");
        for (name, alert) in NAMES.iter().zip(ALERTS) {
            assert!(rules.contains(&format!("- alert: {alert}\n")), "{alert}");
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
