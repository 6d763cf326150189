//! Gives a new node its zone, pool, weight and drain before it can start.

use conclave_admin::{Failure, nodes};
use conclave_api::conclave::v1::{NodeSettings, SetNodeRequest};
use conclave_catalog::Node;
use conclave_client::Client;
use serde::{Deserialize, Serialize};

/// What `conclave node` sets. The default value sets nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::init) struct Placement {
    /// Empty for the default pool.
    pub(super) pool: String,
    pub(super) zone: String,
    /// `None` for the usual weight.
    pub(super) weight: Option<u32>,
    pub(super) is_drained: bool,
}

impl Placement {
    /// The present placement of a member.
    pub(super) async fn of(client: &Client, id: u64) -> Result<Self, Failure> {
        let survey = nodes::survey(client, None).await?;
        let found = nodes::rooms(&survey).find(|(node, _)| node.id == id);
        let usual = Node::default().share();
        Ok(found.map_or_else(Self::default, |(node, room)| Self {
            pool: room.pool.clone(),
            zone: node.zone.clone(),
            weight: (node.weight != usual).then_some(node.weight),
            is_drained: node.draining,
        }))
    }

    pub(super) async fn set_pool(&self, client: &Client, id: u64) -> Result<(), Failure> {
        if self.pool.is_empty() {
            return Ok(());
        }
        let mut settings = NodeSettings::default();
        settings.node = Some(request(id));
        settings.pool = Some(self.pool.clone());
        nodes::set(client, settings).await.map(drop)
    }

    /// Sets all but the pool. An upgraded cluster without a catalog accepts this only after the
    /// node has started, because its feature level must rise first.
    pub(super) async fn set_rest(&self, client: &Client, id: u64) -> Result<(), Failure> {
        let wanted = SetNodeRequest {
            zone: (!self.zone.is_empty()).then(|| self.zone.clone()),
            weight: self.weight,
            draining: self.is_drained.then_some(true),
            ..request(id)
        };
        if wanted == request(id) {
            return Ok(());
        }
        let mut settings = NodeSettings::default();
        settings.node = Some(wanted);
        nodes::set(client, settings).await.map(drop)
    }

    /// The line that tells the operator what the node has got.
    pub(super) fn describe(&self, name: &str) -> String {
        let parts = [
            (!self.pool.is_empty()).then(|| format!("is in the pool {}", self.pool)),
            (!self.zone.is_empty()).then(|| format!("is in the zone {}", self.zone)),
            self.weight.map(|weight| format!("has the weight {weight}")),
            self.is_drained.then(|| "is drained".to_owned()),
        ];
        format!("{name} {}.\n", Vec::from_iter(parts.into_iter().flatten()).join(", and "))
    }
}

fn request(id: u64) -> SetNodeRequest {
    SetNodeRequest { node: format!("{id:x}"), ..SetNodeRequest::default() }
}
