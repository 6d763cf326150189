//! Tests keys that etcd accepts, but that are too long for Conclave.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::mvccpb::KeyValue;
use conclave_bolt::{Database, Layout, Writer};
use conclave_kv::KEY_BYTES_MAX;
use conclave_tests::solo::Solo;
use prost::Message as _;
use xtask::server::Ports;

use super::{NAME, login, peer_url, restore_member, sample};

/// Copies a database of etcd, and adds a key at revision 12. The copy has no checksum.
fn copy_with(key: &str, from: &Path, to: &Path) -> Result<()> {
    // In etcd's database, the key of a change has two parts: the revision, and the index of the
    // change within this revision.
    let change = [&12_i64.to_be_bytes()[..], b"_", &0_i64.to_be_bytes()].concat();
    let pair = KeyValue {
        key: key.to_owned().into(),
        create_revision: 12,
        mod_revision: 12,
        version: 1,
        ..KeyValue::default()
    };
    let pair = pair.encode_to_vec();
    let fill = |out: &mut dyn Write, layout| -> Result<Layout> {
        let mut database = Database::open(File::open(from)?)?;
        let mut writer = Writer::new(out, layout)?;
        for bucket in database.buckets()? {
            writer.bucket(&bucket.name)?;
            let mut entries = database.entries(&bucket)?;
            while let Some((key, value)) = entries.next()? {
                writer.put(key, value)?;
            }
            if bucket.name == b"key" {
                writer.put(&change, &pair)?;
            }
        }
        Ok(writer.finish()?)
    };
    let layout = fill(&mut io::sink(), Layout::default())?;
    fill(&mut File::create(to)?, layout)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_too_long_is_named_and_nothing_is_restored() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (file, ports) = (directory.path().join("snapshot.db"), Ports::free(1)[0]);
    let members = format!("{NAME}={}", peer_url(ports));
    let restore_with = |key: &str| {
        copy_with(key, &sample("3.7/snapshot.db"), &file)?;
        let more = ["--skip-hash-check"];
        restore_member(directory.path(), &file, NAME, ports, &members, &more)
    };
    let longest = format!("jobs/{}", "x".repeat(KEY_BYTES_MAX - 5));
    let refused = restore_with(&format!("{longest}x")).err().context("the key was accepted")?;
    let refused = refused.to_string();
    let named = format!("{:?} has {} bytes", &longest[..40], KEY_BYTES_MAX + 1);
    // A slow restore also reports its progress.
    let errors = refused.lines().filter(|line| !line.ends_with(" s)"));
    ensure!(refused.contains(&named) && errors.count() == 1, "{refused}");

    // A restore needs an empty data directory. So this restore succeeds only if the refused restore
    // has left no files.
    let told = restore_with(&longest)?;
    ensure!(told.starts_with("Restored revision 12 to "), "{told}");
    let _solo = Solo::launch_at(directory.path(), ports, &[])?.ready()?;
    let found = login(ports).await?.everything().await?;
    ensure!(found.contains(&format!("{longest}= 12/12/1/0")), "the longest key is missing");
    Ok(())
}
