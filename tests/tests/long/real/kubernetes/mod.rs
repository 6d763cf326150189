//! Installs the chart under a real Kubernetes, and follows the chart's README while a tenant
//! works. Start this test with `cargo xtask prove kubernetes`.

mod cert_manager;
mod control_plane;
mod guest;
mod images;

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tls::{Authority, Subject};
use serde_json::{Value as Json, json};
use xtask::workspace;

use self::cert_manager::{CertManager, ISSUER};
use self::control_plane::{Kubernetes, NAMESPACE};
use crate::real::disturbances::{Program as _, problems_in};
use crate::real::go_client::Clients;
use crate::real::plain_watches::{PlainWatches, Pod, WATCH};
use crate::real::pods::{NAME, PODS};
use crate::real::programs::{self, CURL, from_conda, required};
use crate::real::{eventually_within, output};
use crate::yaml::{list, word};

/// Maximum time to wait for a condition. The guest's processor is emulated.
const PATIENCE: Duration = Duration::from_secs(600);
/// The node port of the service for clients.
const TENANT_PORT: u16 = 32379;
/// The node ports that lead to one pod each. These pods stay members during the whole proof.
const POD_PORTS: [u16; 3] = [32380, 32381, 32382];
const LOGIN: &str = "--user=root:secret";

struct Release {
    kubernetes: Kubernetes,
    cert_manager: CertManager,
    values: Json,
}

impl Release {
    /// Installs the chart with certificates, users and the store `shop`. Both ports have one
    /// authority, as in an installation of version 0.1.2.
    fn install() -> Result<Self> {
        let kubernetes = Kubernetes::start()?;
        kubernetes.limit_namespace()?;
        let cert_manager = CertManager::install(&kubernetes)?;
        let (company, shop) = (cert_manager.authority(), Authority::new("shop")?);
        fs::write(kubernetes.dir().join("ca.crt"), company.certificate())?;
        for (name, authority) in [("operator", company), ("tenant", &shop)] {
            let made = authority.issue_client(&Subject::new("", [""; 0]))?;
            fs::write(kubernetes.dir().join(format!("{name}.crt")), made.certificate)?;
            fs::write(kubernetes.dir().join(format!("{name}.key")), made.key)?;
        }
        let (repository, tag) = images::CONCLAVE.split_once(':').context("no tag")?;
        let values = json!({
            "image": { "repository": repository, "tag": tag },
            "auth": {
                "client": { "secureTransport": true, "enableAuthentication": true },
                "peer": { "secureTransport": true },
                "rbac": { "create": true, "rootPassword": "secret", "image": images::TOOLS },
            },
            "certManager": {
                "enabled": true, "issuerRef": { "name": ISSUER }, "peerAuthority": "shared"
            },
            "stores": [{ "name": "shop", "client-ca": shop.certificate() }],
            "service": { "type": "NodePort", "nodePorts": { "client": TENANT_PORT } },
            "resources": {
                "requests": { "cpu": "100m" }, "limits": { "cpu": "2", "memory": "512Mi" }
            },
            // All pods share two emulated processors, which are many times slower than real ones.
            "extraEnvVars": [
                { "name": "CONCLAVE_BCRYPT_COST", "value": "4" },
                { "name": "CONCLAVE_HEARTBEAT_INTERVAL", "value": "300" },
                { "name": "CONCLAVE_ELECTION_TIMEOUT", "value": "3000" },
                // With one authority, the first protected store needs this. `upgrade` removes it.
                { "name": "CONCLAVE_PEER_CERT_ALLOWED_HOSTNAME", "value": format!("any.{PODS}") },
            ],
            "replicaCount": 3,
        });
        let mut this = Self { kubernetes, cert_manager, values };
        this.helm("install")?;
        Ok(this)
    }

    /// Runs Helm until the release is ready, and issues certificates meanwhile.
    fn helm(&mut self, verb: &str) -> Result<()> {
        fs::write(self.kubernetes.dir().join("values.yaml"), self.values.to_string())?;
        let mut helm = self.kubernetes.command(&from_conda("helm", "kubernetes-helm")?);
        helm.args([verb, "db"]).arg(workspace::root().join("deploy/helm/conclave"));
        helm.args(["--values=values.yaml", "--wait", "--timeout=15m"]);
        thread::scope(|scope| {
            let running = scope.spawn(move || output(&mut helm));
            while !running.is_finished() {
                self.cert_manager.issue(&self.kubernetes)?;
                thread::sleep(Duration::from_secs(3));
            }
            running.join().expect("the thread does not panic").map(drop)
        })
    }

    /// Waits until all members are ready, and `conclave status` in a pod says that all is well.
    /// Returns its output.
    fn settle(&self) -> Result<String> {
        let count = &self.values["replicaCount"];
        let status = format!(
            "exec {NAME}-0 -- /conclave status --endpoints={NAME}:2379 {LOGIN} \
             --cacert=/etc/conclave/client/ca.crt --cert=/etc/conclave/client/tls.crt \
             --key=/etc/conclave/client/tls.key"
        );
        eventually_within(PATIENCE, "all is well", || {
            thread::sleep(Duration::from_secs(3));
            let set = &self.kubernetes.read(&format!("statefulset/{NAME}"))?["status"];
            ensure!(set["availableReplicas"] == *count && set["replicas"] == *count, "{set}");
            let said = self.kubernetes.kubectl(&status)?;
            ensure!(said.contains(&format!("{count} members serve")), "{said}");
            Ok(said)
        })
    }

    fn start_tenant(&self) -> Result<Clients> {
        let mut command = self.kubernetes.command(&programs::watches()?);
        command.args(["-cacert=ca.crt", "-cert=tenant.crt", "-key=tenant.key", "-lease=30"]);
        command.args(["-clients=3", "-pause=1s", "-reopen=5s"]);
        command.arg(format!("https://localhost:{TENANT_PORT}"));
        Clients::spawn(command)
    }

    /// Gives each of the first pods a service of its own, and watches the tenant's keys through it.
    fn start_plain_watches(&self) -> Result<PlainWatches> {
        let mut pods = Vec::new();
        for (number, port) in POD_PORTS.into_iter().enumerate() {
            let pod = format!("{NAME}-{number}");
            self.kubernetes.apply(&json!({
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": { "name": format!("only-{pod}") },
                "spec": {
                    "type": "NodePort",
                    "selector": { "statefulset.kubernetes.io/pod-name": pod },
                    "ports": [{ "port": 2379, "nodePort": port }],
                },
            }))?;
            let mut watch = self.kubernetes.command(&required("curl", "curl")?);
            watch.args(CURL).args(WATCH).args(["--connect-timeout", "30", "--cacert", "ca.crt"]);
            watch.args(["--cert", "tenant.crt", "--key", "tenant.key"]);
            watch.arg(format!("https://localhost:{port}/v3/watch"));
            let mut life = self.kubernetes.command(&from_conda("kubectl", "kubernetes-client")?);
            life.args(["get", "pod", &pod]);
            life.arg("--output=jsonpath={.metadata.uid} {.metadata.deletionTimestamp}");
            pods.push(Pod { watch, life });
        }
        Ok(PlainWatches::start(self.kubernetes.dir(), pods))
    }

    fn etcdctl(&self, line: &str) -> Result<String> {
        let mut etcdctl = self.kubernetes.command(&from_conda("etcdctl", "etcd")?);
        etcdctl.args(["--cacert=ca.crt", "--cert=operator.crt", "--key=operator.key", LOGIN]);
        etcdctl.args(["--dial-timeout=30s", "--command-timeout=30s"]);
        etcdctl.arg(format!("--endpoints=https://localhost:{TENANT_PORT}"));
        output(etcdctl.args(line.split(' '))).with_context(|| line.to_owned())
    }

    fn field(&self, object: &str, path: &str) -> Result<String> {
        Ok(word(&self.kubernetes.read(object)?, path).to_owned())
    }

    /// Without the setting `peerAuthority`, the upgrade must keep the shared authority.
    fn upgrade(&mut self) -> Result<()> {
        self.values["certManager"]["peerAuthority"] = json!("");
        self.values["extraEnvVars"].as_array_mut().context("no variables")?.pop();
        self.values["rejoin"] = json!(true);
        self.values["minReadySeconds"] = json!(3);
        self.helm("upgrade")?;
        ensure!(self.settle()?.contains("peer port"), "status does not warn of the authority");
        Ok(())
    }

    fn separate_authorities(&mut self) -> Result<()> {
        self.values["certManager"]["peerAuthority"] = json!("separate");
        let skipped = format!("{:?}", self.helm("upgrade"));
        ensure!(skipped.contains("peerAuthority=trust-both"), "{skipped}");
        for step in ["trust-both", "switch", "separate"] {
            self.values["certManager"]["peerAuthority"] = json!(step);
            self.helm("upgrade")?;
        }
        self.values["certManager"]["peerAuthority"] = json!("");
        ensure!(!self.settle()?.contains("peer port"), "status still warns of the authority");
        Ok(())
    }

    fn delete_pod(&self) -> Result<()> {
        let pod = format!("pod/{NAME}-1");
        let before = self.field(&pod, "/status/podIP")?;
        self.kubernetes.kubectl(&format!("delete {pod}"))?;
        self.settle()?;
        ensure!(self.field(&pod, "/status/podIP")? != before, "the pod has kept its address");
        Ok(())
    }

    fn delete_volume(&mut self) -> Result<()> {
        let claim = format!("persistentvolumeclaim/data-{NAME}-2");
        let before = self.field(&claim, "/spec/volumeName")?;
        self.kubernetes.kubectl(&format!("delete {claim} pod/{NAME}-2"))?;
        self.settle()?;
        ensure!(self.field(&claim, "/spec/volumeName")? != before, "the pod has kept its volume");
        Ok(())
    }

    /// Like `kubectl drain`, repeats each eviction until the disruption budget allows it.
    fn evict(&mut self) -> Result<()> {
        let uid = |number| self.field(&format!("pod/{NAME}-{number}"), "/metadata/uid");
        let before = (0..3).map(uid).collect::<Result<Vec<_>>>()?;
        for number in 0..3 {
            let pod = format!("{NAME}-{number}");
            let line = format!("create --raw=/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction");
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod }
            });
            if number > 0 {
                let second = format!("{:?}", self.kubernetes.send(&line, &eviction));
                ensure!(second.contains("disruption budget"), "a second eviction: {second}");
            }
            eventually_within(PATIENCE, "the budget allows an eviction", || {
                thread::sleep(Duration::from_secs(1));
                self.kubernetes.send(&line, &eviction)
            })?;
        }
        eventually_within(PATIENCE, "each pod is replaced", || {
            thread::sleep(Duration::from_secs(1));
            for (number, before) in before.iter().enumerate() {
                ensure!(uid(number)? != *before, "pod {number} is the old one");
            }
            Ok(())
        })
    }

    fn grow(&mut self) -> Result<()> {
        self.values["initialClusterState"] = json!("existing");
        for number in [3, 4] {
            let url = format!("https://{NAME}-{number}.{PODS}:2380");
            self.etcdctl(&format!("member add {NAME}-{number} --peer-urls={url}"))?;
            self.values["replicaCount"] = json!(number + 1);
            self.helm("upgrade")?;
            self.settle()?;
        }
        Ok(())
    }

    fn shrink(&mut self) -> Result<()> {
        for number in [4, 3] {
            let members = self.etcdctl("member list")?;
            let line = members.lines().find(|line| line.contains(&format!(" {NAME}-{number},")));
            let (id, _) = line.and_then(|line| line.split_once(',')).context("no such member")?;
            self.etcdctl(&format!("member remove {id}"))?;
            let wait =
                format!("wait pod/{NAME}-{number} --for=condition=Ready=false --timeout=10m");
            self.kubernetes.kubectl(&wait)?;
            self.values["replicaCount"] = json!(number);
            self.helm("upgrade")?;
            self.kubernetes
                .kubectl(&format!("delete persistentvolumeclaim/data-{NAME}-{number}"))?;
            self.settle()?;
        }
        Ok(())
    }

    /// The members must take the new files without a restart, and accept a pod that starts with
    /// them.
    fn renew_certificates(&mut self) -> Result<()> {
        let loads = |number| {
            let log = self.kubernetes.kubectl(&format!("logs {NAME}-{number}"))?;
            anyhow::Ok(log.matches("certificates have changed").count())
        };
        let before = (0..3).map(loads).collect::<Result<Vec<_>>>()?;
        self.cert_manager.expire();
        self.cert_manager.issue(&self.kubernetes)?;
        for (number, before) in before.iter().enumerate() {
            eventually_within(PATIENCE, "a member loads the new certificates", || {
                // A port reads its files when it gets a connection, or reports its health.
                self.settle()?;
                ensure!(loads(number)? >= before + 2, "it has not loaded those of both ports");
                Ok(())
            })?;
        }
        self.delete_pod()?;
        // The other members read the files a third time when they connect to the new pod.
        for number in [0, 2] {
            ensure!(loads(number)? >= before[number] + 3, "{number} calls with an old certificate");
        }
        Ok(())
    }

    /// The pods, and the end of their logs.
    fn describe(&self) -> String {
        let lines = [
            "get pods,persistentvolumeclaims --output=wide",
            "get events --field-selector=type=Warning",
            "logs --selector=app.kubernetes.io/instance=db --prefix --tail=20",
        ];
        let said = lines.map(|line| self.kubernetes.kubectl(line));
        said.map(|text| text.unwrap_or_else(|error| format!("{error:#}"))).join("\n")
    }

    /// No step may crash a container.
    fn crashes(&self) -> Result<Vec<String>> {
        let pods = self.kubernetes.read("pods")?;
        let has_restarted =
            |pod: &&Json| pod["status"]["containerStatuses"][0]["restartCount"].as_u64() > Some(0);
        let restarted = list(&pods, "/items").iter().filter(has_restarted);
        Ok(restarted.map(|pod| format!("{} has crashed", word(pod, "/metadata/name"))).collect())
    }
}

type Step = fn(&mut Release) -> Result<()>;

const STEPS: [(&str, Step); 8] = [
    ("start", |_| Ok(())),
    ("upgrade", Release::upgrade),
    ("renewed certificates and a deleted pod", Release::renew_certificates),
    ("five members", Release::grow),
    ("three members", Release::shrink),
    ("deleted volume", Release::delete_volume),
    ("evictions", Release::evict),
    ("two authorities", Release::separate_authorities),
];

#[test]
#[ignore = "prove kubernetes: it starts a virtual machine"]
fn a_tenant_notices_no_planned_step() -> Result<()> {
    let began = Instant::now();
    let mut release = Release::install()?;
    let mut tenant = release.start_tenant()?;
    let plain = release.start_plain_watches()?;
    let mut problems = Vec::new();
    for (name, step) in STEPS {
        let done = step(&mut release).and_then(|()| release.settle());
        done.with_context(|| format!("{name}:\n{}", release.describe()))?;
        let step = format!("{name}, until {} s", began.elapsed().as_secs());
        let mut counts = tenant.report()?;
        ensure!(counts.contains_key("watches"), "the tenant does not work: {counts:?}");
        // The tenant's writes cause the events.
        counts.extend(plain.report(|| Ok(())).context(name)?);
        problems.extend(problems_in(&step, counts, &[]));
        problems.extend(release.crashes()?.iter().map(|crash| format!("{step}: {crash}")));
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}
