//! Creates the texts of `--help` and `--version`.

#[cfg(test)]
mod reference;

use std::fmt::Write;

use super::flags::{FLAGS, Flag, Group, Kind, Served};
use super::table::{IGNORED, RENAMED};

/// The etcd release whose API this server implements. `Status`, `/version` and the metrics report
/// this release.
///
/// Clients use this number to decide which features the server has. So the number is a version of
/// etcd, not of conclave.
pub const API_VERSION: &str = "3.7.1";

/// The cluster version that belongs to [`API_VERSION`].
pub const CLUSTER_VERSION: &str = "3.7.0";

/// The version of Conclave.
pub const CONCLAVE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The output of `--version`. Some scripts search for the second line, so this line has etcd's
/// format.
#[must_use]
pub fn version() -> String {
    format!("conclave {CONCLAVE_VERSION}\netcd Version: {API_VERSION}\n")
}

/// The output of `--help`: every flag with its default. Flags without effect come last.
#[must_use]
pub fn help() -> String {
    let mut text = format!(
        "conclave {CONCLAVE_VERSION}: a strongly consistent key-value server with the API of etcd \
         {API_VERSION}.

Usage:

  conclave [flags]
    Start a server. Without flags, it is a cluster of one member on http://localhost:2379.

  conclave COMMAND [arguments]
    Run a command for operators. `conclave help` lists the commands.

  conclave --version
    Show the versions of conclave and of its etcd API.

  conclave -h | --help
    Show this help.

Write flags as --flag=value or --flag value. Environment variables set them too: CONCLAVE_DATA_DIR \
or ETCD_DATA_DIR
sets --data-dir. A flag overrides both variables, and CONCLAVE_DATA_DIR overrides ETCD_DATA_DIR. \
Spaces around a value
are ignored.

The list shows each flag with its default.
"
    );
    for group in Group::ALL {
        let flags: Vec<_> =
            FLAGS.iter().filter(|flag| flag.group == group && flag.served == Served::Yes).collect();
        if flags.is_empty() {
            continue;
        }
        let _ = write!(text, "\n{}:\n", group.title());
        for flag in flags {
            let default = match flag.kind {
                Kind::Text => format!("'{}'", flag.default),
                _ => flag.default.to_owned(),
            };
            let _ = writeln!(text, "  --{} {default}\n{}", flag.name, indented(flag.help));
        }
    }
    text.push_str(
        "\nNot supported yet. The node does not start if a value needs the missing feature:\n",
    );
    for group in Group::ALL {
        let flags = FLAGS.iter().filter(|flag| flag.group == group);
        let names = list(
            flags
                .filter(|flag| !is_ignored(flag) && flag.served != Served::Yes)
                .map(|flag| flag.name),
        );
        if !names.is_empty() {
            let _ = writeln!(text, "  {}:\n{}", group.title(), indented(&names));
        }
    }
    let ignored = list(FLAGS.iter().filter(|flag| is_ignored(flag)).map(|flag| flag.name));
    let older = list(RENAMED.iter().map(|(older, _)| *older).chain(IGNORED.iter().copied()));
    let _ = writeln!(text, "\nAccepted without effect:\n{}", indented(&ignored));
    let _ = writeln!(
        text,
        "\nOld names of flags, and old flags that are ignored:\n{}",
        indented(&older)
    );
    text
}

/// Whether the flag accepts any value and has no effect.
fn is_ignored(flag: &Flag) -> bool {
    flag.served == Served::NotYet("")
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("--{name}")).collect::<Vec<_>>().join(" ")
}

/// Indents by four spaces and wraps at 110 columns.
fn indented(words: &str) -> String {
    let mut lines = vec![String::from("   ")];
    for word in words.split_whitespace() {
        if lines.last().is_some_and(|line| line.len() + 1 + word.len() > 110) {
            lines.push(String::from("   "));
        }
        if let Some(line) = lines.last_mut() {
            line.push(' ');
            line.push_str(word);
        }
    }
    lines.join("\n")
}
