//! Collects the settings from the command line, the environment and the configuration file.
//!
//! The order of precedence, from highest to lowest, is: a flag, a `CONCLAVE_…` variable, an
//! `ETCD_…` variable, the default. As in etcd, a configuration file replaces all other sources. In
//! that case, the node logs that it ignores flags and variables.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use super::error::{ConfigError, Source};
use super::file;
use super::flags::{self, Flag, Kind};
use super::settings::Settings;
use super::table::{IGNORED, RENAMED};
use super::unknown::{check_variable, is_of_copies};
use super::values::clean;

/// The action that the command line requests.
#[derive(Debug)]
pub(super) enum Line {
    /// Run a node.
    Serve,
    /// Print the help text.
    Help,
    /// Print the version.
    Version,
}

/// A flag from the command line, its value and its source.
type Argument = (&'static Flag, String, Source);

/// Reads the command line (without the program's name), the environment and, if one is given, the
/// configuration file.
pub(super) fn collect(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    settings: &mut Settings,
) -> Result<Line, ConfigError> {
    let mut given = Vec::new();
    if let Some(line) = read_arguments(arguments, &mut given, settings)? {
        return Ok(line);
    }
    let environment = Vec::from_iter(environment);
    for (name, value) in &environment {
        check_variable(&name.to_string_lossy(), &value.to_string_lossy())?;
    }
    let home = environment.iter().find(|(name, _)| name == "HOME");
    settings.home = home.and_then(|(_, path)| path.to_str()).map(str::to_owned);
    let variables = variables(environment);
    if let Some(file) = config_file(&given, &variables, settings)? {
        // Do not check the values of the flags and the variables, because the configuration file
        // replaces all of them.
        let home = settings.home.take();
        *settings = Settings::default();
        settings.home = home;
        file::read(&file, settings)?;
        check_ignored(&given, &variables, settings)?;
        settings.notices.insert(0, format!(
            "loaded the configuration file {}; other flags and environment variables are ignored",
            file.display()
        ));
        return Ok(Line::Serve);
    }
    let has_empty_path = given.iter().any(|(flag, ..)| flag.name == "config-file");
    for (flag, value, source) in given {
        settings.set(flag, &value, source)?;
    }
    read_environment(variables, settings)?;
    // As in etcd, an empty path means no file. But `--config-file=$UNSET` alone is a mistake.
    if has_empty_path {
        if !settings.describes_node() {
            return Err(ConfigError::EmptyPath);
        }
        settings.notices.push("--config-file is empty, so the node reads no file".to_owned());
    }
    Ok(Line::Serve)
}

/// Refuses a setting of the archive or the back-ups that the configuration file would cancel.
fn check_ignored(
    given: &[Argument],
    variables: &BTreeMap<String, OsString>,
    of_file: &Settings,
) -> Result<(), ConfigError> {
    let names = flags::FLAGS.iter().map(|flag| flag.name);
    for name in names.filter(|name| is_of_copies(name) && !of_file.is_set(name)) {
        let has_variable = |prefix: &&str| variables.contains_key(&flags::variable(name, prefix));
        if PREFIXES.iter().any(has_variable) || given.iter().any(|(flag, ..)| flag.name == name) {
            return Err(ConfigError::CancelledByFile(name));
        }
    }
    Ok(())
}

fn config_file(
    given: &[Argument],
    variables: &BTreeMap<String, OsString>,
    settings: &Settings,
) -> Result<Option<PathBuf>, ConfigError> {
    let flag = "config-file";
    if let Some((_, path, source)) = given.iter().rfind(|(known, ..)| known.name == flag)
        && !clean(path).is_empty()
    {
        return Ok(Some(settings.read(flag, path, source)?.into()));
    }
    for prefix in PREFIXES {
        let name = flags::variable(flag, prefix);
        if let Some(path) = variables.get(&name) {
            let path = text_of(&name, path)?;
            return Ok(Some(settings.read(flag, path, &Source::Variable(name))?.into()));
        }
    }
    Ok(None)
}

fn read_arguments(
    arguments: impl IntoIterator<Item = OsString>,
    given: &mut Vec<Argument>,
    settings: &mut Settings,
) -> Result<Option<Line>, ConfigError> {
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let argument = unicode(argument)?;
        let Some(body) =
            argument.strip_prefix('-').map(|rest| rest.strip_prefix('-').unwrap_or(rest))
        else {
            return Err(match argument.as_str() {
                "gateway" | "grpc-proxy" => ConfigError::Command(argument),
                _ => ConfigError::NotAFlag(argument),
            });
        };
        if body.is_empty() || body.starts_with(['-', '=']) {
            return Err(ConfigError::NotAFlag(argument));
        }
        let (name, inline) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        match name {
            "help" | "h" => return Ok(Some(Line::Help)),
            "version" => return Ok(Some(Line::Version)),
            _ => {}
        }
        if IGNORED.contains(&name) {
            let hint =
                if name == "config" { ": use --config-file for a configuration file" } else { "" };
            settings.notices.push(format!("flag --{name} is ignored, as in etcd{hint}"));
            continue;
        }
        let (flag, name) = flags::find_any(name).ok_or_else(|| ConfigError::UnknownFlag {
            name: name.to_owned(),
            nearest: flags::nearest(name),
        })?;
        let value = match (inline, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true".to_owned(),
            (None, _) => {
                let next = unicode(arguments.next().ok_or(ConfigError::MissingValue(name))?)?;
                // `--name $EMPTY --client-cert-auth` would start a node that checks no client.
                if is_flag(&next) {
                    return Err(ConfigError::FlagAsValue(name));
                }
                next
            }
        };
        let source = Source::Flag(name);
        if name != flag.name {
            settings.warn_of_older_name(&source, flag);
        }
        given.push((flag, value, source));
    }
    Ok(None)
}

/// Whether an argument is a known flag, with or without a value.
fn is_flag(argument: &str) -> bool {
    let Some(body) = clean(argument).strip_prefix('-') else { return false };
    let body = body.strip_prefix('-').unwrap_or(body);
    let name = body.split(['=', ' ']).next().unwrap_or_default();
    matches!(name, "help" | "h" | "version")
        || IGNORED.contains(&name)
        || flags::find_any(name).is_some()
}

/// Converts an argument to text. An argument that is not valid Unicode is an error. Replacing the
/// invalid characters is not safe, because a path would then name a different file.
fn unicode(argument: OsString) -> Result<String, ConfigError> {
    argument
        .into_string()
        .map_err(|argument| ConfigError::NotUnicode(format!("the argument {}", argument.display())))
}

/// Prefixes of variables, in order of precedence.
const PREFIXES: [&str; 2] = ["CONCLAVE_", "ETCD_"];

/// The environment variables with a known prefix. As in etcd, an empty variable counts as unset.
fn variables(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> BTreeMap<String, OsString> {
    environment
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .filter(|(name, _)| PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        .filter(|(_, value)| !value.to_str().is_some_and(|text| clean(text).is_empty()))
        .collect()
}

fn text_of<'a>(name: &str, value: &'a OsStr) -> Result<&'a str, ConfigError> {
    value.to_str().ok_or_else(|| ConfigError::NotUnicode(name.to_owned()))
}

fn read_environment(
    mut variables: BTreeMap<String, OsString>,
    settings: &mut Settings,
) -> Result<(), ConfigError> {
    let names =
        flags::FLAGS.iter().map(|flag| flag.name).chain(RENAMED.iter().map(|(older, _)| *older));
    for (flag, given_name) in names.filter_map(flags::find_any) {
        let [own, etcd] = PREFIXES.map(|prefix| flags::variable(given_name, prefix));
        let (name, value) = match (variables.remove(&own), variables.remove(&etcd)) {
            (Some(value), other) => {
                if other.is_some() {
                    settings
                        .notices
                        .push(format!("both {own} and {etcd} are set: the node uses {own}"));
                }
                (own, value)
            }
            (None, Some(value)) => (etcd, value),
            (None, None) => continue,
        };
        if settings.is_set(flag.name) {
            let (_, winner) = settings.value(flag.name);
            settings.notices.push(format!("{name} is ignored: the {winner} overrides it"));
            continue;
        }
        let value = text_of(&name, &value)?;
        let source = Source::Variable(name.clone());
        if given_name != flag.name {
            settings.warn_of_older_name(&source, flag);
        }
        let outcome = settings.set(flag, value, source);
        settings.warn_if_removed(given_name, outcome)?;
    }
    for name in variables.into_keys() {
        settings.notices.push(format!("unrecognized environment variable {name}"));
    }
    Ok(())
}
