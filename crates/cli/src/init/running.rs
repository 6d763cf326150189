//! `conclave init finish`, `init add` and `init viewer`: the steps that change the running cluster.
//!
//! They connect with the credentials of the folder, and ignore the variables of the shell. Another
//! cluster has another authority, so they cannot reach it by mistake.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::{REQUEST_TIMEOUT, block_on},
    output::{Format, first_cause, notice},
    store::{calls, client, credentials, settings},
};
use conclave_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, Member, MemberAddRequest, MemberListRequest,
    auth_client::AuthClient, cluster_client::ClusterClient,
};
use conclave_api::{authpb::UserAddOptions, conclave::v1::ClusterChange};
use conclave_client::{Client, Error, EtcdError};
use conclave_config::layout::quoted;
use tokio::time::{Instant, sleep};

use super::folder::{Folder, VARIABLES};
use super::plan::{Node, is_name};
use super::{DAYS, DIR, days, dir, how_to_start, report};

pub(crate) const FINISH: Command = Command {
    name: "init finish",
    operands: &[],
    summary: "Wait for the new nodes, require users, and close the store default.",
    connects: false,
    flags: &[DIR, Flag::new("store", "NAME", "Also create this store, with its credentials.")],
    run: Run::Plain(finish),
};

pub(crate) const ADD: Command = Command {
    name: "init add",
    operands: &["NAME=HOST"],
    summary: "Add a member to the running cluster, and write its folder.",
    connects: false,
    flags: &[DIR, DAYS],
    run: Run::Plain(add),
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
    let mut words: Vec<OsString> =
        vec![store.into(), "--endpoints".into(), folder.plan.endpoints().into()];
    for (flag, file) in [
        ("--cacert", "admin/ca.crt"),
        ("--cert", "admin/tls.crt"),
        ("--key", "admin/tls.key"),
        ("--credentials", &format!("stores/{store}")),
    ] {
        words.extend([flag.into(), folder.path.join(file).into()]);
    }
    Ok(Arguments::parse(&crate::store::CREATE, &words, [])?.ok_or("this is no name of a store")?)
}

fn finish(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, store) = (Format::of(arguments)?, arguments.text("store"));
    store.map(conclave_catalog::check_name).transpose()?;
    let folder = Folder::open(dir(arguments))?;
    let admin = as_administrator(&folder, store.unwrap_or_default())?;
    block_on(async {
        let (client, began) = (client(&admin).await?, Instant::now());
        let mut told = String::new();
        while let Err(error) = secure(&client).await {
            let why = first_cause(&*error);
            if began.elapsed() > PATIENCE {
                let remedy = "start all nodes of this folder, check their logs, and try again";
                return Err(format!("the set-up is not finished: {why}; {remedy}").into());
            }
            if why != told {
                notice(&format!("waiting for the nodes: {why}"));
                told = why;
            }
            sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    })?;
    // The folder may have moved, and the variables have full paths.
    folder.save()?;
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
    let folder = Folder::open(dir(arguments))?;
    let signer = folder.signer(days.unwrap_or(folder.plan.days))?;
    block_on(async {
        let client = client(&as_administrator(&folder, "")?).await?;
        if !auth!(client, auth_status, AuthStatusRequest {}).await?.enabled {
            let remedy = "first run `conclave init finish`";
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

async fn members(client: &Client) -> Result<Vec<Member>, Error> {
    let list = |way, request| async move { ClusterClient::new(way).member_list(request).await };
    let client = client.with_timeout(REQUEST_TIMEOUT);
    Ok(client.ask(MemberListRequest { linearizable: true }, list).await?.members)
}

fn has_started(member: &Member) -> bool {
    !member.client_ur_ls.is_empty()
}

fn add(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, node) = (Format::of(arguments)?, Node::parse(&arguments.operands()[0])?);
    let mut folder = Folder::open(dir(arguments))?;
    let (signer, [_, url]) =
        (folder.signer(days(arguments)?.unwrap_or(folder.plan.days))?, node.urls());
    let text = block_on(async {
        let client = client(&as_administrator(&folder, "")?).await?;
        let all = members(&client).await.map_err(|error| {
            format!("cannot reach the cluster: {}; check --dir and the nodes", error.reason())
        })?;
        let (same, others): (Vec<_>, Vec<_>) =
            all.iter().partition(|member| member.peer_ur_ls.contains(&url));
        if let Some(Member { name, .. }) = same.iter().find(|member| has_started(member)) {
            return match folder.plan.nodes.contains(&node) {
                true => Ok(format!("{} is a member already, so nothing has changed.\n", node.name)),
                false => {
                    Err(format!("the member {name:?} has this address: choose another").into())
                }
            };
        }
        // A member that is down can look like one that has never started.
        let holder = folder.plan.nodes.iter().find(|it| **it != node && it.urls()[1] == url);
        if let Some(Node { name, .. }) = holder.filter(|_| !same.is_empty()) {
            return Err(format!("the member {name:?} has this address: choose another").into());
        }
        let list = initial_cluster(&node, &others)?;
        folder.check_unused(&node)?;
        // The nodes that have left the cluster also leave the plan.
        folder.plan.nodes.retain(|known| {
            others
                .iter()
                .any(|it| it.name == known.name || it.peer_ur_ls.contains(&known.urls()[1]))
        });
        folder.plan.add(node.clone())?;
        folder.write_node(&signer, &node, &list, "existing")?;
        // A node that can join must be in the plan, or a renewal would leave it out.
        folder.save()?;
        if same.is_empty() {
            let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: false };
            let add = |way, it| async move { ClusterClient::new(way).member_add(it).await };
            client.ask_once(request, add).await?;
        }
        Ok(how_to_start(&folder, &[node]))
    })?;
    report(format, &folder, &text)
}

/// The value of `--initial-cluster` with which `node` joins the `others`, as a word for a shell.
fn initial_cluster(node: &Node, others: &[&Member]) -> Result<String, Failure> {
    let mut list = format!("{}={}", node.name, node.urls()[1]);
    for member @ Member { id, name, peer_ur_ls: urls, .. } in others.iter().copied() {
        // A further member would make the list in the folder of the waiting member wrong.
        if !has_started(member) {
            let remedy =
                format!("start it first; if it is gone, run `etcdctl member remove {id:x}`");
            return Err(format!("{} does not run: {remedy}", urls.join(",")).into());
        }
        if *name == node.name {
            return Err(format!("another member has the name {name}: choose a new one").into());
        }
        let name = if is_name(name) { name.clone() } else { format!("{id:x}") };
        list.extend(urls.iter().map(|url| format!(",{name}={url}")));
    }
    Ok(quoted(list))
}
