//! Stores the feature level that a version of Conclave must support to open a data directory.
//!
//! A member that runs an older version would skip the commands of newer features. Its state would
//! then differ from the state of the other members. So before the cluster uses a newer feature,
//! each member gives its directory a format that older versions refuse.

use std::sync::atomic::{AtomicU32, Ordering};

use super::{error::DataDirError, record::SharedRecord};

/// The feature level that a version must support to open this data directory. This level never
/// decreases.
#[derive(Debug)]
pub struct RequiredLevel {
    shared: SharedRecord,
    /// A copy of the stored level, for callers that must not wait for the disk.
    level: AtomicU32,
}

impl RequiredLevel {
    pub(super) fn new(shared: SharedRecord) -> Self {
        let level = AtomicU32::new(shared.record.lock().required_level());
        Self { shared, level }
    }

    /// The recorded level.
    pub fn get(&self) -> u32 {
        self.level.load(Ordering::Acquire)
    }

    /// Raises the level to at least `level`. The new level is durable when this method returns.
    ///
    /// # Errors
    /// The disk fails, or the node has stopped and released the directory.
    pub fn raise(&self, level: u32) -> Result<(), DataDirError> {
        if self.get() >= level {
            return Ok(());
        }
        self.shared.change(|record, path| {
            if record.required_level() < level {
                record.raise_required_level(level, path)?;
            }
            self.level.fetch_max(level, Ordering::AcqRel);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use conclave_config::Config;
    use conclave_kv::feature::LEVEL;

    use crate::{
        DataDir, FORMAT, FORMAT_MAX,
        identity::{self, Bootstrap},
        record,
    };

    fn format(path: &Path) -> u32 {
        let record = serde_json::to_value(record::read(path).unwrap().unwrap()).unwrap();
        record["format"].as_u64().unwrap().try_into().unwrap()
    }

    fn recorded(path: &Path, config: &Config) -> Bootstrap {
        crate::stored_bootstrap(path, config).unwrap().unwrap()
    }

    #[test]
    fn a_directory_with_a_higher_level_has_a_format_that_older_versions_refuse() {
        let root = tempfile::tempdir().unwrap();
        let (path, config) = (root.path(), Config::default());
        let bootstrap = identity::bootstrap(&config).unwrap();
        let mut open = DataDir::open(path, &bootstrap, &config).unwrap();
        let required = open.required_level().unwrap();
        required.raise(1).unwrap();
        assert_eq!((required.get(), format(path)), (1, FORMAT));
        required.raise(2).unwrap();
        assert_eq!((required.get(), format(path)), (2, 4));
        // Other changes of the identity file must not change the directory's format.
        open.leave_cluster(7).unwrap();
        open.record_recovery().unwrap();
        assert_eq!(format(path), 4);
        drop(open);
        let again = DataDir::open(path, &recorded(path, &config), &config).unwrap();
        let required = again.required_level().unwrap();
        assert_eq!(required.get(), 2);
        required.raise(LEVEL).unwrap();
        assert_eq!(format(path), FORMAT_MAX);
    }

    #[test]
    fn the_level_stays_after_the_directory_is_released() {
        let root = tempfile::tempdir().unwrap();
        let config = Config::default();
        let bootstrap = identity::bootstrap(&config).unwrap();
        let open = DataDir::open(root.path(), &bootstrap, &config).unwrap();
        let required = open.required_level().unwrap();
        drop(open);
        assert!(required.raise(2).is_err());
        let again = DataDir::open(root.path(), &bootstrap, &config).unwrap();
        assert_eq!(again.required_level().unwrap().get(), 1);
    }
}
