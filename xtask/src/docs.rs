//! `cargo xtask docs`: makes a book from the repository's Markdown files, with `mdbook`.
//!
//! `docs/README.md` is the table of contents. The book has the same paths as the repository, so
//! relative links work in both.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::{command, workspace};

use crate::tidy::links::{links, prose, target};
use crate::tidy::sources::tracked_files;

const CONTENTS: &str = "docs/README.md";
/// Without the default preprocessors, a `README.md` keeps its name, and links to it work.
const SETTINGS: &str = r#"book.title = "Conclave"
build = { build-dir = "../book", create-missing = false, use-default-preprocessors = false }

[output.html]
no-section-label = true
fold.enable = true
playground.runnable = false
"#;

pub(crate) fn run() -> Result<()> {
    let mdbook = workspace::on_path("mdbook").context("first run `cargo install mdbook`")?;
    let (root, draft) = (workspace::root(), tempfile::tempdir_in(workspace::target())?);
    let read = |file: &str| fs::read_to_string(root.join(file)).context(file.to_owned());
    let write = |file: &str, content: &[u8]| {
        let path = draft.path().join("src").join(file);
        path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, content))
    };
    let title = |file: &str| -> Result<String> {
        let text = read(file)?;
        Ok(text.lines().find_map(|line| line.strip_prefix("# ")).unwrap_or(file).to_owned())
    };
    let mut left = BTreeSet::from_iter(tracked_files()?);
    let mut pages =
        Vec::from_iter(["README.md", CONTENTS].map(|it| left.take(it)).into_iter().flatten());
    let mut summary = format!("[Conclave](README.md)\n[Contents]({CONTENTS})\n");
    for section in read(CONTENTS)?.split("\n## ").skip(1) {
        summary += &format!("\n# {}\n\n", section.lines().next().unwrap_or_default());
        for path in links(section).iter().filter_map(|link| target(CONTENTS, link)) {
            let is_folder = root.join(&path).is_dir();
            let mut list = String::new();
            let is_page =
                |file: &String| file.ends_with(".md") && Path::new(file).starts_with(&path);
            for page in left.extract_if(.., is_page) {
                let indent = if is_folder { "  " } else { "" };
                list += &format!("{indent}- [{}]({page})\n", title(&page)?);
                pages.push(page);
            }
            if is_folder {
                let name = path.rsplit('/').next().unwrap_or_default();
                let index = format!("# All {name}\n\n{}", list.replace(&format!("({path}/"), "("));
                write(&format!("{path}/index.md"), index.as_bytes())?;
                summary += &format!("- [All {name}]({path}/index.md)\n");
            }
            summary += &list;
        }
    }
    let lost =
        Vec::from_iter(left.iter().filter(|it| it.starts_with("docs/") && it.ends_with(".md")));
    ensure!(lost.is_empty(), "{CONTENTS} lacks {lost:?}");
    for page in &pages {
        let mut text = read(page)?;
        for link in links(&prose(&text)) {
            let path = target(page, &link).with_context(|| format!("{link} in {page}"))?;
            if left.contains(&path) {
                ensure!(!path.ends_with(".md"), "{CONTENTS} lacks {path}");
                write(&path, &fs::read(root.join(&path))?)?;
            } else if !pages.contains(&path) {
                // A browser cannot show a folder. It gets the README, or a list of the files.
                let has_readme = pages.contains(&format!("{path}/README.md"));
                let name = if has_readme { "README.md" } else { "index.html" };
                text = text.replace(&format!("]({link})"), &format!("]({link}/{name})"));
                text = text.replace(&format!("]: {link}\n"), &format!("]: {link}/{name}\n"));
                if !has_readme && !summary.contains(&format!("({path}/index.md)")) {
                    let (mut list, folder) = (String::new(), format!("{path}/"));
                    for name in left.iter().filter_map(|file| file.strip_prefix(&folder)) {
                        write(&format!("{folder}{name}"), &fs::read(root.join(&path).join(name))?)?;
                        list += &format!("<p><a href=\"{name}\">{name}</a>\n");
                    }
                    write(&format!("{folder}index.html"), list.as_bytes())?;
                }
            }
        }
        write(page, text.as_bytes())?;
    }
    write("SUMMARY.md", summary.as_bytes())?;
    fs::write(draft.path().join("book.toml"), SETTINGS)?;
    command::run(Command::new(mdbook).arg("build").arg(draft.path()))?;
    println!("open {}", workspace::target().join("book/index.html").display());
    Ok(())
}
