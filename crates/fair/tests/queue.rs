//! Checks the promises of the fair queue with random work.

use std::collections::VecDeque;
use std::time::Duration;

use conclave_fair::{Queue, Weight};
use proptest::collection::vec;
use proptest::prelude::*;

const TENANTS: usize = 4;
const COST_MAX: u64 = 1_000;

fn weights() -> impl Strategy<Value = Weight> {
    (1..=1_000_u32).prop_map(|weight| Weight::new(weight).expect("the weight is in the range"))
}

proptest! {
    #[test]
    fn each_item_is_served_once_in_the_order_of_its_tenant(
        steps in vec((0..8_u8, 0..TENANTS, 0..COST_MAX, weights()), 0..200),
    ) {
        let mut queue = Queue::new();
        let mut model = vec![VecDeque::new(); TENANTS];
        for (item, (step, tenant, cost, weight)) in steps.into_iter().enumerate() {
            match step {
                0 => queue.charge(tenant, weight, cost),
                1 => prop_assert_eq!(std::mem::take(&mut model[tenant]), queue.remove(tenant)),
                2 => {
                    queue.retain_of(tenant, |item| item % 2 == 0);
                    model[tenant].retain(|item| item % 2 == 0);
                }
                3 => match queue.pop_where(|key, _| key != tenant) {
                    Some((key, item)) => {
                        prop_assert_ne!(key, tenant);
                        prop_assert_eq!(model[key].pop_front(), Some(item));
                    }
                    None => prop_assert_eq!(queue.len(), model[tenant].len()),
                },
                _ => {
                    queue.push(tenant, weight, cost, item);
                    model[tenant].push_back(item);
                }
            }
            prop_assert_eq!(queue.len(), model.iter().map(VecDeque::len).sum::<usize>());
            prop_assert_eq!(queue.peek().map(|(key, item)| (key, *item)), queue.clone().pop());
        }
    }

    /// The first tenant has eight times the clients, and has had the resource for itself.
    #[test]
    fn tenants_with_a_backlog_share_by_weight(
        weights in [weights(), weights()],
        costs in vec(1..=COST_MAX, 300),
        is_cost_known: bool,
    ) {
        let mut queue = Queue::new();
        for _ in 0..100 {
            queue.push(0, weights[0], COST_MAX, COST_MAX);
            queue.pop();
        }
        for tenant in [0, 0, 0, 0, 0, 0, 0, 0, 1] {
            queue.push(tenant, weights[tenant], 1, 1);
        }
        let share = |tenant: usize, cost: u64| cost as f64 / f64::from(weights[tenant].get());
        let mut served = [0, 0];
        for next in costs {
            let (tenant, cost) = queue.pop().expect("both tenants have a backlog");
            served[tenant] += cost;
            if !is_cost_known {
                queue.charge(tenant, weights[tenant], cost - 1);
            }
            queue.push(tenant, weights[tenant], if is_cost_known { next } else { 1 }, next);
            let gap = (share(0, served[0]) - share(1, served[1])).abs();
            prop_assert!(gap <= 1.001 * (share(0, COST_MAX) + share(1, COST_MAX)));
        }
    }

    #[test]
    fn a_new_tenant_waits_for_at_most_one_item_of_each_other_tenant(
        items in vec((0..100_usize, 0..COST_MAX), 0..400),
        served in 0..400_usize,
    ) {
        let mut queue = Queue::new();
        for (tenant, cost) in items {
            queue.push(tenant, Weight::MAX, cost, ());
        }
        for _ in 0..served {
            queue.pop();
        }
        queue.push(100, Weight::MIN, COST_MAX, ());
        let mut before = Vec::new();
        while let (tenant @ 0..100, ()) = queue.pop().expect("the new item is in the queue") {
            prop_assert!(!before.contains(&tenant));
            before.push(tenant);
        }
    }
}

#[test]
fn urgent_items_go_first() {
    let mut queue = Queue::new();
    queue.push(1, Weight::MAX, 1, "write");
    queue.push_urgent(2, "heartbeat");
    assert_eq!(queue.pop(), Some((2, "heartbeat")));
    assert_eq!(queue.pop(), Some((1, "write")));
}

#[test]
fn a_tenant_that_waits_from_one_search_to_the_next_loses_its_debt() {
    let mut queue = Queue::new();
    for item in 0..100 {
        queue.push("busy", Weight::DEFAULT, 10, item);
    }
    queue.push("stalled", Weight::DEFAULT, 1, 0);
    queue.charge("stalled", Weight::DEFAULT, 1_000_000);
    let mut next_after = |millis| {
        queue.push("stalled", Weight::DEFAULT, 1, -1);
        queue.retain_of("stalled", |canceled| *canceled != -1);
        queue.forgive_starving(Duration::from_millis(millis));
        queue.pop().map(|(tenant, _)| tenant)
    };
    assert_eq!([1_000, 100, 149].map(&mut next_after), [Some("busy"); 3]);
    assert_eq!([1, 1].map(&mut next_after), [Some("stalled"), Some("busy")]);
}
