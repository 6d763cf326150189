//! Finds the users for a store that gets old keys. They are the newest ones, because those of the
//! moment would undo deletions and new passwords, and could switch authentication off.

use conclave_admin::store::observe::Condition;
use conclave_archive::{At, Restored};
use conclave_consensus::GroupId;
use conclave_kv::following::Users;

use super::plan::Refusal;
use super::transfer::{Job, Transfer};

/// The store whose users a job takes.
#[derive(Clone, Copy)]
pub(super) struct Owner {
    group: GroupId,
    /// The auth revision, and whether users are required, if the running store has told them. Each
    /// change of the users increases this pair.
    present: Option<(u64, bool)>,
}

impl Owner {
    pub(super) fn new(group: GroupId, condition: Option<&Condition>) -> Self {
        let present = match condition {
            Some(Condition::Serves(now)) => Some((now.auth_revision, now.auth_enabled)),
            _ => None,
        };
        Self { group, present }
    }

    /// The newest users of this store. `restored` is the data of the job.
    pub(super) fn users(
        self,
        transfer: &Transfer<'_>,
        job: &Job,
        restored: &Restored,
    ) -> Result<Users, Refusal> {
        let version = |users: &Users| Some((users.revision, users.enabled));
        let mut users = restored.reader().all_users();
        let is_held_back = job.cut.as_ref().is_some_and(|cut| cut.held_back_by.is_some());
        let is_end = transfer.moment.at == At::Latest && !is_held_back;
        let is_newest = is_end || version(&users) == self.present;
        if self.group != job.from || !is_newest {
            let latest = transfer.history.latest(&job.name, self.group);
            let latest =
                latest.map_err(|error| Refusal::UnknownUsers { cause: error.to_string() })?;
            users = latest.reader().all_users();
        }
        if version(&users) < self.present {
            let cause = "the archive lacks their last change".to_owned();
            return Err(Refusal::UnknownUsers { cause });
        }
        Ok(users)
    }
}
