//! Checks the host and the origin of HTTP requests, to prevent attacks through a browser.
//!
//! - A foreign website can point its own host name at this node ("DNS rebinding"). The node refuses
//!   requests for this name, because the name is not in the list of allowed hosts.
//! - A foreign page can read a response only if the response allows the page's origin. The node
//!   allows only the origins in its list.
//! - A foreign page can send a request even if it cannot read the response. So Conclave's own
//!   methods, such as the purge of a store, refuse a request from a foreign origin, unless the list
//!   contains that origin. etcd's methods do the same, but only if the list is not empty.

use conclave_config::Config;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    HeaderMap, HeaderValue, ORIGIN,
};
use http::uri::Authority;
use http::{Request, Response, StatusCode};
use tonic::body::Body;

use super::{endpoints, stores};

/// The allowed hosts and origins. An empty list allows all.
pub(super) struct Access {
    hosts: Vec<String>,
    origins: Vec<String>,
}

fn allows(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
}

impl Access {
    pub(super) fn new(config: &Config) -> Self {
        Self { hosts: config.host_whitelist.clone(), origins: config.cors.clone() }
    }

    /// Returns an error response if the request's host is not allowed.
    pub(super) fn refuse<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let authority = stores::authority(request);
        let host = authority.as_ref().map_or("", Authority::host).trim_matches(['[', ']']);
        if allows(&self.hosts, host) {
            return None;
        }
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let text =
            format!("the host {host:?} is not allowed; add it to --host-whitelist, or use TLS\n");
        Some(endpoints::plain(StatusCode::MISDIRECTED_REQUEST, text))
    }

    /// Returns an error response if a gateway call comes from a foreign web page whose origin is
    /// not allowed. The check affects only browsers, because other clients send no `Origin` header.
    pub(super) fn refuse_foreign_page<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let origin = request.headers().get(ORIGIN)?;
        let method = conclave_gateway::method_at(request.uri().path());
        let is_of_etcd = method.is_none_or(|method| !method.starts_with("/conclave."));
        let is_listed = origin.to_str().is_ok_and(|name| {
            self.origins.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
        });
        if is_listed || (self.origins.is_empty() && is_of_etcd) || is_own(origin, request) {
            return None;
        }
        let text = format!("the origin {origin:?} is not allowed; add it to --cors\n");
        Some(endpoints::plain(StatusCode::FORBIDDEN, text))
    }

    /// The header value that allows the requesting page to read the response.
    pub(super) fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.is_empty() {
            return Some(HeaderValue::from_static("*"));
        }
        headers
            .get(ORIGIN)
            .filter(|origin| origin.to_str().is_ok_and(|name| allows(&self.origins, name)))
            .cloned()
    }
}

/// Whether the web page that sent the request comes from this node.
fn is_own<B>(origin: &HeaderValue, request: &Request<B>) -> bool {
    // Use the browser's header `sec-fetch-site` if it is present. Browsers send this header only
    // over TLS or to `localhost`. A comparison of host names is less reliable, because a node
    // behind a proxy does not know which host name the browser uses.
    if let Some(verdict) = request.headers().get("sec-fetch-site") {
        return verdict == "same-origin";
    }
    let host = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    let own = stores::authority(request);
    host.zip(own).is_some_and(|((_, host), own)| own.as_str().eq_ignore_ascii_case(host))
}

/// Allows pages of this origin to read a response.
pub(super) fn allow_origin(response: &mut Response<Body>, origin: Option<HeaderValue>) {
    let Some(origin) = origin else { return };
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
    );
    headers.insert(
        ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization, conclave-store"),
    );
}
