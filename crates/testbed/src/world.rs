//! Starts and ends a run, and holds what its processes share.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    env, panic,
    sync::{Arc, Once},
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use conclave_platform::{
    task::{Runtime, spawn},
    thread::block_on,
};
use conclave_storage::Simulation;
use fastrand::Rng;
use parking_lot::Mutex;
use tokio::{
    runtime::Builder,
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{Process, Speed, Work, log, network::Network};

/// Each run begins on 1 January 2030.
pub(crate) const START: Duration = Duration::from_secs(1_893_456_000);
/// After this many events at one moment, the run fails.
const SPINS_MAX: u32 = 200_000;
/// The stack of the thread, for the large futures of a build without optimisation.
const STACK_BYTES: usize = 16 << 20;

thread_local! {
    static WORLD: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
    /// `None` outside a run. The C library's functions read it, so it must need no lock.
    pub(crate) static STATE: Cell<Option<State>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
pub(crate) struct State {
    pub(crate) random: u64,
    /// The virtual time at the start of the current poll.
    pub(crate) elapsed: Duration,
    trace: u64,
    /// The number of events since the time last advanced.
    events: u32,
}

pub(crate) struct World {
    pub(crate) began: Instant,
    pub(crate) network: Mutex<Network>,
    pub(crate) clock_errors: Mutex<BTreeMap<String, i64>>,
    pub(crate) speeds: Mutex<BTreeMap<String, BTreeMap<Work, Speed>>>,
    pub(crate) full_disks: Mutex<Vec<String>>,
    pub(crate) disks: Mutex<BTreeMap<String, crate::disk::Disk>>,
    pub(crate) log: Mutex<Vec<String>>,
    pub(crate) processes: Mutex<Vec<Process>>,
    panicked: Notify,
}

pub(crate) fn try_world() -> Option<Arc<World>> {
    WORLD.try_with(|world| world.borrow().clone()).ok().flatten()
}

pub(crate) fn world() -> Arc<World> {
    try_world().expect("the caller runs in the testbed")
}

fn change<T>(change: impl FnOnce(&mut State) -> T) -> T {
    let mut state = STATE.get().expect("the caller runs in the testbed");
    let result = change(&mut state);
    STATE.set(Some(state));
    result
}

/// Draws from the generator of the run.
pub(crate) fn random<T>(draw: impl FnOnce(&mut Rng) -> T) -> T {
    change(|state| {
        let mut generator = Rng::with_seed(state.random);
        let drawn = draw(&mut generator);
        state.random = generator.get_seed();
        drawn
    })
}

/// Adds an event to the [trace].
pub(crate) fn record(event: u64) {
    let now = elapsed();
    let events = change(|state| {
        state.events = if state.elapsed == now { state.events + 1 } else { 0 };
        state.elapsed = now;
        let mixed = state.trace.rotate_left(23) ^ event ^ (now.as_millis() as u64) << 24;
        state.trace = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        state.events
    });
    assert_ne!(events, SPINS_MAX, "a task spins, so the time stands still");
}

/// A digest of the run so far: the time and the process of each poll, and the time of each packet.
pub fn trace() -> u64 {
    change(|state| state.trace)
}

/// The virtual time since the start of the run.
pub fn elapsed() -> Duration {
    world().began.elapsed()
}

/// The true date and time. The clock of a machine can differ from it.
pub fn now() -> SystemTime {
    UNIX_EPOCH + START + elapsed()
}

/// The value of `CONCLAVE_SEED`.
pub fn seed() -> u64 {
    env::var("CONCLAVE_SEED").map_or(1, |seed| seed.parse().expect("CONCLAVE_SEED is a number"))
}

/// The result of a test.
pub trait Outcome: Send + 'static {
    /// Whether the test has failed.
    fn has_failed(&self) -> bool;
}

impl Outcome for () {
    fn has_failed(&self) -> bool {
        false
    }
}

impl<T: Send + 'static, E: Send + 'static> Outcome for Result<T, E> {
    fn has_failed(&self) -> bool {
        self.is_err()
    }
}

/// Runs a function that has the attribute [`test`](crate::test).
pub fn run_test<T: Outcome>(test: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    if env::var_os("CONCLAVE_REAL_TIME").is_some() {
        return Runtime::with_threads(2).expect("a runtime starts").block_on(test());
    }
    let name = thread::current().name().unwrap_or_default().to_owned();
    let runner = env::var("CONCLAVE_TEST_RUNNER").unwrap_or_else(|_| "cargo test".to_owned());
    let command = format!("CONCLAVE_SEED={} {runner} {name}", seed());
    Run { seed: seed(), limit: Duration::from_secs(1_800), command }.execute(test)
}

/// The settings of one run.
#[derive(Debug)]
pub struct Run {
    /// Determines all random choices.
    pub seed: u64,
    /// The run fails after this much virtual time.
    pub limit: Duration,
    /// The command that repeats the run.
    pub command: String,
}

impl Run {
    /// Runs `main` on the machine `test`, as a thread that may block. A panic in any task of any
    /// process fails the run.
    pub fn execute<T: Outcome>(self, main: impl AsyncFnOnce() -> T + Send + 'static) -> T {
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        self.execute_erased(Box::new(move || {
            let outcome = block_on(main());
            u8::from(slot.lock().insert(outcome).has_failed())
        }));
        result.lock().take().expect("the main function has returned")
    }

    #[allow(clippy::disallowed_methods, reason = "the platform itself needs a real thread")]
    fn execute_erased(self, main: Box<dyn FnOnce() -> u8 + Send>) {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = panic::take_hook();
            panic::set_hook(Box::new(move |panic| {
                previous(panic);
                try_world().inspect(|world| world.panicked.notify_one());
            }));
        });
        // A new thread takes the keys of its hash maps from the seed.
        let thread = thread::Builder::new().name("testbed".to_owned()).stack_size(STACK_BYTES);
        let thread = thread.spawn(move || self.on_this_thread(main)).expect("a thread starts");
        if let Err(why) = thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic)) {
            panic!("{why}");
        }
    }

    #[allow(clippy::disallowed_methods, reason = "this is the runtime of the platform")]
    fn on_this_thread(&self, main: Box<dyn FnOnce() -> u8 + Send>) -> Result<(), &'static str> {
        let _collecting = log::collect();
        STATE.set(Some(State { random: self.seed, elapsed: Duration::ZERO, trace: 0, events: 0 }));
        storage().install();
        conclave_ports::simulate();
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime starts");
        let world = Arc::new(World {
            began: runtime.block_on(async { Instant::now() }),
            network: Mutex::default(),
            clock_errors: Mutex::default(),
            speeds: Mutex::default(),
            full_disks: Mutex::default(),
            disks: Mutex::default(),
            log: Mutex::default(),
            processes: Mutex::default(),
            panicked: Notify::new(),
        });
        WORLD.set(Some(Arc::clone(&world)));
        // This process gets the tasks that a test or a library starts with `tokio::spawn`.
        let _entered = Process::new("test").enter();
        let outcome = runtime.block_on(async {
            let test = Process::start("test", || {
                let code = main();
                // `main` has removed its files. The other processes must not stumble over this.
                self::world().processes.lock().iter().for_each(Process::pause);
                code
            });
            let outcome = tokio::select! {
                biased;
                () = world.panicked.notified() => Err("a task has panicked"),
                code = test.wait() => Ok(code),
                () = sleep(self.limit) => Err("the run has reached its limit of virtual time"),
            };
            if outcome != Ok(Some(0)) {
                log::print_end();
                eprintln!(
                    "to repeat the run with its whole log: CONCLAVE_LOG=info {}",
                    self.command
                );
            }
            let processes = world.processes.lock().clone();
            processes.iter().for_each(Process::kill);
            for process in processes {
                process.wait().await;
            }
            outcome
        });
        drop(runtime);
        outcome.map(drop)
    }
}

fn storage() -> Simulation {
    #[cfg(not(feature = "testing"))]
    use conclave_storage::RealDisk as LogDisk;
    #[cfg(feature = "testing")]
    use conclave_storage::VolatileDisk as LogDisk;
    Simulation {
        defer: |work| {
            spawn(async {
                sleep(Duration::from_millis(random(|draw| draw.u64(10..100)))).await;
                work();
            });
        },
        open_log_disk: |path| Ok(Arc::new(LogDisk::open(path)?)),
    }
}
