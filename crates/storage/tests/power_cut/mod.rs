//! Cuts the power of the state engine: `cargo xtask prove power-cuts`.
//!
//! `lsm-tree` calls the file system directly. So a child process does the [`work`], and [`trace`]
//! records its calls. The test replays them on a model of a [`disk`]. Between the calls, it
//! writes out what a power cut could leave, and opens the result with the real engine.
//!
//! At some calls, the test kills the process instead. A second child then starts on files that are
//! visible but not durable, and loses its power too.

mod disk;
mod trace;
mod work;

use std::{
    collections::BTreeSet,
    env,
    hash::{BuildHasher as _, RandomState},
    path::Path,
};

use conclave_consensus::Random;

use self::{
    disk::{Disk, Image, Loss},
    trace::Call,
    work::Promises,
};

/// The promises with which a child starts. They are empty for the first child.
const PROMISES: &str = "CONCLAVE_TEST_PROMISES";
/// The test kills the process after each of its first renames and new directories. Later it kills
/// the process at sampled calls.
const FIRST_KILLS: u32 = 8;
const CALLS_PER_KILL: usize = 150;
/// Most calls append a few bytes to a file, with very similar results. The test samples them.
const APPENDS_PER_CUT: usize = 16;
const MARKER: &str = "CONCLAVE-STATE.new";

/// A deliberate bug: the syncs of some files are omitted. The test removes these syncs from the
/// trace, so a mutant can also be inside of `lsm-tree`.
#[derive(Clone, Copy, Debug)]
struct Mutant {
    /// The name of the files without its digits, or the beginning of a temporary name.
    name: &'static str,
    /// Whether only the first such sync after a kill is omitted.
    is_at_restart: bool,
}

impl Mutant {
    fn all() -> impl Iterator<Item = Self> {
        let directories = ["parent", "state", "group-", "generation-"];
        let always = directories.into_iter().chain(["tables", "table", "v", ".tmp", MARKER]);
        let at_restart = directories.map(|name| Self { name, is_at_restart: true });
        always.map(|name| Self { name, is_at_restart: false }).chain(at_restart)
    }

    /// `is_restarting` is true from a kill until the first omitted sync.
    fn omits(self, path: &Path, is_restarting: &mut bool) -> bool {
        let name = path.file_name().map_or("parent", |name| name.to_str().unwrap());
        let name = match name.trim_end_matches(char::is_numeric) {
            "" => "table",
            name if name.starts_with(".tmp") => ".tmp",
            name => name,
        };
        name == self.name && (std::mem::take(is_restarting) || !self.is_at_restart)
    }
}

struct Proof {
    random: Random,
    mutant: Option<Mutant>,
    hasher: RandomState,
    /// The hashes of the images and promises that have passed the check.
    passed: BTreeSet<u64>,
    kills: u32,
}

impl Proof {
    /// Runs a child on what is visible on the disk. Checks that the model explains all its changes.
    fn record(&mut self, mut disk: Disk, promises: &Promises) -> Vec<Call> {
        let root = disk.image(Loss::Nothing, &mut self.random).write();
        let calls = trace::record("power_cut::child", root.path(), (PROMISES, &promises.lines()));
        assert!(calls.iter().any(|call| matches!(call, Call::EndSync { .. })), "an empty trace");
        calls.iter().for_each(|call| disk.apply(call, |_| false));
        let is_equal = disk.image(Loss::Nothing, &mut self.random) == Image::read(root.path());
        assert!(is_equal, "the engine changes files with a call that the model does not know");
        calls
    }

    fn replay(
        &mut self,
        calls: &[Call],
        mut disk: Disk,
        mut promises: Promises,
    ) -> Result<(), String> {
        let (mutant, is_first) = (self.mutant, promises.lines().is_empty());
        let kills = is_first && mutant.is_none_or(|mutant| mutant.is_at_restart);
        let (mut is_restarting, mut new_names) = (!is_first, 0);
        for (at, call) in calls.iter().enumerate() {
            disk.apply(call, |path| mutant.is_some_and(|bug| bug.omits(path, &mut is_restarting)));
            match call {
                Call::Open { creates: false, .. } | Call::BeginSync { .. } => continue,
                Call::Append { .. } if !self.random.one_in(APPENDS_PER_CUT) => continue,
                Call::Say(lines) => promises.hear(lines),
                _ => {}
            }
            self.cut(&disk, &promises).map_err(|why| format!("a cut after call {at} {why}"))?;
            let is_new_name = matches!(call, Call::Rename(..) | Call::CreateDirectory(_));
            new_names += u32::from(is_new_name);
            let is_due =
                (is_new_name && new_names <= FIRST_KILLS) || self.random.one_in(CALLS_PER_KILL);
            if kills && is_due && !promises.lines().is_empty() {
                self.kills += 1;
                let mut disk = disk.clone();
                disk.kill();
                let calls = self.record(disk.clone(), &promises);
                self.replay(&calls, disk, promises.clone())
                    .map_err(|why| format!("a kill after call {at}, then {why}"))?;
            }
        }
        Ok(())
    }

    fn cut(&mut self, disk: &Disk, promises: &Promises) -> Result<(), String> {
        for loss in [Loss::Everything, Loss::Bytes, Loss::Random] {
            let image = disk.image(loss, &mut self.random);
            let hash = self.hasher.hash_one((&image, promises));
            if self.passed.contains(&hash) {
                continue;
            }
            if let Err(error) = work::recover(image.write().path(), promises, |_, _| {}) {
                if self.mutant.is_none() {
                    println!("the files after the cut are in {}", image.write().keep().display());
                }
                return Err(format!("loses {loss:?} with {promises:?}: {error}"));
            }
            self.passed.insert(hash);
        }
        Ok(())
    }
}

#[test]
#[ignore = "no check: run by another test, in a process of its own"]
fn child() {
    let Ok(lines) = env::var(PROMISES) else { return };
    let (root, mut promises) = (env::current_dir().unwrap(), Promises::default());
    promises.hear(&lines);
    match lines.is_empty() {
        true => work::run(&root).unwrap(),
        false => work::recover(&root, &promises, work::announce).unwrap(),
    }
}

#[test]
#[ignore = "prove power-cuts: needs strace and minutes"]
fn a_power_cut_loses_no_completed_change() {
    let rounds = env::var("CONCLAVE_POWER_CUT_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let (hasher, passed) = Default::default();
    let mut proof = Proof { random: Random::new(1), mutant: None, hasher, passed, kills: 0 };
    let calls = proof.record(Disk::new(), &Promises::default());
    for mutant in Mutant::all() {
        proof.mutant = Some(mutant);
        match proof.replay(&calls, Disk::new(), Promises::default()) {
            Ok(()) => panic!("{mutant:?} was not caught"),
            Err(why) => println!("caught {mutant:?}: {why}"),
        }
    }
    (proof.mutant, proof.kills) = (None, 0);
    proof.passed.clear();
    // The threads of the child meet in another order in each round.
    for round in 1..=rounds {
        let calls = proof.record(Disk::new(), &Promises::default());
        proof.replay(&calls, Disk::new(), Promises::default()).unwrap();
        println!(
            "round {round}: {} disk states and {} kills so far",
            proof.passed.len(),
            proof.kills
        );
    }
}
