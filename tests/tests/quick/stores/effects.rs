//! Tests that a command is limited by what it adds to the memory, and not by its size.

use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmType, AuthRoleAddRequest, RequestOp, TxnRequest, alarm_request::AlarmAction,
    auth_client::AuthClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    request_op::Request,
};
use conclave_fair::{Budget, Memory};
use conclave_kv::{RevisionObserver, across};
use conclave_twopc::{Epoch, Patience, TxnId};
use parking_lot::Mutex;
use tonic::Status;

use super::*;

const MIB: usize = 1 << 20;

async fn small_node() -> Cluster {
    Cluster::start_with(1, |config| config.memory_limit = Some(128 << 20)).await
}

fn all_of(requests: impl Iterator<Item = Request>) -> TxnRequest {
    let success = requests.map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Writes the values of the first keys again.
fn copies(keys: usize) -> TxnRequest {
    let copy = |key: usize| PutRequest {
        key: key.to_string().into(),
        ignore_value: true,
        ..Default::default()
    };
    all_of((0..keys).map(copy).map(Request::RequestPut))
}

impl Cluster {
    /// Creates a store with values of 1 MiB.
    async fn filled(&self, name: &str, keys: usize) -> Arc<dyn ServedStore> {
        self.create(0, name).await;
        let store = self.open(0, name).await;
        for key in 0..keys {
            let put = PutRequest {
                key: key.to_string().into(),
                value: vec![0; MIB].into(),
                ..Default::default()
            };
            propose(&store, command::put(Revision::Next, &put)).await;
        }
        store
    }

    async fn transact(&self, name: &str, txn: TxnRequest) -> Result<usize, Status> {
        let client = self.plain_client(0, name);
        Ok(KvClient::new(client.channel.clone())
            .txn(client.request(txn))
            .await?
            .into_inner()
            .responses
            .len())
    }
}

fn limit_of<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    result.unwrap_err().metadata().get("conclave-limit").unwrap().to_str().unwrap().to_owned()
}

#[testbed::test]
async fn a_transaction_is_refused_only_if_its_effect_or_its_operations_cannot_fit() {
    let cluster = small_node().await;
    cluster.filled("a", 33).await;
    assert_eq!(limit_of(cluster.transact("a", copies(33)).await), "memory");
    assert_eq!(cluster.transact("a", copies(8)).await.unwrap(), 8);

    let read = Request::RequestRange(RangeRequest { key: "none".into(), ..Default::default() });
    let nested = Request::RequestTxn(all_of(std::iter::repeat_n(read, 40)));
    assert_eq!(cluster.transact("a", all_of(std::iter::repeat_n(nested, 40))).await.unwrap(), 40);
    let empty = TxnRequest { success: vec![RequestOp::default(); 250_000], ..Default::default() };
    assert_eq!(limit_of(cluster.transact("a", empty).await), "memory");
}

/// The entry that releases the lock would run all commands that wait for it.
#[testbed::test]
async fn copies_that_wait_for_a_lock_count_even_after_their_client_has_left() {
    let cluster = small_node().await;
    let store = cluster.filled("a", 17).await;
    store.require_base_level().await.unwrap();
    let txn = TxnId { epoch: Epoch(1), sequence: 1 };
    store.propose(across::prepare(txn, &copies(1), Patience::None)).await.unwrap();
    let waiting = store.propose(command::txn(Revision::Next, &copies(17)));
    assert!(timeout(Duration::from_millis(50), waiting).await.is_err());
    assert_eq!(limit_of(cluster.transact("a", copies(17)).await), "memory");
}

/// Records the most that several stores have had unsaved at the same time.
#[derive(Debug)]
struct Peak(Vec<conclave_kv::Reader>, Mutex<usize>);

impl RevisionObserver for Peak {
    fn advanced(&self) {
        let mut peak = self.1.lock();
        *peak = peak.max(self.0.iter().map(|store| store.stats().pending_bytes).sum());
    }
}

/// The commands bypass the admission, like those in the log of an older version.
#[testbed::test]
async fn only_one_large_entry_is_unsaved_at_a_time() {
    let cluster = small_node().await;
    let stores = join_all(["a", "b", "c"].map(|name| cluster.filled(name, 6))).await;
    let readers = Vec::from_iter(stores.iter().map(|store| store.reader().clone()));
    let unsaved: usize = readers.iter().map(|store| store.stats().pending_bytes).sum();
    let peak = Arc::new(Peak(readers, Mutex::default()));
    peak.0.iter().for_each(|store| store.observe(&(Arc::clone(&peak) as _)));
    let command = command::txn(Revision::Next, &copies(6));
    join_all(stores.iter().cycle().take(12).map(|store| propose(store, command.clone()))).await;
    assert!((6 * MIB..unsaved + 7 * MIB).contains(&*peak.1.lock()), "{:?} after {unsaved}", peak.1);
    assert!(peak.0.iter().all(|store| store.revision() == 1 + 6 + 4));
}

#[testbed::test]
async fn the_largest_store_can_only_overwrite_and_its_neighbour_can_grow() {
    let cluster = small_node().await;
    let budget: &Budget = &cluster.stores(0).node.budget;
    let mut held = Vec::new();
    for (name, mib) in [("large", 64), ("small", 6)] {
        let id = cluster.filled(name, 1).await.store_id();
        held.push(budget.account(id).count(Memory::Keys, mib * MIB));
    }
    cluster.plain_client(0, "small").put("new").await.unwrap();
    let large = cluster.plain_client(0, "large");
    large.put("0").await.unwrap();
    assert_eq!(limit_of(large.put("new").await), "memory-for-keys");
    let role = large.request(AuthRoleAddRequest { name: "new".to_owned() });
    assert_eq!(
        limit_of(AuthClient::new(large.channel.clone()).role_add(role).await),
        "memory-for-keys"
    );

    // The limit does not depend on an alarm.
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let alarm = AlarmType::Nospace.into();
        let request = large.request(AlarmRequest { action: action.into(), member_id: 1, alarm });
        MaintenanceClient::new(large.channel.clone()).alarm(request).await.unwrap();
    }
    assert_eq!(limit_of(large.put("new").await), "memory-for-keys");
}
