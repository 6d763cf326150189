//! `conclave store export`: describes a running cluster as a file for `store apply`.
//!
//! The file also has the settings whose value is `default`. `store diff` ignores a setting that a
//! file leaves out, and would miss a later change of it.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::block_on,
    nodes::{rooms, survey},
    output::{Format, notice, print},
    store::{
        calls, client,
        credentials::{CA_FLAG, id},
        settings::{CLIENTS, HOME, RECIPIENT},
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::{DEFAULT_NAME, pool_text};
use conclave_config::flags::{clean, yaml_bool};
use serde_json::{Value, json};

use super::{
    file::{BY_ID, EXACT, PLAIN},
    nodes,
    plan::present_texts,
};

pub(crate) const EXPORT: Command = Command {
    name: "store export",
    operands: &[],
    summary: "Print the settings of all stores and nodes, as a file for store apply. The file has \
              no data and no private keys.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

/// The settings of a store or a node, in the order of the file.
type Entry = Vec<(&'static str, Value)>;

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let (all, nodes) = block_on(async {
        let client = client(arguments).await?;
        Ok((calls::list(&client, "").await?, survey(&client, None).await?))
    })?;
    for tenant in &all.tenants {
        let Some(store) = &tenant.store else { continue };
        if store.state == "incomplete" {
            notice(&format!("warning: {} is incomplete, so the file lacks it", store.name));
        } else if store.state == "active" && has_deleted_home(tenant) {
            notice(&format!(
                "warning: the home of {} is deleted, so it has no clients-of",
                store.name
            ));
        }
    }
    print(&text(&all, &nodes, format))?;
    Ok(ExitCode::SUCCESS)
}

/// The order depends only on the names, so that git shows only real changes.
pub(super) fn text(
    all: &pb::ListTenantsResponse,
    survey: &pb::SurveyResponse,
    format: Format,
) -> String {
    let is_closed = all.cluster.is_some_and(|cluster| cluster.default_closed);
    let nodes = rooms(survey).map(|(node, room)| -> Entry {
        vec![
            ("name", nodes::word(node, survey).into()),
            ("zone", node.zone.clone().into()),
            ("pool", pool_text(&room.pool).into()),
            ("weight", node.weight.into()),
        ]
    });
    let stores = all.tenants.iter().filter_map(store);
    let mut lists = [("nodes", Vec::from_iter(nodes)), ("stores", Vec::from_iter(stores))];
    for (_, entries) in &mut lists {
        entries.sort_by_cached_key(|entry| entry[0].1.as_str().map(str::to_owned));
    }
    if format == Format::Json {
        let mut file = json!({ "close-default": is_closed });
        for (key, entries) in lists {
            file[key] = entries.into_iter().map(Value::from_iter).collect();
        }
        return escaped(&file) + "\n";
    }
    let mut file = format!("close-default: {is_closed}\n");
    for (key, entries) in lists {
        file += &format!("{key}:{}\n", if entries.is_empty() { " []" } else { "" });
        for (index, (key, value)) in entries.iter().flat_map(|entry| entry.iter().enumerate()) {
            let dash = if index == 0 { '-' } else { ' ' };
            file += &format!("  {dash} {key}:{}\n", yaml(value));
        }
    }
    file
}

fn has_deleted_home(tenant: &pb::Tenant) -> bool {
    tenant.clients_of.is_empty() && tenant.settings.iter().any(|own| own.home_mark != 0)
}

/// `None` for the stores that a file cannot describe.
fn store(tenant: &pb::Tenant) -> Option<Entry> {
    let store = tenant
        .store
        .clone()
        .filter(|store| store.state == "active" && store.name != DEFAULT_NAME)?;
    let settings = tenant.settings.clone().unwrap_or_default();
    let mut entry: Entry = vec![("name", store.name.into()), ("engine", store.engine.into())];
    for (key, text) in PLAIN.into_iter().zip(present_texts(tenant)) {
        // A pool can have the name `010`, which must stay a text.
        let number = text.parse::<u32>().ok().filter(|number| number.to_string() == text);
        entry.push((key, number.map_or_else(|| text.into(), Value::from)));
    }
    let recipients = match &*settings.archive_recipients {
        "" => "default".into(),
        keys => keys.split(',').collect(),
    };
    entry.push((RECIPIENT.name, recipients));
    let names = store.client_cert_names.into_iter().map(|name| {
        let would_change = name.contains(',') || clean(&name) != name;
        if would_change { json!({ EXACT: name }) } else { name.into() }
    });
    entry.push((CLIENTS.name, names.collect()));
    if !has_deleted_home(tenant) {
        entry.push((HOME.name, tenant.clients_of.clone().into()));
    }
    // Even an empty list would close an open store.
    if settings.had_authority {
        let ids = settings.authorities.iter().map(|own| format!("{BY_ID}{}", id(&own.key)));
        entry.push((CA_FLAG.name, ids.collect()));
    }
    Some(entry)
}

/// The text after the colon of a setting.
fn yaml(value: &Value) -> String {
    let item = |item| format!("\n      -{}", yaml(item));
    match value {
        Value::Array(items) if !items.is_empty() => items.iter().map(item).collect(),
        Value::String(text) if needs_no_quotes(text) => format!(" {text}"),
        _ => format!(" {}", escaped(value)),
    }
}

/// Whether each reader of YAML takes this for a text. Helm would read `off` as `false`.
fn needs_no_quotes(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_lowercase())
        && text.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-' | '.'))
        && yaml_bool(text).is_none()
        && text != "null"
}

/// JSON, which is also YAML. Invisible characters become escapes, because editors change them, and
/// the reader of the file takes a no-break space for a space.
fn escaped(value: &Value) -> String {
    let mut text = String::new();
    for letter in value.to_string().chars() {
        // JSON and YAML have different escapes for the characters above U+FFFF.
        if matches!(letter, ' '..='~' | '\u{10000}'..) || letter.is_alphanumeric() {
            text.push(letter);
        } else {
            text += &format!("\\u{:04x}", u32::from(letter));
        }
    }
    text
}

#[cfg(test)]
mod tests;
