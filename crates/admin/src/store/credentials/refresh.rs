//! `conclave store refresh`: puts the present addresses and authorities of the cluster into
//! existing credentials. Their key and their certificate stay.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use conclave_api::conclave::v1 as pb;
use conclave_client::Client;
use conclave_config::layout::{quoted, replace_text};
use conclave_tls::{Certificate, read_authorities};

use super::commands::change;
use super::folder::{AUTHORITY, pem};
use super::platform::{hosts, is_of_home};
use super::servers::is_mark;
use super::{Issuer, URLS_FLAG, authorities_of, in_file};
use crate::arguments::Arguments;
use crate::connection::{Connection, block_on};
use crate::output::{Format, notice};
use crate::store::{calls, client};
use crate::{Command, Failure, Run};

pub const REFRESH: Command = Command {
    name: "store refresh",
    operands: &["DIR..."],
    summary: "Put the present addresses and authorities of the cluster into credentials.",
    connects: true,
    flags: &[URLS_FLAG],
    run: Run::Plain(run),
};

const VARIABLES: &str = "etcdctl.env";
const ENDPOINTS: &str = "export ETCDCTL_ENDPOINTS=";

/// A directory with the credentials of a store.
pub struct Written<'a>(pub &'a Path);

impl Written<'_> {
    /// The addresses in the files.
    pub fn endpoints(&self) -> Result<Vec<String>, Failure> {
        let text = self.read(VARIABLES)?;
        let list = text.lines().find_map(|line| line.strip_prefix(ENDPOINTS));
        let list =
            list.ok_or_else(|| format!("{:?} names no addresses", self.0.join(VARIABLES)))?;
        Ok(list.trim_matches(['\'', '"']).split(',').map(str::to_owned).collect())
    }

    /// Replaces the addresses, and the authorities if `servers` has other keys.
    pub fn update(&self, endpoints: &str, servers: &[Vec<u8>]) -> Result<(), Failure> {
        let keys = |all: &[Vec<u8>]| {
            Vec::from_iter(
                all.iter().flat_map(|der| Certificate::parse(der)).map(|own| own.key_id()),
            )
        };
        let old = self.read("ca.crt")?;
        let mut new = old.clone();
        if keys(&read_authorities(&self.0.join("ca.crt"))?) != keys(servers) {
            new = servers.iter().map(|der| pem("CERTIFICATE", der)).collect();
        }
        // The Secret comes first, because only the old `ca.crt` shows what to replace in it.
        if self.0.join("secret.yaml").exists() && !is_of_home(&self.read("secret.yaml")?) {
            let mut secret = self.read("secret.yaml")?;
            // Kamaji has the store's authority before those of the cluster.
            for own in [String::new(), self.read(AUTHORITY)?] {
                let value =
                    |text: &str| format!(": {}\n", BASE64_STANDARD.encode(own.clone() + text));
                secret = secret.replace(&value(&old), &value(&new));
            }
            let hosts = format!("{:?}", hosts(endpoints));
            self.write("secret.yaml", &with_value(&secret, "  endpoints: ", &hosts))?;
        }
        self.write("ca.crt", &new)?;
        self.write(VARIABLES, &with_value(&self.read(VARIABLES)?, ENDPOINTS, &quoted(endpoints)))
    }

    /// The name of the active store that has these credentials, and its entry for them.
    pub fn find(&self, all: &pb::ListTenantsResponse) -> Result<(String, pb::Authority), Failure> {
        let own = in_file(&self.0.join(AUTHORITY))?.swap_remove(0);
        let found = all.tenants.iter().find_map(|tenant| {
            let store = tenant.store.as_ref().filter(|store| store.state == "active")?;
            let known = authorities_of(tenant).iter().find(|known| known.key == own.key)?;
            Some((store.name.clone(), known.clone()))
        });
        let (store, mut known) = found.ok_or_else(|| {
            format!(
                "no store has the credentials in {:?}: see `conclave store credentials`",
                self.0
            )
        })?;
        known.certificate = own.certificate;
        Ok((store, known))
    }

    /// Tells the cluster which members the result of [`find`](Self::find) now names.
    pub async fn record(
        client: &Client,
        (store, mut authority): (String, pb::Authority),
        endpoints: &[String],
    ) -> Result<(), Failure> {
        if authority.endpoints != endpoints {
            authority.endpoints = endpoints.to_vec();
            let request = change(&store, |change| change.add_authorities.push(authority));
            calls::set(client, request).await?;
        }
        Ok(())
    }

    pub(super) fn read(&self, name: &str) -> Result<String, Failure> {
        let file = self.0.join(name);
        conclave_platform::text::read(&file)
            .map_err(|error| format!("cannot read {file:?}: {error}").into())
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        if self.read(name)? == text {
            return Ok(());
        }
        let file = self.0.join(name);
        replace_text(&self.0.join("unfinished"), &file, text.as_bytes(), 0o600)
            .and_then(|()| fs::File::open(self.0)?.sync_all())
            .map_err(|error| format!("cannot write {file:?}: {error}").into())
    }
}

/// Replaces the rest of each line that begins with `start`.
fn with_value(text: &str, start: &str, value: &str) -> String {
    let new = format!("{start}{value}\n");
    text.split_inclusive('\n')
        .map(|line| if line.starts_with(start) { &*new } else { line })
        .collect()
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let dirs = || arguments.operands().iter().map(|dir| Written(dir.as_ref()));
    let endpoints = block_on(async {
        let client = client(arguments).await?;
        let issuer = Issuer::new(arguments, &client).await?;
        let all = calls::list(&client, "").await?;
        // The credentials of another cluster must stay as they are.
        let found = dirs().map(|dir| dir.find(&all)).collect::<Result<Vec<_>, _>>()?;
        let mut named = BTreeSet::new();
        for (dir, found) in dirs().zip(found) {
            let former = dir.endpoints()?;
            let may_be_balancer = arguments.text(URLS_FLAG.name).is_none()
                && found.1.endpoints.iter().all(|entry| is_mark(entry))
                && !former.iter().any(|url| issuer.advertised.contains(url));
            if may_be_balancer {
                let list = former.join(",");
                if Connection::of(arguments)?.answers(&former[0]).await {
                    dir.update(&list, &issuer.servers)?;
                    Written::record(&client, found, &dir.marks()).await?;
                    named.insert(list);
                    continue;
                }
                notice(&format!(
                    "the address in {:?} does not answer, and is replaced: if it is a load \
                     balancer, repeat this with --tenant-endpoints={}",
                    dir.0,
                    quoted(&list)
                ));
            }
            named.insert(issuer.endpoints.clone());
            dir.update(&issuer.endpoints, &issuer.servers)?;
            let recorded = [issuer.advertised.clone(), dir.marks()].concat();
            Written::record(&client, found, &recorded).await?;
        }
        Ok(Vec::from_iter(named).join(","))
    })?;
    format.print(&serde_json::json!({ "endpoints": endpoints }), || {
        format!(
            "The credentials now name {endpoints}\n\
             Give the files to the clients. Change the addresses in their flags too.\n"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use conclave_tls::{Authority, Subject};

    use super::super::{Folder, Form, ROTATE};
    use super::*;

    #[test]
    fn the_secret_of_each_platform_gets_the_new_authority_and_addresses() {
        let [old, new] = [(); 2].map(|()| Authority::new("servers").unwrap());
        for platform in ["cluster-api", "hypershift", "kamaji"] {
            let dir = tempfile::tempdir().unwrap();
            let words = ["shop".into(), "--platform".into(), platform.into()];
            let form = Form::of(&Arguments::parse(&ROTATE, &words, []).unwrap().unwrap()).unwrap();
            let endpoints = "https://old.example:1".to_owned();
            let folder = Folder { path: dir.path().into(), store: "shop".into(), endpoints, form };
            folder.write(&[old.der()], &Subject::new("root", [""; 0])).unwrap();
            // An editor on Windows has saved the files.
            for name in ["ca.crt", "secret.yaml", VARIABLES] {
                let file = dir.path().join(name);
                let text = fs::read_to_string(&file).unwrap().replace('\n', "\r\n");
                if platform != "cluster-api" {
                    fs::write(file, format!("\u{feff}{text}")).unwrap();
                }
            }
            let written = Written(dir.path());
            written.update("https://[::1]:2", &[new.der()]).unwrap();
            assert_eq!(written.endpoints().unwrap(), ["https://[::1]:2"]);
            let secret = written.read("secret.yaml").unwrap();
            let values = secret.split_whitespace().flat_map(|word| BASE64_STANDARD.decode(word));
            let values: String = values.flat_map(String::from_utf8).collect();
            assert!(values.contains(&new.certificate()) && !values.contains(&old.certificate()));
            assert!(!secret.contains("old.example"), "{secret}");
        }
    }
}
