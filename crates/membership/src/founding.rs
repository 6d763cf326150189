//! Starts the creation of the catalog of stores, when the first request needs it. A cluster that
//! has only the store `default` therefore has only one group, as etcd has.
//!
//! One command in the log lists the *founders*: the nodes that create the catalog. So all nodes
//! agree on the founders, and a node that joins later does not create a second catalog.

use conclave_api::errors::EtcdError;
use conclave_consensus::Status;
use conclave_kv::{command, stores::CatalogFounder};

use super::Members;

impl Members {
    /// Chooses the nodes that create the catalog (its founders), unless they are already chosen.
    /// This member must be the leader.
    pub(super) async fn found_catalog(&self) -> Result<(), EtcdError> {
        let _one_at_a_time = self.changing.lock().await;
        if !self.group.reader.catalog_founders().is_empty() {
            return Ok(());
        }
        let status = self.group.status().await;
        let status = status.filter(|status| status.serving && !status.config.is_joint());
        let Status { ballot, config, .. } = status.ok_or(EtcdError::NotLeader)?;
        let founders = config.nodes.iter().map(|(replica, node)| CatalogFounder {
            replica: replica.0,
            node: node.0,
            learner: config.learners.contains(replica),
        });
        let command = command::found_catalog(&founders.collect::<Vec<_>>());
        let command = command::called_by(&command, &conclave_auth::member());
        // Under a later leader, the membership can be different. So the command must take effect
        // only in this ballot.
        self.group.execute_in(ballot, command).await.map_err(|_| EtcdError::LeaderChanged)
    }
}
