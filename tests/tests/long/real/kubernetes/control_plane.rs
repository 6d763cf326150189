//! Runs Kubernetes in a private network, which has no route to any other network. The control
//! plane keeps its data in Conclave. The only node is the guest.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_tls::{Authority, Subject};
use serde_json::{Value as Json, json};
use tempfile::TempDir;
use xtask::workspace;

use super::{PATIENCE, guest};
use crate::real::programs::{from_conda, required};
use crate::real::sandbox::{Process, enter, network};
use crate::real::{directory, eventually_within, output};

pub(super) const NAMESPACE: &str = "prod";
/// The address at which the guest reaches the loopback interface of the private network.
const HOST: &str = "10.0.2.2";
const TOKEN: &str = "administrator";
/// The number of folders that `init.sh` makes for volumes.
const VOLUMES: usize = 10;

/// The settings of kubeadm, with its cache of 30 s.
const COREFILE: &str = ". {
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {
        kubeconfig kubeconfig proof
        ttl 30
    }
    cache 30
}";

pub(super) struct Kubernetes {
    programs: Vec<Process>,
    network: Process,
    dir: TempDir,
}

fn kubeconfig(host: &str) -> String {
    let cluster =
        json!({ "server": format!("https://{host}:6443"), "insecure-skip-tls-verify": true });
    let context = json!({ "cluster": "proof", "user": "proof", "namespace": NAMESPACE });
    let all = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{ "name": "proof", "cluster": cluster }],
        "users": [{ "name": "proof", "user": { "token": TOKEN } }],
        "contexts": [{ "name": "proof", "context": context }],
        "current-context": "proof",
    });
    all.to_string()
}

impl Kubernetes {
    /// Returns when the node is ready.
    pub(super) fn start() -> Result<Self> {
        let qemu = required("qemu-system-x86_64", "qemu-system-x86")?;
        let server = from_conda("kube-apiserver", "kubernetes-server")?;
        let dir = directory()?;
        let machine = guest::build(dir.path(), &kubeconfig(HOST))?;
        let made = Authority::new("kubernetes")?.issue(&Subject::new("api", ["127.0.0.1"]))?;
        for (name, text) in [
            ("kubeconfig", &*kubeconfig("127.0.0.1")),
            ("tokens", &format!("{TOKEN},proof,1,system:masters")),
            ("api.crt", &made.certificate),
            ("api.key", &made.key),
            ("Corefile", COREFILE),
        ] {
            fs::write(dir.path().join(name), text)?;
        }
        let mut unshare = Command::new(required("unshare", "util-linux")?);
        let network = network(unshare.arg("--map-root-user"), dir.path().join("network.log"))?;
        let mut this = Self { programs: Vec::new(), network, dir };
        output(this.command(&required("ip", "iproute2")?).args(["link", "set", "lo", "up"]))?;

        this.run(&workspace::tested_node()?, ["--data-dir=data"])?;
        let flags = format!(
            "--etcd-servers=http://127.0.0.1:2379 --token-auth-file=tokens \
             --tls-cert-file=api.crt --tls-private-key-file=api.key --bind-address=127.0.0.1 \
             --advertise-address={HOST} --service-cluster-ip-range=10.96.0.0/24 \
             --service-account-key-file=api.crt --service-account-signing-key-file=api.key \
             --service-account-issuer=https://localhost --kubelet-preferred-address-types=Hostname"
        );
        this.run(&server, flags.split(' '))?;
        this.wait_until("the API server is ready", |this| this.kubectl("get --raw=/readyz"))?;
        let alone = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"];
        // By default, this program makes a folder in /usr.
        let flags = alone.into_iter().chain(["--flex-volume-plugin-dir=plugins"]);
        this.run(&server.with_file_name("kube-controller-manager"), flags)?;
        this.run(&server.with_file_name("kube-scheduler"), alone)?;
        this.run(&from_conda("coredns", "coredns")?, ["-conf=Corefile"])?;
        this.run(&qemu, machine.iter().map(String::as_str))?;

        this.kubectl(&format!("create namespace {NAMESPACE}"))?;
        (0..VOLUMES).try_for_each(|number| this.apply(&volume(number)))?;
        this.wait_until("the node is ready", |this| {
            this.kubectl("wait node/localhost --for=condition=Ready --timeout=10s")
        })?;
        print!("{}", this.kubectl("get nodes --output=wide")?);
        Ok(this)
    }

    /// Gives the namespace a ResourceQuota with room for five members and a job. Kubernetes then
    /// refuses each pod with a container that lacks a request or a limit.
    pub(super) fn limit_namespace(&self) -> Result<()> {
        let hard = json!({
            "requests.cpu": "1", "requests.memory": "3Gi",
            "limits.cpu": "12", "limits.memory": "3Gi"
        });
        self.apply(&json!({
            "apiVersion": "v1",
            "kind": "ResourceQuota",
            "metadata": { "name": "proof" },
            "spec": { "hard": hard },
        }))?;
        eventually_within(PATIENCE, "the quota refuses a pod without resources", || {
            let said = format!("{:?}", self.kubectl("run bare --image=none --dry-run=server"));
            ensure!(said.contains("must specify"), "{said}");
            Ok(())
        })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A command that runs in the private network. Its home is the directory of the proof.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = enter(&self.network);
        command.arg(program).current_dir(&self.dir).env_clear().env("HOME", self.dir());
        command.env("PATH", "/usr/bin:/bin").env("KUBECONFIG", self.dir().join("kubeconfig"));
        command
    }

    fn run<'a>(&mut self, program: &Path, flags: impl IntoIterator<Item = &'a str>) -> Result<()> {
        let log = self.dir().join(program.file_name().context("no name")?).with_extension("log");
        self.programs.push(Process::start(self.command(program).args(flags), log)?);
        Ok(())
    }

    /// Fails at once if one of the programs has ended.
    fn wait_until(&mut self, what: &str, attempt: impl Fn(&Self) -> Result<String>) -> Result<()> {
        let ended = eventually_within(PATIENCE, what, || {
            for program in &mut self.programs {
                if program.child.try_wait()?.is_some() {
                    return Ok(Some(program.log()));
                }
            }
            attempt(self).map(|_| None)
        })?;
        ensure!(ended.is_none(), "a program has ended:\n{}", ended.unwrap_or_default());
        Ok(())
    }

    /// Runs kubectl. Spaces separate the arguments.
    pub(super) fn kubectl(&self, line: &str) -> Result<String> {
        let kubectl = from_conda("kubectl", "kubernetes-client")?;
        output(self.command(&kubectl).args(line.split(' '))).with_context(|| line.to_owned())
    }

    /// Runs kubectl with a file that contains `object`. The file's name ends the line.
    pub(super) fn send(&self, line: &str, object: &Json) -> Result<String> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, object.to_string())?;
        self.kubectl(&format!("{line} --filename={}", file.path().display()))
    }

    pub(super) fn apply(&self, object: &Json) -> Result<()> {
        self.send("apply --server-side --validate=false", object).map(drop)
    }

    pub(super) fn read(&self, what: &str) -> Result<Json> {
        Ok(serde_json::from_str(&self.kubectl(&format!("get {what} --output=json"))?)?)
    }
}

/// A folder of the guest. Unlike `hostPath`, the type `local` gets the group of its pod.
fn volume(number: usize) -> Json {
    let has_name = json!({ "key": "kubernetes.io/hostname", "operator": "Exists" });
    let any_node = json!({ "matchExpressions": [has_name] });
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": { "name": format!("volume-{number}") },
        "spec": {
            "capacity": { "storage": "8Gi" },
            "accessModes": ["ReadWriteOnce"],
            "local": { "path": format!("/volumes/{number}") },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [any_node] } },
        },
    })
}
