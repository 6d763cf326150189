//! Serves etcd's HTTP endpoints: health, version, metrics and variables.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_backend::Stores;
use conclave_config::API_VERSION;
use conclave_console::Console;
use conclave_runtime::open_files;
use conclave_services::{ServiceContext, TransactionsService, methods::Calls};
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Response, StatusCode, Uri};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::body::Body;

use super::checks::{CHECKS, Check, CheckCounts, LIVEZ, READYZ, alarms_of_node, read_of_node};
use super::exposition;
use super::stores::OtherStores;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
/// After its start, a member needs a quorum to learn whether `default` has users. The metrics must
/// also come without a quorum, so they wait only this long.
const USERS_WAIT_MAX: Duration = Duration::from_millis(500);

enum Page {
    Checks(&'static str, &'static [Check]),
    Health,
    Version,
    Metrics,
    Variables,
}

/// The HTTP pages of the node that a client can read. An example of a page is `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shown {
    /// All pages.
    All,
    /// All pages, for a client without a certificate. If `default` has users, the metrics name no
    /// store, because a list of the stores needs a login then.
    Anonymous,
    /// Only metrics and health checks.
    Metrics,
    /// All pages except the metrics.
    AllButMetrics,
}

/// Answers HTTP requests that are not gRPC.
pub(super) struct Endpoints {
    context: Arc<ServiceContext>,
    stores: Arc<dyn Stores>,
    calls: Arc<Calls>,
    transactions: Arc<TransactionsService>,
    checks: [CheckCounts; CHECKS.len()],
    console: Option<Arc<Console>>,
    others: Option<Arc<OtherStores>>,
}

impl Endpoints {
    pub(super) fn new(
        context: Arc<ServiceContext>,
        stores: Arc<dyn Stores>,
        calls: Arc<Calls>,
        transactions: Arc<TransactionsService>,
    ) -> Self {
        let checks = std::array::from_fn(|_| CheckCounts::default());
        Self { context, stores, calls, transactions, checks, console: None, others: None }
    }

    /// Adds the health and the usage of all stores to the metrics.
    pub(super) fn with_fleet(self, console: Arc<Console>, others: Arc<OtherStores>) -> Self {
        Self { console: Some(console), others: Some(others), ..self }
    }

    /// The response to HTTP requests on an address that serves only gRPC.
    pub(super) fn grpc_only() -> Response<Body> {
        text(StatusCode::UNSUPPORTED_MEDIA_TYPE, TEXT, "this address serves gRPC only\n")
    }

    /// Answers a request by its path.
    pub(super) async fn answer(&self, method: &Method, uri: &Uri, shown: Shown) -> Response<Body> {
        let path = uri.path().trim_start_matches('/');
        let page =
            match path.split_once('/').map_or((path, None), |(root, check)| (root, Some(check))) {
                ("livez", None) => Some(Page::Checks("livez", LIVEZ)),
                ("readyz", None) => Some(Page::Checks("readyz", READYZ)),
                ("livez", Some(name)) => {
                    find_check(LIVEZ, name).map(|check| Page::Checks("livez", check))
                }
                ("readyz", Some(name)) => {
                    find_check(READYZ, name).map(|check| Page::Checks("readyz", check))
                }
                ("health", None) => Some(Page::Health),
                ("metrics", None) => Some(Page::Metrics),
                ("version", None) if shown != Shown::Metrics => Some(Page::Version),
                ("debug", Some("vars")) if shown != Shown::Metrics => Some(Page::Variables),
                _ => None,
            };
        let Some(page) = page else {
            return text(StatusCode::NOT_FOUND, TEXT, "404 page not found\n");
        };
        // Answer `HEAD` like `GET`: hyper removes the body.
        if method != Method::GET && method != Method::HEAD {
            let mut response = text(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        match page {
            Page::Checks(kind, checks) => self.checks(kind, checks, uri).await,
            Page::Health => self.health(uri).await,
            Page::Version => {
                let cluster = conclave_config::CLUSTER_VERSION;
                let body = json!({
                    "etcdserver": API_VERSION, "etcdcluster": cluster, "storage": cluster,
                });
                text(StatusCode::OK, JSON, body.to_string())
            }
            Page::Metrics if shown == Shown::AllButMetrics => {
                let why = "only clients that can use the store default can read the metrics\n";
                text(StatusCode::FORBIDDEN, TEXT, why)
            }
            Page::Metrics => {
                let others = match &self.console {
                    Some(console) => console.stores_metrics().await,
                    None => Arc::new(self.stores.health().metrics().await),
                };
                let metrics = exposition::text(
                    &self.context,
                    &self.calls,
                    &self.checks,
                    &others,
                    &self.others.as_deref().map(OtherStores::in_use).unwrap_or_default(),
                    self.console.as_deref(),
                    &self.transactions,
                );
                if shown == Shown::Anonymous && self.may_have_users().await {
                    return text(StatusCode::OK, PROMETHEUS, exposition::without_stores(&metrics));
                }
                text(StatusCode::OK, PROMETHEUS, metrics)
            }
            Page::Variables => text(StatusCode::OK, JSON, self.variables().to_string()),
        }
    }

    async fn may_have_users(&self) -> bool {
        !matches!(timeout(USERS_WAIT_MAX, self.context.has_users()).await, Ok(Ok(false)))
    }

    /// The variables of `/debug/vars`. The result includes only those etcd variables that also
    /// exist in a conclave node.
    fn variables(&self) -> Value {
        let (raft, identity) = (self.context.backend.raft(), self.context.backend.identity());
        json!({
            "file_descriptor_limit": open_files::limit(),
            "raft.status": {
                "id": format!("{:x}", identity.member_id),
                "lead": format!("{:x}", raft.leader.unwrap_or_default()),
                "term": raft.term,
                "commit": raft.committed_index,
                "applied": raft.applied_index,
            },
        })
    }

    /// Answers `/health`. The cluster is healthy if all of the following hold:
    ///
    /// - There is no alarm that blocks all clients. The parameter `exclude` names alarms to ignore.
    /// - A leader exists. With `serializable=true`, no leader is needed.
    /// - A read succeeds. With `serializable=true`, a local read is enough.
    /// - This member is not far behind after its start, and its log does not hang.
    ///   `serializable=true` skips these checks.
    async fn health(&self, uri: &Uri) -> Response<Body> {
        let serializable = parameters(uri, "serializable").next() == Some("true");
        let is_excluded = |alarm: &str| parameters(uri, "exclude").any(|name| name == alarm);
        let alarms = alarms_of_node(&self.context, &*self.stores);
        let mut alarms = alarms.iter().map(|alarm| alarm.alarm().as_str_name());
        let reason = if let Some(alarm) = alarms.find(|alarm| !is_excluded(alarm)) {
            Some(format!("ALARM {alarm}"))
        } else if !serializable && self.context.backend.raft().leader.is_none() {
            Some("RAFT NO LEADER".to_owned())
        } else if !serializable && self.stores.health().is_behind() {
            Some("CATCHING UP".to_owned())
        } else if !serializable && let Some(reason) = self.stores.health().outage() {
            Some(format!("SICK: {reason}"))
        } else {
            read_of_node(&self.context, &*self.stores, serializable)
                .await
                .err()
                .map(|error| format!("RANGE ERROR:{error}"))
        };
        match reason {
            None => {
                self.context.metrics.health_successes.increment();
                text(StatusCode::OK, JSON, json!({"health": "true", "reason": ""}).to_string())
            }
            Some(reason) => {
                self.context.metrics.health_failures.increment();
                tracing::warn!(reason, "/health error");
                let body = json!({"health": "false", "reason": reason});
                text(StatusCode::SERVICE_UNAVAILABLE, JSON, body.to_string())
            }
        }
    }

    async fn checks(&self, kind: &str, checks: &[Check], uri: &Uri) -> Response<Body> {
        let mut report = String::new();
        let mut passes = true;
        for &check in checks {
            let excluded = parameters(uri, "exclude").any(|name| name == check.name());
            if excluded && checks.len() > 1 {
                continue;
            }
            let outcome = check.run(&self.context, &*self.stores).await;
            self.count(kind, check, outcome.is_ok());
            match outcome {
                Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
                Err(error) => {
                    passes = false;
                    report.push_str(&format!("[-]{} failed: {error}\n", check.name()));
                }
            }
        }
        if kind == "readyz"
            && parameters(uri, "rollout").next().is_some()
            && let Some(obstacle) = self.stores.health().obstacle_to_rollout()
        {
            passes = false;
            report.push_str(&format!("[-]rollout failed: {obstacle}\n"));
        }
        if !passes {
            tracing::warn!(path = uri.path(), reason = report, "health check error");
            return text(StatusCode::SERVICE_UNAVAILABLE, TEXT, report);
        }
        if parameters(uri, "verbose").next().is_none() {
            report.clear();
        }
        report.push_str("ok\n");
        text(StatusCode::OK, TEXT, report)
    }

    fn count(&self, kind: &str, check: Check, passed: bool) {
        if let Some(i) = CHECKS.iter().position(|&known| known == (kind, check)) {
            let counts = &self.checks[i];
            if passed { &counts.passed } else { &counts.failed }.fetch_add(1, Relaxed);
            counts.passes.store(passed.into(), Relaxed);
        }
    }
}

/// Returns a slice that contains only the check with this name.
fn find_check(checks: &'static [Check], name: &str) -> Option<&'static [Check]> {
    checks.iter().position(|check| check.name() == name).map(|i| &checks[i..=i])
}

/// The values of a query parameter. A parameter without a value counts as empty. The values are not
/// decoded, because the parameters of health checks contain no escapes.
fn parameters<'a>(uri: &'a Uri, name: &str) -> impl Iterator<Item = &'a str> {
    uri.query().unwrap_or_default().split('&').filter_map(move |pair| {
        let (found, value) = pair.split_once('=').unwrap_or((pair, ""));
        (found == name).then_some(value)
    })
}

pub(super) fn plain(status: StatusCode, body: String) -> Response<Body> {
    text(status, TEXT, body)
}

fn text(status: StatusCode, kind: HeaderValue, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
