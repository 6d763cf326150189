//! Gives a command the flags and operands that `clap` has parsed.
//!
//! Flags that several commands share can also be set by environment variables, such as
//! `ETCDCTL_ENDPOINTS`. The command line overrides the variables. `clap` never sees the variables,
//! and its messages are not shown, because both can contain a password.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::str::FromStr;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches};
use conclave_config::flags::{clean, items, nearest_of, parse_bool};
use conclave_config::home;
use thiserror::Error;

use crate::Command;
use crate::command::bare;
use crate::output::Format;

pub struct Flag {
    /// The name of the flag, without dashes.
    pub name: &'static str,
    /// A word that stands for the value in the help text. Empty if the flag is a switch.
    pub value: &'static str,
    /// The description for the help text.
    pub help: &'static str,
}

/// The one-letter name and the full name of each flag that has both.
const SHORT: &[(char, &str)] = &[('f', "file"), ('w', "write-out")];

/// The flags whose repetitions add up, as for the program `age`, and the text between two values.
/// A recipient can end with a comment.
const ADDING: [(&str, &str); 2] = [("identity", ","), ("archive-recipient", "\n")];

/// The words that stand for a path in the help text. The URL of an archive can be a path too.
pub const PATHS: [&str; 6] = ["FILE", "DIR", "DIRECTORY", "DATA-DIR", "DATA_DIR", "URL"];

impl Flag {
    /// A flag with a value. `value` is the word that the help text shows for the value, such as
    /// `FILE`.
    pub const fn new(name: &'static str, value: &'static str, help: &'static str) -> Self {
        Self { name, value, help }
    }

    /// A flag without a value.
    pub const fn switch(name: &'static str, help: &'static str) -> Self {
        Self { name, value: "", help }
    }

    /// The flag as the help and the completion show it.
    pub fn definition(&self) -> Arg {
        let short = SHORT.iter().find(|(_, name)| *name == self.name).map(|(short, _)| *short);
        let flag = Arg::new(self.name).long(self.name).short(short).help(self.help);
        if self.value.is_empty() {
            return flag.action(ArgAction::SetTrue);
        }
        let action = if self.separator().is_some() { ArgAction::Append } else { ArgAction::Set };
        flag.value_name(self.value).allow_hyphen_values(true).action(action)
    }

    /// Whether `word` is the long or the short name of this flag, with its dashes.
    fn is_named(&self, word: &str) -> bool {
        let is_short =
            |(short, name): &(char, &str)| *name == self.name && word == format!("-{short}");
        word.strip_prefix("--") == Some(self.name) || SHORT.iter().any(is_short)
    }

    fn separator(&self) -> Option<&'static str> {
        ADDING.iter().find(|(name, _)| *name == self.name).map(|(_, between)| *between)
    }

    fn has_password(&self) -> bool {
        self.value.contains("PASSWORD")
    }

    /// Trims invisible characters around a value, with two exceptions:
    ///
    /// - A key prefix stays unchanged, because keys can contain any characters.
    /// - A password can begin or end with spaces, so only the line break at its end is removed.
    fn clean<'a>(&self, value: &'a str) -> &'a str {
        match self.value {
            "PREFIX" => value,
            _ if self.has_password() => value.trim_end_matches(['\r', '\n']),
            _ => clean(value),
        }
    }

    /// The environment variable that sets the flag, as in `etcdctl`.
    fn variable(&self) -> String {
        format!("ETCDCTL_{}", self.name.replace('-', "_").to_ascii_uppercase())
    }
}

/// A mistake on the command line.
#[derive(Debug, Error)]
pub enum UsageError {
    /// The command has two words, but the second word is missing or wrong.
    #[error("use one of: conclave {}", .0.join(", conclave "))]
    Incomplete(Vec<&'static str>),
    #[error("unknown command {0:?} (did you mean conclave {1}?); see conclave help")]
    MistypedCommand(String, &'static str),
    /// The text lacks the word, because it can be a password.
    #[error("unknown command; see conclave help")]
    UnknownCommand,
    #[error("unknown flag {flag}{}; see conclave {command} --help", suggest(*.meant))]
    UnknownFlag { flag: String, command: &'static str, meant: Option<&'static str> },
    #[error("--{0} is given twice: give it once")]
    Repeated(&'static str),
    #[error("invalid operand {0:?}: {1}")]
    InvalidOperand(String, &'static str),
    #[error("flag needs an argument: --{0}")]
    MissingValue(&'static str),
    /// The text lacks the other flag, because it can be a password, or have one.
    #[error(
        "flag needs an argument: --{0} is followed by another flag; give its value, and write \
         --{0}=VALUE if the value looks like a flag"
    )]
    FlagAsValue(&'static str),
    #[error("invalid value {value:?} for --{flag}: {expected}")]
    InvalidValue { flag: &'static str, value: String, expected: String },
    #[error("expected: conclave {0} [flags]")]
    Operands(String),
    #[error("{operand} must be a number from 1 to {max}")]
    NotInRange { operand: &'static str, max: u32 },
    /// The text has only the position, because the argument can be a password.
    #[error("argument {0} of the command is not valid UTF-8")]
    NotUnicode(usize),
    /// Two settings contradict each other, or a setting requires another setting that is missing.
    #[error("{0}")]
    Contradiction(&'static str),
    /// A certificate is given without its private key, or a private key without its certificate.
    /// The string is the prefix of both flag names: `from-` for the source of an import, and the
    /// empty string for all other connections.
    #[error("--{0}cert and --{0}key need each other")]
    Unpaired(&'static str),
    /// A user name is given without a password. The string is the prefix of the flag names, as in
    /// [`Unpaired`](Self::Unpaired).
    #[error(
        "--{0}user needs a password: set --{0}password or the variable ETCDCTL_{variable}PASSWORD",
        variable = .0.replace('-', "_").to_ascii_uppercase()
    )]
    NoPassword(&'static str),
}

fn suggest(meant: Option<&str>) -> String {
    meant.map_or(String::new(), |meant| format!(" (did you mean --{meant}?)"))
}

impl UsageError {
    /// Puts an error of `clap` into one line that quotes no value.
    fn of(error: &clap::Error, command: &Command) -> Self {
        let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        let argument = argument.unwrap_or_default();
        // The single word `--user root:secret` has a password.
        let typed = argument.split(['=', ':', ' ', '[']).next().unwrap_or_default();
        let name = typed.trim_start_matches('-');
        let names = || command.all_flags().map(|flag| flag.name);
        match (error.kind(), names().find(|known| *known == name)) {
            (ErrorKind::ArgumentConflict, Some(flag)) => Self::Repeated(flag),
            (ErrorKind::InvalidValue, Some(flag)) => Self::MissingValue(flag),
            (ErrorKind::UnknownArgument, None) if typed.starts_with('-') && typed != "-" => {
                let meant = nearest_of(name, names().chain(["help"]));
                Self::UnknownFlag { flag: typed.to_owned(), command: command.name, meant }
            }
            _ => Self::Operands(command.usage()),
        }
    }
}

/// The flags and operands of a command.
#[derive(Debug, Default)]
pub struct Arguments {
    values: BTreeMap<&'static str, String>,
    /// The flags that the command line sets. The other values come from variables.
    typed: Vec<&'static str>,
    operands: Vec<String>,
    /// The words that stand for the operands in the help text.
    operand_words: &'static [&'static str],
    /// Whether `--store` is a flag of the command itself, and so does not affect the connection.
    has_own_store: bool,
}

impl Arguments {
    /// Parses the arguments after the command's name. Returns `None` if the arguments ask for the
    /// help text.
    pub fn parse(
        command: &Command,
        arguments: &[OsString],
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Option<Self>, UsageError> {
        Self::parse_among(&[], command, arguments, environment)
    }

    /// Like [`parse`](Self::parse), but no flag of the `others` can be a separate value either. A
    /// user can expect `--dry-run` of a command that lacks it.
    pub fn parse_among(
        others: &[Command],
        command: &Command,
        arguments: &[OsString],
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Option<Self>, UsageError> {
        if let Some(index) = arguments.iter().position(|argument| argument.to_str().is_none()) {
            return Err(UsageError::NotUnicode(index + 1));
        }
        check_values(others, command, arguments)?;
        // As in etcdctl, a switch can have a value, but only after an equals sign.
        let with_value = |argument: Arg| {
            if !matches!(argument.get_action(), ArgAction::SetTrue) {
                return argument;
            }
            let switch = argument.action(ArgAction::Set).num_args(0..=1);
            switch.require_equals(true).default_missing_value("true")
        };
        let parser = command.definition().no_binary_name(true).mut_args(with_value);
        let matches = match parser.try_get_matches_from(arguments) {
            Ok(matches) => matches,
            Err(error) if error.kind() == ErrorKind::DisplayHelp => return Ok(None),
            Err(error) => return Err(UsageError::of(&error, command)),
        };
        let has_own_store = command.flags.iter().any(|flag| flag.name == "store");
        let mut parsed = Self { has_own_store, operand_words: command.operands, ..Self::default() };
        let environment = BTreeMap::from_iter(environment);
        parsed.read_environment(command, &environment);
        parsed.read_flags(command, &matches)?;
        // Keys and values can begin and end with any character.
        let is_data = command.operands.first() == Some(&"KEY");
        let operands = command.operands.iter().flat_map(|word| given(&matches, bare(word)));
        parsed.operands =
            operands.map(|text| if is_data { text } else { clean(text) }.to_owned()).collect();
        let home = environment.get(&OsString::from("HOME")).and_then(|path| path.to_str());
        parsed.expand_paths(command, home)?;
        Ok(Some(parsed))
    }

    /// Picks the valid flags of `command` from a line that is wrong or unfinished. The command must
    /// have no operands.
    pub fn salvage(
        command: &Command,
        line: &[OsString],
        environment: &[(OsString, OsString)],
    ) -> Self {
        let parse = |part| Self::parse(command, part, environment.iter().cloned()).ok().flatten();
        let mut all = parse(&[]).unwrap_or_default();
        let flags = line.split(|word| word == "--").next().unwrap_or_default();
        for mut part in flags.windows(1).chain(flags.windows(2)).filter_map(parse) {
            all.values.extend(part.typed.iter().filter_map(|name| part.values.remove_entry(name)));
        }
        all
    }

    fn read_flags(&mut self, command: &Command, matches: &ArgMatches) -> Result<(), UsageError> {
        for flag in command.all_flags().filter(|flag| matches.contains_id(flag.name)) {
            let values = Vec::from_iter(given(matches, flag.name).map(|text| flag.clean(text)));
            let value = values.join(flag.separator().unwrap_or_default());
            if flag.value.is_empty() && parse_bool(&value).is_none() {
                return Err(invalid(flag.name, &value, "expected true or false"));
            }
            self.values.insert(flag.name, value);
            self.typed.push(flag.name);
        }
        Ok(())
    }

    fn expand_paths(&mut self, command: &Command, home: Option<&str>) -> Result<(), UsageError> {
        for flag in command.all_flags() {
            let Some(value) = self.values.get_mut(flag.name) else { continue };
            let expand =
                |path| home::expand(path, home).map_err(|why| invalid(flag.name, path, why));
            if PATHS.contains(&flag.value) {
                *value = expand(value)?;
            } else if flag.value == "FILE,..." {
                *value = items(value).map(expand).collect::<Result<Vec<_>, _>>()?.join(",");
            }
        }
        for (word, operand) in command.operands.iter().zip(&mut self.operands) {
            if PATHS.contains(word) {
                *operand = home::expand(operand, home)
                    .map_err(|why| UsageError::InvalidOperand(operand.clone(), why))?;
            }
        }
        Ok(())
    }

    /// Reads the environment variables for the flags that several commands share.
    fn read_environment(&mut self, command: &Command, environment: &BTreeMap<OsString, OsString>) {
        for flag in command.common_flags().iter().flat_map(|(_, flags)| *flags) {
            let value = environment.get(&OsString::from(flag.variable()));
            let text = value.and_then(|value| value.to_str()).map(|text| flag.clean(text));
            let text = text.filter(|text| !text.is_empty());
            if let Some(text) = text {
                self.values.insert(flag.name, text.to_owned());
            }
        }
    }

    /// The operands. The parser has checked that the number of operands is correct.
    pub fn operands(&self) -> &[String] {
        &self.operands
    }

    /// The operand that the help text calls `word`, if the command has one.
    pub(crate) fn operand(&self, word: &str) -> Option<&str> {
        let position = self.operand_words.iter().position(|known| *known == word)?;
        self.operands.get(position).map(String::as_str)
    }

    /// The value of a flag, if it is given.
    pub fn text(&self, flag: &str) -> Option<&str> {
        self.values.get(flag).map(String::as_str)
    }

    /// The value of a flag, if the command line sets it.
    pub fn typed(&self, flag: &str) -> Option<&str> {
        self.text(flag).filter(|_| self.typed.contains(&flag))
    }

    /// The value of a flag for the connection, if it is given.
    pub(crate) fn of_connection(&self, flag: &str) -> Option<&str> {
        self.text(flag).filter(|_| flag != "store" || !self.has_own_store)
    }

    /// The value of `--store`, unless it is `default`.
    pub fn named_store(&self) -> Option<&str> {
        self.of_connection("store").filter(|store| *store != conclave_catalog::DEFAULT_NAME)
    }

    /// Whether a switch is on.
    pub fn is_on(&self, flag: &str) -> bool {
        self.text(flag).and_then(parse_bool).unwrap_or(false)
    }

    /// Parses the value of a flag as a number or another type. Returns `None` if the flag is not
    /// given.
    ///
    /// # Errors
    /// Fails if the text is not a valid value of this type.
    pub fn value<T: FromStr<Err: ToString>>(
        &self,
        flag: &'static str,
    ) -> Result<Option<T>, UsageError> {
        let parse = |text: &str| text.parse().map_err(|error: T::Err| invalid(flag, text, error));
        self.text(flag).map(parse).transpose()
    }
}

/// Refuses a flag in the place of a value. Otherwise `--password $EMPTY --dry-run` would be a real
/// run, and the error after `--cacert $EMPTY --password=secret` would quote the password.
fn check_values(
    others: &[Command],
    command: &Command,
    arguments: &[OsString],
) -> Result<(), UsageError> {
    let is_flag = |word: &str| {
        let name = word.split(['=', ' ']).next().unwrap_or_default();
        let mut known = others.iter().chain([command]).flat_map(Command::all_flags);
        matches!(name, "--help" | "-h")
            || word == "--"
            || word.strip_prefix("-w").is_some_and(|format| format.parse::<Format>().is_ok())
            // People know `-uroot:secret` from curl.
            || word.starts_with("-u") && word.contains(':')
            || name.starts_with('-') && known.any(|flag| flag.is_named(name))
    };
    let mut words = arguments.iter().filter_map(|word| word.to_str());
    while let Some(word) = words.next().filter(|word| *word != "--") {
        if let Some(flag) = command.all_flags().find(|flag| flag.is_named(word))
            && !flag.value.is_empty()
            && words.next().map(clean).is_some_and(is_flag)
        {
            return Err(UsageError::FlagAsValue(flag.name));
        }
    }
    Ok(())
}

/// The values that the command line has for a flag or an operand.
fn given<'a>(matches: &'a ArgMatches, id: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    matches.get_many::<String>(id).into_iter().flatten().map(String::as_str)
}

fn invalid(flag: &'static str, value: &str, expected: impl ToString) -> UsageError {
    UsageError::InvalidValue { flag, value: value.to_owned(), expected: expected.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::STATUS;

    fn parse(line: &str, environment: &[(&str, &str)]) -> Result<Option<Arguments>, UsageError> {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let variables = environment.iter().map(|(name, value)| (name.into(), value.into()));
        let status = &STATUS;
        Arguments::parse(status, &words, variables)
    }

    #[test]
    fn flags_have_the_notations_of_etcdctl_and_override_variables() {
        let variables =
            [("ETCDCTL_ENDPOINTS", "a:1"), ("ETCDCTL_USER", "ann"), ("ETCDCTL_API", "3")];
        let line = "--endpoints b:2 --cacert=ca.pem -w json --insecure-skip-tls-verify";
        let parsed = parse(line, &variables).unwrap().unwrap();
        assert_eq!(parsed.text("endpoints"), Some("b:2"));
        assert_eq!(parsed.text("cacert"), Some("ca.pem"));
        assert_eq!(parsed.text("write-out"), Some("json"));
        assert_eq!(parsed.text("user"), Some("ann"));
        assert!(parsed.is_on("insecure-skip-tls-verify") && !parsed.is_on("json"));
        assert!(parse("--json=false --help", &[]).unwrap().is_none());
    }

    #[test]
    fn space_around_values_is_removed_but_belongs_to_passwords_and_keys() {
        const FLAGS: &[Flag] = &[Flag::new("prefix", "PREFIX", ""), Flag::switch("overwrite", "")];
        let import = &Command { name: "import", flags: FLAGS, ..STATUS };
        let words =
            ["--from= a:1\r", "--prefix= k ", "--overwrite=true\r", "--from-password= p \r\n"];
        let variables = [("ETCDCTL_CERT", "\r"), ("ETCDCTL_USER", "ann: p \r")];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let parsed = Arguments::parse(import, &words.map(OsString::from), variables);
        let parsed = parsed.unwrap().unwrap();
        let values = ["from", "prefix", "overwrite", "from-password", "cert", "user"];
        assert_eq!(
            values.map(|flag| parsed.text(flag)),
            [Some("a:1"), Some(" k "), Some("true"), Some(" p "), None, Some("ann: p ")]
        );
        let save = &Command { name: "snapshot save", operands: &["FILE"], ..STATUS };
        let parsed = Arguments::parse(save, &["/a b.db\r".into()], []).unwrap().unwrap();
        assert_eq!(parsed.operands(), ["/a b.db"]);
    }

    #[test]
    fn values_can_begin_with_a_dash_and_two_flags_add_up() {
        const FLAGS: &[Flag] = &[crate::identities::IDENTITY, crate::store::settings::RECIPIENT];
        let put = &Command { name: "put", operands: &["KEY", "[VALUE]"], flags: FLAGS, ..STATUS };
        let line = "--password -p --user --ann --identity=~/a --identity b --archive-recipient=c \
                    --archive-recipient=d --json=false --cert= - -- --help";
        let words = Vec::from_iter(line.split(' ').map(OsString::from));
        let variables = [("HOME", "/h"), ("ETCDCTL_JSON", "true"), ("ETCDCTL_KEY", "")];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let parsed = Arguments::parse(put, &words, variables).unwrap().unwrap();
        let flags = ["password", "user", "identity", "archive-recipient", "cert"];
        let values = flags.map(|flag| parsed.text(flag).unwrap());
        assert_eq!(values, ["-p", "--ann", "/h/a,b", "c\nd", ""]);
        assert!(!parsed.is_on("json") && parsed.text("key").is_none());
        assert_eq!(parsed.operands(), ["-", "--help"]);
    }

    #[test]
    fn mistakes_are_named() {
        for (line, hint) in [
            (
                "--endpoint=a:1",
                "--endpoint (did you mean --endpoints?); see conclave status --help",
            ),
            ("-x", "unknown flag -x"),
            ("--endpoints", "flag needs an argument: --endpoints"),
            ("--json=perhaps", "invalid value \"perhaps\" for --json"),
            ("--user=a --user=b", "--user is given twice"),
            ("--json --json=false", "--json is given twice"),
            ("-w json --write-out=json", "--write-out is given twice"),
            ("--cacert --password=secret", "flag needs an argument: --cacert"),
            ("--json false", "expected: conclave status [flags]"),
            ("now", "expected: conclave status [flags]"),
        ] {
            let error = parse(line, &[]).unwrap_err().to_string();
            assert!(error.contains(hint), "{line}: {error}");
        }
        let parsed = parse("-w yaml", &[]).unwrap().unwrap();
        let error = parsed.value::<Format>("write-out").unwrap_err();
        assert!(error.to_string().contains("expected table or json"), "{error}");
    }
}
