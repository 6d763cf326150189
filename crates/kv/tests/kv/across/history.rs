//! Searches for an order of the requests that explains all responses. To check an order, this
//! module runs the requests in this order on a very simple model.

use std::collections::{BTreeMap, BTreeSet};

use conclave_api::{
    etcdserverpb::{
        Compare, RequestOp, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

/// A request of a client: its parts, by store.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) began: u64,
    /// The time at which the client got its answer. `None` if the client got no answer.
    pub(crate) ended: Option<u64>,
    /// Whether the client learned that its request changed nothing.
    pub(crate) is_aborted: bool,
    pub(crate) parts: BTreeMap<usize, TxnRequest>,
    /// The responses of all stores that have carried out their parts.
    pub(crate) responses: BTreeMap<usize, TxnResponse>,
}

/// The values of all keys, by store.
pub(crate) type Model = BTreeMap<(usize, Vec<u8>), Vec<u8>>;

/// One store's part of an operation, after the store has applied it. The check sorts the parts of
/// each store by revision. A part that writes has the revision of its changes. A read-only part
/// comes directly after the changes that it has read.
struct AppliedPart<'a> {
    operation: usize,
    revision: i64,
    changes: bool,
    reads: BTreeSet<&'a [u8]>,
    writes: BTreeSet<&'a [u8]>,
}

/// Checks that the operations are strictly serializable, and returns the final state. There must be
/// an order of the operations with two properties:
///
/// - Running the operations in this order gives the recorded responses.
/// - If A ended before B began, A comes before B.
pub(crate) fn check(operations: &[Operation]) -> Model {
    let applied: Vec<usize> =
        (0..operations.len()).filter(|at| !operations[*at].responses.is_empty()).collect();
    for operation in applied.iter().map(|at| &operations[*at]) {
        // If a store's part only reads, the store's response can be missing. The reason is that
        // such a store may never learn of the commit if the coordinator crashes.
        let is_done = |store: &usize| {
            operation.responses.contains_key(store) || !writes(&operation.parts[store])
        };
        let is_complete = operation.parts.keys().all(is_done);
        assert!(is_complete && !operation.is_aborted, "all or nothing: {operation:#?}");
    }
    let mut before = conflicts(operations, &applied);
    for later in &applied {
        let began = operations[*later].began;
        let ended = |earlier: &&usize| operations[**earlier].ended.is_some_and(|end| end < began);
        before.entry(*later).or_default().extend(applied.iter().filter(ended));
    }
    let (mut model, mut done) = (Model::new(), BTreeSet::new());
    while done.len() < applied.len() {
        let is_next = |at: &&usize| {
            !done.contains(*at) && before[*at].iter().all(|earlier| done.contains(earlier))
        };
        let next = *applied.iter().find(is_next).unwrap_or_else(|| {
            let left: Vec<_> = applied.iter().filter(|at| !done.contains(*at)).collect();
            panic!("there is no serial order for {left:?} of {operations:#?}")
        });
        run(&mut model, &operations[next]);
        done.insert(next);
    }
    model
}

/// Maps each operation to the earlier operations that conflict with it. These operations must come
/// first. Two operations conflict if they use the same key and at least one of them writes this
/// key.
fn conflicts(operations: &[Operation], applied: &[usize]) -> BTreeMap<usize, BTreeSet<usize>> {
    let mut stores: BTreeMap<usize, Vec<AppliedPart<'_>>> = BTreeMap::new();
    let mut revisions: BTreeSet<(usize, i64)> = BTreeSet::new();
    for operation in applied {
        for (store, response) in &operations[*operation].responses {
            let part = &operations[*operation].parts[store];
            let revision = response.header.as_ref().unwrap().revision;
            let (mut reads, mut writes) = (BTreeSet::new(), BTreeSet::new());
            reads.extend(part.compare.iter().map(|compare| compare.key.as_ref()));
            let mut changes = false;
            for (request, response) in done(part, response) {
                match (request, response) {
                    (Request::RequestRange(range), _) => drop(reads.insert(&range.key[..])),
                    (Request::RequestPut(put), _) => {
                        writes.insert(&put.key[..]);
                        changes = true;
                    }
                    (
                        Request::RequestDeleteRange(delete),
                        Response::ResponseDeleteRange(deleted),
                    ) => {
                        writes.insert(&delete.key[..]);
                        changes |= deleted.deleted > 0;
                    }
                    other => panic!("{other:?}"),
                }
            }
            assert!(
                !changes || revisions.insert((*store, revision)),
                "two changes at one revision"
            );
            let place = AppliedPart { operation: *operation, revision, changes, reads, writes };
            stores.entry(*store).or_default().push(place);
        }
    }
    let mut before: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
    for places in stores.values_mut() {
        places.sort_by_key(|place| (place.revision, !place.changes));
        for (at, later) in places.iter().enumerate() {
            let touches = |earlier: &&AppliedPart<'_>| {
                (earlier.changes || later.changes)
                    && (!earlier.writes.is_disjoint(&later.reads)
                        || !earlier.writes.is_disjoint(&later.writes)
                        || !earlier.reads.is_disjoint(&later.writes))
            };
            let earlier = places[..at].iter().filter(touches).map(|earlier| earlier.operation);
            before.entry(later.operation).or_default().extend(earlier);
        }
    }
    before
}

/// The operations that the store has run, with their responses. They come from the success branch
/// or from the failure branch.
fn done<'a>(
    part: &'a TxnRequest,
    response: &'a TxnResponse,
) -> impl Iterator<Item = (&'a Request, &'a Response)> {
    let ops = if response.succeeded { &part.success } else { &part.failure };
    assert_eq!(ops.len(), response.responses.len());
    ops.iter()
        .zip(&response.responses)
        .map(|(op, response)| (op.request.as_ref().unwrap(), response.response.as_ref().unwrap()))
}

/// Runs an operation on the model, and compares the responses.
fn run(model: &mut Model, operation: &Operation) {
    let holds = |(store, part): (&usize, &TxnRequest)| {
        part.compare.iter().all(|compare| holds(model, *store, compare))
    };
    let is_complete = operation.parts.len() == operation.responses.len();
    let succeeds = operation.parts.iter().all(holds);
    for (store, response) in &operation.responses {
        assert!(!is_complete || response.succeeded == succeeds, "{operation:#?} on {model:?}");
        for (request, response) in done(&operation.parts[store], response) {
            match (request, response) {
                (Request::RequestRange(range), Response::ResponseRange(read)) => {
                    let value = |kv: &KeyValue| kv.value.to_vec();
                    let expected = model.get(&(*store, range.key.to_vec()));
                    assert_eq!(read.kvs.first().map(value).as_ref(), expected, "{operation:#?}");
                }
                (Request::RequestPut(put), _) => {
                    model.insert((*store, put.key.to_vec()), put.value.to_vec());
                }
                (Request::RequestDeleteRange(delete), Response::ResponseDeleteRange(deleted)) => {
                    let existed = model.remove(&(*store, delete.key.to_vec())).is_some();
                    assert_eq!(deleted.deleted, i64::from(existed), "{operation:#?}");
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

fn writes(part: &TxnRequest) -> bool {
    let only_reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    !part.success.iter().chain(&part.failure).all(only_reads)
}

/// Whether the value of a key is equal to the value in the comparison. A missing key has no value.
fn holds(model: &Model, store: usize, compare: &Compare) -> bool {
    let Some(TargetUnion::Value(value)) = &compare.target_union else { panic!("{compare:?}") };
    model.get(&(store, compare.key.to_vec())).is_some_and(|found| found[..] == value[..])
}
