//! Runs the task that passes inputs to the host and distributes the host's effects. This task never
//! waits for a disk, so it can run on the transport's runtime without blocking this runtime. As a
//! result, the same thread can both receive a peer's message and send the host's answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_consensus::{GroupId, NodeId};
use conclave_transport::Packet;

use super::{
    Fatal, GroupEnd, Role,
    apply::{self, ApplyJob},
    catchup::CatchupJob,
    clock,
    ending::Ending,
    group::Group,
    log::{Departure, LogJob},
    mailbox::Alarm,
    proposals::Proposals,
    shared::{Added, Shared, ShellInput},
};
use crate::{ApplyWork, Host, HostEffect, HostInput, ProposeError, groups::Groups, host::PANICKED};

/// Interval at which the task restarts read barriers that have failed.
const READS_EVERY: Duration = Duration::from_millis(50);

pub(super) async fn run(shared: Arc<Shared>, host: Host, groups: Vec<Arc<Group>>) {
    let groups = groups.into_iter().map(|group| (group.id, group)).collect();
    step_on(&shared, host, groups).await;
    // The mailbox is closed now. Drop its last inputs, so that their callers stop waiting for an
    // answer.
    shared.inbox.clear();
}

async fn step_on(shared: &Arc<Shared>, mut host: Host, mut groups: Groups<Arc<Group>>) {
    let mut inputs = Vec::new();
    let mut ends = Vec::new();
    // Groups to check for waiting reads. A group is added when a read barrier is requested for it.
    let mut reading: BTreeSet<GroupId> = BTreeSet::new();
    let mut reads_ticked = clock::now();
    let mut proposals = Proposals::default();
    let mut effects = Vec::new();
    let mut out = Outgoing::default();
    let mut yielding = Vec::new();
    let mut recording = Vec::new();
    let mut alarm = Alarm::new();
    host.drain(&mut effects);
    loop {
        if !dispatch(shared, &groups, &mut effects, &mut out) {
            return;
        }
        recording.clear();
        // `dispatch` has given the other threads all jobs for these groups, so the groups can end
        // now.
        if !ends.is_empty() {
            for ending in ends.drain(..) {
                end(shared, &mut host, &mut groups, ending);
            }
            // Ending a group produces messages that inform its other members. Collect these
            // messages, so that `dispatch` sends them.
            host.drain(&mut effects);
            continue;
        }
        let mut wait = host.next_deadline().map(|at| at.since(clock::now()));
        reading.retain(|group| groups.get(*group).is_some_and(|known| known.gate.is_waiting()));
        if !reading.is_empty() {
            wait = Some(wait.map_or(READS_EVERY, |wait| wait.min(READS_EVERY)));
        }
        if !shared.inbox.take(&mut alarm, wait, &mut inputs).await {
            return;
        }
        // Read the clock only after the inputs have arrived. A time that was read earlier could
        // make an expired lease or timeout look valid.
        let now = clock::now();
        // Without a leader, a barrier fails at once. If its request caused the retry of another
        // barrier, the two would keep this thread busy until the end of the election.
        let is_barrier =
            |input: &_| matches!(input, ShellInput::Host(HostInput::ReadBarrier { .. }));
        let ticks_reads = inputs.is_empty()
            || !inputs.iter().all(is_barrier)
            || now.since(reads_ticked) >= READS_EVERY;
        for input in inputs.drain(..) {
            match input {
                ShellInput::Host(HostInput::Propose { group, batch }) => {
                    if let Some(full) = proposals.add(group, batch) {
                        host.step(now, full);
                    }
                }
                ShellInput::Host(input) => {
                    if let HostInput::ReadBarrier { group, .. } = &input {
                        reading.insert(*group);
                    } else if matches!(input, HostInput::Packets { .. }) {
                        shared.packets.fetch_sub(1, Ordering::Relaxed);
                    }
                    host.step(now, input);
                }
                ShellInput::Room(room) => host.set_room(room),
                ShellInput::Suspect(node) => host.suspect(now, node),
                ShellInput::RecordChosen(done) => {
                    host.record_chosen();
                    recording.push(done);
                }
                ShellInput::AddLearner { group, id, learner } => {
                    host.add_learner(now, group, id, learner);
                }
                ShellInput::CutLog { group, below } => host.cut_log(group, below),
                ShellInput::CutIdleLog { group, below } => host.cut_idle_log(group, below),
                ShellInput::Durable { mut then } => {
                    for (to, packet) in then.drain(..) {
                        out.packets.entry(to).or_default().push(packet);
                    }
                }
                // Sending fails if the caller has given up.
                ShellInput::Status { group, answer } => drop(answer.send(host.status(group))),
                ShellInput::Add(added) => {
                    let Added { group, core, generation, needs_first_state, applier, answer } =
                        *added;
                    // Proposals for an earlier replica of the group must not reach the new one. The
                    // host does not have the group yet, so it refuses them.
                    if let Some(stale) = proposals.remove(group.id) {
                        host.step(now, stale);
                    }
                    host.add_isolated_group(group.id, core, generation);
                    if needs_first_state {
                        host.begin_with_snapshot(group.id);
                    }
                    host.deliver_early(now, group.id);
                    host.share_memory(group.id, shared.entries_share(&group));
                    apply::add(shared, Arc::clone(&group), applier);
                    shared.vitals.note_activity(&group);
                    groups.insert(group.id, group);
                    let _ = answer.send(());
                }
                // This node's replica was removed from one of the shell's initial groups, so the
                // shell stops. The core's last messages are already sent, because the core returned
                // them together with the entries that removed the replica.
                ShellInput::End { group, why: GroupEnd::Removed } if !group.is_isolated => {
                    shared.waiters.fail_all(ProposeError::Unknown);
                    shared.halt(Fatal::Removed { group: group.id });
                    return;
                }
                ShellInput::End { group, why } => ends.push(Ending { group, why }),
            }
        }
        while let Some(joined) = proposals.next() {
            host.step(now, joined);
        }
        if host.next_deadline().is_some_and(|at| at <= now) {
            host.step(now, HostInput::Tick);
        }
        if ticks_reads {
            reads_ticked = now;
            reading.iter().filter_map(|id| groups.get(*id)).for_each(|group| group.gate.tick(now));
        }
        host.drain(&mut effects);
        shared.applies_awaited.store(host.awaits_applied(), Ordering::Relaxed);
        *shared.counters.lock() = host.counters();
        publish_disks(shared, &host, &mut yielding);
    }
}

/// Publishes what the host knows about disks. `yielding` is the last published list.
fn publish_disks(shared: &Shared, host: &Host, yielding: &mut Vec<NodeId>) {
    if yielding.as_slice() != host.yielding_nodes() {
        *yielding = host.yielding_nodes().to_vec();
        shared.yielding.lock().clone_from(yielding);
    }
    let is_slow = host.has_slow_disk();
    if shared.has_slow_disk.load(Ordering::Relaxed) != is_slow {
        shared.has_slow_disk.store(is_slow, Ordering::Relaxed);
        if is_slow {
            tracing::warn!(
                "the disk is much slower than the disks of the other members: this member lets \
                 them lead; check the disk of the log"
            );
        } else {
            tracing::info!("the disk keeps up again: this member can lead");
        }
    }
}

/// Removes a group from the host, and fails its open requests. Has no effect if the group has
/// already ended.
fn end(shared: &Shared, host: &mut Host, groups: &mut Groups<Arc<Group>>, ending: Ending) {
    let Ending { group, why } = &ending;
    let id = group.id;
    if groups.get(id).is_none_or(|running| !Arc::ptr_eq(running, group)) {
        return;
    }
    match why {
        GroupEnd::Stopped | GroupEnd::Removed => tracing::info!(group = %id, %why, "group ended"),
        _ => tracing::error!(group = %id, %why, "group ended"),
    }
    groups.remove(id);
    host.remove_group(id);
    group.close();
    shared.waiters.fail_group(id, ProposeError::Stopped);
    shared.logs.push(LogJob::Depart(Departure::End(ending)));
}

/// The packets and jobs that one call of `Host::drain` has returned. The task collects them for all
/// groups before it passes them on, so that it locks each queue only once.
#[derive(Default)]
struct Outgoing {
    packets: BTreeMap<NodeId, Vec<Packet>>,
    logs: Vec<LogJob>,
    applies: Vec<(GroupId, ApplyJob)>,
}

/// Carries out the effects. Returns `false` if the host must stop. In that case, none of the
/// packets is sent, because the results of a broken core are unreliable.
fn dispatch(
    shared: &Shared,
    groups: &Groups<Arc<Group>>,
    effects: &mut Vec<HostEffect>,
    out: &mut Outgoing,
) -> bool {
    let mut failed = Vec::new();
    for effect in effects.drain(..) {
        match effect {
            HostEffect::Send { to, packet } => out.packets.entry(to).or_default().push(packet),
            HostEffect::Log { group, ops, mark, then } => {
                out.logs.push(LogJob::Append { group, ops, mark, then });
            }
            HostEffect::Install { group, mark, meta } => {
                out.logs.push(LogJob::Install { group, mark, meta })
            }
            HostEffect::Apply { group, entries } => {
                if let (Some(known), Some(last)) = (groups.get(group), entries.last()) {
                    known.commits(last.slot);
                    shared.vitals.note_activity(known);
                    known.unapplied.add(entries.clone());
                }
                if let Some(observer) = &shared.observer {
                    observer.chosen(group, &entries);
                }
                out.applies.push((group, ApplyJob::Work(ApplyWork::Entries(entries))));
            }
            HostEffect::ReadLog { group, id, range, bytes_max } => {
                shared.catchups.push(CatchupJob::ReadLog { group, id, range, bytes_max });
            }
            HostEffect::StorePiece { group, piece } => {
                out.applies.push((group, ApplyJob::StorePiece(piece)));
            }
            HostEffect::ForgetFetch { group, fetch } => {
                out.applies.push((group, ApplyJob::ForgetFetch(fetch)));
            }
            HostEffect::ServePiece { to, group, request } => {
                // If the queue is full, the request is dropped. The other node then repeats its
                // request.
                let _ = shared.catchups.offer(CatchupJob::Serve { to, group, request });
            }
            HostEffect::Failed { id, why } => {
                if shared.waiters.is_ours(id) {
                    failed.push(id);
                }
                shared.waiters.fail(id, why);
            }
            HostEffect::ChangeRefused { id, why } => shared.waiters.refuse(id, why),
            HostEffect::ReadReady { group, id, at } => {
                if let Some(known) = groups.get(group) {
                    known.gate.confirmed(id, at);
                    known.unapplied.confirmed(id, at);
                }
            }
            HostEffect::ReadFailed { group, id, why } => {
                if let Some(known) = groups.get(group) {
                    known.gate.failed(id, why);
                }
            }
            HostEffect::Role { group, ballot, leader, serving } => {
                if let Some(known) = groups.get(group) {
                    known.publish_role(Role { ballot, leader, serving });
                    shared.vitals.note_activity(known);
                }
            }
            HostEffect::Membership { group, config, committed } => {
                if let Some(greetings) = shared.greetings.get() {
                    greetings.add_members(&config);
                }
                if let Some(known) = groups.get(group) {
                    if committed && known.is_removed_by(&config) {
                        out.applies.push((group, ApplyJob::Released));
                    }
                    *known.newest_membership.lock() = config;
                }
            }
            HostEffect::Halt { group, why } => match groups.get(group) {
                Some(known) if known.is_isolated => {
                    let is_panic = why == PANICKED;
                    let why =
                        if is_panic { GroupEnd::Panicked("core") } else { GroupEnd::Broken(why) };
                    shared.end(known, why);
                }
                _ => {
                    shared.halt(Fatal::Broken { group, why });
                    return false;
                }
            },
        }
    }
    if !failed.is_empty() {
        // A failure does not name its group, and its caller may have left.
        groups.iter().for_each(|(_, known)| known.backlog.failed(&failed));
    }
    shared.logs.push_all(&mut out.logs);
    shared.applies.push_all(out.applies.drain(..));
    for (to, packets) in &mut out.packets {
        if !packets.is_empty() {
            shared.send(*to, packets);
            packets.clear();
        }
    }
    true
}
