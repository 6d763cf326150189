//! Runs some seeds with an archive, and shows that the checks can fail.

use conclave_archive::At;

use super::{restores::open, *};
use crate::stores::run_archived;

fn short(seed: u64, teams: u32) -> Run {
    Run { teams, duration: 15 * SECOND, bad_disks: true, ..Run::of(seed) }
}

#[test]
#[ignore = "long: long simulations"]
fn restores_are_prefixes_and_keep_the_sum_despite_faults() {
    let (mut total, mut moves, mut purges) = (ArchiveCounters::default(), 0, 0);
    for run in [short(25, 1), short(26, 1), short(20, 0)] {
        let (outcome, counters) = run_archived(&run);
        assert_eq!(outcome.violation, None, "{run:?}");
        (moves, purges) = (moves + outcome.counters.moves, purges + outcome.counters.purges);
        total.add(&counters);
    }
    assert!(moves > 0 && purges > 0 && total.failures > 0 && total.sums > 0, "{total:?}");
}

#[test]
#[ignore = "long: long simulations"]
fn the_checks_notice_separate_restores_and_a_missing_end() {
    let run = Run { calm: true, duration: 10 * SECOND, ..short(4, 1) };
    let mut world = World::new(&run, Some(Archiving::new(&run))).unwrap();
    world.run_until(run.duration).unwrap();
    world.copy_bucket(run.duration);
    world.heal().unwrap();
    world.end_transactions().unwrap();
    let mut checks = world.context.run.archive.take().unwrap();
    let groups: Vec<_> = checks.twins.keys().copied().collect();
    block_on(async {
        let archive = open(&checks.copies[0].1).await.unwrap();
        checks.check_end(&archive, &world.context.checks.catalog).await.unwrap_err();
        for age in 0..100 {
            let at = At::Time(wall(run.duration - age * 50 * MS));
            let together = checks.restore(&archive, &groups, at).await.unwrap();
            assert_eq!((together.len(), together.values().sum()), (groups.len(), 0_i64));
            let mut gain = 0;
            for group in &groups {
                gain += checks.restore(&archive, &[*group], at).await.unwrap()[group];
            }
            if gain != 0 {
                return;
            }
        }
        panic!("no moment tears a transfer");
    });
}
