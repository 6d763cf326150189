//! Reads the file of stores. The settings of a store have the names of the flags of `store create`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use conclave_admin::{
    Failure,
    store::{
        credentials::{CA_FLAG, DIR_FLAG, authority, in_file},
        settings::{
            self, ARCHIVE, ARCHIVE_INTERVAL, ARCHIVE_KEEP, CLIENTS, COMPACTION, CONNECTIONS, QUOTA,
            RECIPIENT, REPLICAS, WATCHES, WEIGHT,
        },
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::{DEFAULT_NAME, NAMES_MAX, check_name};
use conclave_config::{flags::yaml_bool, home};
use conclave_platform::text::{self, Alphabet};

use super::nodes::{self, WantedNode};
use super::yaml::{self, Node, at, entries, items, text};

/// The settings that have a single value and a default.
pub(super) const PLAIN: [&str; 10] = [
    QUOTA.name,
    REPLICAS.name,
    WEIGHT.name,
    CONNECTIONS.name,
    WATCHES.name,
    COMPACTION.name,
    ARCHIVE.name,
    ARCHIVE_INTERVAL.name,
    ARCHIVE_KEEP.name,
    settings::POOL.name,
];
/// Begins an item of `client-ca` that is the id of an authority. A cluster tells only these ids.
pub(super) const BY_ID: &str = "id:";
/// The key of an item of `client-cert-name` that keeps its commas and spaces.
pub(super) const EXACT: &str = "exact";
const OTHERS: [&str; 7] = [
    "name",
    "engine",
    RECIPIENT.name,
    CLIENTS.name,
    settings::HOME.name,
    CA_FLAG.name,
    DIR_FLAG.name,
];

#[derive(Debug, PartialEq)]
pub(super) struct File {
    pub(super) close_default: Option<bool>,
    pub(super) stores: Vec<Wanted>,
    /// `None` if the file says nothing about nodes.
    pub(super) nodes: Option<Vec<WantedNode>>,
}

/// A store as the file describes it.
#[derive(Debug, PartialEq)]
pub(super) struct Wanted {
    pub(super) name: String,
    pub(super) engine: Option<String>,
    pub(super) change: pb::SetTenantRequest,
    pub(super) authorities: Option<Vec<pb::Authority>>,
    /// The ids of further authorities, which the store must have already.
    pub(super) authority_ids: Vec<String>,
    pub(super) credentials: Option<PathBuf>,
}

impl Wanted {
    /// The value of `clients-of`. Empty if the file names no home.
    pub(super) fn home(&self) -> &str {
        self.change.settings.as_ref().map_or("", |change| change.clients_of())
    }
}

/// Reads the bytes of a file. Its relative paths begin at `dir`.
///
/// # Errors
/// The first mistake, with its line.
pub(super) fn read(bytes: &[u8], dir: &Path) -> Result<File, String> {
    let decoded = text::decode(bytes, Alphabet::Unicode).map_err(|error| error.to_string())?;
    // Text from a web page often has no-break spaces, which YAML reads as letters.
    let decoded = decoded.replace('\u{a0}', " ");
    let missing = "line 1: the list `stores:` is missing";
    let document = yaml::parse(&decoded)?.ok_or(missing)?;
    let top = entries(&document, &["stores", "nodes", "close-default"])?;
    let close_default = top.get("close-default").map(|node| {
        yaml_bool(&text(node)?.to_lowercase()).ok_or_else(|| at(node, "expected true or false"))
    });
    let (mut names, mut keys, mut dirs) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let stores = items(top.get("stores").ok_or(missing)?).iter().map(|node| {
        let store = read_store(node, dir)?;
        let own: BTreeSet<_> =
            store.authorities.iter().flatten().map(|it| it.key.clone()).collect();
        let repeated = if !names.insert(store.name.clone()) {
            "name"
        } else if !own.into_iter().all(|key| keys.insert(key)) {
            CA_FLAG.name
        } else if store.credentials.clone().is_some_and(|dir| !dirs.insert(dir)) {
            DIR_FLAG.name
        } else {
            return Ok(store);
        };
        Err(at(node, format_args!("{} has the same {repeated} as an earlier store", store.name)))
    });
    Ok(File {
        close_default: close_default.transpose()?,
        stores: stores.collect::<Result<_, _>>()?,
        nodes: top.get("nodes").map(|list| nodes::read(list)).transpose()?,
    })
}

fn read_store(node: &Node<'_>, dir: &Path) -> Result<Wanted, String> {
    let all = entries(node, &[&OTHERS[..], &PLAIN].concat())?;
    let value = |key: &str| all.get(key).map(|node| text(node)).transpose();
    let invalid = |key: &str, expected: &str| {
        // A wrong recipient can be a private key.
        let written = if key == RECIPIENT.name {
            "..."
        } else {
            value(key).ok().flatten().unwrap_or_default()
        };
        at(all.get(key).unwrap_or(&node), format_args!("invalid {key} {written:?}: {expected}"))
    };
    let name = value("name")?.ok_or_else(|| at(node, "the store has no name"))?;
    if name == DEFAULT_NAME {
        return Err(invalid("name", "the members' flags have the settings of this store"));
    }
    check_name(name).map_err(|error| invalid("name", &error.to_string()))?;
    let engine = value("engine")?.map(str::to_lowercase);
    if !matches!(engine.as_deref(), None | Some("raft" | "paxos")) {
        return Err(invalid("engine", "expected raft or paxos"));
    }
    if !matches!(value(REPLICAS.name)?, None | Some("default" | "0" | "1" | "3" | "5" | "7")) {
        return Err(invalid(REPLICAS.name, "expected 1, 3, 5 or 7"));
    }
    PLAIN.iter().chain([&settings::HOME.name]).try_for_each(|key| value(key).map(drop))?;
    if let Some(quota) = value(QUOTA.name)? {
        settings::check_quota(quota).map_err(|expected| invalid(QUOTA.name, &expected))?;
    }
    let join = |node, between| {
        let distinct = items(node).iter().map(text).collect::<Result<BTreeSet<_>, _>>();
        distinct.map(|all| Vec::from_iter(all).join(between))
    };
    let recipients = all.get(RECIPIENT.name).map(|node| join(*node, "\n")).transpose()?;
    let setting = |key: &str| match value(key).ok().flatten() {
        _ if key == CLIENTS.name => None,
        _ if key == RECIPIENT.name => recipients.clone(),
        written => written.map(str::to_owned),
    };
    let mut change =
        settings::read(name, &setting).map_err(|(key, expected)| invalid(key, &expected))?;
    if let Some(node) = all.get(CLIENTS.name) {
        change.store.get_or_insert_default().client_cert_names = read_names(node)?;
    }
    let mut authorities = all.get(CA_FLAG.name).map(|_| Vec::new());
    let mut authority_ids = Vec::new();
    let mut seen = BTreeSet::new();
    for item in all.get(CA_FLAG.name).into_iter().flat_map(|node| items(node)) {
        let written = text(item)?;
        // Otherwise each alias of a path would add all certificates of its file again.
        if !seen.insert(written) {
            continue;
        }
        if let Some(id) = written.strip_prefix(BY_ID) {
            authority_ids.push(id.trim().to_lowercase());
        } else {
            let found = read_authorities(written, dir).map_err(|error| at(item, error))?;
            authorities.get_or_insert_default().extend(found);
        }
    }
    let credentials = value(DIR_FLAG.name)?.map(|path| locate(path, dir)).transpose();
    let credentials = credentials.map_err(|expected| invalid(DIR_FLAG.name, expected))?;
    Ok(Wanted { name: name.to_owned(), engine, change, authorities, authority_ids, credentials })
}

/// Commas separate the names, except in an item such as `{exact: "Acme, Inc."}`. For an empty list,
/// the result is one empty name, which removes all names.
fn read_names(node: &Node<'_>) -> Result<Vec<String>, String> {
    let mut names: Vec<String> = Vec::new();
    // A long text of commas must not become millions of names.
    let mut add = |name: &str| {
        if name.is_empty() || names.iter().all(|known| known != name) {
            names.push(name.to_owned());
        }
        if names.len() > NAMES_MAX {
            return Err(at(node, format_args!("a store can have at most {NAMES_MAX} names")));
        }
        Ok(())
    };
    for item in items(node) {
        if yaml::is_mapping(item) {
            let name = entries(item, &[EXACT])?.remove(EXACT).ok_or_else(|| at(item, "no name"))?;
            add(yaml::quoted(name).map_or_else(|| text(name), Ok)?)?;
        } else {
            text(item)?.split(',').map(str::trim).try_for_each(&mut add)?;
        }
    }
    if names.is_empty() {
        names.push(String::new());
    }
    Ok(names)
}

fn locate(path: &str, dir: &Path) -> Result<PathBuf, &'static str> {
    if dir.join(path).exists() {
        return Ok(dir.join(path));
    }
    Ok(dir.join(home::expand(path, std::env::var("HOME").ok().as_deref())?))
}

/// `text` is the name of a file, or certificates in PEM form. YAML may have joined their lines.
fn read_authorities(text: &str, dir: &Path) -> Result<Vec<pb::Authority>, Failure> {
    if !text.contains("-----") {
        return in_file(&locate(text, dir)?);
    }
    let read = |block: &str| {
        let encoded: String = block.split_once("-----END")?.0.split_whitespace().collect();
        authority(BASE64_STANDARD.decode(encoded).ok()?).ok()
    };
    let all: Option<Vec<_>> = text.split("-----BEGIN CERTIFICATE-----").skip(1).map(read).collect();
    Ok(all.filter(|all| !all.is_empty()).ok_or("expected complete certificates in PEM form")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str =
        "close-default: true\nstores:\n- name: 010\n  quota-bytes: 2GiB\n  compaction: off\n";

    fn parse(text: impl AsRef<[u8]>) -> Result<File, String> {
        read(text.as_ref(), Path::new("no-such-directory"))
    }

    #[test]
    fn the_ways_to_save_a_file_give_the_same_stores() {
        let expected = parse(SAMPLE).unwrap();
        let store = expected.stores[0].change.store.as_ref().unwrap();
        assert_eq!((&*store.name, store.quota_bytes), ("010", Some(2 << 30)));
        let wide: Vec<u8> =
            format!("\u{feff}{SAMPLE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(wide).unwrap(), expected);
        for text in [
            format!("\u{feff}---\n{SAMPLE}---\n").replace('\n', " \r\n"),
            SAMPLE.replace(' ', "\u{a0}"),
            SAMPLE.replace("quota-bytes: 2GiB", "quotaBytes: 2Gi").replace("off", "false"),
            format!("x-a: &a {{quota_bytes: '2 GiB', name: a}}\n{SAMPLE}")
                .replace("quota-bytes: 2GiB", "<<: *a"),
        ] {
            assert_eq!(parse(&text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn commas_separate_names_unless_the_item_is_exact() {
        let file = parse(r#"stores: [{name: a, client-cert-name: ["app,web", {exact: "b, c"}]}]"#);
        let store = file.unwrap().stores.remove(0).change.store.unwrap();
        assert_eq!(store.client_cert_names, ["app", "web", "b, c"]);
    }

    #[test]
    fn a_mistake_is_reported_with_its_line() {
        for (line, mistake) in [
            ("  qouta: 1", "unknown setting \"qouta\""),
            ("  quotaBytes: 1", "set twice"),
            ("  weight: 1,5", "invalid weight \"1,5\""),
            ("  weight: [1]", "a single value"),
            ("  replicas: 2", "1, 3, 5 or 7"),
            ("  client-ca:", "has no value"),
            ("  client-ca: ca.crt", "ca.crt"),
            ("  client-ca: '-----BEGIN CERTIFICATE----- MIIB'", "complete certificates"),
            ("- name: '010'", "the same name"),
            ("- name: default", "flags"),
            ("- weight: 1", "no name"),
            ("nodes: [{zone: a}]", "no name"),
            ("nodes: [{name: a, weight: 0}]", "invalid weight"),
            ("nodes: [{name: a, pool: Big}]", "invalid pool"),
            ("nodes: [{name: a}, {name: a}]", "the same name"),
            ("--- {stores: []}", "a second document"),
            (&"- ".repeat(10_000), "levels"),
        ] {
            let error = parse(format!("{SAMPLE}{line}\n")).unwrap_err();
            assert!(error.starts_with("line 6: ") && error.contains(mistake), "{error}");
        }
        // With `--prune`, a file that was cut short must not delete all stores.
        for text in ["", "# stores\n", "stores:\n", "close-default: true"] {
            assert!(parse(text).unwrap_err().starts_with("line 1: "), "{text}");
        }
        let doubled = |at| format!("x-{0}: &a{0} [*a{at}, *a{at}]\n", at + 1);
        let aliases: String = (0..60).map(doubled).collect();
        assert!(parse(format!("x-0: &a0 []\n{aliases}")).unwrap_err().contains("values"));
    }
}
