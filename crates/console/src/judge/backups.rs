//! Checks the back-ups of a store.

use std::collections::BTreeMap;

use super::{Case, Kind, View};

impl Case<'_> {
    pub(super) fn backups(&mut self) {
        for View { member, facts, .. } in self.views {
            if let Some(error) = &facts.backup_error {
                let member = self.reports.names.of([*member]);
                self.add(
                    Kind::BackupFails,
                    format!("The last back-up on member {member} has failed: {error}."),
                    "Check that the directory of --backup-dir is writable and has space. The \
                     member tries again by itself.",
                );
            }
        }
        self.missing_backups();
        self.clear_backups();
    }

    /// A member saves only its own replicas. If only some members make back-ups, a store can
    /// therefore have none, although no back-up fails.
    fn missing_backups(&mut self) {
        let views = self.views;
        let holders = || views.iter().filter(|view| view.facts.replica.is_some());
        if views.iter().any(|view| view.facts.makes_backups == Some(true))
            && holders().count() >= self.store.voters.max(1) as usize
            && holders().all(|view| view.facts.makes_backups == Some(false))
        {
            let members = self.reports.names.of(holders().map(|view| view.member));
            self.add(
                Kind::BackupMissing,
                format!("There are no new back-ups, because the members {members} make none."),
                "Give all members --backup-dir: see docs/operations/back-up.md.",
            );
        }
    }

    /// Members that share a directory report the same files, and get one problem.
    fn clear_backups(&mut self) {
        let mut reporters = BTreeMap::<_, Vec<u64>>::new();
        for View { member, facts, .. } in self.views {
            if facts.clear_backup_count > 0 {
                let files = (facts.clear_backup_count, &facts.clear_backup_directories);
                reporters.entry(files).or_default().push(*member);
            }
        }
        for ((count, directories), members) in reporters {
            let members = self.reports.names.of(members);
            let mut cause = format!("Back-ups on {members} are still in clear text: {count}.");
            // The directories have the names of other stores.
            if !directories.is_empty() && !self.reports.is_restricted {
                cause += &format!(" Look in {}.", directories.join(", "));
            }
            self.add(
                Kind::BackupClear,
                cause,
                "Most expire by --backup-keep, but those of lost stores and of earlier clusters \
                 never do. Move the files backup-*.db without \"-encrypted\" in their names to a \
                 safe place, or delete those that you no longer need: see \
                 docs/operations/encryption.md.",
            );
        }
    }
}
