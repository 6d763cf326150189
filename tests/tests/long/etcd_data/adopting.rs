//! Starts nodes on directories of etcd, and runs the commands that their errors recommend.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use conclave_client::Client;
use conclave_tests::{solo::Solo, trial::program};
use tempfile::TempDir;
use xtask::{
    server::{Launch, Ports},
    workspace,
};

use super::{NAME, PATIENCE, conclave, login, peer, peer_url, sample};

/// Runs the first command that `message` has in backquotes, through a shell. Returns its output.
pub(super) fn follow(message: &str) -> Result<String> {
    let command = message.split('`').nth(1).with_context(|| format!("no command: {message}"))?;
    let script = format!("conclave() {{ \"$0\" \"$@\"; }}; {command}");
    let output = Command::new("sh").args(["-c", &script]).arg(program()?).output()?;
    ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// A directory whose path a shell command must quote.
fn awkward_directory() -> Result<TempDir> {
    Ok(TempDir::with_prefix("ann's $data ")?)
}

fn endpoint(ports: Ports) -> String {
    format!("http://127.0.0.1:{}", ports.client)
}

fn client(ports: Ports) -> Result<Client> {
    Ok(Client::connect([endpoint(ports)])?.with_timeout(PATIENCE))
}

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// The flags of the member `at`, if its `--initial-cluster` lists the members with these ports.
fn member_flags(directory: &Path, at: usize, listed: &[Ports]) -> Vec<String> {
    let members = listed.iter().enumerate().map(|(at, of)| format!("m{at}={}", peer_url(*of)));
    vec![
        format!("--name=m{at}"),
        format!("--initial-cluster={}", members.collect::<Vec<_>>().join(",")),
        format!("--initial-advertise-peer-urls={}", peer_url(listed[at])),
        flag("data-dir", &directory.join("data")),
        flag("wal-dir", &directory.join("wal")),
    ]
}

fn place_member(from: &str, data_dir: &Path) -> Result<()> {
    workspace::copy_dir(&sample(from).join("member"), &data_dir.join("member"))?;
    Ok(())
}

async fn serves_snapshot(ports: Ports) -> Result<()> {
    let found = login(ports).await?.everything().await?;
    ensure!(found == fs::read_to_string(sample("snapshot.txt"))?, "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fresh_restore_is_adopted_once_and_older_data_is_set_aside() -> Result<()> {
    let directory = awkward_directory()?;
    let data_dir = directory.path().join(NAME);
    fs::create_dir(&data_dir)?;
    fs::write(data_dir.join("config"), "of another program")?;
    // This job has copied the contents of `member`, instead of the directory itself.
    workspace::copy_dir(&sample("3.4/restored/member"), &data_dir)?;
    let (logs, two) = (tempfile::tempdir()?, Ports::free(2));
    let mut flags = member_flags(directory.path(), 0, &two);
    flags.extend([flag("data-dir", &data_dir), "--initial-cluster-state=existing".to_owned()]);
    let mut refused = Solo::launch_at(logs.path(), two[0], &flags)?;
    follow(&refused.ended(0)?.line)?;
    let told = refused.restart_refused()?.line;
    ensure!(told.contains("the flags describe a larger cluster"), "{told}");
    let mut solo = Solo::start(directory.path())?;
    let ports = solo.ports();
    serves_snapshot(ports).await?;
    let root = client(ports)?.as_user("root", "secret");
    root.put("later", "1").await?;
    solo.kill()?;
    solo.restart()?;
    ensure!(root.get("later").await?.is_some(), "the restore was adopted twice");

    solo.kill()?;
    place_member("3.7/restored", &data_dir)?;
    solo.restart()?;
    serves_snapshot(ports).await?;
    solo.kill()?;
    ensure!(data_dir.join("config").exists() && !data_dir.join("member").exists());
    let older = data_dir.join("set-aside-2");
    let of_older =
        Solo::launch_at(directory.path(), ports, &[flag("data-dir", &older)])?.ready()?;
    ensure!(root.get("later").await?.is_some(), "the older data is lost");

    // Damaged data does not prevent a restore.
    drop(of_older);
    fs::remove_dir_all(data_dir.join("log"))?;
    place_member("3.7/restored", &data_dir)?;
    solo.restart()?;
    serves_snapshot(ports).await
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_named_stores_nor_data_that_etcd_has_used_are_replaced() -> Result<()> {
    let directory = awkward_directory()?;
    let mut solo = Solo::start(directory.path())?;
    let (ports, data_dir) = (solo.ports(), solo.data_dir());
    let store = |verb| {
        let output = conclave(&["store", verb, "t1", "--endpoints", &endpoint(ports)])?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    store("create")?;
    solo.kill()?;
    for (from, why) in [("3.7/restored", "the store \"t1\""), ("3.7/killed", "both etcd and")] {
        place_member(from, &data_dir)?;
        let told = solo.restart_refused()?.line;
        ensure!(told.contains(why), "{told}");
        follow(told.splitn(3, '`').last().context("no second command")?)?;
        fs::remove_dir_all(data_dir.join("conclave"))?;
        follow(&told)?;
    }
    solo.restart()?;
    store("delete")?;
    store("purge")?;
    solo.kill()?;
    place_member("3.7/restored", &data_dir)?;
    solo.restart()?;
    serves_snapshot(ports).await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_restores_of_etcdutl_become_one_cluster() -> Result<()> {
    let Some(etcdutl) = peer("etcdutl") else { return Ok(()) };
    let (root, ports) = (awkward_directory()?, Ports::free(3));
    let mut members = Vec::new();
    for at in 0..3 {
        let directory = root.path().join(at.to_string());
        let restored = Command::new(&etcdutl)
            .args(["snapshot", "restore"])
            .arg(sample("3.7/snapshot.db"))
            .args(member_flags(&directory, at, &ports))
            .output()?;
        ensure!(restored.status.success(), "{restored:?}");
        // As with kubeadm, each member lists only the members that existed when it joined.
        let flags = member_flags(&directory, at, &ports[..=at]);
        members.push(Solo::launch_at(&directory, ports[at], &flags)?);
    }
    for member in &mut members {
        member.wait_ready()?;
        serves_snapshot(member.ports()).await?;
    }
    is_one_cluster(&ports, &["--user=root:secret"])
}

fn is_one_cluster(ports: &[Ports], more: &[&str]) -> Result<()> {
    let endpoints = ports.iter().map(|of| endpoint(*of)).collect::<Vec<_>>().join(",");
    let status = conclave(&[&["status", "--endpoints", &endpoints], more].concat())?;
    ensure!(status.stdout.starts_with(b"All is well: 3 members"), "{status:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_three_stopped_members_of_etcd_leads_to_one_cluster() -> Result<()> {
    let Some(etcd) = peer("etcd") else { return Ok(()) };
    let (root, ports) = (awkward_directory()?, Ports::free(3));
    let directories = ["0", "1", "2"].map(|name| root.path().join(name));
    let mut old = Vec::new();
    for (at, directory) in directories.iter().enumerate() {
        let launch =
            Launch::at(&[ports[at]]).program(&etcd).flags(member_flags(directory, at, &ports));
        // With this limit, etcd writes each change to its database at once.
        old.push(launch.flags(["--backend-batch-limit=1"]).spawn()?);
    }
    for of in &ports {
        client(*of)?.get("ready").await?;
    }
    // One member misses a write. The first member may still forward to it, so it reads first.
    old.pop();
    client(ports[0])?.get("ready").await?;
    client(ports[0])?.put("last", "1").await?;
    client(ports[1])?.get("last").await?;
    drop(old);

    let flags = |at: usize| member_flags(&directories[at], at, &ports[..=at]);
    let advice = |at: usize| {
        let logs = tempfile::tempdir()?;
        let refusal = Solo::launch_at(logs.path(), ports[at], &flags(at))?.ended(0)?;
        anyhow::Ok(refusal.line)
    };
    let restored_id = |told: &str| {
        let output = follow(told)?;
        let id = output.split_once("Cluster id ").and_then(|(_, rest)| rest.split_once(';'));
        anyhow::Ok(id.context("no cluster id")?.0.to_owned())
    };
    let (id, lagging) = (restored_id(&advice(0)?)?, advice(2)?);
    ensure!(restored_id(&advice(1)?)? == id, "equal data gives different clusters");
    ensure!(restored_id(&lagging)? != id, "different data gives the same cluster");
    // The advice for different ids: use a copy of the directory with the longest log.
    fs::remove_dir_all(&directories[2])?;
    for part in ["data", "wal"] {
        workspace::copy_dir(&directories[0].join(part), &directories[2].join(part))?;
        fs::remove_dir_all(directories[2].join(part).join("conclave"))?;
    }
    ensure!(restored_id(&lagging)? == id);

    let mut members = Vec::new();
    for (at, directory) in directories.iter().enumerate() {
        let mut flags = flags(at);
        flags.push(flag("data-dir", &directory.join("data/conclave")));
        flags.push(flag("wal-dir", &directory.join("wal/conclave")));
        members.push(Solo::launch_at(directory, ports[at], &flags)?);
    }
    for member in &mut members {
        member.wait_ready()?;
        ensure!(client(member.ports())?.get("last").await?.is_some());
    }
    is_one_cluster(&ports, &[])
}

/// `tests/etcd/README.md` lists the requests.
#[tokio::test(flavor = "multi_thread")]
async fn unusual_but_harmless_requests_to_etcd_do_not_stop_a_restore() -> Result<()> {
    for from in ["3.4/unusual", "3.7/unusual"] {
        let (directory, ports) = (awkward_directory()?, Ports::free(1)[0]);
        let data_dir = directory.path().join(NAME);
        place_member(from, &data_dir)?;
        follow(&Solo::launch_at(directory.path(), ports, &[])?.ended(0)?.line)?;
        let flags = [flag("data-dir", &data_dir.join("conclave"))];
        let _solo = Solo::launch_at(directory.path(), ports, &flags)?.ready()?;
        let found = login(ports).await?.everything().await?;
        let expected = "1: \n2: a=1 2/2/1/0\n3: a=1 2/2/1/0, b=2 3/3/1/0\nuser ann: both\n\
                        user root: root\nrole both: READ a..,READWRITE a..c\n";
        ensure!(found == expected, "{from}: {found}");
        // The restored store is compacted to 0, too. Its own snapshot must be usable.
        let file = directory.path().join("saved.db");
        let (name, url) = (file.display().to_string(), endpoint(ports));
        conclave(&["snapshot", "save", &name, "--user=root:secret", "--endpoints", &url])?;
        super::restore(&directory.path().join("again"), &file, ports)?;
    }
    Ok(())
}
