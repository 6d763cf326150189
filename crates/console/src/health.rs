//! Asks every member for its state.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use conclave_api::{conclave::v1 as pb, etcdserverpb::Member};
use conclave_backend::Room;
use conclave_config::CONCLAVE_VERSION;
use conclave_metrics::StoresMetrics;
use conclave_services::DISK_FULL;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use super::{Console, count, millis, now_ms, peer_requests::Topic};

/// Time for which a member caches its own state. With the cache, the member does not have to
/// collect its state again for each open console page.
const CACHED_FOR: Duration = Duration::from_millis(500);

/// The last state of this member, and the time at which the member collected it.
pub(super) type Cached = (Instant, pb::MemberState);

impl Console {
    /// The state of the members, without their problems. Also returns the members that have given
    /// no state, although they are connected to this one.
    pub(super) async fn members(&self) -> (pb::NowResponse, Vec<u64>) {
        let backend = &self.default.backend;
        let (identity, listed) = (backend.identity(), backend.members());
        let states = join_all(listed.iter().map(|member| self.state_of(member))).await;
        let alarms = self.default.alarms();
        let mut unreported = Vec::new();
        let describe = |(member, state): (Member, Result<pb::MemberState, String>)| {
            let own = alarms.iter().filter(|alarm| alarm.member_id == member.id);
            let (state, error) = match state {
                Ok(state) => (Some(state), String::new()),
                Err(_) if !member.name.is_empty() && self.is_connected(member.id) => {
                    unreported.push(member.id);
                    (None, "is connected, but does not report its state".to_owned())
                }
                Err(error) => (None, error),
            };
            pb::MemberNow {
                id: member.id,
                alarms: own.map(|alarm| alarm.alarm().as_str_name().to_owned()).collect(),
                name: member.name,
                peer_urls: member.peer_ur_ls,
                client_urls: member.client_ur_ls,
                is_learner: member.is_learner,
                error,
                state,
            }
        };
        let mut members: Vec<_> = listed.into_iter().zip(states).map(describe).collect();
        let states = || members.iter().filter_map(|member| member.state.as_ref());
        let committed = states().map(|state| state.committed_index).max().unwrap_or_default();
        for state in members.iter_mut().filter_map(|member| member.state.as_mut()) {
            state.lag = committed.saturating_sub(state.applied_index);
        }
        let now = pb::NowResponse {
            members,
            member_id: identity.member_id,
            cluster_id: identity.cluster_id,
            time_ms: now_ms(),
            ..pb::NowResponse::default()
        };
        (now, unreported)
    }

    /// Asks a member for its state. Returns the reason if the member does not answer.
    async fn state_of(&self, member: &Member) -> Result<pb::MemberState, String> {
        if member.name.is_empty() {
            return Err("has not started yet".to_owned());
        }
        let asked = Instant::now();
        let here = |_| self.own_state();
        let topic = (Topic::State, 0);
        let state: Result<pb::MemberState, Status> =
            self.ask(member.id, topic, pb::NowRequest {}, here).await;
        let mut state = state
            .map_err(|status| status.message().trim_start_matches("etcdserver: ").to_owned())?;
        // In the answer, `clock_ahead_ms` holds the absolute time of the other member's clock. That
        // member read its clock about half a round trip ago. Subtract this member's time at that
        // moment, to get the difference between the clocks.
        let here = i64::try_from(now_ms().saturating_sub(millis(asked.elapsed() / 2)));
        state.clock_ahead_ms -= here.unwrap_or_default();
        // A slow answer is no evidence of a wrong clock.
        if state.clock_ahead_ms.unsigned_abs() <= millis(asked.elapsed()) {
            state.clock_ahead_ms = 0;
        }
        Ok(state)
    }

    fn is_connected(&self, member: u64) -> bool {
        let peers = self.default.backend.metrics().peers;
        peers.iter().any(|peer| peer.id == member && peer.connected)
    }

    /// Returns the state of this member. In the result, `clock_ahead_ms` holds the absolute time of
    /// this member's clock. The requesting member subtracts its own time to get the difference
    /// between the clocks.
    pub(super) async fn own_state(&self) -> pb::MemberState {
        let cached = self.state.lock().clone().filter(|(at, _)| at.elapsed() < CACHED_FOR);
        let state = match cached {
            Some((_, state)) => state,
            None => {
                let state = self.collect_state().await;
                *self.state.lock() = Some((Instant::now(), state.clone()));
                state
            }
        };
        let clock_ahead_ms = i64::try_from(now_ms()).unwrap_or(i64::MAX);
        pb::MemberState { clock_ahead_ms, ..state }
    }

    async fn collect_state(&self) -> pb::MemberState {
        let (context, backend) = (&self.default, &self.default.backend);
        let (raft, stats) = (backend.raft(), backend.reader().stats());
        // The page draws this size against the quota.
        let size_bytes = backend.reader().usage().size_bytes;
        let stores = self.stores_metrics().await;
        let parts = self.transactions.led_parts();
        let [sync_p50_us, sync_p99_us] = self.series.syncs_us();
        let others = self.peers.in_use();
        let watches: usize =
            others.iter().chain([context]).map(|of| of.watches.stats().watches).sum();
        let is_full = backend.room() != Room::Enough;
        pb::MemberState {
            version: CONCLAVE_VERSION.to_owned(),
            started_ms: self.started_ms,
            clock_ahead_ms: 0,
            leader_id: raft.leader.unwrap_or_default(),
            term: raft.term,
            committed_index: raft.committed_index,
            applied_index: raft.applied_index,
            lag: 0,
            size_bytes,
            in_use_bytes: size_bytes,
            quota_bytes: u64::try_from(context.quota_shown_bytes()).ok().filter(|max| *max > 0),
            keys: stats.keys,
            revision: u64::try_from(stats.revision).unwrap_or_default(),
            sync_p50_us,
            sync_p99_us,
            connections: count(self.load.connections.load(Relaxed)),
            watches: count(watches),
            certificate_expires_ms: self.certificates.expires_ms(),
            backups: self.backups(&stores),
            errors: is_full.then(|| DISK_FULL.to_owned()).into_iter().collect(),
            stores: Some(pb::StoresNow {
                count: count(stores.stores),
                led: count(stores.led),
                without_leader: count(stores.leaderless),
                incomplete: count(stores.incomplete),
                with_alarm: count(stores.alarmed),
                almost_full: count(stores.almost_full),
            }),
            prepared_parts: count(parts.len()),
            oldest_prepared_ms: parts.iter().map(|part| part.prepared_ms).max().unwrap_or_default(),
        }
    }

    /// A summary of the back-ups of all stores on this member.
    fn backups(&self, stores: &StoresMetrics) -> Option<pb::Backups> {
        let interval = self.backup_interval?;
        let of_default = self.default.backend.metrics().backups;
        let oldest_seconds = stores.facts.iter().filter_map(|facts| facts.backup_age_seconds).max();
        let since = of_default?.saved_at.min(stores.unsaved_since.unwrap_or(u64::MAX));
        let waited_ms = now_ms().saturating_sub(since * 1_000).min(millis(self.started.elapsed()));
        Some(pb::Backups {
            saved_ms: oldest_seconds.map_or(0, |age| now_ms().saturating_sub(age * 1_000)),
            failed: of_default.iter().chain(&stores.backups).map(|backups| backups.failed).sum(),
            overdue: waited_ms > 2 * millis(interval),
        })
    }
}
