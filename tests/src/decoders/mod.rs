//! Defines the fuzz targets for all decoders of bytes from the network, the disk or an operator.
//!
//! A [`Target`] panics if its decoder panics or violates a rule. Examples of rules:
//!
//! - Encoding a decoded value gives the original bytes.
//! - Two replicas get the same result.
//! - A log never returns data that was not written.
//!
//! `fuzz/` runs each target with libFuzzer. The normal test run covers the targets too: the test
//! `decoders` runs each target on its seeds and on mutations of these seeds. A *seed* is a valid
//! input.

mod archive;
mod disk;
mod etcd;
mod gateway;
mod network;
mod operator;
mod placement;
mod store;
mod tokens;

/// A decoder under test.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The target's name on the command line.
    pub name: &'static str,
    /// Runs the decoder. Panics on a defect.
    pub run: fn(&[u8]),
    /// Creates valid inputs to mutate.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Number of mutations in the normal test run.
    pub mutations: u32,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "frames", run: network::frames, seeds: network::frame_seeds, mutations: 30_000 },
    Target { name: "heads", run: network::heads, seeds: network::head_seeds, mutations: 30_000 },
    Target {
        name: "handshake",
        run: network::handshake,
        seeds: network::handshake_seeds,
        mutations: 1_000,
    },
    Target { name: "raft", run: network::raft, seeds: network::raft_seeds, mutations: 30_000 },
    Target {
        name: "membership",
        run: disk::membership,
        seeds: disk::membership_seeds,
        mutations: 30_000,
    },
    Target { name: "records", run: disk::records, seeds: disk::record_seeds, mutations: 30_000 },
    Target { name: "segment", run: disk::segment, seeds: disk::segment_seeds, mutations: 10_000 },
    Target {
        name: "log-frames",
        run: disk::log_frames,
        seeds: disk::log_frame_seeds,
        mutations: 10_000,
    },
    Target {
        name: "commands",
        run: store::commands,
        seeds: store::command_seeds,
        mutations: 20_000,
    },
    Target {
        name: "snapshot",
        run: store::snapshot,
        seeds: store::snapshot_seeds,
        mutations: 20_000,
    },
    Target {
        name: "checkpoint",
        run: store::checkpoint,
        seeds: store::checkpoint_seeds,
        mutations: 20_000,
    },
    Target { name: "history", run: store::history, seeds: store::history_seeds, mutations: 20_000 },
    Target {
        name: "table",
        run: placement::table,
        seeds: placement::table_seeds,
        mutations: 20_000,
    },
    Target { name: "ring", run: placement::ring, seeds: placement::ring_seeds, mutations: 10_000 },
    Target {
        name: "cluster",
        run: placement::cluster,
        seeds: placement::cluster_seeds,
        mutations: 5_000,
    },
    Target {
        name: "identity",
        run: operator::identity_file,
        seeds: operator::identity_seeds,
        mutations: 1_000,
    },
    Target { name: "flags", run: operator::flags, seeds: operator::flag_seeds, mutations: 20_000 },
    Target {
        name: "certificate",
        run: operator::certificate,
        seeds: operator::certificate_seeds,
        mutations: 30_000,
    },
    Target {
        name: "config-file",
        run: operator::config_file,
        seeds: operator::config_file_seeds,
        mutations: 2_000,
    },
    Target {
        name: "gateway",
        run: gateway::requests,
        seeds: gateway::request_seeds,
        mutations: 20_000,
    },
    Target { name: "tokens", run: tokens::tokens, seeds: tokens::token_seeds, mutations: 20_000 },
    Target {
        name: "etcd-database",
        run: etcd::database,
        seeds: etcd::database_seeds,
        mutations: 10_000,
    },
    Target { name: "etcd-log", run: etcd::log, seeds: etcd::log_seeds, mutations: 10_000 },
    Target {
        name: "etcd-records",
        run: etcd::records,
        seeds: etcd::record_seeds,
        mutations: 5_000,
    },
    Target {
        name: "archive",
        run: archive::objects,
        seeds: archive::object_seeds,
        mutations: 2_000,
    },
    Target {
        name: "stores-file",
        run: operator::stores_file,
        seeds: operator::stores_file_seeds,
        mutations: 5_000,
    },
];

/// The fuzz target with this name.
///
/// # Panics
/// If there is no such target.
#[must_use]
pub fn target(name: &str) -> Target {
    *TARGETS.iter().find(|target| target.name == name).expect("a target of that name")
}

/// Derives structured data from arbitrary bytes. Every input is valid, and a small change to the
/// bytes causes a small change to the data.
struct Source<'a> {
    bytes: &'a [u8],
}

impl<'a> Source<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The next byte, or 0 at the end of the input.
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.bytes.split_first() else { return 0 };
        self.bytes = rest;
        *first
    }

    /// The next number. Most numbers are below 16. The other numbers are large, such as the maximum
    /// of `u64`.
    fn number(&mut self) -> u64 {
        match self.byte() {
            255 => u64::MAX,
            254 => 1 << 62,
            253 => u64::from(u32::MAX),
            small => u64::from(small % 16),
        }
    }

    /// The next byte string of the input. It has a one-byte length prefix.
    fn piece(&mut self) -> &'a [u8] {
        let length = usize::from(self.byte()).min(self.bytes.len());
        let (piece, rest) = self.bytes.split_at(length);
        self.bytes = rest;
        piece
    }
}

/// Encodes bytes for [`Source::piece`]. If there are more than 255 bytes, only the first 255 are
/// used, because the length must fit into one byte.
fn piece(bytes: &[u8]) -> Vec<u8> {
    let bytes = &bytes[..bytes.len().min(255)];
    let mut out = vec![bytes.len() as u8];
    out.extend_from_slice(bytes);
    out
}
