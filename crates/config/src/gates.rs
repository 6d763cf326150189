//! Checks the feature gates of etcd's flag `--feature-gates=Name=true,…`.

use super::values::{clean, items, parse_bool};

/// The gate that lets a member choose the local address of its connections to other members.
const LOCAL_ADDRESS: &str = "SetMemberLocalAddr";

/// etcd's feature gates. For a gate that conclave does not support, the second string names the
/// missing feature. For all other gates, this string is empty.
const GATES: &[(&str, &str)] = &[
    ("AllAlpha", "some alpha features (AllAlpha)"),
    ("AllBeta", ""),
    ("CompactHashCheck", ""),
    ("FastLeaseKeepAlive", ""),
    ("InitialCorruptCheck", ""),
    ("LeaseCheckpoint", ""),
    ("LeaseCheckpointPersist", ""),
    ("PriorityRequest", "priorities of requests (PriorityRequest)"),
    (LOCAL_ADDRESS, ""),
    ("StopGRPCServiceOnDefrag", ""),
    ("TxnModeWriteWithSharedBuffer", ""),
];

/// Returns the first unsupported feature that the gates in `list` enable.
///
/// # Errors
/// If the list cannot be parsed, returns the reason.
pub(super) fn missing(list: &str) -> Result<Option<&'static str>, String> {
    let mut first = None;
    for item in items(list) {
        let (name, open) = read(item)?;
        let gate = GATES.iter().find(|(known, _)| *known == name);
        let (_, needs) = gate.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
        if open && !needs.is_empty() {
            first = first.or(Some(*needs));
        }
    }
    Ok(first)
}

/// Whether a list of gates enables [`LOCAL_ADDRESS`].
pub(super) fn enables_local_address(list: &str) -> bool {
    let gates = items(list).filter_map(|item| read(item).ok());
    gates.filter(|(name, _)| *name == LOCAL_ADDRESS).last().is_some_and(|(_, open)| open)
}

fn read(item: &str) -> Result<(&str, bool), String> {
    let (name, value) = item
        .split_once('=')
        .ok_or_else(|| format!("missing bool value for {item}: use true or false"))?;
    let (name, value) = (clean(name), clean(value));
    let open = parse_bool(value)
        .ok_or_else(|| format!("invalid value of {name}={value}: use true or false"))?;
    Ok((name, open))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gates_that_need_a_missing_feature_are_reported() {
        assert_eq!(missing(""), Ok(None));
        assert_eq!(missing("CompactHashCheck=false, PriorityRequest=false"), Ok(None));
        let found = missing("LeaseCheckpoint=true,PriorityRequest=true").unwrap().unwrap();
        assert!(found.contains("PriorityRequest"), "{found}");
        for bad in ["CompactHashCheck", "CompactHashCheck=yes", "AllAlpha=true,Nonsense=true"] {
            assert!(missing(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_last_setting_of_a_gate_is_used() {
        assert!(enables_local_address("AllBeta=true,SetMemberLocalAddr=true"));
        assert!(!enables_local_address("SetMemberLocalAddr=true,SetMemberLocalAddr=false"));
        assert!(!enables_local_address(""));
    }
}
