//! Formats the output of commands: tables for people, JSON for programs, and the texts of errors.

use std::error::Error;
use std::io::{self, IsTerminal as _};
use std::str::FromStr;

use conclave_platform::process::{Output, has_terminal};
use serde::Serialize;
use tonic::Status;

use crate::arguments::{Arguments, Flag, UsageError};
pub use conclave_console::problems::bytes;

/// The flags that select the output format. All commands have these flags.
pub(crate) const FLAGS: &[Flag] = &[
    Flag::new("write-out", "FORMAT", "The form of the output: table or json. Default: table."),
    Flag::switch("json", "The same as --write-out json."),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    #[default]
    Table,
    Json,
}

impl Format {
    /// The format that the flags select.
    ///
    /// # Errors
    /// Fails if the format is unknown.
    pub fn of(arguments: &Arguments) -> Result<Self, UsageError> {
        let written = arguments.value("write-out")?.unwrap_or_default();
        Ok(if arguments.is_on("json") { Self::Json } else { written })
    }

    /// Prints the result of a command: as one line of JSON for programs, or as `text` for people.
    ///
    /// # Errors
    /// See [`print()`].
    pub fn print(self, result: &impl Serialize, text: impl FnOnce() -> String) -> io::Result<()> {
        print(&match self {
            Self::Json => serde_json::to_string(result)? + "\n",
            Self::Table => text(),
        })
    }
}

impl FromStr for Format {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            // `simple` is the default format of etcdctl, so accept this name too.
            "table" | "simple" => Ok(Self::Table),
            "json" => Ok(Self::Json),
            _ => Err("expected table or json"),
        }
    }
}

/// Prints a message to standard error, without the secrets that it may quote.
pub fn notice(text: &str) {
    let text = conclave_config::secrets::hide(text);
    let _ = write(Output::Errors, &format!("conclave: {text}\n"));
}

/// Prints why a command has failed, as one line on standard error.
pub fn print_error(text: &str, exit_code: u8, format: Format) {
    if format == Format::Table {
        return notice(text);
    }
    let error = conclave_config::secrets::hide(text);
    let line = serde_json::json!({ "error": error, "exit_code": exit_code });
    let _ = write(Output::Errors, &format!("{line}\n"));
}

/// Writes to standard output.
///
/// # Errors
/// Fails if the output cannot be written, for example because the process that reads it has ended.
pub fn print(text: &str) -> io::Result<()> {
    // A pager lets the write wait, and a line on standard error would land on its screen.
    let _quiet = crate::progress::Progress::quiet();
    write(Output::Standard, text)
}

/// A text can quote what a tenant has chosen, so only a pipe or a file gets it unchanged.
fn write(output: Output, text: &str) -> io::Result<()> {
    let is_terminal = match output {
        Output::Standard => has_terminal(),
        Output::Errors => conclave_platform::is_system() && io::stderr().is_terminal(),
    };
    if is_terminal { output.print(&escaped(text, &['\n', '\t'])) } else { output.print(text) }
}

/// Whether a character can give a terminal an order, break a line, or reverse the text after it.
pub fn controls_terminal(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the characters that control a terminal, except the `kept` ones. The escapes are those of
/// JSON, so that `--json` stays valid behind `ssh -t`.
fn escaped(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        if controls_terminal(letter) && !kept.contains(&letter) {
            shown += &format!("\\u{:04x}", u32::from(letter));
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// Aligns the columns of a table. The first row is its header. On a terminal, no cell can begin a
/// new row.
pub fn table<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let is_terminal = has_terminal();
    let shown = |cell: &String| if is_terminal { escaped(cell, &[]) } else { cell.clone() };
    let rows = Vec::from_iter(rows.iter().map(|row| row.each_ref().map(shown)));
    let width = |text: &str| text.chars().count();
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| {
        rows.iter().map(|row| width(&row[column])).max().unwrap_or_default()
    });
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, column_width) in row.iter().zip(widths) {
            line.push_str(cell);
            line.extend(std::iter::repeat_n(' ', column_width - width(cell) + 2));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Returns only the root cause of an error. The full text of the error also contains internal names
/// and context.
pub fn first_cause(error: &(dyn Error + 'static)) -> String {
    if let Some(error) = error.downcast_ref::<conclave_client::Error>() {
        return error.reason();
    }
    let mut first = error;
    while let Some(cause) = first.source() {
        first = cause;
    }
    // Show only the message of a gRPC status, because its full text contains internal names.
    let status = first.downcast_ref::<Box<Status>>().map(|status| &**status);
    match status.or_else(|| first.downcast_ref()) {
        Some(status) => status.message().to_owned(),
        None => first.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_have_no_space_at_the_end() {
        let rows = [["NAME", "SIZE"], ["é", "1"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "NAME  SIZE\né     1\n");
    }

    #[test]
    fn only_the_first_cause_of_an_error_is_shown() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let cause = refused.to_string();
        let status = Status::from_error(Box::new(refused));
        let failed = conclave_client::Error::OutcomeUnknown { last: Some(Box::new(status)) };
        assert_eq!(first_cause(&failed), cause);
        let status = Status::unavailable("etcdserver: no leader");
        let failed = conclave_client::Error::OutcomeUnknown { last: Some(Box::new(status)) };
        assert_eq!(first_cause(&failed), "etcdserver: no leader");
    }

    #[test]
    fn sizes_have_a_readable_unit() {
        let sizes = [0, 1023, 1536, 20 << 20, 2 << 30, 3 << 40].map(bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.5 KiB", "20 MiB", "2.0 GiB", "3.0 TiB"]);
    }
}
