//! Converts HTTP headers to gRPC metadata and back, as etcd's gateway does.

use http::header::{AUTHORIZATION, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The prefix of headers that contain metadata.
const PREFIX: &str = "grpc-metadata-";

/// Whether this metadata key is reserved for gRPC itself.
fn is_reserved(key: &str) -> bool {
    key.starts_with("grpc-") || key == CONTENT_TYPE.as_str() || key == TE.as_str()
}

/// Creates the metadata of a gRPC call from the headers of an HTTP request. The metadata contains:
///
/// - the headers that begin with `Grpc-Metadata-`, without this prefix;
/// - `Authorization`, which holds a user's token;
/// - Conclave's own headers, which begin with `conclave-` and keep their full names.
pub(super) fn of_request(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let key = match name.as_str().strip_prefix(PREFIX) {
            Some(key) if !is_reserved(key) => key,
            None if name.as_str().starts_with("conclave-") || name == AUTHORIZATION => {
                name.as_str()
            }
            _ => continue,
        };
        if let Ok(key) = HeaderName::from_bytes(key.as_bytes()) {
            metadata.append(key, value.clone());
        }
    }
    metadata
}

/// Converts the metadata of a gRPC response to HTTP headers.
pub(super) fn to_headers(metadata: &HeaderMap) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    metadata.iter().filter(|(key, _)| !is_reserved(key.as_str())).filter_map(|(key, value)| {
        let name = HeaderName::from_bytes(format!("{PREFIX}{key}").as_bytes()).ok()?;
        Some((name, value.clone()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(headers: &[(&'static str, &'static str)]) -> Vec<String> {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let metadata = of_request(&headers.collect());
        metadata.iter().map(|(key, value)| format!("{key}: {}", value.to_str().unwrap())).collect()
    }

    #[test]
    fn only_headers_for_metadata_are_passed_on() {
        let headers = [
            ("grpc-metadata-hasleader", "true"),
            ("conclave-request-id", "1-2"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-content-type", "text/html"),
            ("grpc-metadata-", "nothing"),
            ("hasleader", "true"),
            ("token", "x"),
            ("cookie", "x"),
            ("authorization", "Bearer abc.7"),
        ];
        assert_eq!(
            metadata(&headers),
            ["hasleader: true", "conclave-request-id: 1-2", "authorization: Bearer abc.7"]
        );
    }
}
