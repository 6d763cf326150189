//! Reads the configuration file. As in etcd, the file is YAML or JSON. The encoding of the file is
//! UTF-8 or UTF-16.
//!
//! The value of a text setting is used exactly as written: `name: 010` gives the member the name
//! `010`. Only numbers, durations and booleans are interpreted, and they mean the same as in etcd.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use conclave_platform::text::{self, Alphabet};
use saphyr::{Mapping, Scalar, ScalarStyle, ScanError, Yaml, YamlLoader};
use saphyr_parser::Parser;

use super::error::{ConfigError, Source};
use super::flags::{self, Flag, Kind};
use super::settings::Settings;
use super::unknown;
use super::values::{clean, yaml_bool, yaml_number};
use super::yaml::{FILE_BYTES_MAX, check_size};

/// Maps the keys in the sections of etcd's configuration file to their flags.
const SECTION_KEYS: &[(&str, &str)] = &[
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-cn", "client-cert-allowed-cn"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security.auto-tls", "peer-auto-tls"),
    ("peer-transport-security.allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security.allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security.skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
];

/// Reads a file into the settings.
///
/// # Errors
/// Fails if the file cannot be read, is malformed or has no settings, or if a setting is invalid.
pub(super) fn read(path: &Path, settings: &mut Settings) -> Result<(), ConfigError> {
    let malformed = |reason: String| ConfigError::FileForm { path: path.to_owned(), reason };
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|source| ConfigError::File { path: path.to_owned(), source })?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(malformed(format!("it has more than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let text =
        text::decode(&bytes, Alphabet::Unicode).map_err(|error| malformed(error.to_string()))?;
    let strict = load(&text, false).map(drop);
    let documents = match load(&text, true) {
        Ok(documents) => documents,
        Err(error) => return Err(malformed(format!("{error}{}", hint(&text)))),
    };
    if let Err(error) = strict {
        settings.notices.push(format!(
            "the configuration file {}: {error}; the last value is used",
            path.display()
        ));
    }
    // After a failed copy or template, the node would found a cluster of its own, without TLS.
    let Some(document) = documents.first().filter(|document| !is_empty(document)) else {
        return Err(ConfigError::EmptyFile(path.to_owned()));
    };
    if documents.len() > 1 {
        let path = path.display();
        settings.notices.push(format!(
            "the configuration file {path} contains several documents: only the first is used"
        ));
    }
    let mut reader = Reader { settings, malformed: &malformed };
    match document {
        Yaml::Mapping(entries) => reader.section("", entries),
        _ => Err(malformed(format!(
            "it must contain settings in the form 'name: value'{}",
            hint(&text)
        ))),
    }
}

fn is_empty(document: &Yaml<'_>) -> bool {
    match document {
        Yaml::Mapping(entries) => entries.is_empty(),
        Yaml::BadValue => true,
        _ => scalar(document).is_some_and(|scalar| scalar.is_null()),
    }
}

/// Returns a hint about the first line that contains a no-break space. This character looks like a
/// space, but YAML treats it as a letter. The resulting errors are hard to find.
fn hint(text: &str) -> String {
    let line = text.lines().position(|line| line.contains('\u{a0}'));
    line.map_or_else(String::new, |line| {
        format!("; line {} has a no-break space: use a normal one", line + 1)
    })
}

/// Parses the YAML documents of a text. Scalars keep their original notation.
fn load(text: &str, allow_duplicate_keys: bool) -> Result<Vec<Yaml<'_>>, ScanError> {
    check_size(text)?;
    let mut loader: YamlLoader<'_, Yaml<'_>> = YamlLoader::default();
    loader.early_parse(false);
    loader.allow_duplicate_keys(allow_duplicate_keys);
    Parser::new_from_str(text).load(&mut loader, true)?;
    match loader.error() {
        Some(error) => Err(error.clone()),
        None => Ok(loader.into_documents()),
    }
}

/// A YAML scalar (a single value, such as a number or a text) in its original notation.
struct OriginalScalar<'a> {
    text: &'a str,
    /// Whether the scalar is unquoted. Only an unquoted scalar can be a number, a boolean or null.
    plain: bool,
}

fn scalar<'a>(value: &'a Yaml<'_>) -> Option<OriginalScalar<'a>> {
    match value {
        Yaml::Representation(text, style, tag) => {
            let is_text =
                tag.as_ref().is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "str");
            Some(OriginalScalar { text, plain: *style == ScalarStyle::Plain && !is_text })
        }
        _ => None,
    }
}

/// Whether the key is YAML's merge key `<<`. The entry `<<: *anchor` copies the entries of another
/// mapping into the current one.
fn is_merge(key: &Yaml<'_>) -> bool {
    scalar(key).is_some_and(|key| key.plain && key.text == "<<")
}

impl OriginalScalar<'_> {
    fn is_null(&self) -> bool {
        self.plain && matches!(self.text, "" | "~" | "null" | "Null" | "NULL")
    }

    /// Converts the value to text that the command line accepts for a flag of this kind.
    fn notation(&self, kind: Kind) -> Cow<'_, str> {
        let value = match kind {
            _ if !self.plain => None,
            Kind::Text => None,
            Kind::Bool => yaml_bool(self.text).map(|value| value.to_string()),
            Kind::Number => yaml_number(self.text).map(|number| number.to_string()),
            // For a duration, Go reads a number without a unit as nanoseconds.
            Kind::Duration => yaml_number(self.text).map(|nanos| format!("{nanos}ns")),
        };
        value.map_or(Cow::Borrowed(self.text), Cow::Owned)
    }

    /// Returns the value that earlier releases derived from this scalar. For example, they read
    /// `010` as 10.
    fn former(&self) -> Cow<'_, str> {
        match Scalar::parse_from_cow(self.text.into()) {
            Scalar::Boolean(value) if self.plain => value.to_string().into(),
            Scalar::Integer(value) if self.plain => value.to_string().into(),
            Scalar::FloatingPoint(value) if self.plain => value.to_string().into(),
            _ => self.text.into(),
        }
    }
}

struct Reader<'a, M> {
    settings: &'a mut Settings,
    malformed: &'a M,
}

impl<M: Fn(String) -> ConfigError> Reader<'_, M> {
    /// Reads the entries of one section. `prefix` is the section's name and a dot, or empty for the
    /// top level.
    fn section(&mut self, prefix: &str, entries: &Mapping<'_>) -> Result<(), ConfigError> {
        // Apply the merged mappings first, so that the section's own entries override them.
        for (_, merged) in entries.iter().filter(|(key, _)| is_merge(key)) {
            let parts: &[Yaml<'_>] = match merged {
                Yaml::Sequence(parts) => parts,
                _ => std::slice::from_ref(merged),
            };
            for entries in parts.iter().rev().filter_map(|part| part.as_mapping()) {
                self.section(prefix, entries)?;
            }
        }
        for (key, value) in entries.iter().filter(|(key, _)| !is_merge(key)) {
            let key =
                scalar(key).ok_or_else(|| (self.malformed)("a key must be a text".to_owned()))?;
            let path = format!("{prefix}{}", key.text);
            // Ignore the case of keys, as Go's JSON parser does.
            let known = path.to_ascii_lowercase();
            let below = format!("{known}.");
            if SECTION_KEYS.iter().any(|(key, _)| key.starts_with(&below)) {
                match value {
                    Yaml::Mapping(entries) => self.section(&below, entries)?,
                    _ if scalar(value).is_some_and(|scalar| scalar.is_null()) => {}
                    _ => {
                        return Err((self.malformed)(format!(
                            "{path} must contain settings in the form 'name: value'"
                        )));
                    }
                }
                continue;
            }
            let flag = match prefix {
                "" => flags::find_any(&known),
                _ => SECTION_KEYS
                    .iter()
                    .find(|(key, _)| *key == known)
                    .and_then(|(_, name)| flags::find_any(name)),
            };
            match flag {
                Some((flag, name)) => {
                    if name != flag.name {
                        self.settings.warn_of_older_name(&Source::File(path.clone()), flag);
                    }
                    let outcome = self.set(flag, path, value);
                    self.settings.warn_if_removed(name, outcome)?;
                }
                None => self.unknown(prefix, key.text, value)?,
            }
        }
        Ok(())
    }

    /// Refuses an unknown key if it probably means a protection. Otherwise only warns, as in etcd.
    fn unknown(&mut self, prefix: &str, key: &str, value: &Yaml<'_>) -> Result<(), ConfigError> {
        let (setting, key) =
            (format!("configuration file key {prefix}{key}"), key.to_ascii_lowercase());
        let value = scalar(value);
        // Some versions of etcd's sample file have wrong keys that switch nothing on.
        let is_off = value.as_ref().is_some_and(|value| {
            value.is_null() || clean(value.text).is_empty() || yaml_bool(value.text) == Some(false)
        });
        let in_section = SECTION_KEYS.iter().find_map(|(known, flag)| {
            let next = known.strip_prefix(prefix)?.split('.').next()?;
            // In a section, a key often differs from the name of its flag.
            (*flag == key || unknown::is_near(&key, next))
                .then(|| &known[..prefix.len() + next.len()])
        });
        let meant = in_section
            .or_else(|| unknown::key_meant(&key, value.as_ref().map_or("", |value| value.text)));
        if meant.is_some() && !is_off {
            return Err(unknown::refusal(&setting, meant));
        }
        self.settings.notices.push(format!("unrecognized {setting}"));
        Ok(())
    }

    fn set(
        &mut self,
        flag: &'static Flag,
        key: String,
        value: &Yaml<'_>,
    ) -> Result<(), ConfigError> {
        if let Yaml::Sequence(values) = value {
            let items: Option<Vec<_>> = values.iter().map(scalar).collect();
            let items = items.ok_or_else(|| {
                (self.malformed)(format!("each item of {key} must be a single value"))
            })?;
            let items = items.iter().filter(|item| !item.is_null()).map(|item| item.text);
            return self.settings.set_list(flag, items, Source::File(key));
        }
        let written = scalar(value).ok_or_else(|| {
            (self.malformed)(format!("{key} must be a value or a list of values"))
        })?;
        let text = written.notation(flag.kind);
        // As in etcd, a key without a value selects the default.
        if written.is_null() || clean(&text).is_empty() {
            return Ok(());
        }
        self.settings.set(flag, &text, Source::File(key))?;
        self.settings.store_former_value(flag, &written.former());
        Ok(())
    }
}
