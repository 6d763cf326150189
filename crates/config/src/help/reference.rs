//! Generates the manual's reference of flags from the table, and checks that the page is current.

use std::fmt::{self, Write};

use super::is_ignored;
use crate::flags::{FLAGS, Group, Served};
use crate::table::{IGNORED, RENAMED};

const INTRODUCTION: &str = "# Flags

<!-- `cargo xtask bless` generates this page from crates/config/src/table.rs. -->

These are the flags of the server. [Variables and a configuration file](configure.md) set them too.
For the flags of a command such as `conclave status`, run the command with `--help`.
";

fn write_page(page: &mut String) -> fmt::Result {
    page.push_str(INTRODUCTION);
    for group in Group::ALL {
        let mut head = format!("\n## {}\n\n| flag | default | meaning |\n", group.title());
        head.push_str("|---|---|---|\n");
        for flag in FLAGS.iter().filter(|flag| flag.group == group && flag.served == Served::Yes) {
            // Only a group with flags gets a heading.
            page.push_str(&std::mem::take(&mut head));
            writeln!(page, "| `--{}` | {} | {} |", flag.name, code(flag.default), cell(flag.help))?;
        }
    }

    page.push_str("\n## Not supported\n\n");
    page.push_str("The node does not start if one of these flags differs from its default.\n\n");
    page.push_str("| flag | default | missing feature |\n|---|---|---|\n");
    for flag in FLAGS.iter().filter(|flag| !is_ignored(flag)) {
        if let Served::NotYet(feature) = flag.served {
            writeln!(page, "| `--{}` | {} | {feature} |", flag.name, code(flag.default))?;
        }
    }

    page.push_str("\n## Accepted without effect\n\n");
    for flag in FLAGS.iter().filter(|flag| is_ignored(flag)) {
        let colon = if flag.help.is_empty() { "" } else { ": " };
        writeln!(page, "- `--{}`{colon}{}", flag.name, cell(flag.help))?;
    }
    IGNORED.iter().try_for_each(|old| writeln!(page, "- `--{old}`"))?;

    page.push_str("\n## Old flags\n\n| flag | new name |\n|---|---|\n");
    RENAMED.iter().try_for_each(|(old, new)| writeln!(page, "| `--{old}` | `--{new}` |"))
}

fn code(value: &str) -> String {
    if value.is_empty() { String::new() } else { format!("`{value}`") }
}

/// Escapes the characters that have a meaning in a table of Markdown.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "\\<").replace('*', "\\*")
}

#[test]
fn the_reference_of_flags_matches_the_table() {
    let mut page = String::new();
    write_page(&mut page).unwrap();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/flags.md");
    expect_test::expect_file![path].assert_eq(&page);
}
