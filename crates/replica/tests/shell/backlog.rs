//! Tests which writes of clients take a place in the backlog, and when they lose it.

use std::pin::pin;

use bytes::Bytes;
use conclave_replica::ProposeError;
use futures::{future::join_all, poll};

use crate::fixture::{GROUP, add, start, within};

const MIB: usize = 1 << 20;

/// A command of this size that adds 1.
fn one(bytes: usize) -> Bytes {
    ("0".repeat(bytes - 1) + "1").into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_keeps_its_place_after_its_caller_has_left() {
    let node = start(1, |_| {}).remove(0);
    add(&node.handle, 0).await.unwrap();
    node.log.hold(true);
    for bytes in [3 * MIB, MIB, MIB, 1] {
        let _ = poll!(pin!(node.handle.propose_paced(GROUP, one(bytes))));
    }
    let patient = within(node.handle.propose_paced(GROUP, one(MIB))).await;
    node.log.hold(false);
    assert_eq!(patient, Err(ProposeError::Busy));
    assert_eq!(add(&node.handle, 0).await, Ok(2), "only the first and the small write enter");
    assert_eq!(within(node.handle.propose_paced(GROUP, one(MIB))).await.unwrap(), "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_frees_its_place_without_its_caller() {
    let node = start(1, |_| {}).remove(0);
    add(&node.handle, 0).await.unwrap();
    let too_large = one(5 * MIB);
    let _ = poll!(pin!(node.handle.propose_paced(GROUP, too_large)));
    assert_eq!(within(node.handle.propose_paced(GROUP, one(MIB))).await.unwrap(), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_above_the_first_limits_is_served() {
    let node = start(1, |_| {}).remove(0);
    add(&node.handle, 0).await.unwrap();
    let writes = (0..200).map(|_| node.handle.propose_paced(GROUP, one(4_000)));
    assert!(within(join_all(writes)).await.iter().all(Result::is_ok));
}
