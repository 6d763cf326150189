//! Fetches snapshots for this node's replicas, and decides which nodes are allowed to fetch
//! snapshots from this node.

use std::time::Duration;

use conclave_consensus::{GroupId, Input, NodeId, ReplicaId, Slot, Time};
use conclave_transport::Packet;

use super::{
    Host,
    fetch::{Fetch, FetchStep, KEPT_FOR, Piece},
};
use crate::{ArrivedPiece, HostEffect, PieceRequest, Room};

/// The host serves only one [`UnknownNode`] per group at a time. It switches to a different unknown
/// node only after the current one has been silent for this duration.
const UNKNOWN_NODE_PAUSE: Duration = Duration::from_secs(10);

/// Pause after a failed fetch if the disks of this node are almost full. The unit is
/// [`HostConfig::piece_timeout`](super::HostConfig::piece_timeout). An immediate retry would
/// probably fail too. The pause does not end early when space becomes free, because this might be
/// just the space that the failed fetch had used.
const FULL_PAUSE: u32 = 40;

/// The host warns about a failed fetch only after it has needed a snapshot for this long, and then
/// again at this interval. A first refusal is normal: the source begins a checkpoint then.
const WARN_AFTER: Duration = Duration::from_secs(20);

/// A node that fetches a snapshot, but is not a known member of the group.
#[derive(Debug)]
pub(super) struct UnknownNode {
    node: NodeId,
    fetch: u64,
    began: Time,
    asked: Time,
}

impl Host {
    /// Makes a new member of a group begin with a snapshot, even if the leader still has the whole
    /// log. The log lacks the data with which the group's first replica began. Call this right
    /// after [`add_group`](Self::add_group), for a replica with an empty log and no checkpoint.
    pub fn begin_with_snapshot(&mut self, group: GroupId) {
        if let Some(g) = self.groups.get_mut(group) {
            g.needs_first_state = true;
        }
    }

    /// Fetches a snapshot for the core. If a fetch is already running, only adds more sources to
    /// that fetch.
    pub(super) fn fetch(&mut self, group: GroupId, at_least: Slot, from: &[ReplicaId]) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        self.touched.add(group, g);
        let sources: Vec<NodeId> =
            from.iter().filter_map(|replica| g.addresses.of(*replica)).collect();
        if let Some(fetch) = &mut g.fetch {
            fetch.offered(at_least, &sources);
            return;
        }
        // `Room::None` means that the log waits for disk space. A fetch is then useless, because
        // the log cannot record the installation of the snapshot.
        if sources.is_empty() || now < g.fetch_after || self.room == Room::None {
            self.feed(group, Input::SnapshotFailed);
            return;
        }
        match g.kept_fetch.take() {
            Some((mut fetch, _)) if fetch.have().slot >= at_least.0 => {
                let mut steps = Vec::new();
                fetch.resume(now, at_least, &sources, &mut steps);
                g.fetch = Some(fetch);
                self.fetch_steps(group, steps);
            }
            other => {
                if let Some((fetch, _)) = other {
                    self.effects.push(HostEffect::ForgetFetch { group, fetch: fetch.id() });
                }
                self.begin_fetch(group, at_least, &sources);
            }
        }
    }

    fn begin_fetch(&mut self, group: GroupId, at_least: Slot, sources: &[NodeId]) {
        let (now, timeout) = (self.now, self.config.piece_timeout);
        let Some(g) = self.groups.get_mut(group) else { return };
        self.fetches += 1;
        g.fetch_warning_at.get_or_insert(now.after(WARN_AFTER));
        // Each fetch stores its data in a new state directory (a *generation*). So late writes of
        // an abandoned fetch cannot affect a later fetch.
        g.generation += 1;
        let id = self.config.epoch.0 << 32 | self.fetches;
        g.fetch = Some(Box::new(Fetch::new(id, g.generation, at_least, sources, now, timeout)));
        self.counters.fetches += 1;
        self.fetch_step(group, Fetch::ask);
    }

    pub(super) fn fetch_step(
        &mut self,
        group: GroupId,
        step: impl FnOnce(&mut Fetch, Time, &mut Vec<FetchStep>),
    ) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        if g.fetch.is_none() {
            return;
        }
        self.touched.add(group, g);
        let Some(fetch) = g.fetch.as_mut() else { return };
        let mut steps = Vec::new();
        step(fetch, now, &mut steps);
        self.fetch_steps(group, steps);
    }

    fn fetch_steps(&mut self, group: GroupId, steps: Vec<FetchStep>) {
        for step in steps {
            let Some(g) = self.groups.get_mut(group) else { return };
            let Some(fetch) = g.fetch.as_ref() else { return };
            let (id, have, generation) = (fetch.id(), fetch.have(), fetch.generation());
            match step {
                FetchStep::Pull { from, piece } => {
                    let at_least = fetch.at_least().0;
                    let packet = Packet::SnapshotPull { group, fetch: id, at_least, piece, have };
                    self.effects.push(HostEffect::Send { to: from, packet });
                }
                FetchStep::Store(Piece { after, body, last }) => {
                    self.counters.fetched_bytes += body.len() as u64;
                    let piece = ArrivedPiece { fetch: id, generation, after, body, last };
                    self.effects.push(HostEffect::StorePiece { group, piece });
                }
                FetchStep::Resumed => self.counters.fetches_resumed += 1,
                FetchStep::Anew { sources } => {
                    let at_least = fetch.at_least();
                    self.counters.fetches_anew += 1;
                    self.effects.push(HostEffect::ForgetFetch { group, fetch: id });
                    self.begin_fetch(group, at_least, &sources);
                    return;
                }
                FetchStep::GiveUp => {
                    if g.fetch_warning_at.is_some_and(|at| at <= self.now) {
                        g.fetch_warning_at = Some(self.now.after(WARN_AFTER));
                        tracing::warn!(
                            %group,
                            pieces = have.pieces,
                            "cannot fetch a snapshot, because no node sends the next piece; the \
                             replica keeps trying: see the log of the leader"
                        );
                    }
                    if have.pieces > 0 {
                        let until = self.now.after(self.config.piece_timeout * KEPT_FOR);
                        g.kept_fetch = g.fetch.take().map(|fetch| (fetch, until));
                    }
                    self.fetch_failed(group);
                    return;
                }
            }
        }
    }

    /// Ends the current fetch, and tells the core that the fetch has failed. A pause follows, in
    /// which the core's new requests for a snapshot fail immediately. The pause is longer if the
    /// disks of this node are almost full.
    pub(super) fn fetch_failed(&mut self, group: GroupId) {
        let Some(g) = self.groups.get_mut(group) else { return };
        self.touched.add(group, g);
        g.fetch = None;
        let timeouts = if self.room == Room::Enough { 1 } else { FULL_PAUSE };
        g.fetch_after = self.now.after(self.config.piece_timeout * timeouts);
        self.counters.fetches_failed += 1;
        self.feed(group, Input::SnapshotFailed);
    }

    /// How much longer a group waits after a failed fetch, before it fetches a snapshot again.
    #[must_use]
    pub fn fetch_pause(&self, group: GroupId) -> Duration {
        self.groups.get(group).map_or(Duration::ZERO, |g| g.fetch_after.since(self.now))
    }

    /// Drops all fetched data, because an installed snapshot replaces it.
    pub(super) fn end_fetch(&mut self, group: GroupId) {
        let Some(g) = self.groups.get_mut(group) else { return };
        self.touched.add(group, g);
        g.needs_first_state = false;
        g.fetch_warning_at = None;
        let kept = g.kept_fetch.take().map(|(fetch, _)| fetch);
        for fetch in g.fetch.take().into_iter().chain(kept) {
            self.effects.push(HostEffect::ForgetFetch { group, fetch: fetch.id() });
        }
    }

    /// The host keeps the data of an interrupted fetch for some time, so that the fetch can resume.
    /// This method drops the data when that time is over.
    pub(super) fn forget_kept_fetch(&mut self, group: GroupId) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        self.touched.add(group, g);
        if let Some((fetch, _)) = g.kept_fetch.take_if(|(_, until)| *until <= now) {
            self.effects.push(HostEffect::ForgetFetch { group, fetch: fetch.id() });
        }
    }

    /// Decides whether to serve a snapshot to node `to`.
    ///
    /// - The host always serves current and former members, and nodes whose replicas have sent
    ///   messages.
    /// - It also serves one unknown node at a time, because the entry that adds that node to the
    ///   group might not have arrived here yet. An unknown node can restart its fetch only after a
    ///   pause.
    pub(super) fn serve(&mut self, to: NodeId, group: GroupId, request: PieceRequest) {
        let fetch = request.fetch;
        let (now, pause) = (self.now, self.config.piece_timeout);
        let Some(g) = self.groups.get_mut(group) else { return };
        if !g.addresses.has_node(to) {
            let is_new = g
                .unknown_node
                .as_ref()
                .is_none_or(|unknown| unknown.node != to || unknown.fetch != fetch);
            if let Some(unknown) = &g.unknown_node
                && is_new
            {
                let since = if unknown.node == to { unknown.began } else { unknown.asked };
                let pause = if unknown.node == to { pause } else { UNKNOWN_NODE_PAUSE };
                if now < since.after(pause) {
                    return;
                }
            }
            let began = if is_new {
                now
            } else {
                g.unknown_node.as_ref().map_or(now, |unknown| unknown.began)
            };
            g.unknown_node = Some(UnknownNode { node: to, fetch, began, asked: now });
        }
        self.effects.push(HostEffect::ServePiece { to, group, request });
    }
}
