//! Tests which clients can use which stores.

use conclave_catalog::{Command, Refusal};

use crate::harness::{Catalog, create, on};

/// Shows which stores the client can use, as four characters: `+` for admitted, `-` for refused.
/// The stores are `default`, `a`, `b`, and an unknown store, in this order.
fn admitted(catalog: &Catalog, client: &[&str]) -> String {
    let client: Vec<String> = client.iter().map(|name| (*name).to_owned()).collect();
    let admits = |store: &&str| if catalog.reader.admits(store, &client) { '+' } else { '-' };
    ["default", "a", "b", "unknown"].iter().map(admits).collect()
}

#[test]
fn a_listed_client_uses_only_its_stores_and_others_none_of_them() {
    let mut catalog = Catalog::with_nodes(1);
    let [a, b] = ["a", "b"].map(|name| catalog.store(create(name, on([1]))).group);
    let list = |group, names: &[&str]| {
        let client_names = names.iter().map(|name| (*name).to_owned()).collect();
        Command::SetClients { group, client_names }
    };
    assert_eq!(admitted(&catalog, &["x"]), "++++", "no store lists names");
    catalog.store(list(a, &["x", "y", "x"]));
    assert_eq!(catalog.reader.named("a").unwrap().client_names, ["x", "y"]);
    let cases: [(&[&str], &str); 4] =
        [(&[], "+-++"), (&["other"], "+-++"), (&["x"], "-+-+"), (&["other", "y"], "-+-+")];
    for (client, expected) in cases {
        assert_eq!(admitted(&catalog, client), expected, "{client:?}");
    }
    catalog.store(list(b, &["y"]));
    assert_eq!(admitted(&catalog, &["x"]), "-+-+");
    assert_eq!(admitted(&catalog, &["y"]), "-+++");
    assert_eq!(admitted(&catalog, &[]), "+--+");

    // Only the store `a` lists the client `x`. After `a` is deleted, `x` still cannot use the other
    // stores.
    let deleted = catalog.store(Command::Delete { group: a, purge_at: 9 });
    assert_eq!(admitted(&catalog, &["x"]), "-+-+", "there is no store a");
    catalog.checkpoint();
    let mut catalog = Catalog::open(catalog.engine);
    assert_eq!(admitted(&catalog, &["x"]), "-+-+", "after a restart");
    catalog.command(Command::Purge { group: a, version: deleted.version }).unwrap();
    assert_eq!(admitted(&catalog, &["x"]), "++-+");
    catalog.store(list(b, &[]));
    assert_eq!(admitted(&catalog, &["y"]), "++++");
}

#[test]
fn invalid_names_of_clients_have_no_effect() {
    let mut catalog = Catalog::with_nodes(1);
    let group = catalog.store(create("a", on([1]))).group;
    let many: Vec<String> = (0..65).map(|nth| nth.to_string()).collect();
    for names in [vec![String::new()], vec!["x".repeat(256)], vec!["a\n".to_owned()], many] {
        let set = Command::SetClients { group, client_names: names };
        assert_eq!(catalog.command(set), Err(Refusal::ClientNames));
    }
    assert_eq!(admitted(&catalog, &["0"]), "++++");
}
