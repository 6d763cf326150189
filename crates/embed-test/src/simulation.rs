//! The description of a program and of its test.

use std::{
    fmt,
    fmt::Debug,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_embed::{Builder, Machine, Node, State, probe::Recording};
use futures::{FutureExt as _, future::LocalBoxFuture};

use crate::{Call, Remote, difference::difference, rounds, seeds, story};

/// A round usually takes less than a second.
const ROUND_REAL_TIME_MAX: Duration = Duration::from_secs(60);

/// The code of a client. It reaches the group through `P`, and returns its result as a text.
pub(crate) type Code<P> = Arc<dyn Fn(P, Call) -> LocalBoxFuture<'static, String> + Send + Sync>;
type CheckFile = Box<dyn Fn(&Recording, &Path) + Send + Sync>;
type Work<S> = Box<dyn Fn(Node<S>) -> LocalBoxFuture<'static, String> + Send + Sync>;
type Check<S> = Box<dyn Fn(&<S as State>::View) + Send + Sync>;
/// Returns the differing parts of two states, as texts.
type Compare<S> =
    Box<dyn Fn(&<S as State>::View, &<S as State>::View) -> Option<[String; 2]> + Send + Sync>;

pub(crate) enum Client<S: State> {
    OnNode(Code<Node<S>>),
    Remote(Code<Remote<S>>),
}

fn code_of<P: 'static, T: Debug>(
    call: impl AsyncFn(P, Call) -> T + Send + Sync + 'static,
) -> Code<P> {
    let call = Arc::new(call);
    Arc::new(move |access, facts| {
        let call = Arc::clone(&call);
        async move { format!("{:?}", call(access, facts).await) }.boxed_local()
    })
}

/// A test of a program under faults. See the [crate's documentation](crate).
#[must_use = "a simulation does nothing until `run`"]
pub struct Simulation<S: State> {
    pub(crate) first_state: Box<dyn Fn() -> S + Send + Sync>,
    pub(crate) compare: Compare<S>,
    /// Only a state in memory can be saved and restored outside a node.
    pub(crate) check_save: Check<S>,
    pub(crate) check_file: CheckFile,
    pub(crate) configure: Box<dyn Fn(Builder) -> Builder + Send + Sync>,
    pub(crate) clients: Vec<Client<S>>,
    pub(crate) work: Vec<Work<S>>,
    pub(crate) invariants: Vec<Check<S>>,
    pub(crate) quiet_checks: Vec<Check<S>>,
    pub(crate) nodes: usize,
    pub(crate) non_voters: usize,
    pub(crate) rounds: u32,
    seeds: Range<u64>,
}

impl<M: Machine> Simulation<M> {
    /// A simulation that compares the states of the nodes with `==`.
    ///
    /// Each start of a node calls `first_state`. Create a new value each time: the clones of a
    /// `HashMap` share their order, which would hide a mistake.
    pub fn new(first_state: impl Fn() -> M + Send + Sync + 'static) -> Self
    where
        M: PartialEq + Debug,
    {
        Self::with_view(first_state, M::clone)
    }

    /// Like [`new`](Self::new), but compares only what `view` returns. Use this if the state has a
    /// cache that may differ between nodes, or if it lacks `PartialEq` or `Debug`.
    pub fn with_view<V: PartialEq + Debug>(
        first_state: impl Fn() -> M + Send + Sync + 'static,
        view: impl Fn(&M) -> V + Send + Sync + 'static,
    ) -> Self {
        let view = Arc::new(view);
        let shared = Arc::clone(&view);
        let check_save = Box::new(move |state: &M| check_save(state, &*shared));
        Self { check_save, ..Self::on_disk(first_state, move |state: &M| view(state)) }
    }
}

/// A comparison of the nodes alone would miss a field that all of them have lost.
fn check_save<M: Machine, V: PartialEq + Debug>(state: &M, view: impl Fn(&M) -> V) {
    let restored = state.save().and_then(|saved| M::restore(&saved));
    let restored =
        restored.unwrap_or_else(|why| panic!("the state cannot be saved and restored: {why}"));
    if let Some([before, after]) = difference(&view(state), &view(&restored)) {
        panic!(
            "a snapshot does not restore the state\n  saved:    {before}\n  restored: {after}\n\
             save all that `apply` reads; to leave a cache out of the comparison, use `with_view`"
        );
    }
}

impl<S: State> Simulation<S> {
    /// A simulation of an [`InFile`](conclave_embed::InFile) or an
    /// [`OnDisk`](conclave_embed::OnDisk). Each start of a node calls `first_state`. `view` reads
    /// the contents of a state, which must be equal on all nodes.
    ///
    /// For an `InFile`, each seed ends with
    /// [`check_file_machine`](conclave_embed::check_file_machine), which gets the first commands
    /// of that seed.
    pub fn on_disk<V: PartialEq + Debug>(
        first_state: impl Fn() -> S + Send + Sync + 'static,
        view: impl Fn(&S::View) -> V + Send + Sync + 'static,
    ) -> Self {
        let view = Arc::new(view);
        let shared = Arc::clone(&view);
        let check_file = Box::new(move |commands: &Recording, directory: &Path| {
            let view = Arc::clone(&shared);
            // The check also reads a new file. `view` may need a table that a command creates.
            commands.check::<S, _>(directory, move |state| story::tolerating(|| view(state)));
        });
        Self {
            check_file,
            first_state: Box::new(first_state),
            compare: Box::new(move |one, other| difference(&view(one), &view(other))),
            check_save: Box::new(|_| {}),
            configure: Box::new(|builder| builder),
            clients: Vec::new(),
            work: Vec::new(),
            invariants: Vec::new(),
            quiet_checks: Vec::new(),
            nodes: 3,
            non_voters: 0,
            rounds: 4,
            seeds: 1..21,
        }
    }

    /// Adds `count` clients. Each client makes one call after the other, with short pauses. Call
    /// this method again to add clients of another kind.
    ///
    /// A call runs in the process of a random node, like the handler of a request. If the node
    /// stops, the call ends at its current `await`. The same happens 30 s after the end of a round.
    /// The report shows the result of a call, but only a panic fails the test.
    pub fn clients<T: Debug>(
        mut self,
        count: usize,
        call: impl AsyncFn(Node<S>, Call) -> T + Send + Sync + 'static,
    ) -> Self {
        let code = code_of(call);
        self.clients.extend((0..count).map(|_| Client::OnNode(Arc::clone(&code))));
        self
    }

    /// Like [`clients`](Self::clients), but these clients run on a machine of their own, and
    /// outlive every node. A call reaches the nodes with [`Remote::request`]. If a request gets no
    /// answer, the call can repeat it, as a real client would.
    pub fn remote_clients<T: Debug>(
        mut self,
        count: usize,
        call: impl AsyncFn(Remote<S>, Call) -> T + Send + Sync + 'static,
    ) -> Self {
        let code = code_of(call);
        self.clients.extend((0..count).map(|_| Client::Remote(Arc::clone(&code))));
        self
    }

    /// Adds work that runs on every node, such as a loop for the leader's work. The work begins
    /// with each round and with each start of the node, and is dropped at the end of the round.
    pub fn on_each_node<T: Debug>(
        mut self,
        work: impl AsyncFn(Node<S>) -> T + Send + Sync + 'static,
    ) -> Self {
        let work = Arc::new(work);
        self.work.push(Box::new(move |node| {
            let work = Arc::clone(&work);
            async move { format!("{:?}", work(node).await) }.boxed_local()
        }));
        self
    }

    /// Adds a check that must hold for every state, and that panics otherwise. Each node calls it
    /// after its state has changed. Several commands can pass between two calls.
    pub fn invariant(mut self, check: impl Fn(&S::View) + Send + Sync + 'static) -> Self {
        self.invariants.push(Box::new(check));
        self
    }

    /// Adds a check for the end of each round. No call runs then, and the state contains every
    /// acknowledged command. So the check can compare the state with what the clients have counted.
    pub fn when_quiet(mut self, check: impl Fn(&S::View) + Send + Sync + 'static) -> Self {
        self.quiet_checks.push(Box::new(check));
        self
    }

    /// Changes the settings of each node, for example its engine. The builder already has the
    /// directory and the addresses. It also saves the state often and keeps a short log, so that
    /// nodes need snapshots.
    pub fn configure(self, change: impl Fn(Builder) -> Builder + Send + Sync + 'static) -> Self {
        Self { configure: Box::new(change), ..self }
    }

    /// The number of voters. While a member is replaced, the group has one more. Default 3.
    ///
    /// # Panics
    /// If the number is not between 1 and 9.
    pub fn nodes(self, nodes: usize) -> Self {
        assert!((1..=9).contains(&nodes), "a simulation has 1 to 9 nodes, not {nodes}");
        Self { nodes, ..self }
    }

    /// The number of [members that never vote](Node::add_non_voter). They get calls, work and
    /// faults like the voters, and the operator replaces them too. Default 0.
    ///
    /// # Panics
    /// If the number is above 9.
    pub fn non_voters(self, non_voters: usize) -> Self {
        assert!(non_voters <= 9, "a simulation has at most 9 non-voters, not {non_voters}");
        Self { non_voters, ..self }
    }

    /// The number of rounds of faults in each seed. Default 4.
    ///
    /// # Panics
    /// If the number is 0.
    pub fn rounds(self, rounds: u32) -> Self {
        assert!(rounds > 0, "a simulation needs at least one round");
        Self { rounds, ..self }
    }

    /// The seeds to try. Default `1..21`. The variables `CONCLAVE_SEED=7` and
    /// `CONCLAVE_SEED=1..1000` replace this range.
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Self { seeds, ..self }
    }

    /// Runs the seeds on all cores, until one fails.
    ///
    /// Each seed gets a new process, which runs the calling test again, up to this call. That
    /// process skips the test's earlier simulations, and ends inside this call.
    ///
    /// # Panics
    /// If a seed fails. The message has the seed, the reason and what happened.
    #[track_caller]
    pub fn run(self) {
        if !cfg!(feature = "testing") {
            panic!("add `features = [\"testing\"]` to the dev-dependency `conclave-embed-test`");
        }
        assert!(
            !self.clients.is_empty() || !self.work.is_empty(),
            "the simulation would propose no command; add `clients` or `on_each_node`"
        );
        let seeds = self.seeds.clone();
        let real_time_max = ROUND_REAL_TIME_MAX * self.rounds;
        let run_seed = |seed, directory: PathBuf| rounds::run(self, seed, directory);
        if let Err(why) = seeds::run(seeds, real_time_max, run_seed) {
            panic!("{why}");
        }
    }
}

impl<S: State> Debug for Simulation<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("nodes", &self.nodes)
            .field("non_voters", &self.non_voters)
            .field("rounds", &self.rounds)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}
