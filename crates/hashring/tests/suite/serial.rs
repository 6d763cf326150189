//! Tests the feature `serde`.

use conclave_hashring::{
    Bounds, Cluster, HashRing, Keyspace, Member, Node, NodeId, Plan, Policy, Reason, Slot, Slots,
    Step, Table, Throttle, Weight,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

fn copy<T: Serialize + DeserializeOwned>(value: &T) -> T {
    serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
}

#[test]
fn values_are_equal_after_a_round_trip() {
    let mut ring = HashRing::new();
    let weight = Weight::new(1.001).unwrap();
    ring.insert(Member::new("a").in_zone("z").weighing(weight), 1).unwrap();
    ring.insert(Member::new("b").draining(), 2).unwrap();
    ring.insert(Member::new("c"), 3).unwrap();
    ring.remove("c");
    assert_eq!(copy(&ring).encode(), ring.encode());

    let mut table = Table::vacant(8, 1).unwrap();
    let plan = ring.plan(&table).unwrap();
    let steps: Vec<Step> = copy(&plan.steps);
    assert_eq!(steps, plan.steps);
    steps.iter().for_each(|step| table.apply(step).unwrap());
    assert_eq!(copy(&table), table);

    let cluster: Cluster = copy(&ring.cluster());
    assert_eq!(cluster.members, ring.cluster().members);
    assert!(cluster.may_share_zones && cluster.slack == Cluster::default().slack);
    assert_eq!(copy(&Throttle::default()), Throttle::default());
    let policies = vec![(b"a/".to_vec(), Policy::Pin { slot: Slot(3) })];
    let keys = Keyspace::new(Slots::new(8).unwrap(), policies).unwrap();
    assert_eq!(copy(&keys), keys);
}

#[test]
fn a_cluster_can_be_written_by_hand() {
    let text = r#"{"members": [{"name": "a"}, {"name": "b", "weight": 2, "zone": "z"}]}"#;
    let cluster: Cluster = serde_json::from_str(text).unwrap();
    let heavy = Member::new("b").in_zone("z").weighing(Weight::new(2.0).unwrap());
    assert_eq!(cluster.members, [Member::new("a"), heavy]);
    assert_eq!(cluster.members[0].id, NodeId::named("a"));
    let plan = Plan::new(&Table::vacant(6, 1).unwrap(), &cluster, &[], &Throttle::NONE).unwrap();
    assert_eq!(plan.moves().count(), 6);
}

#[test]
fn invalid_values_are_refused() {
    fn refused<T: DeserializeOwned>(text: &str, why: &str) {
        let error = serde_json::from_str::<T>(text).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    refused::<Weight>("0", "weight 0 is not between");
    refused::<Slots>("12", "power of two");
    refused::<Table>("[1, 2, 3]", "3 bytes");
    refused::<Cluster>(r#"{"slack": 1001}"#, "at most 1000");
    refused::<Keyspace>(
        r#"{"slots": 8, "policies": [[[1], {"Colocate": {"depth": 0}}]]}"#,
        "depth",
    );
}

/// Like `JSON.stringify(JSON.parse(text))` in JavaScript, which rounds each number to an `f64`.
fn through_javascript<T: Serialize + DeserializeOwned>(value: &T) -> T {
    fn round(value: &mut Value) {
        match value {
            Value::Number(it) => *it = it.as_f64().unwrap().to_string().parse().unwrap(),
            Value::Array(all) => all.iter_mut().for_each(round),
            Value::Object(all) => all.values_mut().for_each(round),
            _ => {}
        }
    }
    let mut rounded = json!(value);
    round(&mut rounded);
    assert_ne!(rounded, json!(value));
    serde_json::from_value(rounded).unwrap()
}

#[test]
fn ids_survive_javascript() {
    let mut ring: HashRing<u64> = (0..20).collect();
    // These ids are all rounded to the same number.
    for node in 20..23 {
        let id = NodeId((1 << 60) + node);
        ring.insert(Member { id, ..Member::new(&node.to_string()) }, node).unwrap();
        assert_eq!(through_javascript(&Node::new(id)).id, id);
    }
    let mut table = Table::vacant(64, 2).unwrap();
    for removed in [0, 21] {
        ring.remove(removed);
        assert_eq!(through_javascript(&ring).encode(), ring.encode());
        let steps = ring.plan(&table).unwrap().steps;
        assert_eq!(through_javascript(&steps), steps);
        steps.iter().for_each(|step| table.apply(step).unwrap());
    }
    let pinned = Cluster { pins: vec![(Slot(0), NodeId::named("1"))], ..ring.cluster() };
    let plan = |cluster| Plan::best_effort(&table, &cluster, &[], &Throttle::NONE);
    assert!(plan(through_javascript(&pinned)).is_err() && plan(pinned).is_ok());
}

#[test]
fn stored_members_keep_their_form_and_their_ids() {
    let id = NodeId::named("a").0;
    let stored =
        |id| json!({"name": "a", "id": id, "weight": 1.0, "zone": null, "draining": false});
    assert_eq!(json!(Member::new("a")), stored(id));
    for id in [7, id, id + 1] {
        let member: Member = serde_json::from_value(stored(id)).unwrap();
        assert_eq!(member.id, NodeId(id));
        let binary = rmp_serde::to_vec(&("a", id, 1.0, (), false)).unwrap();
        assert_eq!(rmp_serde::to_vec(&member).unwrap(), binary);
        assert_eq!(rmp_serde::from_slice::<Member>(&binary).unwrap(), member);
    }
}

#[test]
fn all_rows_of_a_csv_file_have_the_same_columns() {
    fn check<T: Serialize + DeserializeOwned + PartialEq>(rows: &[T], columns: &str) {
        for has_headers in [true, false] {
            let mut writer = csv::WriterBuilder::new().has_headers(has_headers).from_writer(vec![]);
            rows.iter().for_each(|row| writer.serialize(row).unwrap());
            let text = String::from_utf8(writer.into_inner().unwrap()).unwrap();
            assert_eq!(text.lines().next() == Some(columns), has_headers, "{text}");
            let reader =
                csv::ReaderBuilder::new().has_headers(has_headers).from_reader(text.as_bytes());
            let read: Vec<T> = reader.into_deserialize().map(Result::unwrap).collect();
            assert!(read == rows, "{text}");
        }
    }
    let ids = [NodeId(7), NodeId(1 << 60), NodeId::named("a")];
    let members = ids.map(|id| Member { id, ..Member::new(&id.to_string()) });
    let cluster = Cluster { members: members.to_vec(), ..Cluster::default() };
    let plan = Plan::new(&Table::vacant(6, 1).unwrap(), &cluster, &[], &Throttle::NONE).unwrap();
    let mut moves: Vec<_> = plan.moves().copied().collect();
    moves[1].from = Some(ids[1]);
    check(&moves, "slot,from,to,reason,bytes");
    check(&members, "name,id,weight,zone,draining");
    check(&ids.map(Node::new), "id,weight");
}

/// Adds an unknown field to each object of the value in turn, and expects an error with its name.
fn refuses_unknown_fields<T: Serialize + DeserializeOwned>(value: &T) {
    fn objects(value: &Value, path: String, found: &mut Vec<String>) {
        match value {
            Value::Array(all) => all.iter().enumerate().for_each(|(index, inner)| {
                objects(inner, format!("{path}/{index}"), found);
            }),
            Value::Object(all) => {
                all.iter()
                    .for_each(|(name, inner)| objects(inner, format!("{path}/{name}"), found));
                // An object whose only field has a capital letter is the variant of an enum.
                if !all.keys().all(|name| name.starts_with(char::is_uppercase)) {
                    found.push(path);
                }
            }
            _ => {}
        }
    }
    let mut paths = Vec::new();
    objects(&json!(value), String::new(), &mut paths);
    assert!(!paths.is_empty());
    for path in paths {
        let mut changed = json!(value);
        changed.pointer_mut(&path).unwrap()["stray"] = json!(1);
        let error = serde_json::from_value::<T>(changed.clone()).err();
        let error = error.unwrap_or_else(|| panic!("{changed} is accepted")).to_string();
        assert!(error.contains("unknown field `stray`"), "{error}");
    }
}

#[test]
fn unknown_fields_are_refused_by_name() {
    for (member, field) in [(json!({"wieght": 2}), "`wieght`"), (json!({"Zone": "z"}), "`Zone`")] {
        let mut cluster = json!({"members": [member]});
        cluster["members"][0]["name"] = json!("a");
        let error = serde_json::from_value::<Cluster>(cluster).unwrap_err().to_string();
        assert!(error.contains(field), "{error}");
    }

    let mut rows = csv::Reader::from_reader(&b"name,wieght\na,2\n"[..]);
    let error = rows.deserialize::<Member>().next().unwrap().unwrap_err().to_string();
    assert!(error.contains("`wieght`"), "{error}");

    let mut ring: HashRing<u64> = (0..3).collect();
    ring.remove(2_u64);
    refuses_unknown_fields(&ring);
    refuses_unknown_fields(&ring.cluster());
    refuses_unknown_fields(&ring.plan(&Table::vacant(2, 1).unwrap()).unwrap().steps);
    refuses_unknown_fields(&Node::new(NodeId(1)));
    refuses_unknown_fields(&Throttle::default());
    refuses_unknown_fields(&Bounds::default());
    refuses_unknown_fields(&Reason::AboveBound { load: 2, bound: 1 });
    let policies = vec![(b"a/".to_vec(), Policy::Colocate { depth: 1 })];
    refuses_unknown_fields(&Keyspace::new(Slots::new(8).unwrap(), policies).unwrap());
}
