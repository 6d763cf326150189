//! `conclave archive keygen` and `encrypt`: make keys, and give them to a cluster.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    process::ExitCode,
};

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    output::Format,
    store::{calls, client},
    uploads,
};
use conclave_api::conclave::v1 as pb;
use conclave_encryption::{Recipients, new_key_pair, shortened};
use serde_json::json;

const POST_QUANTUM: Flag =
    Flag::switch("post-quantum", "Make a key that also resists quantum computers.");

pub(crate) const KEYGEN: Command = Command {
    name: "archive keygen",
    operands: &["FILE"],
    summary: "Write a new private key to a file, and print its public key.",
    connects: false,
    flags: &[POST_QUANTUM],
    run: Run::Plain(keygen),
};

pub(crate) const ENCRYPT: Command = Command {
    name: "archive encrypt",
    operands: &["KEY..."],
    summary: "Encrypt the archive and the back-ups to these public keys from now on. Older data \
              keeps its keys.",
    connects: true,
    flags: &[],
    run: Run::Plain(encrypt),
};

fn keygen(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, path) = (Format::of(arguments)?, &arguments.operands()[0]);
    let (public, private) = new_key_pair(arguments.is_on(POST_QUANTUM.name));
    let failed = |error| format!("cannot create {path:?}: {error}; choose another file");
    let mut file =
        File::options().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
    let written = file.write_all(private.as_bytes()).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path))).map_err(failed)?;
    format.print(&json!({ "archive_recipient": public }), || format!("{public}\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn encrypt(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    // Without quotes, a shell splits `# age1…` into two operands. This key must stay unused.
    if arguments.operands().iter().any(|word| word.starts_with('#') && !word.contains('\n')) {
        return Err(UsageError::Contradiction("put a list with comments in double quotes").into());
    }
    let keys = Recipients::normalize(&arguments.operands().join("\n"))?;
    let mut change = pb::ClusterChange::default();
    (change.archive_recipients, change.replace_recipients) = (keys.clone(), true);
    block_on(async {
        let client = client(arguments).await?;
        calls::set_cluster(&client, change).await?;
        if calls::list(&client, "").await?.archive_recipients() != keys {
            return Err("the cluster has other keys: check `conclave store list`".into());
        }
        uploads::await_recipients(&client, Vec::new()).await
    })?;
    format.print(&json!({ "archive_recipient": keys }), || {
        format!(
            "New data is encrypted to {}, except in stores with keys of their own.\n\
             Older data is unchanged. Keep its private keys until it has expired.\n",
            shortened(&keys)
        )
    })?;
    Ok(ExitCode::SUCCESS)
}
