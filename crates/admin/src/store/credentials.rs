//! Prepares the authorities of a store: a new one with the files for its client, or those that the
//! tenant has already.

mod commands;
mod folder;
mod platform;
mod refresh;
mod servers;

use std::path::Path;
use std::time::UNIX_EPOCH;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use conclave_client::Client;
use conclave_consensus::node_mutant;
use conclave_tls::{Certificate, Subject, read_authorities};
use tokio::time::{Instant, sleep};

pub use self::commands::{LIST, RELEASE, REVOKE, ROTATE};
use self::folder::Folder;
pub use self::folder::variables;
use self::platform::Form;
#[doc(hidden)]
pub use self::platform::{HOME_FLAG, OBJECT_FLAG, PLATFORM_FLAG};
pub use self::refresh::{REFRESH, Written};
#[doc(hidden)]
pub use self::servers::{INIT_AUTHORITY, has_mark};
use super::{calls, client, settings};
use crate::Failure;
use crate::arguments::{Arguments, Flag, UsageError};
use crate::connection::REQUEST_TIMEOUT;
use crate::connection::{Connection, block_on};
use crate::output::{Format, notice};

pub const DIR_FLAG: Flag = Flag::new(
    "credentials",
    "DIR",
    "Make a client certificate that chooses this store, and write it to this directory. Needs \
     --cacert.",
);
pub const CA_FLAG: Flag = Flag::new(
    "client-ca",
    "FILE",
    "The certificate of the tenant's own authority. All its clients then belong to this store.",
);
pub const REUSE_FLAG: Flag = Flag::switch(
    "reuse-credentials",
    "Accept a directory with the credentials of a deleted store. Its clients get access.",
);
pub const DAYS_FLAG: Flag =
    Flag::new("days", "NUMBER", "For how long new credentials are valid. Default: 365.");
pub const NAME_FLAG: Flag = Flag::new(
    "common-name",
    "USER",
    "The user in a new certificate, in case the store requires users. Default: root.",
);
pub const URLS_FLAG: Flag = Flag::new(
    "tenant-endpoints",
    "URLS",
    "The addresses in new credentials. Default: the client URLs that the members advertise.",
);

const DAYS: u32 = 365;
const DAYS_MAX: u32 = 36_500;

/// The authorities that the flags of a command add to a store.
#[derive(Debug, Default)]
pub struct Credentials {
    authorities: Vec<pb::Authority>,
    instructions: String,
}

impl Credentials {
    /// Prepares the credentials of a new store. The files are written first, so that an interrupted
    /// command leaves no store without its key. A repeated command uses the same files.
    pub fn prepare(arguments: &Arguments, store: &str) -> Result<Self, Failure> {
        Self::of(arguments, store, true)
    }

    /// Makes the checks of [`prepare`](Self::prepare), and writes nothing.
    pub fn check(arguments: &Arguments, store: &str) -> Result<(), Failure> {
        Self::order(arguments, store, true).map(drop)
    }

    fn of(arguments: &Arguments, store: &str, is_new: bool) -> Result<Self, Failure> {
        let (mut credentials, files) = Self::order(arguments, store, is_new)?;
        if let Some((issuer, order)) = files {
            credentials.authorities.push(issuer.issue(&order)?);
            credentials.instructions = order.folder.instructions();
        }
        Ok(credentials)
    }

    /// The authorities that exist already, and the order for the files of `--credentials`.
    fn order(
        arguments: &Arguments,
        store: &str,
        is_new: bool,
    ) -> Result<(Self, Option<(Issuer, Order)>), Failure> {
        let own = arguments.text(CA_FLAG.name).map(|file| in_file(file.as_ref())).transpose()?;
        let authorities = own.unwrap_or_default();
        if !authorities.is_empty() {
            // The operator has named these authorities, so a notice is enough.
            let all = block_on(async { calls::list(&client(arguments).await?, "").await })?;
            if let Some(former) = authorities.iter().find_map(|own| former_owner(&all, own)) {
                let pb::Store { name, id, .. } = former;
                notice(&format!(
                    "--client-ca has the clients of the deleted store {name} (id {id})"
                ));
            }
        }
        let home = arguments.text(settings::HOME.name);
        let Some(dir) = arguments.text(DIR_FLAG.name) else {
            let has = |flag: Flag| arguments.text(flag.name).is_some();
            let uses_home = Form::of(arguments)?.uses_home(home.unwrap_or_default())?;
            if has(DAYS_FLAG) || has(NAME_FLAG) || (has(URLS_FLAG) && !uses_home) {
                let why = "--days, --common-name and --tenant-endpoints need --credentials";
                return Err(UsageError::Contradiction(why).into());
            }
            if let (true, Some(home)) = (uses_home, home) {
                let instructions = for_kamaji(arguments, store, home)?;
                return Ok((Self { authorities, instructions }, None));
            }
            if has(PLATFORM_FLAG) || has(OBJECT_FLAG) {
                let why = "--platform and --platform-name need --credentials";
                return Err(UsageError::Contradiction(why).into());
            }
            return Ok((Self { authorities, ..Self::default() }, None));
        };
        conclave_catalog::check_name(store)?;
        let (mut issuer, all) = connect(arguments)?;
        let existing = find(&all, store);
        let home = home.or(existing.map(|tenant| tenant.clients_of.as_str()));
        issuer.form.set_home(store, home.unwrap_or_default(), &all.domain)?;
        let order = issuer.order(dir.as_ref(), store, &all)?;
        let is_registered = existing
            .zip(order.found.as_ref())
            .is_some_and(|(tenant, found)| has_key(authorities_of(tenant), found));
        match (is_new, existing.is_some(), is_registered) {
            (true, true, false) => {
                return Err(format!(
                    "the store {store} exists already: for new credentials, run `conclave store \
                     rotate {store} --credentials=DIR`"
                )
                .into());
            }
            (false, false, _) => return Err(format!("there is no store {store:?}").into()),
            (false, true, true) => {
                return Err(format!(
                    "the store has the credentials in {dir:?} already: choose a new directory"
                )
                .into());
            }
            _ => {}
        }
        Ok((Self { authorities, ..Self::default() }, Some((issuer, order))))
    }

    pub fn authorities(&self) -> Vec<pb::Authority> {
        self.authorities.clone()
    }

    /// Says how to use the new files. Empty if there are none.
    pub fn instructions(&self) -> String {
        self.instructions.clone()
    }
}

fn connect(arguments: &Arguments) -> Result<(Issuer, pb::ListTenantsResponse), Failure> {
    block_on(async {
        let client = client(arguments).await?;
        Ok((Issuer::new(arguments, &client).await?, calls::list(&client, "").await?))
    })
}

/// The instructions for a store that has only the credentials of its home.
fn for_kamaji(arguments: &Arguments, store: &str, home: &str) -> Result<String, Failure> {
    if Format::of(arguments)? != Format::Table {
        let why = "the JSON output has no DataStore: add --credentials=DIR to get it as a file";
        return Err(UsageError::Contradiction(why).into());
    }
    conclave_catalog::check_name(store)?;
    let (Issuer { mut form, endpoints, .. }, all) = connect(arguments)?;
    form.set_home(store, home, &all.domain)?;
    Ok(format!(
        "\nAs a DataStore for Kamaji:\nkubectl apply -f - <<'END'\n{}END\n{}",
        form.data_store(store, &endpoints),
        form.instructions(store, &endpoints).unwrap_or_default()
    ))
}

/// Makes credentials for the stores of one cluster.
pub struct Issuer {
    servers: Vec<Vec<u8>>,
    endpoints: String,
    /// The same addresses, if they are those of the members.
    advertised: Vec<String>,
    subject: Subject,
    form: Form,
    /// Whether the clients of a deleted store may get into another store.
    may_reuse: bool,
}

/// A directory that can get the credentials of a store, or has them from an earlier attempt.
pub struct Order {
    folder: Folder,
    found: Option<pb::Authority>,
}

impl Issuer {
    pub async fn new(arguments: &Arguments, client: &Client) -> Result<Self, Failure> {
        let why = "credentials need --cacert, the authority of the members' certificates";
        let servers = arguments.text("cacert").ok_or(UsageError::Contradiction(why))?;
        let days = arguments.value(DAYS_FLAG.name)?.unwrap_or(DAYS);
        if !(1..=DAYS_MAX).contains(&days) {
            return Err(UsageError::NotInRange { operand: "--days", max: DAYS_MAX }.into());
        }
        let mut subject = Subject::new(arguments.text(NAME_FLAG.name).unwrap_or("root"), [""; 0]);
        subject.days.end = days.into();
        let mut urls = match arguments.text(URLS_FLAG.name) {
            Some(urls) => Connection::to(urls, arguments, "")?.endpoints().to_vec(),
            None => advertised_urls(client).await?,
        };
        urls.retain(|url| url.starts_with("https://"));
        if urls.is_empty() {
            return Err("credentials need addresses with https: set --tenant-endpoints".into());
        }
        Ok(Self {
            servers: servers::present(client, servers.as_ref()).await?,
            endpoints: urls.join(","),
            advertised: if arguments.text(URLS_FLAG.name).is_none() { urls } else { Vec::new() },
            subject,
            form: Form::of(arguments)?,
            may_reuse: arguments.is_on(REUSE_FLAG.name),
        })
    }

    /// Checks a directory, and writes nothing.
    pub fn order(
        &self,
        dir: &Path,
        store: &str,
        all: &pb::ListTenantsResponse,
    ) -> Result<Order, Failure> {
        let path = std::path::absolute(dir).map_err(|_| "the credentials need a directory")?;
        let (endpoints, form) = (self.endpoints.clone(), self.form.clone());
        let folder = Folder { path, store: store.to_owned(), endpoints, form };
        let found = folder.existing()?.map(authority).transpose()?;
        // A former tenant may still have these files.
        if found
            .as_ref()
            .is_some_and(|found| all.tombstones.iter().any(|gone| gone.key == found.key))
        {
            return Err(
                format!("the credentials in {dir:?} are revoked: choose a new directory").into()
            );
        }
        let former = found.as_ref().and_then(|found| former_owner(all, found));
        let may_reuse = self.may_reuse || node_mutant!(FormerCredentialsReused);
        if let Some(pb::Store { name, id, .. }) = former.filter(|_| !may_reuse) {
            return Err(format!(
                "the credentials in {dir:?} belong to the deleted store {name} (id {id}), and its \
                 clients still have them: choose a new directory, or admit these clients with --{}",
                REUSE_FLAG.name
            )
            .into());
        }
        Ok(Order { folder, found })
    }

    /// Writes the files if they are missing, and returns the authority to register.
    pub fn issue(&self, order: &Order) -> Result<pb::Authority, Failure> {
        let mut issued = match &order.found {
            Some(found) => {
                // An interrupted command leaves such files, but so does another cluster.
                let Folder { path, store, .. } = &order.folder;
                notice(&format!(
                    "{path:?} has credentials already: all their owners can use {store}"
                ));
                found.clone()
            }
            None => authority(order.folder.write(&self.servers, &self.subject)?)?,
        };
        // The files of an earlier attempt can have other addresses.
        let written = Written(&order.folder.path);
        let named = written.endpoints().unwrap_or_default();
        if named.iter().any(|url| self.advertised.contains(url)) {
            issued.endpoints = named;
        }
        issued.endpoints.extend(written.marks());
        Ok(issued)
    }
}

/// The deleted store that has an authority, unless a newer store has it too.
fn former_owner<'a>(all: &'a pb::ListTenantsResponse, of: &pb::Authority) -> Option<&'a pb::Store> {
    let tenants = all.tenants.iter().filter(|tenant| has_key(authorities_of(tenant), of));
    let mut owners = tenants.flat_map(|tenant| &tenant.store);
    owners.clone().next_back().filter(|_| owners.all(|store| store.state == "deleted"))
}

async fn advertised_urls(client: &Client) -> Result<Vec<String>, Failure> {
    let list =
        |channel, request| async move { ClusterClient::new(channel).member_list(request).await };
    // After its start, a member needs a moment to learn the addresses of the others.
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let voters = loop {
        let mut voters = client.ask(MemberListRequest { linearizable: true }, list).await?.members;
        voters.retain(|member| !member.is_learner);
        let knows_all = voters.iter().all(|member| !member.client_ur_ls.is_empty());
        if knows_all || Instant::now() >= deadline {
            break voters;
        }
        sleep(REQUEST_TIMEOUT / 20).await;
    };
    let mut urls: Vec<_> = voters.into_iter().flat_map(|member| member.client_ur_ls).collect();
    urls.sort();
    urls.dedup();
    Ok(urls)
}

/// The authority with this certificate in DER form.
pub fn authority(certificate: Vec<u8>) -> Result<pb::Authority, Failure> {
    let (mut authority, parsed) = (pb::Authority::default(), Certificate::parse(&certificate)?);
    authority.key = parsed.key_id().to_vec().into();
    authority.expires_at = parsed.expires().duration_since(UNIX_EPOCH)?.as_secs();
    authority.certificate = certificate.into();
    Ok(authority)
}

pub fn in_file(file: &Path) -> Result<Vec<pb::Authority>, Failure> {
    read_authorities(file)?.into_iter().map(authority).collect()
}

/// The store with this name, unless it is deleted.
pub fn find<'a>(all: &'a pb::ListTenantsResponse, name: &str) -> Option<&'a pb::Tenant> {
    let is_it = |store: &pb::Store| store.name == name && store.state != "deleted";
    all.tenants.iter().find(|tenant| tenant.store.as_ref().is_some_and(is_it))
}

pub fn authorities_of(tenant: &pb::Tenant) -> &[pb::Authority] {
    tenant.settings.as_ref().map_or(&[], |settings| &settings.authorities)
}

pub fn has_key(authorities: &[pb::Authority], wanted: &pb::Authority) -> bool {
    authorities.iter().any(|authority| authority.key == wanted.key)
}

/// The id that operators see for the key of an authority.
pub fn id(key: &[u8]) -> String {
    key.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}
