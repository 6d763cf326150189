//! The actions and checks for keys that get lost, certificates that expire, and new authorities.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use conclave_catalog::VIEWER;
use conclave_platform::{clock, net::TcpStream};
use conclave_tests::{
    access::{DEFAULT, ROOT},
    processes::start,
};
use conclave_tls::{Certificate, Client, ClientSettings, KeyPair, Protocol};
use testbed::until;
use tokio::{
    io::AsyncReadExt as _,
    time::{sleep, timeout},
};

use crate::whole::{
    checks::is_well,
    cluster::{Cluster, SECOND, Said},
    faults::files,
    go_client::GoClient,
    model::State,
    operator::Operator,
    refusals::reason_of,
    service::Promise,
};

const TWO_WEEKS: Duration = Duration::from_secs(14 * 86_400);
const METRIC: &str = "conclave_certificate_expiry_timestamp_seconds{port=\"client\"}";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// The operator no longer has the folder `admin`.
    AdministratorLost,
    AdministratorCopied,
    Viewer,
}

/// Whether a port closes a connection with the certificate `STEM.crt` at once.
async fn is_refused(stem: &Path, port: u16) -> Result<bool> {
    let key_pair =
        KeyPair::Files { certificate: stem.with_extension("crt"), key: stem.with_extension("key") };
    let settings = ClientSettings {
        key_pair: Some(key_pair),
        servers: None,
        server_name: None,
        protocol: Protocol::default(),
    };
    let stream = TcpStream::connect(format!("127.0.0.1:{port}")).await?;
    let mut stream = Client::new(settings, &[])?.connect(stream, "127.0.0.1").await?;
    let answer = timeout(SECOND, stream.read_u8()).await;
    Ok(matches!(answer, Ok(Err(_))))
}

impl Cluster {
    async fn presented(&self, node: usize) -> Result<Certificate> {
        let stream = self.certificates.connect(ROOT, self.ports[node].client).await?;
        let chain = stream.get_ref().1.peer_certificates().context("no certificate")?;
        Ok(Certificate::parse(&chain[0])?)
    }

    /// Checks one node of a cluster that is well. Each call takes another node.
    pub(crate) async fn check_certificates(&self) -> Result<()> {
        let node = testbed::elapsed().as_millis() as usize % self.nodes.len();
        let expires = self.presented(node).await?.expires();
        ensure!(expires > clock::wall() + TWO_WEEKS, "check health: a certificate expires soon");
        for dir in &self.revoked {
            let is_refused = is_refused(&dir.join("tls"), self.ports[node].client).await?;
            ensure!(is_refused, "check access: the revoked {dir:?} works at {}", self.names[node]);
        }
        Ok(())
    }

    /// Checks that no running node accepts the peer certificate on a former machine.
    pub(crate) async fn check_peer_refused(&self, machine: &Path) -> Result<()> {
        let running =
            self.nodes.iter().position(|node| !node.has_ended()).context("no node runs")?;
        let own = self.machine_dir(running).join("peer");
        let is_closed = is_refused(&own, self.ports[running].peer).await?;
        ensure!(!is_closed, "check access: the key of a member is refused");
        for (node, ports) in self.nodes.iter().zip(&self.ports) {
            ensure!(
                node.has_ended() || is_refused(&machine.join("peer"), ports.peer).await?,
                "check access: {} accepts the key in {machine:?}",
                node.machine()
            );
        }
        Ok(())
    }

    pub(crate) async fn run_with(&self, credentials: &Path, words: &str) -> Said {
        let words = format!(
            "{words} --endpoints={} --cacert={} --cert={2}/tls.crt --key={2}/tls.key",
            self.endpoints().join(","),
            self.certificates.path("ca.pem").display(),
            credentials.display(),
        );
        Said::by(&start(&words)).await
    }
}

impl Operator {
    fn copy_credentials(&mut self, dir: &Path) -> Result<PathBuf> {
        let copy = self.new_path();
        fs::create_dir(&copy)?;
        for file in ["tls.crt", "tls.key"] {
            fs::copy(dir.join(file), copy.join(file))?;
        }
        Ok(copy)
    }

    pub(crate) async fn lose_any_key(&mut self, at: usize) -> Result<()> {
        let all = [Loss::AdministratorLost, Loss::AdministratorCopied, Loss::Viewer];
        let loss = *self.random.pick(&all);
        // An old copy without the viewer's directory may have become the cluster's folder.
        let viewer = self.clusters[at].folder().join("viewers").join(VIEWER);
        if loss == Loss::Viewer && !viewer.exists() {
            return Ok(());
        }
        self.lose_key(at, loss).await
    }

    async fn lose_key(&mut self, at: usize, loss: Loss) -> Result<()> {
        let holder = match loss {
            Loss::Viewer => format!("viewers/{VIEWER}"),
            _ => "admin".to_owned(),
        };
        let dir = self.clusters[at].folder().join(&holder);
        let copy = self.copy_credentials(&dir)?;
        if loss == Loss::AdministratorLost {
            self.settle(at).await?;
            self.copy_folder(at)?;
            fs::remove_dir_all(dir)?;
            self.achieve(at, "init renew").await?;
        } else {
            self.init(at, &format!("init revoke {holder}")).await?;
        }
        if loss == Loss::Viewer {
            self.init(at, &format!("init viewer {VIEWER}")).await?;
        }
        self.clusters[at].take_credentials()?;
        self.clusters[at].revoked.push(copy);
        sleep(2 * SECOND).await;
        Ok(())
    }

    /// Lets one node have a certificate that expires soon, and renews it.
    pub(crate) async fn age_certificates(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let node = self.random.index(self.clusters[at].nodes.len());
        self.achieve(at, "init renew --days=5").await?;
        self.clusters[at].deliver(node)?;
        sleep(2 * SECOND).await;
        let expires = self.clusters[at].presented(node).await?.expires();
        self.achieve(at, "init renew --days=365").await?;
        // The node cannot use the renewed certificates of another node, and keeps the old ones.
        let cluster = &self.clusters[at];
        let other = cluster.folder().join("nodes").join(&cluster.names[(node + 1) % 3]);
        for file in ["server.crt", "peer.crt"] {
            fs::copy(other.join(file), cluster.machine_dir(node).join(file))?;
        }
        sleep(2 * SECOND).await;
        let status = cluster.run("status").await;
        ensure!(
            !is_well(&status) && status.text.contains("certificate that expires"),
            "check health: a certificate expires soon: {}",
            status.text
        );
        let [shown] = cluster.metrics(&cluster.ports[node], [METRIC]).await?;
        let expires = expires.duration_since(UNIX_EPOCH)?.as_secs();
        ensure!(shown as u64 == expires, "check health: {METRIC} is {shown}, not {expires}");
        cluster.deliver_all()?;
        self.settle(at).await
    }

    pub(crate) async fn change_authorities(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let old = self.copy_credentials(&self.clusters[at].folder().join("admin"))?;
        let clients = [GoClient::new(&self.clusters[at], DEFAULT, ROOT)?];
        let steps = async {
            self.init(at, "init rotate begin").await?;
            self.deliver_step(at, "switch").await?;
            self.rotate(at, "switch").await?;
            self.deliver_step(at, "end").await
        };
        Promise::PLANNED.check(&clients, steps).await?;
        for index in self.stores_in(at, State::Active) {
            self.check_data(index).await.context("check access: a tenant is locked out")?;
        }
        self.rotate(at, "end").await?;
        self.clusters[at].revoked.push(old);
        // An old copy of the folder lacks the viewer. The steps then warn that they lock it out.
        if !self.clusters[at].folder().join("viewers").join(VIEWER).exists() {
            self.achieve(at, &format!("init viewer {VIEWER}")).await?;
        }
        self.tell_addresses(at).await
    }

    /// Runs a step, and cares only for the stores that its refusal names.
    async fn rotate(&mut self, at: usize, step: &str) -> Result<()> {
        let mut words = format!("init rotate {step}");
        self.copy_folder(at)?;
        let said = until("check commands: the members read their new files", async || {
            let said = self.dare(at, &words).await?;
            anyhow::Ok((!said.text.contains("lack the files")).then_some(said))
        })
        .await?;
        if said.is_ok() {
            return Ok(());
        }
        let mut open = Vec::new();
        for index in self.stores_in(at, State::Active) {
            let store = &self.stores[index];
            if !reason_of(&said)?.contains(&store.name) {
                continue;
            }
            if store.credentials.is_empty() {
                // Its clients use the administrator's files.
                open.push(store.name.clone());
            }
            self.refresh(index).await?;
            self.start_tenant(index);
        }
        if !open.is_empty() {
            words += &format!(" --give-up={}", open.join(","));
        }
        self.init(at, &words).await
    }

    /// Carries the files of a step to the machines. The next step must be refused until the last
    /// machine has them.
    async fn deliver_step(&mut self, at: usize, next: &str) -> Result<()> {
        let cluster = &mut self.clusters[at];
        cluster.take_credentials()?;
        (1..cluster.nodes.len()).try_for_each(|node| cluster.deliver(node))?;
        // New connections must work between nodes with the new and with the old files.
        cluster.restart(1).await;
        let early = cluster.run(&format!("init rotate {next}")).await;
        ensure!(
            !early.is_ok() && early.text.contains(&cluster.names[0]),
            "check commands: a step comes too early: {early:?}"
        );
        cluster.deliver(0)?;
        sleep(2 * SECOND).await;
        Ok(())
    }
}

#[testbed::test]
async fn lost_keys_stay_revoked_on_later_nodes_and_in_a_restored_cluster() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    for loss in [Loss::AdministratorLost, Loss::AdministratorCopied, Loss::Viewer] {
        operator.lose_key(1, loss).await?;
        operator.check_cluster(1).await?;
    }
    let node = operator.add_node(1).await?;
    let cluster = &operator.clusters[1];
    ensure!(is_refused(&cluster.revoked[0].join("tls"), cluster.ports[node].client).await?);
    let said = cluster.run_with(&cluster.revoked[0], "store list").await;
    ensure!(said.text.contains("revoked"), "check commands: {said:?}");
    let listed = cluster.must("store credentials").await?.json;
    let id = listed["credentials"][1]["id"].as_str().context("no revoked key is listed")?;
    ensure!(!cluster.run(&format!("store release {id}")).await.is_ok());
    operator.lose_and_restore(1).await?;
    let restored = operator.clusters[1].must("store credentials").await?;
    ensure!(restored.text.contains(id), "check access: {restored:?}");
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_revocation_closes_the_connections_of_the_key() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let copy = operator.copy_credentials(&operator.clusters[1].folder().join("admin"))?;
    let former = operator.clusters[1].client(Some(&copy))?;
    let mut watcher = former.watch(conclave_client::Watch::new("key"));
    watcher.established().await?;
    operator.lose_key(1, Loss::AdministratorLost).await?;
    operator.clusters[1].must("put key secret").await?;
    let seen = timeout(5 * SECOND, watcher.next()).await;
    ensure!(!matches!(seen, Ok(Ok(_))), "check access: a revoked key sees {seen:?}");
    Ok(())
}

#[testbed::test]
async fn status_and_metrics_show_the_certificate_that_a_node_presents() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.age_certificates(1).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn the_authorities_change_without_an_outage() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.change_authorities(1).await?;
    let given = fs::read_to_string(operator.stores[0].credentials[0].join("ca.crt"))?;
    ensure!(
        fs::read_to_string(operator.clusters[1].folder().join("admin/ca.crt"))?.contains(&given)
    );
    operator.add_node(1).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_refused_step_names_a_member_that_no_node_has_heard_of_since_its_start() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let cluster = &mut operator.clusters[1];
    cluster.must("init rotate begin").await?;
    cluster.kill_all().await;
    for node in 1..3 {
        cluster.nodes[node] = cluster.start_node(node, "");
    }
    sleep(5 * SECOND).await;
    let early = cluster.run("init rotate switch").await;
    ensure!(early.text.contains(&format!("{} at ", cluster.names[0])), "{early:?}");
    Ok(())
}

#[testbed::test]
async fn an_older_copy_of_the_folder_does_no_silent_harm() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let folder = operator.clusters[1].folder();
    fs::write(folder.join("settings.env"), "CONCLAVE_BACKUP_KEEP=3")?;
    operator.clusters[1].must("init renew").await?;
    operator.clusters[1].must("init finish --store=shop").await?;
    fs::remove_file(folder.join("settings.env"))?;
    let read = |file: PathBuf| Ok((fs::read(&file)?, file));
    let copy: Vec<_> = files(&folder).into_iter().map(read).collect::<Result<_>>()?;
    operator.lose_key(1, Loss::AdministratorCopied).await?;
    copy.iter().try_for_each(|(bytes, file)| fs::write(file, bytes))?;

    let cluster = &operator.clusters[1];
    let fails = async |words: &str, text: &str| {
        let said = cluster.run(words).await;
        ensure!(!said.is_ok() && said.text.contains(text), "check commands: {said:?}");
        Ok(())
    };
    fails("init rebuild", "folder runs").await?;
    fails("init revoke admin", "use the newest copy").await?;
    fs::remove_dir_all(folder.join("admin"))?;
    fails("init revoke admin", "still works").await?;

    cluster.kill_all().await;
    cluster.must("init rebuild new=127.0.0.1:7").await?;
    ensure!(fs::read_to_string(folder.join("stores/shop/etcdctl.env"))?.contains("127.0.0.1:7"));
    ensure!(fs::read_to_string(folder.join("nodes/new/conclave.env"))?.contains("BACKUP_KEEP=3"));
    Ok(())
}

#[testbed::test]
async fn no_command_revokes_a_running_member() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let cluster = &mut operator.clusters[1];
    cluster.kill_all().await;
    cluster.must(&format!("init rebuild {}", cluster.operand(0))).await?;
    // The cluster was not lost after all.
    cluster.nodes = (0..3).map(|node| cluster.start_node(node, "")).collect();
    cluster.wait_ready().await?;
    let said = cluster.run("init finish").await;
    ensure!(said.text.contains("runs with a revoked key"), "check commands: {said:?}");
    operator.check_cluster(1).await
}
