//! Scrubs a log whose files have been reused, and cuts the power at each step.

use bytes::Bytes;
use conclave_consensus::{Entry, GroupId, LogOp, Slot};

use super::{
    fault_disk::{FaultDisk, OUTCOMES},
    workload::{open, put},
};
use crate::{Disk, LogError, LogStore, Wal, conformance::log_contents, destruction};

const SECRET: &[u8] = b"a tenant's value";

/// One group keeps all its entries. The other one cuts its log in bursts, and is then destroyed.
fn filled(disk: &FaultDisk, rounds: u64) -> Wal {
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

fn has_secret(disk: &dyn Disk) -> bool {
    disk.list().unwrap().iter().any(|name| {
        let file = disk.open(name).unwrap();
        let mut bytes = vec![0; file.size_bytes().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes.windows(SECRET.len()).any(|window| window == SECRET)
    })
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
            let disk = FaultDisk::default();
            let log = filled(&disk, rounds);
            let contents = log_contents(&log);
            disk.cut_at(disk.operations() + step);
            if scrub(&log).is_ok() {
                assert!(!has_secret(&disk.after_process_death()));
                break;
            }
            for outcome in OUTCOMES {
                let disk = disk.after_power_cut(outcome);
                scrub(&open(&disk).unwrap()).unwrap();
                assert!(!has_secret(&disk), "{step} {outcome:?}");
                assert_eq!(log_contents(&open(&disk).unwrap()), contents, "{step} {outcome:?}");
            }
        }
    }
}
