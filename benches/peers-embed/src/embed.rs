//! Three nodes of `conclave-embed`, with its default settings.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_embed::{Builder, Machine, Node};
use serde::{Deserialize, Serialize};

use crate::load::{self, Leader};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, Bytes>);

impl Machine for Map {
    type Command = (String, Bytes);
    type Reply = ();

    fn apply(&mut self, (key, value): Self::Command) {
        self.0.insert(key, value);
    }
}

impl Leader for Node<Map> {
    async fn put(&self, key: String, value: Vec<u8>) -> Result<()> {
        Ok(self.propose((key, value.into())).await?)
    }
}

pub(crate) async fn measure(directory: &str) -> Result<Vec<f64>> {
    let addresses = crate::free_addresses(3)?;
    let start = |number: usize| {
        let directory = format!("{directory}/{number}");
        Builder::new(directory, &addresses[number], &addresses).start(Map::default())
    };
    let nodes: [Node<Map>; 3] = tokio::try_join!(start(0), start(1), start(2))?.into();
    nodes[0].read(|_| ()).await?;
    let leader = nodes[0].leader().context("the group has no leader")?;
    let leader = nodes.iter().find(|node| node.address() == leader).context("an unknown leader")?;
    load::measure(leader.clone()).await
}
