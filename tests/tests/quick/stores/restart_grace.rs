//! Tests that leases wait for their owners after a restart, while the clients of several stores are
//! delayed.

use conclave_fair::Resource;

use super::*;

const TTL: i64 = 12;
/// Number of leases in each delayed store.
const OWNERS: i64 = 100;
/// The leases of the observed store. The owner of `ABSENT` never returns, the owner of `RETURNED`
/// renews once, and `NEW` is granted after the restart.
const ABSENT: i64 = 1;
const RETURNED: i64 = 2;
const NEW: i64 = 3;

#[derive(Clone, Copy)]
enum Delay {
    Logins,
    Renewals,
}

async fn grant(store: &Arc<dyn ServedStore>, id: i64, ttl: i64) {
    store.propose(command::lease_grant(&LeaseGrantRequest { id, ttl })).await.unwrap();
}

async fn until_ended(store: &Arc<dyn ServedStore>, id: i64) {
    until("the lease ends", async || store.lease_left(id).await == Ok(None)).await;
}

/// Whether the lease `ABSENT` outlasts a lease with a later deadline, while `names` are delayed.
async fn lease_waits(delay: Delay, names: &[&str]) -> bool {
    let mut cluster = Cluster::start(1).await;
    for name in names {
        cluster.create(0, name).await;
        get(&cluster.open(0, name).await, "k").await;
    }
    for (name, count) in names.iter().map(|name| (*name, OWNERS)).chain([("default", RETURNED)]) {
        let store = cluster.open(0, name).await;
        join_all((1..=count).map(|id| grant(&store, id, TTL))).await;
    }
    cluster.stop(0).await;
    cluster.start_all().await;
    let observed = cluster.open(0, "default").await;
    assert_eq!(observed.renew_lease(RETURNED).await, Ok(Some(TTL)));
    grant(&observed, NEW, TTL + 1).await;
    let delayed = join_all(names.iter().map(|name| cluster.open(0, name))).await;
    let rush = async {
        for id in 1..=OWNERS {
            for store in &delayed {
                let account = cluster.stores(0).node.budget.account(store.store_id());
                match delay {
                    Delay::Logins => account.add_wait(Resource::Passwords, Duration::from_secs(2)),
                    Delay::Renewals => assert!(store.renew_lease(id).await.is_ok()),
                }
            }
            sleep(Duration::from_millis(300)).await;
        }
    };
    tokio::select! {
        () = rush => panic!("a renewed or a new lease waits too"),
        _ = join_all([RETURNED, NEW].map(|id| until_ended(&observed, id))) => {}
    }
    let waits = observed.lease_left(ABSENT).await.unwrap().is_some();
    until_ended(&observed, ABSENT).await;
    waits
}

#[testbed::test]
async fn after_a_restart_a_lease_waits_for_its_owner_only_while_two_stores_are_delayed() {
    let waits = tokio::join!(
        lease_waits(Delay::Logins, &["a", "b"]),
        lease_waits(Delay::Renewals, &["a", "b"]),
        lease_waits(Delay::Renewals, &["a"]),
    );
    assert_eq!(waits, (true, true, false));
}
