//! Tests damaged snapshots. Every reader of a snapshot must notice any damage, and must name the
//! file in its error.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use conclave_api::etcdserverpb::PutRequest;
use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId, Slot};
use conclave_datadir::snapshot_file::{self, HashCheck, SnapshotFile, SnapshotFileError};
use conclave_kv::command::{self, Revision};
use conclave_kv::snapshot_file::{LogPosition, Summary, summarize};
use conclave_kv::{Machine, Options};
use conclave_node::Config;
use conclave_node::restore::{self, restore};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

const PAGE_BYTES: usize = 4096;

/// Saves a store with this number of keys.
fn save(file: &Path, keys: u64) {
    let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
    let (mut machine, reader) = Machine::open(store, Options::default()).unwrap();
    for slot in 1..=keys {
        let (key, value) = (format!("key-{slot}").into(), vec![slot as u8; 1000].into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        let payload = command::put(Revision::Next, &put);
        let (ballot, id) = (Ballot::term(1), ProposalId::NONE);
        let entry = Entry { slot: Slot(slot), ballot, kind: Kind::Command, id, payload };
        machine.apply(&[entry], &|_| false, &mut Vec::new());
    }
    let directory = file.parent().unwrap();
    let mut export = snapshot_file::export(&reader, LogPosition::default(), directory).unwrap();
    snapshot_file::save(file, |out| {
        snapshot_file::write(&mut export, out).unwrap();
        Ok::<_, SnapshotFileError>(())
    })
    .unwrap();
}

/// Checks a snapshot in the same way as `conclave snapshot status`.
fn status(file: &Path) -> Result<Summary, String> {
    let mut found =
        SnapshotFile::open(file, HashCheck::IfPresent).map_err(|why| why.to_string())?;
    summarize(&mut found.database).map_err(|why| why.to_string())
}

#[test]
fn a_snapshot_with_a_damaged_or_missing_page_is_refused_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let [file, copy, data_dir] =
        ["snapshot.db", "copy.db", "data"].map(|name| directory.path().join(name));
    save(&file, 80);
    let (intact, summary) = (fs::read(&file).unwrap(), status(&file).unwrap());
    assert!(summary.keys == 80 && intact.len() > 20 * PAGE_BYTES, "{summary:?}");
    let config = Config { data_dir: data_dir.clone(), ..Config::default() };
    let options = restore::Options { hash_check: HashCheck::Required, revision_bump: 0 };

    let check = |at: usize, damaged: &[u8]| {
        let refused = |file: &Path, why: String| {
            let defects = [
                "is damaged: its contents have the SHA-256 ",
                "the file is cut off: ",
                "this is no bbolt database",
                "has no SHA-256 at its end, so it may be incomplete",
            ];
            let names = why.starts_with(file.to_str().unwrap());
            assert!(names && defects.iter().any(|defect| why.contains(defect)), "at {at}: {why}");
        };
        fs::write(&file, damaged).unwrap();
        match status(&file) {
            // `status` may accept only one kind of damage: the checksum is cut off, but the
            // database is complete.
            Ok(found) => assert!(found == summary && intact.starts_with(damaged), "at {at}"),
            Err(why) => refused(&file, why),
        }
        refused(&file, restore(&config, &file, options).unwrap_err().to_string());
        // Members write their back-ups with `save`, so `save` must also notice the damage.
        let saved = snapshot_file::save(&copy, |out| {
            out.write_all(damaged).unwrap();
            Ok::<_, SnapshotFileError>(())
        });
        refused(&copy, saved.unwrap_err().to_string());
    };
    for at in (0..intact.len()).step_by(PAGE_BYTES) {
        let page = at..intact.len().min(at + PAGE_BYTES);
        let (mut flipped, mut zeroed) = (intact.clone(), intact.clone());
        flipped[at] ^= 1;
        zeroed[page].fill(0);
        check(at, &flipped);
        check(at, &zeroed);
        check(at, &intact[..at]);
    }
    assert!(!data_dir.exists() && !copy.exists(), "refused data leaves no files");
}
