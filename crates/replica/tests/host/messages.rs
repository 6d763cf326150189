//! Counts the messages of an update by kind. An update is a linearizable read and then a write, on
//! a random node. `--nocapture` shows the counts.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::{GroupId, Message, NodeId, Random, ReadId};
use conclave_replica::HostInput;
use conclave_transport::Packet;

use crate::cluster::{Cluster, ENGINES};

const GROUPS: u64 = 20;
const UPDATES: u32 = 1_000;

fn kind(packet: &Packet, describe: fn(&Message) -> String) -> String {
    match packet {
        Packet::Consensus { message, .. } => {
            let line = describe(message);
            let name = line.split(' ').nth(1).unwrap_or_default();
            format!("{name}{}", if line.ends_with("[]") { " without entries" } else { "" })
        }
        Packet::Forward { .. } => "forward".into(),
        _ => "between nodes".into(),
    }
}

#[test]
fn an_update_needs_about_nine_messages() {
    let describers = [conclave_raft::describe, conclave_paxos::describe];
    let mut totals = Vec::new();
    for ((name, engine), describe) in ENGINES.into_iter().zip(describers) {
        for each_second in [5, 1] {
            let mut cluster = Cluster::with(engine, 3, GROUPS, true);
            cluster.nodes.values_mut().for_each(|node| node.sync = Duration::from_millis(1));
            cluster.run(Duration::from_secs(5));
            cluster.packets = Some(Vec::new());
            let mut random = Random::new(1);
            let mean_gap = Duration::from_secs(1) / (each_second * GROUPS as u32);
            let read_time = Duration::from_millis(1);
            for update in 0..UPDATES {
                let node = NodeId(1 + random.number() % 3);
                let group = GroupId(1 + random.number() % GROUPS);
                cluster.step(node, HostInput::ReadBarrier { group, id: ReadId(update.into()) });
                cluster.run(read_time);
                cluster.propose(node, group);
                cluster.run(random.between(Duration::ZERO, 2 * (mean_gap - read_time)));
            }
            let mut counts = BTreeMap::<String, f64>::new();
            for packet in cluster.packets.take().unwrap() {
                *counts.entry(kind(&packet, describe)).or_default() += 1.0 / f64::from(UPDATES);
            }
            println!("{name}, {each_second} a second: {counts:.2?}");
            // The messages between nodes do not grow with the number of groups.
            counts.remove("between nodes");
            totals.push(counts.values().sum::<f64>());
        }
    }
    assert!(totals.iter().all(|total| (8.0..9.0).contains(total)), "{totals:.1?}");
}
