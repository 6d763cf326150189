//! Finds flags by name.
//!
//! The command line, the environment, the configuration file and `--help` all use the table
//! [`FLAGS`], so that they always agree. The table contains every flag of etcd 3.4 to 3.7. If a
//! flag needs a feature that conclave lacks, the node does not start, and its error message names
//! the feature. But the node accepts flags that simply have no effect in conclave.

pub(super) use super::flag::variable;
pub use super::flag::{Flag, Group, Kind, Served};
pub use super::table::FLAGS;
use super::table::RENAMED;
pub use super::values::yaml_bool;
pub use super::values::{clean, items};
pub use super::values::{parse_bool, parse_duration};

/// Finds a flag by its current or an older name. Also returns the name that matched.
pub(super) fn find_any(name: &str) -> Option<(&'static Flag, &'static str)> {
    let renamed = RENAMED.iter().find(|(older, _)| *older == name);
    match renamed {
        Some((older, newer)) => find(newer).map(|flag| (flag, *older)),
        None => find(name).map(|flag| (flag, flag.name)),
    }
}

/// Finds a flag by its current name.
#[must_use]
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// The known flag that the user probably meant. `None` if no flag has a similar name.
#[must_use]
pub(crate) fn nearest(name: &str) -> Option<&'static str> {
    nearest_of(name, FLAGS.iter().map(|flag| flag.name).chain(["help", "version"]))
}

/// The one of `names` that the user probably meant.
pub fn nearest_of<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let distance_max = |known: &str| 1 + known.len() / 5;
    names
        // Compare the lengths first, because that is much cheaper. The distance between two names
        // is at least the difference of their lengths.
        .filter(|known| name.len().abs_diff(known.len()) <= distance_max(known))
        .map(|known| (strsim::osa_distance(name, known), known))
        .filter(|&(distance, known)| distance <= distance_max(known))
        .min_by_key(|&(distance, _)| distance)
        .map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_consistent() {
        for (i, flag) in FLAGS.iter().enumerate() {
            assert!(flag.kind.accepts(flag.default), "{}: default {:?}", flag.name, flag.default);
            assert!(FLAGS[..i].iter().all(|other| other.name != flag.name), "{} twice", flag.name);
            assert!(flag.served != Served::Yes || !flag.help.is_empty(), "{}", flag.name);
            assert_eq!(flag.check(flag.default), Ok(()), "{}", flag.name);
        }
        for (older, newer) in RENAMED {
            assert!(find(older).is_none() && find(newer).is_some(), "{older}");
        }
    }

    #[test]
    fn an_unsupported_flag_is_refused_only_if_its_value_needs_the_feature() {
        let flag = find("enable-v2").unwrap();
        assert_eq!(flag.refuses("F"), None);
        assert_eq!(flag.refuses("true"), Some("the v2 API"));
        assert_eq!(find("discovery-token").unwrap().refuses(""), None);
    }

    #[test]
    fn a_misspelled_name_finds_the_nearest_flag() {
        assert_eq!(nearest("data-dri"), Some("data-dir"));
        assert_eq!(nearest("lisen-client-urls"), Some("listen-client-urls"));
        assert_eq!(nearest("zzzz"), None);
    }
}
