//! Checks the promises of the budget with random requests.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use proptest::collection::vec;
use proptest::prelude::*;

use crate::{Budget, Limit, Memory, Reservation};

const MIB: usize = 1 << 20;
const LIMIT: usize = 1_024 * MIB;
const USES: [Memory; 3] = [Memory::Requests, Memory::Answers, Memory::Watches];

/// Sizes of all orders of magnitude, below two to the power of `bits`.
fn sizes(bits: u32) -> impl Strategy<Value = usize> {
    (10..bits).prop_flat_map(|bits| 1_usize << bits..2 << bits)
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

proptest! {
    #[test]
    fn requests_leave_the_reserve_and_room_for_a_quiet_tenant(
        steps in vec((0..6_u8, 0..20_u64, 0..3_usize, sizes(30)), 0..300),
        uncounted in 0..LIMIT / 2,
    ) {
        let (budget, mut held) = (Budget::new(LIMIT), Vec::<Reservation>::new());
        budget.report_resident(uncounted);
        for (step, tenant, memory, bytes) in steps {
            match (step, bytes.checked_rem(held.len())) {
                (0, Some(at)) => drop(held.swap_remove(at)),
                (1, Some(at)) => drop(held[at].try_grow(bytes)),
                _ => held.extend(budget.account(tenant).try_reserve(USES[memory], bytes)),
            }
            let sum: usize = held.iter().map(Reservation::bytes).sum();
            prop_assert_eq!(budget.used_bytes(), sum + uncounted);
            prop_assert!(budget.used_bytes() <= LIMIT / 8 * 7);
            prop_assert!(budget.account(99).try_reserve(Memory::Answers, MIB / 2).is_ok());
        }
        drop(held);
        for account in budget.accounts() {
            prop_assert_eq!(account.bytes(), 0);
            prop_assert!(account.try_reserve(Memory::Answers, 800 * MIB - uncounted).is_ok());
        }
    }

    #[test]
    fn one_tenant_leaves_room_for_a_large_list(steps in vec((0..3_usize, sizes(26)), 300)) {
        let budget = Budget::new(LIMIT);
        let heavy = budget.account(1);
        let _held: Vec<_> =
            steps.iter().map(|&(memory, bytes)| heavy.try_reserve(USES[memory], bytes)).collect();
        prop_assert!(heavy.bytes_of(Memory::Answers) <= (256 + 64) * MIB);
        prop_assert!(budget.account(2).try_reserve(Memory::Answers, 300 * MIB).is_ok());
        prop_assert!(heavy.try_reserve(Memory::Answers, 20_000).is_ok());
    }

    #[test]
    fn each_waiter_is_woken_and_served_in_the_order_of_its_tenant(
        wishes in vec((0..4_u64, 2 * MIB..800 * MIB, any::<bool>()), 1..30),
    ) {
        let budget = Budget::new(LIMIT);
        let mut held = vec![budget.account(9).count(Memory::Cache, LIMIT)];
        let wait = |&(tenant, bytes, gives_up)| {
            let account = budget.account(tenant);
            let future = Box::pin(async move { account.reserve(Memory::Answers, bytes).await });
            (tenant, gives_up, Arc::new(Woken(true.into())), future)
        };
        let mut waiting: Vec<_> = wishes.iter().map(wait).collect();
        while !waiting.is_empty() {
            let mut blocked = Vec::new();
            waiting.retain_mut(|(tenant, _, woken, future)| {
                let waker = Waker::from(Arc::clone(woken));
                let poll = || Pin::as_mut(future).poll(&mut Context::from_waker(&waker));
                let Some(Poll::Ready(outcome)) = woken.0.swap(false, SeqCst).then(poll) else {
                    blocked.push(*tenant);
                    return true;
                };
                assert!(!blocked.contains(tenant), "a waiter was overtaken");
                held.push(outcome.unwrap());
                false
            });
            prop_assert!(held.pop().is_some(), "requests wait although the budget is empty");
            waiting.retain(|(_, gives_up, ..)| !gives_up);
        }
    }
}

#[test]
fn the_tenant_that_fills_the_memory_with_keys_is_the_first_that_cannot_grow() {
    let budget = Budget::new(LIMIT);
    let [large, small] = [1, 2].map(|id| budget.account(id));
    let (mut keys, _few) =
        (large.count(Memory::Keys, 400 * MIB), small.count(Memory::Keys, 48 * MIB));
    let growth = || [&large, &small].map(|account| account.check_growth().err());
    assert_eq!(growth(), [None, None]);
    keys.resize(430 * MIB);
    assert_eq!(growth(), [Some(Limit::Keys), None]);
    budget.report_resident(900 * MIB);
    assert_eq!(growth(), [Some(Limit::Keys), None], "during a merge");
    keys.resize(520 * MIB);
    budget.report_resident(800 * MIB);
    assert_eq!(growth(), [Some(Limit::Keys), None], "after writes that were on their way");
    budget.report_resident(LIMIT);
    assert_eq!(growth(), [Some(Limit::Keys); 2]);
    assert!(large.try_reserve(Memory::Requests, 20_000).is_ok(), "a deletion must get through");
}

#[test]
fn a_full_share_and_oversized_reservations_leave_room_for_a_small_answer() {
    let heavy = Budget::new(LIMIT).account(1);
    let steps = [(2, 300), (0, 40), (1, 40), (0, 60), (1, 60)];
    let _held = steps.map(|(memory, mib)| heavy.try_reserve(USES[memory], mib * MIB).unwrap());
    assert!(heavy.try_reserve(Memory::Answers, 20_000).is_ok());
}
