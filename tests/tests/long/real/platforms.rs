//! Follows the page on platforms. The platforms themselves do not run: the tests read the objects,
//! make the certificates and send the calls as their sources do. kube-apiserver is real.

use anyhow::{Context, Result, ensure};
use conclave_api::authpb::{Permission, UserAddOptions, permission::Type};
use conclave_api::etcdserverpb::{self as pb, auth_client::AuthClient};
use conclave_client::{Client, Delete, Error, EtcdError, Get, Keys};
use conclave_tests::{access::DOMAIN, secured::client_of, trial::Trial};
use serde_json::{Value as Json, json};
use tempfile::TempDir;
use xtask::server::Ports;

use crate::manual::blocks;
use crate::real::disturbances::cluster;
use crate::real::kube_apiserver::{MAPS, request};
use crate::real::sandbox::{Process, for_store};
use crate::real::{directory, output, pages, programs};
use crate::yaml::{self, word};

const EVENTS: &str = "large-events";

struct Site {
    trial: Trial,
    dir: TempDir,
    /// The port of the API server.
    port: u16,
}

impl Site {
    async fn start() -> Result<Self> {
        let trial = cluster(&[]).await?;
        trial.conclave(&["store", "close-default"])?;
        Ok(Self { trial, dir: directory()?, port: Ports::free(1)[0].client })
    }

    /// Runs a script as the administrator.
    fn run(&self, script: &str) -> Result<String> {
        pages::run(&self.trial, script, self.dir.path())
    }

    /// Returns the objects of some credentials, and writes each entry of a Secret to `NAME/KEY`.
    fn unpack(&self, folder: &str) -> Result<Vec<Json>> {
        let objects = yaml::parse(&self.run(&format!("cat {folder}/secret.yaml"))?)?;
        for object in &objects {
            let name = word(object, "/metadata/name");
            for (key, text) in object["data"].as_object().into_iter().flatten() {
                self.run(&format!("mkdir -p {name}; echo {text} | base64 -d > {name}/{key}"))?;
            }
        }
        Ok(objects)
    }

    fn client(&self, files: [&str; 3]) -> Result<Client> {
        client_of(files.map(|file| self.dir.path().join(file)), self.trial.endpoints())
    }

    fn has(&self, store: &str, key: &str) -> Result<bool> {
        Ok(self.trial.conclave(&["get", key, "--keys-only", "--store", store])?.contains(key))
    }

    fn api(&self, path: &str, new: Option<&Json>) -> Result<String> {
        let mut curl = request(self.trial.certificates()?.dir(), self.port, path)?;
        output(curl.args(new.iter().flat_map(|new| ["--data".to_owned(), new.to_string()])))
    }

    fn start_server(&self, second_store: &str, flags: &str) -> Result<Process> {
        let mut command = for_store(self.dir.path(), second_store)?;
        let (files, port) = (self.trial.certificates()?.dir().display(), self.port);
        let flags = format!(
            "{flags} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --client-ca-file={files}/ca.pem --tls-cert-file={files}/server.pem \
             --tls-private-key-file={files}/server.key --service-account-issuer=https://localhost \
             --service-account-key-file={files}/server.pem --endpoint-reconciler-type=none \
             --service-account-signing-key-file={files}/server.key \
             --service-cluster-ip-range=192.0.2.0/24"
        );
        command.arg(programs::from_conda("kube-apiserver", "kubernetes-server")?);
        command.args(flags.split_whitespace());
        let mut server = Process::start(&mut command, self.dir.path().join("server.log"))?;
        for path in ["readyz", "api/v1/namespaces/default"] {
            server.wait_until("it is ready", |_| self.api(path, None))?;
        }
        Ok(server)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn one_certificate_keeps_events_and_leases_in_a_second_store() -> Result<()> {
    let site = Site::start().await?;
    let printed = site.run(&blocks::with("--clients-of=large")?)?;
    for store in ["large", EVENTS] {
        site.trial.certificates()?.adopt(store, &site.dir.path().join("large"))?;
        site.trial.require_users(store).await?;
    }
    let flags = Vec::from_iter(printed.split_whitespace().filter(|it| it.starts_with("--etcd-")));
    let address = format!("{DOMAIN}:{}", site.trial.ports()[0].client);
    let overrides =
        blocks::with("--etcd-servers-overrides")?.replace("stores.example:2379", &address);
    let _server = site.start_server(EVENTS, &format!("{overrides} {}", flags.join(" ")))?;
    for name in ["served", "forwarded"] {
        for (path, kind, store) in [
            (MAPS, "configmaps", "large"),
            ("api/v1/namespaces/default/events", "events", EVENTS),
            ("apis/coordination.k8s.io/v1/namespaces/default/leases", "leases", EVENTS),
        ] {
            site.api(path, Some(&json!({ "metadata": { "name": name } })))?;
            ensure!(site.api(path, None)?.contains(name), "{path} lacks {name}");
            let key = format!("/registry/{kind}/default/{name}");
            for other in ["large", EVENTS, "default"] {
                ensure!(site.has(other, &key)? == (other == store), "{key} in {other}");
            }
        }
        site.run("conclave node drain n1")?;
        site.trial.wait_for_moves().await?;
    }
    let refused = site.run(". large/etcdctl.env; ! conclave get k --store=tenant 2>&1")?;
    ensure!(refused.contains("not for the store"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn the_objects_of_each_platform_lead_its_calls_to_its_store() -> Result<()> {
    let (site, mut objects) = (Site::start().await?, Vec::new());
    for (platform, store) in [("cluster-api", "alpha"), ("hypershift", "beta"), ("kamaji", "gamma")]
    {
        site.run(&blocks::with(&format!("--credentials={store} --platform={platform}"))?)?;
        objects.extend(site.unpack(store)?);
    }
    for (store, servers, own) in [
        ("alpha", "alpha-etcd/tls.crt", "alpha-apiserver-etcd-client/tls"),
        ("beta", "beta-etcd-client/etcd-client-ca.crt", "beta-etcd-client/etcd-client"),
    ] {
        let (own, key) = (format!("{own}.crt"), format!("{own}.key"));
        site.client([servers, &own, &key])?.put(store, "").await?;
        ensure!(site.has(store, store)?);
        // Before an API server starts, a check asks for the version or the health.
        for (page, text) in [("version", "etcdserver"), ("health", "true")] {
            let mut curl = programs::curl()?;
            curl.current_dir(&site.dir).args(["--cacert", servers, "--cert", &own, "--key", &key]);
            ensure!(
                output(curl.arg(format!("{}/{page}", site.trial.endpoints()[0])))?.contains(text)
            );
        }
    }

    let data_store = objects.pop().context("no DataStore")?;
    let printed = site.run(&blocks::with("--clients-of=gamma")?)?;
    let for_events =
        yaml::parse(printed.split("END").nth(1).context("no object")?.trim_matches('\''))?;
    // Kamaji signs for both objects, and keeps the last certificate.
    ensure!(for_events[0]["spec"]["tlsConfig"] == data_store["spec"]["tlsConfig"]);
    let [[bundle, signer], [own, key]] =
        ["certificateAuthority", "clientCertificate"].map(|pair| {
            ["certificate", "privateKey"].map(|part| {
                let secret = &data_store["spec"]["tlsConfig"][pair][part]["secretReference"];
                assert_eq!(word(secret, "/namespace"), word(&objects[3], "/metadata/namespace"));
                format!("{}/{}", word(secret, "/name"), word(secret, "/keyPath"))
            })
        });
    let (kamaji, name) = (site.client([&bundle, &own, &key])?, || "team_gamma".to_owned());
    macro_rules! auth {
        ($method:ident, $request:expr) => {
            kamaji.ask($request, |to, it| async { AuthClient::new(to).$method(it).await }).await
        };
    }
    auth!(auth_status, pb::AuthStatusRequest {})?;
    let user = auth!(user_get, pb::AuthUserGetRequest { name: name() });
    ensure!(matches!(user, Err(Error::Refused(EtcdError::UserNotFound))));
    let (options, password) = (Some(UserAddOptions { no_password: true }), name());
    let user = pb::AuthUserAddRequest { name: name(), password, options, ..Default::default() };
    auth!(user_add, user)?;
    let role = auth!(role_get, pb::AuthRoleGetRequest { role: name() });
    ensure!(matches!(role, Err(Error::Refused(EtcdError::RoleNotFound))));
    auth!(role_add, pb::AuthRoleAddRequest { name: name() })?;
    let (perm_type, prefix) = (Type::Readwrite.into(), "/team_gamma/");
    let perm = Some(Permission { perm_type, key: prefix.into(), range_end: "/team_gamma0".into() });
    auth!(role_grant_permission, pb::AuthRoleGrantPermissionRequest { name: name(), perm })?;
    auth!(user_grant_role, pb::AuthUserGrantRoleRequest { user: name(), role: name() })?;

    // Like Kamaji, OpenSSL signs with the first certificate of the bundle.
    programs::required("openssl", "OpenSSL 3")?;
    site.run(&format!(
        "openssl req -x509 -config /dev/null -newkey rsa:2048 -noenc -days 3650 \
         -keyout api.key -out api.crt -CA {bundle} -CAkey {signer} \
         -subj /O=system:masters/CN=team_gamma -addext keyUsage=critical,digitalSignature \
         -addext extendedKeyUsage=clientAuth,serverAuth,codeSigning \
         -addext subjectKeyIdentifier=0102030406 -addext authorityKeyIdentifier=keyid"
    ))?;
    let [main, events] = [(&data_store, ","), (&for_events[0], ";")].map(|(object, separator)| {
        let hosts = yaml::list(object, "/spec/endpoints").iter();
        Vec::from_iter(hosts.map(|host| format!("https://{}", word(host, "")))).join(separator)
    });
    let flags = format!(
        "--etcd-servers={main} --etcd-servers-overrides=/events#{events} --etcd-cafile={bundle} \
         --etcd-certfile=api.crt --etcd-keyfile=api.key --etcd-prefix=/team_gamma \
         --etcd-compaction-interval=0"
    );
    let server = site.start_server("gamma-events", &flags)?;
    site.api("api/v1/namespaces/default/events", Some(&json!({ "metadata": { "name": "e" } })))?;
    let event = "/team_gamma/events/default/e";
    ensure!(site.has("gamma-events", event)? && !site.has("gamma", event)?);
    // The API server also checks that the Secrets are valid objects.
    for namespace in ["team", "clusters", "kamaji-system"] {
        site.api("api/v1/namespaces", Some(&json!({ "metadata": { "name": namespace } })))?;
    }
    for secret in &objects {
        let namespace = word(secret, "/metadata/namespace");
        site.api(
            &format!("api/v1/namespaces/{namespace}/secrets?fieldValidation=Strict"),
            Some(secret),
        )?;
    }
    drop(server);

    // A migration reads the keys with the certificate of the DataStore, and a deletion follows.
    let stored = "/team_gamma/secrets/team/alpha-etcd";
    let found = kamaji.read(Get::new(Keys::prefix(prefix))).await?.kvs;
    ensure!(found.iter().any(|kv| kv.key == stored) && site.has("gamma", stored)?);
    auth!(role_delete, pb::AuthRoleDeleteRequest { role: name() })?;
    kamaji.remove(Delete::new(Keys::prefix(prefix))).await?;
    auth!(user_delete, pb::AuthUserDeleteRequest { name: name() })?;
    ensure!(!site.has("gamma", stored)?);
    Ok(())
}
