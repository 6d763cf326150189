//! Supports downgrades: an operator replaces the binary of each member with the first released
//! version, one member after the other.
//!
//! While a downgrade is enabled, the members do not begin to use newer features. The members also
//! keep their state in a layout that the first released version can read. The log does not record
//! that a downgrade is enabled, because the first released version would skip such a command. Each
//! member remembers only in memory that a downgrade is enabled, and forgets this at a restart.
//! Newer features stay blocked as long as the downgrade is enabled on at least one member.

use std::sync::atomic::Ordering;

use conclave_api::errors::EtcdError;
use conclave_backend::{Downgrade, FeatureError};
use conclave_consensus::NodeId;

use super::{Features, Statuses, wire::Request};

impl Features {
    /// Whether an operator has enabled a downgrade.
    pub fn is_downgrading(&self) -> bool {
        self.downgrade_enabled.load(Ordering::Acquire)
    }

    /// Whether the first released version can run on this member's data and connect to all members.
    /// That version does not support TLS.
    pub(super) fn is_readable_by_first_version(&self) -> bool {
        let members = self.members.list();
        let mut urls = members.iter().flat_map(|member| &member.peer_ur_ls);
        self.required_level.is_readable_by_first_version()
            && self.group.reader.is_readable_by_first_version()
            && urls.all(|url| url.starts_with("http:"))
    }

    /// Enables or ends a downgrade on this member. If the first released version cannot read the
    /// member's data, the downgrade stays disabled.
    pub(super) fn set_downgrade(&self, enabled: bool) {
        let enabled = enabled && self.is_readable_by_first_version();
        // The state may have changed to a newer layout since the call of
        // `is_readable_by_first_version`. So also check the result of `keep_first_layout`.
        let enabled = self.group.reader.keep_first_layout(enabled) && enabled;
        self.downgrade_enabled.store(enabled, Ordering::Release);
        if enabled {
            // etcd's tests and operators search the log for these words.
            tracing::info!("The server is ready to downgrade");
        }
    }

    /// Carries out a step of a downgrade on all members.
    ///
    /// # Errors
    /// See [`FeatureError`].
    pub async fn downgrade(&self, step: Downgrade) -> Result<(), FeatureError> {
        let before = self.ask_members(None).await;
        let mut enabled = before
            .values()
            .flatten()
            .filter(|status| status.supported_level > 0)
            .map(|status| status.downgrade_enabled);
        if step == Downgrade::Cancel {
            let was_enabled = enabled.any(|enabled| enabled);
            let after = self.ask_members(Some(Request::SetDowngrade(false))).await;
            return match self.names(&after, Option::is_none) {
                Some(members) => Err(FeatureError::NotCancelled(members)),
                None if was_enabled => Ok(()),
                None => Err(EtcdError::NoInflightDowngrade.into()),
            };
        }
        // Refuse the request only if the downgrade is enabled on all members. A restarted member
        // has forgotten the downgrade, and the operator must be able to enable it again.
        if enabled.all(|enabled| enabled) {
            return Err(EtcdError::DowngradeInProcess.into());
        }
        self.check_data(&before)?;
        if step == Downgrade::Enable {
            let after = self.ask_members(Some(Request::SetDowngrade(true))).await;
            // The cluster may have begun to use a newer feature since the call of `check_data`
            // above.
            if let Err(refused) = self.check_data(&after) {
                self.ask_members(Some(Request::SetDowngrade(false))).await;
                return Err(refused);
            }
        }
        Ok(())
    }

    /// Checks that Conclave's first release can read the data of all members.
    ///
    /// Every member must answer, because a member that is down may have promised to refuse the
    /// first release. When that member returns, its promise spreads to all other members. The first
    /// release can then no longer run.
    fn check_data(&self, statuses: &Statuses) -> Result<(), FeatureError> {
        // Level 0 means that the member already runs the first released version.
        let unreadable = self.names(statuses, |status| {
            status.is_some_and(|it| it.supported_level > 0 && !it.readable_by_first_version)
        });
        match unreadable {
            Some(members) => Err(FeatureError::NotReadable(members)),
            None => self.check_answers(statuses),
        }
    }

    /// Sends a request to all members, and waits for their answers.
    pub(super) async fn ask_members(&self, request: Option<Request>) -> Statuses {
        let members = self.members.list().into_iter().map(|member| NodeId(member.id)).collect();
        self.ask_all(&members, request).await
    }
}
