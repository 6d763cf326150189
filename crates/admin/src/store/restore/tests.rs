//! Tests the plans for directories of back-ups.

use std::{collections::BTreeMap, fs};

use conclave_datadir::backup_names::STORES;
use serde_json::{Value, json};

use super::*;

/// Back-ups with a subdirectory for each member.
struct Root(tempfile::TempDir);

impl Root {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, member: u64, path: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(format!("n{member}/stores/{path}"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    fn list(&self, member: u64, day: u8, list: &Value) -> PathBuf {
        let name = format!("catalog-{member:016x}-2026-12-{day}.json");
        self.write(member, &name, &list.to_string())
    }

    fn data(&self, store: &str, member: u64, day: u8) -> PathBuf {
        self.write(member, &format!("{store}/backup-{member:016x}-2026-12-{day}.db"), "")
    }

    fn plan(&self) -> Plan {
        self.plan_with(None).unwrap()
    }

    fn plan_with(&self, list: Option<&Path>) -> Result<Plan, Refusal> {
        let list = list.map(|file| List::read(file).unwrap());
        let choices = Choices { list: list.as_ref(), allows_stale: false };
        Plan::make(Saved::find(self.0.path()).unwrap(), choices)
    }

    fn store(&self, name: &str) -> Result<(Listed, PathBuf), String> {
        self.plan().stores[name].clone().map_err(|refusal| refusal.to_string())
    }
}

#[test]
fn the_newest_back_up_of_each_store_is_found() {
    let root = Root::new();
    let b = json!({"id": 17, "name": "b", "engine": "paxos", "client_names": ["c"]});
    root.list(255, 21, &json!({"domain": "stores.example", "stores": [b]}));
    root.list(1, 20, &json!({}));
    root.data("deleted.16", 1, 20);
    root.data("b.17", 9, 20);
    let file = root.data("b.17", 2, 21);
    root.write(2, "b.17/backup-0000000000000002-2026-12-22.db.part", "");
    let plan = root.plan();
    assert_eq!(plan.domain.as_deref(), Some("stores.example"));
    let expected = ("b".to_owned(), Ok((serde_json::from_value(b).unwrap(), file)));
    assert_eq!(plan.stores, BTreeMap::from([expected]));
    assert!(plan.warnings.concat().contains("deleted.16 is left out"));
}

#[test]
fn the_list_of_a_minority_is_refused() {
    let root = Root::new();
    let members = BTreeMap::from([1, 2, 3].map(|id| (format!("{id:016x}"), format!("n{id}"))));
    let list = json!({"members": members});
    root.list(1, 20, &list);
    assert_eq!(root.plan_with(None).unwrap_err(), Refusal::Minority("n2, n3".to_owned()));
    root.list(2, 20, &list);
    assert!(root.plan().warnings.concat().contains("member n3 are missing"));
}

#[test]
fn no_store_gets_the_data_of_another_one() {
    let root = Root::new();
    root.list(1, 21, &json!({"stores": [{"id": 16, "name": "a"}, {"id": 17, "name": "b"}]}));
    // An earlier store `b` had the id 16. The clock of its member is wrong.
    root.data("b.16", 2, 30);
    let b = root.data("b.17", 1, 20);
    assert!(root.store("a").unwrap_err().contains("there is no back-up"));
    assert_eq!(root.store("b").unwrap().1, b);
}

#[test]
fn a_store_whose_clients_are_unknown_is_refused() {
    let root = Root::new();
    let is_refused = || root.store("a").unwrap_err().contains("which clients may use");
    root.data("a.17", 1, 22);
    assert!(is_refused(), "there is no list");
    root.list(1, 20, &json!({}));
    assert!(is_refused(), "the store is newer than the list");
    root.list(1, 21, &json!({"stores": [{"id": 16, "name": "a"}]}));
    root.data("a.16", 1, 21);
    assert!(is_refused(), "the list has an earlier store of this name");
    root.list(1, 23, &json!("damaged"));
    assert!(matches!(root.plan_with(None), Err(Refusal::DamagedList { .. })));
}

#[test]
fn the_files_of_two_clusters_are_not_mixed() {
    let root = Root::new();
    let list = |id: &str| {
        let stores = [json!({"id": 16, "name": "a"})];
        json!({"origin": {"cluster": id, "incarnations": [id]}, "stores": stores})
    };
    let (chosen, file) = (root.list(1, 21, &list("1")), root.data("a.16", 1, 20));
    root.list(2, 20, &list("2"));
    root.data("a.16", 2, 22);
    let plan = |list| root.plan_with(list);
    assert!(plan(None).unwrap_err().to_string().contains("several clusters"));
    assert_eq!(plan(Some(chosen.as_path())).unwrap().stores["a"].as_ref().unwrap().1, file);

    // A `--backup-dir` can contain the directory of another cluster.
    let own = root.0.path().join(STORES);
    fs::rename(chosen.parent().unwrap(), &own).unwrap();
    assert!(root.store("a").unwrap().1.starts_with(own));
}

#[test]
fn a_new_list_does_not_hide_the_stores_of_an_older_version() {
    let root = Root::new();
    root.list(1, 20, &json!({"stores": [{"id": 16, "name": "a", "client_names": ["c"]}]}));
    root.data("a.16", 1, 20);
    root.list(1, 21, &json!({"origin": {"incarnations": ["1"]}}));
    assert!(root.store("a").unwrap_err().contains("--client-cert-name=c`"));
}

#[test]
fn the_version_orders_the_lists_of_one_cluster_only() {
    let root = Root::new();
    let list = |incarnations: &[&str], version: u64, client: &str| {
        let stores = [json!({"id": 16, "name": "a", "client_names": [client]})];
        json!({"origin": {"incarnations": incarnations}, "version": version, "stores": stores})
    };
    root.data("a.16", 1, 20);
    root.list(1, 30, &list(&["1", "2"], 5, "removed"));
    root.list(2, 21, &list(&["2", "3"], 6, "current"));
    root.list(0, 10, &list(&["4"], 99, "of an earlier cluster"));
    assert_eq!(root.store("a").unwrap().0.client_names, ["current"]);
}

#[test]
fn only_a_cluster_without_other_stores_gets_the_saved_rules() {
    // The present store and its state; whether all rules come; the stores of the two waves.
    for (name, state, gets_rules, waves) in [
        ("default", "active", true, ["large listed", "open"]),
        ("open", "active", true, ["large listed", ""]),
        ("open", "deleted", true, ["large listed", "open"]),
        ("other", "deleted", true, ["large listed", "open"]),
        ("other", "active", false, ["large listed", "open"]),
    ] {
        let mut plan = Plan { domain: Some("stores.example".to_owned()), ..Plan::default() };
        plan.cluster.default_closed = Some(true);
        for store in [
            json!({"name": "open", "replica_count": 3}),
            json!({"name": "listed", "client_names": ["c"]}),
            json!({"name": "large", "replica_count": 5}),
        ] {
            let store: Listed = serde_json::from_value(store).unwrap();
            plan.stores.insert(store.name.clone(), Ok((store, PathBuf::new())));
        }
        let mut present = pb::ListTenantsResponse::default();
        let store = pb::Store { name: name.into(), state: state.into(), ..Default::default() };
        let mut tenant = pb::Tenant::default();
        tenant.store = Some(store);
        present.tenants.push(tenant);
        let steps = Steps::of(
            plan,
            &present,
            &observe::Nodes { usable: vec![String::new(); 3], moves_stopped: false },
        );
        assert_eq!(steps.skipped.len() + steps.waves.iter().flatten().count(), 3);
        let rules = [steps.domain.is_some(), steps.rules.default_closed(), steps.closes_default];
        assert_eq!(rules, [gets_rules; 3], "{name} is {state}");
        assert!(matches!(steps.waves[0]["large"], Err(Refusal::NoRoom(_))));
        let names = steps.waves.map(|wave| Vec::from_iter(wave.into_keys()).join(" "));
        assert_eq!(names, waves, "{name} is {state}");
    }
}
