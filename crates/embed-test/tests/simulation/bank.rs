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
    DecisionFromLocalRead,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Bank {
    mistake: Option<Mistake>,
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

pub(crate) fn simulation(mistake: Option<Mistake>) -> Simulation<Bank> {
    let [payers, reminded, books] = std::array::repeat(Arc::<Books>::default());
    let repeats = mistake == Some(Mistake::RepeatAfterUnknown);
    let is_local = mistake == Some(Mistake::DecisionFromLocalRead);
    Simulation::new(move || Bank { mistake, ..Bank::default() })
        .clients(3, async move |node, call| pay_new(node, call, &payers, repeats).await)
        .clients(1, async move |node, _| answer_reminder(node, &reminded, is_local).await)
        .invariant(|bank| {
            let twice = bank.payments.iter().find(|(_, count)| **count > 1);
            assert_eq!(twice, None, "an invoice was paid twice");
        })
        .when_quiet(move |bank| {
            let acknowledged = books.acknowledged.lock();
            let lost = acknowledged.iter().find(|invoice| !bank.payments.contains_key(invoice));
            assert_eq!(lost, None, "an acknowledged payment is lost");
            assert!(bank.payments.len() as u64 <= books.begun.load(Relaxed));
        })
}
