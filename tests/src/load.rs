//! Runs clients that send random requests, and records the requests with their answers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_api::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader,
        ResponseOp, TxnRequest, compare, kv_client::KvClient, request_op, response_op,
    },
    mvccpb::KeyValue,
};
use conclave_client::plain_channel;
use conclave_consensus::ProposalId;
use conclave_sim::history::{
    Action, Answer, Ending, History, Key, Seen, key_bytes, key_of, value_bytes, value_of,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::Instant};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::access::{Login, NAMELESS, Target, USER, asks_for_login, is_connected, is_repeated};

/// Number of keys that the clients share. With fewer keys, the history of each key would be too
/// long to check. With more keys, the clients would rarely conflict.
pub const KEYS: Key = 48;
/// Maximum time to wait for an answer. After this time, the result is unknown.
const PATIENCE: Duration = Duration::from_secs(3);

/// A client's connection to one node.
pub type Client = KvClient<Channel>;

/// Records the operations of all clients of one store, and their results.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    history: Mutex<History>,
    values: AtomicU64,
    acknowledged: AtomicU64,
    /// The errors that a program with etcd's client for Go would get.
    failures: Mutex<Vec<String>>,
    /// A node whose errors do not count as failures.
    excused: Mutex<Option<usize>>,
    stop: AtomicBool,
}

/// Clients that are running.
#[derive(Debug)]
pub struct Load {
    recorders: Vec<(String, Arc<Recorder>)>,
    clients: Vec<JoinHandle<()>>,
}

/// Creates a connection to a node. The connection opens at the first request, and reconnects
/// automatically.
///
/// # Errors
/// Fails if the endpoint is not a valid URL.
pub fn connect(endpoint: &str) -> Result<Client> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned())?
        .connect_timeout(Duration::from_secs(1))
        .timeout(PATIENCE);
    Ok(KvClient::new(plain_channel(endpoint)))
}

impl Load {
    /// Starts `clients` clients, spread over the stores and their targets. Half of the clients log
    /// in with a password. Their certificates identify the others.
    ///
    /// # Errors
    /// Fails if a certificate cannot be read.
    pub fn start(stores: &[Vec<Target>], clients: u32, seed: u64) -> Result<Self> {
        let mut load = Self { recorders: Vec::new(), clients: Vec::new() };
        let each = clients / u32::try_from(stores.len())?;
        for targets in stores {
            let recorder = Arc::new(Recorder {
                began: Instant::now(),
                history: Mutex::default(),
                values: AtomicU64::new(1),
                acknowledged: AtomicU64::new(0),
                failures: Mutex::default(),
                excused: Mutex::default(),
                stop: AtomicBool::new(false),
            });
            let connect = |certificate| -> Result<Vec<Channel>> {
                targets.iter().map(|target| target.channel_with(certificate, PATIENCE)).collect()
            };
            let (named, nameless) = (connect(USER)?, connect(NAMELESS)?);
            for client in 0..each {
                let nodes = if client < each / 2 { named.clone() } else { nameless.clone() };
                load.clients.push(tokio::spawn(work(Arc::clone(&recorder), client, nodes, seed)));
            }
            load.recorders.push((targets[0].store.clone(), recorder));
        }
        Ok(load)
    }

    /// Number of acknowledged writes so far, in the store with the fewest.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        let counts = self
            .recorders
            .iter()
            .map(|(_, recorder)| recorder.acknowledged.load(Ordering::Relaxed));
        counts.min().unwrap_or(0)
    }

    /// Allows failures at a node from now on, because the node is about to stop.
    pub fn excuse(&self, node: usize) {
        for (_, recorder) in &self.recorders {
            *recorder.excused.lock() = Some(node);
        }
    }

    /// Checks that no request has failed so far, except requests that etcd's client for Go repeats.
    ///
    /// # Errors
    /// The error lists the failures.
    pub fn check_undisturbed(&self) -> Result<()> {
        for (store, recorder) in &self.recorders {
            let failures = recorder.failures.lock();
            ensure!(failures.is_empty(), "requests to {store} have failed: {:#?}", *failures);
        }
        Ok(())
    }

    /// Waits until each store has acknowledged a new write. Writes that began before this call do
    /// not count. Returns the time since the call.
    ///
    /// # Errors
    /// Fails if no such write is acknowledged within `limit`.
    pub async fn next_write(&self, limit: Duration) -> Result<Duration> {
        let began = Instant::now();
        let times: Vec<u64> = self.recorders.iter().map(|(_, recorder)| recorder.now()).collect();
        for ((store, recorder), since) in self.recorders.iter().zip(times) {
            while !recorder.has_write(since) {
                ensure!(began.elapsed() < limit, "{store} acknowledged no write within {limit:?}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        Ok(began.elapsed())
    }

    /// Stops the clients. Returns the name and the records of each store.
    pub(crate) async fn stop(self) -> Result<Vec<(String, Arc<Recorder>)>> {
        for (_, recorder) in &self.recorders {
            recorder.stop.store(true, Ordering::Relaxed);
        }
        for client in self.clients {
            client.await?;
        }
        Ok(self.recorders)
    }
}

impl Recorder {
    /// Reads every key on every node with linearizable reads. Returns the history and the last
    /// revision.
    pub(crate) async fn finish(&self, targets: &[Target]) -> Result<(History, i64)> {
        let mut last = 0;
        for (node, target) in targets.iter().enumerate() {
            let client = &KvClient::new(target.channel(PATIENCE)?);
            let reads = (0..KEYS).map(|key| async move {
                let read = Action::Read { from: key, to: key + 1 };
                let operation = self.call(u32::MAX - key, node as u64, read.clone());
                let attempt = async || ask(&mut client.clone(), &Login::default(), &read).await;
                // For some seconds after its links have returned, a member still sends the Go
                // client away. It must serve a call that returns ten times.
                let mut answer = attempt().await;
                for _ in 0..10 {
                    if answer.as_ref().is_err_and(is_repeated) {
                        answer = attempt().await;
                    }
                }
                let answer = answer?;
                let revision = answer.revision;
                self.end(operation, Ok(answer));
                anyhow::Ok(revision)
            });
            let context = || format!("reading {} at node {node} in the end", target.store);
            last =
                try_join_all(reads).await.with_context(context)?.into_iter().fold(last, i64::max);
        }
        Ok((std::mem::take(&mut *self.history.lock()), last))
    }

    fn has_write(&self, since: u64) -> bool {
        self.history.lock().operations().iter().rev().take(4_096).any(|operation| {
            operation.called >= since
                && operation.action.is_proposal()
                && operation.answer().is_some()
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records the start of an operation. Returns the index of the operation in the history.
    fn call(&self, client: u32, node: u64, action: Action) -> usize {
        let mut history = self.history.lock();
        history.call(client, node, self.now(), action, ProposalId::NONE)
    }

    /// Records the end of an operation. Any error counts as an unknown outcome, so that the checks
    /// do not depend on error codes.
    fn end(&self, operation: usize, result: Result<Answer, Status>) {
        let at = self.now();
        let mut history = self.history.lock();
        if let Ok(answer) = result {
            if history.get(operation).is_some_and(|operation| operation.action.is_proposal()) {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            history.end(operation, Ending::Answered { at, answer });
        }
    }
}

/// Runs one client.
async fn work(recorder: Arc<Recorder>, client: u32, nodes: Vec<Channel>, seed: u64) {
    let mut random =
        conclave_sim::rng::Rng::new(seed ^ u64::from(client).wrapping_mul(0x9e37_79b9));
    let (mut node, mut login) = (client as usize % nodes.len(), Login::default());
    // The node may be a new member that has not started yet.
    while !recorder.stop.load(Ordering::Relaxed) && !is_connected(&nodes[node]).await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut known = vec![None; KEYS as usize];
    while !recorder.stop.load(Ordering::Relaxed) {
        let key = Key::try_from(random.below(u64::from(KEYS))).unwrap_or(0);
        let value = || recorder.values.fetch_add(1, Ordering::Relaxed);
        let action = match random.below(10) {
            0..=4 => Action::Put { key, value: value() },
            5 => Action::Delete { from: key, to: key + 1 },
            6 | 7 => Action::Swap { key, expect: known[key as usize], value: value() },
            _ => Action::Read { from: key, to: key + 1 },
        };
        let operation = recorder.call(client, node as u64, action.clone());
        let result =
            tokio::time::timeout(PATIENCE, ask_as_user(&nodes[node], &mut login, &action)).await;
        let result =
            result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the client stopped waiting")));
        let failed = result.is_err();
        let repeats = result.as_ref().is_err_and(is_repeated);
        if let Err(status) = &result
            && !repeats
            && *recorder.excused.lock() != Some(node)
            && (action.is_proposal() || status.code() != Code::Unavailable)
        {
            let (at, code, text) = (recorder.began.elapsed(), status.code(), status.message());
            let failure = format!("{action:?} at node {node} after {at:.2?}: {code:?}: {text}");
            recorder.failures.lock().push(failure);
        }
        if let Ok(answer) = &result {
            known[key as usize] = match &action {
                Action::Put { value, .. } => Some(*value),
                Action::Swap { value, .. } if answer.done => Some(*value),
                Action::Delete { .. } => None,
                _ => answer.seen.first().map(|seen| seen.value),
            };
        }
        recorder.end(operation, result);
        if !conclave_platform::is_system() {
            // Work takes no virtual time. Without a pause, one virtual second would take many real
            // ones.
            tokio::time::sleep(Duration::from_millis(random.below(160))).await;
        }
        if failed {
            // After a failure, the client pauses and then uses the next node. Without this pause,
            // there would be too many operations with unknown results.
            tokio::time::sleep(Duration::from_millis(100)).await;
            // The client stays at a node that is starting, to see its first answers.
            node = (node + usize::from(!repeats)) % nodes.len();
        }
    }
}

/// Sends an operation, and logs in if the node asks for it. The caller limits the time.
async fn ask_as_user(node: &Channel, login: &mut Login, action: &Action) -> Result<Answer, Status> {
    loop {
        match ask(&mut KvClient::new(node.clone()), login, action).await {
            Err(status) if asks_for_login(&status) => *login = Login::at(node).await?,
            result => return result,
        }
    }
}

/// Sends an operation to a node and converts the answer to the history's format.
///
/// # Errors
/// Returns the error of the node or the network.
async fn ask(client: &mut Client, login: &Login, action: &Action) -> Result<Answer, Status> {
    let one = |key: Key| RangeRequest { key: key_bytes(key).into(), ..RangeRequest::default() };
    match action {
        Action::Put { key, value } => {
            let put = PutRequest {
                key: key_bytes(*key).into(),
                value: value_bytes(*value).into(),
                ..PutRequest::default()
            };
            let response = client.put(login.sign(put)).await?.into_inner();
            answer(response.header, true, &[])
        }
        Action::Delete { from, .. } => {
            let delete = DeleteRangeRequest {
                key: key_bytes(*from).into(),
                prev_kv: true,
                ..DeleteRangeRequest::default()
            };
            let response = client.delete_range(login.sign(delete)).await?.into_inner();
            answer(response.header, true, &response.prev_kvs)
        }
        Action::Swap { key, expect, value } => {
            let target = match expect {
                Some(value) => compare::TargetUnion::Value(value_bytes(*value).into()),
                None => compare::TargetUnion::CreateRevision(0),
            };
            let kind = match expect {
                Some(_) => compare::CompareTarget::Value,
                None => compare::CompareTarget::Create,
            };
            let compare = Compare {
                result: compare::CompareResult::Equal as i32,
                target: kind as i32,
                key: key_bytes(*key).into(),
                target_union: Some(target),
                ..Compare::default()
            };
            let put = PutRequest {
                key: key_bytes(*key).into(),
                value: value_bytes(*value).into(),
                ..PutRequest::default()
            };
            let request = TxnRequest {
                compare: vec![compare],
                success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
                failure: vec![RequestOp {
                    request: Some(request_op::Request::RequestRange(one(*key))),
                }],
            };
            let response = client.txn(login.sign(request)).await?.into_inner();
            let found = match response.responses.first() {
                Some(ResponseOp {
                    response: Some(response_op::Response::ResponseRange(range)),
                }) => range.kvs.clone(),
                _ => Vec::new(),
            };
            answer(response.header, response.succeeded, &found)
        }
        Action::Read { from, .. } => {
            let response = client.range(login.sign(one(*from))).await?.into_inner();
            answer(response.header, true, &response.kvs)
        }
        _ => Err(Status::unimplemented("not part of this load")),
    }
}

fn answer(
    header: Option<ResponseHeader>,
    done: bool,
    found: &[KeyValue],
) -> Result<Answer, Status> {
    let header = header.ok_or_else(|| Status::internal("an answer without a header"))?;
    let seen = found
        .iter()
        .map(|kv| {
            let (key, value) = (key_of(&kv.key), value_of(&kv.value));
            let (key, value) = key
                .zip(value)
                .ok_or_else(|| Status::data_loss("a key or value that no client wrote"))?;
            Ok(Seen {
                key,
                value,
                modified: kv.mod_revision,
                created: kv.create_revision,
                version: kv.version,
            })
        })
        .collect::<Result<Vec<Seen>, Status>>()?;
    Ok(Answer { revision: header.revision, done, seen })
}
