//! Refuses `etcdctl downgrade` with etcd's errors. The way back to the previous release of Conclave
//! needs no preparation, and both releases report the same version of etcd.

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::DowngradeRequest;
use conclave_api::etcdserverpb::downgrade_request::DowngradeAction;

/// The first two numbers of a version such as `3.7` or `3.7.1`.
fn minor(version: &str) -> Option<(u64, u64)> {
    let numbers = version.split(['-', '+']).next()?;
    let numbers: Vec<u64> =
        numbers.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    matches!(numbers.len(), 2 | 3).then(|| (numbers[0], numbers[1]))
}

pub(super) fn refusal(request: &DowngradeRequest) -> EtcdError {
    match (request.action(), minor(&request.version)) {
        (DowngradeAction::Cancel, _) => EtcdError::NoInflightDowngrade,
        (_, None) => EtcdError::WrongDowngradeVersionFormat,
        (_, Some(_)) => EtcdError::InvalidDowngradeTargetVersion,
    }
}

#[cfg(test)]
mod tests {
    use super::minor;

    #[test]
    fn versions_are_parsed_as_in_etcd() {
        for (text, expected) in [
            ("3.6", Some((3, 6))),
            ("3.6.0", Some((3, 6))),
            ("3.6.4-rc.1", Some((3, 6))),
            ("3", None),
            ("3.6.0.1", None),
            ("v3.6", None),
            ("", None),
        ] {
            assert_eq!(minor(text), expected, "{text}");
        }
    }
}
