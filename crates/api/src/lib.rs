#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

#[cfg(any(feature = "services", feature = "clients"))]
pub mod codec;
pub mod errors;
pub mod metadata;
#[cfg(test)]
mod protos;
mod secrets;

use bytes::Bytes;

pub use bytes;
pub use prost;

/// Descriptions of all messages and services of this crate, as an encoded
/// `google.protobuf.FileDescriptorSet`. Programs can use these descriptions to convert messages to
/// other formats.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");

/// The paths of all methods of the services in this crate, as `/package.Service/Method`.
pub const METHODS: &[&str] = include!("generated/methods.rs");

/// The `range_end` of a request for all keys that begin with `prefix`.
///
/// ```
/// use conclave_api::end_of_prefix;
///
/// assert_eq!(end_of_prefix(b"a/"), b"a0"[..]);
/// assert_eq!(end_of_prefix(b"a\xff\xff"), b"b"[..]);
/// // No key follows all keys with this prefix, so the range has no end.
/// assert_eq!(end_of_prefix(b"\xff"), [0][..]);
/// ```
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte != 0xff) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => Bytes::from_static(&[0]),
    }
}

/// Key-value pairs, and the events that report their changes.
pub mod mvccpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
    include!("generated/mvccpb.rs");
}

/// Users, roles and permissions, as stored.
pub mod authpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
    include!("generated/authpb.rs");
}

/// The services KV, Watch, Lease, Cluster, Maintenance and Auth.
pub mod etcdserverpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
    include!("generated/etcdserverpb.rs");
}

/// The service Lock.
pub mod v3lockpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
    include!("generated/v3lockpb.rs");
}

/// The service Election.
pub mod v3electionpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
    include!("generated/v3electionpb.rs");
}

/// gRPC's own protocols.
pub mod grpc {
    /// The health protocol.
    pub mod health {
        /// The only version of the protocol.
        pub mod v1 {
            #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
            include!("generated/grpc.health.v1.rs");
        }
    }
}

/// Conclave's own services and messages.
pub mod conclave {
    /// The services that administer and show the stores and the nodes of a cluster, and the service
    /// for transactions across stores.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
        include!("generated/conclave.v1.rs");

        // prost derives no `Eq` for a message that has a list of messages.
        impl Eq for SettingsChange {}
    }

    /// The internal messages of a store's replicas, such as the commands in their log.
    pub mod kv {
        /// The first version. Later releases only add fields to it.
        pub mod v1 {
            #![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
            include!("generated/conclave.kv.v1.rs");
        }
    }
}
