//! Tests the check of changes of stores and of access, with a table of cases.

use conclave_api::conclave::v1::{self as pb, planned_change::Change};
use conclave_catalog::safety::{Changes, Clients};
use conclave_catalog::{AmendError, Amendment, Authority, Command, SettingsChange};

use crate::harness::{Catalog, create, everything, on};

fn authority(key: &str) -> Authority {
    let mut authority = Authority::default();
    authority.key = key.to_owned().into();
    authority
}

/// Reads a change such as `set shop ca=k2 names=a,b`.
fn change(line: &str) -> Change {
    let mut words = line.split(' ');
    let verb = words.next().unwrap();
    let name = words.next().unwrap_or_default().to_owned();
    let mut settings = SettingsChange::default();
    let mut client_cert_names = Vec::new();
    let mut new_name = String::new();
    for (key, value) in words.map(|word| word.split_once('=').unwrap()) {
        match key {
            "ca" => settings.add_authorities.push(authority(value)),
            "revoke" => settings.revoke_keys.push(authority(value).key),
            "home" => settings.clients_of = Some(value.to_owned()),
            "names" => client_cert_names = value.split(',').map(str::to_owned).collect(),
            "as" => value.clone_into(&mut new_name),
            _ => panic!("{line}"),
        }
    }
    let mut cluster = pb::ClusterChange::default();
    match verb {
        "create" => {
            let mut request = pb::CreateTenantRequest::default();
            request.store =
                Some(pb::CreateRequest { name, client_cert_names, ..Default::default() });
            request.settings = Some(settings);
            return Change::Create(request);
        }
        "set" => {
            let mut request = pb::SetTenantRequest::default();
            request.store = Some(pb::SetRequest { name, client_cert_names, ..Default::default() });
            request.settings = Some(settings);
            return Change::Set(request);
        }
        "delete" => return Change::Delete(pb::DeleteRequest { name }),
        "undelete" => return Change::Undelete(pb::UndeleteRequest { name, new_name }),
        "purge" => return Change::Purge(pb::PurgeRequest { name, force: false }),
        "domain" => return Change::Domain(pb::SetDomainRequest { domain: name }),
        "release" => cluster.release.push_mut(pb::Tombstone::default()).client_name = name,
        "close" | "open" => cluster.default_closed = Some(verb == "close"),
        _ => panic!("{line}"),
    }
    Change::Cluster(cluster)
}

/// Reads clients such as `name=app host=etcd.example`. Without words, they have no certificate.
fn clients(line: &str) -> Clients {
    let mut clients = Clients { connections: 2, ..Clients::default() };
    for (key, value) in line.split_whitespace().map(|word| word.split_once('=').unwrap()) {
        match key {
            "name" => clients.names.push(value.to_owned()),
            "ca" => clients.authority = authority(value).key,
            "chain" => clients.chain.push(authority(value).key),
            "store" => value.clone_into(&mut clients.named),
            "host" => value.clone_into(&mut clients.host),
            _ => panic!("{line}"),
        }
    }
    clients.has_root_certificate = clients.names == ["root"];
    clients.is_root_in_default = clients.has_root_certificate;
    clients
}

/// - `shop` has the authorities `k1` and `k2`, and is the home of `events`.
/// - `apps` lists the names `app` and `job`, and has revoked `old` and the authority `k8`.
/// - `open` is not protected.
/// - `etcd` is deleted. It has the name `was` and the authority `k7`.
/// - `gone` is purged. It had the name `left` and the authority `k9`.
fn cluster() -> Catalog {
    let mut catalog = Catalog::with_nodes(1);
    catalog.amend(Amendment::Timelines { salt: 7 }).unwrap();
    let lines = [
        "set shop ca=k1 ca=k2",
        "set events home=shop",
        "set apps names=app,job,old ca=k8",
        "set apps names=app,job revoke=k8",
        "set open",
        "set etcd names=was ca=k7",
        "set gone names=left ca=k9",
    ];
    for line in lines {
        let Change::Set(request) = change(line) else { unreachable!() };
        let pb::SetRequest { name, client_cert_names, .. } = request.store.unwrap();
        let group = match catalog.reader.named(&name) {
            Some(store) => store.group,
            None => catalog.store(create(&name, on([1]))).group,
        };
        let commands = vec![Command::SetClients { group, client_names: client_cert_names }];
        let settings = request.settings.unwrap();
        catalog.amend(Amendment::Store { group, commands, settings }).unwrap();
    }
    for name in ["etcd", "gone"] {
        let group = catalog.reader.named(name).unwrap().group;
        let version = catalog.store(Command::Delete { group, purge_at: 1 }).version;
        if name == "gone" {
            catalog.command(Command::Purge { group, version }).unwrap();
        }
    }
    catalog
}

/// Judges changes that are separated by `; `. The other facts come from `facts`.
fn harms(catalog: &Catalog, changes: &str, facts: Changes<'_>) -> String {
    let list = Vec::from_iter(changes.split("; ").map(change));
    let before = everything(&catalog.reader);
    let judgement = Changes { list: &list, ..facts }.judge(Some(&catalog.reader));
    assert_eq!(everything(&catalog.reader), before, "the check changes nothing");
    assert_eq!(judgement.refused, None, "{changes}");
    let lines = judgement.harmed.iter().map(|store| format!("{} {:?}", store.name, store.harm));
    Vec::from_iter(lines).join("; ").replace('"', "")
}

#[test]
fn a_client_at_work_keeps_its_store_and_gets_no_other() {
    #[rustfmt::skip]
    let cases = [
        // the changes, the clients at work, and the harm
        ("delete shop", "ca=k1", "shop CutOff"),
        ("delete shop", "ca=k1 store=events", "events CutOff"),
        ("delete events", "ca=k1", ""),
        ("delete open", "store=open", "open CutOff"),
        ("delete open", "store=open name=root", ""),
        ("delete shop", "store=shop name=stranger", ""),
        ("delete apps; create apps names=app", "name=app", "apps CutOff"),
        ("set shop revoke=k1", "ca=k1", "shop CutOff"),
        ("set shop revoke=k1", "ca=k2", ""),
        ("set events home=", "ca=k2 store=events", "events CutOff"),
        ("set apps names=job", "name=app", "apps CutOff"),
        ("set apps names=", "name=app store=apps", "apps CutOff"),
        ("set apps names=app,new", "name=app", ""),
        ("set open ca=k3", "store=open", "open CutOff"),
        ("set open names=me", "store=open name=me", ""),
        // With two stores, the name no longer chooses one.
        ("create more names=app", "name=app", "apps CutOff"),
        ("create more names=app", "name=app store=apps", ""),
        ("create more names=app; set apps names=job", "name=app", "apps MovedTo(more)"),
        ("create more names=api", "name=api", "default MovedTo(more)"),
        ("create more names=api", "name=api store=open", "open CutOff"),
        ("create more ca=k3", "ca=k1 chain=k3", "shop MovedTo(more)"),
        ("create more ca=k3", "name=api chain=k3", "default MovedTo(more)"),
        ("set shop ca=k3", "ca=k1 chain=k3", ""),
        ("close", "", "default CutOff"),
        ("close", "store=default", ""),
        ("close", "name=root", ""),
        ("close", "ca=k1", ""),
        ("create db", "host=db.corp.example", "default HostTaken(db.corp.example)"),
        ("create db", "host=db.corp.example name=root", "default HostTaken(db.corp.example)"),
        ("undelete etcd as=db", "host=db", "default HostTaken(db)"),
        ("create db", "host=db.corp.example store=default", ""),
        ("create db", "host=db.corp.example ca=k1", ""),
        ("create 10", "host=10.0.0.1", ""),
        ("close; domain corp.example", "host=db.corp.example name=root", "default CutOff"),
        ("close; domain corp.example", "host=lb.corp.example ca=k1", "shop CutOff"),
        ("close; domain corp.example", "host=shop.corp.example ca=k1", ""),
        // These clients are refused now, and still try.
        ("release old", "name=old", "default Strays"),
        // The refusal of this host name recommends the purge.
        ("purge etcd", "host=etcd.other.example", ""),
        ("purge etcd", "name=was", ""),
        ("close; release old", "name=old", ""),
        ("set apps names=app,job,new", "name=new store=apps", ""),
    ];
    let catalog = cluster();
    for (changes, at_work, expected) in cases {
        let facts = Changes { clients: &[clients(at_work)], ..Changes::default() };
        assert_eq!(harms(&catalog, changes, facts), expected, "{changes} with {at_work}");
        assert_eq!(harms(&catalog, changes, Changes::default()), "", "{changes} without clients");
    }
}

#[test]
fn a_former_client_does_not_return() {
    #[rustfmt::skip]
    let cases = [
        // the changes, and the harm if they are typed or come from a file
        ("set apps names=app,job,old", "apps NameReturns(old)", "apps NameReturns(old)"),
        ("create more names=old", "more NameReturns(old)", "more NameReturns(old)"),
        ("create gone names=left", "", "gone NameReturns(left)"),
        ("create gone ca=k9", "", "gone AuthorityReturns"),
        ("create gone", "", ""),
        ("create etcd; set etcd names=was", "", "etcd NameReturns(was)"),
        ("create etcd; set etcd ca=k7", "", "etcd AuthorityReturns"),
        ("undelete etcd", "", ""),
        ("create more names=app", "", ""),
    ];
    let catalog = cluster();
    for (changes, typed, from_file) in cases {
        assert_eq!(harms(&catalog, changes, Changes::default()), typed);
        let facts = Changes { is_from_file: true, ..Changes::default() };
        assert_eq!(harms(&catalog, changes, facts), from_file);
    }
}

#[test]
fn no_authority_lies_below_that_of_another_store() {
    let catalog = cluster();
    for (changes, (upper, lower), expected) in [
        ("create more ca=k3", ("k1", "k3"), "shop Above(more)"),
        ("set open ca=k3", ("k3", "k1"), "open Above(shop)"),
        ("create a ca=k3; create b ca=k4", ("k3", "k4"), "a Above(b)"),
        ("set shop ca=k3", ("k1", "k3"), ""),
    ] {
        let signed = [(authority(upper).key, authority(lower).key)];
        let facts = Changes { signed: &signed, ..Changes::default() };
        assert_eq!(harms(&catalog, changes, facts), expected);
    }
}

#[test]
fn default_is_not_open_beside_a_domain() {
    const HARM: &str = "default OpenBesideDomain";
    let mut catalog = cluster();
    let with_users = Changes { default_has_users: true, ..Changes::default() };
    assert_eq!(harms(&catalog, "domain a.example", Changes::default()), HARM);
    assert_eq!(harms(&catalog, "domain a.example", with_users), "");
    assert_eq!(harms(&catalog, "close; domain a.example", Changes::default()), "");

    // A cluster that is in this state already can go on.
    catalog.command(Command::SetDomain { domain: "a.example".to_owned() }).unwrap();
    assert_eq!(harms(&catalog, "create more", Changes::default()), "");
    let Change::Cluster(close) = change("close") else { unreachable!() };
    catalog.amend(Amendment::Cluster(close)).unwrap();
    assert_eq!(harms(&catalog, "open", Changes::default()), HARM);
    let facts = Changes { clients: &[clients("")], ..with_users };
    assert_eq!(harms(&catalog, "open", facts), "");
}

#[test]
fn a_refused_change_is_named_and_hides_no_other_harm() {
    let list = ["create more", "set apps ca=k8", "delete shop"].map(change);
    let changes = Changes { list: &list, clients: &[clients("ca=k1")], ..Changes::default() };
    let judgement = changes.judge(Some(&cluster().reader));
    let refused = judgement.refused.unwrap();
    assert_eq!((refused.position, refused.error), (1, AmendError::Buried("apps".to_owned())));
    assert_eq!(judgement.harmed[0].text(), "would lose 2 clients at work");
}
