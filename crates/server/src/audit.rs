//! Logs refused administrative requests and refused certificates. The lines have the same form as
//! those of accepted changes, which `conclave-services` writes.

use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_catalog::DEFAULT;
use conclave_kv::auth::Access;
use conclave_runtime::refusals::Refusals;
use conclave_services::ServiceContext;
use conclave_services::methods::{Method, Need};
use http::Request;
use tonic::{Code, Status};

use super::entrance::{AS_ADMINISTRATOR, uses_data};
use super::identity::{Identity, RefusedCertificate};

/// A line has only this many characters of each text that a client chooses.
const TEXT_CHARS_MAX: usize = 256;

/// The log of refusals of one member. Each kind of client has its own limit of lines. A flood from
/// strangers or tenants therefore cannot hide the attempts of an operator.
pub(super) struct Audit {
    default: Arc<ServiceContext>,
    of_handshakes: Refusals,
    of_authorities: Refusals,
    of_others: Refusals,
}

/// The client of one connection.
pub(super) struct Audited {
    pub(super) audit: Arc<Audit>,
    pub(super) from: Option<SocketAddr>,
    pub(super) identity: Identity,
    /// Records the use of a store's authority until the connection ends.
    pub(super) _in_use: Option<conclave_console::InUse>,
}

/// A call that has no answer yet.
pub(super) struct Attempt {
    client: Arc<Audited>,
    method: &'static Method,
    /// `None` if the call is not administrative.
    credentials: Option<Credentials>,
}

impl Audit {
    pub(super) fn new(default: Arc<ServiceContext>) -> Arc<Self> {
        let (of_handshakes, of_authorities, of_others) = Default::default();
        Arc::new(Self { default, of_handshakes, of_authorities, of_others })
    }

    pub(super) fn refuse_handshake(&self, from: Option<SocketAddr>, certificate: &str, why: &str) {
        log(&self.of_handshakes, from, ["connect", "", certificate, why]);
    }
}

impl Audited {
    /// `payer` is the id of the store that pays for the call.
    pub(super) fn attempt<B>(
        self: &Arc<Self>,
        method: &'static Method,
        request: &Request<B>,
        payer: Option<u64>,
    ) -> Attempt {
        let is_administrative = matches!(method.need, Need::Admin | Need::Overview)
            || (payer == Some(DEFAULT.0) && (method.need == Need::Root || !uses_data(method)))
            || request.headers().contains_key(AS_ADMINISTRATOR);
        let read = || Credentials::read(request.headers(), request.extensions());
        Attempt { client: Arc::clone(self), method, credentials: is_administrative.then(read) }
    }
}

impl Attempt {
    /// Logs the error of the call if it is a refusal.
    pub(super) fn fail(&self, status: &Status) {
        let Audited { audit, from, identity, .. } = &*self.client;
        let mut user = String::new();
        if !status.source().is_some_and(|source| source.is::<RefusedCertificate>()) {
            let Some(credentials) = &self.credentials else { return };
            let caller = audit.default.auth.caller(credentials).ok().flatten();
            // etcd's API tells these errors from others only by their texts.
            let is = |error: EtcdError| status.message().starts_with(error.text());
            let as_root = audit.default.backend.reader().authorize(caller.as_ref(), Access::Root);
            let is_refusal =
                matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
                    || is(EtcdError::AuthFailed)
                    || as_root.is_err_and(is);
            if !is_refusal {
                return;
            }
            user.extend(caller.map(|caller| caller.user));
        }
        let (limit, certificate) = match identity {
            Identity::Names(names) => (&audit.of_others, names.join(",")),
            Identity::Authority(key) => {
                let key = key.map(|byte| format!("{byte:02x}")).concat();
                (&audit.of_authorities, format!("authority {key}"))
            }
        };
        let change = if self.credentials.is_some() { &self.method.path[1..] } else { "use store" };
        log(limit, *from, [change, &user, &certificate, status.message()]);
    }
}

fn log(limit: &Refusals, from: Option<SocketAddr>, texts: [&str; 4]) {
    let [change, user, certificate, details] =
        texts.map(|text| text.chars().take(TEXT_CHARS_MAX).collect::<String>());
    // The details do not count, because a client can vary them with the name of a store.
    if let Some(left_out) = limit.admit(from, &format!("{change} {user} {certificate}")) {
        let address = from.map(|from| from.to_string()).unwrap_or_default();
        let outcome = "refused";
        tracing::info!(change, details, user, certificate, address, outcome, left_out, "audit");
    }
}
