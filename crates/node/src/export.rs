//! Saves a store from the data directory of a stopped member, for `conclave snapshot export`.

use std::{error::Error, fs, os::unix::fs::MetadataExt as _, path::Path};

use conclave_config::layout::IDENTITY;
use conclave_datadir::{DataDir, snapshot_file};
use conclave_multistore::Survivor;

type Failure = Box<dyn Error + Send + Sync>;

/// Returns the size of the file.
pub(crate) fn export(path: &Path, store: &str, file: &Path) -> Result<u64, Failure> {
    // The log and the states create files when they open. The member could not use those of root.
    let owner = fs::metadata(path.join(IDENTITY)).map(|identity| identity.uid());
    if owner.is_ok_and(|owner| owner != rustix::process::geteuid().as_raw()) {
        let remedy = "run this command as that user, for example with `sudo -u conclave`";
        return Err(format!("{} belongs to another user: {remedy}", path.display()).into());
    }
    let (data_dir, bootstrap, engine) = DataDir::open_stopped(path)?;
    let survivor = Survivor::open(bootstrap, &data_dir, engine)?;
    let saved = survivor.read_store(store, |reader, log, protection| {
        snapshot_file::save_large(file, |out| {
            let mut export = snapshot_file::export(reader, log, path)?;
            protection.add_to(&mut export)?;
            Ok::<_, Failure>(snapshot_file::write(&mut export, out)?)
        })
    })?;
    let (size_bytes, is_suspect) = saved.ok_or_else(|| {
        format!("this member has no replica of the store {store:?}: check the name, or try another")
    })?;
    let size_bytes = size_bytes?;
    // The file stays, because it can be the last copy.
    if is_suspect {
        let why = "this member has found its data of the store wrong or damaged";
        let remedy = "use the file only if no other member has the store";
        return Err(format!("{} is saved, but {why}: {remedy}", file.display()).into());
    }
    Ok(size_bytes)
}
