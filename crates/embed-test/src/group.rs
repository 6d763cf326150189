//! Starts and stops the nodes. Each node has a process, on a machine with the node's name.

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    path::PathBuf,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_embed::{Builder, Node, State, probe::Recording};
use fastrand::Rng;
use parking_lot::Mutex;
use testbed::Process;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinHandle},
    time::{sleep, timeout},
};

use crate::{
    Simulation,
    program::{Program, Shared},
    story,
};

/// Without faults, the group must recover and finish a change of its members within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(180);

pub(crate) struct Group<S: State> {
    pub(crate) simulation: Arc<Simulation<S>>,
    pub(crate) members: RefCell<Vec<Rc<Member<S>>>>,
    /// Whether the clients and the work of the nodes run.
    pub(crate) is_busy: watch::Sender<bool>,
    pub(crate) random: RefCell<Rng>,
    /// A member that gets no new calls, because it is away for long.
    pub(crate) absent: RefCell<Option<Rc<Member<S>>>>,
    /// The handlers of remote requests. A handler can run on after its client has given up.
    pub(crate) handlers: RefCell<Vec<AbortHandle>>,
    pub(crate) commands: Recording,
    past_commands: Arc<AtomicU64>,
    pub(crate) directory: PathBuf,
    names_used: Cell<u16>,
    /// The number of commands between two saves of the state.
    save_entries: u64,
}

pub(crate) struct Member<S: State> {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) directory: PathBuf,
    pub(crate) never_votes: bool,
    pub(crate) peers: RefCell<Vec<String>>,
    /// `None` while the node is down.
    pub(crate) process: RefCell<Option<Process>>,
    shared: Arc<Mutex<Shared<S>>>,
}

impl<S: State> Group<S> {
    pub(crate) fn new(simulation: Simulation<S>, seed: u64, directory: PathBuf) -> Self {
        let mut random = Rng::with_seed(seed).fork();
        Self {
            simulation: Arc::new(simulation),
            members: RefCell::default(),
            is_busy: watch::Sender::new(false),
            save_entries: random.u64(5..40),
            random: RefCell::new(random),
            absent: RefCell::default(),
            handlers: RefCell::default(),
            commands: Recording::default(),
            past_commands: Arc::default(),
            directory,
            names_used: Cell::new(0),
        }
    }

    pub(crate) fn draw(&self, range: Range<u64>) -> u64 {
        self.random.borrow_mut().u64(range)
    }

    pub(crate) async fn pause(&self, milliseconds: Range<u64>) {
        sleep(Duration::from_millis(self.draw(milliseconds))).await;
    }

    pub(crate) fn members(&self) -> Vec<Rc<Member<S>>> {
        self.members.borrow().clone()
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.members.borrow().iter().map(|member| member.address.clone()).collect()
    }

    /// Whether any command has succeeded so far.
    pub(crate) fn has_commands(&self) -> bool {
        let mut nodes = self.members().into_iter().filter_map(|member| member.node());
        self.past_commands.load(Relaxed) > 0
            || nodes.any(|node| node.metrics().commands_succeeded > 0)
    }

    /// A random member. Every other time, it is the leader.
    pub(crate) fn victim(&self) -> Rc<Member<S>> {
        let members = self.members();
        match members.iter().find(|member| member.leads()) {
            Some(leader) if self.draw(0..2) == 0 => Rc::clone(leader),
            _ => Rc::clone(&members[self.draw(0..members.len() as u64) as usize]),
        }
    }

    /// Waits for up to a second until a member has a command under way.
    pub(crate) async fn proposer(&self) -> Option<Rc<Member<S>>> {
        let proposes = |node: Node<S>| node.metrics().commands_pending > 0;
        for _ in 0..500 {
            let found =
                self.members().into_iter().find(|member| member.node().is_some_and(proposes));
            if found.is_some() {
                return found;
            }
            sleep(Duration::from_millis(2)).await;
        }
        None
    }

    /// Whether a client would send a call to this member.
    pub(crate) fn takes_calls(&self, member: &Rc<Member<S>>) -> bool {
        let is_absent =
            self.absent.borrow().as_ref().is_some_and(|absent| Rc::ptr_eq(absent, member));
        member.node().is_some() && !is_absent
    }

    /// A random member that takes calls.
    pub(crate) fn any_running(&self) -> Option<Rc<Member<S>>> {
        let mut members = self.members();
        members.retain(|member| self.takes_calls(member));
        self.random.borrow_mut().choice(members)
    }

    /// Lists a further machine. Its node does not run yet.
    pub(crate) fn new_member(&self, never_votes: bool) -> Rc<Member<S>> {
        let number = self.names_used.get() + 1;
        self.names_used.set(number);
        let name = format!("n{number}");
        let member = Rc::new(Member {
            address: format!("{name}.localhost:{}", 7000 + number),
            directory: self.directory.join(&name),
            name,
            never_votes,
            peers: RefCell::default(),
            process: RefCell::default(),
            shared: Arc::new(Mutex::new(Shared { node: None, may_be_removed: false })),
        });
        self.members.borrow_mut().push(Rc::clone(&member));
        member.peers.replace(self.addresses());
        member
    }

    /// Gives each node the current list of peers, for its next start.
    pub(crate) fn update_peers(&self) {
        for member in self.members() {
            member.peers.replace(self.addresses());
        }
    }

    /// Starts the process of a member, unless it has one.
    pub(crate) fn start(&self, member: &Member<S>) {
        if member.process.borrow().is_some() {
            return;
        }
        story::event(&format!("{} starts", member.name));
        let builder = Builder::new(&member.directory, &member.address, &*member.peers.borrow())
            .start_timeout(4 * RECOVERY_MAX)
            .checkpoint(|policy| policy.entries = self.save_entries)
            .settings(|settings| {
                settings.compaction_margin_entries = 2;
                settings.compaction_lag_entries_max = 10;
            });
        let builder = self.commands.attach(builder);
        let program = Program {
            simulation: Arc::clone(&self.simulation),
            name: member.name.clone(),
            never_votes: member.never_votes,
            shared: Arc::clone(&member.shared),
            is_busy: self.is_busy.subscribe(),
            past_commands: Arc::clone(&self.past_commands),
        };
        let process = Process::new(&member.name);
        process.run(async move || program.run(builder).await);
        member.process.replace(Some(process));
    }

    /// Fails the seed if the future does not end although the faults have ended.
    pub(crate) async fn in_time<T>(&self, what: &str, future: impl Future<Output = T>) -> T {
        timeout(RECOVERY_MAX, future).await.unwrap_or_else(|_| {
            let views = self.members().into_iter().map(|member| match member.node() {
                Some(node) => format!("\n  {} knows {:?}", member.name, node.members()),
                None => format!("\n  {} has not started", member.name),
            });
            let views: String = views.collect();
            panic!("{what} within {RECOVERY_MAX:?}, although no fault remains{views}")
        })
    }
}

impl<S: State> Member<S> {
    /// The running node. Do not keep it across an `await`, because it keeps the directory locked.
    pub(crate) fn node(&self) -> Option<Node<S>> {
        self.process.borrow().as_ref()?;
        self.shared.lock().node.clone()
    }

    /// Whether the node believes that it leads.
    pub(crate) fn leads(&self) -> bool {
        self.node().is_some_and(|node| node.leader().as_ref() == Some(&self.address))
    }

    /// Runs code in the process of the running node. The code ends if the node stops.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        code: impl AsyncFnOnce(Node<S>) -> T + Send + 'static,
    ) -> Option<JoinHandle<Option<T>>> {
        let node = self.node()?;
        Some(self.process.borrow().as_ref()?.run(async move || {
            // A stopped node refuses at once, so a loop that repeats a request would never yield.
            tokio::select! {
                biased;
                _ = node.failed() => None,
                result = code(node.clone()) => Some(result),
            }
        }))
    }

    /// Like `kill -9` with a power cut: the log loses its unsynced writes.
    pub(crate) fn kill(&self) -> impl Future<Output = ()> + use<S> {
        let process = self.process.take();
        process.iter().for_each(Process::kill);
        async move {
            if let Some(process) = process {
                process.wait().await;
            }
        }
    }

    /// Calls `Node::shutdown`. Like a service manager, kills a process that takes too long.
    pub(crate) async fn shut_down(&self) {
        let process = self.process.borrow().clone();
        if let (Some(process), Some(node)) = (process, self.node()) {
            let stopping = process.run(async move || node.shutdown().await);
            let _ = timeout(Duration::from_secs(10), stopping).await;
        }
        self.kill().await;
    }

    pub(crate) fn expect_removal(&self) {
        self.shared.lock().may_be_removed = true;
    }
}
