//! Reports with which certificates and settings a member really runs. An operator may have changed
//! them on one machine, where neither the other members nor the folder of `conclave init` see it.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_config::{AuthTokens, AutoCompaction, Config, format_period, layout::quoted};

use super::Console;
use super::peer_requests::Topic;

/// The settings without which a new node would silently protect less. None of them is secret.
pub(super) fn variables(config: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(backup) = &config.backup {
        lines.push(format!("CONCLAVE_BACKUP_DIR={}", quoted(&backup.dir)));
        lines.push(format!("CONCLAVE_BACKUP_INTERVAL={}s", backup.interval.as_secs().max(1)));
        lines.push(format!("CONCLAVE_BACKUP_KEEP={}", backup.keep));
    }
    for (port, tls) in [("CLIENT", &config.client_tls), ("PEER", &config.peer_tls)] {
        if let Some(file) = &tls.crl_file {
            lines.push(format!("CONCLAVE_{port}_CRL_FILE={}", quoted(file)));
        }
    }
    lines
}

/// The flags that all members should share, each with its value for a message. With another value
/// on one member, a tenant is treated differently after an election or on its next connection.
///
/// Flags for the size of a machine, such as `--memory-limit`, may differ. So may `--archive-keep`
/// and `--backup-keep`: the longest retention applies.
pub(super) fn flags(config: &Config) -> BTreeMap<String, String> {
    let time = |time: Duration| match time.subsec_nanos() {
        0 => format_period(time.as_secs()),
        _ => format!("{time:?}"),
    };
    let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
    let presence = |is_set: bool| if is_set { "set" } else { "not set" }.to_owned();
    let retention = config.auto_compaction.map(|kept| match kept {
        AutoCompaction::Periodic(period) => time(period),
        AutoCompaction::Revisions(count) => format!("{count} revisions"),
    });
    let tokens = match config.auth_tokens {
        AuthTokens::Simple => "simple",
        AuthTokens::Jwt(_) => "jwt",
        AuthTokens::None => "none",
    };
    let mut flags = vec![
        ("quota-backend-bytes", or_none(config.quota.bytes().map(|bytes| bytes.to_string()))),
        ("auto-compaction-retention", or_none(retention)),
        ("max-request-bytes", config.max_request_bytes.to_string()),
        ("max-txn-ops", config.max_txn_ops.to_string()),
        ("watch-progress-notify-interval", time(config.watch_progress_notify_interval)),
        ("heartbeat-interval", time(config.heartbeat_interval)),
        ("election-timeout", time(config.election_timeout)),
        ("repair-after", or_none(config.repair_after.map(time))),
        ("balance-after", or_none(config.balance_after.map(time))),
        ("corrupt-check-time", or_none(config.corrupt_check_time.map(time))),
        ("auth-token", tokens.to_owned()),
        ("auth-token-ttl", time(config.auth_token_ttl)),
        ("client-cert-auth", config.client_tls.client_cert_auth.to_string()),
        ("client-crl-file", presence(config.client_tls.crl_file.is_some())),
        ("peer-crl-file", presence(config.peer_tls.crl_file.is_some())),
        ("backup-dir", presence(config.backup.is_some())),
    ];
    flags.extend(config.backup.as_ref().map(|backup| ("backup-interval", time(backup.interval))));
    flags.extend(config.archive.as_ref().map(|own| ("archive-interval", time(own.interval))));
    flags.into_iter().map(|(flag, value)| (flag.to_owned(), value)).collect()
}

impl Console {
    pub(super) async fn own_setup(&self) -> pb::MemberSetup {
        let mut setup = pb::MemberSetup::default();
        setup.id = self.default.backend.identity().member_id;
        setup.ports = self.certificates.read().await;
        setup.variables.clone_from(&self.variables);
        setup
    }

    pub(super) async fn all_setups(&self) -> Vec<pb::MemberSetup> {
        let here = |()| self.own_setup();
        self.ask_all(|member: Member| self.ask(member.id, (Topic::Setup, 0), (), here)).await.0
    }
}
