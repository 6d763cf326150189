//! Starts the creation of the catalog of stores, as soon as the cluster is allowed to use several
//! stores.
//!
//! One command in the log lists the *founders*: the nodes that create the catalog. So all nodes
//! agree on the founders, and a node that joins later does not create a second catalog.

use conclave_consensus::Status;
use conclave_kv::{command, feature::Feature, stores::CatalogFounder};

use super::Members;

impl Members {
    /// Chooses the nodes that create the catalog (its founders), unless they are already chosen.
    /// The caller must hold the lock `changing`.
    pub(super) async fn found_catalog(&self, Status { ballot, config, .. }: &Status) {
        let reader = &self.group.reader;
        if reader.feature_level() < Feature::Stores.level() || !reader.catalog_founders().is_empty()
        {
            return;
        }
        let founders = config.nodes.iter().map(|(replica, node)| CatalogFounder {
            replica: replica.0,
            node: node.0,
            learner: config.learners.contains(replica),
        });
        let command = command::found_catalog(&founders.collect::<Vec<_>>());
        let command = command::called_by(&command, &conclave_auth::member());
        // Under a later leader, the membership can be different. So the command must take effect
        // only in this ballot.
        if let Err(error) = self.group.execute_in(*ballot, command).await {
            tracing::debug!(%error, "the catalog of stores is not founded yet");
        }
    }
}
