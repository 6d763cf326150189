//! Checks that the file of any cluster reads back as this cluster.

use std::path::Path;

use proptest::collection::{btree_map, btree_set};
use proptest::prelude::*;

use super::super::{file, plan};
use super::*;

fn label() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z0-9]([a-z0-9-]{0,4}[a-z0-9])?", "null|no|off|true|010|1e3|0x1f|x-a|y"]
}

/// Any text without control characters, and often one that YAML treats specially.
fn odd_text() -> impl Strategy<Value = String> {
    prop_oneof![label(), "\\PC{1,8}", r#"[ ,:#'"~<>*&!|\[\]{}\\a\x{a0}\x{feff}\x{2028}-]{1,5}"#]
}

fn number(max: u32) -> impl Strategy<Value = u32> {
    prop_oneof![Just(0), 1..=max]
}

prop_compose! {
    fn tenant()(
        quota in prop_oneof![Just(0), 1..1_u64 << 62, (1..5_000_u64).prop_map(|it| it << 20)],
        replicas in prop::sample::select(vec![0, 1, 3, 5, 7]),
        names in btree_set(odd_text(), 0..3),
        limits in (number(10_000), number(u32::MAX), number(u32::MAX)),
        retention in prop::option::of((any::<bool>(), number(u32::MAX))),
        archive in (any::<bool>(), number(3_000_000_000), number(400).prop_map(|it| it * 86_400)),
        pool in prop::option::of(label()),
        keys in (0..3_usize, prop::option::of(btree_set(any::<[u8; 32]>(), 0..3))),
        engine in "raft|paxos",
    ) -> pb::Tenant {
        let mut settings = pb::StoreSettings::default();
        (settings.weight, settings.connections_max, settings.watches_max) = limits;
        (settings.archive_off, settings.archive_interval_seconds, settings.archive_keep_seconds) =
            archive;
        settings.retention = retention.map(|(is_time, amount)| {
            let mut kept = pb::Retention::default();
            *(if is_time { &mut kept.seconds } else { &mut kept.revisions }) = amount.into();
            kept
        });
        settings.pool = pool.unwrap_or_default();
        let (recipients, authorities) = keys;
        let recipients = (0..recipients).map(|_| conclave_encryption::new_key_pair(false).0);
        let mut recipients = Vec::from_iter(recipients);
        recipients.sort();
        settings.archive_recipients = recipients.join(",");
        settings.had_authority = authorities.is_some();
        for key in authorities.unwrap_or_default() {
            let mut new = pb::Authority::default();
            new.key = key.to_vec().into();
            settings.authorities.push(new);
        }
        let mut tenant = pb::Tenant::default();
        (tenant.own_quota_bytes, tenant.own_replica_count) = (quota, replicas);
        tenant.settings = Some(settings);
        tenant.store = Some(pb::Store {
            engine,
            state: "active".to_owned(),
            client_cert_names: Vec::from_iter(names),
            ..pb::Store::default()
        });
        tenant
    }
}

prop_compose! {
    fn stores()(
        tenants in btree_map(label(), (tenant(), any::<bool>()), 0..4),
        default_closed in any::<bool>(),
    ) -> pb::ListTenantsResponse {
        let mut all = pb::ListTenantsResponse::default();
        all.cluster.get_or_insert_default().default_closed = default_closed;
        let home = tenants.keys().next().cloned().unwrap_or_default();
        for (name, (mut tenant, has_home)) in tenants {
            if has_home && name != home {
                tenant.clients_of.clone_from(&home);
                tenant.settings.get_or_insert_default().home_mark = 1;
            }
            tenant.store.get_or_insert_default().name = name;
            all.tenants.push(tenant);
        }
        all
    }
}

prop_compose! {
    fn members()(
        nodes in prop::collection::vec(
            (prop_oneof!["|twin", odd_text()], prop_oneof!["", odd_text()],
             prop::option::of(label()), 1..=1_000_000_u32),
            1..5,
        ),
    ) -> pb::SurveyResponse {
        let mut survey = pb::SurveyResponse::default();
        for ((name, zone, pool, weight), id) in nodes.into_iter().zip(0x1234_5678_9000..) {
            let node = pb::Node { id, name, zone, weight, ..pb::Node::default() };
            survey.list.get_or_insert_default().nodes.push(node);
            let mut room = pb::NodeRoom::default();
            room.pool = pool.unwrap_or_default();
            survey.rooms.push(room);
        }
        survey
    }
}

/// The store that a cluster makes of a request.
fn created(request: pb::CreateTenantRequest) -> pb::Tenant {
    let (store, change) = (request.store.unwrap(), request.settings.unwrap_or_default());
    let mut settings = pb::StoreSettings::default();
    settings.weight = change.weight();
    settings.connections_max = change.connections_max();
    settings.watches_max = change.watches_max();
    settings.retention = change.retention;
    settings.archive_off = change.archive_off();
    settings.archive_interval_seconds = change.archive_interval_seconds();
    settings.archive_keep_seconds = change.archive_keep_seconds();
    settings.archive_recipients = change.archive_recipients().to_owned();
    settings.pool = change.pool().to_owned();
    settings.home_mark = u64::from(!change.clients_of().is_empty());
    settings.had_authority = change.protect;
    let mut tenant = pb::Tenant::default();
    tenant.own_quota_bytes = store.quota_bytes;
    tenant.own_replica_count = store.replica_count;
    tenant.clients_of = change.clients_of().to_owned();
    tenant.settings = Some(settings);
    tenant.store = Some(pb::Store {
        name: store.name,
        engine: store.engine,
        state: "active".to_owned(),
        client_cert_names: store.client_cert_names,
        ..pb::Store::default()
    });
    tenant
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn an_export_changes_nothing_and_creates_the_same_stores_elsewhere(
        mut all in stores(),
        survey in members(),
        format in prop::sample::select(vec![Format::Table, Format::Json]),
    ) {
        let exported = text(&all, &survey, format);
        let read = file::read(exported.as_bytes(), Path::new("no-such-directory"));
        let read = read.unwrap_or_else(|error| panic!("{error}\n{exported}"));
        for step in plan::steps(&read, &all, true).unwrap() {
            prop_assert!(step.action == "keep" && step.details.is_empty(), "{step:?}\n{exported}");
        }
        for step in nodes::steps(read.nodes.as_ref().unwrap(), &survey) {
            prop_assert!(step.action == "keep" && step.details.is_empty(), "{step:?}\n{exported}");
        }
        // Another cluster cannot get an authority from its id.
        for tenant in &mut all.tenants {
            tenant.settings.get_or_insert_default().authorities.clear();
        }
        let exported = text(&all, &survey, format);
        let read = file::read(exported.as_bytes(), Path::new("no-such-directory")).unwrap();
        let steps = plan::steps(&read, &pb::ListTenantsResponse::default(), true).unwrap();
        let mut copies = Vec::from_iter(steps.into_iter().filter_map(|step| match step.change {
            Some(pb::planned_change::Change::Create(request)) => Some(created(request)),
            _ => None,
        }));
        copies.sort_by_key(|tenant| tenant.store.clone().unwrap().name);
        prop_assert_eq!(copies, all.tenants, "{}", exported);
    }
}

/// The catalog lets a store get a home although it is the home of others.
#[test]
fn an_export_can_have_a_home_that_has_a_home() {
    let mut all = pb::ListTenantsResponse::default();
    for (name, home) in [("blue", ""), ("green", "red"), ("red", "blue")] {
        let mut request = pb::CreateTenantRequest::default();
        let store = request.store.get_or_insert_default();
        (store.name, store.engine) = (name.to_owned(), "raft".to_owned());
        request.settings.get_or_insert_default().clients_of = Some(home.to_owned());
        all.tenants.push(created(request));
    }
    let exported = text(&all, &pb::SurveyResponse::default(), Format::Table);
    let read = file::read(exported.as_bytes(), Path::new("no-such-directory")).unwrap();
    assert!(plan::steps(&read, &all, true).unwrap().iter().all(|step| step.action == "keep"));
    // The catalog would refuse `red` as a new home.
    all.tenants.remove(1);
    assert!(plan::steps(&read, &all, true).unwrap_err().contains("green has clients-of: red"));
}
