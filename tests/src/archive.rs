//! Gives a trial an archive, and runs the commands that read it.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Result, ensure};
use conclave_archive::Time;
use conclave_runtime::utc;
use tempfile::TempDir;
use tokio::time::Instant;
use xtask::server::system::{self, Child};

use crate::{
    access::ROOT,
    processes,
    trial::{Setup, Trial, program},
};

/// Maximum time until the members have uploaded a change.
const UPLOAD_MAX: Duration = Duration::from_secs(90);

/// An administrator with a working directory. By default, the archive is in this directory.
#[derive(Debug)]
pub struct Operator {
    /// The URL of the archive.
    pub url: String,
    /// The variables with which the nodes and the commands reach the archive.
    pub variables: Vec<(&'static str, String)>,
    /// The program of the commands. `None` means [`program`].
    pub program: Option<PathBuf>,
    /// The file with the private keys of an encrypted archive.
    pub identity: Option<PathBuf>,
    directory: TempDir,
}

impl Operator {
    /// Creates the directory.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn new() -> Result<Self> {
        processes::prepare();
        let directory = tempfile::tempdir()?;
        std::fs::create_dir(directory.path().join("archive"))?;
        let url = format!("file://{}/archive", directory.path().display());
        Ok(Self { url, variables: Vec::new(), program: None, identity: None, directory })
    }

    /// The present time, as `--at` takes it.
    #[must_use]
    pub fn now() -> Time {
        Time(utc::now_ms())
    }

    /// A path in the working directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Lets the nodes upload once a second.
    #[must_use]
    pub fn setup(&self, mut setup: Setup) -> Setup {
        setup.flags.extend([format!("--archive-url={}", self.url), "--archive-interval=1s".into()]);
        setup.variables.clone_from(&self.variables);
        setup
    }

    fn command(&self, trial: &Trial, words: &str) -> Result<Command> {
        let path = self.program.clone().map_or_else(program, Ok)?;
        let mut command = Command::new(path.canonicalize()?);
        command.args(words.split(' ').map(|word| if word == "URL" { &self.url } else { word }));
        if let Some(identity) = &self.identity
            && words.split(' ').any(|word| word == "URL")
        {
            command.arg("--identity").arg(identity);
        }
        command.current_dir(&self.directory).envs(self.variables.clone());
        if !words.contains("--endpoints") {
            command.env("ETCDCTL_ENDPOINTS", trial.endpoints().join(","));
        }
        command.envs(trial.certificates()?.variables(ROOT));
        Ok(command)
    }

    /// Like [`run`](Self::run), but does not wait. Dropping the result kills the command.
    ///
    /// # Errors
    /// Fails if the command cannot start.
    pub fn start(&self, trial: &Trial, words: &str) -> Result<Box<dyn Child>> {
        let log = std::fs::File::create(self.path("started.log"))?;
        system::current().spawn(processes::OPERATOR, &mut self.command(trial, words)?, log)
    }

    /// Runs `conclave` as `root`, and returns its output. The word `URL` stands for the archive.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn run(&self, trial: &Trial, words: &str) -> Result<String> {
        let output = processes::output(&mut self.command(trial, words)?)?;
        let (said, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        ensure!(output.status.success(), "conclave {words}: {errors}{said}");
        if !words.starts_with("archive list") {
            println!("conclave {words}\n{errors}{said}");
        }
        Ok(said)
    }

    /// Waits until the catalog and these stores can be restored as they are now, and returns a time
    /// for `--at`. The names are separated by commas.
    ///
    /// # Errors
    /// Fails if the members do not upload the stores in time.
    pub async fn archived(&self, trial: &Trial, stores: &str) -> Result<Time> {
        // A restore can lack the last second before its moment.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let (began, mut time) = (Instant::now(), Self::now());
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let list = self.run(trial, "archive list URL").unwrap_or_else(|it| it.to_string());
            let span = |name: &str| {
                let line = list.lines().rfind(|line| line.starts_with(&format!("{name} ")))?;
                let (head, to) = line.split_once(" active ")?.1.split_once(" to ")?;
                Some((head.rsplit(' ').next()?.to_owned(), to.to_owned()))
            };
            let spans: Option<Vec<_>> = stores.split(',').chain(["(catalog)"]).map(span).collect();
            let text = time.to_string();
            match spans {
                Some(spans) if spans.iter().any(|(from, _)| *from > text) => time = Self::now(),
                Some(spans) if spans.iter().all(|(_, to)| *to >= text) => return Ok(time),
                _ => ensure!(began.elapsed() < UPLOAD_MAX, "the archive lacks {time}:\n{list}"),
            }
        }
    }
}
