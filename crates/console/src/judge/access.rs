//! Checks who can reach a store: its credentials, the source that it follows, and settings that let
//! a stranger in.

use conclave_runtime::utc::timestamp;

use super::{Case, Kind, NO_MEMBER, Reports, Verdict};

/// The command that feeds a following store reports its contact at least twice a minute.
const CONTACT_SECONDS_MAX: u64 = 120;
/// Credentials that expire within this time are a problem. A rotation involves the tenant, so it
/// needs more time than a new certificate of a node.
const EXPIRY_NOTICE_SECONDS: u64 = 30 * 24 * 60 * 60;

/// Only a caller who sees the whole cluster learns of its unsafe settings.
pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    if reports.is_restricted {
        return;
    }
    let exposed = reports.machines.iter().filter(|(_, report)| report.takes_clients_as_peers);
    let exposed = reports.names.of(exposed.map(|(member, _)| *member));
    if !exposed.is_empty() {
        verdict.add(
            Kind::SharedAuthority,
            NO_MEMBER,
            format!(
                "The peer port of {exposed} trusts an authority of the client port, so a client \
                 can pose as a member."
            ),
            "Give the peer port its own authority, or set --peer-cert-allowed-cn. With Helm, \
             follow \"Two authorities\" in the chart's README.",
        );
    }
    if reports.is_default_open_beside_domain {
        verdict.add(
            Kind::OpenDefault,
            NO_MEMBER,
            "The stores have a domain, but a client that sends no host name reaches the open store \
             default. Two tenants can then share it.",
            "Close it: `conclave store close-default`",
        );
    }
}

impl Case<'_> {
    pub(super) fn credentials(&mut self) {
        let now = self.reports.now_ms / 1_000;
        if self.store.has_outdated_credentials {
            self.add(
                Kind::CredentialsOutdated,
                "Credentials name nodes that have left, and at most one that is still a member.",
                "Update the directory of the credentials with `conclave store refresh DIR`, and \
                 give the files to the clients. Revoke credentials that nobody uses.",
            );
        }
        let (kind, verb, at) = match self.store.credentials_expire_at {
            Some(at) if at <= now => (Kind::CredentialsExpired, "expired", at),
            Some(at) if at < now + EXPIRY_NOTICE_SECONDS => (Kind::CredentialsExpire, "expire", at),
            _ => return,
        };
        self.add(
            kind,
            format!("Credentials {verb} on {}.", &timestamp(at, 0)[..10]),
            format!(
                "Make new ones with `conclave store rotate {0} --credentials=DIR`. When the \
                 clients use them: `conclave store revoke {0} --id=ID`",
                self.store.name
            ),
        );
    }

    pub(super) fn following(&mut self) {
        let now = self.reports.now_ms / 1_000;
        let name = &self.store.name;
        if self.views.iter().filter_map(|view| view.facts.replica).any(|own| own.has_diverged) {
            self.add(
                Kind::FollowingStopped,
                "The source now has another past. The standby has stopped, and it may have the \
                 only copy of newer writes.",
                format!(
                    "To copy the source again: `conclave store create {name} --from=ENDPOINTS \
                     --accept-new-timeline`. To use the standby's data instead: `conclave store \
                     promote {name} --force`"
                ),
            );
            return;
        }
        let last = self.views.iter().filter_map(|view| view.facts.replica?.followed_at).max();
        if let Some(at) = last.filter(|at| now.saturating_sub(*at) > CONTACT_SECONDS_MAX) {
            self.add(
                Kind::FollowingStopped,
                format!(
                    "The store has not heard from its source since {} UTC.",
                    &timestamp(at, 0)[..16]
                ),
                format!(
                    "Continue with `conclave store create {name} --from=ENDPOINTS`. If the source \
                     is lost, see docs/operations/move-in.md."
                ),
            );
        }
    }
}
