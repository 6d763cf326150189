//! `Tenants.Check`: collects the facts about planned changes. [`conclave_catalog::safety`] judges
//! them.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::v1::{self as pb, planned_change::Change};
use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, StoreError};
use conclave_catalog::Reader;
use conclave_catalog::safety::{Changes, Clients, Harmed, Judgement};
use conclave_platform::task::spawn_blocking;
use conclave_tls::signed_among;
use futures::future::join_all;
use tokio::time::sleep;
use tonic::{Extensions, Status};

use super::{StoresService, client_names, domain_of};

/// A script can end its client and delete the store at once. The client's member gets this time to
/// notice that the connection has closed.
const CLOSING: Duration = Duration::from_millis(250);

/// Asks the members which clients use them.
pub trait ClientsOfMembers: Send + Sync {
    /// The clients at work on a member, which can be this one. Fails if the member is silent, or
    /// too old for the question.
    fn at_work(&self, member: u64) -> BoxFuture<'_, Result<Vec<Clients>, Status>>;
}

impl StoresService {
    pub(super) async fn check_changes(
        &self,
        request: pb::CheckChangesRequest,
        caller: &Extensions,
    ) -> Result<pb::Harms, Status> {
        let mut list = Vec::new();
        for planned in request.changes {
            let change = planned.change.ok_or(Status::invalid_argument("a change is empty"))?;
            list.push(self.cleaned(change, caller).await?);
        }
        // This waits until the member's catalog is current.
        self.stores.admin().list().await?;
        let default_has_users = self.context.has_users().await?;
        let judge = async |clients: Vec<Clients>| {
            let catalog = self.stores.catalog().reader().cloned();
            let list = list.clone();
            let judging = spawn_blocking(move || {
                let changes = Changes {
                    list: &list,
                    is_from_file: request.is_from_file,
                    clients: &clients,
                    signed: &signed(catalog.as_ref(), &list),
                    default_has_users,
                };
                changes.judge(catalog.as_ref())
            });
            judging.await.map_err(|_| EtcdError::Stopped)
        };
        let (clients, mut silent_members) = self.clients_at_work().await;
        let mut judgement = judge(clients).await?;
        if judgement.harmed.iter().any(|store| store.connections > 0) && silent_members.is_empty() {
            sleep(CLOSING).await;
            let clients;
            (clients, silent_members) = self.clients_at_work().await;
            judgement = judge(clients).await?;
        }
        let Judgement { harmed, refused } = judgement;
        let mut harms = pb::Harms::default();
        harms.stores = harmed.iter().map(shown).collect();
        harms.silent_members = silent_members;
        if let Some(refused) = refused {
            harms.refused_change = u32::try_from(refused.position).ok();
            harms.refusal = StoreError::from(refused.error).to_string();
        }
        Ok(harms)
    }

    /// Reads a change as its own method would.
    async fn cleaned(&self, mut change: Change, caller: &Extensions) -> Result<Change, Status> {
        let (names, settings) = match &mut change {
            Change::Create(request) => {
                let store = request.store.get_or_insert_default();
                (&mut store.client_cert_names, &mut request.settings)
            }
            Change::Set(request) => {
                let store = request.store.get_or_insert_default();
                (&mut store.client_cert_names, &mut request.settings)
            }
            Change::Domain(request) => {
                request.domain = domain_of(&request.domain);
                self.check_domain(&request.domain)?;
                return Ok(change);
            }
            _ => return Ok(change),
        };
        *names = client_names(std::mem::take(names), caller)?;
        *settings = Some(self.checked(settings.take()).await?);
        Ok(change)
    }

    /// The clients of all members, and the names of the members that have not answered.
    async fn clients_at_work(&self) -> (Vec<Clients>, Vec<String>) {
        let mut members = self.context.backend.members();
        // A member without a name has never started.
        members.retain(|member| !member.name.is_empty());
        let answers = join_all(members.iter().map(|member| self.clients.at_work(member.id))).await;
        let mut all = Vec::new();
        let mut silent = Vec::new();
        for (member, answer) in members.into_iter().zip(answers) {
            match answer {
                Ok(clients) => all.extend(clients),
                Err(_) => silent.push(member.name),
            }
        }
        (all, silent)
    }
}

/// See [`Changes::signed`].
fn signed(catalog: Option<&Reader>, changes: &[Change]) -> Vec<(Bytes, Bytes)> {
    let settings = changes.iter().filter_map(|change| match change {
        Change::Create(request) => request.settings.as_ref(),
        Change::Set(request) => request.settings.as_ref(),
        _ => None,
    });
    // A renewed certificate has a key that is in service already.
    let is_new = |key: &[u8]| catalog.is_none_or(|catalog| catalog.owner(key).is_none());
    let added = settings.flat_map(|settings| &settings.add_authorities);
    let added = Vec::from_iter(added.filter(|authority| is_new(&authority.key)));
    if added.is_empty() {
        return Vec::new();
    }
    let known = catalog.map(Reader::authorities).unwrap_or_default();
    let all = known.iter().chain(added).map(|authority| &authority.certificate[..]);
    let pairs =
        signed_among(all).into_iter().filter(|(upper, lower)| is_new(upper) || is_new(lower));
    pairs.map(|(upper, lower)| (upper.to_vec().into(), lower.to_vec().into())).collect()
}

fn shown(harmed: &Harmed) -> pb::Danger {
    let mut danger = pb::Danger::default();
    danger.name.clone_from(&harmed.name);
    danger.id = harmed.group;
    danger.word.clone_from(&harmed.name);
    danger.cause = harmed.text();
    harmed.remedy().clone_into(&mut danger.remedy);
    danger.blocks = true;
    danger
}
