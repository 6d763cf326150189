//! `conclave store restore`: creates all stores whose back-ups are in a directory.
//!
//! If `--backup-dir` is set, the members write the following files (see `crate::stores`):
//! ```text
//! stores/catalog-MEMBER-TIME.json         the list of all stores except `default`
//! stores/NAME.ID/backup-MEMBER-TIME.db    the data of one store
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_catalog::DEFAULT_NAME;
use futures::stream::{self, StreamExt as _};
use serde::{Deserialize, Serialize};

use super::upload::Upload;
use super::{BUMP, BUMP_FLAG, CHANGE_TIMEOUT, all};
use crate::commands::arguments::Arguments;
use crate::commands::connection::{Connection, block_on};
use crate::commands::output::{Format, print};
use crate::commands::{Command, Failure};

/// Maximum number of stores that the command creates at the same time.
const UPLOADS_MAX: usize = 4;
/// Length of the member's id in the name of a file, including the hyphen after the id.
const MEMBER_LEN: usize = 17;

pub(in crate::commands) const COMMAND: Command = Command {
    name: "store restore",
    operands: &["DIRECTORY"],
    summary: "Create all stores of a --backup-dir that the cluster does not have.",
    connects: true,
    flags: &[BUMP_FLAG],
    run,
};

/// The contents of a `catalog-*.json` file, which lists all stores except `default`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct List {
    domain: Option<String>,
    stores: Vec<Listed>,
}

/// The settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Listed {
    id: u64,
    name: String,
    engine: String,
    quota_bytes: u64,
    client_names: Vec<String>,
    replica_count: u32,
}

/// A store, and its newest back-up.
#[derive(Debug, PartialEq, Eq)]
struct Found {
    store: Listed,
    /// The newest back-up of the store. `None` if the list names the store, but there is no back-up
    /// of it.
    file: Option<PathBuf>,
    /// Whether the list of stores (`catalog-*.json`) has the settings of this store.
    is_listed: bool,
}

/// Adds a path to an error.
fn at(path: &Path, error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Finds the newest file with `prefix` and `ending`, from any member. Returns the time in the
/// file's name, and the file's path. The modification time is ignored, because it can change when a
/// file is copied.
fn newest(directory: &Path, prefix: &str, ending: &str) -> io::Result<Option<(String, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| at(directory, error))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let rest = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(ending));
        if let Some(time) = rest.and_then(|rest| rest.get(MEMBER_LEN..)) {
            files.push((time.to_owned(), entry.path()));
        }
    }
    Ok(files.into_iter().max())
}

/// Finds the DNS domain of the stores, and the newest back-up of each store.
///
/// The result contains the stores in the newest list (`catalog-*.json`). For a store that has
/// back-ups but is not in the list, the time of its newest back-up decides:
///
/// - If the back-up is newer than the list, the store was created later. It is included.
/// - If not, the store was deleted. It is left out.
///
/// A directory `NAME.ID` belongs to a listed store only if both name and id match. The id alone is
/// not enough. A renamed store has two directories with the same id, and an earlier cluster may
/// have used the id for another store.
///
/// # Errors
/// Fails if a file or a directory cannot be read. The kind of the error is `NotFound` if there are
/// no back-ups.
fn find(directory: &Path) -> io::Result<(Option<String>, Vec<Found>)> {
    let (listed_at, list) = match newest(directory, "catalog-", ".json")? {
        Some((time, file)) => {
            let text = fs::read(&file).map_err(|error| at(&file, error))?;
            (time, serde_json::from_slice::<List>(&text).map_err(|error| at(&file, error))?)
        }
        None => Default::default(),
    };
    let without_file = |store: &Listed| {
        let found = Found { store: store.clone(), file: None, is_listed: true };
        (store.name.clone(), (String::new(), found))
    };
    // The stores by name, each with the time of its newest back-up.
    let mut found: BTreeMap<String, (String, Found)> =
        list.stores.iter().map(without_file).collect();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some((name, id)) = name.rsplit_once('.') else { continue };
        let Some(id) = id.parse().ok().filter(|_| entry.path().is_dir()) else { continue };
        let Some((time, file)) = newest(&entry.path(), "backup-", ".db")? else { continue };
        let known = list.stores.iter().find(|store| store.id == id && store.name == name);
        let is_listed = known.is_some();
        // If several stores had the same name at different times, only the last one still exists.
        let is_last = found.get(name).is_none_or(|(other, _)| *other < time);
        if is_last && (is_listed || time > listed_at) {
            let unlisted = || Listed { id, name: name.to_owned(), ..Listed::default() };
            let store = known.cloned().unwrap_or_else(unlisted);
            found.insert(name.to_owned(), (time, Found { store, file: Some(file), is_listed }));
        }
    }
    if listed_at.is_empty() && found.is_empty() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let found = found.into_values().map(|(_, found)| found).collect();
    Ok((list.domain.filter(|domain| !domain.is_empty()), found))
}

/// The result of the command for one store.
#[derive(Serialize)]
struct Outcome {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let bump_revision = arguments.value(BUMP)?.unwrap_or_default();
    let directory = Path::new(&arguments.operands()[0]);
    let (domain, found) = find(&directory.join("stores")).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!(
            "{} has no back-ups of stores: name the directory that the members had as --backup-dir",
            directory.display()
        ),
        _ => format!("cannot read the back-ups: {error}"),
    })?;
    let connection = Connection::of(arguments)?;
    let outcomes = block_on(async {
        // Give each client a different first endpoint, to spread the restored stores over all
        // members. A restored store begins with one replica, on the member that receives the
        // back-up.
        let (mut clients, mut endpoints) = (Vec::new(), connection.endpoints().to_vec());
        for _ in 0..endpoints.len() {
            let client = connection.client_of(endpoints.clone(), CHANGE_TIMEOUT).await?;
            clients.push(client.in_store(DEFAULT_NAME)?);
            endpoints.rotate_left(1);
        }
        let known = all(&clients[0]).await?;
        if let Some(domain) = domain.filter(|_| known.domain.is_empty()) {
            let set = |channel, request| async move {
                StoresClient::new(channel).set_domain(request).await
            };
            clients[0].ask_once(pb::SetDomainRequest { domain }, set).await?;
        }
        let exists = |name: &str| {
            known.stores.iter().any(|store| store.name == name && store.state == "active")
        };
        let missing = found.into_iter().filter(|found| !exists(&found.store.name));
        let create = |(at, found): (usize, Found)| {
            let client = &clients[at % clients.len()];
            async move {
                let Found { store, file, is_listed } = found;
                let Listed { id, name, engine, quota_bytes, client_names, replica_count } = store;
                let Some(file) = file else {
                    let why = format!("there is no back-up in the directory {name}.{id}");
                    return (name, is_listed, Some(why));
                };
                let store = pb::CreateRequest {
                    name: name.clone(),
                    engine,
                    quota_bytes,
                    client_cert_names: client_names,
                    replica_count,
                };
                let created = Upload { store, file, bump_revision }.send(client).await;
                (name, is_listed, created.err().map(|error| error.to_string()))
            }
        };
        let missing: Vec<_> = missing.enumerate().collect();
        let mut creating = stream::iter(missing).map(create).buffer_unordered(UPLOADS_MAX);
        let mut outcomes = Vec::new();
        while let Some((name, is_listed, error)) = creating.next().await {
            if format == Format::Table {
                let new = "restored; check its quota and its clients, which the back-up lacks";
                let text = match &error {
                    Some(error) => error.as_str(),
                    None if is_listed => "restored",
                    None => new,
                };
                print(&format!("{name}: {text}\n"))?;
            }
            outcomes.push(Outcome { name, error });
        }
        Ok(outcomes)
    })?;
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    format.print(&outcomes, || {
        format!("{} stores restored, {failed} failed\n", outcomes.len() - failed)
    })?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_back_up_of_each_store_is_found() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            path
        };
        let list = r#"{"domain":"stores.example","stores":[{"id":17,"name":"b","engine":"paxos","quota_bytes":5,"client_names":["c"],"replica_count":5}]}"#;
        write("catalog-00000000000000ff-2026-12-21T00-00-00.000000Z.json", list);
        write("catalog-0000000000000001-2026-12-20T00-00-00.000000Z.json", "{}");
        let back_up = |store: &str, member: u64, day: u8| {
            write(&format!("{store}/backup-{member:016x}-2026-12-{day}T00-00-00.000000Z.db"), "")
        };
        back_up("deleted.16", 1, 20);
        back_up("b.17", 9, 20);
        let b = back_up("b.17", 2, 21);
        write("b.17/backup-0000000000000002-2026-12-22T00-00-00.000000Z.db.part", "");
        back_up("new.18", 1, 22);
        let new = back_up("new.19", 1, 23);
        let (domain, found) = find(root.path()).unwrap();
        assert_eq!(domain.as_deref(), Some("stores.example"));
        let listed = Listed {
            id: 17,
            name: "b".to_owned(),
            engine: "paxos".to_owned(),
            quota_bytes: 5,
            client_names: vec!["c".to_owned()],
            replica_count: 5,
        };
        let unlisted = Listed { id: 19, name: "new".to_owned(), ..Listed::default() };
        let expected = [
            Found { store: listed, file: Some(b), is_listed: true },
            Found { store: unlisted, file: Some(new), is_listed: false },
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn no_store_gets_the_data_of_another_one() {
        let root = tempfile::tempdir().unwrap();
        let list = r#"{"stores":[{"id":16,"name":"a"},{"id":17,"name":"b"}]}"#;
        fs::write(root.path().join("catalog-0000000000000001-2026-12-21.json"), list).unwrap();
        let back_up = |store: &str, day: u8| {
            fs::create_dir(root.path().join(store)).unwrap();
            let file = format!("{store}/backup-0000000000000001-2026-12-{day}.db");
            fs::write(root.path().join(&file), "").unwrap();
            root.path().join(file)
        };
        // The directory also has a back-up from an earlier cluster. In that cluster, `b` had the id
        // 16, which now belongs to `a`.
        back_up("b.16", 1);
        let b = back_up("b.17", 20);
        let found = find(root.path()).unwrap().1;
        let found = found.into_iter().map(|of| (of.store.name, of.file));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [("a".to_owned(), None), ("b".to_owned(), Some(b))],
            "there is no back-up of the store a"
        );
    }
}
