//! The table of cases. Each row names its flags and facts in words, and has the expected plan.

use conclave_admin::store::{observe::Condition, replace::id};
use conclave_api::conclave::v1 as pb;
use conclave_archive::{At, HistoryId, Time};
use conclave_catalog::CATALOG;
use conclave_consensus::GroupId;

use super::{Refusal::*, *};
use crate::moment::Moment;

const HISTORY: HistoryId = HistoryId(7);
const THEN: Time = Time(1_000);
const NOW: Time = Time(10_000_000);

fn has(case: &str, word: &str) -> bool {
    case.split([' ', ',']).any(|own| own == word)
}

fn options(case: &str) -> Options {
    Options {
        dry_run: false,
        force: has(case, "--force"),
        again: has(case, "--again"),
        members_clock: has(case, "--members-clock"),
        old_users: has(case, "--old-users"),
        other_cluster: has(case, "--other-cluster"),
        tear_transactions: has(case, "--tear"),
        replace_users: has(case, "--replace-users"),
        has_tolerance: has(case, "--tolerance"),
        has_history: has(case, "--history"),
    }
}

/// `latest`, unless the case has another `--at`.
fn moment(case: &str) -> Moment {
    let is_exact = has(case, "--at=time");
    let at = if is_exact || has(case, "--at=ago") { At::Time(THEN) } else { At::Latest };
    Moment { at, is_exact, ..Moment::latest() }
}

/// The name of the first store.
fn a() -> String {
    "a".to_owned()
}

#[test]
fn a_rewind_takes_the_store_that_has_the_name() {
    let mut listed = pb::ListTenantsResponse::default();
    for (id, name, state) in
        [(16, "a", "active"), (17, "a", "deleted"), (18, "b", "deleted"), (19, "c", "incomplete")]
    {
        let store = pb::Store { id, name: name.into(), state: state.into(), ..Default::default() };
        let mut tenant = pb::Tenant::default();
        tenant.store = Some(store);
        listed.tenants.push(tenant);
    }
    for (name, case, expected) in [
        ("a", "", Ok(16)),
        ("b", "", Ok(18)),
        ("c", "", Err(NoStore("c".to_owned()))),
        ("default", "--force", Err(RewindOfDefault)),
        ("a", "other-archive --force", Err(OtherArchive)),
        ("a", "other-archive --history", Ok(16)),
    ] {
        let found = rewind::holders(&[name], &listed, !has(case, "other-archive"), options(case));
        assert_eq!(found.map(|all| id(all[0])), expected, "{name} {case}");
    }
}

/// A comma separates the stores `a` and `b`.
fn plan_rewind(case: &str) -> Result<rewind::Plan, Refusal> {
    use rewind::{Descent, Earlier, Facts, Store};
    let store = |(words, name): (&str, &str)| {
        let mut condition = Condition::Serves(pb::FollowPosition::default());
        let mut descent = Descent::Proven;
        for word in words.split(' ') {
            match word {
                "silent" => condition = Condition::Silent,
                "deleted" => condition = Condition::Deleted,
                "namesake" => descent = Descent::Unproven,
                "unrelated" => descent = Descent::Absent,
                _ => {}
            }
        }
        let holds = !has(words, "written") && !has(words, "silent");
        let earlier = Earlier { reached: THEN, holds };
        let earlier = has(words, "rewound").then_some(earlier);
        Store { name: name.to_owned(), condition, descent, earlier }
    };
    let facts = Facts {
        stores: case.split(',').zip(["a", "b"]).map(store).collect(),
        ahead_ms: if has(case, "wrong-clock") { 5_000 } else { 0 },
        moves_stopped: has(case, "moves-stopped"),
    };
    rewind::plan(&facts, &moment(case), options(case))
}

#[test]
fn a_rewind_is_left_out_only_for_a_store_that_still_has_its_data() {
    let doubt = moment("--at=time").doubt(5_000).unwrap();
    // `Ok` says whether the stores are unchanged.
    for (case, expected) in [
        ("written", Ok(false)),
        ("deleted", Ok(false)),
        ("silent", Err(Silent(a()))),
        ("silent --force", Ok(false)),
        ("rewound --force", Ok(true)),
        ("rewound --at=ago", Ok(true)),
        ("rewound --again", Ok(false)),
        ("rewound --old-users", Ok(false)),
        ("rewound written", Ok(false)),
        ("rewound written --at=time", Ok(false)),
        ("rewound written --at=ago", Err(WrittenSince(a(), THEN))),
        ("rewound written --at=ago --again", Ok(false)),
        ("rewound silent", Err(Silent(a()))),
        ("rewound silent --force", Ok(false)),
        ("rewound written --at=ago, deleted", Ok(false)),
        ("rewound, written", Ok(false)),
        ("rewound, rewound", Ok(true)),
        ("namesake --force", Err(OtherCluster(a()))),
        ("namesake --other-cluster", Ok(false)),
        ("unrelated --other-cluster", Err(NotInHistory(a()))),
        ("wrong-clock", Ok(false)),
        ("wrong-clock --at=time --force", Err(ClocksDiffer { doubt })),
        ("wrong-clock --at=time --members-clock", Ok(false)),
    ] {
        assert_eq!(plan_rewind(case).map(|plan| plan.is_unchanged), expected, "{case}");
    }
}

#[test]
fn old_stores_serve_during_a_rewind() {
    use rewind::Step::*;
    for (case, expected) in [
        ("written, written", Ok(vec![Clean, Build, Switch])),
        ("written moves-stopped --force", Err(MovesStopped)),
        ("rewound moves-stopped", Ok(vec![Clean])),
    ] {
        assert_eq!(plan_rewind(case).map(|plan| plan.steps.to_vec()), expected, "{case}");
    }
}

#[test]
fn each_loss_needs_its_flag() {
    let names = |list: &str| Vec::from_iter(list.split_whitespace().map(str::to_owned));
    // `Ok` says whether the report has a note.
    for (case, partners, expected) in [
        ("no-upload", "", Err(NotUploaded { reached: THEN, cause: String::new() })),
        ("no-upload --at=time", "", Ok(false)),
        ("no-upload --tolerance", "", Ok(false)),
        ("no-upload --force", "", Ok(false)),
        ("", "b", Ok(false)),
        ("--force", "c b c", Err(Tears { others: names("c"), named: names("a b") })),
        ("", "c default", Err(TearsWithDefault(names("c default")))),
        ("--tear", "c default", Ok(true)),
    ] {
        let loss = rewind::Loss {
            reached: THEN,
            upload_failure: has(case, "no-upload").then(String::new),
            partners: names(partners),
        };
        let accepted = rewind::accept(loss, &names("a b"), &moment(case), options(case));
        assert_eq!(accepted.map(|note| note.is_some()), expected, "{case} with {partners}");
    }
}

fn new_cluster(case: &str) -> cluster::Facts<'static> {
    let mut position = pb::FollowPosition::default();
    position.revision = if has(case, "keys") { 100 } else { 1 };
    for word in case.split(' ') {
        match word {
            "users" => position.auth_enabled = true,
            "roles" => position.auth_revision = 2,
            "compacted" => position.compact_revision = 100,
            "restored" => position.restored_history = HISTORY.0,
            "of-other" => position.restored_history = HISTORY.0 + 1,
            _ => {}
        }
    }
    let own_store = has(case, "store").then_some("a");
    cluster::Facts { history: HISTORY, position, own_store, has_begun: has(case, "begun") }
}

#[test]
fn only_an_unused_store_default_is_filled() {
    use cluster::Fate::*;
    for (case, expected) in [
        ("", Ok(GetsKeysAndUsers)),
        ("users", Ok(GetsKeysAndUsers)),
        ("users was-open", Ok(GetsKeys)),
        ("keys", Err(Occupant::Clients)),
        ("keys compacted", Ok(Unchanged)),
        ("keys compacted store", Err(Occupant::Clients)),
        ("keys compacted store begun", Ok(Unchanged)),
        ("keys restored", Ok(Unchanged)),
        ("keys restored other-moment", Err(Occupant::OtherMoment)),
        ("keys restored damaged", Err(Occupant::Damage)),
        ("keys of-other", Err(Occupant::OtherHistory)),
    ] {
        let archived = cluster::Archived {
            bumped_revision: 100,
            flaw: has(case, "damaged").then_some(Occupant::Damage),
            is_same: !has(case, "other-moment"),
            requires_users: !has(case, "was-open"),
            admits_caller: true,
        };
        let expected = expected.map_err(|occupant| DefaultInUse(occupant, HISTORY));
        assert_eq!(cluster::fate(&archived, &new_cluster(case)), expected, "{case}");
    }
}

#[test]
fn users_that_would_lock_the_command_out_are_not_restored() {
    let archived = cluster::Archived {
        bumped_revision: 100,
        flaw: None,
        is_same: true,
        requires_users: true,
        admits_caller: false,
    };
    assert_eq!(cluster::fate(&archived, &new_cluster("")), Err(NoAdministrator));
}

#[test]
fn a_cluster_in_service_keeps_its_users_and_its_rules() {
    use cluster::{Fate::*, Step::*};
    let all = || Ok(vec![AllRules, FillDefault, CreateStores]);
    for (fate, case, expected) in [
        (GetsKeysAndUsers, "", all()),
        (GetsKeysAndUsers, "users --force", Err(InService { store: None })),
        (GetsKeysAndUsers, "roles", Err(InService { store: None })),
        (GetsKeysAndUsers, "users store --replace-users", all()),
        (GetsKeys, "users", all()),
        (GetsKeys, "users store", Err(InService { store: Some(a()) })),
        (Failed, "--replace-users", Ok(vec![])),
        (Failed, "--force", Ok(vec![AllRules, CreateStores])),
        (Failed, "keys --force", Ok(vec![RulesOfStores, CreateStores])),
        (LeftOut, "", Ok(vec![AllRules, CreateStores])),
        (LeftOut, "users", Ok(vec![RulesOfStores, CreateStores])),
        (LeftOut, "store", Ok(vec![RulesOfStores, CreateStores])),
        (LeftOut, "keys store restored", Ok(vec![AllRules, CreateStores])),
        (Unchanged, "keys users", Ok(vec![AllRules, CreateStores])),
    ] {
        let planned = cluster::plan(fate, &new_cluster(case), options(case));
        assert_eq!(planned, expected, "{fate:?} {case}");
    }
}

#[test]
fn the_store_of_an_earlier_attempt_must_fit_and_be_readable() {
    use store::{Drift, Existing, keep};
    for (drift, case, expected) in [
        (Drift::None, "more-stores", Ok(())),
        (Drift::None, "damaged", Err(Unreadable(a()))),
        (Drift::None, "weight", Err(OtherSetting { name: a(), flag: "weight" })),
        (Drift::Position(NOW), "", Ok(())),
        (
            Drift::Position(NOW),
            "more-stores",
            Err(OtherCut { name: a(), earlier: THEN, wanted: NOW }),
        ),
        (Drift::Keys(NOW), "", Err(OlderData { name: a(), earlier: THEN, wanted: NOW })),
    ] {
        let store = Existing {
            name: "a",
            reached: THEN,
            drift,
            unmet: has(case, "weight").then_some("weight"),
            is_readable: !has(case, "damaged"),
        };
        assert_eq!(keep(&store, has(case, "more-stores")), expected, "{drift:?} {case}");
    }
}

#[test]
fn only_former_stores_of_one_cluster_are_erased() {
    let until = Time(NOW.0 + 3_600_000);
    for (case, word, expected) in [
        ("purged uploads", "a", Ok(vec![16])),
        ("purged", "16", Ok(vec![16])),
        ("purged", "b", Err(NotArchived("b".to_owned()))),
        ("purged, active", "a", Err(NotPurged { history: HISTORY, name: a(), id: 17 })),
        ("purged, purged of-other", "a", Err(InSeveralHistories)),
        ("active uploads --force", "a", Err(StillUploads { name: a(), last: NOW, until })),
        ("catalog, active --force", "a", Ok(vec![17, CATALOG.0])),
    ] {
        let stores = case.split(',').zip(16..).map(|(words, id)| erase::Store {
            history: HistoryId(HISTORY.0 + u64::from(has(words, "of-other"))),
            group: if has(words, "catalog") { CATALOG } else { GroupId(id) },
            name: a(),
            has_ended: has(words, "purged"),
            last_upload: Some(if has(words, "uploads") { NOW } else { THEN }),
        });
        let planned = erase::plan(stores.collect(), &[word], NOW, options(case));
        let ids = planned.map(|all| Vec::from_iter(all.iter().map(|store| store.group.0)));
        assert_eq!(ids, expected, "{case}");
    }
}
