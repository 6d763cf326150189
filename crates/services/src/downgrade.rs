//! `etcdctl downgrade`: prepares the members to return to the first released version of Conclave.
//!
//! Clients see version numbers of etcd: 3.7 means this version of Conclave, and 3.6 means the first
//! released version.

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::downgrade_request::DowngradeAction;
use conclave_api::etcdserverpb::{DowngradeInfo, DowngradeRequest, DowngradeResponse};
use conclave_backend::Downgrade;
use conclave_config::{CLUSTER_VERSION, DOWNGRADE_VERSION};
use tonic::Status;

use super::ServiceContext;

/// The first two numbers of a version such as `3.7` or `3.7.1`.
fn minor(version: &str) -> Option<(u64, u64)> {
    let numbers = version.split(['-', '+']).next()?;
    let numbers: Vec<u64> =
        numbers.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    matches!(numbers.len(), 2 | 3).then(|| (numbers[0], numbers[1]))
}

impl ServiceContext {
    /// Returns the etcd version that the cluster reports to clients.
    pub fn cluster_version(&self) -> &'static str {
        if self.backend.is_downgrading() { DOWNGRADE_VERSION } else { CLUSTER_VERSION }
    }

    pub(super) fn downgrade_info(&self) -> DowngradeInfo {
        if self.backend.is_downgrading() {
            DowngradeInfo { enabled: true, target_version: DOWNGRADE_VERSION.to_owned() }
        } else {
            DowngradeInfo::default()
        }
    }

    /// Carries out a client's request for a downgrade.
    pub(super) async fn downgrade(
        &self,
        request: &DowngradeRequest,
    ) -> Result<DowngradeResponse, Status> {
        let step = match request.action() {
            DowngradeAction::Validate => Downgrade::Validate,
            DowngradeAction::Enable => Downgrade::Enable,
            DowngradeAction::Cancel => Downgrade::Cancel,
        };
        if step != Downgrade::Cancel {
            let target = minor(&request.version).ok_or(EtcdError::WrongDowngradeVersionFormat)?;
            if Some(target) != minor(DOWNGRADE_VERSION) {
                return Err(EtcdError::InvalidDowngradeTargetVersion.into());
            }
        }
        // Wait for a barrier, so that this member knows whether the cluster already uses features
        // that the first released version lacks.
        self.read_barrier().await?;
        self.backend.downgrade(step).await?;
        // As in etcd, the answer contains only the first two numbers of the version.
        let (major, minor) = minor(self.cluster_version()).unwrap_or_default();
        Ok(DowngradeResponse { header: Some(self.header()), version: format!("{major}.{minor}") })
    }
}

#[cfg(test)]
mod tests {
    use super::minor;

    #[test]
    fn versions_are_parsed_as_in_etcd() {
        for (text, expected) in [
            ("3.6", Some((3, 6))),
            ("3.6.0", Some((3, 6))),
            ("3.6.4-rc.1", Some((3, 6))),
            ("3", None),
            ("3.6.0.1", None),
            ("v3.6", None),
            ("", None),
        ] {
            assert_eq!(minor(text), expected, "{text}");
        }
    }
}
