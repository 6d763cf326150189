//! Names each flag whose value differs between members. [`crate::setups::flags`] lists the flags.
//!
//! A difference is only a note. An operator changes a flag on one member after the other, and waits
//! for a healthy cluster before each restart.

use std::collections::BTreeMap;

use super::{Kind, NO_MEMBER, Reports, Verdict};

pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    if reports.is_restricted {
        return;
    }
    let mut flags = BTreeMap::<&str, BTreeMap<&str, Vec<u64>>>::new();
    for (member, report) in &reports.machines {
        for (flag, value) in &report.flags {
            flags.entry(flag).or_default().entry(value).or_default().push(*member);
        }
    }
    for (flag, values) in flags.into_iter().filter(|(_, values)| values.len() > 1) {
        let describe = |(value, members)| format!("{value} on {}", reports.names.of(members));
        let values = Vec::from_iter(values.into_iter().map(describe)).join("; ");
        let cause = format!("The members differ in --{flag}: {values}.");
        let remedy = "Give all members the same value. Until then, the value that applies depends \
                      on the member that leads a store, or that gets a request.";
        verdict.add(Kind::FlagsDiffer, NO_MEMBER, cause, remedy);
    }
}
