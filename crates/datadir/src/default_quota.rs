//! Remembers that the default quota applies to the store `default`.
//!
//! Usually a store is exempt from the default quota if it already exceeds the quota when the member
//! starts. Such a store probably comes from a version without quotas.
//!
//! But a store can also outgrow the quota before the leader raises the first alarm. For example,
//! the first alarm needs an answer from every member, and one member may be down. So when the store
//! is almost full, the members record that the quota applies. With this record, the store does not
//! become exempt after a restart or a change of the leader.

use std::sync::atomic::{AtomicBool, Ordering};

use super::{error::DataDirError, record::SharedRecord};

/// Reads and sets the flag "the default quota applies" in the identity file of an open data
/// directory.
#[derive(Debug)]
pub struct DefaultQuota {
    shared: SharedRecord,
    /// A copy of the stored value, for callers that must not wait for the disk.
    applies: AtomicBool,
}

impl DefaultQuota {
    pub(super) fn new(shared: SharedRecord) -> Self {
        let applies = AtomicBool::new(shared.record.lock().default_quota);
        Self { shared, applies }
    }

    /// Whether the quota applies even if the store already exceeded it when this member started.
    pub fn applies(&self) -> bool {
        self.applies.load(Ordering::Acquire)
    }

    /// Records that the quota applies. The record is durable when this method returns.
    ///
    /// # Errors
    /// The disk fails, or the node has stopped and released the directory.
    pub fn apply(&self) -> Result<(), DataDirError> {
        if self.applies() {
            return Ok(());
        }
        self.shared.change(|record, path| {
            record.default_quota = true;
            record.write(path).inspect_err(|_| record.default_quota = false)?;
            self.applies.store(true, Ordering::Release);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use conclave_config::Config;

    use crate::{DataDir, identity};

    #[test]
    fn a_restarted_member_remembers_that_the_quota_applies() {
        let root = tempfile::tempdir().unwrap();
        let config = Config::default();
        let bootstrap = identity::bootstrap(&config).unwrap();
        let open = DataDir::open(root.path(), &bootstrap, &config).unwrap();
        let quota = open.default_quota().unwrap();
        assert!(!quota.applies());
        quota.apply().unwrap();
        assert!(quota.applies());
        drop(open);
        let again = DataDir::open(root.path(), &bootstrap, &config).unwrap();
        assert!(again.default_quota().unwrap().applies());
    }
}
