//! Checks that each relative link in a Markdown file leads to a tracked file or folder, and that
//! its anchor names a heading.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Result;
use xtask::workspace;

use super::sources::tracked_files;

/// The tracked files by path. Only Markdown files have a text, which lacks their code blocks.
type Files = BTreeMap<String, String>;

pub(super) fn check(findings: &mut Vec<String>) -> Result<()> {
    let mut files = Files::new();
    for file in tracked_files()? {
        let path = workspace::root().join(&file);
        if path.exists() {
            let is_markdown = path.extension().is_some_and(|extension| extension == "md");
            let text = if is_markdown { prose(&fs::read_to_string(path)?) } else { String::new() };
            files.insert(file, text);
        }
    }
    for (file, text) in &files {
        for link in links(text).iter().filter(|link| !resolves(&files, file, link)) {
            findings.push(format!("{file}: the link {link} leads nowhere"));
        }
    }
    Ok(())
}

/// The text without its fenced code blocks.
pub(crate) fn prose(markdown: &str) -> String {
    markdown.split("```").step_by(2).collect()
}

/// The relative targets of `[text](target)` and `[name]: target`, outside of code spans.
pub(crate) fn links(prose: &str) -> Vec<String> {
    let text: String = prose.split('`').step_by(2).collect();
    let inline = text.split("](").skip(1);
    let named = text.lines().filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
    let targets = inline.chain(named).filter_map(|rest| rest.split([')', ' ']).next());
    targets.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// The path to which a link in the file `from` leads. `None` if it leaves the repository.
pub(crate) fn target(from: &str, link: &str) -> Option<String> {
    let relative = link.split('#').next()?;
    let mut parts: Vec<_> = from.split('/').collect();
    if !relative.is_empty() {
        parts.pop();
    }
    for part in relative.split('/').filter(|part| !["", "."].contains(part)) {
        if part != ".." {
            parts.push(part);
        } else {
            parts.pop()?;
        }
    }
    Some(parts.join("/"))
}

fn resolves(files: &Files, from: &str, link: &str) -> bool {
    let Some(target) = target(from, link) else { return false };
    let anchor = link.split_once('#').map_or("", |(_, anchor)| anchor);
    if anchor.is_empty() {
        return files.keys().any(|file| Path::new(file).starts_with(&target));
    }
    files.get(&target).is_some_and(|text| text.lines().filter_map(anchor_of).any(|a| a == anchor))
}

/// The anchor of a line that is a heading.
fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')?;
    let title = title.to_lowercase().replace(' ', "-");
    Some(title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_and_web_addresses_are_not_checked() {
        let text = "[`a`](a.md) `f[0](x)` [w](https://example.org)\n```\n[b](b)\n```\n[c]: c#d\n";
        assert_eq!(links(&prose(text)), ["a.md", "c#d"]);
    }

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let files = [("docs/a.md", "## Use `x`, or y\n```sh\n# comment\n```"), ("b.md", "# B")];
        let files = files.map(|(file, text)| (file.to_owned(), prose(text))).into();
        for link in ["#use-x-or-y", "./a.md", "../b.md#b", "../docs"] {
            assert!(resolves(&files, "docs/a.md", link), "{link}");
        }
        for link in ["#b", "#comment", "b.md", "../b.md#c", "../doc", "../../b.md"] {
            assert!(!resolves(&files, "docs/a.md", link), "{link}");
        }
    }
}
