//! Names the metadata that Conclave adds to etcd's calls and answers.

/// Metadata of the answer to `Status`: Conclave's own version. etcd's message contains only the
/// version of the API.
pub const VERSION_HEADER: &str = "conclave-version";
/// Metadata of the answer to `Status`: the feature level of the store.
pub const FEATURE_LEVEL_HEADER: &str = "conclave-feature-level";
/// Metadata of the answer to `Status`: this machine's time, in milliseconds since 1970.
pub const TIME_HEADER: &str = "conclave-time-ms";
/// Metadata of a call of `Snapshot`: the caller would name the store `default` if it meant it.
#[doc(hidden)]
pub const NAMES_STORES_HEADER: &str = "conclave-names-stores";
