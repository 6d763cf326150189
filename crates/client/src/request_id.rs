//! Ids for write requests. If the outcome of a request is unknown, the client repeats the request
//! with the same id, and the servers apply it only once.
//!
//! A request id consists of a client id and a sequence number. For each client id, a server keeps
//! the outcomes of the 64 highest sequence numbers, and refuses lower numbers. So the unfinished
//! requests of one client id must stay within a window of 64 numbers. Otherwise, the server could
//! refuse a request that arrives late.
//!
//! To allow more concurrent requests, the client uses several client ids, called *lanes*. The
//! client chooses one random *base id*. The client id of a lane is the base id plus the lane's
//! number.

use std::{collections::BTreeSet, fmt};

use conclave_platform::random_bits;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Number of outcomes that a server keeps per client id.
const OUTCOMES_KEPT: u64 = 64;
/// Maximum number of client ids (*lanes*) per client. Each lane has at most [`OUTCOMES_KEPT`]
/// concurrent requests. If all lanes are full, new requests wait.
const LANES_MAX: usize = 64;

/// The id of one request, as written in the request's gRPC metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId {
    client: u128,
    sequence: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}", self.client, self.sequence)
    }
}

#[derive(Debug, Default)]
struct Lane {
    next: u64,
    open: BTreeSet<u64>,
}

impl Lane {
    fn has_room(&self) -> bool {
        self.open.first().is_none_or(|oldest| self.next - oldest < OUTCOMES_KEPT)
    }
}

/// The unfinished sequence numbers of each *lane*. A lane is one of the client ids that this client
/// uses.
#[derive(Debug)]
struct Lanes {
    base: u128,
    lanes: Vec<Lane>,
}

impl Lanes {
    fn new(base: u128) -> Self {
        Self { base, lanes: Vec::new() }
    }

    /// The next id, or `None` if too many requests are unfinished.
    fn issue(&mut self) -> Option<RequestId> {
        let number = match self.lanes.iter().position(Lane::has_room) {
            Some(number) => number,
            None if self.lanes.len() < LANES_MAX => {
                self.lanes.push(Lane::default());
                self.lanes.len() - 1
            }
            None => return None,
        };
        let lane = &mut self.lanes[number];
        let sequence = lane.next;
        lane.next += 1;
        lane.open.insert(sequence);
        Some(RequestId { client: self.base.wrapping_add(number as u128), sequence })
    }

    /// Marks a request as finished.
    fn close(&mut self, id: RequestId) {
        let number = usize::try_from(id.client.wrapping_sub(self.base)).unwrap_or(usize::MAX);
        if let Some(lane) = self.lanes.get_mut(number) {
            lane.open.remove(&id.sequence);
        }
    }
}

/// Issues request ids.
#[derive(Debug)]
pub(crate) struct Numbering {
    lanes: Mutex<Lanes>,
    closed: Notify,
}

/// The id of an unfinished request. Dropping this value marks the request as finished.
#[derive(Debug)]
pub(crate) struct Issued<'a> {
    numbering: &'a Numbering,
    id: RequestId,
}

impl Numbering {
    /// Creates the source of a client's request ids, with a random base id that no other client is
    /// likely to use.
    pub(crate) fn new() -> Self {
        let base = u128::from(random_bits()) << 64 | u128::from(random_bits());
        Self { lanes: Mutex::new(Lanes::new(base)), closed: Notify::new() }
    }

    /// Returns the next id. Waits while too many requests are unfinished.
    pub(crate) async fn issue(&self) -> Issued<'_> {
        loop {
            let closed = self.closed.notified();
            let id = self.lanes.lock().issue();
            match id {
                Some(id) => return Issued { numbering: self, id },
                None => closed.await,
            }
        }
    }
}

impl Issued<'_> {
    pub(crate) fn id(&self) -> RequestId {
        self.id
    }
}

impl Drop for Issued<'_> {
    fn drop(&mut self) {
        self.numbering.lanes.lock().close(self.id);
        self.numbering.closed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_id_is_32_hexadecimal_digits_a_hyphen_and_a_number() {
        let id = RequestId { client: 255, sequence: 18 };
        assert_eq!(id.to_string(), "000000000000000000000000000000ff-18");
    }

    #[test]
    fn sequential_requests_use_one_lane() {
        let mut lanes = Lanes::new(5);
        for sequence in 0..1_000 {
            let id = lanes.issue().unwrap();
            assert_eq!(id, RequestId { client: 5, sequence });
            lanes.close(id);
        }
    }

    #[test]
    fn the_number_of_lanes_is_bounded() {
        let mut lanes = Lanes::new(u128::MAX);
        let issued: Vec<_> = std::iter::from_fn(|| lanes.issue()).collect();
        assert_eq!(issued.len(), LANES_MAX * OUTCOMES_KEPT as usize);
        // A full lane (client id) gets room again only when its oldest request finishes.
        lanes.close(issued[1]);
        assert_eq!(lanes.issue(), None);
        lanes.close(issued[0]);
        assert!(lanes.issue().is_some());
    }

    proptest! {
        /// Simulates a server that applies requests in any order and keeps 64 outcomes per client
        /// id. An unfinished request must never be too old for this server.
        #[test]
        fn no_unfinished_request_is_too_old_for_the_server(
            choices in prop::collection::vec((any::<bool>(), any::<prop::sample::Index>()), 1..600),
        ) {
            let mut lanes = Lanes::new(u128::MAX - 1);
            let mut under_way: Vec<RequestId> = Vec::new();
            let mut kept: BTreeMap<u128, BTreeSet<u64>> = BTreeMap::new();
            for (send, which) in choices {
                if send || under_way.is_empty() {
                    under_way.extend(lanes.issue());
                    continue;
                }
                let id = under_way.swap_remove(which.index(under_way.len()));
                let kept = kept.entry(id.client).or_default();
                let too_old = kept.len() as u64 == OUTCOMES_KEPT
                    && kept.first().is_some_and(|lowest| id.sequence < *lowest);
                prop_assert!(!too_old, "{id}");
                prop_assert!(kept.insert(id.sequence), "{} was issued twice", id);
                if kept.len() as u64 > OUTCOMES_KEPT {
                    kept.pop_first();
                }
                lanes.close(id);
            }
        }
    }
}
