//! Creates the keys and values of tenants.

use std::fmt::Write as _;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use conclave_api::etcdserverpb::{PutRequest, RequestOp, request_op};
use conclave_consensus::Random;
use serde::{Deserialize, Serialize};

/// Number of prefixes of a tenant. Each prefix stands for one kind of Kubernetes resource.
pub(super) const PREFIXES: u64 = 60;
/// The prefix of the pods that make a small tenant's store large.
pub(super) const PODS: u64 = PREFIXES;
pub(super) const POD_BYTES: usize = 5_000;
/// Size of a small tenant's values.
pub(crate) const SMALL_BYTES: usize = 3_000;
/// The text is far longer than the window of a compressor, so values rarely repeat each other.
const TEXT_BYTES: usize = 8 << 20;
const WORDS: &str = "metadata labels annotations ownerReferences containers image imagePullPolicy \
    resources limits requests memory volumeMounts mountPath readinessProbe periodSeconds status \
    conditions lastTransitionTime terminationMessagePath securityContext serviceAccountName \
    tolerations schedulerName restartPolicy containerPort protocol namespace generateName";

/// Values are pieces of this text. Like Kubernetes objects, the text mixes field names that repeat
/// with ids that do not.
static TEXT: LazyLock<String> = LazyLock::new(|| {
    let words: Vec<&str> = WORDS.split(' ').collect();
    let (mut random, mut text) = (Random::new(1), String::new());
    while text.len() < TEXT_BYTES {
        let word = words[random.below(words.len() as u64) as usize];
        // Writing to a string cannot fail.
        let _ = match random.below(8) {
            0 | 1 => write!(text, "{word}-{:016x}", random.number()),
            2 => write!(text, "app.kubernetes.io/{word}={}", random.below(10_000)),
            _ => write!(text, "\"f:{word}\":{{}},"),
        };
    }
    text
});
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The kind of a tenant.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    clap::ValueEnum,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// 1,000 objects of 3 KB, and one connection to each member.
    #[default]
    Small,
    /// 14,000 objects of 1 to 20 KB, 60 connections with TLS, and lists in pages.
    Real,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Small => "small",
            Kind::Real => "real",
        }
    }

    pub(super) fn objects(self) -> u64 {
        match self {
            Kind::Small => 1_000,
            Kind::Real => 14_000,
        }
    }

    pub(super) fn value_bytes(self, object: u64) -> usize {
        match self {
            Kind::Small => SMALL_BYTES,
            Kind::Real => [1, 2, 4, 7, 11, 15, 20][object as usize % 7] * 1_000,
        }
    }

    /// A quarter of a real tenant's objects share one prefix, as pods do.
    pub(super) fn prefix_of(self, object: u64) -> u64 {
        match self {
            Kind::Small => object % PREFIXES,
            Kind::Real if object.is_multiple_of(4) => 0,
            Kind::Real => object / 4 % PREFIXES,
        }
    }

    pub(super) fn key(self, object: u64) -> Bytes {
        key(self.prefix_of(object), object)
    }

    pub(super) fn put(self, object: u64, random: &mut Random) -> RequestOp {
        put(self.key(object), self.value_bytes(object), random)
    }
}

pub(super) fn key(prefix: u64, object: u64) -> Bytes {
    format!("/registry/kind-{prefix:02}/default/object-{object:06}").into()
}

/// A put of a large tenant's pod.
pub(super) fn pod(object: u64, random: &mut Random) -> RequestOp {
    put(key(PODS, object), POD_BYTES, random)
}

/// The first key of a prefix, and the first key after it.
pub(super) fn bounds(prefix: u64) -> [Bytes; 2] {
    ['/', '0'].map(|last| format!("/registry/kind-{prefix:02}{last}").into())
}

/// A put of a new value. The value begins with the time of its creation.
pub(crate) fn put(key: Bytes, bytes: usize, random: &mut Random) -> RequestOp {
    let start = random.below((TEXT_BYTES - bytes) as u64) as usize;
    let mut value = TEXT.as_bytes()[start..start + bytes].to_vec();
    value[..8].copy_from_slice(&(EPOCH.elapsed().as_micros() as u64).to_be_bytes());
    let put = PutRequest { key, value: value.into(), ..PutRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// The time since [`put`] created this value.
pub(super) fn age(mut value: &[u8]) -> Option<Duration> {
    EPOCH.elapsed().checked_sub(Duration::from_micros(value.try_get_u64().ok()?))
}
