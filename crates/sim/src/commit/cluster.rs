//! Runs coordinators, participants and a decision log, which send packets to each other. The caller
//! decides when and how often each packet arrives, and which processes crash.

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_twopc::{
    Answer, BeginError, Coordinator, CoordinatorConfig, DecisionRecord, DecisionsConfig, Epoch,
    ParticipantId, Patience, Reply, Request, ResourceManagerConfig, Transaction, TxnId,
    coordinator::{Effect, Input},
    resource,
};

use super::{
    audit::{Answered, Audit, OWN, ParticipantSet},
    ledger::{self, Ledger, Question, Told},
    shard::{Branches, Data, Op, Said, Shard, encode},
};
use crate::check::Violation;

/// A sender or receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Endpoint {
    /// A coordinator: its number, and the number of its process. Process numbers start at 1 and
    /// increase with each restart. The coordinator drops any answer from the log that is not
    /// addressed to its current process. No real process has the number 0, so an answer to process
    /// 0 is always dropped.
    Coordinator(u8, u32),
    /// The participant with this number.
    Shard(u8),
    /// The decision log.
    Log,
}

/// A packet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Packet {
    /// The sender.
    pub(crate) from: Endpoint,
    /// The receiver.
    pub(crate) to: Endpoint,
    /// The content.
    pub(crate) body: Body,
}

impl Packet {
    /// Duplicates this packet. If the packet is a proposal to the decision log, the duplicate names
    /// process 0 as its sender. This makes the coordinator drop the answer to the duplicate.
    ///
    /// The answer must be dropped because the log might refuse the duplicate. The coordinator must
    /// not mistake that refusal for the answer to its own call of
    /// [`DecisionLog::decide`](conclave_twopc::DecisionLog::decide).
    #[must_use]
    pub(crate) fn again(&self) -> Self {
        let mut copy = self.clone();
        if let (Endpoint::Coordinator(_, life), Body::Question(Question::Decide(_))) =
            (&mut copy.from, &self.body)
        {
            *life = 0;
        }
        copy
    }
}

/// The content of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Body {
    /// A coordinator's request to a participant.
    Request(TxnId, Request),
    /// The participant's reply.
    Reply(TxnId, Reply),
    /// A request to the log.
    Question(Question),
    /// The log's answer.
    Told(Told),
}

/// The operations of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Plan {
    /// The operations of each participant.
    pub parts: Vec<(u8, Vec<Op>)>,
    /// The operations that the decision log itself carries out. `None` if it has no part.
    pub own: Option<Vec<Op>>,
    /// Whether the transaction waits for locks that other transactions hold.
    pub patience: Patience,
}

/// The settings of all processes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Settings {
    /// The settings of the coordinators.
    pub(crate) coordinator: CoordinatorConfig,
    /// The settings of the participants.
    pub(crate) resource: ResourceManagerConfig,
    /// The settings of the decision log.
    pub(crate) decisions: DecisionsConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Process {
    life: u32,
    machine: Coordinator,
}

/// A participant. `askers` maps each transaction to the sender of its last request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Site {
    shard: Shard,
    askers: BTreeMap<TxnId, Endpoint>,
}

/// The results of a step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Happened {
    /// Packets that were sent.
    pub(crate) sent: Vec<Packet>,
    /// The answers to clients, each with the id of its transaction.
    pub(crate) answers: Vec<(TxnId, Answer)>,
}

/// The state of all processes, without the network and the clock. The state of each process is
/// copied on write, so clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Cluster {
    settings: Rc<Settings>,
    processes: Vec<Rc<Process>>,
    sites: Vec<Rc<Site>>,
    log: Rc<Ledger<Endpoint>>,
    audit: Rc<Audit>,
}

impl Cluster {
    /// Creates the coordinators, one participant for each element of `data`, and a decision log.
    /// `own` is the initial data of the decision log's own store.
    #[must_use]
    pub(crate) fn new(
        settings: Settings,
        coordinators: u8,
        data: Vec<Data>,
        own: Data,
        happened: &mut Happened,
    ) -> Self {
        let site = |data| {
            let shard = Shard::new(Duration::ZERO, settings.resource.clone(), data);
            Rc::new(Site { shard, askers: BTreeMap::new() })
        };
        let mut cluster = Self {
            processes: Vec::new(),
            sites: data.into_iter().map(site).collect(),
            log: Rc::new(Ledger::new(settings.decisions.clone(), own)),
            audit: Rc::default(),
            settings: Rc::new(settings),
        };
        for number in 0..coordinators {
            let machine = cluster.coordinator(Duration::ZERO);
            cluster.processes.push(Rc::new(Process { life: 1, machine }));
            cluster.coordinate(number, happened).expect("nothing has begun");
        }
        cluster
    }

    fn coordinator(&self, now: Duration) -> Coordinator {
        Coordinator::new(now, self.settings.coordinator.clone(), Arc::new(Branches))
    }

    /// Starts a transaction on a coordinator.
    ///
    /// # Errors
    /// `Ok(Err(_))` if the coordinator refuses the transaction, and `Err(_)` if an invariant is
    /// violated.
    pub(crate) fn begin(
        &mut self,
        now: Duration,
        number: u8,
        plan: &Plan,
        happened: &mut Happened,
    ) -> Result<Result<TxnId, BeginError>, Violation> {
        let part = |(shard, ops): &(u8, Vec<Op>)| (ParticipantId(u64::from(*shard)), encode(ops));
        let transaction = Transaction {
            parts: plan.parts.iter().map(part).collect(),
            own: plan.own.as_deref().map(encode),
            terms: Bytes::new(),
            patience: plan.patience,
        };
        let writes = |ops: &[Op]| ops.iter().any(|op| matches!(op, Op::Append(..) | Op::Add(..)));
        let own = plan.own.iter().map(|_| 1_u64 << OWN).sum::<ParticipantSet>();
        let members =
            plan.parts.iter().map(|(shard, _)| 1_u64 << shard).sum::<ParticipantSet>() | own;
        let writers =
            plan.parts.iter().filter(|(_, ops)| writes(ops)).map(|(shard, _)| 1_u64 << shard);
        let writers = writers.sum::<ParticipantSet>() | own;
        let process = Rc::make_mut(&mut self.processes[usize::from(number)]);
        let txn = match process.machine.begin(now, transaction) {
            Ok(txn) => txn,
            Err(why) => return Ok(Err(why)),
        };
        // If a transaction has only one participant, this participant reports its commit even if it
        // wrote nothing. So treat it as a writer.
        let writers = if members.count_ones() == 1 { members } else { writers };
        Rc::make_mut(&mut self.audit).begun(txn, members, writers);
        self.coordinate(number, happened)?;
        Ok(Ok(txn))
    }

    /// Delivers a packet.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub(crate) fn deliver(
        &mut self,
        now: Duration,
        packet: Packet,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        match (packet.to, packet.body) {
            (Endpoint::Shard(number), Body::Request(txn, request)) => {
                Rc::make_mut(&mut self.sites[usize::from(number)]).askers.insert(txn, packet.from);
                self.tell_shard(now, number, resource::Input::Request { txn, request }, happened)
            }
            (Endpoint::Shard(number), Body::Told(Told::Resolved(txn, outcome))) => {
                self.tell_shard(now, number, resource::Input::Resolved { txn, outcome }, happened)
            }
            (Endpoint::Log, Body::Question(question)) => {
                let log = Rc::make_mut(&mut self.log);
                log.ask(packet.from, question);
                #[cfg(feature = "mutants")]
                if conclave_twopc::Mutant::DecisionBeforeDurable.is_on() {
                    let mut answered = Vec::new();
                    log.answer_early(&mut answered);
                    let told = answered
                        .into_iter()
                        .filter_map(|answer| Some((answer.asker, answer.told?)));
                    happened.sent.extend(told.map(|(to, told)| Packet {
                        from: Endpoint::Log,
                        to,
                        body: Body::Told(told),
                    }));
                }
                Ok(())
            }
            (Endpoint::Coordinator(number, life), body) => {
                let process = &self.processes[usize::from(number)];
                let from = match packet.from {
                    Endpoint::Shard(shard) => ParticipantId(u64::from(shard)),
                    _ => ParticipantId(u64::MAX),
                };
                let input = match body {
                    // A participant's reply goes to the current process of the coordinator. The
                    // log's answer goes only to the process that sent the request.
                    Body::Reply(txn, reply) => Input::Reply { from, txn, reply },
                    Body::Told(told) if life == process.life => match told {
                        Told::Opened(epoch) => Input::Epoch(epoch),
                        Told::Decided(txn, Ok(decision)) => Input::Decided { txn, decision },
                        Told::Decided(txn, Err(why)) => Input::Undecided { txn, why: Some(why) },
                        Told::Unfinished(commits) => Input::Adopt(commits),
                        Told::Resolved(..) => return Ok(()),
                    },
                    _ => return Ok(()),
                };
                self.tell_coordinator(now, number, input, happened)
            }
            _ => Ok(()),
        }
    }

    /// Passes the current time to a process.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub(crate) fn tick(
        &mut self,
        now: Duration,
        place: Endpoint,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        match place {
            Endpoint::Coordinator(number, _) => {
                self.tell_coordinator(now, number, Input::Tick, happened)
            }
            Endpoint::Shard(number) => {
                self.tell_shard(now, number, resource::Input::Tick, happened)
            }
            Endpoint::Log => Ok(()),
        }
    }

    /// The time at which a process needs the next call of [`tick`](Self::tick).
    #[must_use]
    pub(crate) fn next_deadline(&self, place: Endpoint) -> Option<Duration> {
        match place {
            Endpoint::Coordinator(number, _) => {
                self.processes[usize::from(number)].machine.next_deadline()
            }
            Endpoint::Shard(number) => self.sites[usize::from(number)].shard.next_deadline(),
            Endpoint::Log => None,
        }
    }

    /// Syncs the oldest pending writes of a process. `writes` is the maximum number of writes to
    /// sync.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub(crate) fn sync(
        &mut self,
        now: Duration,
        place: Endpoint,
        writes: usize,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        match place {
            Endpoint::Shard(number) => {
                let mut said = Vec::new();
                Rc::make_mut(&mut self.sites[usize::from(number)])
                    .shard
                    .sync(now, writes, &mut said);
                self.say(number, said, happened)
            }
            Endpoint::Log => {
                let mut answered = Vec::new();
                Rc::make_mut(&mut self.log).sync(writes, &mut answered);
                for ledger::Answered { asker, told, committed } in answered {
                    if let Some((txn, path)) = committed {
                        Rc::make_mut(&mut self.audit).committed(txn, OWN, &path)?;
                    }
                    let packet =
                        |told| Packet { from: Endpoint::Log, to: asker, body: Body::Told(told) };
                    happened.sent.extend(told.map(packet));
                }
                Ok(())
            }
            Endpoint::Coordinator(..) => Ok(()),
        }
    }

    /// The number of writes that are not durable yet.
    #[must_use]
    pub(crate) fn unsynced(&self, place: Endpoint) -> usize {
        match place {
            Endpoint::Shard(number) => self.sites[usize::from(number)].shard.unsynced(),
            Endpoint::Log => self.log.unsynced(),
            Endpoint::Coordinator(..) => 0,
        }
    }

    /// Restarts a process with the durable content of its disk.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub(crate) fn crash(
        &mut self,
        now: Duration,
        place: Endpoint,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        match place {
            Endpoint::Coordinator(number, _) => {
                let machine = self.coordinator(now);
                let process = Rc::make_mut(&mut self.processes[usize::from(number)]);
                *process = Process { life: process.life + 1, machine };
                self.coordinate(number, happened)?;
            }
            Endpoint::Shard(number) => {
                let site = Rc::make_mut(&mut self.sites[usize::from(number)]);
                site.shard.crash(now);
                site.askers.clear();
            }
            Endpoint::Log => Rc::make_mut(&mut self.log).crash(),
        }
        Ok(())
    }

    /// Makes a coordinator ask the decision log for unfinished commits, but only for transactions
    /// whose ids are higher than `after`.
    pub(crate) fn sweep(&self, number: u8, after: TxnId, happened: &mut Happened) {
        let process = &self.processes[usize::from(number)];
        let epoch = process.machine.status().epoch.unwrap_or(Epoch(0));
        happened.sent.push(Packet {
            from: Endpoint::Coordinator(number, process.life),
            to: Endpoint::Log,
            body: Body::Question(Question::Unfinished(epoch, after)),
        });
    }

    /// Starts a second process of a coordinator while the first process still runs. The second
    /// process requests a new *epoch* (the permission to record decisions), and stops before the
    /// answer arrives. The request ends the epoch of the first process.
    pub(crate) fn start_second_process(number: u8, happened: &mut Happened) {
        let second = Endpoint::Coordinator(number, 0);
        let body = Body::Question(Question::Open(number));
        happened.sent.push(Packet { from: second, to: Endpoint::Log, body });
    }

    /// The endpoints of all processes. The endpoint of a coordinator contains the number of its
    /// current process.
    pub(crate) fn places(&self) -> impl Iterator<Item = Endpoint> + '_ {
        let processes = self
            .processes
            .iter()
            .zip(0..)
            .map(|(process, number)| Endpoint::Coordinator(number, process.life));
        processes.chain((0..self.sites.len() as u8).map(Endpoint::Shard)).chain([Endpoint::Log])
    }

    /// The participants.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.sites.iter().map(|site| &site.shard)
    }

    /// The decision log.
    #[must_use]
    pub(crate) fn log(&self) -> &Ledger<Endpoint> {
        &self.log
    }

    /// The recorded facts about the transactions.
    #[must_use]
    pub(crate) fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Checks the final state after all timeouts. No process may still wait, hold locks, or keep
    /// unnecessary records. Every transaction must have committed completely or not at all.
    ///
    /// # Errors
    /// If a process still has work or records, or if a transaction committed only partly.
    pub(crate) fn at_rest(&self) -> Result<(), Violation> {
        let leak = |what: String| Err(Violation::new("nothing leaks", what));
        if let Some(shard) = self.sites.iter().position(|site| !site.shard.is_at_rest()) {
            return leak(format!(
                "participant {shard} holds locks, waits for an outcome or has waiting transactions"
            ));
        }
        if let Some(process) =
            self.processes.iter().position(|process| process.machine.status().in_flight > 0)
        {
            return leak(format!("coordinator {process} has unfinished transactions"));
        }
        let told = |record: &DecisionRecord| {
            matches!(
                record,
                DecisionRecord::Decided { listeners, .. } if !listeners.is_empty()
            )
        };
        let unfinished =
            self.log.decisions().records().iter().filter(|record| told(record)).count();
        if unfinished > 0 {
            return leak(format!("the log still holds {unfinished} unfinished commits"));
        }
        self.audit.check_end()
    }

    fn tell_coordinator(
        &mut self,
        now: Duration,
        number: u8,
        input: Input,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        // Errors are expected here, because the coordinator refuses late and duplicated messages.
        // Execute the effects even after an error: a refused message can make the coordinator
        // resend one of its own messages.
        let _ = Rc::make_mut(&mut self.processes[usize::from(number)]).machine.step(now, input);
        self.coordinate(number, happened)
    }

    fn coordinate(&mut self, number: u8, happened: &mut Happened) -> Result<(), Violation> {
        let process = Rc::make_mut(&mut self.processes[usize::from(number)]);
        let from = Endpoint::Coordinator(number, process.life);
        let mut effects = Vec::new();
        process.machine.drain(&mut effects);
        let mut send = |to, body| happened.sent.push(Packet { from, to, body });
        for effect in effects {
            match effect {
                Effect::OpenEpoch => send(Endpoint::Log, Body::Question(Question::Open(number))),
                Effect::Ask { to, txn, request } => {
                    send(Endpoint::Shard(to.0 as u8), Body::Request(txn, request))
                }
                Effect::Decide(proposal) => {
                    send(Endpoint::Log, Body::Question(Question::Decide(proposal)))
                }
                Effect::Forget { txns, floor } => {
                    send(Endpoint::Log, Body::Question(Question::Forget(txns, floor)))
                }
                Effect::Answer { txn, answer } => {
                    let answered = match &answer {
                        Answer::Committed { .. } => Answered::Committed,
                        Answer::Aborted(_) => Answered::Aborted,
                        Answer::Unknown => Answered::Unknown,
                    };
                    Rc::make_mut(&mut self.audit).answered(txn, answered)?;
                    happened.answers.push((txn, answer));
                }
                Effect::Breach { txn, by } => {
                    let what = format!(
                        "participant {by} is not prepared for transaction {txn}, which commits"
                    );
                    return Err(Violation::new("promises are kept", what));
                }
            }
        }
        Ok(())
    }

    fn tell_shard(
        &mut self,
        now: Duration,
        number: u8,
        input: resource::Input,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        let mut said = Vec::new();
        Rc::make_mut(&mut self.sites[usize::from(number)]).shard.step(now, input, &mut said);
        self.say(number, said, happened)
    }

    fn say(
        &mut self,
        number: u8,
        said: Vec<Said>,
        happened: &mut Happened,
    ) -> Result<(), Violation> {
        let from = Endpoint::Shard(number);
        for said in said {
            let (to, body) = match said {
                Said::Reply(txn, reply) => {
                    if matches!(reply, Reply::Prepared(_)) {
                        Rc::make_mut(&mut self.audit).promised(txn, usize::from(number));
                    }
                    let site = Rc::make_mut(&mut self.sites[usize::from(number)]);
                    let Some(asker) = site.askers.remove(&txn) else { continue };
                    (asker, Body::Reply(txn, reply))
                }
                Said::Resolve(txn) => (Endpoint::Log, Body::Question(Question::Resolve(txn))),
                Said::Committed(txn, path) => {
                    Rc::make_mut(&mut self.audit).committed(txn, usize::from(number), &path)?;
                    continue;
                }
            };
            happened.sent.push(Packet { from, to, body });
        }
        Ok(())
    }
}
