//! Starts servers for a single test.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use conclave_client::{Client, Config, Keys, plain_channel};
use conclave_tests::trial::program;
use testbed::eventually;
use tonic::transport::{Channel, Endpoint};
use xtask::server::{Cluster, Launch};

/// Maximum time to wait for any condition, even on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) struct Servers {
    pub(crate) cluster: Cluster,
    /// Whether the servers support request ids.
    pub(crate) is_conclave: bool,
}

impl Servers {
    /// Starts one server, for tests without failures.
    pub(crate) fn one() -> Result<Self> {
        Self::with_flags(1, &[])
    }

    pub(crate) fn three() -> Result<Self> {
        Self::with_flags(3, &[])
    }

    /// Starts `count` servers with additional flags.
    pub(crate) fn with_flags(count: usize, flags: &[String]) -> Result<Self> {
        Self::start(nodes(count, "http").flags(flags))
    }

    /// Starts servers whose default quota is `bytes`.
    pub(crate) fn with_default_quota(count: usize, bytes: i64) -> Result<Self> {
        Self::start(nodes(count, "http").env("CONCLAVE_TEST_QUOTA_BYTES", bytes))
    }

    /// Starts servers that require TLS. `certificates` is the directory with their certificates.
    pub(crate) fn with_certificates(count: usize, certificates: &Path) -> Result<Self> {
        Self::start(nodes(count, "https").certificates(Some(certificates)))
    }

    fn start(launch: Launch) -> Result<Self> {
        let is_conclave = program()?.file_stem().is_some_and(|name| name != "etcd");
        Ok(Self { cluster: conclave_tests::processes::blocking(|| launch.start())?, is_conclave })
    }

    pub(crate) fn config(&self) -> Config {
        Config::of(self.cluster.endpoints())
    }

    /// A client of all servers.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(Client::new(self.config())?)
    }

    /// A client of one server.
    pub(crate) fn client_of(&self, server: usize) -> Result<Client> {
        Ok(Client::connect([self.cluster.servers()[server].endpoint()])?)
    }

    /// A client that uses only one server and has a short request timeout. The client loses its
    /// connection soon after the server is suspended.
    pub(crate) fn impatient_client_of(&self, server: usize) -> Result<Client> {
        let config = Config {
            request_timeout: Duration::from_millis(700),
            ..Config::of([self.cluster.servers()[server].endpoint()])
        };
        Ok(Client::new(config)?)
    }

    /// A connection to one server, for the generated gRPC clients.
    pub(crate) fn way(&self, server: usize) -> Result<Channel> {
        Ok(plain_channel(Endpoint::from_shared(self.cluster.servers()[server].endpoint())?))
    }

    /// The data directory of a server.
    pub(crate) fn data_dir(&self, server: usize) -> PathBuf {
        self.cluster.servers()[server].data_dir()
    }

    /// Counts how often this text is in the logs of all servers.
    pub(crate) fn count_logged(&self, text: &str) -> usize {
        self.cluster.servers().iter().map(|server| server.log_text().matches(text).count()).sum()
    }

    /// Kills a server and restarts it with the same data.
    pub(crate) fn bounce(&mut self, server: usize) -> Result<()> {
        let server = &mut self.cluster.servers_mut()[server];
        server.kill()?;
        server.restart()
    }

    /// Replaces the only server by an empty one with the same address.
    pub(crate) fn wipe(&mut self) -> Result<()> {
        let server = &mut self.cluster.servers_mut()[0];
        server.kill()?;
        std::fs::remove_dir_all(server.data_dir())?;
        server.restart()
    }
}

/// A single server lets the system choose its peer port. No other member can know this port, so the
/// server does not wait for other members, and starts faster.
fn nodes(count: usize, scheme: &str) -> Launch {
    let alone = format!("--listen-peer-urls={scheme}://127.0.0.1:0");
    Launch::nodes(count).flags((count == 1).then_some(alone))
}

/// Reads all keys with this prefix.
pub(crate) async fn keys_below(client: &Client, prefix: &'static str) -> Result<Vec<String>> {
    let found = client.read(conclave_client::Get::new(Keys::prefix(prefix)).keys_only()).await?;
    Ok(found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect())
}

/// Waits until exactly `count` keys have this prefix.
pub(crate) async fn until_keys(client: &Client, prefix: &'static str, count: usize) -> Result<()> {
    eventually(async || Ok(keys_below(client, prefix).await?.len() == count)).await
}
