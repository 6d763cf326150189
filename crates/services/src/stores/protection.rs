//! Refuses to protect a store if the protection would not hold, or would lock the caller out.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_catalog::{Reader, SettingsChange};
use conclave_config::{Config, Tls, url::Url};
use conclave_platform::task::spawn_blocking;
use conclave_tls::{Certificate, KeyPair, Names, trusted_authorities};
use tonic::Status;

use super::{Actor, StoresService};
use crate::administrators::needs_root_certificate;

impl StoresService {
    /// Checks a request that gives a store these names of clients and these settings.
    pub(super) async fn check_protection(
        &self,
        actor: &Actor,
        client_names: &[String],
        settings: &SettingsChange,
    ) -> Result<(), Status> {
        let protects = !client_names.is_empty()
            || settings.protect
            || !settings.add_authorities.is_empty()
            || !settings.clients_of().is_empty()
            || settings.home_mark != 0;
        if !protects {
            return Ok(());
        }
        if !actor.has_root_certificate {
            self.context.read_barrier().await?;
            if !self.context.has_users().await? {
                return Err(needs_root_certificate("use one, or first enable users"));
            }
        }
        // A cluster that has tenants already must go on serving them. Its status names the port.
        if self.stores.catalog().reader().is_some_and(Reader::has_protected_store) {
            return Ok(());
        }
        let config = Arc::clone(&self.config);
        match spawn_blocking(move || why_peer_port_is_open(&config)).await {
            Ok(None) => Ok(()),
            Ok(Some(why)) => Err(Status::failed_precondition(format!(
                "etcdserver: a client could pose as a member and read this store, because {why}"
            ))),
            Err(_) => Err(EtcdError::Stopped.into()),
        }
    }
}

/// Returns the cause and the remedy. Reads this member's files of trusted authorities.
fn why_peer_port_is_open(config: &Config) -> Option<&'static str> {
    let (clients, peers) = (&config.client_tls, &config.peer_tls);
    let checks = |url: &Url| url.scheme().is_secure() && peers.asks_for_certificates();
    let is_local = |url: &Url| {
        url.socket().is_some() || url.bind_address().is_ok_and(|address| address.ip().is_loopback())
    };
    if config.listen_peer_urls.iter().any(|url| !checks(url) && !is_local(url)) {
        return Some(
            "the peer port asks for no certificate: give all members peer URLs with https, and \
             --peer-trusted-ca-file",
        );
    }
    if peers.allowed_names != Names::Any || !config.listen_peer_urls.iter().any(checks) {
        return None;
    }
    let of_peers = authorities(peers);
    let is_shared = authorities(clients).iter().any(|own| {
        of_peers.iter().any(|other| own.key_id() == other.key_id() || own.is_issued_by(other))
    });
    is_shared.then_some(
        "the peer port trusts an authority of the client port: give it its own authority on all \
         members, or set --peer-cert-allowed-cn",
    )
}

fn authorities(port: &Tls) -> Vec<Certificate> {
    let files = port.cert_file.clone().zip(port.key_file.clone());
    let own = files.map(|(certificate, key)| KeyPair::Files { certificate, key });
    trusted_authorities(own.as_ref(), &port.trust())
}
