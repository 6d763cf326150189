//! A program that pays invoices. Each of its mistakes can be switched on.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use conclave_embed::{Machine, Node, RequestError};
use conclave_embed_test::{Call, Simulation};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Mistake {
    ClockInApply,
    OrderOfHashMap,
    UnsavedField,
    RepeatAfterUnknown,
    RepeatAfterReplyLost,
    RepeatAtAnotherNode,
    DecisionFromLocalRead,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Bank {
    mistake: Option<Mistake>,
    /// Whether `apply` ignores an invoice that is paid.
    ignores_repeats: bool,
    /// How often each invoice was paid.
    payments: HashMap<u64, u32>,
    /// A sum over the seconds of all payments.
    seconds: u64,
    /// The invoice that an auditor looks at next.
    audited: Option<u64>,
    #[serde(skip)]
    unsaved_count: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Pay {
    invoice: u64,
    second: u64,
}

fn second() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

impl Machine for Bank {
    type Command = Pay;
    type Reply = ();

    fn apply(&mut self, pay: Pay) {
        if self.ignores_repeats && self.payments.contains_key(&pay.invoice) {
            return;
        }
        let makes = |mistake| self.mistake == Some(mistake);
        *self.payments.entry(pay.invoice).or_default() += 1;
        self.seconds += if makes(Mistake::ClockInApply) { second() } else { pay.second };
        let mut invoices = self.payments.keys().copied();
        self.audited =
            if makes(Mistake::OrderOfHashMap) { invoices.next() } else { invoices.max() };
        self.unsaved_count += u64::from(makes(Mistake::UnsavedField));
    }
}

/// What the clients know.
#[derive(Default)]
struct Books {
    acknowledged: Mutex<Vec<u64>>,
    begun: AtomicU64,
}

async fn pay(node: &Node<Bank>, invoice: u64) -> Result<(), RequestError> {
    node.propose(Pay { invoice, second: second() }).await
}

async fn pay_new(
    node: Node<Bank>,
    call: Call,
    books: &Books,
    repeats: bool,
) -> Result<(), RequestError> {
    books.begun.fetch_add(1, Relaxed);
    let mut outcome = pay(&node, call.number()).await;
    while repeats && matches!(outcome, Err(RequestError::Unknown)) {
        outcome = pay(&node, call.number()).await;
    }
    outcome.map(|()| books.acknowledged.lock().push(call.number()))
}

/// `ReplyLost` means that the invoice is paid.
async fn pay_once(node: Node<Bank>, invoice: u64, repeats: bool) -> Result<(), RequestError> {
    loop {
        match node.propose_once(Pay { invoice, second: second() }).await {
            Err(RequestError::ReplyLost) if repeats => {}
            outcome => return outcome,
        }
    }
}

/// Answers a reminder for an invoice whose payment was acknowledged.
async fn answer_reminder(
    node: Node<Bank>,
    books: &Books,
    is_local: bool,
) -> Result<(), RequestError> {
    let Some(invoice) = books.acknowledged.lock().last().copied() else { return Ok(()) };
    let is_paid = |bank: &Bank| bank.payments.contains_key(&invoice);
    let is_paid = if is_local { node.read_local(is_paid)? } else { node.read(is_paid).await? };
    if is_paid { Ok(()) } else { pay(&node, invoice).await }
}

fn no_invoice_is_paid_twice(bank: &Bank) {
    let twice = bank.payments.iter().find(|(_, count)| **count > 1);
    assert_eq!(twice, None, "an invoice was paid twice");
}

/// One client pays with `propose_once`. No other client fills the log while this one waits.
pub(crate) fn with_propose_once(mistake: Option<Mistake>) -> Simulation<Bank> {
    let repeats = mistake == Some(Mistake::RepeatAfterReplyLost);
    Simulation::new(Bank::default)
        .clients(1, async move |node, call| pay_once(node, call.number(), repeats).await)
        .invariant(no_invoice_is_paid_twice)
}

/// The clients repeat a request until a node answers. `propose_once` does not protect them.
pub(crate) fn with_remote_clients(mistake: Option<Mistake>) -> Simulation<Bank> {
    let ignores_repeats = mistake != Some(Mistake::RepeatAtAnotherNode);
    let [payers, books] = std::array::repeat(Arc::<Books>::default());
    Simulation::new(move || Bank { ignores_repeats, ..Bank::default() })
        .remote_clients(2, async move |remote, call| {
            let invoice = call.number();
            payers.begun.fetch_add(1, Relaxed);
            let handler = async move |node| pay_once(node, invoice, false).await;
            while !matches!(remote.request(handler).await, Some(Ok(()))) {}
            payers.acknowledged.lock().push(invoice);
        })
        .invariant(no_invoice_is_paid_twice)
        .when_quiet(move |bank| {
            // No crash has ended a call.
            let begun = books.begun.load(Relaxed) as usize;
            assert_eq!((books.acknowledged.lock().len(), bank.payments.len()), (begun, begun));
        })
}

pub(crate) fn simulation(mistake: Option<Mistake>) -> Simulation<Bank> {
    let [payers, reminded, books] = std::array::repeat(Arc::<Books>::default());
    let repeats = mistake == Some(Mistake::RepeatAfterUnknown);
    let is_local = mistake == Some(Mistake::DecisionFromLocalRead);
    Simulation::new(move || Bank { mistake, ..Bank::default() })
        .clients(3, async move |node, call| pay_new(node, call, &payers, repeats).await)
        .clients(1, async move |node, _| answer_reminder(node, &reminded, is_local).await)
        .invariant(no_invoice_is_paid_twice)
        .when_quiet(move |bank| {
            let acknowledged = books.acknowledged.lock();
            let lost = acknowledged.iter().find(|invoice| !bank.payments.contains_key(invoice));
            assert_eq!(lost, None, "an acknowledged payment is lost");
            assert!(bank.payments.len() as u64 <= books.begun.load(Relaxed));
        })
}
