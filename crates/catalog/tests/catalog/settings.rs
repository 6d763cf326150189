//! Tests the settings of stores, their authorities, and the tombstones.

use conclave_catalog::{
    AmendError, Amendment, Authority, Choice, ClusterChange, Command, Refusal, SettingsChange,
};
use conclave_consensus::{GroupId, Random};
use conclave_storage::StateMachine as _;

use crate::harness::{Catalog, create, everything, on};

fn adding(key: u8) -> SettingsChange {
    let mut authority = Authority::default();
    authority.key = vec![key].into();
    let mut change = SettingsChange::default();
    change.add_authorities.push(authority);
    change
}

fn revoking(key: u8) -> SettingsChange {
    let mut change = SettingsChange::default();
    change.revoke_keys.push(vec![key].into());
    change
}

fn sharing(home: &str) -> SettingsChange {
    let mut change = SettingsChange::default();
    change.clients_of = Some(home.to_owned());
    change
}

fn listing(group: u64, names: &str) -> Command {
    Command::SetClients { group, client_names: names.chars().map(String::from).collect() }
}

impl Catalog {
    fn tenant(&mut self, name: &str, settings: SettingsChange) -> Result<u64, AmendError> {
        let create = create(name, on([1]));
        Ok(self.amend(Amendment::Create { create, settings })?.unwrap().group)
    }

    fn change(&mut self, group: u64, settings: SettingsChange) -> Result<(), AmendError> {
        self.amend(Amendment::Store { group, commands: Vec::new(), settings }).map(drop)
    }

    fn delete(&mut self, group: u64) -> bool {
        self.command(Command::Delete { group, purge_at: 1 }).is_ok()
    }

    fn purge(&mut self, group: u64) -> bool {
        let version = self.reader.store(GroupId(group)).map_or(0, |store| store.version);
        self.command(Command::Purge { group, version }).is_ok()
    }

    fn release_all(&mut self) -> bool {
        let mut change = ClusterChange::default();
        change.release = self.reader.tombstones();
        self.amend(Amendment::Cluster(change)).is_ok()
    }

    fn owner(&self, key: u8) -> Option<u64> {
        self.reader.owner(&[key]).map(|store| store.group)
    }

    /// Where the client `x` arrives if it names no store.
    fn arrival(&self) -> String {
        let client = ["x".to_owned()];
        let choice = self.reader.choice(&client);
        assert_eq!(self.reader.admits("default", &client), choice == Choice::Free);
        match choice {
            Choice::Store(store) => store.name.clone(),
            other => format!("{other:?}"),
        }
    }

    fn dump(&self) -> String {
        let reader = &self.reader;
        let stores = reader.stores();
        let settings: Vec<_> = stores.iter().map(|of| reader.settings(GroupId(of.group))).collect();
        let cluster = (reader.keeps_tombstones(), reader.is_default_closed(), reader.tombstones());
        let owners = ([0, 1, 2].map(|key| self.owner(key)), reader.authorities_version());
        let homes: Vec<_> = stores.iter().map(|of| reader.home(GroupId(of.group))).collect();
        format!("{:?}", (everything(reader), settings, homes, cluster, owners, self.arrival()))
    }
}

#[test]
fn a_revoked_authority_stays_revoked_and_its_store_stays_closed() {
    let mut catalog = Catalog::with_nodes(1);
    let a = catalog.tenant("a", adding(1)).unwrap();
    assert_eq!(catalog.tenant("b", adding(1)), Err(AmendError::Taken("a".into())));
    assert!(catalog.reader.named("b").is_none(), "b would be open to all clients");
    let b = catalog.tenant("b", adding(2)).unwrap();
    assert_eq!(catalog.change(b, revoking(1)), Err(AmendError::NoAuthority));
    catalog.change(a, revoking(1)).unwrap();
    assert_eq!(catalog.owner(1), None);
    assert!(!catalog.reader.admits("a", &[]) && !catalog.reader.admits("a", &["x".into()]));
    for group in [a, b] {
        assert_eq!(catalog.change(group, adding(1)), Err(AmendError::Buried("a".into())));
    }
    assert!(catalog.release_all());
    catalog.change(b, adding(1)).unwrap();
    assert_eq!(catalog.owner(1), Some(b));
}

#[test]
fn only_a_store_of_the_same_name_takes_over_an_authority() {
    let mut catalog = Catalog::with_nodes(1);
    let first = catalog.tenant("a", adding(1)).unwrap();
    assert!(catalog.delete(first));
    assert_eq!(catalog.owner(1), None);
    assert_eq!(catalog.tenant("b", adding(1)), Err(AmendError::Taken("a".into())));
    let second = catalog.tenant("a", adding(1)).unwrap();
    assert!(catalog.purge(first));
    assert_eq!(catalog.owner(1), Some(second), "the purge of the old store changes nothing");
    assert!(catalog.delete(second) && catalog.purge(second));
    assert_eq!(catalog.tenant("b", adding(1)), Err(AmendError::Buried("a".into())));
    let third = catalog.tenant("a", adding(2)).unwrap();
    assert_eq!(catalog.owner(1), None, "the name alone does not bring a former tenant back");
    catalog.change(third, adding(1)).unwrap();
    assert_eq!((catalog.owner(1), catalog.reader.tombstones()), (Some(third), vec![]));
}

#[test]
fn a_name_leads_to_no_other_store_until_it_is_released() {
    let mut catalog = Catalog::with_nodes(1);
    let [a, b] = ["a", "b"].map(|name| catalog.create(name, 1).group);
    catalog.store(listing(a, "x"));
    catalog.store(listing(a, ""));
    assert_eq!(catalog.arrival(), "Free", "an old log replays to the same state");
    catalog.amend(Amendment::Cluster(ClusterChange::default())).unwrap();
    let steps = [(a, "x", "a"), (a, "", "Gone"), (a, "x", "a"), (b, "x", "Several"), (b, "", "a")];
    for (group, names, arrival) in steps {
        catalog.store(listing(group, names));
        assert_eq!(catalog.arrival(), arrival);
    }
    assert!(catalog.delete(a));
    catalog.store(listing(b, "x"));
    assert_eq!(catalog.arrival(), "Gone");
    assert!(catalog.purge(a));
    assert_eq!(catalog.arrival(), "Gone");
    assert!(catalog.release_all());
    assert_eq!(catalog.arrival(), "b");
    assert!(catalog.delete(b) && catalog.purge(b));
    assert_eq!(catalog.arrival(), "Gone");
    assert!(catalog.release_all());
    assert_eq!(catalog.arrival(), "Free");
}

#[test]
fn a_store_serves_the_clients_of_its_home_and_of_no_later_store_with_that_name() {
    let mut catalog = Catalog::with_nodes(1);
    let home = catalog.tenant("a", adding(1)).unwrap();
    assert_eq!(catalog.tenant("b", sharing("a")), Err(Refusal::Invalid.into()), "level 6");
    catalog.amend(Amendment::Timelines { salt: 7 }).unwrap();
    let second = catalog.tenant("b", sharing("a")).unwrap();
    catalog.change(second, adding(2)).unwrap();
    catalog.create("open", 1);
    for unfit in ["a", "b", "open", "absent"] {
        assert_eq!(catalog.change(home, sharing(unfit)), Err(AmendError::Home(unfit.into())));
    }
    let reader = catalog.reader.clone();
    let opens = |key, name: &str| {
        reader.owner(&[key]).is_some_and(|own| reader.serves_clients_of(name, &own))
    };
    assert!(opens(1, "b") && !opens(2, "a") && !opens(1, "open") && !opens(2, "open"));

    // Both stores are rewound, and the old ones return under other names.
    for (old, name) in [(home, "a"), (second, "b")] {
        let (mut create, mut settings) = (create(name, on([1])), SettingsChange::default());
        if let Command::Create { snapshot_until, .. } = &mut create {
            *snapshot_until = 1;
        }
        settings.origin.get_or_insert_default().replaces = old;
        let group = catalog.amend(Amendment::Create { create, settings }).unwrap().unwrap().group;
        assert!(opens(1, "b") && catalog.delete(old) && opens(1, "b"), "the clients wait");
        catalog.store(Command::Undelete { group, name: name.to_owned() });
        catalog.store(Command::Undelete { group: old, name: format!("old-{name}") });
    }
    catalog.change(home, adding(3)).unwrap();
    assert!(opens(1, "b") && !opens(1, "old-b") && !opens(3, "b"));

    let group = catalog.owner(1).unwrap();
    let restored = |key| {
        let mut change = adding(key);
        change.mark = reader.settings(GroupId(group)).unwrap().mark;
        change
    };
    catalog.tenant("too-early", restored(4)).unwrap();
    assert!(opens(1, "b") && catalog.delete(group));
    catalog.tenant("a", adding(5)).unwrap();
    assert!(!opens(1, "b") && !opens(4, "b") && !opens(5, "b"));
    catalog.tenant("restored", restored(6)).unwrap();
    catalog.store(Command::Undelete { group, name: "aside".to_owned() });
    assert!(opens(6, "b") && !opens(1, "b"));
}

#[test]
fn an_older_version_does_not_create_a_store_without_its_settings() {
    let amendment = Amendment::Create { create: create("a", on([1])), settings: adding(1) };
    assert_eq!(Command::decode(&amendment.encode()), Err(Refusal::Invalid));
}

#[test]
fn refusals_change_nothing_and_restarts_and_snapshots_lose_nothing() {
    for seed in 0..30 {
        let mut random = Random::new(seed);
        let mut catalog = Catalog::with_nodes(1);
        for _ in 0..60 {
            let (stores, before) = (catalog.reader.stores(), catalog.dump());
            let mut below = |count: usize| random.below(count as u64) as usize;
            let group = stores.get(below(stores.len().max(1))).map_or(0, |store| store.group);
            let (name, key) = (["a", "b"][below(2)], below(3) as u8);
            let is_accepted = match below(12) {
                9 => catalog.amend(Amendment::Timelines { salt: seed }).is_ok(),
                10 => catalog.tenant(["a", "b", "c"][below(3)], sharing(name)).is_ok(),
                11 => catalog.change(group, sharing(["", name][below(2)])).is_ok(),
                0 | 1 => catalog.tenant(name, adding(key)).is_ok(),
                2 => catalog.delete(group),
                3 => catalog.purge(group),
                4 => catalog.command(Command::Undelete { group, name: name.into() }).is_ok(),
                5 => catalog.release_all(),
                6 => {
                    let mut change = ClusterChange::default();
                    change.default_closed = Some(key == 0);
                    catalog.amend(Amendment::Cluster(change)).is_ok()
                }
                kind => {
                    let mut settings = if kind == 7 { adding(key) } else { revoking(key) };
                    settings.weight = Some(below(12_000) as u32);
                    let commands = vec![listing(group, ["", "x", "xy", "\n"][below(4)])];
                    catalog.amend(Amendment::Store { group, commands, settings }).is_ok()
                }
            };
            assert!(is_accepted || catalog.dump() == before, "seed {seed}");
            catalog.checkpoint();
            let after = catalog.dump();
            catalog = Catalog::open(catalog.engine);
            assert_eq!(catalog.dump(), after, "seed {seed}");
        }
        let (mut source, mut other) = (catalog.machine.snapshot().unwrap(), Catalog::new());
        let mut sink = other.machine.receive(4).unwrap();
        while let Some(piece) = source.next(50).unwrap() {
            sink.piece(piece).unwrap();
        }
        other.machine.install(&sink.finish().unwrap()).unwrap();
        assert_eq!(other.dump(), catalog.dump(), "seed {seed}");
    }
}

#[test]
fn the_clients_of_a_name_move_only_when_a_replacement_becomes_active() {
    let mut catalog = Catalog::with_nodes(1);
    let old = catalog.tenant("a", adding(1)).unwrap();
    catalog.store(listing(old, "x"));
    let begin = |catalog: &mut Catalog, name: &str, replaces| {
        let (mut create, mut settings) = (create(name, on([1])), SettingsChange::default());
        if let Command::Create { snapshot_until, .. } = &mut create {
            *snapshot_until = 1;
        }
        settings.origin.get_or_insert_default().replaces = replaces;
        Some(catalog.amend(Amendment::Create { create, settings }).ok()??.group)
    };
    let undelete = |group, name: &str| Command::Undelete { group, name: name.to_owned() };
    let reader = catalog.reader.clone();
    let owners = |key| match reader.choice(&["x".to_owned()]) {
        Choice::Store(of_name) => Some((of_name.group, reader.owner(&[key])?.group)),
        _ => None,
    };
    assert_eq!(begin(&mut catalog, "a", old), None, "the store still serves");
    catalog.delete(old);
    assert_eq!(begin(&mut catalog, "b", old), None, "another tenant would get the clients");
    let failed = begin(&mut catalog, "a", old).unwrap();
    catalog.purge(failed);
    catalog.store(undelete(old, "a"));
    assert_eq!(owners(1), Some((old, old)));

    catalog.delete(old);
    let new = begin(&mut catalog, "a", old).unwrap();
    catalog.store(undelete(new, "a"));
    assert_eq!((owners(1), reader.tombstones()), (Some((new, new)), Vec::new()));

    catalog.change(new, adding(2)).unwrap();
    catalog.change(new, revoking(1)).unwrap();
    catalog.delete(new);
    catalog.store(undelete(old, "a"));
    catalog.store(undelete(new, "aside"));
    assert_eq!((owners(1), owners(2)), (None, Some((old, old))));
    assert!(!reader.admits("aside", &[]));

    catalog.delete(old);
    let last = begin(&mut catalog, "a", old).unwrap();
    catalog.purge(old);
    catalog.store(undelete(last, "a"));
    assert!(!reader.admits("a", &[]), "a purge during the import opens nothing");
}

#[test]
fn an_active_store_gets_a_successor_only_with_timelines() {
    let mut catalog = Catalog::with_nodes(1);
    let old = catalog.tenant("a", adding(1)).unwrap();
    let successor = |name: &str, replaces| {
        let (mut create, mut settings) = (create(name, on([1])), SettingsChange::default());
        if let Command::Create { snapshot_until, .. } = &mut create {
            *snapshot_until = 1;
        }
        settings.origin.get_or_insert_default().replaces = replaces;
        Amendment::Create { create, settings }
    };
    // The log of a released version must replay to the same state.
    assert_eq!(catalog.amend(successor("a", old)), Err(Refusal::Exists.into()));
    catalog.amend(Amendment::Timelines { salt: 7 }).unwrap();
    assert_eq!(catalog.amend(successor("a", 0)), Err(Refusal::Exists.into()));
    assert!(catalog.amend(successor("b", old)).is_err());
    let new = catalog.amend(successor("a", old)).unwrap().unwrap().group;
    assert_eq!((catalog.owner(1), catalog.reader.awaits_successor("a")), (Some(old), false));

    let mut change = revoking(1);
    (change.weight, change.add_authorities) = (Some(9), adding(2).add_authorities);
    catalog.change(old, change).unwrap();
    assert!(catalog.delete(old) && catalog.reader.awaits_successor("a"));
    assert_eq!(catalog.owner(2), Some(old), "its clients wait");
    catalog.store(Command::Undelete { group: new, name: "a".to_owned() });
    assert_eq!([1, 2].map(|key| catalog.owner(key)), [None, Some(new)]);
    assert_eq!(catalog.reader.settings(GroupId(new)).unwrap().weight, 9);

    let later = catalog.create("c", 1).group;
    let timelines =
        |catalog: &Catalog| [old, new, later].map(|of| catalog.reader.timeline(GroupId(of)));
    let first = timelines(&catalog);
    assert!(first[0] == 0 && first[1] != 0 && first[2] != 0 && first[1] != first[2]);
    catalog.amend(Amendment::Timelines { salt: 8 }).unwrap();
    catalog.checkpoint();
    let Catalog { engine, machine, .. } = catalog;
    drop(machine);
    assert_eq!(timelines(&Catalog::open(engine)), first);
}
