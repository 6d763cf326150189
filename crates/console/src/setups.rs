//! Tells `conclave init` with which certificates and settings the members really run. An operator
//! may have changed them on the machines, where the cluster's folder does not see it.

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_config::{Config, layout::quoted};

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
