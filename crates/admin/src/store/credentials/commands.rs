//! Lists, rotates, revokes and releases the credentials of stores.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_client::ConsoleClient;
use conclave_api::conclave::v1::planned_change::Change;
use conclave_client::Client;
use conclave_config::layout::quoted;
use conclave_runtime::utc;
use serde::Serialize;

use super::folder::AUTHORITY;
use super::{
    CA_FLAG, Credentials, DAYS_FLAG, DIR_FLAG, HOME_FLAG, NAME_FLAG, OBJECT_FLAG, PLATFORM_FLAG,
    REUSE_FLAG, URLS_FLAG, authorities_of, has_key, id, in_file,
};
use crate::advice::with_connection;
use crate::arguments::{Arguments, Flag, UsageError};
use crate::connection::block_on;
use crate::dangers::{GIVE_UP, permit};
use crate::output::{Format, notice, table};
use crate::store::{calls, client};
use crate::{Command, Failure, Run};

pub const LIST: Command = Command {
    name: "store credentials",
    operands: &[],
    summary: "List the credentials of all stores, including revoked ones, and their last use.",
    connects: true,
    flags: &[],
    run: Run::Plain(list),
};

pub const ROTATE: Command = Command {
    name: "store rotate",
    operands: &["NAME"],
    summary: "Give a store new credentials. Its old credentials work until you revoke them.",
    connects: true,
    flags: &[
        DIR_FLAG,
        REUSE_FLAG,
        CA_FLAG,
        DAYS_FLAG,
        NAME_FLAG,
        URLS_FLAG,
        PLATFORM_FLAG,
        OBJECT_FLAG,
        HOME_FLAG,
        GIVE_UP,
    ],
    run: Run::Plain(rotate),
};

pub const REVOKE: Command = Command {
    name: "store revoke",
    operands: &["NAME"],
    summary: "Revoke credentials of a store, and end the connections that use them.",
    connects: true,
    flags: &[
        Flag::new("id", "ID", "Revoke the credentials with this id, even if they are in use."),
        Flag::new(
            "except",
            "FILE",
            "Revoke all authorities except those in this file, unless clients still use them.",
        ),
        GIVE_UP,
    ],
    run: Run::Plain(revoke),
};

pub const RELEASE: Command = Command {
    name: "store release",
    operands: &["ID"],
    summary: "Forget revoked credentials, or a former client name, so that any store can get them.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(release),
};

/// An authority or a tombstone, as the JSON output shows it.
#[derive(Serialize)]
struct Row {
    store: String,
    /// The id of an authority, or a former client name.
    id: String,
    state: &'static str,
    expires: Option<String>,
    subject: String,
    /// Only `store credentials` asks for this, and only for authorities.
    #[serde(flatten)]
    used: Option<Use>,
}

#[derive(Serialize)]
struct Use {
    connections: u32,
    last_used: Option<String>,
    /// The members have forgotten earlier uses. `None` if a member has not answered.
    uses_known_since: Option<String>,
}

impl Use {
    fn text(&self) -> String {
        match (self.connections, &self.last_used, &self.uses_known_since) {
            (count @ 1.., ..) => format!("now ({count} connected)"),
            (_, _, None) => "unknown".to_owned(),
            (_, Some(last), Some(since)) if last >= since => last.clone(),
            (_, _, Some(since)) => format!("not since {since}"),
        }
    }
}

fn time(seconds: u64) -> String {
    utc::timestamp(seconds, 0).replace(".000000", "")
}

fn rows_of(tenant: &pb::Tenant) -> Vec<Row> {
    let store = tenant.store.clone().unwrap_or_default();
    let row = |authority: &pb::Authority| Row {
        store: store.name.clone(),
        id: id(&authority.key),
        state: match &*store.state {
            "deleted" => "deleted",
            _ if authority.expires_at <= utc::now().as_secs() => "expired",
            _ => "valid",
        },
        expires: Some(time(authority.expires_at)),
        subject: authority.subject.clone(),
        used: None,
    };
    authorities_of(tenant).iter().map(row).collect()
}

fn former(gone: &pb::Tombstone) -> Row {
    Row {
        store: gone.store.clone(),
        id: if gone.key.is_empty() { gone.client_name.clone() } else { id(&gone.key) },
        state: if gone.is_revoked { "revoked" } else { "purged" },
        expires: None,
        subject: String::new(),
        used: None,
    }
}

fn show(format: Format, rows: &[Row], after: &str) -> Result<ExitCode, Failure> {
    format.print(&serde_json::json!({ "credentials": rows }), || {
        let uses = Vec::from_iter(rows.iter().map(|row| row.used.as_ref().map(Use::text)));
        let last = if uses.iter().any(Option::is_some) { "LAST USE" } else { "" };
        let cells = rows.iter().zip(&uses).map(|(row, used)| {
            let (expires, used) = (row.expires.as_deref().unwrap_or("-"), used.as_deref());
            [&row.store, &row.id, row.state, expires, &row.subject, used.unwrap_or_default()]
        });
        let all = [["STORE", "ID", "STATE", "EXPIRES", "SUBJECT", last]].into_iter().chain(cells);
        // A tenant chooses the subject, so it can contain control characters.
        let all: Vec<_> = all.map(|row| row.map(|cell| cell.escape_debug().to_string())).collect();
        table(&all) + after
    })?;
    Ok(ExitCode::SUCCESS)
}

fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let (all, uses) = block_on(async {
        let client = client(arguments).await?;
        Ok((calls::list(&client, "").await?, ask_uses(&client).await))
    })?;
    let mut sums = BTreeMap::<String, (u32, Option<u64>)>::new();
    for used in &uses.uses {
        let sum = sums.entry(id(&used.key)).or_default();
        *sum = (sum.0 + used.connections, sum.1.max(Some(used.last_used_at)));
    }
    let rows = all.tenants.iter().flat_map(rows_of).chain(all.tombstones.iter().map(former));
    let names = BTreeSet::from_iter(all.tombstones.iter().map(|gone| &gone.client_name));
    let rows = rows.map(|row| {
        let (connections, last) = sums.get(&row.id).copied().unwrap_or_default();
        let uses_known_since = uses.silent_members.is_empty().then(|| time(uses.known_since));
        let used = Use { connections, last_used: last.map(time), uses_known_since };
        Row { used: (!names.contains(&row.id)).then_some(used), ..row }
    });
    show(format, &rows.collect::<Vec<_>>(), "")
}

/// Asks all members which credentials are in use, and warns if an answer is missing.
async fn ask_uses(client: &Client) -> pb::CredentialUses {
    let mut request = pb::FleetRequest::default();
    (request.only_problems, request.only_credentials) = (true, true);
    let ask = |channel, request| async move {
        ConsoleClient::new(channel).max_decoding_message_size(usize::MAX).fleet(request).await
    };
    let mut none = pb::CredentialUses::default();
    none.silent_members.push("any member".to_owned());
    let uses = client.ask(request, ask).await.ok().and_then(|it| it.credentials).unwrap_or(none);
    if !uses.silent_members.is_empty() {
        let silent = uses.silent_members.join(", ");
        notice(&format!("no report of uses from {silent}: start all members"));
    }
    uses
}

/// The request for a change of a store's settings.
pub(super) fn change(
    name: &str,
    edit: impl FnOnce(&mut pb::SettingsChange),
) -> pb::SetTenantRequest {
    let mut request = pb::SetTenantRequest::default();
    request.store = Some(pb::SetRequest { name: name.to_owned(), ..Default::default() });
    edit(request.settings.get_or_insert_default());
    request
}

fn rotate(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, name) = (Format::of(arguments)?, &arguments.operands()[0]);
    let new = Credentials::of(arguments, name, false)?;
    if new.authorities.is_empty() {
        return Err(UsageError::Contradiction("use --credentials or --client-ca").into());
    }
    let request = change(name, |change| change.add_authorities = new.authorities());
    let tenant = block_on(async {
        let client = client(arguments).await?;
        permit(&client, arguments, Change::Set(request.clone())).await?;
        calls::set(&client, request).await
    })?;
    let older = authorities_of(&tenant).iter().filter(|old| !has_key(&new.authorities, old));
    let mut flags = Vec::from_iter(older.map(|old| format!("--id={}", id(&old.key))));
    let kept = match (arguments.text(DIR_FLAG.name), arguments.text(CA_FLAG.name)) {
        (Some(dir), None) => Some(Path::new(dir).join(AUTHORITY)),
        (None, Some(file)) => Some(file.into()),
        _ => None,
    };
    // With this flag, the command checks that no client uses the old credentials.
    if let (Some(file), false) = (kept, flags.is_empty()) {
        flags = vec![format!("--except={}", quoted(file))];
    }
    let advice = flags.iter().map(|flag| {
        let command = format!("conclave store revoke {name} {flag}");
        with_connection(
            &format!("\nWhen no client uses the old credentials, run `{command}`.\n"),
            arguments,
        )
    });
    show(format, &rows_of(&tenant), &(new.instructions() + &advice.collect::<String>()))
}

fn revoke(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, name) = (Format::of(arguments)?, &arguments.operands()[0]);
    let kept = arguments.text("except").map(|file| in_file(file.as_ref())).transpose()?;
    let wanted = arguments.text("id").map(str::to_lowercase);
    if kept.is_some() == wanted.is_some() {
        return Err(UsageError::Contradiction("use either --id or --except").into());
    }
    conclave_catalog::check_name(name)?;
    let rows = block_on(async {
        let client = client(arguments).await?;
        let tenant = calls::list(&client, name).await?.tenants.pop().unwrap_or_default();
        let (named, others): (Vec<_>, Vec<_>) =
            authorities_of(&tenant).iter().partition(|it| match &kept {
                Some(kept) => has_key(kept, it),
                None => Some(id(&it.key)) == wanted,
            });
        if named.is_empty() {
            return Err(format!(
                "the store {name} lacks these credentials: see `conclave store credentials`"
            )
            .into());
        }
        let revoked = if kept.is_some() { others } else { named };
        let keys = revoked.iter().map(|authority| authority.key.clone()).collect();
        let request = change(name, |change| change.revoke_keys = keys);
        if !revoked.is_empty() {
            // The purpose of `--id` is to cut these clients off.
            if kept.is_some() {
                permit(&client, arguments, Change::Set(request.clone())).await?;
            }
            calls::set(&client, request).await?;
        }
        crate::uploads::archive_access(&client).await;
        let mut rows = rows_of(&tenant);
        for row in rows.iter_mut().filter(|row| revoked.iter().any(|it| id(&it.key) == row.id)) {
            row.state = "revoked";
        }
        Ok(rows)
    })?;
    show(format, &rows, "")
}

fn release(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, wanted) = (Format::of(arguments)?, &arguments.operands()[0]);
    let released = block_on(async {
        let (client, mut change) = (client(arguments).await?, pb::ClusterChange::default());
        change.release = calls::list(&client, "").await?.tombstones;
        change.release.retain(|gone| former(gone).id == *wanted);
        if change.release.is_empty() {
            return Err(format!(
                "{wanted:?} is not revoked or purged: see `conclave store credentials`"
            )
            .into());
        }
        permit(&client, arguments, Change::Cluster(change.clone())).await?;
        calls::set_cluster(&client, change.clone()).await?;
        Ok(change.release)
    })?;
    let rows = released.iter().map(|gone| Row { state: "released", ..former(gone) });
    show(format, &rows.collect::<Vec<_>>(), "")
}
