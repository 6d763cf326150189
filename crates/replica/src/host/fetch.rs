//! Fetches a snapshot from another node. The consensus core requests the snapshot, and names
//! replicas that can send it. The node of such a replica is a *source*. A fetch requests a few
//! pieces at a time from one source. If that source fails, the fetch tries other sources until one
//! of them can continue.
//!
//! Pieces can arrive in any order, but are passed to storage in sequence. A piece is *in flight*
//! from its request until it is stored. At most [`PIECES_INFLIGHT_MAX`] pieces and about
//! [`BYTES_INFLIGHT_MAX`] bytes are in flight at a time. So the receiver controls the speed.
//! Several requests at a time also make good use of a link with high latency. Until a source has
//! sent its first piece, only one piece is requested from it.
//!
//! # When a source fails
//!
//! Below, a *timeout* is one [`HostConfig::piece_timeout`](super::HostConfig::piece_timeout).
//!
//! - A missing piece is requested again after a wait. The first wait is one timeout or twice the
//!   average latency of a piece, whichever is longer. The wait doubles with each request, up to
//!   eight times its first value, but never exceeds sixteen timeouts.
//! - If a source is silent, the fetch changes to another source. Before this change, the fetch
//!   waits for [`PATIENCE`] timeouts or twice the usual interval between two pieces, whichever is
//!   longer. The fetch prefers the source that the core named most recently. If there is no other
//!   source and nothing was received, the fetch ends after [`SILENCE_MAX`] timeouts.
//! - If the next source has the same snapshot, the fetch continues where the previous source
//!   stopped. If every source that answers has a different snapshot, the fetch first retries the
//!   silent sources. The retries last one second per 16 MiB of received data, but at most 60
//!   timeouts. If the retries fail, the fetch drops the received data, and starts again with
//!   another snapshot.
//! - A fetch also ends if it stores nothing for [`STANDSTILL_MAX`] timeouts, or if nothing was
//!   received and no source can send the snapshot. If the core still needs a snapshot, the core
//!   requests one again. The host keeps the received data for [`KEPT_FOR`] timeouts, so that the
//!   next fetch can continue with this data.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use conclave_consensus::{NodeId, Slot, Time, parts::Inflight};
use conclave_transport::SnapshotPrefix;

use crate::snapshot::{BYTES_INFLIGHT_MAX, PIECES_INFLIGHT_MAX};

/// If a source is silent for this many [timeouts](super::HostConfig::piece_timeout), the fetch
/// tries another source.
const PATIENCE: u32 = 4;
/// If a fetch has only one source, it waits this many [timeouts](super::HostConfig::piece_timeout)
/// for the first piece. If the source stays silent, the fetch then ends.
const SILENCE_MAX: u32 = 10;
/// A fetch ends if it stores no piece for this many [timeouts](super::HostConfig::piece_timeout),
/// even if sources answer.
const STANDSTILL_MAX: u32 = 60;
/// After a fetch has ended, the host keeps the received data for this many
/// [timeouts](super::HostConfig::piece_timeout).
pub(super) const KEPT_FOR: u32 = 120;
/// The amount of received data that justifies one second of retries. Before a fetch drops its
/// received data, it retries the silent sources. The more data the fetch would lose, the longer it
/// retries: `bytes / WORTH_A_SECOND_BYTES` seconds.
const WORTH_A_SECOND_BYTES: u64 = 16 << 20;
/// Maximum number of sources of a fetch. If the consensus core names more sources, the fetch
/// forgets the oldest one.
const SOURCES_MAX: usize = 8;
/// Maximum factor by which the wait for a piece grows.
const BACKOFF_MAX: u32 = 8;

#[derive(Debug)]
pub(super) struct Fetch {
    id: u64,
    generation: u64,
    at_least: Slot,
    /// The known sources. The source that the consensus core named most recently comes first.
    sources: Vec<Source>,
    /// The index of the current source.
    current: usize,
    /// Whether the current source has sent a piece since the fetch changed to this source.
    open: bool,
    /// Describes the pieces that are stored.
    have: SnapshotPrefix,
    /// The number of pieces that were passed to storage.
    handed: u64,
    /// Pieces that have arrived, but must wait for an earlier piece.
    early: BTreeMap<u64, Piece>,
    /// Requested pieces that have not arrived.
    asked: BTreeMap<u64, Asked>,
    /// The index of the snapshot's last piece. `None` until that piece has arrived.
    end: Option<u64>,
    piece_bytes: usize,
    /// The average time from the request for a piece to the arrival of that piece.
    latency: Duration,
    /// The average time between the arrivals of two pieces.
    pace: Duration,
    timeout: Duration,
    /// Total size of the pieces that were passed to storage, in bytes.
    bytes: u64,
    /// The time at which a piece was last stored, or at which the fetch started or resumed.
    progressed: Time,
    /// The time of the latest of these events: the first request to the current source, an answer
    /// from this source, or the storing of a piece.
    heard: Time,
    /// The time until which the fetch tries the silent sources again. If none of them can continue
    /// the transfer, the fetch drops the received data.
    retry_until: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Source {
    node: NodeId,
    state: SourceState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceState {
    /// The source is in use or can be tried.
    Fresh,
    /// The source has not answered.
    Silent,
    /// The source answered that it cannot serve the snapshot.
    Refused,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    first: Time,
    again: Time,
    times: u32,
}

/// A received piece of a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Piece {
    /// Describes all pieces before this piece.
    pub(super) after: SnapshotPrefix,
    pub(super) body: Bytes,
    /// Whether this is the last piece.
    pub(super) last: bool,
}

/// The next action of the host.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FetchStep {
    /// Request a piece.
    Pull { from: NodeId, piece: u64 },
    /// Pass a piece to storage.
    Store(Piece),
    /// Count this fetch as resumed: a source has continued the transfer where an earlier source
    /// stopped.
    Resumed,
    /// End this fetch, and start another fetch with these sources.
    Anew { sources: Vec<NodeId> },
    /// End the fetch.
    GiveUp,
}

impl Fetch {
    /// Creates a fetch. `sources` must not be empty.
    pub(super) fn new(
        id: u64,
        generation: u64,
        at_least: Slot,
        sources: &[NodeId],
        now: Time,
        timeout: Duration,
    ) -> Self {
        let mut fetch = Self {
            id,
            generation,
            at_least,
            sources: Vec::new(),
            current: 0,
            open: false,
            have: SnapshotPrefix::default(),
            handed: 0,
            early: BTreeMap::new(),
            asked: BTreeMap::new(),
            end: None,
            piece_bytes: 0,
            latency: Duration::ZERO,
            pace: Duration::ZERO,
            timeout,
            bytes: 0,
            progressed: now,
            heard: now,
            retry_until: None,
        };
        fetch.prefer(sources);
        fetch
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn at_least(&self) -> Slot {
        self.at_least
    }

    pub(super) fn have(&self) -> SnapshotPrefix {
        self.have
    }

    pub(super) fn deadline(&self) -> Time {
        let again = self.asked.values().map(|asked| asked.again).min();
        let ends = (!self.is_storing()).then(|| self.patience_ends().min(self.standstill_ends()));
        again.into_iter().chain(ends).min().unwrap_or(Time(u64::MAX))
    }

    /// Requests as many pieces as the limits allow.
    pub(super) fn ask(&mut self, now: Time, steps: &mut Vec<FetchStep>) {
        let window = if self.open {
            (BYTES_INFLIGHT_MAX / self.piece_bytes.max(1)).clamp(1, PIECES_INFLIGHT_MAX as usize)
                as u64
        } else {
            1
        };
        for piece in self.handed..self.have.pieces + window {
            if self.end.is_some_and(|end| piece > end) {
                return;
            }
            if !self.asked.contains_key(&piece) && !self.early.contains_key(&piece) {
                let again = now.after(self.wait(1));
                self.asked.insert(piece, Asked { first: now, again, times: 1 });
                steps.push(FetchStep::Pull { from: self.sources[self.current].node, piece });
            }
        }
    }

    pub(super) fn arrived(
        &mut self,
        now: Time,
        from: NodeId,
        arrived: Piece,
        steps: &mut Vec<FetchStep>,
    ) {
        let Some(source) = self.sources.iter().position(|source| source.node == from) else {
            return;
        };
        if source != self.current {
            // The piece comes from an earlier source. Change back to that source only if the
            // current source has not sent data yet.
            let is_requested = self.asked.contains_key(&arrived.after.pieces);
            if self.open || arrived.body.is_empty() || !is_requested {
                return;
            }
            self.current = source;
            self.sources[source].state = SourceState::Fresh;
        }
        let silence = now.since(std::mem::replace(&mut self.heard, now));
        if arrived.body.is_empty() {
            // An empty last piece means that the source cannot continue this node's partial
            // snapshot. Ignore this answer if the stored data has changed since the request.
            if arrived.last && arrived.after == self.have {
                self.leave(now, SourceState::Refused, steps);
            }
            return;
        }
        let piece = arrived.after.pieces;
        let Some(asked) = self.asked.remove(&piece) else { return };
        self.latency = (self.latency * 3 + now.since(asked.first)) / 4;
        self.pace = (self.pace * 3 + silence) / 4;
        self.piece_bytes = self.piece_bytes.max(arrived.body.len());
        if !self.open {
            self.open = true;
            // The next pieces are requested together, and each waits on the link for those before.
            if arrived.body.len() >= Inflight::LARGE_BYTES {
                self.latency = self.latency.max(3 * now.since(asked.first));
            }
            self.retry_until = None;
            if self.have.pieces > 0 {
                steps.push(FetchStep::Resumed);
            }
        }
        if arrived.last {
            self.end = Some(piece);
            self.asked.retain(|asked, _| *asked < piece);
        }
        self.early.insert(piece, arrived);
        while let Some(next) = self.early.remove(&self.handed) {
            self.handed += 1;
            self.bytes += next.body.len() as u64;
            steps.push(FetchStep::Store(next));
        }
        self.ask(now, steps);
    }

    /// Handles a large piece that an earlier fetch has requested. That fetch has given up too soon
    /// on a slow link, and the pieces of this one wait behind its pieces.
    pub(super) fn earlier_piece_arrived(&mut self, now: Time, configured_timeout: Duration) {
        if !self.open {
            self.timeout = configured_timeout * BACKOFF_MAX;
            (self.progressed, self.heard) = (now, now);
        }
    }

    pub(super) fn stored(&mut self, now: Time, have: SnapshotPrefix, steps: &mut Vec<FetchStep>) {
        self.have = have;
        self.handed = self.handed.max(have.pieces);
        (self.progressed, self.heard) = (now, now);
        self.ask(now, steps);
    }

    /// Handles the report that storage has dropped `piece`. Storage drops a piece that does not
    /// directly follow the stored pieces. After a timeout, the fetch requests all remaining pieces
    /// again.
    pub(super) fn mismatched(&mut self, now: Time, piece: u64) {
        if piece >= self.handed {
            return;
        }
        self.handed = self.have.pieces;
        self.end = None;
        self.early.clear();
        self.asked.clear();
        self.asked
            .insert(self.handed, Asked { first: now, again: now.after(self.timeout), times: 0 });
    }

    pub(super) fn tick(&mut self, now: Time, steps: &mut Vec<FetchStep>) {
        if !self.is_storing() {
            if now >= self.standstill_ends() {
                return steps.push(FetchStep::GiveUp);
            }
            if now >= self.patience_ends() {
                return self.leave(now, SourceState::Silent, steps);
            }
        }
        let from = self.sources[self.current].node;
        let due: Vec<u64> =
            self.asked.iter().filter(|(_, a)| a.again <= now).map(|(piece, _)| *piece).collect();
        for piece in due {
            let times = self.asked.get(&piece).map_or(0, |asked| asked.times) + 1;
            let again = now.after(self.wait(times));
            self.asked.entry(piece).and_modify(|asked| (asked.again, asked.times) = (again, times));
            steps.push(FetchStep::Pull { from, piece });
        }
    }

    /// Adds sources for a snapshot that contains the slot `at_least`.
    pub(super) fn offered(&mut self, at_least: Slot, sources: &[NodeId]) {
        self.at_least = self.at_least.max(at_least);
        self.prefer(sources);
    }

    /// Resumes a fetch that had ended. Call this when the consensus core requests a snapshot again.
    /// The fetch tries the given sources first, and then its earlier sources.
    pub(super) fn resume(
        &mut self,
        now: Time,
        at_least: Slot,
        sources: &[NodeId],
        steps: &mut Vec<FetchStep>,
    ) {
        self.offered(at_least, sources);
        for source in &mut self.sources {
            source.state = SourceState::Fresh;
        }
        (self.progressed, self.retry_until) = (now, None);
        self.turn_to(0, now, steps);
    }

    /// Puts `nodes` at the front of the source list. The current source stays the same. The
    /// consensus core has just named these nodes, so they are probably alive and have the required
    /// snapshot.
    fn prefer(&mut self, nodes: &[NodeId]) {
        let current = self.sources.get(self.current).map(|source| source.node);
        let mut known = std::mem::take(&mut self.sources);
        known.retain(|source| !nodes.contains(&source.node));
        for &node in nodes {
            if !self.sources.iter().any(|source| source.node == node) {
                self.sources.push(Source { node, state: SourceState::Fresh });
            }
        }
        self.sources.append(&mut known);
        while self.sources.len() > SOURCES_MAX
            && let Some(last) = self.sources.iter().rposition(|source| Some(source.node) != current)
        {
            self.sources.remove(last);
        }
        self.current =
            self.sources.iter().position(|source| Some(source.node) == current).unwrap_or(0);
    }

    /// The current source has failed. Changes to another source, or ends the fetch.
    fn leave(&mut self, now: Time, state: SourceState, steps: &mut Vec<FetchStep>) {
        self.sources[self.current].state = state;
        if let Some(next) = self.with(SourceState::Fresh) {
            return self.turn_to(next, now, steps);
        }
        if self.handed == 0 {
            return steps.push(FetchStep::GiveUp);
        }
        if self.with(SourceState::Refused).is_some() {
            let worth =
                Duration::from_millis(self.bytes.saturating_mul(1_000) / WORTH_A_SECOND_BYTES);
            let until = now.after(worth.min(self.timeout * STANDSTILL_MAX));
            let until = *self.retry_until.get_or_insert(until);
            if now >= until || self.with(SourceState::Silent).is_none() {
                let nodes = |silent| {
                    let of = |source: &&Source| (source.state == SourceState::Silent) == silent;
                    self.sources.iter().filter(of).map(|source| source.node).collect::<Vec<_>>()
                };
                let sources = [nodes(false), nodes(true)].concat();
                return steps.push(FetchStep::Anew { sources });
            }
        }
        for source in &mut self.sources {
            if source.state == SourceState::Silent {
                source.state = SourceState::Fresh;
            }
        }
        if let Some(next) = self.with(SourceState::Fresh) {
            self.turn_to(next, now, steps);
        }
    }

    fn with(&self, state: SourceState) -> Option<usize> {
        self.sources.iter().position(|source| source.state == state)
    }

    fn turn_to(&mut self, source: usize, now: Time, steps: &mut Vec<FetchStep>) {
        (self.current, self.open, self.heard) = (source, false, now);
        self.end = self.end.filter(|end| *end < self.handed);
        self.early.clear();
        self.asked.clear();
        self.ask(now, steps);
    }

    fn is_storing(&self) -> bool {
        self.handed > self.have.pieces
    }

    fn patience_ends(&self) -> Time {
        let timeouts = if self.sources.len() == 1 { SILENCE_MAX } else { PATIENCE };
        let ends = self.heard.after((self.timeout * timeouts).max(self.pace * 2));
        // End the wait no later than `retry_until`. But ignore this limit if it had already passed
        // at the time `heard`. The fetch updates `heard` when it first asks the current source,
        // when this source answers, and when a piece is stored.
        self.retry_until.filter(|until| *until > self.heard).map_or(ends, |until| ends.min(until))
    }

    fn standstill_ends(&self) -> Time {
        self.progressed.after(self.timeout * STANDSTILL_MAX)
    }

    /// How long to wait for a piece. `times` counts the requests for this piece so far.
    fn wait(&self, times: u32) -> Duration {
        let factor = 2_u32.saturating_pow(times - 1).min(BACKOFF_MAX);
        (self.timeout.max(self.latency * 2) * factor).min(self.timeout * (2 * BACKOFF_MAX))
    }
}
