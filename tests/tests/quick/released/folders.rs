//! Uses the folders that `conclave init` of the releases has written, each with its cluster.
//!
//! The data directory of the only node has no checkpoint, so its log also replays the rise of the
//! feature level. The tests begin with `init renew`, because the stored certificates expire.

use std::{fs, path::Path};

use anyhow::Result;
use conclave_client::{Client, Config, Tls};
use conclave_tests::{solo::Solo, trial::program};
use testbed::{LIMIT, retry};
use xtask::{
    server::{Launch, Ports},
    workspace::copy_dir,
};

use crate::released::{
    answers::Answers,
    run,
    samples::{is_wanted, pack, released, unpack},
    writing::write_keys,
};

/// The ports in the stored folders. Only the writer listens on them.
const PORTS: Ports = Ports { client: 23998, peer: 23999 };

fn start(program: &Path, directory: &Path, ports: Ports) -> Result<Solo> {
    let launch = Launch::at(&[ports]).program(program).dir(directory);
    Ok(Solo(launch.folder(Some(&directory.join("cluster"))).start()?))
}

/// A client with the credentials in a directory of the folder.
fn client(node: &Solo, credentials: &str) -> Result<Client> {
    let file = |name| node.0.dir().join("cluster").join(credentials).join(name);
    let certificate = Some((file("tls.crt"), file("tls.key")));
    let tls = Tls { authorities: Some(file("ca.crt")), certificate, ..Tls::default() };
    Ok(Client::secured(Config::of([node.endpoint()]), &tls)?.with_timeout(LIMIT))
}

async fn answers(node: &Solo) -> Result<Answers> {
    Answers::read(&client(node, "admin")?, 7, |store| store.as_administrator()).await
}

/// Moves the node of a folder to free ports. It still advertises its stored peer address.
fn move_node(directory: &Path, ports: Ports) -> Result<()> {
    let address = |port| format!("127.0.0.1:{port}");
    let listen = |port| format!("LISTEN_PEER_URLS=https://{}", address(port));
    let field = |port| format!("\"client_port\": {port}");
    for file in ["cluster/cluster.json", "cluster/nodes/n1/conclave.env"] {
        let text = fs::read_to_string(directory.join(file))?
            .replace(&address(PORTS.client), &address(ports.client))
            .replace(&field(PORTS.client), &field(ports.client))
            .replace(&listen(PORTS.peer), &listen(ports.peer));
        fs::write(directory.join(file), text)?;
    }
    Ok(())
}

async fn use_folder(commit: &str) -> Result<()> {
    let directory = unpack(&format!("folder-{commit}"))?;
    let program = program()?;
    let conclave = |words: &str| run(&program, directory.path(), words);
    let ports = Ports::free(1)[0];
    move_node(directory.path(), ports)?;
    conclave("init renew")?;
    let node = start(&program, directory.path(), ports)?;
    answers(&node).await?.check(&Answers::saved(directory.path())?)?;

    conclave("init finish --store=new")?;
    client(&node, "stores/new")?.put("key", "").await?;
    conclave("init viewer bob")?;
    let Ports { client: port, peer } = Ports::free(1)[0];
    conclave(&format!("init add n2=127.0.0.1:{port}:{peer} --dry-run"))?;
    // The cluster must refuse the key that the release has made, and accept its successor.
    // A client reads its files again when they change, so this one needs a copy.
    copy_dir(&directory.path().join("cluster/admin"), &directory.path().join("former"))?;
    let former = client(&node, "../former")?;
    former.get("key").await?;
    conclave("init revoke admin")?;
    client(&node, "admin")?.get("key").await?;
    let former = former.with_timeout(LIMIT / 60);
    retry("the former key is refused", async || former.get("key").await.err().ok_or("served"))
        .await;
    conclave("init rotate begin").map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_work_in_a_folder_of_1d915abc() -> Result<()> {
    use_folder("1d915abc").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_work_in_a_folder_of_1b99059a_with_a_revoked_key() -> Result<()> {
    use_folder("1b99059a").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_work_in_a_folder_of_37b70fd9_with_a_revoked_key() -> Result<()> {
    use_folder("37b70fd9").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "no check: writes samples, with the programs of the releases"]
async fn write_the_folders() -> Result<()> {
    for (commit, can_revoke) in [("1d915abc", false), ("1b99059a", true), ("37b70fd9", true)] {
        let name = format!("folder-{commit}");
        if !is_wanted(&name) {
            continue;
        }
        let directory = tempfile::tempdir()?;
        let program = released("conclave", commit)?;
        let conclave = |words: &str| run(&program, directory.path(), words);
        conclave(&format!("init n1=127.0.0.1:{}:{}", PORTS.client, PORTS.peer))?;
        let mut node = start(&program, directory.path(), PORTS)?;
        conclave("init finish --store=shop")?;
        conclave("init viewer ann")?;
        if can_revoke {
            conclave("init revoke ann")?;
        }
        write_keys(&client(&node, "stores/shop")?, 1).await?;
        answers(&node).await?.save(directory.path())?;
        node.kill()?;
        pack(directory.path(), &name)?;
    }
    Ok(())
}
