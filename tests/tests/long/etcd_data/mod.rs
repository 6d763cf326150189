//! Checks that operators can move from etcd to Conclave and back: `conclave snapshot restore` reads
//! the files of all versions of etcd, `conclave import` reads a running etcd, and etcd reads the
//! snapshots of Conclave.
//!
//! `tests/etcd` contains data files of etcd, and the answers that etcd gave for this data. The
//! tests with a running etcd need its programs: `cargo xtask peers` builds them.

mod adopting;
mod archive;
mod backups;
mod bumped;
mod following;
mod importing;
mod long_keys;
mod mishaps;
mod restoring;
mod rewinds;
mod timelines;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthUserGetRequest, AuthUserListRequest,
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest,
    auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
};
use conclave_tests::{requests, solo::Solo, trial::program};
use tonic::{
    Request,
    transport::{Channel, Endpoint},
};
use xtask::{
    engine::Engine,
    server::{Cluster, Launch, Ports},
    skipped, workspace,
};

const VERSIONS: [&str; 4] = ["3.4", "3.5", "3.6", "3.7"];
/// The name of the member in all tests.
const NAME: &str = "n1";
const PATIENCE: Duration = Duration::from_secs(20);

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("etcd").join(name)
}

/// The path of one of etcd's programs. If the program is missing, records why the test is skipped
/// and returns `None`.
fn peer(name: &str) -> Option<PathBuf> {
    workspace::peer(name).inspect_err(|reason| skipped::record(&reason.to_string())).ok()
}

/// Runs a command of `conclave`.
fn conclave(arguments: &[&str]) -> Result<Output> {
    Ok(Command::new(program()?).args(arguments).stdin(Stdio::null()).output()?)
}

/// Restores data for a [`Solo`]. The restored data directory is a subdirectory of `directory`.
fn restore(directory: &Path, from: &Path, ports: Ports) -> Result<String> {
    restore_member(directory, from, NAME, ports, &format!("{NAME}={}", peer_url(ports)), &[])
}

fn peer_url(ports: Ports) -> String {
    format!("http://127.0.0.1:{}", ports.peer)
}

/// Restores data to the data directory of the member `name`. `members` lists all members of the
/// cluster, as in `--initial-cluster`.
fn restore_member(
    directory: &Path,
    from: &Path,
    name: &str,
    ports: Ports,
    members: &str,
    more: &[&str],
) -> Result<String> {
    let (from, peer) = (from.display().to_string(), peer_url(ports));
    let data_dir = directory.join(NAME).display().to_string();
    let arguments = [
        ["snapshot", "restore"],
        ["--name", name],
        ["--data-dir", &data_dir],
        ["--initial-cluster", members],
        ["--initial-advertise-peer-urls", &peer],
    ];
    let arguments: Vec<&str> = arguments.into_iter().flatten().chain([from.as_str()]).collect();
    let output = conclave(&[&arguments[..], more].concat())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "{}", text(&output.stderr));
    Ok(text(&output.stdout))
}

/// Sends requests to a server as the user `root`.
struct Root {
    channel: Channel,
    token: String,
}

impl Root {
    async fn login(endpoint: &str) -> Result<Self> {
        let channel = Endpoint::from_shared(endpoint.to_owned())?.timeout(PATIENCE).connect_lazy();
        let (name, password) = ("root".to_owned(), "secret".to_owned());
        let request = AuthenticateRequest { name, password };
        let token =
            AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token;
        Ok(Self { channel, token })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = self.token.parse().expect("a token is text");
        request.metadata_mut().insert("token", token);
        request
    }

    /// All data of a server, in the format of the text files in `tests/etcd`.
    async fn everything(&self) -> Result<String> {
        use std::fmt::Write as _;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut out = String::new();
        let mut kv = KvClient::new(self.channel.clone());
        let all = |revision| RangeRequest { revision, ..requests::everything() };
        let newest = kv.range(self.request(all(0))).await?.into_inner().header;
        for revision in 1..=newest.context("no header")?.revision {
            let found = match kv.range(self.request(all(revision))).await {
                Ok(found) => found.into_inner(),
                Err(status) if status.message().ends_with("has been compacted") => {
                    writeln!(out, "{revision}: compacted")?;
                    continue;
                }
                Err(status) => return Err(status.into()),
            };
            let pairs = found.kvs.iter().map(|kv| {
                let value = match kv.value.len() {
                    50.. => format!("{} bytes", kv.value.len()),
                    _ => text(&kv.value),
                };
                format!(
                    "{}={value} {}/{}/{}/{}",
                    text(&kv.key),
                    kv.create_revision,
                    kv.mod_revision,
                    kv.version,
                    kv.lease
                )
            });
            writeln!(out, "{revision}: {}", pairs.collect::<Vec<_>>().join(", "))?;
        }
        let mut leases = LeaseClient::new(self.channel.clone());
        let listed = leases.lease_leases(self.request(LeaseLeasesRequest {})).await?.into_inner();
        let mut ids: Vec<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        for id in ids {
            let request = self.request(LeaseTimeToLiveRequest { id, keys: true });
            let lease = leases.lease_time_to_live(request).await?.into_inner();
            // Sort the keys, because etcd returns the keys of a lease in any order.
            let mut keys: Vec<String> = lease.keys.iter().map(|key| text(key)).collect();
            keys.sort_unstable();
            writeln!(out, "lease {id}: {} s, {}", lease.granted_ttl, keys.join(","))?;
        }
        let mut auth = AuthClient::new(self.channel.clone());
        let users = auth.user_list(self.request(AuthUserListRequest {})).await?.into_inner().users;
        for name in users {
            let request = self.request(AuthUserGetRequest { name: name.clone() });
            let roles = auth.user_get(request).await?.into_inner().roles;
            writeln!(out, "user {name}: {}", roles.join(","))?;
        }
        let roles = auth.role_list(self.request(AuthRoleListRequest {})).await?.into_inner().roles;
        // Skip the role `root`, because some versions of etcd describe its permissions differently.
        for role in roles.into_iter().filter(|role| role != "root") {
            let request = self.request(AuthRoleGetRequest { role: role.clone() });
            let permissions = auth.role_get(request).await?.into_inner().perm;
            let permissions = permissions.iter().map(|allowed| {
                let kind = allowed.perm_type().as_str_name();
                format!("{kind} {}..{}", text(&allowed.key), text(&allowed.range_end))
            });
            writeln!(out, "role {role}: {}", permissions.collect::<Vec<_>>().join(","))?;
        }
        Ok(out)
    }
}

/// Starts the restored node and checks its data. `expected` is a file of `tests/etcd` with the
/// correct data.
async fn check(directory: &Path, ports: Ports, expected: &str) -> Result<Solo> {
    let solo = Solo::launch_at(directory, ports, &[])?.ready()?;
    let root = Root::login(&format!("http://127.0.0.1:{}", ports.client)).await?;
    let (found, expected) = (root.everything().await?, fs::read_to_string(sample(expected))?);
    ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");
    Ok(solo)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_of_all_versions_are_restored_with_everything() -> Result<()> {
    for version in VERSIONS {
        let directory = tempfile::tempdir()?;
        let ports = Ports::free(1)[0];
        let told = restore(directory.path(), &sample(version).join("snapshot.db"), ports)?;
        ensure!(told.starts_with("Restored revision 11 to "), "{told}");
        let mut solo = check(directory.path(), ports, "snapshot.txt").await?;
        solo.kill()?;
        solo.restart()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_killed_etcd_is_read_with_its_log() -> Result<()> {
    for version in VERSIONS {
        let directory = tempfile::tempdir()?;
        let ports = Ports::free(1)[0];
        let killed = sample(version).join("killed");
        let told = restore(directory.path(), &killed, ports)?;
        ensure!(told.contains(" changes that only the log had"), "{told}");
        check(directory.path(), ports, "killed.txt").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_restored_from_one_file_form_a_cluster() -> Result<()> {
    for engine in [Engine::Raft, Engine::Paxos] {
        let directory = tempfile::tempdir()?;
        let ports = Ports::free(3);
        let names = ["m1", "m2", "m3"];
        let members: Vec<String> = names
            .iter()
            .zip(&ports)
            .map(|(name, ports)| format!("{name}={}", peer_url(*ports)))
            .collect();
        let members = members.join(",");
        let mut running = Vec::new();
        for (name, ports) in names.into_iter().zip(&ports) {
            let (directory, from) = (directory.path().join(name), sample("3.7/snapshot.db"));
            restore_member(&directory, &from, name, *ports, &members, &[&engine.flag()])?;
            running.push(Solo::found(&directory, name, *ports, &members, engine)?);
        }
        let expected = fs::read_to_string(sample("snapshot.txt"))?;
        for (member, ports) in running.iter_mut().zip(&ports) {
            member.wait_ready()?;
            ensure!(login(*ports).await?.everything().await? == expected);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_continues_with_a_snapshot_of_conclave() -> Result<()> {
    let (Some(etcd), Some(etcdutl)) = (peer("etcd"), peer("etcdutl")) else { return Ok(()) };
    // `conclave` and `etcdctl` accept the same arguments for `snapshot save`.
    let savers = [Some(program()?), peer("etcdctl")];
    for (from, expected) in [("3.7/snapshot.db", "snapshot.txt"), ("3.7/killed", "killed.txt")] {
        let directory = tempfile::tempdir()?;
        let ports = Ports::free(2);
        restore(directory.path(), &sample(from), ports[0])?;
        let _solo = check(directory.path(), ports[0], expected).await?;
        let endpoint = format!("--endpoints=127.0.0.1:{}", ports[0].client);
        let expected = fs::read_to_string(sample(expected))?;
        for (at, saver) in savers.iter().flatten().enumerate() {
            let file = directory.path().join(format!("saved-{at}.db")).display().to_string();
            let saved = Command::new(saver)
                .args(["snapshot", "save", &file, &endpoint, "--user=root:secret"])
                .output()?;
            ensure!(saved.status.success(), "{}", String::from_utf8_lossy(&saved.stderr));

            let status = |program: &Path| -> Result<serde_json::Value> {
                let arguments = ["snapshot", "status", &file, "--write-out=json"];
                Ok(serde_json::from_slice(&Command::new(program).args(arguments).output()?.stdout)?)
            };
            ensure!(status(&program()?)? == status(&etcdutl)?, "{}", status(&program()?)?);
            let data_dir = directory.path().join(format!("etcd-{at}")).display().to_string();
            let restored = Command::new(&etcdutl)
                .args(["snapshot", "restore", &file, "--data-dir", &data_dir])
                .env("ETCD_VERIFY", "all")
                .output()?;
            ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
            let _etcd = start_etcd(&etcd, &data_dir, ports[1])?;
            let found = login(ports[1]).await?.everything().await?;
            ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");
        }
    }
    Ok(())
}

/// Logs in as soon as the server answers.
async fn login(ports: Ports) -> Result<Root> {
    let endpoint = format!("http://127.0.0.1:{}", ports.client);
    Ok(testbed::retry("a login", async || Root::login(&endpoint).await).await)
}

/// Starts etcd without waiting for it. The member has the name that `etcdutl` uses by default.
fn start_etcd(program: &Path, data_dir: &str, ports: Ports) -> Result<Cluster> {
    let members = format!("--initial-cluster=default={}", peer_url(ports));
    Launch::at(&[ports])
        .program(program)
        .flags(["--name=default", "--data-dir", data_dir, &members])
        .spawn()
}

#[test]
fn damaged_and_foreign_files_are_refused_in_one_line() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("snapshot.db");
    let intact = fs::read(sample("3.7/snapshot.db"))?;
    let shown = file.display().to_string();
    let refusal = |bytes: &[u8], more: &[&str]| -> Result<String> {
        fs::write(&file, bytes)?;
        let data_dir = directory.path().join("data").display().to_string();
        let arguments = ["snapshot", "restore", &shown, "--data-dir", &data_dir];
        let output = conclave(&[&arguments[..], more].concat())?;
        let text = String::from_utf8(output.stderr)?;
        // A slow restore also reports its progress.
        let errors = text.lines().filter(|line| !line.ends_with(" s)"));
        ensure!(!output.status.success() && errors.count() == 1, "{text}");
        ensure!(!Path::new(&data_dir).join("IDENTITY").exists(), "{text}");
        Ok(text.replace(&shown, "FILE"))
    };
    for at in (0..intact.len()).step_by(4096) {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        let text = refusal(&damaged, &[])?;
        ensure!(
            text.starts_with("conclave: FILE is damaged: its contents have the SHA-256 "),
            "{text}"
        );
    }
    for length in (0..intact.len()).step_by(4096) {
        let text = refusal(&intact[..length], &[])?;
        let is_named = text.contains("the file is cut off") || text.contains("no bbolt database");
        ensure!(is_named || length + 4096 > intact.len(), "{length}: {text}");
    }
    let without_hash = &intact[..intact.len() - 32];
    ensure!(refusal(without_hash, &[])?.contains("add --skip-hash-check"));
    ensure!(refusal(b"hello", &[])?.contains("FILE: this is no bbolt database"));
    ensure!(refusal(&intact, &["--bump-revision=5"])?.contains("need each other"));
    Ok(())
}
