//! Runs the objects of a Helm release on this machine, as Kubernetes would.
//!
//! Each pod has its own address in a private network, which has no route to any other network. A
//! container has a read-only root directory, with its volumes at the paths that the chart names. So
//! the rendered commands and variables run unchanged. The programs of this machine replace the
//! images, and the service for clients leads to the first member.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value as Json;
use tempfile::TempDir;

use crate::real::programs::{CURL, required};
use crate::real::sandbox::{Process, enter, network, sandbox};
use crate::real::{directory, output};
use crate::yaml::{list, word};

/// The name of the StatefulSet and of the service for clients.
pub(crate) const NAME: &str = "db-conclave";
/// The domain of the members' names.
pub(crate) const PODS: &str = "db-conclave-headless.prod.svc.cluster.local";
const MEMBERS_MAX: usize = 4;
/// The place in the network at which all other pods run.
const VISITOR: usize = MEMBERS_MAX;

pub(crate) struct Pods {
    members: BTreeMap<usize, Process>,
    /// The StatefulSet.
    set: Json,
    /// Idle processes that keep the network namespaces of the pods, and then that of the bridge.
    networks: Vec<Process>,
    dir: TempDir,
}

fn address(place: usize) -> String {
    format!("192.0.2.{}", place + 1)
}

impl Pods {
    pub(crate) fn new() -> Result<Self> {
        let (dir, ip) = (directory()?, required("ip", "iproute2")?);
        let unshare = required("unshare", "util-linux")?;
        let hold = |command: &mut Command, name: &str| {
            network(command, dir.path().join(format!("{name}.log")))
        };
        let ip =
            |network: &Process, line: &str| output(enter(network).arg(&ip).args(line.split(' ')));
        let bridge = hold(Command::new(&unshare).arg("--map-root-user"), "bridge")?;
        ip(&bridge, "link add name pods up type bridge")?;
        let mut networks = Vec::new();
        for place in 0..=VISITOR {
            let link = format!("link{place}");
            let own = hold(enter(&bridge).arg(&unshare), &link)?;
            let pid = own.child.id();
            ip(&bridge, &format!("link add name {link} type veth peer name eth0 netns {pid}"))?;
            ip(&bridge, &format!("link set {link} master pods up"))?;
            ip(&own, &format!("address add {}/24 dev eth0", address(place)))?;
            ip(&own, "link set eth0 up")?;
            ip(&own, "link set lo up")?;
            networks.push(own);
        }
        networks.push(bridge);
        Ok(Self { members: BTreeMap::new(), set: Json::Null, networks, dir })
    }

    /// The directory with the files of a secret or of a volume claim.
    pub(crate) fn volume(&self, name: &str) -> Result<PathBuf> {
        let path = self.dir.path().join("volumes").join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Installs or upgrades the release: starts the missing members, restarts the others one after
    /// the other, and runs the jobs.
    pub(crate) fn apply(&mut self, objects: &[Json]) -> Result<()> {
        let all = |kind: &'static str| objects.iter().filter(move |object| object["kind"] == kind);
        for secret in all("Secret").chain(all("ConfigMap")) {
            let data = secret.get("stringData").unwrap_or(&secret["data"]);
            for (key, value) in data.as_object().context("no data")? {
                fs::write(self.volume(word(secret, "/metadata/name"))?.join(key), word(value, ""))?;
            }
        }
        self.set = all("StatefulSet").next().context("no members")?.clone();
        let wanted = self.set["spec"]["replicas"].as_u64().context("no replicas")?.try_into()?;
        let running = self.members.len();
        (running..wanted).try_for_each(|number| self.start(number))?;
        (running..wanted).try_for_each(|number| self.probe(number))?;
        for number in (0..running).rev() {
            fs::remove_file(self.life_file(number))?;
            self.members.remove(&number).context("no such member")?.stop()?;
            self.start(number)?;
            self.probe(number)?;
        }
        let mut jobs: Vec<_> = all("Job").collect();
        let hook = if running == 0 { "post-install" } else { "post-upgrade" };
        jobs.retain(|job| word(job, "/metadata/annotations/helm.sh~1hook").contains(hook));
        jobs.sort_by_key(|job| word(job, "/metadata/annotations/helm.sh~1hook-weight"));
        jobs.into_iter().try_for_each(|job| self.run(&job["spec"]["template"]).map(drop))
    }

    /// Stops all members. Their volumes stay.
    pub(crate) fn uninstall(&mut self) -> Result<()> {
        std::mem::take(&mut self.members).into_values().try_for_each(Process::stop)
    }

    /// Runs a pod to its end, and returns its output.
    pub(crate) fn run(&self, pod: &Json) -> Result<String> {
        let container = &pod["spec"]["containers"][0];
        output(&mut self.container(VISITOR, pod, container)?)
            .with_context(|| format!("in the container {}", container["name"]))
    }

    /// Runs a command in the container of the first member, like `kubectl exec`.
    pub(crate) fn exec<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Result<String> {
        let words = Vec::from_iter(words);
        output(&mut self.command(&words)?).with_context(|| format!("{words:?}"))
    }

    /// The command that [`exec`](Self::exec) runs. It outlives a restart of the member.
    pub(crate) fn command(&self, words: &[&str]) -> Result<Command> {
        let pod = &self.set["spec"]["template"];
        let mut container = pod["spec"]["containers"][0].clone();
        container["command"] = words.iter().copied().collect();
        self.container(0, pod, &container)
    }

    fn start(&mut self, number: usize) -> Result<()> {
        let pod = &self.set["spec"]["template"];
        for container in list(pod, "/spec/initContainers") {
            output(&mut self.container(number, pod, container)?)?;
        }
        let mut command = self.container(number, pod, &pod["spec"]["containers"][0])?;
        let log = self.dir.path().join(format!("{NAME}-{number}.log"));
        let member = Process::start(&mut command, log)?;
        fs::write(self.life_file(number), member.child.id().to_string())?;
        self.members.insert(number, member);
        Ok(())
    }

    /// A file with the process id of a member. A rollout removes it before it stops the member.
    pub(crate) fn life_file(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("{NAME}-{number}.pid"))
    }

    /// Waits until a member passes its probes.
    fn probe(&mut self, number: usize) -> Result<()> {
        let container = &self.set["spec"]["template"]["spec"]["containers"][0];
        let member = self.members.get_mut(&number).context("no such member")?;
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
            let get = &container[probe]["httpGet"];
            let port = list(container, "/ports").iter().find(|port| port["name"] == get["port"]);
            let port = &port.context("no such port")?["containerPort"];
            let mut curl = enter(&self.networks[VISITOR]);
            curl.arg(required("curl", "curl")?).args(CURL);
            curl.arg("--max-time").arg(container[probe]["timeoutSeconds"].to_string());
            curl.arg(format!("http://{}:{port}{}", address(number), word(get, "/path")));
            member.wait_until(&format!("the {probe} passes"), |_| output(&mut curl))?;
        }
        Ok(())
    }

    fn container(&self, place: usize, pod: &Json, container: &Json) -> Result<Command> {
        let name = format!("{NAME}-{place}");
        let mut hosts: Vec<_> =
            (0..MEMBERS_MAX).map(|at| format!("{} {NAME}-{at}.{PODS}", address(at))).collect();
        hosts.push(format!("{} {NAME} {NAME}.prod.svc", address(0)));
        let image = ["/usr", "/bin", "/lib", "/lib64", "/etc/alternatives"];
        let image = image.map(|path| ["--ro-bind-try", path, path]);
        let sandbox = sandbox(self.dir.path(), image.as_flattened(), &hosts.join("\n"))?;
        let mut command = enter(&self.networks[place]);
        command.arg(sandbox.get_program()).args(sandbox.get_args());
        command.arg("--ro-bind").arg(xtask::workspace::tested_node()?).arg("/conclave");
        for mount in list(container, "/volumeMounts") {
            let volume = list(pod, "/spec/volumes").iter().find(|it| it["name"] == mount["name"]);
            let named = volume.and_then(|it| {
                let names =
                    ["/secret/secretName", "/configMap/name", "/persistentVolumeClaim/claimName"];
                names.into_iter().find_map(|name| it.pointer(name))
            });
            let own = format!("{}-{name}", word(mount, "/name"));
            command.arg(if mount["readOnly"] == true { "--ro-bind" } else { "--bind" });
            command.arg(self.volume(named.and_then(Json::as_str).unwrap_or(&own))?);
            command.arg(word(mount, "/mountPath"));
        }
        let variables = self.variables(&name, container)?;
        for (name, value) in &variables {
            command.args(["--setenv", name, value]);
        }
        command.args(["--remount-ro", "/", "--as-pid-1"]);
        command.args(container["command"].is_null().then_some("/conclave"));
        for argument in list(container, "/command").iter().chain(list(container, "/args")) {
            command.arg(expand(argument, &variables)?);
        }
        Ok(command)
    }

    fn variables(&self, pod: &str, container: &Json) -> Result<Vec<(String, String)>> {
        let mut variables = Vec::new();
        for variable in list(container, "/env") {
            let value = if let Some(secret) = variable.pointer("/valueFrom/secretKeyRef") {
                fs::read_to_string(self.volume(word(secret, "/name"))?.join(word(secret, "/key")))?
            } else if let Some(field) = variable.pointer("/valueFrom/fieldRef/fieldPath") {
                match word(field, "") {
                    "metadata.name" => pod.to_owned(),
                    "metadata.labels['topology.kubernetes.io/zone']" => format!("zone-of-{pod}"),
                    _ => bail!("unknown field {field}"),
                }
            } else {
                expand(&variable["value"], &variables)?
            };
            variables.push((word(variable, "/name").to_owned(), value));
        }
        Ok(variables)
    }
}

/// Replaces each `$(NAME)` with the value of this variable.
fn expand(text: &Json, variables: &[(String, String)]) -> Result<String> {
    let text = text.as_str().with_context(|| format!("Kubernetes needs a text, not {text}"))?;
    let replace =
        |text: String, (name, value): &(String, String)| text.replace(&format!("$({name})"), value);
    Ok(variables.iter().fold(text.to_owned(), replace))
}
