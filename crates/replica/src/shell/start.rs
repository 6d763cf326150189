//! Starts the threads of a shell, and stops them.

use std::sync::Arc;

use conclave_platform::{
    task::spawn_on,
    thread::{self, JoinHandle},
};
use conclave_storage::LogStore;
use conclave_transport::{Inbound, Transport};
use futures::FutureExt as _;

use super::{
    Answerer, GroupSetup, Handle, ShellConfig, apply, catchup, checkpoint, decide,
    greetings::{self, Greetings},
    log, setup,
    shared::{Inlet, Shared},
    upkeep,
};
use crate::{Applier, Host};

type ThreadBody = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// A [`Shell`] that is prepared but not started. This intermediate step breaks a cyclic dependency:
/// the transport delivers packets to the shell, and the shell sends packets through the transport.
#[derive(Debug)]
pub struct Prepared {
    shared: Arc<Shared>,
    config: ShellConfig,
    groups: Vec<GroupSetup>,
}

impl Prepared {
    /// Prepares a shell for these groups. `answerer` answers the requests from other nodes.
    #[must_use]
    pub fn new(
        config: ShellConfig,
        groups: Vec<GroupSetup>,
        answerer: Option<Arc<dyn Answerer>>,
    ) -> Self {
        Self { shared: Arc::new(Shared::new(&config, &groups, answerer)), config, groups }
    }

    /// The receiver for the transport's packets.
    #[must_use]
    pub fn inbound(&self) -> Arc<dyn Inbound> {
        Arc::new(Inlet(Arc::clone(&self.shared)))
    }

    /// Starts the threads, and runs the host as a task on `runtime`. If possible, pass the
    /// transport's runtime, so that one thread can receive a peer's message and send the answer.
    /// The tasks of this runtime must not block, because that would delay heartbeats. The
    /// [`Answerer`] runs in the context of this runtime.
    ///
    /// # Errors
    /// If the operating system cannot start a thread, if the log cannot be written, or if the data
    /// of the groups is inconsistent. In the last case, the error contains a
    /// [`SetupError`](super::SetupError).
    pub fn start(
        self,
        log: Arc<dyn LogStore>,
        transport: Arc<dyn Transport>,
        runtime: &tokio::runtime::Handle,
    ) -> std::io::Result<Shell> {
        let Self { shared, config, groups } = self;
        setup::check(config.host.node, &groups)?;
        if !transport.checks_incarnations()
            && let Some(greetings) = Greetings::open(&*log).map_err(std::io::Error::other)?
        {
            groups.iter().for_each(|setup| greetings.add_replica(&*setup.core));
            let _ = shared.greetings.set(greetings);
        }
        // `set` cannot fail here, because only this method sets these values, and it runs only
        // once.
        let _ = shared.runtime.set(runtime.clone());
        let _ = shared.transport.set(transport);
        let _ = shared.log.set(Arc::clone(&log));
        let mut host = Host::new(config.host);
        for setup in groups {
            let needs_first_state = setup.needs_first_state();
            let GroupSetup { group, core, machine, state } = setup;
            host.add_group(group, core, state.generation);
            if needs_first_state {
                host.begin_with_snapshot(group);
            }
            let Some(known) = shared.groups.read(group, Arc::clone) else { continue };
            host.share_memory(group, shared.entries_share(&known));
            apply::add(&shared, known, Box::new(Applier::new(machine, state, config.checkpoint)));
        }
        let known = shared.groups.all();
        let mut threads = Vec::new();
        let mut spawn = |name: &'static str, work: ThreadBody| {
            let shared = Arc::clone(&shared);
            let body = move || {
                let guarded = std::panic::AssertUnwindSafe(|| work(&shared));
                if std::panic::catch_unwind(guarded).is_err() {
                    shared.panicked(name);
                }
            };
            thread::spawn(name, body).map(|thread| threads.push(thread))
        };
        let appended = Arc::clone(&log);
        let (rate, unload_after) = (config.serve_bytes_per_second, config.unload_after);
        let mut bodies: Vec<(&'static str, ThreadBody)> = vec![
            ("log", Box::new(move |shared| log::run(shared, appended.as_ref()))),
            ("upkeep", Box::new(move |shared| upkeep::run(shared, unload_after))),
            ("catchup", Box::new(move |shared| catchup::run(shared, log.as_ref(), rate))),
        ];
        for thread in 0..apply::THREADS {
            bodies.push(("apply", Box::new(move |shared| apply::run(shared, thread))));
        }
        for thread in 0..checkpoint::THREADS {
            bodies.push(("checkpoint", Box::new(move |shared| checkpoint::run(shared, thread))));
        }
        for (name, body) in bodies {
            if let Err(error) = spawn(name, body) {
                shared.close();
                return Err(error);
            }
        }
        let of_task = Arc::clone(&shared);
        let deciding = async move {
            tokio::select! {
                biased;
                () = greetings::run(&of_task) => {}
                () = decide::run(Arc::clone(&of_task), host, known) => {}
            }
        };
        let deciding = std::panic::AssertUnwindSafe(deciding).catch_unwind();
        let of_host = Arc::clone(&shared);
        spawn_on(runtime, async move {
            if deciding.await.is_err() {
                of_host.panicked("host");
            }
        });
        Ok(Shell { shared, threads })
    }
}

/// The threads and the task of a running host. Dropping the shell stops them, but does not wait
/// until they have ended.
#[derive(Debug)]
pub struct Shell {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle>,
}

impl Shell {
    /// A handle for services.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle { shared: Arc::clone(&self.shared) }
    }

    /// Stops the threads and waits for them. No acknowledged data is lost. Callers that still wait
    /// for an answer get the error `Stopped`.
    pub fn stop(mut self) {
        self.shared.close();
        self.threads.drain(..).for_each(JoinHandle::join);
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.shared.close();
    }
}
