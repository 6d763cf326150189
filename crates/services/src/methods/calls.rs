//! Counts the gRPC calls of each method and measures their durations.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use conclave_metrics::{Exposition, Histogram};

use super::{METHODS, Method, Server};

/// The names of gRPC's status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The calls of all methods since this member started.
#[derive(Debug)]
pub struct Calls {
    methods: [MethodCalls; METHODS.len()],
}

#[derive(Debug)]
struct MethodCalls {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    /// The number of ended calls for each status code.
    handled: [AtomicU64; CODES.len()],
    durations: Histogram,
}

impl Default for Calls {
    fn default() -> Self {
        let none = |_| MethodCalls {
            started: AtomicU64::default(),
            received: AtomicU64::default(),
            sent: AtomicU64::default(),
            handled: Default::default(),
            durations: Histogram::of_calls(),
        };
        Self { methods: std::array::from_fn(none) }
    }
}

impl Calls {
    /// Counts the start of a call. `method` is an index into the table of methods.
    pub fn started(&self, method: usize) {
        self.methods[method].started.fetch_add(1, Relaxed);
    }

    /// Counts messages of a client.
    pub fn received(&self, method: usize, messages: u64) {
        self.methods[method].received.fetch_add(messages, Relaxed);
    }

    /// Counts messages to a client.
    pub fn sent(&self, method: usize, messages: u64) {
        self.methods[method].sent.fetch_add(messages, Relaxed);
    }

    /// Counts the end of a call, with its gRPC status code.
    pub fn handled(&self, method: usize, code: usize, took: Duration) {
        let calls = &self.methods[method];
        calls.handled[code.min(CODES.len() - 1)].fetch_add(1, Relaxed);
        calls.durations.observe(took);
    }

    /// Writes the metrics.
    ///
    /// As in etcd, the counters of all methods and codes exist from the start, with the value 0.
    /// Prometheus would miss the first increase of a counter that appears later.
    ///
    /// Durations are written only for methods that were called. Histograms for all methods would
    /// double the size of the page.
    pub fn expose(&self, out: &mut Exposition) {
        let texts = METHODS.iter().map(Method::texts);
        let methods: Vec<_> = texts.zip(&self.methods).collect();
        let started = "grpc_server_started_total";
        out.family(started, "counter", "Total number of RPCs started on the server.");
        for (method, calls) in &methods {
            out.sample(started, &labels(method), calls.started.load(Relaxed));
        }
        let handled = "grpc_server_handled_total";
        out.family(
            handled,
            "counter",
            "Total number of RPCs completed on the server, regardless of success or failure.",
        );
        for (method, calls) in &methods {
            let [name, service, form] = labels(method);
            for (code, count) in CODES.iter().zip(&calls.handled) {
                let labels = [("grpc_code", code as &dyn Display), name, service, form];
                out.sample(handled, &labels, count.load(Relaxed));
            }
        }
        let (received, sent) = ("grpc_server_msg_received_total", "grpc_server_msg_sent_total");
        out.family(received, "counter", "The number of gRPC messages that have arrived.");
        for (method, calls) in &methods {
            out.sample(received, &labels(method), calls.received.load(Relaxed));
        }
        out.family(sent, "counter", "The number of gRPC messages that were sent.");
        for (method, calls) in &methods {
            out.sample(sent, &labels(method), calls.sent.load(Relaxed));
        }
        for (name, help, are_long) in [
            ("grpc_server_handling_seconds", "The durations of gRPC calls.", false),
            ("conclave_long_call_seconds", "The durations of calls that are slow by design.", true),
        ] {
            out.family(name, "histogram", help);
            for ((texts, calls), method) in methods.iter().zip(&METHODS) {
                if calls.started.load(Relaxed) > 0 && is_long(method) == are_long {
                    out.durations(name, &labels(texts), &calls.durations.snapshot());
                }
            }
        }
    }
}

/// Whether a call can take more than 0.15 s in a healthy cluster. etcd's rules would raise a
/// critical alert for it.
fn is_long(method: &Method) -> bool {
    let [name, ..] = method.texts();
    matches!(method.server, Server::Stores | Server::Nodes | Server::Console)
        || matches!(name, "Lock" | "Campaign" | "Hash" | "HashKV" | "MemberRemove")
        || matches!(name, "Authenticate" | "UserAdd" | "UserChangePassword")
}

/// Builds the metric labels of a method from its [texts](Method::texts).
fn labels<'a>([name, service, form]: &'a [&'static str; 3]) -> [(&'a str, &'a dyn Display); 3] {
    [("grpc_method", name), ("grpc_service", service), ("grpc_type", form)]
}
