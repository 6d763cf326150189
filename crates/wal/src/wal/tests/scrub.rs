//! Scrubs a log whose files have been reused, and cuts the power at each step.

use bytes::Bytes;
use conclave_consensus::{Entry, GroupId, LogOp, Slot};

use super::workload::{FATES, open, put};
use crate::{LogError, LogStore, Wal, conformance::log_contents, destruction, sim_disk::SimDisk};

const SECRET: &[u8] = b"a tenant's value";

/// One group keeps all its entries. The other one cuts its log in bursts, and is then destroyed.
fn filled(disk: &SimDisk, rounds: u64) -> Wal {
    let log = open(disk).unwrap();
    for round in 1..=rounds {
        let LogOp::Put(entries) = put(round, 1, 0) else { unreachable!() };
        let entry = Entry { payload: Bytes::from(SECRET.repeat(20)), ..entries[0] };
        let secret = vec![LogOp::Put(vec![entry].into()), LogOp::CutBelow(Slot(round / 15 * 15))];
        let kept = Vec::from_iter((round > 30).then(|| put(round - 30, 1, 100)));
        log.append(&[(GroupId(1), kept), (GroupId(2), secret)]).unwrap();
        log.sync().unwrap();
    }
    log.append(&[(GroupId(2), destruction())]).unwrap();
    log.sync().unwrap();
    assert!(log.stats().segments_recycled > 0 && has_secret(disk));
    log
}

fn has_secret(disk: &SimDisk) -> bool {
    disk.files().values().any(|bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET))
}

fn scrub(log: &Wal) -> Result<(), LogError> {
    log.begin_scrub();
    for _ in 0..100 {
        if log.continue_scrub(300) {
            return Ok(());
        }
        log.try_append(&[])?;
    }
    panic!("the scrub does not end");
}

#[test]
fn a_scrub_removes_dead_entries_and_keeps_live_ones_despite_power_cuts() {
    for rounds in [31, 48] {
        for step in 0.. {
            let disk = SimDisk::default();
            let log = filled(&disk, rounds);
            let contents = log_contents(&log);
            disk.cut_in(step + 1);
            if scrub(&log).is_ok() {
                assert!(!has_secret(&disk));
                break;
            }
            for fate in FATES {
                let disk = disk.after_power_cut(fate);
                scrub(&open(&disk).unwrap()).unwrap();
                assert!(!has_secret(&disk), "{step} {fate:?}");
                assert_eq!(log_contents(&open(&disk).unwrap()), contents, "{step} {fate:?}");
            }
        }
    }
}
