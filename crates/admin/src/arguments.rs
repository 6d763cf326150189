//! Parses the flags and operands of a command.
//!
//! Flags have the same notations as in `etcdctl`: `--flag=value`, `--flag value`, and `--switch`.
//! Flags that several commands share can also be set by environment variables, such as
//! `ETCDCTL_ENDPOINTS`. The command line overrides the variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::str::FromStr;

use conclave_config::flags::{clean, items, nearest_of, parse_bool};
use conclave_config::home;
use thiserror::Error;

use crate::Command;

pub struct Flag {
    /// The name of the flag, without dashes.
    pub name: &'static str,
    /// A word that stands for the value in the help text. Empty if the flag is a switch.
    pub value: &'static str,
    /// The description for the help text.
    pub help: &'static str,
}

/// The one-letter name and the full name of each flag that has both.
const SHORT: &[(&str, &str)] = &[("f", "file"), ("h", "help"), ("w", "write-out")];

/// The words that stand for a path in the help text. The URL of an archive can be a path too.
const PATHS: [&str; 5] = ["FILE", "DIR", "DIRECTORY", "DATA-DIR", "URL"];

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

    pub fn short(&self) -> Option<char> {
        SHORT.iter().find(|(_, name)| *name == self.name)?.0.chars().next()
    }

    pub(crate) fn usage(&self) -> String {
        let short = self.short().map_or(String::new(), |short| format!("-{short}, "));
        let value = if self.value.is_empty() { "" } else { " " };
        format!("{short}--{}{value}{}", self.name, self.value)
    }

    /// Trims invisible characters around a value, with two exceptions:
    ///
    /// - A key prefix stays unchanged, because keys can contain any characters.
    /// - A password can begin or end with spaces, so only the line break at its end is removed.
    fn clean<'a>(&self, value: &'a str) -> &'a str {
        match self.value {
            "PREFIX" => value,
            word if word.contains("PASSWORD") => value.trim_end_matches(['\r', '\n']),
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
    #[error("unknown command {0:?}{hint}; see conclave help", hint = suggest("conclave ", *.1))]
    UnknownCommand(String, Option<&'static str>),
    #[error("unknown flag {flag}{}; see conclave {command} --help", suggest("--", *.meant))]
    UnknownFlag { flag: String, command: &'static str, meant: Option<&'static str> },
    #[error("invalid operand {0:?}: {1}")]
    InvalidOperand(String, &'static str),
    #[error("flag needs an argument: --{0}")]
    MissingValue(&'static str),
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

fn suggest(prefix: &str, meant: Option<&str>) -> String {
    meant.map_or(String::new(), |meant| format!(" (did you mean {prefix}{meant}?)"))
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
        let find = |name: &str| command.all_flags().find(|flag| flag.name == name);
        let has_own_store = command.flags.iter().any(|flag| flag.name == "store");
        let mut parsed = Self { has_own_store, operand_words: command.operands, ..Self::default() };
        let environment = BTreeMap::from_iter(environment);
        parsed.read_environment(command, &environment);
        // Keys and values can begin and end with any character.
        let is_data = command.operands.first() == Some(&"KEY");
        let operand_of = |text: &str| if is_data { text } else { clean(text) }.to_owned();
        let mut arguments = arguments
            .iter()
            .zip(1..)
            .map(|(argument, position)| argument.to_str().ok_or(UsageError::NotUnicode(position)));
        while let Some(argument) = arguments.next().transpose()? {
            if argument == "--" {
                for operand in arguments.by_ref() {
                    parsed.operands.push(operand_of(operand?));
                }
                break;
            }
            // A single dash is an operand, and stands for standard input or output.
            let Some(body) = argument.strip_prefix('-').filter(|body| !body.is_empty()) else {
                parsed.operands.push(operand_of(argument));
                continue;
            };
            let (name, inline) = match body.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (body, None),
            };
            let typed = name.trim_start_matches('-');
            let full = SHORT.iter().find(|(short, _)| *short == name).map(|(_, full)| *full);
            let name = full.or_else(|| name.strip_prefix('-')).unwrap_or_default();
            if name == "help" {
                return Ok(None);
            }
            let flag = find(name).ok_or_else(|| UsageError::UnknownFlag {
                // `-uroot:secret` has a password.
                flag: argument.split(['=', ':', ' ']).next().unwrap_or(argument).to_owned(),
                command: command.name,
                meant: nearest_of(typed, command.all_flags().map(|flag| flag.name).chain(["help"])),
            })?;
            let value = match inline {
                Some(value) => value,
                None if flag.value.is_empty() => "true",
                None => arguments.next().transpose()?.ok_or(UsageError::MissingValue(flag.name))?,
            };
            let value = flag.clean(value);
            if flag.value.is_empty() && parse_bool(value).is_none() {
                return Err(invalid(flag.name, value, "expected true or false"));
            }
            // Two flags add up, as for the program `age`. A recipient can end with a comment.
            let value = match (flag.name, parsed.typed(flag.name)) {
                ("identity", Some(earlier)) => format!("{earlier},{value}"),
                ("archive-recipient", Some(earlier)) => format!("{earlier}\n{value}"),
                _ => value.to_owned(),
            };
            parsed.values.insert(flag.name, value);
            parsed.typed.push(flag.name);
        }
        if !command.takes_operands(parsed.operands.len()) {
            return Err(UsageError::Operands(command.usage()));
        }
        let home = environment.get(&OsString::from("HOME")).and_then(|path| path.to_str());
        parsed.expand_paths(command, home)?;
        Ok(Some(parsed))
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
    fn mistakes_are_named() {
        for (line, hint) in [
            (
                "--endpoint=a:1",
                "--endpoint (did you mean --endpoints?); see conclave status --help",
            ),
            ("-x", "unknown flag -x"),
            ("--endpoints", "flag needs an argument: --endpoints"),
            ("--json=perhaps", "invalid value \"perhaps\" for --json"),
            ("now", "expected: conclave status [flags]"),
        ] {
            let error = parse(line, &[]).unwrap_err().to_string();
            assert!(error.contains(hint), "{line}: {error}");
        }
        let parsed = parse("-w yaml", &[]).unwrap().unwrap();
        let error = parsed.value::<crate::output::Format>("write-out").unwrap_err();
        assert!(error.to_string().contains("expected table or json"), "{error}");
    }
}
