//! Logs each change of stores, credentials and nodes, together with the client that requested it.

use std::fmt::{Display, Write as _};
use std::net::SocketAddr;

use conclave_auth::{Credentials, Secured};
use conclave_backend::{NewStore, StoreChange};
use conclave_catalog::{ClusterChange, Tombstone};
use conclave_encryption::shortened;
use http::{HeaderMap, HeaderValue};
use tonic::Request;

use super::OwnNames;
use crate::ServiceContext;
use crate::uncancellable::Uncancellable;

/// The metadata that carries the fields of an [`Actor`] to the replica of a store.
const METADATA: [&str; 3] =
    ["conclave-actor-user", "conclave-actor-certificate", "conclave-actor-address"];

/// The client that requests a change. Each text is empty if the member does not know it.
pub(crate) struct Actor {
    user: String,
    certificate: String,
    address: String,
    pub(super) has_root_certificate: bool,
}

impl Actor {
    pub(crate) fn of<T>(context: &ServiceContext, request: &Request<T>) -> Self {
        let extensions = request.extensions();
        let caller = context.auth.caller(&Credentials::of(request)).ok().flatten();
        let names = extensions.get::<OwnNames>().map(|names| names.0.join(","));
        let common_name = || Some(extensions.get::<Secured>()?.common_name.as_deref()?.to_owned());
        let certified = Credentials::of_certificate(request.metadata().as_ref(), extensions);
        Self {
            user: caller.map(|caller| caller.user).unwrap_or_default(),
            certificate: names.or_else(common_name).unwrap_or_default(),
            address: extensions.get().map(SocketAddr::to_string).unwrap_or_default(),
            has_root_certificate: certified.is_certificate_of_root(),
        }
    }

    /// Names this actor in the metadata of a call. Replaces what the client has sent there.
    pub(crate) fn write(self, headers: &mut HeaderMap) {
        for (name, text) in METADATA.into_iter().zip([self.user, self.certificate, self.address]) {
            let value = HeaderValue::from_bytes(text.replace(char::is_control, "?").as_bytes());
            headers.insert(name, value.unwrap_or(HeaderValue::from_static("")));
        }
    }

    /// Only for calls that cannot arrive without a previous [`write`](Self::write).
    pub(crate) fn read(headers: &HeaderMap) -> Self {
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let [user, certificate, address] =
            METADATA.map(|name| headers.get(name).map(text).unwrap_or_default());
        Self { user, certificate, address, has_root_certificate: false }
    }

    /// Makes a change, and logs its outcome. The work continues if the client disconnects: a change
    /// must not stop halfway, and a client must not be able to avoid the log. A failure is logged
    /// too, because a change can take effect after its timeout.
    pub(crate) async fn record<T: Send + 'static, E: Display + Send + 'static>(
        self,
        change: &'static str,
        object: String,
        details: String,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        Uncancellable::new(async move {
            let result = work.await;
            let outcome = result.as_ref().map_or_else(E::to_string, |_| "done".to_owned());
            self.log(change, &object, &details, &outcome);
            result
        })
        .await
    }

    fn log(self, change: &str, object: &str, details: &str, outcome: &str) {
        let Self { user, certificate, address, .. } = self;
        tracing::info!(change, object, details, user, certificate, address, outcome, "audit");
    }
}

/// Describes a change as pairs of a name and a value.
#[derive(Default)]
pub(crate) struct Details(pub(crate) String);

impl Details {
    /// Adds one pair for each of the values.
    pub(crate) fn with(mut self, name: &str, values: impl IntoIterator<Item: Display>) -> Self {
        for value in values {
            let space = if self.0.is_empty() { "" } else { " " };
            let _ = write!(self.0, "{space}{name}={value}");
        }
        self
    }

    pub(super) fn of_store(change: &StoreChange) -> Self {
        let settings = &change.settings;
        let retention = settings.retention.map(|kept| match (kept.seconds, kept.revisions) {
            (0, 0) => "off".to_owned(),
            (0, revisions) => format!("{revisions}revisions"),
            (seconds, _) => format!("{seconds}s"),
        });
        Self::default()
            .with("quota-bytes", change.quota_bytes)
            .with("client-cert-name", change.client_names.as_ref().map(|names| names.join(",")))
            .with("clients-of", &settings.clients_of)
            .with("replicas", change.replica_count)
            .with("weight", settings.weight)
            .with("pool", settings.pool.as_deref().map(conclave_catalog::pool_text))
            .with("max-connections", settings.connections_max)
            .with("max-watches", settings.watches_max)
            .with("compaction", retention)
            .with("compaction", settings.reset_retention.then_some("default"))
            .with("archive", settings.archive_off.map(|off| if off { "off" } else { "on" }))
            .with("archive-interval-seconds", settings.archive_interval_seconds)
            .with("archive-keep-seconds", settings.archive_keep_seconds)
            .with("archive-recipient", settings.archive_recipients.as_deref().map(shortened))
            .with("add-authority", settings.add_authorities.iter().map(|new| hex(&new.key)))
            .with("revoke-authority", settings.revoke_keys.iter().map(|key| hex(key)))
            .with("archived-store", settings.origin.iter().map(|origin| origin.store))
            .with("archived-at-ms", settings.origin.iter().map(|origin| origin.reached_ms))
            .with("replaces", settings.origin.iter().map(|of| of.replaces).filter(|id| *id != 0))
            .with("protect", settings.protect.then_some(true))
    }

    pub(super) fn of_new(store: &NewStore) -> Self {
        let mut change = StoreChange::default();
        change.quota_bytes = Some(store.quota_bytes).filter(|bytes| *bytes > 0);
        change.client_names = Some(store.client_names.clone()).filter(|names| !names.is_empty());
        change.replica_count = Some(store.replica_count).filter(|count| *count > 0);
        change.settings = store.settings.clone();
        Self::of_store(&change).with("follows", (!store.source.is_empty()).then_some(true))
    }

    pub(super) fn of_cluster(change: &ClusterChange) -> Self {
        let shown = |tombstone: &Tombstone| hex(&tombstone.key) + &tombstone.client_name;
        Self::default()
            .with("default-closed", change.default_closed)
            .with("archive-recipient", shortened(&change.archive_recipients).split_terminator(','))
            .with("finish-upgrade", change.finish_upgrade.then_some(true))
            .with("release", change.release.iter().map(shown))
            .with("restore-tombstone", change.restore.iter().map(shown))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
