//! Checks that no error shows the same cause twice. The text of an error contains its cause, so
//! `source()` must not return this cause again. If it did, programs that print an error with all
//! its sources would repeat the cause.

use std::fs;

use anyhow::Result;
use xtask::workspace;

use super::sources::tracked_files;

pub(super) fn check(findings: &mut Vec<String>) -> Result<()> {
    for file in tracked_files()? {
        if !(file.starts_with("crates/") && file.contains("/src/") && file.ends_with(".rs")) {
            continue;
        }
        let Ok(text) = fs::read_to_string(workspace::root().join(&file)) else {
            continue; // Deleted in the work tree.
        };
        findings.extend(sources(&text).into_iter().map(|line| {
            format!(
                "{file}:{line}: `source()` returns a cause; put the cause into the text, and use \
                 neither #[source] nor #[from], and `r#source` instead of `source`"
            )
        }));
    }
    Ok(())
}

/// Finds the lines that make `thiserror` return a cause from `source()`. Skips transparent
/// variants, which show the cause only once.
fn sources(text: &str) -> Vec<usize> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let (mut is_error, mut is_transparent) = (false, false);
    let mut found = Vec::new();
    for (number, line) in (1..).zip(code.lines()) {
        if line.contains("#[error(") {
            (is_error, is_transparent) = (true, line.contains("#[error(transparent)]"));
        } else if line == "}" || !line.starts_with(' ') && line.ends_with(';') {
            is_error = false;
        }
        let is_source =
            ["#[source]", "#[from]", " source: "].iter().any(|text| line.contains(text));
        if is_error && !is_transparent && is_source {
            found.push(number);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_causes_that_source_repeats_are_found() {
        let text = "enum Error {
    #[error(transparent)]
    A(#[from] Other),
    #[error(\"b: {0}\")]
    B(#[from] Other),
    #[error(\"c: {source}\")]
    C { source: Other },
    #[error(\"d: {source}\")]
    D { r#source: Other },
    #[error(\"e\")]
    E(#[source] Other),
}
struct F { source: Other }
";
        assert_eq!(sources(text), [5, 7, 11]);
    }
}
