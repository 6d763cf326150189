//! The program `conclave`. Without a command, it reads its configuration and runs one node until a
//! signal stops it.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use conclave_config::{self as config, Invocation};
use conclave_platform::process::Output;

use crate::{logging, restore::NodeRestorer};

/// Runs the program on the platform of the caller.
#[doc(hidden)]
pub fn program(arguments: &[OsString], variables: &[(OsString, OsString)]) -> ExitCode {
    #[cfg(feature = "mutants")]
    if let Ok(name) = std::env::var("CONCLAVE_MUTANT")
        && let Some(mutant) = conclave_consensus::NodeMutant::named(&name)
    {
        mutant.choose_everywhere();
    }
    if let Some(code) = conclave_cli::run(arguments, variables.iter().cloned(), &NodeRestorer) {
        return code;
    }
    let warn = |notice| print_error(&format_args!("warning: {notice}"));
    match config::parse_explained(arguments.iter().cloned(), variables.iter().cloned(), warn) {
        Ok(Invocation::Print(mut text)) => {
            // The text is either the help or the version.
            if text == config::help() {
                let commands = conclave_cli::list();
                text = format!("{commands}\n{text}\n`conclave help` shows only the commands.\n");
            } else {
                text = version(&text);
            }
            match Output::Standard.print(&text) {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::FAILURE,
            }
        }
        Ok(Invocation::Serve { config, notices }) => match crate::run(*config, &notices) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                print_error(&error);
                ExitCode::from(error.exit_code())
            }
        },
        Err(error) => {
            print_error(&error);
            ExitCode::from(error.exit_code())
        }
    }
}

/// Adapts the lines of `--version` to the name, the features and the commit of this binary.
fn version(text: &str) -> String {
    let mut lines: Vec<_> = text.lines().collect();
    let program = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&program).file_name().unwrap_or_default();
    // Scripts read etcd's version from the first line. Some install etcd as `etcd-3.7.1`.
    if name.as_encoded_bytes().starts_with(b"etcd") {
        lines.sort_by_key(|line| !line.starts_with("etcd"));
    }
    if cfg!(feature = "mutants") {
        lines.push("Not for production: built with the features testing and mutants");
    } else if cfg!(feature = "testing") {
        lines.push("Not for production: built with the feature testing");
    }
    if !env!("BUILD_COMMIT").is_empty() {
        // etcd has the same label.
        lines.push(concat!("Git SHA: ", env!("BUILD_COMMIT")));
    }
    lines.join("\n") + "\n"
}

/// Prints the message of an error as one line on standard error.
fn print_error(error: &dyn std::fmt::Display) {
    let text = config::secrets::hide(&error.to_string());
    logging::print_last_words(&format!("conclave: {text}\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_names_the_features_and_the_commit() {
        let text = version("conclave");
        assert_eq!(text.contains("testing"), cfg!(feature = "testing"), "{text}");
        assert_eq!(text.contains("mutants"), cfg!(feature = "mutants"), "{text}");
        let commit = text.lines().last().unwrap().strip_prefix("Git SHA: ");
        assert_eq!(commit.unwrap_or_default(), env!("BUILD_COMMIT"), "{text}");
    }
}
