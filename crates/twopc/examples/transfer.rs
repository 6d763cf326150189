//! Transfers money between two stores. In the last transfer the coordinator stops at the worst
//! moment: the decision is recorded, but no participant knows it.
//!
//! The "disks" are vectors, the "network" is a queue, and the "clock" is a number. The rest of this
//! program passes inputs to the state machines, takes their effects, and carries out the effects in
//! order. Every program that uses this crate must do the same.
//!
//! `cargo run -p conclave-twopc --example transfer`

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_twopc::{
    AllPrepared, Answer, Coordinator, CoordinatorConfig, Decision, Decisions, DecisionsConfig,
    Lock, LockTable, Outcome, ParticipantId, Patience, Refusal, ResourceManager,
    ResourceManagerConfig, Transaction, TxnId, Verdict, Vote, coordinator,
    resource::{self, Deferred},
};

type Error = Box<dyn std::error::Error>;

/// A store with one account and its lock. It also keeps its part of each transaction in progress.
struct Bank {
    name: &'static str,
    balance: i64,
    manager: ResourceManager,
    locks: LockTable,
    parts: Vec<(TxnId, i64)>,
}

enum Packet {
    ToBank(usize, resource::Input),
    ToCoordinator(coordinator::Input),
}

struct World {
    now: Duration,
    coordinator: Coordinator,
    log: Decisions,
    banks: Vec<Bank>,
    packets: VecDeque<Packet>,
    answer: Option<Answer>,
    /// If true, the coordinator crashes during the next commit: after the log has recorded the
    /// commit, but before the coordinator gets the answer.
    fatal: bool,
}

impl Bank {
    fn new(name: &'static str, balance: i64) -> Self {
        let config = ResourceManagerConfig::default();
        let manager = ResourceManager::new(Duration::ZERO, config, Arc::new(AllPrepared), []);
        Self { name, balance, manager, locks: LockTable::new(1_000, 1_000), parts: Vec::new() }
    }

    /// Locks the account, and refuses a payment that the balance does not cover.
    fn work(&mut self, txn: TxnId, part: &Bytes, patience: Patience) -> Result<Vote, Refusal> {
        let amount: i64 =
            std::str::from_utf8(part).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
        if self.balance + amount < 0 {
            return Err(Refusal::Rejected(Bytes::from_static(b"not enough money")));
        }
        // No request waits here, because the transactions run one after the other.
        self.locks
            .acquire(txn, &[Lock::exclusive("account")], patience)
            .map_err(|_| Refusal::Conflict)?;
        self.parts.push((txn, amount));
        Ok(Vote::default())
    }

    fn release(&mut self, txn: TxnId) -> i64 {
        self.locks.release(txn, &mut Vec::new());
        let place = self.parts.iter().position(|(other, _)| *other == txn);
        place.map_or(0, |place| self.parts.remove(place).1)
    }
}

fn coordinator(now: Duration) -> Coordinator {
    Coordinator::new(now, CoordinatorConfig::default(), Arc::new(AllPrepared))
}

impl World {
    fn run(&mut self) -> Result<(), Error> {
        loop {
            self.coordinate()?;
            (0..self.banks.len()).try_for_each(|bank| self.attend(bank))?;
            match self.packets.pop_front() {
                Some(Packet::ToBank(bank, input)) => {
                    self.banks[bank].manager.step(self.now, input)?
                }
                // A late message causes an error but changes nothing, so ignore the error.
                Some(Packet::ToCoordinator(input)) => {
                    let _ = self.coordinator.step(self.now, input);
                }
                None => {
                    let banks = self.banks.iter().map(|bank| bank.manager.next_deadline());
                    let Some(due) = banks.chain([self.coordinator.next_deadline()]).flatten().min()
                    else {
                        return Ok(());
                    };
                    self.now = self.now.max(due);
                    self.coordinator.step(self.now, coordinator::Input::Tick)?;
                    (0..self.banks.len()).try_for_each(|bank| {
                        self.banks[bank].manager.step(self.now, resource::Input::Tick)
                    })?;
                }
            }
        }
    }

    fn coordinate(&mut self) -> Result<(), Error> {
        let mut effects = Vec::new();
        self.coordinator.drain(&mut effects);
        for effect in effects {
            match effect {
                coordinator::Effect::OpenEpoch => {
                    let epoch = self.log.open(b"transfers")?.answer;
                    self.packets.push_back(Packet::ToCoordinator(coordinator::Input::Epoch(epoch)));
                }
                coordinator::Effect::Ask { to, txn, request } => {
                    let input = resource::Input::Request { txn, request };
                    self.packets.push_back(Packet::ToBank(usize::try_from(to.0)?, input));
                }
                coordinator::Effect::Decide(proposal) => {
                    let Verdict::Outcome(outcome) = proposal.verdict else {
                        return Err("this coordinator has no own part".into());
                    };
                    let decision = Decision { outcome, own: None };
                    let txn = proposal.txn;
                    let decision =
                        self.log.decide(txn, decision, proposal.listeners, proposal.floor)?.answer;
                    if std::mem::take(&mut self.fatal) {
                        println!(
                            "recorded: {:?}; the coordinator stops before it informs the \
                             participants",
                            decision.outcome
                        );
                        self.coordinator = coordinator(self.now);
                        return Ok(());
                    }
                    self.packets.push_back(Packet::ToCoordinator(coordinator::Input::Decided {
                        txn,
                        decision,
                    }));
                }
                coordinator::Effect::Forget { txns, floor } => drop(self.log.forget(txns, floor)),
                coordinator::Effect::Answer { answer, .. } => self.answer = Some(answer),
                coordinator::Effect::Breach { txn, by } => {
                    return Err(format!("{by} broke its promise for {txn}").into());
                }
            }
        }
        Ok(())
    }

    fn attend(&mut self, number: usize) -> Result<(), Error> {
        let (from, bank) = (ParticipantId(number as u64), &mut self.banks[number]);
        let reply =
            |txn, reply| Packet::ToCoordinator(coordinator::Input::Reply { from, txn, reply });
        let mut effects = Vec::new();
        bank.manager.drain(&mut effects);
        for effect in effects {
            match effect {
                resource::Effect::Work { txn, part, patience } => {
                    let vote = bank.work(txn, &part, patience);
                    self.packets
                        .push_back(Packet::ToBank(number, resource::Input::Ready { txn, vote }));
                }
                // A real program appends the record, syncs, and only then carries out the actions
                // in `then`.
                resource::Effect::Persist { then, .. } => {
                    for deferred in then {
                        match deferred {
                            Deferred::Reply { txn, reply: answer } => {
                                self.packets.push_back(reply(txn, answer))
                            }
                            Deferred::Commit { txn, .. } => bank.balance += bank.release(txn),
                        }
                    }
                }
                resource::Effect::Reply { txn, reply: answer } => {
                    self.packets.push_back(reply(txn, answer))
                }
                resource::Effect::Undo(txn) => drop(bank.release(txn)),
                resource::Effect::Resolve(txn) => {
                    let outcome: Outcome = self.log.resolve(txn)?.answer.outcome;
                    println!("{} was blocked and asked the log: {outcome:?}", bank.name);
                    self.packets.push_back(Packet::ToBank(
                        number,
                        resource::Input::Resolved { txn, outcome },
                    ));
                }
            }
        }
        Ok(())
    }

    fn transfer(&mut self, amount: i64) -> Result<(), Error> {
        let part = |bank, amount: i64| (ParticipantId(bank), Bytes::from(amount.to_string()));
        let parts = vec![part(0, -amount), part(1, amount)];
        self.coordinator.begin(self.now, Transaction { parts, ..Transaction::default() })?;
        self.run()?;
        println!(
            "{amount}: {:?}; {} and {}",
            self.answer.take(),
            self.banks[0].balance,
            self.banks[1].balance
        );
        Ok(())
    }
}

fn main() -> Result<(), Error> {
    let mut world = World {
        now: Duration::ZERO,
        coordinator: coordinator(Duration::ZERO),
        log: Decisions::new(DecisionsConfig::default()),
        banks: vec![Bank::new("alice's bank", 100), Bank::new("bob's bank", 0)],
        packets: VecDeque::new(),
        answer: None,
        fatal: false,
    };
    world.run()?;
    world.transfer(30)?;
    world.transfer(500)?;
    world.fatal = true;
    world.transfer(20)?;
    assert_eq!((world.banks[0].balance, world.banks[1].balance), (50, 50));
    Ok(())
}
