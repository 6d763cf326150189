//! `conclave init finish` and `init viewer`, and the connection from the folder to its cluster.
//!
//! The commands connect with the credentials of the folder, and ignore the variables of the shell.
//! Another cluster has another authority, so they cannot reach it by mistake.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

pub(super) use conclave_admin::store::observe::setups;
use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::{Connection, REQUEST_TIMEOUT, block_on},
    output::{Format, first_cause},
    store::{calls, client, credentials, settings},
};
use conclave_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
    Member, MemberListRequest, auth_client::AuthClient, cluster_client::ClusterClient,
};
use conclave_api::{authpb::UserAddOptions, conclave::v1::ClusterChange};
use conclave_client::{Client, Error, EtcdError};
use tokio::time::{Instant, sleep};

use super::folder::{Folder, VARIABLES};
use super::plan::is_name;
use super::revoke::ADMIN;
use super::{DAYS, DIR, days, dir, report};

pub(crate) const FINISH: Command = Command {
    name: "init finish",
    operands: &[],
    summary: "Wait for the new nodes, require users, and close the store default.",
    connects: false,
    flags: &[DIR, Flag::new("store", "NAME", "Also create this store, with its credentials.")],
    run: Run::Plain(finish),
};

pub(crate) const VIEWER: Command = Command {
    name: "init viewer",
    operands: &["USER"],
    summary: "Write or renew the credentials of an operator who sees the state of the cluster, but \
              no keys, and can change nothing.",
    connects: false,
    flags: &[DIR, DAYS],
    run: Run::Plain(viewer),
};

macro_rules! auth {
    ($client:ident, $method:ident, $request:expr) => {
        $client.ask($request, |way, it| async move { AuthClient::new(way).$method(it).await })
    };
}

/// `init finish` fails if the nodes need longer to start.
const PATIENCE: Duration = Duration::from_secs(60);

/// The arguments with which the administrator would run `store create` for `store`.
fn as_administrator(folder: &Folder, store: &str) -> Result<Arguments, Failure> {
    with_credentials(folder, ADMIN, store)
}

/// Like [`as_administrator`], with the credentials in `dir`.
fn with_credentials(folder: &Folder, dir: &str, store: &str) -> Result<Arguments, Failure> {
    let mut words: Vec<OsString> =
        vec![store.into(), "--endpoints".into(), folder.plan.endpoints().into()];
    for (flag, file) in [
        ("--cacert", format!("{dir}/ca.crt")),
        ("--cert", format!("{dir}/tls.crt")),
        ("--key", format!("{dir}/tls.key")),
        ("--credentials", format!("stores/{store}")),
    ] {
        words.extend([flag.into(), folder.path.join(file).into()]);
    }
    Ok(Arguments::parse(&crate::store::CREATE, &words, [])?.ok_or("this is no name of a store")?)
}

impl Folder {
    pub(super) fn connection(&self) -> Result<Connection, Failure> {
        Ok(Connection::of(&as_administrator(self, "")?)?)
    }

    pub(super) async fn client(&self) -> Result<Client, Failure> {
        self.client_with(ADMIN).await
    }

    /// Connects with the credentials in a directory of the folder.
    pub(super) async fn client_with(&self, dir: &str) -> Result<Client, Failure> {
        client(&with_credentials(self, dir, "")?).await
    }

    /// Connects, and lists the members.
    pub(super) async fn reach(&self) -> Result<(Client, Vec<Member>), Failure> {
        let client = self.client().await?;
        match members(&client).await {
            Ok(all) => Ok((client, all)),
            Err(error) => {
                let why = self.connection()?.refusal().await.unwrap_or_else(|| error.reason());
                Err(format!(
                    "cannot reach the cluster: {why}; check --dir and the nodes; if most of them \
                     are lost, see docs/operations/lost-quorum.md"
                )
                .into())
            }
        }
    }
}

fn finish(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, store) = (Format::of(arguments)?, arguments.text("store"));
    store.map(conclave_catalog::check_name).transpose()?;
    // The nodes may still be starting, so the comparison with the cluster comes later.
    let mut folder = Folder::load(dir(arguments))?;
    let admin = as_administrator(&folder, store.unwrap_or_default())?;
    let shared = block_on(async {
        let (client, began) = (client(&admin).await?, Instant::now());
        let progress = conclave_admin::progress::Progress::begin("waiting for the nodes");
        let mut told = String::new();
        while let Err(error) = secure(&client).await {
            let why = first_cause(&*error);
            if began.elapsed() > PATIENCE {
                let remedy = "start all nodes of this folder, check their logs, and try again";
                return Err(format!("the set-up is not finished: {why}; {remedy}").into());
            }
            if why != told {
                folder.compare("").await?;
                progress.set(&format!("waiting for the nodes: {why}"));
                told = why;
            }
            sleep(Duration::from_millis(500)).await;
        }
        drop(progress);
        folder.require_current("").await?;
        super::members::record_addresses(&folder, &client).await?;
        // This also saves the variables, whose full paths are wrong if the folder has moved.
        Ok(folder.share_revocations().await)
    })?;
    let mut text = format!(
        "The cluster requires users, and the store default is closed.\n\
         To administer it:\n  . {}\n",
        folder.shown(VARIABLES)
    );
    if let Some(store) = store {
        // This fails if the store exists with other credentials.
        let made = credentials::Credentials::prepare(&admin, store)?;
        let mut request = settings::for_new(settings::of(&admin)?, "");
        request.settings.get_or_insert_default().add_authorities = made.authorities();
        block_on(async {
            let client = client(&admin).await?;
            if credentials::find(&calls::list(&client, "").await?, store).is_none() {
                calls::create(&client, request).await?;
            }
            Ok(())
        })?;
        text += &format!("\nThe store {store} has its own credentials.{}", made.instructions());
    }
    // A failed revocation does not keep the store from being created.
    shared?;
    report(format, &folder, &text)
}

/// Enables users, and closes `default`. Each step can be repeated.
async fn secure(client: &Client) -> Result<(), Failure> {
    if let Some(absent) = members(client).await?.iter().find(|member| !has_started(member)) {
        return Err(format!("{} has not started", absent.peer_ur_ls.join(",")).into());
    }
    if !auth!(client, auth_status, AuthStatusRequest {}).await?.enabled {
        add_user(client, "root", "root").await?;
        auth!(client, auth_enable, AuthEnableRequest {}).await?;
    }
    let mut change = ClusterChange::default();
    change.default_closed = Some(true);
    calls::set_cluster(client, change).await.map(drop)
}

/// Adds a user without a password, and gives it a role. Each step can be repeated.
async fn add_user(client: &Client, user: &str, role: &str) -> Result<(), Error> {
    let options = Some(UserAddOptions { no_password: true });
    let new = AuthUserAddRequest { name: user.into(), options, ..Default::default() };
    unless_exists(auth!(client, user_add, new).await)?;
    unless_exists(auth!(client, role_add, AuthRoleAddRequest { name: role.into() }).await)?;
    let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    auth!(client, user_grant_role, grant).await.map(drop)
}

fn viewer(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, days, user) = (Format::of(arguments)?, days(arguments)?, &arguments.operands()[0]);
    if !is_name(user) {
        let why = "USER can have only letters, digits, dots, dashes and underscores";
        return Err(UsageError::Contradiction(why).into());
    }
    let mut folder = Folder::open(dir(arguments))?;
    let signer = folder.signer(days.unwrap_or(folder.plan.days))?;
    block_on(async {
        let client = folder.client().await?;
        if !auth!(client, auth_status, AuthStatusRequest {}).await?.enabled {
            let remedy = format!("first run {}", folder.command("finish"));
            return Err(format!("without users, a viewer could change everything: {remedy}").into());
        }
        let roles = match auth!(client, user_get, AuthUserGetRequest { name: user.clone() }).await {
            Err(Error::Refused(EtcdError::UserNotFound)) => Vec::new(),
            found => found?.roles,
        };
        if let Some(role) = roles.iter().find(|role| *role != conclave_catalog::VIEWER) {
            return Err(
                format!("the user {user} has the role {role:?}: choose another name").into()
            );
        }
        Ok(add_user(&client, user, conclave_catalog::VIEWER).await?)
    })?;
    folder.certify_viewer(&signer, &format!("viewers/{user}"), user)?;
    folder.save()?;
    let variables = format!("viewers/{user}/etcdctl.env");
    let result = serde_json::json!({ "viewer": folder.path.join(&variables).to_string_lossy() });
    format.print(&result, || {
        format!("To see the cluster as {user}:\n  . {}\n", folder.shown(&variables))
    })?;
    Ok(ExitCode::SUCCESS)
}

fn unless_exists<T>(answer: Result<T, Error>) -> Result<(), Error> {
    match answer {
        Err(Error::Refused(EtcdError::UserAlreadyExist | EtcdError::RoleAlreadyExist)) => Ok(()),
        answer => answer.map(drop),
    }
}

pub(super) async fn members(client: &Client) -> Result<Vec<Member>, Error> {
    let list = |way, request| async move { ClusterClient::new(way).member_list(request).await };
    let client = client.with_timeout(REQUEST_TIMEOUT);
    Ok(client.ask(MemberListRequest { linearizable: true }, list).await?.members)
}

pub(super) fn has_started(member: &Member) -> bool {
    !member.client_ur_ls.is_empty()
}

/// The users with the role of a viewer.
pub(super) async fn viewers(client: &Client) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    for name in auth!(client, user_list, AuthUserListRequest {}).await?.users {
        let user = auth!(client, user_get, AuthUserGetRequest { name: name.clone() }).await?;
        if user.roles.iter().any(|role| role == conclave_catalog::VIEWER) {
            found.push(name);
        }
    }
    Ok(found)
}

/// Deletes a user, unless it has got further roles.
pub(super) async fn delete_viewer(client: &Client, user: &str) -> Result<(), Failure> {
    let roles = match auth!(client, user_get, AuthUserGetRequest { name: user.into() }).await {
        Err(Error::Refused(EtcdError::UserNotFound)) => return Ok(()),
        found => found?.roles,
    };
    if roles == [conclave_catalog::VIEWER] {
        auth!(client, user_delete, AuthUserDeleteRequest { name: user.into() }).await?;
    }
    Ok(())
}
