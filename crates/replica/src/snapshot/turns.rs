//! Determines the order in which waiting nodes get pieces of snapshots.

use std::collections::VecDeque;

use conclave_consensus::{GroupId, NodeId, mutant};

use super::{PIECES_INFLIGHT_MAX, PieceRequest};

/// The nodes that wait for pieces of snapshots, in the order of their turns.
#[derive(Debug, Default)]
pub(super) struct Turns {
    ready: VecDeque<QueuedPieces>,
    /// These nodes wait until the checkpoint of their group is open.
    paused: Vec<QueuedPieces>,
}

/// The pieces of a group's snapshot that a node has requested, in the order of the requests.
#[derive(Debug)]
struct QueuedPieces {
    to: NodeId,
    group: GroupId,
    requests: VecDeque<PieceRequest>,
}

/// Maximum number of nodes that can wait for pieces of snapshots. Further nodes must repeat their
/// request later.
const WAITING_MAX: usize = 1_024;

impl Turns {
    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ready.iter().map(|place| place.to)
    }

    /// Drops all requests for the snapshots of a group.
    pub(super) fn remove_group(&mut self, group: GroupId) {
        self.ready.retain(|place| place.group != group);
        self.paused.retain(|place| place.group != group);
    }

    /// Pauses the next node if `must_wait` accepts its request. Returns the request's group.
    pub(super) fn pause_next_if(
        &mut self,
        must_wait: impl FnOnce(NodeId, GroupId, PieceRequest) -> bool,
    ) -> Option<GroupId> {
        let next = self.ready.front()?;
        let group =
            must_wait(next.to, next.group, *next.requests.front()?).then_some(next.group)?;
        self.paused.extend(self.ready.pop_front());
        Some(group)
    }

    /// Queues the paused nodes of a group again. Returns whether there were any.
    pub(super) fn resume(&mut self, group: GroupId) -> bool {
        let before = self.ready.len();
        self.ready.extend(self.paused.extract_if(.., |place| place.group == group));
        // These nodes were next when they were paused.
        self.ready.rotate_left(before);
        self.ready.len() > before
    }

    fn place(&mut self, to: NodeId, group: GroupId) -> Option<&mut QueuedPieces> {
        self.ready
            .iter_mut()
            .chain(&mut self.paused)
            .find(|place| (place.to, place.group) == (to, group))
    }

    /// Adds a request. Returns whether the node was already waiting for the same piece. If so, the
    /// caller must tell the node that its request was received.
    pub(super) fn ask(&mut self, to: NodeId, group: GroupId, request: PieceRequest) -> bool {
        let Some(QueuedPieces { requests, .. }) = self.place(to, group) else {
            if self.ready.len() < WAITING_MAX {
                self.ready.push_back(QueuedPieces {
                    to,
                    group,
                    requests: VecDeque::from([request]),
                });
            }
            return false;
        };
        // A node fetches only one snapshot of a group at a time, so drop the requests of an older
        // fetch.
        requests.retain(|older| older.fetch == request.fetch);
        if let Some(same) = requests.iter_mut().find(|older| older.piece == request.piece) {
            *same = request;
            return true;
        }
        if (requests.len() as u64) < PIECES_INFLIGHT_MAX {
            requests.push_back(request);
        }
        false
    }

    /// Takes the next request of the first node in the queue. If that node has further requests,
    /// the node moves to the end of the queue.
    pub(super) fn next(&mut self) -> Option<(NodeId, GroupId, PieceRequest)> {
        let QueuedPieces { to, group, mut requests } = self.ready.pop_front()?;
        let request = requests.pop_front()?;
        if !requests.is_empty() {
            if mutant!(ServedOutOfTurn) {
                self.ready.push_front(QueuedPieces { to, group, requests });
                return Some((to, group, request));
            }
            self.ready.push_back(QueuedPieces { to, group, requests });
        }
        Some((to, group, request))
    }

    /// Puts a request back into the queue. Call this if one turn was not enough to answer the
    /// request.
    pub(super) fn wait_on(&mut self, to: NodeId, group: GroupId, request: PieceRequest) {
        match self.place(to, group) {
            Some(place) => place.requests.push_front(request),
            None => self.ready.push_back(QueuedPieces {
                to,
                group,
                requests: VecDeque::from([request]),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::Slot;
    use conclave_transport::SnapshotPrefix;

    use super::*;

    fn request(fetch: u64, piece: u64) -> PieceRequest {
        let have = SnapshotPrefix { pieces: piece, ..SnapshotPrefix::default() };
        PieceRequest { fetch, at_least: Slot(1), piece, have }
    }

    fn next(waiting: &mut Turns) -> Option<(u64, u64)> {
        waiting.next().map(|(node, _, request)| (node.0, request.piece))
    }

    #[test]
    fn waiting_nodes_are_served_in_turn_however_much_one_requests() {
        let mut waiting = Turns::default();
        for piece in 0..100 {
            assert!(!waiting.ask(NodeId(1), GroupId(1), request(1, piece)));
        }
        assert!(waiting.ask(NodeId(1), GroupId(1), request(1, 3)), "piece 3 is already waiting");
        for node in [2, 3] {
            waiting.ask(NodeId(node), GroupId(1), request(1, 0));
        }
        let served: Vec<_> = std::iter::from_fn(|| next(&mut waiting)).collect();
        let alone = (2..PIECES_INFLIGHT_MAX).map(|piece| (1, piece));
        assert_eq!(served[..4], [(1, 0), (2, 0), (3, 0), (1, 1)]);
        assert_eq!(served[4..], alone.collect::<Vec<_>>());
        for node in 0..2_000 {
            waiting.ask(NodeId(node), GroupId(1), request(1, 0));
        }
        assert_eq!(waiting.ready.len(), WAITING_MAX);
    }

    #[test]
    fn a_new_fetch_replaces_the_old_one_and_long_requests_let_others_pass() {
        let mut waiting = Turns::default();
        waiting.ask(NodeId(1), GroupId(1), request(1, 4));
        waiting.ask(NodeId(1), GroupId(1), request(2, 0));
        waiting.ask(NodeId(2), GroupId(1), request(1, 0));
        assert_eq!(next(&mut waiting), Some((1, 0)));
        waiting.wait_on(NodeId(1), GroupId(1), request(2, 0));
        assert_eq!(next(&mut waiting), Some((2, 0)));
        assert_eq!(next(&mut waiting), Some((1, 0)));
        assert!(waiting.is_empty());
    }
}
