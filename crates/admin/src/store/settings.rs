//! Reads the settings of a store as people write them.

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{STORE_WEIGHT_MAX, check_name, read_pool};
use conclave_config::flags::{parse_duration, yaml_bool};
use conclave_config::sizes::{SIZE_EXPECTED, format_size, parse_size};
use conclave_config::{PERIOD_EXPECTED, QUOTA_BYTES_MIN, format_period, parse_period};
use conclave_encryption::Recipients;

use crate::arguments::{Arguments, Flag, UsageError};

pub const QUOTA: Flag = Flag::new(
    "quota-bytes",
    "SIZE",
    "Maximum size of the store, such as 2GiB. A number without a unit must be at least 65536. 0 \
     means the --quota-backend-bytes of the members.",
);
pub const CLIENTS: Flag = Flag::new(
    "client-cert-name",
    "NAME,...",
    "Serve only clients whose certificate has one of these common names or DNS names. These \
     clients cannot use other stores.",
);
#[doc(hidden)]
pub const HOME: Flag = Flag::new(
    "clients-of",
    "STORE",
    "Serve the clients of this other store, and no strangers. They choose this store by its host \
     name. An empty value takes their access away.",
);
pub const REPLICAS: Flag = Flag::new(
    "replicas",
    "NUMBER",
    "Number of replicas: 1, 3, 5 or 7. 0 means three, or fewer in a smaller cluster.",
);
#[doc(hidden)]
pub const POOL: Flag =
    Flag::new("pool", "NAME", "The pool of nodes that has the replicas. Default: default.");
pub const WEIGHT: Flag = Flag::new(
    "weight",
    "NUMBER",
    "The store's share of busy resources, from 1 to 10000. Default: 100.",
);
pub const CONNECTIONS: Flag = Flag::new(
    "max-connections",
    "NUMBER",
    "Maximum number of the store's connections on each member. 0 means the default.",
);
pub const WATCHES: Flag = Flag::new(
    "max-watches",
    "NUMBER",
    "Maximum number of the store's watches on each member. 0 means the default.",
);
pub const COMPACTION: Flag = Flag::new(
    "compaction",
    "HISTORY",
    "The history to keep, such as 1h or 1000revisions. With off, only clients compact. With \
     default, the --auto-compaction-retention of the members applies.",
);
pub const ARCHIVE: Flag = Flag::new(
    "archive",
    "on|off",
    "With off, the members do not upload the store to their --archive-url.",
);
pub const ARCHIVE_INTERVAL: Flag = Flag::new(
    "archive-interval",
    "TIME",
    "Time between two uploads, such as 10s. With default, the flag of the members applies.",
);
pub const ARCHIVE_KEEP: Flag = Flag::new(
    "archive-keep",
    "TIME",
    "How far back the store can be restored, such as 30d. With default, the flag of the members \
     applies.",
);

pub const RECIPIENT: Flag = Flag::new(
    "archive-recipient",
    "KEY,...",
    "Encrypt the store's archive and back-ups to these public keys. With default, the keys of the \
     cluster apply.",
);

/// Builds the change of the store `name`. `value` returns the text of a flag, if it is given.
///
/// # Errors
/// The name of the first flag with an invalid value, and the expected form.
pub fn read(
    name: impl Into<String>,
    value: &dyn Fn(&str) -> Option<String>,
) -> Result<pb::SetTenantRequest, (&'static str, String)> {
    let number = |flag: Flag, min: u32, max: u32| {
        let parse = |text: String| match text.parse() {
            Ok(number) if (min..=max).contains(&number) => Ok(number),
            _ if text == "default" => Ok(0),
            _ => Err((flag.name, format!("expected a number from {min} to {max}, or default"))),
        };
        value(flag.name).map(parse).transpose()
    };
    let size = |text: String| match &*text {
        "default" => Ok(0),
        text => parse_size(text).ok_or_else(|| (QUOTA.name, SIZE_EXPECTED.to_owned())),
    };
    let count = |text: String| match &*text {
        "default" => Ok(0),
        text => text.parse().map_err(|_| (REPLICAS.name, "expected 1, 3, 5 or 7".to_owned())),
    };
    let period = |flag: Flag| {
        let parse = |text: String| match parse_period(&text) {
            Some(period) => Ok(u32::try_from(period.as_secs()).unwrap_or(u32::MAX)),
            None if text == "default" => Ok(0),
            None => Err((flag.name, format!("{PERIOD_EXPECTED}, or default"))),
        };
        value(flag.name).map(parse).transpose()
    };
    // An empty value gives one empty name, which removes all names.
    let names = value(CLIENTS.name).map(|names| names.split(',').map(str::to_owned).collect());
    let mut settings = pb::SettingsChange::default();
    settings.clients_of = value(HOME.name);
    if !settings.clients_of().is_empty() {
        check_name(settings.clients_of()).map_err(|error| (HOME.name, error.to_string()))?;
    }
    let pool = |text: String| read_pool(&text).map_err(|error| (POOL.name, error.to_string()));
    settings.pool = value(POOL.name).map(pool).transpose()?;
    settings.weight = number(WEIGHT, 1, STORE_WEIGHT_MAX)?;
    settings.connections_max = number(CONNECTIONS, 0, u32::MAX)?;
    settings.watches_max = number(WATCHES, 0, u32::MAX)?;
    settings.archive_interval_seconds = period(ARCHIVE_INTERVAL)?;
    settings.archive_keep_seconds = period(ARCHIVE_KEEP)?;
    settings.archive_recipients = match value(RECIPIENT.name).as_deref() {
        None => None,
        Some("default") => Some(String::new()),
        Some(text) => {
            Some(Recipients::normalize(text).map_err(|why| (RECIPIENT.name, why.to_string()))?)
        }
    };
    settings.archive_off = match value(ARCHIVE.name).as_deref() {
        None => None,
        Some("default") => Some(false),
        Some(text) => Some(!yaml_bool(text).ok_or((ARCHIVE.name, "expected on or off".into()))?),
    };
    match value(COMPACTION.name).as_deref() {
        None => {}
        Some("default") => settings.reset_retention = true,
        Some(text) => {
            let expected = "expected a time such as 90s or 1h, a count such as 1000revisions, \
                            off, or default";
            settings.retention = Some(retention(text).ok_or((COMPACTION.name, expected.into()))?);
        }
    }
    let mut request = pb::SetTenantRequest::default();
    request.settings = (settings != pb::SettingsChange::default()).then_some(settings);
    request.store = Some(pb::SetRequest {
        name: name.into(),
        quota_bytes: value(QUOTA.name).map(size).transpose()?,
        client_cert_names: names.unwrap_or_default(),
        replica_count: value(REPLICAS.name).map(count).transpose()?,
    });
    Ok(request)
}

/// Refuses a quota such as `8` or `4096`, whose writer has forgotten the unit. `8B` is no mistake.
///
/// # Errors
/// The expected form.
pub fn check_quota(text: &str) -> Result<(), String> {
    match text.parse::<u64>() {
        Ok(number @ 1..QUOTA_BYTES_MIN) => Err(format!(
            "a number without a unit means bytes, and must be at least {QUOTA_BYTES_MIN} ({}): \
             add a unit, as in {number}MiB or {number}GiB",
            format_size(QUOTA_BYTES_MIN)
        )),
        _ => Ok(()),
    }
}

/// The change that a command line describes. Its first operand is the name of the store.
pub fn of(arguments: &Arguments) -> Result<pb::SetTenantRequest, UsageError> {
    let value = |flag: &str| arguments.text(flag).map(str::to_owned);
    let invalid = |(flag, expected): (&'static str, String)| UsageError::InvalidValue {
        flag,
        // A wrong recipient can be a private key.
        value: if flag == RECIPIENT.name {
            "...".to_owned()
        } else {
            value(flag).unwrap_or_default()
        },
        expected,
    };
    let quota = arguments.text(QUOTA.name).unwrap_or_default();
    check_quota(quota).map_err(|expected| invalid((QUOTA.name, expected)))?;
    read(&arguments.operands()[0], &value).map_err(invalid)
}

/// The request for a new store that has the settings of `change`.
pub fn for_new(change: pb::SetTenantRequest, engine: &str) -> pb::CreateTenantRequest {
    let store = change.store.unwrap_or_default();
    let mut request = pb::CreateTenantRequest::default();
    request.settings = change.settings;
    request.store = Some(pb::CreateRequest {
        name: store.name,
        engine: engine.to_owned(),
        quota_bytes: store.quota_bytes.unwrap_or_default(),
        client_cert_names: store.client_cert_names,
        replica_count: store.replica_count.unwrap_or_default(),
    });
    request
}

/// The change that gives a new store these settings.
pub fn as_change(settings: pb::StoreSettings) -> pb::SettingsChange {
    let chosen = |number: u32| Some(number).filter(|number| *number > 0);
    let mut change = pb::SettingsChange::default();
    change.weight = chosen(settings.weight);
    change.connections_max = chosen(settings.connections_max);
    change.watches_max = chosen(settings.watches_max);
    change.pool = Some(settings.pool).filter(|pool| !pool.is_empty());
    change.retention = settings.retention;
    change.add_authorities = settings.authorities;
    (change.mark, change.home_mark) = (settings.mark, settings.home_mark);
    change.archive_recipients = Some(settings.archive_recipients).filter(|keys| !keys.is_empty());
    change.protect = settings.had_authority;
    change.archive_off = settings.archive_off.then_some(true);
    change.archive_interval_seconds = chosen(settings.archive_interval_seconds);
    change.archive_keep_seconds = chosen(settings.archive_keep_seconds);
    change
}

/// Like [`as_change`], for a restore. The nodes of the new cluster may have no pools yet.
#[doc(hidden)]
pub fn as_restored(settings: pb::StoreSettings) -> pb::SettingsChange {
    let mut change = as_change(settings);
    change.pool_may_lack_nodes = change.pool.is_some();
    change
}

/// The first flag of `change` whose value the store does not have.
#[doc(hidden)]
pub fn unmet(change: &pb::SetTenantRequest, tenant: &pb::Tenant) -> Option<&'static str> {
    fn differs<T: PartialEq>(wanted: Option<T>, present: &T) -> bool {
        wanted.is_some_and(|wanted| wanted != *present)
    }
    let store = change.store.clone().unwrap_or_default();
    let wanted = change.settings.clone().unwrap_or_default();
    let present = tenant.settings.clone().unwrap_or_default();
    let clients = tenant.store.clone().unwrap_or_default().client_cert_names;
    let is_missing = |name: &String| !name.is_empty() && !clients.contains(name);
    let sets_retention = wanted.reset_retention || wanted.retention.is_some();
    let flags = [
        (QUOTA, differs(store.quota_bytes, &tenant.own_quota_bytes)),
        (REPLICAS, differs(store.replica_count, &tenant.own_replica_count)),
        (CLIENTS, store.client_cert_names.iter().any(is_missing)),
        (HOME, differs(wanted.clients_of, &tenant.clients_of)),
        (POOL, differs(wanted.pool, &present.pool)),
        (WEIGHT, differs(wanted.weight, &present.weight)),
        (CONNECTIONS, differs(wanted.connections_max, &present.connections_max)),
        (WATCHES, differs(wanted.watches_max, &present.watches_max)),
        (COMPACTION, sets_retention && wanted.retention != present.retention),
        (ARCHIVE, differs(wanted.archive_off, &present.archive_off)),
        (
            ARCHIVE_INTERVAL,
            differs(wanted.archive_interval_seconds, &present.archive_interval_seconds),
        ),
        (ARCHIVE_KEEP, differs(wanted.archive_keep_seconds, &present.archive_keep_seconds)),
        (RECIPIENT, differs(wanted.archive_recipients, &present.archive_recipients)),
    ];
    flags.into_iter().find_map(|(flag, is_unmet)| is_unmet.then_some(flag.name))
}

/// The home of a store, as operators see it.
#[doc(hidden)]
pub fn home_text(tenant: &pb::Tenant) -> Option<String> {
    let name = if tenant.clients_of.is_empty() { "a deleted store" } else { &tenant.clients_of };
    tenant.settings.as_ref().filter(|of| of.home_mark != 0).map(|_| name.to_owned())
}

/// The value of `--archive-interval` or `--archive-keep` that sets this time.
pub fn period_text(seconds: u32) -> String {
    if seconds == 0 { "default".to_owned() } else { format_period(seconds.into()) }
}

/// A number without a unit is refused, because etcd's flag reads it as hours or as revisions.
fn retention(text: &str) -> Option<pb::Retention> {
    let mut kept = pb::Retention::default();
    if let Some(count) = text.strip_suffix("revisions") {
        kept.revisions = count.trim_end().parse().ok().filter(|count| *count > 0)?;
    } else if text == "0" || yaml_bool(text) != Some(false) {
        let time = parse_duration(text).filter(|time| !time.is_zero())?;
        kept.seconds = time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0));
    }
    Some(kept)
}

/// The value of `--compaction` that sets this retention.
pub fn compaction_text(retention: Option<pb::Retention>) -> String {
    match retention.map(|kept| (kept.seconds, kept.revisions)) {
        None => "default".to_owned(),
        Some((0, 0)) => "off".to_owned(),
        Some((0, revisions)) => format!("{revisions}revisions"),
        Some((seconds, _)) if seconds % 3600 == 0 => format!("{}h", seconds / 3600),
        Some((seconds, _)) if seconds % 60 == 0 => format!("{}m", seconds / 60),
        Some((seconds, _)) => format!("{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_shown_as_it_is_written_and_needs_a_unit() {
        for text in ["off", "90s", "5m", "72h", "1000revisions"] {
            assert_eq!(compaction_text(retention(text)), text);
        }
        assert_eq!(compaction_text(retention("1ms")), "1s");
        assert_eq!(compaction_text(retention("7 revisions")), "7revisions");
        for text in ["", "0", "1", "0s", "-1h", "0revisions", "revisions"] {
            assert_eq!(retention(text), None, "{text}");
        }
    }
}
