//! Schedules in which a cut by time alone would tear a transaction across stores.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;

/// The stores 16, 17 and 18. The last two can be anchors.
fn stores() -> (Arc<MemoryBucket>, [Store; 3]) {
    let bucket = Arc::default();
    let mut stores = [16, 17, 18].map(|id| Store::new(&bucket, id));
    for anchor in &mut stores[1..] {
        anchor.open_epoch(1);
    }
    (bucket, stores)
}

fn together(bucket: &Arc<MemoryBucket>, ids: &[u64], time: u64) -> Vec<String> {
    restore(bucket, ids, At::Time(second(time))).into_iter().map(|it| it.unwrap().0).collect()
}

#[test]
fn a_prepared_part_follows_its_anchor_even_if_the_anchor_is_only_read() {
    let ((bucket, [mut a, mut b, _]), t) = (stores(), txn(17, 1));
    a.prepare(10, t, "t").complete(50);
    b.decide(20, t, "t", &[16]).complete(50);
    assert_eq!(together(&bucket, &[16, 17], 15), ["", ""]);
    assert_eq!(together(&bucket, &[16, 17], 25), ["t", "t"]);
    assert_eq!([15, 25].map(|time| a.at(time).unwrap()), ["@15", "t@25"]);
    assert_eq!(a.restore(At::Latest).unwrap().1.in_doubt, 0);
    now(open(&bucket).erase(GroupId(17))).unwrap();
    let (keys, cut) = a.restore(At::Latest).unwrap();
    assert_eq!((keys.as_str(), cut.in_doubt), ("", 1));
}

#[test]
fn a_decision_depends_on_the_prepares_of_restored_stores_only() {
    let ((bucket, [mut a, mut b, _]), t) = (stores(), txn(17, 1));
    a.prepare(30, t, "t").finish(31, t).complete(50);
    b.put(5, "b").decide(10, t, "t", &[16]).complete(50);
    assert_eq!(together(&bucket, &[16, 17], 20), ["", "b"]);
    assert_eq!(together(&bucket, &[17], 20), ["b t"]);
}

#[test]
fn a_finish_depends_on_the_slot_at_which_the_decision_took_effect() {
    let ((bucket, [mut a, mut b, _]), t, blocker) = (stores(), txn(17, 1), txn(18, 1));
    a.prepare(10, t, "t").finish(15, t).complete(50);
    b.prepare(9, blocker, "t").decide(11, t, "t", &[16]);
    b.apply(30, across::finish(blocker, &Outcome::Abort)).complete(50);
    assert_eq!(together(&bucket, &[16, 17], 20), ["", ""]);
    assert_eq!(together(&bucket, &[16, 17], 30), ["t", "t"]);
}

#[test]
fn a_forgotten_commit_still_reaches_the_unfinished_part() {
    let ((bucket, [mut a, mut b, _]), t) = (stores(), txn(17, 1));
    a.prepare(10, t, "t").upload();
    b.decide(11, t, "t", &[16]).forget(13, t, 2).complete(14).base(14);
    assert_eq!(together(&bucket, &[16, 17], 14), ["t", "t"]);
}

#[test]
fn waiting_commands_and_decisions_are_discarded_before_parts_end() {
    let ((bucket, [mut a, mut b, mut c]), t, u) = (stores(), txn(17, 1), txn(18, 1));
    a.prepare(10, t, "t").complete(50);
    b.prepare(9, u, "u").decide(11, t, "t u", &[16]);
    b.apply(12, command::txn(Revision::Next, &part("u w"))).complete(50);
    c.decide(13, u, "u", &[17]).complete(50);
    assert_eq!(together(&bucket, &[16, 17, 18], 20), ["", "u", "u"]);
}

#[test]
fn parts_bind_each_other_without_their_anchor() {
    let ((bucket, [mut a, mut b, mut c]), t) = (stores(), txn(18, 1));
    a.prepare(10, t, "t").finish(12, t).complete(50);
    b.complete(5).prepare(10, t, "t");
    assert_eq!(together(&bucket, &[16, 17], 20), ["", ""]);
    c.decide(11, t, "t", &[16, 17]).complete(50);
    assert_eq!(together(&bucket, &[16, 17], 20), ["", ""]);
    b.upload();
    now(open(&bucket).erase(GroupId(18))).unwrap();
    assert_eq!(together(&bucket, &[16, 17], 20), ["t", "t"]);
}

#[test]
fn falling_back_spreads_and_ends_at_the_tolerance() {
    let ((bucket, [mut a, mut b, mut c]), t, u) = (stores(), txn(17, 1), txn(18, 1));
    a.complete(5).prepare(10, t, "t");
    b.decide(11, t, "t", &[16]).prepare(12, u, "u").complete(50);
    c.decide(13, u, "u", &[17]).complete(50);
    let (keys, cut) = restore(&bucket, &[16, 17, 18], At::Latest).remove(2).unwrap();
    assert_eq!((&*keys, cut.held_back_by, cut.reached), ("", Some(GroupId(16)), Time(12_900)));
    b.complete(400);
    let result = restore(&bucket, &[16, 17], At::Latest).remove(1);
    assert!(
        matches!(result, Err(Error::Lagging { name, reached: Time(5000), .. }) if name == "s16")
    );
}

#[test]
fn a_base_after_a_gap_cannot_hide_a_transaction() {
    let ((bucket, [mut a, mut b, _]), t) = (stores(), txn(17, 1));
    a.complete(5).prepare(10, t, "t").finish(12, t);
    b.decide(11, t, "t", &[16]).forget(13, t, 2).base(14);
    let result = restore(&bucket, &[16, 17], At::Latest).remove(1);
    assert!(matches!(result, Err(Error::Entangled { store: GroupId(16), .. })));
    a.complete(20);
    assert_eq!(together(&bucket, &[16, 17], 20), ["t", "t"]);
}

#[test]
fn a_part_does_not_abort_if_another_base_may_have_committed_it() {
    let ((bucket, [mut a, mut b, mut c]), t) = (stores(), txn(18, 1));
    a.prepare(10, t, "t").finish(12, t).base(13);
    b.prepare(10, t, "t").complete(50);
    assert!(matches!(restore(&bucket, &[16, 17], At::Latest)[0], Err(Error::Entangled { .. })));
    c.decide(11, t, "t", &[16, 17]).upload();
    assert_eq!(together(&bucket, &[16, 17], 20), ["t", "t"]);
}

/// Runs concurrent transactions, each with a key of its own and sometimes with a shared key. The
/// archives get gaps and lose their tails. Returns the stores of each transaction.
fn run_randomly(
    stores: &mut [Store; 3],
    random: &mut impl FnMut(u64) -> u64,
) -> Vec<&'static [u64]> {
    let ahead = [(); 3].map(|()| random(2));
    let lost_from = [(); 3].map(|()| 500 + random(300));
    let (mut all, mut running) = (Vec::<&[u64]>::new(), Vec::new());
    for tick in 0..240 {
        let time = |id: u64| 10 + tick / 4 * 12 + ahead[id as usize - 16];
        if running.len() < 3 {
            all.push(SETS[random(4) as usize]);
            running.push((all.len() as u64, 0));
        }
        let (floor, index) = (running[0].0, random(running.len() as u64) as usize);
        let (sequence, step) = running[index];
        let ids = all[sequence as usize - 1];
        let (&anchor, others) = ids.split_last().unwrap();
        let (t, id) = (txn(anchor, sequence), ids[step % ids.len()]);
        let previous =
            &stores[ids[step.saturating_sub(1) % ids.len()] as usize - 16].reader.ledger();
        if step == 0
            || step > ids.len()
            || previous.prepared().contains(&t)
            || (step == ids.len() && previous.has_decided(t))
        {
            let keys = format!("<{sequence}>{}", if random(2) == 0 { " shared" } else { "" });
            let store = &mut stores[id as usize - 16];
            running[index].1 += 1;
            match (step < ids.len(), id == anchor) {
                (true, false) => store.prepare(time(id), t, &keys),
                (true, true) => store.decide(time(id), t, &keys, others),
                (false, false) => store.finish(time(id), t),
                (false, true) => {
                    running.remove(index);
                    store.forget(time(id), t, floor + u64::from(index == 0))
                }
            };
        }
        let index = random(3) as usize;
        let time = time(index as u64 + 16);
        match random(60) {
            _ if time >= lost_from[index] => {}
            0 => _ = stores[index].base(time),
            1..4 => _ = stores[index].complete(time).base(time),
            4..20 => _ = stores[index].complete(time),
            _ => {}
        }
    }
    all
}

const SETS: [&[u64]; 4] = [&[16, 17], &[16, 18], &[17, 18], &[16, 17, 18]];

#[test]
#[ignore = "long: many seeds"]
fn random_schedules_never_show_half_a_transaction() {
    let (mut whole, mut settled, mut held_back) = (0, 0, 0);
    for seed in 0..20 {
        let mut numbers = (0u64..).map(|count| xxh3_64_with_seed(&count.to_le_bytes(), seed));
        let mut random = |below: u64| numbers.next().unwrap() % below;
        let (bucket, mut stores) = stores();
        let all = run_randomly(&mut stores, &mut random);
        for _ in 0..12 {
            let ids = SETS[random(4) as usize];
            let at =
                if random(6) == 0 { At::Latest } else { At::Time(second(10 + random(60) * 12)) };
            let restored: Vec<_> = restore(&bucket, ids, at).into_iter().flatten().collect();
            for (sequence, members) in (1..).zip(&all) {
                let parts = restored.iter().filter(|(_, cut)| members.contains(&cut.group.0));
                let shown: Vec<_> =
                    parts.map(|it| it.0.contains(&format!("<{sequence}>"))).collect();
                assert!(
                    shown.iter().all(|it| *it == shown[0]),
                    "seed {seed}, {ids:?} {at:?}, <{sequence}>: {restored:?}"
                );
            }
            whole += usize::from(restored.len() == ids.len());
            settled += restored.iter().filter(|(_, cut)| !cut.commits.is_empty()).count();
            held_back += restored.iter().filter(|(_, cut)| cut.held_back_by.is_some()).count();
        }
    }
    assert!(whole > 200 && settled > 20 && held_back > 20, "{whole} {settled} {held_back}");
}
