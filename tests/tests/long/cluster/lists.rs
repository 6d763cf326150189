//! Clients that read and extend lists in two stores. The checker `adya` then searches their history
//! for anomalies, as in the simulator.
//!
//! Each item of a list is a key with the list's prefix. The revisions of these keys give the order
//! of the items.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
};

use anyhow::{Result, anyhow, ensure};
use conclave_client::{Client, Error, Found, Get, Keys, MultiTxn, MultiTxnError, Put, Txn};
use conclave_sim::{
    commit::anomalies::{Appends, Ending},
    rng::Rng,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// After this many requests, the clients move on to new lists. So the lists stay short.
const REQUESTS_A_LIST: i64 = 50;

/// The running clients.
pub(super) struct Lists {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Result<()>>>,
}

#[derive(Default)]
struct Shared {
    history: Mutex<Appends>,
    requests: AtomicI64,
    /// The numbers of successful transactions over both stores, of puts, and of reads.
    successes: Mutex<[usize; 3]>,
    stop: AtomicBool,
}

impl Lists {
    /// Starts one client for each pair of store handles.
    pub(super) fn start(handles: Vec<[Client; 2]>) -> Self {
        let shared = Arc::<Shared>::default();
        let start = |(seed, stores)| tokio::spawn(work(stores, seed, Arc::clone(&shared)));
        Self { clients: (0..).zip(handles).map(start).collect(), shared }
    }

    /// Stops the clients, and checks that their history is strictly serializable.
    pub(super) async fn check(self) -> Result<()> {
        self.shared.stop.store(true, Relaxed);
        try_join_all(self.clients).await?.into_iter().collect::<Result<()>>()?;
        let [both, puts, reads] = *self.shared.successes.lock();
        let counts =
            format!("{both} transactions, {puts} puts and {reads} reads of lists succeeded");
        ensure!(both > 0 && puts > 0 && reads > 0, "only {counts}");
        println!("{counts}");
        self.shared.history.lock().check().map_err(|violation| anyhow!("{violation}"))
    }
}

async fn work(stores: [Client; 2], seed: u64, shared: Arc<Shared>) -> Result<()> {
    let mut random = Rng::new(seed);
    while !shared.stop.load(Relaxed) {
        // Each request is its own process in the history, because a request with an unknown outcome
        // never ends. The number of the request is also the item that it appends.
        let item = shared.requests.fetch_add(1, Relaxed);
        let lists = [0, 1].map(|store| 2 * (item / REQUESTS_A_LIST) as u32 + store);
        let begin = |reads: &[u32], appends: &[u32]| {
            let appends: Vec<_> = appends.iter().map(|list| (*list, item)).collect();
            shared.history.lock().begins(item, reads, &appends)
        };
        let at = random.below(2) as usize;
        let (store, list) = (&stores[at], lists[at]);
        let kind = random.index(5).min(2);
        let (began, ending) = match kind {
            0 => (begin(&lists, &lists), extend_both(&stores, lists, item).await?),
            1 => {
                let began = begin(&[], &[list]);
                match store.put(key(list, item), item.to_string()).await {
                    Ok(_) => (began, Ending::Read(Vec::new())),
                    Err(error) => (began, ending_of(error)?),
                }
            }
            _ => {
                let began = begin(&[list], &[]);
                match store.read(read(list)).await {
                    Ok(found) => (began, Ending::Read(vec![items(&found)?])),
                    Err(error) => (began, ending_of(error)?),
                }
            }
        };
        shared.successes.lock()[kind] += usize::from(matches!(ending, Ending::Read(_)));
        shared.history.lock().ends(began, ending);
    }
    Ok(())
}

/// What the client knows after an error. Fails if killed nodes do not explain the error.
fn ending_of(error: Error) -> Result<Ending> {
    match error {
        Error::Unavailable { .. } | Error::NoAnswer { .. } => Ok(Ending::Nothing),
        Error::OutcomeUnknown { .. } | Error::AnswerLost(_) => Ok(Ending::Unknown),
        error => Err(error.into()),
    }
}

/// Reads one list in each store and appends an item to both lists, in one transaction.
async fn extend_both(stores: &[Client; 2], lists: [u32; 2], item: i64) -> Result<Ending> {
    let mut both = MultiTxn::new();
    for (store, list) in stores.iter().zip(lists) {
        let append = Put::new(key(list, item), item.to_string());
        both = both.part(store, Txn::new().then(read(list)).then(append));
    }
    Ok(match both.run().await {
        Ok(answer) => {
            let lists = answer.parts.iter().map(|part| items(part.found(0)?));
            Ending::Read(lists.collect::<Result<_>>()?)
        }
        Err(MultiTxnError::Request(why)) => ending_of(why)?,
        Err(error) => return Err(error.into()),
    })
}

fn key(list: u32, item: i64) -> String {
    format!("list/{list}/{item}")
}

fn read(list: u32) -> Get {
    Get::new(Keys::prefix(format!("list/{list}/")))
}

fn items(found: &Found) -> Result<Vec<i64>> {
    let mut kvs: Vec<_> = found.kvs.iter().collect();
    kvs.sort_by_key(|kv| kv.mod_revision);
    kvs.iter().map(|kv| Ok(std::str::from_utf8(&kv.value)?.parse()?)).collect()
}
