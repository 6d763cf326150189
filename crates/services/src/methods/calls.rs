//! Counts the gRPC calls of each method and measures their durations.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use conclave_metrics::{Exposition, Histogram};

use super::{METHODS, Method};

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
    /// The number of ended calls for each status code.
    handled: [AtomicU64; CODES.len()],
    durations: Histogram,
}

impl Default for Calls {
    fn default() -> Self {
        let none = |_| MethodCalls {
            started: AtomicU64::default(),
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
        let handling = "grpc_server_handling_seconds";
        out.family(
            handling,
            "histogram",
            "Histogram of response latency (seconds) of gRPC that had been application-level \
             handled by the server.",
        );
        for (method, calls) in &methods {
            if calls.started.load(Relaxed) > 0 {
                out.durations(handling, &labels(method), &calls.durations.snapshot());
            }
        }
    }
}

/// Builds the metric labels of a method from its [texts](Method::texts).
fn labels<'a>([name, service, form]: &'a [&'static str; 3]) -> [(&'a str, &'a dyn Display); 3] {
    [("grpc_method", name), ("grpc_service", service), ("grpc_type", form)]
}
