//! Keeps a client out of `default` if its host name shows that it means another store.
//!
//! `shop.stores.example` chooses the store `shop` only while `stores.example` is the domain of the
//! stores. If the operator has forgotten or mistyped the domain, all such tenants would share the
//! keys of `default`.

use conclave_config::url::Url;
use http::Request;
use tonic::Status;

use super::store_access::StoreAccess;
use super::stores::{OtherStores, authority};

impl OtherStores {
    /// Checks a request that chooses no store.
    ///
    /// # Errors
    /// Fails if the first label of the host is the name of a store, unless a member advertises this
    /// host.
    pub(super) fn check_host<B>(
        &self,
        request: &Request<B>,
        access: &StoreAccess,
    ) -> Result<(), Status> {
        let Some(catalog) = self.stores.catalog().reader() else { return Ok(()) };
        let Some(authority) = authority(request) else { return Ok(()) };
        let checked = Some((catalog.version(), authority.clone()));
        if *access.host_of_default.lock() == checked {
            return Ok(());
        }
        let host = self.foreign_host(authority.host());
        if let Some(store) = catalog.store_resembling(&host) {
            let domain = host.split_once('.').map_or("DOMAIN", |(_, domain)| domain);
            let remedy = match catalog.domain() {
                Some(own) => format!("use the host name {store}.{own}"),
                None => format!("run `conclave store domain {domain}`"),
            };
            return Err(Status::failed_precondition(format!(
                "etcdserver: the host name {host} begins with the name of the store {store:?}, but \
                 chooses no store: if it means that store, {remedy}; if it means \"default\", add \
                 it to --advertise-client-urls, or delete and purge that store"
            )));
        }
        *access.host_of_default.lock() = checked;
        Ok(())
    }

    /// A host name in lower case. Empty if a member advertises it, because it then means no store.
    pub(super) fn foreign_host(&self, host: &str) -> String {
        let host = host.trim_end_matches('.');
        let members = self.default.backend.members();
        let urls = members.iter().flat_map(|member| &member.client_ur_ls);
        let mut all =
            urls.flat_map(|url| Url::parse(url)).chain(self.config.advertise_client_urls.clone());
        if all.any(|url| url.host().trim_end_matches('.').eq_ignore_ascii_case(host)) {
            return String::new();
        }
        host.to_ascii_lowercase()
    }
}
