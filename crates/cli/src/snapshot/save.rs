//! `conclave snapshot save`: saves one store to a file.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::{Connection, block_on},
    output::{Format, bytes},
    progress::Progress,
};
use conclave_api::etcdserverpb::SnapshotRequest;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::metadata::NAMES_STORES_HEADER;
use conclave_datadir::snapshot_file;
use serde::Serialize;
use tonic::metadata::MetadataValue;

pub(crate) const COMMAND: Command = Command {
    name: "snapshot save",
    operands: &["FILE"],
    summary: "Save one store to a file in etcd's format. A cluster with named stores needs \
              --store, or the credentials of a tenant.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

#[derive(Serialize)]
struct Saved<'a> {
    file: &'a Path,
    size_bytes: u64,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let connection = Connection::of(arguments)?;
    let format = Format::of(arguments)?;
    let file = Path::new(&arguments.operands()[0]);
    let mut progress = None;
    let size_bytes = snapshot_file::save_large(file, |out| {
        progress.insert(receive(&connection, out)?).set("checking the file");
        Ok::<_, Failure>(())
    })?;
    let saved = Saved { file, size_bytes };
    format.print(&saved, || {
        format!("Snapshot saved at {} ({})\n", file.display(), bytes(saved.size_bytes))
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Receives a snapshot from a member, and writes it to `out`. The progress begins with the
/// member's answer, so a wrong endpoint causes only one line.
fn receive(connection: &Connection, out: &mut dyn Write) -> Result<Progress, Failure> {
    block_on(async {
        let client = connection.client().await?;
        let mut pieces = client
            .ask(SnapshotRequest {}, |channel, mut request| async move {
                request
                    .metadata_mut()
                    .insert(NAMES_STORES_HEADER, MetadataValue::from_static("true"));
                MaintenanceClient::new(channel).snapshot(request).await
            })
            .await?;
        let (progress, mut received) = (Progress::begin("the member prepares the snapshot"), 0u64);
        while let Some(piece) = pieces.message().await? {
            out.write_all(&piece.blob)?;
            received += piece.blob.len() as u64;
            progress.count("received", received, received.saturating_add(piece.remaining_bytes));
        }
        Ok(progress)
    })
}
