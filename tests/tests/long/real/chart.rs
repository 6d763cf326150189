//! Renders the chart with Helm, runs its pods, and follows the steps of the chart's README.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_tls::{Authority, Subject};
use serde_json::{Value as Json, json};
use xtask::workspace;

use crate::real::disturbances::problems_in;
use crate::real::plain_watches::{PlainWatches, Pod, WATCH};
use crate::real::pods::{NAME, PODS, Pods};
use crate::real::programs::{CURL, from_conda};
use crate::real::{eventually, output};
use crate::yaml::{list, parse, word};

const STORES: [&str; 3] = ["default", "a", "b"];
/// The flags for TLS in a member's container. Conclave and curl both accept them.
const TLS: &str = "--cacert /etc/conclave/client/ca.crt --cert /etc/conclave/client/cert.pem \
                   --key /etc/conclave/client/key.pem";
const UPGRADE: &str = "helm upgrade db deploy/helm/conclave --values values.yaml";
/// Two values, in base64.
const OLD: &str = "b2xk";
const NEW: &str = "bmV3";

struct Release {
    pods: Pods,
    values: Json,
    password: &'static str,
    tls: &'static str,
}

impl Release {
    /// A release with certificates on both ports, users and back-ups.
    fn secured(backup_claim: &str) -> Result<Self> {
        let pods = Pods::new()?;
        let names = [format!("*.{PODS}"), NAME.to_owned(), format!("{NAME}.prod.svc")];
        for (secret, names) in [("client", &names[..]), ("peer", &names[..1])] {
            // A store can have its own clients only if each port has its own authority.
            let authority = Authority::new(&format!("{secret}-ca"))?;
            let made = authority.issue(&Subject::new(secret, names))?;
            let dir = pods.volume(secret)?;
            fs::write(dir.join("ca.crt"), authority.certificate())?;
            fs::write(dir.join("cert.pem"), made.certificate)?;
            fs::write(dir.join("key.pem"), made.key)?;
        }
        let values = json!({
            "auth": {
                "client": {
                    "secureTransport": true,
                    "existingSecret": "client",
                    "enableAuthentication": true,
                },
                "peer": { "secureTransport": true, "existingSecret": "peer" },
                "rbac": { "create": true, "rootPassword": 12_345_678 },
            },
            "backup": {
                "enabled": true, "interval": "2s", "keep": 2, "existingClaim": backup_claim
            },
            "autoCompactionMode": "revision",
            "autoCompactionRetention": 1_000_000,
            "extraEnvVars": [{ "name": "CONCLAVE_QUOTA_BACKEND_BYTES", "value": 1_u64 << 33 }],
        });
        Ok(Self { pods, values, password: "12345678", tls: TLS })
    }

    /// Carries out a command line with `helm install` or `helm upgrade`.
    fn helm(&mut self, line: &str) -> Result<()> {
        let objects = self.render(line)?;
        self.pods.apply(&objects).with_context(|| line.to_owned())
    }

    fn render(&self, line: &str) -> Result<Vec<Json>> {
        let values = tempfile::NamedTempFile::new()?;
        fs::write(values.path(), self.values.to_string())?;
        let arguments = line.splitn(3, ' ').last().unwrap_or_default();
        let arguments = arguments.replace("values.yaml", "\"$1\"");
        let mut helm = Command::new("sh");
        helm.arg("-c").arg(format!("\"$0\" template --namespace prod {arguments}"));
        helm.arg(from_conda("helm", "kubernetes-helm")?).arg(values.path());
        parse(&output(helm.current_dir(workspace::root()))?)
    }

    fn conclave(&self, line: &str) -> Result<Json> {
        let flags = format!("--endpoints={NAME}:2379 --user=root:{} {TLS}", self.password);
        let line = format!("/conclave {line} {flags} --write-out=json");
        Ok(serde_json::from_str(&self.pods.exec(line.split(' '))?)?)
    }

    /// Calls the JSON gateway.
    fn post(&self, store: &str, token: &str, method: &str, body: &Json) -> Result<Json> {
        let (store, token) = (format!("conclave-store:{store}"), format!("Authorization:{token}"));
        let (url, body) = (format!("https://{NAME}:2379/v3/{method}"), body.to_string());
        let curl = ["curl"].into_iter().chain(CURL).chain(self.tls.split(' '));
        let request = ["--max-time", "30", "-H", &store, "-H", &token, "--data", &body, &url];
        Ok(serde_json::from_str(&self.pods.exec(curl.chain(request))?)?)
    }

    fn as_root(&self, store: &str, method: &str, body: &Json) -> Result<Json> {
        let root = json!({ "name": "root", "password": self.password });
        let login = self.post(store, "", "auth/authenticate", &root)?;
        self.post(store, word(&login, "/token"), method, body)
    }

    fn put(&self, store: &str, value: &str) -> Result<Json> {
        self.as_root(store, "kv/put", &json!({ "key": "aw==", "value": value }))
    }

    /// Checks that root reads the newest value, and that a client without a user reads nothing.
    fn check(&self, store: &str) -> Result<()> {
        let range = json!({ "key": "aw==" });
        let found = self.as_root(store, "kv/range", &range)?;
        ensure!(word(&found, "/kvs/0/value") == NEW, "the store {store} has {found}");
        let open = format!("{:?}", self.post(store, "", "kv/range", &range));
        ensure!(open.contains("user name is empty"), "the store {store} answers {open}");
        Ok(())
    }

    /// Waits until a member has saved this revision of a store. Returns the name of the file.
    fn saved(&self, number: usize, store: &str, revision: u64) -> Result<String> {
        let own = match word(&self.values, "/backup/existingClaim") {
            "" => self.pods.volume(&format!("backup-{NAME}-{number}"))?,
            shared => self.pods.volume(shared)?.join(format!("{NAME}-{number}")),
        };
        let folder = if store == "default" { String::new() } else { format!("stores/{store}.*/") };
        eventually(&format!("member {number} saves the store {store}"), || {
            let ls = format!("ls {folder}backup-*Z.db");
            let files = output(Command::new("sh").args(["-c", &ls]).current_dir(&own))?;
            let file = files.lines().last().context("no file")?;
            let mut status = Command::new(workspace::tested_node()?);
            status.args(["snapshot", "status", "--write-out=json"]).arg(own.join(file));
            let status: Json = serde_json::from_str(&output(&mut status)?)?;
            ensure!(status["revision"] == revision, "{status}");
            Ok(file.to_owned())
        })
    }

    /// Installs the chart, adds a member, and moves all stores away from the first member. This
    /// member then has only old back-ups of them. At the end, the data of all members is lost.
    fn live_and_fail(&mut self) -> Result<()> {
        self.helm(UPGRADE)?;
        for store in &STORES[1..] {
            self.conclave(&format!("store create {store}"))?;
            let root = json!({ "name": "root", "password": self.password });
            self.post(store, "", "auth/user/add", &root)?;
            self.post(store, "", "auth/user/grant", &json!({ "user": "root", "role": "root" }))?;
            self.post(store, "", "auth/enable", &json!({}))?;
        }
        for store in STORES {
            self.put(store, OLD)?;
            self.saved(0, store, 2)?;
        }
        let member = json!({ "peerURLs": [format!("https://{NAME}-3.{PODS}:2380")] });
        self.as_root("default", "cluster/member/add", &member)?;
        self.values["replicaCount"] = json!(4);
        self.values["initialClusterState"] = json!("existing");
        self.helm(UPGRADE)?;
        self.conclave(&format!("node drain {NAME}-0"))?;
        eventually("the first member has no replicas", || {
            let nodes = self.conclave("node list")?;
            let is_drained = |node: &Json| node["draining"] == true && node["replicas"] == 0;
            ensure!(list(&nodes, "/nodes").iter().any(is_drained), "{nodes}");
            Ok(())
        })?;
        for store in STORES {
            self.put(store, NEW)?;
            (1..4).try_for_each(|number| self.saved(number, store, 3).map(drop))?;
        }
        self.pods.uninstall()?;
        for number in 0..4 {
            fs::remove_dir_all(self.pods.volume(&format!("data-{NAME}-{number}"))?)?;
        }
        Ok(())
    }

    fn restore(&mut self, more_flags: &str) -> Result<()> {
        let file = format!("{NAME}-1/{}", self.saved(1, "default", 3)?);
        let install = block("helm install")?.replace("FILE", &file);
        self.helm(&format!("{install} {more_flags}"))?;
        let exec = block("kubectl exec")?.replace("PASSWORD", self.password);
        self.pods.exec(exec.split_whitespace().skip_while(|word| *word != "--").skip(1))?;
        self.helm(&block("helm upgrade")?)?;
        STORES.iter().try_for_each(|store| self.check(store))
    }
}

/// The code block of the chart's README that begins with these words.
fn block(start: &str) -> Result<String> {
    let readme = fs::read_to_string(workspace::root().join("deploy/helm/conclave/README.md"))?;
    let readme = readme.replace("\n   ", "\n").replace("\\\n", "");
    let blocks = readme.split("```").skip(1).step_by(2).filter_map(|it| it.split_once('\n'));
    let found = blocks.map(|(_, code)| code.trim()).find(|code| code.starts_with(start));
    Ok(found.with_context(|| format!("the README has no block with `{start}`"))?.to_owned())
}

#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn moved_stores_are_restored_from_a_shared_volume() -> Result<()> {
    let mut release = Release::secured("backups")?;
    release.live_and_fail()?;
    release.restore("--set backup.enabled=false")
}

#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn moved_stores_are_restored_from_the_volumes_of_all_pods() -> Result<()> {
    let mut release = Release::secured("")?;
    release.live_and_fail()?;
    for number in ["0", "1", "2", "3"] {
        release.pods.run(&parse(&block("apiVersion")?.replace("NUMBER", number))?[0])?;
    }
    release.restore("")
}

#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn the_job_gives_an_existing_root_the_password_of_a_secret() -> Result<()> {
    let automatic = json!({ "secureTransport": true, "useAutoTLS": true });
    let values = json!({ "auth": { "client": automatic, "peer": automatic } });
    let password = "a \"b\"\t\\n $HOME %s 'ä'";
    let mut release = Release { pods: Pods::new()?, values, password, tls: "--insecure" };
    release.helm(UPGRADE)?;
    release.post("default", "", "auth/user/add", &json!({ "name": "root", "password": "lost" }))?;
    fs::write(release.pods.volume("root")?.join("etcd-root-password"), format!("{password}\n"))?;
    release.values["auth"]["rbac"] = json!({ "create": true, "existingSecret": "root" });
    release.helm(UPGRADE)?;
    release.put("default", NEW)?;
    fs::write(release.pods.volume("root")?.join("etcd-root-password"), "another")?;
    let refused = format!("{:?}", release.helm(UPGRADE));
    ensure!(refused.contains("root cannot log in"), "{refused}");
    release.check("default")
}

#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn the_job_creates_and_prunes_the_stores_of_the_values() -> Result<()> {
    let mut release = Release::secured("")?;
    let authority = Authority::new("etcd-ca")?.certificate();
    let a = json!({ "name": "a", "quota-bytes": 1_u64 << 33, "client-ca": authority });
    release.values["stores"] = json!([a, { "name": "b", "compaction": false }]);
    release.helm(UPGRADE)?;
    ensure!(release.conclave("store show a")?["quota_bytes"] == 1_u64 << 33);
    ensure!(word(&release.conclave("store credentials")?, "/credentials/0/store") == "a");
    (release.values["stores"], release.values["pruneStores"]) = (json!([a]), json!(true));
    release.helm(UPGRADE)?;
    let all = release.conclave("store list")?;
    ensure!(all["default_closed"] == true && word(&all, "/stores/2/state") == "deleted", "{all}");
    Ok(())
}

/// With four members, one pod has no replica of the store, and forwards its watch to a pod that
/// restarts.
#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn a_rollout_ends_a_plain_watch_only_with_its_pod() -> Result<()> {
    let mut release = Release::secured("")?;
    release.values["replicaCount"] = json!(4);
    release.values["backup"] = json!({});
    let shop = Authority::new("shop")?;
    let tenant = shop.issue_client(&Subject::new("", [""; 0]))?;
    fs::write(release.pods.volume("client")?.join("tenant.crt"), tenant.certificate)?;
    fs::write(release.pods.volume("client")?.join("tenant.key"), tenant.key)?;
    release.tls = "--cacert /etc/conclave/client/ca.crt --cert /etc/conclave/client/tenant.crt \
                   --key /etc/conclave/client/tenant.key";
    release.values["stores"] = json!([{ "name": "a", "client-ca": shop.certificate() }]);
    release.helm(UPGRADE)?;
    let at_pod = |number| {
        let url = format!("https://{NAME}-{number}.{PODS}:2379/v3/watch");
        let mut words = vec!["curl"];
        words.extend(CURL.into_iter().chain(release.tls.split(' ')).chain(WATCH));
        words.push(&url);
        let mut life = Command::new("cat");
        life.arg(release.pods.life_file(number));
        anyhow::Ok(Pod { watch: release.pods.command(&words)?, life })
    };
    let dir = crate::real::directory()?;
    let watches = PlainWatches::start(dir.path(), (0..4).map(at_pod).collect::<Result<_>>()?);
    let put = json!({ "key": "L3dhdGNoZWQvYQ==" });
    watches.report(|| release.post("a", "", "kv/put", &put).map(drop))?;
    release.helm(UPGRADE)?;
    let counts = watches.report(|| release.post("a", "", "kv/put", &put).map(drop))?;
    ensure!(counts.values().sum::<usize>() >= 4, "some watches have seen no restart: {counts:?}");
    let problems = problems_in("rollout", counts, &[]);
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// cert-manager writes the root into `ca.crt`, also if the issuer is an intermediate. Another
/// issuer of the company can sign a certificate with all names of a member.
#[test]
#[ignore = "prove real: installs and runs programs of other projects"]
fn the_peer_port_refuses_other_certificates_of_the_company() -> Result<()> {
    let secure = json!({ "secureTransport": true });
    let values = json!({
        "auth": { "client": secure, "peer": secure },
        "certManager": {
            "enabled": true,
            "issuerRef": { "name": "clients" },
            "peerIssuerRef": { "name": "members" },
        },
    });
    let mut release = Release { pods: Pods::new()?, values, password: "", tls: "" };
    let company = Authority::new("company")?;
    let (members, others) = (company.intermediate("members")?, company.intermediate("others")?);
    let write = |issuer: &Authority, secret: &str, file: &str, names: &[&str]| {
        let made = issuer.issue(&Subject::new("", names.iter().copied()))?;
        let dir = release.pods.volume(secret)?;
        fs::write(dir.join("ca.crt"), company.certificate())?;
        fs::write(dir.join(format!("{file}.crt")), made.certificate + &issuer.certificate())?;
        anyhow::Ok(fs::write(dir.join(format!("{file}.key")), made.key)?)
    };
    for object in release.render(UPGRADE)?.iter().filter(|object| object["kind"] == "Certificate") {
        let names = Vec::from_iter(list(object, "/spec/dnsNames").iter().map(|it| word(it, "")));
        let is_of_members = word(object, "/spec/issuerRef/name") == "members";
        let issuer = if is_of_members { &members } else { &others };
        write(issuer, word(object, "/spec/secretName"), "tls", &names)?;
        if is_of_members {
            write(&others, &format!("{NAME}-client-tls"), "employee", &names)?;
        }
    }
    release.helm(UPGRADE)?;
    // The peer port speaks no HTTP, so curl always fails. Only a refusal causes an alert of TLS.
    for (file, is_member) in [("peer/tls", true), ("client/tls", false), ("client/employee", false)]
    {
        let line = format!(
            "--max-time 10 --cacert /etc/conclave/peer/ca.crt --cert /etc/conclave/{file}.crt \
             --key /etc/conclave/{file}.key https://{NAME}-1.{PODS}:2380"
        );
        let curl = ["curl"].into_iter().chain(CURL).chain(line.split(' '));
        let Err(error) = release.pods.exec(curl) else { anyhow::bail!("{file} gets a page") };
        let said = error.root_cause().to_string();
        ensure!(said.contains("alert") != is_member, "{file}: {said}");
    }
    Ok(())
}
