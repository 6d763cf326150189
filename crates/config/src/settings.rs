//! Stores the value of each flag that is set, the source of the value, and any warnings about it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::error::{ConfigError, Source};
use super::flags::{self, Flag, Kind};
use super::table::is_removed;
use super::values::{clean, items};
use super::{gates, home, secrets};

/// Unsupported flags that matter only at a member's first start. As in etcd, later starts ignore
/// these flags.
const FIRST_START_ONLY: &[&str] = &["discovery", "discovery-endpoints", "discovery-token"];

/// The values of the flags that are set, by flag name, and the messages to log about these values.
#[derive(Debug, Default)]
pub(super) struct Settings {
    values: BTreeMap<&'static str, (String, Source)>,
    /// The items of each value that is a YAML list. The items are not joined with commas, because
    /// an item can itself contain a comma.
    lists: BTreeMap<&'static str, Vec<String>>,
    /// The values of `name` and `data-dir` according to the parsing rules of earlier releases.
    former: BTreeMap<&'static str, String>,
    /// The variable `HOME`.
    pub(super) home: Option<String>,
    pub(super) notices: Vec<String>,
}

impl Settings {
    /// The value of a flag and its source.
    ///
    /// # Panics
    /// If the table has no flag with this name. Callers pass flag names as literals.
    pub(super) fn value(&self, name: &'static str) -> (&str, Source) {
        if let Some((value, source)) = self.values.get(name) {
            return (value, source.clone());
        }
        let flag = flags::find(name).expect("the flag is in the table");
        (flag.default, Source::Default(flag.name))
    }

    /// The items of a flag whose value is a list.
    pub(super) fn items(&self, name: &'static str) -> Vec<&str> {
        match self.lists.get(name) {
            Some(list) => list.iter().map(String::as_str).collect(),
            None => items(self.value(name).0).collect(),
        }
    }

    /// The data directory according to the settings.
    pub(super) fn data_dir(&self) -> PathBuf {
        match self.value("data-dir").0 {
            "" => default_data_dir(self.value("name").0),
            path => PathBuf::from(path),
        }
    }

    /// The data directory that an earlier release would have used with the same flags, environment
    /// and configuration file.
    pub(super) fn former_data_dir(&self) -> Option<PathBuf> {
        match (self.value("data-dir").0, self.former.get("data-dir"), self.former.get("name")) {
            (_, Some(path), _) => Some(PathBuf::from(path)),
            ("", None, Some(name)) => Some(default_data_dir(name)),
            _ => None,
        }
    }

    /// Refuses the unsupported flags in `FIRST_START_ONLY`.
    pub(super) fn check_first_start(&self) -> Result<(), ConfigError> {
        for name in FIRST_START_ONLY.iter().copied() {
            let (value, origin) = self.value(name);
            if let Some(needs) = flags::find(name).and_then(|flag| flag.refuses(value)) {
                return Err(ConfigError::NotServed { origin, needs });
            }
        }
        Ok(())
    }

    pub(super) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Whether somebody has configured this node. Otherwise it is the default one, without TLS.
    pub(super) fn describes_node(&self) -> bool {
        self.is_set("name") || self.is_set("listen-client-urls")
    }

    /// Cleans a value, and completes a path. Refuses a private key, which the log would quote.
    pub(super) fn read(
        &self,
        flag: &str,
        given: &str,
        source: &Source,
    ) -> Result<String, ConfigError> {
        let value = clean(given);
        let invalid = |expected: &str| ConfigError::InvalidValue {
            origin: source.clone(),
            value: secrets::hide(value),
            expected: expected.to_owned(),
        };
        let is_path = flag.ends_with("-dir") || flag.ends_with("-file");
        if (is_path || flag == "auth-token") && secrets::has_key(value) {
            return Err(invalid("expected the name of a file, and not its contents"));
        }
        let expand = |path| home::expand(path, self.home.as_deref()).map_err(invalid);
        if is_path {
            return expand(value);
        }
        if matches!(flag, "log-outputs" | "auth-token") {
            return value.split_inclusive([',', '=']).map(expand).collect();
        }
        Ok(value.to_owned())
    }

    /// Cleans, checks and stores a value. The command line, the environment and the configuration
    /// file all use this method, so the same rules apply to them.
    pub(super) fn set(
        &mut self,
        flag: &'static Flag,
        given: &str,
        source: Source,
    ) -> Result<(), ConfigError> {
        let value = in_form_of_etcd(flag, self.read(flag.name, given, &source)?);
        if let Err(expected) = flag.check(&value) {
            return Err(ConfigError::InvalidValue { origin: source, value, expected });
        }
        // Do not refuse the flags in `FIRST_START_ONLY` here: `Config::from_settings` checks them
        // later.
        if !FIRST_START_ONLY.contains(&flag.name)
            && let Some(needs) = flag.refuses(&value)
        {
            return Err(ConfigError::NotServed { origin: source, needs });
        }
        let is_off = flag.kind == Kind::Bool && flags::parse_bool(&value) == Some(false);
        if flag.served != flags::Served::Yes && !flag.help.is_empty() && !is_off {
            self.notices.push(format!("{source} has no effect: {}", flag.help));
        }
        if flag.name == "feature-gates"
            && let Ok(Some(feature)) = gates::missing(&value)
        {
            self.notices
                .push(format!("a gate in {source} has no effect: conclave lacks {feature}"));
        }
        self.store_former_value(flag, given);
        self.lists.remove(flag.name);
        // Users of age repeat the flag for each key. A dropped key would be noticed only at a
        // restore.
        let value = match self.values.get(flag.name) {
            Some((earlier, _)) if flag.name == "archive-recipient" && !earlier.is_empty() => {
                format!("{earlier}\n{value}")
            }
            _ => value,
        };
        self.values.insert(flag.name, (value, source));
        Ok(())
    }

    /// Turns an error in `outcome` into a warning if etcd 3.7 ignores the setting. In all other
    /// cases, returns `outcome` unchanged. `name` is the setting as written in the environment or
    /// the configuration file.
    pub(super) fn warn_if_removed(
        &mut self,
        name: &str,
        outcome: Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        match outcome {
            Err(error) if is_removed(name) => {
                self.notices.push(format!("ignored: {error}"));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Stores a list whose items can contain commas.
    pub(super) fn set_list<'a>(
        &mut self,
        flag: &'static Flag,
        items: impl Iterator<Item = &'a str>,
        source: Source,
    ) -> Result<(), ConfigError> {
        let items: Vec<_> =
            items.map(|item| clean(item).to_owned()).filter(|item| !item.is_empty()).collect();
        if items.is_empty() {
            return Ok(());
        }
        self.set(flag, &items.join(","), source)?;
        self.lists.insert(flag.name, items);
        Ok(())
    }

    /// Stores the value that `name` or `data-dir` would have in earlier releases. With this value,
    /// the node finds a directory that an earlier release created.
    pub(super) fn store_former_value(&mut self, flag: &'static Flag, text: &str) {
        if matches!(flag.name, "name" | "data-dir") {
            self.former.insert(flag.name, text.to_owned());
        }
    }

    pub(super) fn warn_of_older_name(&mut self, source: &Source, flag: &'static Flag) {
        self.notices.push(format!("{source} is deprecated: its new name is {}", flag.name));
    }
}

fn default_data_dir(name: &str) -> PathBuf {
    PathBuf::from(format!("{name}.conclave"))
}

/// Translates `no` and `2GiB`, which the settings of a store accept too.
fn in_form_of_etcd(flag: &Flag, value: String) -> String {
    let translated = if flag.check(&value).is_ok() {
        None
    } else if flag.kind == Kind::Bool {
        flags::yaml_bool(&value).map(|is_on| is_on.to_string())
    } else if flag.name.ends_with("-bytes") && value.ends_with(char::is_alphabetic) {
        crate::sizes::parse_size(&value).map(|bytes| bytes.to_string())
    } else {
        None
    };
    translated.unwrap_or(value)
}
