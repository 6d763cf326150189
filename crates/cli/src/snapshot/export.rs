//! `conclave snapshot export`: saves a store from the data directory of a stopped member.

use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    output::{Format, bytes},
    progress::Progress,
};
use conclave_datadir::restorer::Restorer;
use serde_json::json;

pub(crate) const COMMAND: Command = Command {
    name: "snapshot export",
    operands: &["DATA_DIR", "STORE", "FILE"],
    summary: "Save a store from the data directory of a stopped member. This needs no quorum. For \
              a deleted store, give its id.",
    connects: false,
    flags: &[],
    run: Run::WithRestorer(run),
};

fn run(arguments: &Arguments, restorer: &dyn Restorer) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let [data_dir, store, file] = [0, 1, 2].map(|index| &arguments.operands()[index]);
    let _progress = Progress::begin(&format!("saving {store}"));
    let size_bytes = restorer.export(Path::new(data_dir), store, Path::new(file))?;
    format.print(&json!({ "file": file, "size_bytes": size_bytes }), || {
        format!("Snapshot saved at {file} ({})\n", bytes(size_bytes))
    })?;
    Ok(ExitCode::SUCCESS)
}
