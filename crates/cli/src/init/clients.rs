//! Finds the stores and the viewers whose clients a step of `init rotate` would lock out.

use conclave_admin::{
    Failure,
    arguments::Flag,
    store::{
        calls,
        credentials::{Written, authorities_of, has_mark},
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_runtime::utc;

use super::folder::Folder;
use super::running::viewers;

pub(super) const GIVE_UP: Flag = Flag::new(
    "give-up",
    "NAME,...",
    "Go on although the step may lock out the clients of these stores, or these viewers/USER.",
);

/// What the clients must have before a step.
#[derive(Clone, Copy)]
pub(super) enum Needed<'a> {
    /// All clients must trust the authority with this id.
    Trust(&'a str),
    /// The clients of the cluster's authority must have certificates of the new one.
    Certificates,
}

impl Folder {
    /// Fails unless each store and each viewer is known to be ready, or is in `given_up`.
    pub(super) async fn spare_clients(
        &self,
        needed: Needed<'_>,
        given_up: &[&str],
    ) -> Result<(), Failure> {
        let client = self.client().await?;
        let all = calls::list(&client, "").await?;
        let mut late = self.late_stores(&all, needed);
        for user in viewers(&client).await? {
            // The steps update the directories that are here.
            let dir = format!("viewers/{user}");
            if !self.file(&dir).join("tls.crt").exists() && !self.plan.keys.has_retired(&dir) {
                late.push(dir);
            }
        }
        late.sort();
        let flag = format!("--{}={}", GIVE_UP.name, late.join(","));
        late.retain(|name| !given_up.contains(&&**name));
        if late.is_empty() {
            return Ok(());
        }
        let remedy = match needed {
            Needed::Trust(_) => "run `conclave store refresh DIR` for each set of credentials",
            Needed::Certificates => "sign the certificates of their clients with the new authority",
        };
        Err(format!(
            "this step may lock out {}: {remedy}, and bring back or revoke the directories of \
             viewers; if you have updated these clients yourself, or give them up, add {flag}",
            late.join(", ")
        )
        .into())
    }

    fn late_stores(&self, all: &pb::ListTenantsResponse, needed: Needed<'_>) -> Vec<String> {
        // For the credentials in this folder, the files count instead of the cluster's record.
        let mut own = Vec::new();
        for dir in self.below("stores").iter().map(|dir| self.file(dir)) {
            if let Ok((_, mut credentials)) = Written(&dir).find(all) {
                credentials.endpoints = Written(&dir).marks();
                own.push(credentials);
            }
        }
        let is_ready = |known: &pb::Authority| {
            let Needed::Trust(id) = needed else { return true };
            let mut records = own.iter().filter(|own| own.key == known.key).chain([known]);
            known.expires_at <= utc::now().as_secs() || records.any(|found| has_mark(found, id))
        };
        let mut late = Vec::new();
        for tenant in &all.tenants {
            let Some(store) = &tenant.store else { continue };
            let had_authority = tenant.settings.as_ref().is_some_and(|all| all.had_authority);
            // The operator has made the certificates of such clients.
            let has_other_clients = !had_authority || !store.client_cert_names.is_empty();
            if store.state == "active"
                && store.name != DEFAULT_NAME
                && (has_other_clients || !authorities_of(tenant).iter().all(is_ready))
            {
                late.push(store.name.clone());
            }
        }
        late
    }
}
