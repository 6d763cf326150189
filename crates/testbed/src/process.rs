//! Simulated processes. Each runs on a *machine*, which has a name, a clock and network links.

use std::{
    cell::OnceCell,
    env,
    ffi::OsString,
    fmt,
    fs::File,
    io::{self, Write as _},
    mem::take,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    pin::Pin,
    process::{Command, ExitCode},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::{Duration, SystemTime},
};

use conclave_platform::{
    Platform,
    net::{Connection, Listener},
    process::Output,
    task,
};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinHandle, yield_now},
};

use crate::{
    Work, coroutine, log, network, speed,
    world::{elapsed, now, random, record, world},
};

/// Makes the wall clock of a machine wrong by this many seconds. A slow clock has a negative error.
pub fn set_clock_error(machine: &str, seconds: i64) {
    world().clock_errors.lock().insert(machine.to_owned(), seconds);
}

/// Leaves only the reserve on the disk of a machine, until the next [`heal`](crate::heal).
pub fn fill_disk(machine: &str) {
    world().full_disks.lock().push(machine.to_owned());
}

/// The main function of a program. It gets the arguments and the environment variables.
pub type Main = fn(&[OsString], &[(OsString, OsString)]) -> ExitCode;

/// Sets the working directory of all processes of the run. The real process has only one, so other
/// runs that call this function wait for the end of this run.
fn work_in(directory: &Path) {
    struct Turn {
        previous: PathBuf,
        _lock: MutexGuard<'static, ()>,
    }
    impl Drop for Turn {
        fn drop(&mut self) {
            let _ = env::set_current_dir(&self.previous);
        }
    }
    static LOCK: Mutex<()> = Mutex::new(());
    thread_local!(static TURN: OnceCell<Turn> = const { OnceCell::new() });
    let take = || Turn { _lock: LOCK.lock(), previous: env::current_dir().unwrap_or_default() };
    TURN.with(|turn| _ = turn.get_or_init(take));
    env::set_current_dir(directory).expect("the working directory exists");
}

/// A group of tasks and threads that end together. Dropping this value does not end them.
#[derive(Clone)]
pub struct Process(Arc<Shared>);

struct Shared {
    machine: String,
    number: u64,
    /// The inner value is the exit code. A killed process has none.
    end: watch::Sender<Option<Option<u8>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tasks: Vec<AbortHandle>,
    /// The tasks that wait, while the process is paused.
    paused: Option<Vec<Waker>>,
    signals: Option<watch::Sender<()>>,
    output: String,
    errors: String,
    log_file: Option<File>,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} on {}", self.0.number, self.0.machine)
    }
}

impl Process {
    /// A process without tasks.
    pub fn new(machine: &str) -> Self {
        let (machine, number) = (machine.to_owned(), world().processes.lock().len() as u64);
        let (end, state) = Default::default();
        let process = Self(Arc::new(Shared { machine, number, end, state }));
        world().processes.lock().push(process.clone());
        process
    }

    /// Starts a process that ends when `main` returns its exit code.
    pub fn start(machine: &str, main: impl FnOnce() -> u8 + Send + 'static) -> Self {
        let process = Self::new(machine);
        let (_entered, own) = (process.enter(), process.clone());
        task::spawn_blocking(move || own.exit(main()));
        process
    }

    /// Starts a program with the arguments, the variables and the working directory of `command`.
    pub fn of_command(machine: &str, main: Main, command: &Command) -> Self {
        let arguments: Vec<_> = command.get_args().map(OsString::from).collect();
        let own = command.get_envs().filter_map(|(name, value)| Some((name.into(), value?.into())));
        let variables: Vec<_> = own.collect();
        command.get_current_dir().inspect(|directory| work_in(directory));
        Self::start(machine, move || {
            let code = main(&arguments, &variables);
            (0..u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(u8::MAX)
        })
    }

    /// Also writes all that the process prints to a file.
    pub fn log_to(&self, file: File) {
        self.0.state.lock().log_file = Some(file);
    }

    /// Runs a future on a new thread of this process.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let _entered = self.enter();
        task::spawn_blocking(|| conclave_platform::thread::block_on(work()))
    }

    pub(crate) fn enter(&self) -> impl Drop + use<> {
        conclave_platform::enter(Arc::new(self.clone()))
    }

    /// The name of the machine.
    pub fn machine(&self) -> &str {
        &self.0.machine
    }

    /// Like SIGKILL. Destructors run, but they cannot send, log or start anything.
    pub fn kill(&self) {
        self.end(None);
    }

    fn end(&self, code: Option<u8>) {
        self.0.end.send_modify(|end| *end = end.or(Some(code)));
        let tasks = self.0.state.lock().tasks.clone();
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// Like SIGTERM.
    pub fn terminate(&self) {
        let signals = self.0.state.lock().signals.clone();
        match signals {
            Some(signals) => signals.send_replace(()),
            None => self.kill(),
        }
    }

    /// Like SIGSTOP.
    pub fn pause(&self) {
        self.0.state.lock().paused.get_or_insert_default();
    }

    /// Like SIGCONT.
    pub fn resume(&self) {
        let waiting = take(&mut self.0.state.lock().paused);
        waiting.into_iter().flatten().for_each(Waker::wake);
    }

    /// Like [`resume`](Self::resume), but the task that became ready last runs first. A long timer
    /// then fires before the short ones have noticed the pause.
    pub fn resume_backwards(&self) {
        if let Some(waiting) = &mut self.0.state.lock().paused {
            waiting.reverse();
        }
        self.resume();
    }

    /// Whether the process has exited or was killed.
    pub fn has_ended(&self) -> bool {
        self.0.end.borrow().is_some()
    }

    /// Waits until the process has ended and closed its files. A killed process has no exit code.
    pub async fn wait(&self) -> Option<u8> {
        let _ = self.0.end.subscribe().wait_for(Option::is_some).await;
        while self.tasks() > 0 {
            yield_now().await;
        }
        self.0.end.borrow().flatten()
    }

    /// The number of tasks and threads.
    pub fn tasks(&self) -> usize {
        let tasks = &mut self.0.state.lock().tasks;
        tasks.retain(|task| !task.is_finished());
        tasks.len()
    }

    /// The standard output so far.
    pub fn output(&self) -> String {
        self.0.state.lock().output.clone()
    }

    /// The standard error so far, with the log from the level `info` on.
    pub fn errors(&self) -> String {
        self.0.state.lock().errors.clone()
    }
}

impl Platform for Process {
    fn uptime(&self) -> Duration {
        // All processes share this clock, because a test can call into a node directly.
        elapsed() + Duration::from_secs(1_000)
    }

    fn wall_clock(&self) -> SystemTime {
        let error = world().clock_errors.lock().get(self.machine()).copied().unwrap_or(0);
        let size = Duration::from_secs(error.unsigned_abs());
        if error < 0 { now() - size } else { now() + size }
    }

    fn date_file(&self, file: &File) -> io::Result<()> {
        file.set_modified(now())
    }

    fn cores(&self) -> usize {
        2
    }

    fn adopt(&self, task: AbortHandle) {
        if self.has_ended() {
            task.abort();
        }
        let tasks = &mut self.0.state.lock().tasks;
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task);
    }

    fn poll_turn(&self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(waiting) = &mut self.0.state.lock().paused {
            waiting.push(cx.waker().clone());
            return Poll::Pending;
        }
        // Tokio runs tasks in the order of their wake-ups. Real threads have no such order.
        if random(|draw| draw.u8(..8)) == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        record(self.0.number);
        Poll::Ready(())
    }

    fn thread<'a>(&self, work: Box<dyn FnOnce() + Send + 'a>) -> BoxFuture<'a, ()> {
        Box::pin(coroutine::Thread::new(work))
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        coroutine::block_on(future);
    }

    fn charge(&self, work: Work, bytes: usize) {
        speed::wait_for(self.machine(), work, bytes);
    }

    fn is_disk_full(&self) -> bool {
        world().full_disks.lock().contains(&self.0.machine)
    }

    fn disk(&self, directory: &Path) -> (u64, u64) {
        crate::disk::measure(self.machine(), directory)
    }

    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        match host.rsplit('.').next() {
            Some("localhost") => Ok(vec![Ipv4Addr::LOCALHOST.into()]),
            _ => Err(io::Error::other("failed to lookup address information")),
        }
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        network::bind(self, address)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Connection>>> {
        Box::pin(network::connect(self, address))
    }

    fn print(&self, output: Output, text: &str) {
        if self.has_ended() {
            return;
        }
        log::add(self.machine(), text);
        let mut state = self.0.state.lock();
        match output {
            _ if log::is_debug(text) => return,
            Output::Standard => state.output += text,
            Output::Errors => state.errors += text,
        }
        if let Some(file) = &mut state.log_file {
            file.write_all(text.as_bytes()).expect("the log file takes the text");
        }
    }

    fn signals(&self) -> watch::Receiver<()> {
        self.0.state.lock().signals.get_or_insert_default().subscribe()
    }

    fn exit(&self, code: u8) {
        self.end(Some(code));
    }
}
