//! Opens a data directory of each feature level.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use conclave_client::Client;
use conclave_tests::{solo::Solo, trial::program};
use testbed::{LIMIT, retry};
use xtask::{
    engine::Engine::{self, Paxos, Raft},
    server::{Launch, http_get},
};

use crate::released::{PASSWORD, answers::Answers, samples::unpack};

/// The peer address in the data directories. No process listens on this address.
pub(crate) const PEER: &str = "http://127.0.0.1:23999";
/// The flag that fills the store of the level 3, and so keeps its alarm raised.
pub(crate) const NO_ROOM: &str = "--quota-backend-bytes=1";

/// A sample of a feature level.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) level: u32,
    /// The engine of `default` and of the store `eu`. The store `us` has the other one.
    pub(crate) engine: Engine,
}

impl Sample {
    /// The sample that 0.2.0 has written.
    pub(crate) const OF_0_2_0: Self = Self { level: 8, engine: Raft };

    /// The sample that the oldest release with this level has written. The engines take turns.
    pub(crate) fn of(level: u32) -> Self {
        Self { level, engine: if level % 2 == 1 { Raft } else { Paxos } }
    }

    pub(crate) fn name(self) -> String {
        format!("level-{}-{}", self.level, self.engine.name())
    }

    /// Describes the node `n1`, whose data is in `directory`.
    pub(crate) fn launch(self, directory: &Path) -> Launch {
        Launch::nodes(1).dir(directory).flags([
            self.engine.flag(),
            format!("--initial-cluster=n1={PEER}"),
            format!("--initial-advertise-peer-urls={PEER}"),
        ])
    }

    /// A client with all permissions.
    pub(crate) fn client(self, node: &Solo) -> Result<Client> {
        let client = Client::connect([node.endpoint()])?.with_timeout(LIMIT);
        Ok(if self.level >= 2 { client.as_user("root", PASSWORD) } else { client })
    }

    /// Runs a command of a program for the node, in the node's directory.
    pub(crate) fn run(self, program: &Path, node: &Solo, words: &str) -> Result<String> {
        let words = format!("{words} --endpoints={} --user=root:{PASSWORD}", node.endpoint());
        crate::released::run(program, node.0.dir(), &words)
    }

    pub(crate) async fn answers(self, node: &Solo) -> Result<Answers> {
        Answers::read(&self.client(node)?, self.level, |store| store).await
    }

    /// Checks that the data directory has the format of this level. With a higher one, the release
    /// could not open it again.
    pub(crate) fn check_format(self, node: &Solo) -> Result<()> {
        let format = if self.level == 1 { 2 } else { self.level + 2 };
        let identity = fs::read_to_string(node.data_dir().join("IDENTITY"))?;
        ensure!(identity.contains(&format!("\"format\": {format},")), "not {format}: {identity}");
        Ok(())
    }

    async fn open(self) -> Result<()> {
        let directory = unpack(&self.name())?;
        let launch = self.launch(directory.path()).program(&program()?);
        let mut node = Solo(launch.flags((self.level == 3).then_some(NO_ROOM)).start()?);
        self.answers(&node).await?.check(&Answers::saved(directory.path())?)?;

        // This version adds its own checkpoints and entries. Old and new data must survive a kill.
        node.kill()?;
        node.add_flag("--quota-backend-bytes=-1");
        node.add_flag("--snapshot-count=8");
        node.restart()?;
        let client = self.client(&node)?;
        retry("the store has room", async || client.put("new", "").await).await;
        for step in 0..20 {
            client.put(format!("key-{step}"), "new").await?;
        }
        let before = self.answers(&node).await?;
        node.kill()?;
        node.restart()?;
        self.answers(&node).await?.check(&before)?;

        self.check_format(&node)?;
        let wanted = format!("conclave_feature_level {}", self.level);
        retry(&wanted, async || {
            let metrics = http_get(node.ports().client, "/metrics")?;
            let found = metrics.lines().find(|line| line.starts_with("conclave_feature_level"));
            ensure!(found == Some(&wanted), "{found:?}");
            anyhow::Ok(())
        })
        .await;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn level_1_opens_with_its_keys_and_leases_on_both_engines() -> Result<()> {
    Sample { level: 1, engine: Raft }.open().await?;
    Sample { level: 1, engine: Paxos }.open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_2_opens_with_its_users() -> Result<()> {
    Sample::of(2).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_3_opens_with_its_alarm() -> Result<()> {
    Sample::of(3).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_4_opens_with_its_stores() -> Result<()> {
    Sample::of(4).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_5_opens_with_its_transactions_across_stores() -> Result<()> {
    Sample::of(5).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_6_opens_with_its_settings() -> Result<()> {
    Sample::of(6).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_7_opens_with_its_timelines() -> Result<()> {
    Sample::of(7).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn level_8_opens_with_its_pools() -> Result<()> {
    Sample::of(8).open().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_37b70fd9_opens() -> Result<()> {
    Sample::OF_0_2_0.open().await
}
