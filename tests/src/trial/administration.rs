//! Does the work of an operator in a trial: enables users, creates stores and moves replicas.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{
    ListNodesRequest, ShowRequest, nodes_client::NodesClient, stores_client::StoresClient,
};
use conclave_client::{Client, Config};
use tokio::time::Instant;

use super::{READY, REPLICAS, Trial, program};
use crate::{
    access::{DEFAULT, DOMAIN, PASSWORD, ROOT, STORE, USER},
    secured::{Folder, require_users},
};

/// Maximum time until all replicas have moved.
const MOVES_MAX: Duration = Duration::from_secs(40);

impl Trial {
    /// Enables users and then creates the named store, in the order of the manual.
    pub(super) async fn prepare_production(&self, folder: Option<&Folder>) -> Result<()> {
        match folder {
            Some(folder) => folder.init("finish")?,
            None => self.require_users(DEFAULT).await?,
        }
        self.conclave(&["store", "domain", DOMAIN])?;
        for server in self.cluster.servers().iter().skip(REPLICAS) {
            self.conclave(&["node", "drain", server.name()])?;
        }
        self.add_store(STORE).await?;
        self.wait_for_moves().await
    }

    /// Runs a command of `conclave` as [`ROOT`], and returns its output.
    ///
    /// # Errors
    /// Fails if the command fails. The error contains the command's message.
    pub fn conclave(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(program()?);
        command.args(arguments).args(["--endpoints", &self.endpoints().join(",")]);
        command.args(self.certificates.iter().flat_map(|all| all.flags("--", ROOT)));
        let output = crate::processes::output(&mut command)?;
        let (said, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        ensure!(output.status.success(), "conclave {}: {errors}{said}", arguments.join(" "));
        Ok(said)
    }

    /// A client of all nodes, as [`ROOT`] in the store `default`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn client(&self) -> Result<Client> {
        self.client_of(self.endpoints(), ROOT)
    }

    /// A client of these endpoints, with this certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn client_of(&self, endpoints: Vec<String>, certificate: &str) -> Result<Client> {
        let tls = self.certificates.as_ref().map(|all| all.tls(certificate)).unwrap_or_default();
        Ok(Client::secured(Config::of(endpoints), &tls)?)
    }

    /// Creates a store that [requires users](Self::require_users).
    ///
    /// # Errors
    /// Fails if the cluster refuses a step.
    pub async fn add_store(&self, store: &str) -> Result<()> {
        self.conclave(&["store", "create", store])?;
        self.require_users(store).await
    }

    /// Adds [`ROOT`] and [`USER`] to a store, and enables authentication. The requests go to the
    /// last node, which usually forwards them.
    ///
    /// # Errors
    /// Fails if the store refuses a step.
    pub async fn require_users(&self, store: &str) -> Result<()> {
        let channel = self.target(self.ports().len() - 1, store).channel(READY)?;
        require_users(&channel, PASSWORD, &[[USER, "\0", "\0"]]).await
    }

    /// Waits until no replica must arrive at a node or leave it.
    ///
    /// # Errors
    /// Fails if the moves do not end in time.
    pub async fn wait_for_moves(&self) -> Result<()> {
        let (client, began) = (self.client()?, Instant::now());
        let list = |way, request| async move { NodesClient::new(way).list(request).await };
        loop {
            let listed = client.ask(ListNodesRequest {}, list).await;
            let mut nodes = listed.context("listing the nodes")?.nodes;
            nodes.retain(|node| {
                node.arriving + node.leaving > 0 || (node.draining && node.replicas > 0)
            });
            if nodes.is_empty() {
                return Ok(());
            }
            ensure!(began.elapsed() < MOVES_MAX + self.grace, "replicas still move: {nodes:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The nodes that have a replica of a store.
    ///
    /// # Errors
    /// Fails if the cluster does not answer.
    pub async fn replicas(&self, store: &str) -> Result<Vec<usize>> {
        if store == DEFAULT {
            return Ok(self.nodes().collect());
        }
        let show = |way, request| async move { StoresClient::new(way).show(request).await };
        let began = Instant::now();
        let shown = loop {
            let shown = self.client()?.ask(ShowRequest { name: store.to_owned() }, show).await?;
            // A node that has just started lacks the name of a member until it has heard from it.
            let has_names = shown.replicas.iter().all(|replica| !replica.node_name.is_empty());
            if has_names || began.elapsed() > Duration::from_secs(5) {
                break shown;
            }
            println!("a replica of {store} has no name yet");
            tokio::time::sleep(Duration::from_millis(250)).await;
        };
        let has_replica = |node: &usize| {
            shown
                .replicas
                .iter()
                .any(|replica| replica.node_name == self.cluster.servers()[*node].name())
        };
        Ok(self.nodes().filter(has_replica).collect())
    }
}
