//! Begins and ends faults. A cluster has one fault at a time, and no fault destroys a quorum for
//! good.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_sim::rng::Rng;
use conclave_tests::processes::OPERATOR;
use testbed::{Process, cut, elapsed, set_clock_error};
use tokio::time::sleep;

use crate::whole::{cluster::SECOND, operator::Operator, sickness};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    /// The node crashes a moment later, usually during a command.
    LateCrash,
    Stop,
    Pause,
    PowerCut,
    Isolation,
    OneWayLink,
    OperatorsLink,
    WrongClock,
    DamagedFile,
    /// All back-ups of one store, or all lists of stores, are damaged.
    DamagedBackups,
    LostDisk,
    BucketAway,
    BucketEmptied,
    LostObject,
    /// Each sync on each node takes 700 ms.
    SlowDisks,
    SickNode,
    /// Two sicknesses, often of two nodes. The stores may then have no quorum.
    TwoSicknesses,
}

use Fault::*;

/// All faults, each with its relative frequency.
pub(crate) const WEIGHTS: &[(Fault, usize)] = &[
    (Crash, 1),
    (LateCrash, 2),
    (Stop, 1),
    (Pause, 1),
    (PowerCut, 1),
    (Isolation, 1),
    (OneWayLink, 1),
    (OperatorsLink, 1),
    (WrongClock, 1),
    (DamagedFile, 2),
    (DamagedBackups, 1),
    (LostDisk, 1),
    (BucketAway, 1),
    (BucketEmptied, 1),
    (LostObject, 1),
    (SlowDisks, 1),
    (SickNode, 3),
    (TwoSicknesses, 2),
];

/// All files below a directory, sorted.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

/// Changes some bytes of a file, but not its time.
pub(crate) fn damage(file: &Path, random: &mut Rng) -> Result<()> {
    let mut bytes = fs::read(file)?;
    let modified = file.metadata()?.modified()?;
    let offset = random.index(bytes.len());
    tracing::info!("damaged: {} at {offset}", file.display());
    bytes[offset..].iter_mut().take(16).for_each(|byte| *byte ^= 0x55);
    fs::write(file, bytes)?;
    Ok(fs::File::open(file)?.set_modified(modified)?)
}

impl Operator {
    pub(crate) async fn begin_fault(&mut self, at: usize) -> Result<()> {
        let fault = *self.random.pick(&self.faults);
        let store = self.pick(at, |_| true);
        let index = if matches!(fault, DamagedFile | LostDisk) {
            self.victim(at)
        } else {
            self.random.index(self.clusters[at].nodes.len())
        };
        let (cluster, random) = (&mut self.clusters[at], &mut self.random);
        let (node, bucket) = (cluster.nodes[index].clone(), cluster.bucket());
        tracing::info!("fault: {fault:?} at {}", node.machine());
        (self.fault, cluster.calm_since) = (Some((fault, at, index)), Duration::MAX);
        let mut intervals_to_notice = 0;
        match fault {
            Crash | LostDisk => node.kill(),
            LateCrash => self.doomed = Some(node),
            Stop => node.terminate(),
            Pause => node.pause(),
            PowerCut => cluster.nodes.iter().for_each(Process::kill),
            Isolation => {
                for other in cluster.nodes.iter().filter(|other| other.machine() != node.machine())
                {
                    cut(node.machine(), other.machine());
                    cut(other.machine(), node.machine());
                }
            }
            OneWayLink => cut(node.machine(), cluster.nodes[(index + 1) % 3].machine()),
            SlowDisks => cluster.delay_syncs(SECOND * 7 / 10),
            SickNode | TwoSicknesses => {
                let cause = self.sickness.insert(Process::new("sickness"));
                let second = (fault == TwoSicknesses).then(|| random.index(cluster.nodes.len()));
                for node in [index].into_iter().chain(second) {
                    random.pick(&sickness::ALL).begin(cluster, node, (node + 1) % 3, cause);
                }
            }
            OperatorsLink => cut(node.machine(), OPERATOR),
            WrongClock => set_clock_error(node.machine(), *random.pick(&[-600, -5, 5, 600])),
            DamagedFile => {
                node.kill();
                node.wait().await;
                let named = store.map(|store| self.stores[store].id);
                let id =
                    *random.pick(&Vec::from_iter(named.into_iter().chain([DEFAULT.0, CATALOG.0])));
                let mut all = files(&cluster.data_dir(index).join(format!("state/group-{id}")));
                all.retain(|file| file.metadata().is_ok_and(|file| file.len() > 0));
                if !all.is_empty() {
                    damage(random.pick::<PathBuf>(&all), random)?;
                    cluster.damaged = Some(index);
                }
                cluster.nodes[index] = cluster.start_node(index, "");
            }
            DamagedBackups => cluster.damage_backups(random)?,
            BucketAway => {
                fs::rename(&bucket, bucket.with_extension("away"))?;
                fs::write(&bucket, "")?;
            }
            BucketEmptied => {
                fs::remove_dir_all(&bucket).and_then(|()| fs::create_dir(&bucket))?;
                intervals_to_notice = 2;
            }
            LostObject => {
                let all = files(&bucket);
                if let Some(file) = all.get(random.index(all.len().max(1))) {
                    tracing::info!("lost: {}", file.display());
                    fs::remove_file(file)?;
                }
                // docs/operations/archive.md states these times.
                intervals_to_notice = 61;
            }
        }
        if intervals_to_notice > 0 {
            let noticed = elapsed() + intervals_to_notice * cluster.archive_interval + 10 * SECOND;
            cluster.archive_doubtful_until = cluster.archive_doubtful_until.max(noticed);
        }
        Ok(())
    }

    /// Ends the fault, if there is one, and waits until all nodes are ready.
    pub(crate) async fn heal(&mut self) -> Result<()> {
        let Some((fault, at, index)) = self.fault.take() else { return Ok(()) };
        tracing::info!("the fault ends");
        let cluster = &mut self.clusters[at];
        let (node, bucket) = (cluster.nodes[index].clone(), cluster.bucket());
        match fault {
            Crash | LateCrash | Stop => {
                self.doomed.take().inspect(Process::kill);
                testbed::within("a node stops", node.wait()).await;
                cluster.nodes[index] = cluster.start_node(index, "");
            }
            LostDisk => {
                node.wait().await;
                fs::remove_dir_all(cluster.data_dir(index))?;
                cluster.damaged = None;
                cluster.nodes[index] = cluster.start_node(index, "--rejoin");
            }
            PowerCut => {
                for index in 0..cluster.nodes.len() {
                    cluster.nodes[index].wait().await;
                    cluster.nodes[index] = cluster.start_node(index, "");
                }
            }
            Pause => node.resume(),
            Isolation | OneWayLink | OperatorsLink | SlowDisks => testbed::heal(),
            SickNode | TwoSicknesses => {
                self.sickness.take().inspect(Process::kill);
                testbed::heal();
            }
            WrongClock => set_clock_error(node.machine(), 0),
            BucketAway => {
                fs::remove_file(&bucket)?;
                fs::rename(bucket.with_extension("away"), bucket)?;
            }
            DamagedFile | DamagedBackups | BucketEmptied | LostObject => {}
        }
        cluster.wait_ready().await?;
        // Requests that were on their way take effect now, and not after the next command.
        sleep(3 * SECOND).await;
        cluster.calm_since = elapsed();
        Ok(())
    }
}
