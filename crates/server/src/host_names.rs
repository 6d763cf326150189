//! Keeps a client out of `default` if its host name shows that it means another store.
//!
//! `shop.stores.example` chooses the store `shop` only while `stores.example` is the domain of the
//! stores. If the operator has forgotten or mistyped the domain, all such tenants would share the
//! keys of `default`.

use std::net::IpAddr;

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
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let (store, domain) = host.split_once('.').unwrap_or((&host, "DOMAIN"));
        let is_address = host == "localhost" || host.parse::<IpAddr>().is_ok();
        if !is_address && catalog.knows_name(store) && !self.is_advertised(&host) {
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

    fn is_advertised(&self, host: &str) -> bool {
        let members = self.default.backend.members();
        let urls = members.iter().flat_map(|member| &member.client_ur_ls);
        let mut all =
            urls.flat_map(|url| Url::parse(url)).chain(self.config.advertise_client_urls.clone());
        all.any(|url| url.host().trim_end_matches('.').eq_ignore_ascii_case(host))
    }
}
