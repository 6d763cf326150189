//! Puts the settings for all nodes, which stand once in `settings.env`, into each `conclave.env`.
//!
//! They form a marked block at the top. All other lines belong to the node, and stay as the
//! operator has edited them. They come later, so they win in a shell and in systemd.

use std::collections::BTreeSet;
use std::fs;

use conclave_admin::{Failure, output::notice};
use conclave_config::flags::{FLAGS, clean, nearest_of};

use super::folder::Folder;
use super::plan::{Node, is_name};

pub(super) const SHARED: &str = "settings.env";
pub(super) const HEADING: &str = "# Settings for all nodes, such as CONCLAVE_BACKUP_DIR=/backup.\n\
                                  # `conclave init renew` copies them to the folders in nodes.\n";
/// The script `install` knows these two lines too.
const BEGIN: &str = "# BEGIN settings.env";
const END: &str = "# END settings.env";
const MEMBERS: &str = "CONCLAVE_INITIAL_CLUSTER";
const STATE: &str = "CONCLAVE_INITIAL_CLUSTER_STATE";
/// A node never inherits a variable whose name ends like this.
const OWN: [&str; 8] = [
    "_ZONE",
    "_REJOIN",
    "_FORCE_NEW_CLUSTER",
    "_RESCUE_FROM",
    "_GIVE_UP_STORES",
    "_DATA_DIR",
    "_WAL_DIR",
    "_URLS",
];

/// The variable that a line sets.
fn name(line: &str) -> Option<&str> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    Some(line.trim().split_once('=')?.0).filter(|name| name.chars().all(is_plain))
}

/// A line of `settings.env` with its line feed, if a shell and systemd read it in the same way.
fn checked(line: &str) -> Option<String> {
    let line = clean(line);
    if line.is_empty() || line.starts_with('#') {
        return Some(format!("{line}\n"));
    }
    let name = name(line)?;
    let value = &line[name.len() + 1..];
    match ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)) {
        // The script `install` finds only files without quotes.
        Some(file) if file.strip_prefix("./").is_some_and(is_name) => {
            Some(format!("{name}={file}\n"))
        }
        None if value.contains(|letter| " \t\"'\\$&;|<>()`".contains(letter)) => None,
        Some(inner) if value.starts_with('"') && inner.contains(['\\', '$', '`', '"']) => None,
        Some(inner) if value.starts_with('\'') && inner.contains('\'') => None,
        _ => Some(format!("{line}\n")),
    }
}

/// Refuses a variable that looks like a setting, but is none. Unlike the environment of a node,
/// this file has no variables of etcd's images or of Kubernetes, so the check can be stricter.
/// Other variables pass, such as `AWS_REGION`.
fn check_spelling(name: &str) -> Result<(), String> {
    const PREFIXES: [&str; 2] = ["CONCLAVE_", "ETCD_"];
    let variable =
        |prefix, flag: &str| format!("{prefix}{}", flag.replace('-', "_").to_uppercase());
    let spellings = |prefix| FLAGS.iter().map(move |flag| variable(prefix, flag.name));
    let known = Vec::from_iter(PREFIXES.into_iter().flat_map(spellings));
    let capitals = name.to_uppercase();
    let rest = PREFIXES.iter().find_map(|prefix| capitals.strip_prefix(prefix));
    // Only the node knows which of etcd's former names it accepts.
    let is_former = |rest: &str| {
        (rest.starts_with("EXPERIMENTAL_") || rest == "LOG_OUTPUT")
            && conclave_config::check_variable(&format!("CONCLAVE_{rest}"), "set").is_ok()
    };
    if known.iter().any(|known| known == name) || name == capitals && rest.is_some_and(is_former) {
        return Ok(());
    }
    let without_prefix = Vec::from_iter(spellings(""));
    let meant = nearest_of(&capitals, known.iter().chain(&without_prefix).map(String::as_str));
    let hint = match meant {
        Some(meant) if known.iter().any(|known| known == meant) => {
            format!(" (did you mean {meant}?)")
        }
        Some(meant) => format!(" (did you mean CONCLAVE_{meant}?)"),
        None if rest.is_some() => String::new(),
        None => return Ok(()),
    };
    Err(format!("unknown setting {name}{hint}: correct or remove it; see conclave help flags"))
}

fn sets(text: &str, variable: &str) -> bool {
    text.lines().any(|line| name(line) == Some(variable))
}

fn without_block(text: &str) -> String {
    let mut is_inside = false;
    let mut own = String::new();
    for line in text.lines() {
        is_inside |= line == BEGIN;
        if !is_inside {
            own.extend([line, "\n"]);
        }
        is_inside &= line != END;
    }
    own
}

/// The next text of a `conclave.env`. `start` has new values for [`MEMBERS`] and [`STATE`].
fn merged(old: &str, shared: &str, generated: &str, start: Option<(&str, &str)>) -> String {
    let mut text = format!("{BEGIN}\n");
    let is_setting = |line: &&str| !line.starts_with('#');
    text.extend(shared.lines().filter(is_setting).chain([END]).flat_map(|line| [line, "\n"]));
    for line in without_block(old).lines() {
        match (name(line), start) {
            (Some(MEMBERS), Some((members, _))) => text += &format!("{MEMBERS}={members}\n"),
            (Some(STATE), Some((_, state))) => text += &format!("{STATE}={state}\n"),
            // A copy would hide the next change of the shared line.
            (Some(name), _)
                if !sets(generated, name) && shared.lines().any(|same| same == line) => {}
            _ => text.extend([line, "\n"]),
        }
    }
    text
}

fn file_of(node: &Node) -> String {
    format!("{}/conclave.env", node.folder())
}

impl Folder {
    fn shared(&self) -> Result<String, Failure> {
        if !self.file(SHARED).exists() {
            // The file may have stayed with another copy of the folder.
            let block = |node: &Node| {
                let text = self.read(&file_of(node)).ok()?;
                let lines = text.split_once(BEGIN)?.1.split_once(END)?.0.trim_start();
                (!lines.is_empty()).then(|| lines.to_owned())
            };
            let found = self.plan.nodes.iter().find_map(block).unwrap_or_default();
            found.lines().filter_map(name).try_for_each(check_spelling).map_err(|why| {
                format!(
                    "write {} again, because its copy in nodes has an {why}",
                    self.shown(SHARED)
                )
            })?;
            return Ok(HEADING.to_owned() + &found);
        }
        // If a single CR ended no line, the first comment would hide all settings.
        let text = self.read(SHARED)?.replace('\r', "\n");
        let check = |(line, number)| {
            let invalid =
                |why| format!("line {number} of {} is invalid: {why}", self.shown(SHARED));
            let form = "write NAME=value, or NAME='value' if it has spaces or signs such as $";
            let line = checked(line).ok_or_else(|| invalid(form.to_owned()))?;
            if let Some(name) = name(&line) {
                check_spelling(name).map_err(invalid)?;
                conclave_config::check_variable(name, &line[name.len() + 1..])
                    .map_err(|error| invalid(error.to_string()))?;
            }
            Ok(line)
        };
        text.lines().zip(1..).map(check).collect()
    }

    /// The names and the contents of the files that `settings.env` names.
    pub(super) fn shared_files(&self) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        self.files_in(&self.shared()?)
    }

    fn files_in(&self, shared: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let Some(node) = self.plan.nodes.first() else { return Ok(Vec::new()) };
        let generated = self.plan.settings(node, "", "");
        let dirs = [vec![".".to_owned()], self.below("nodes")].concat();
        let mut files = Vec::new();
        for line in shared.lines() {
            if name(line).is_some_and(|name| !sets(&generated, name))
                && let Some((_, file)) = line.split_once("_FILE=./")
            {
                let bytes = dirs.iter().find_map(|dir| fs::read(self.file(dir).join(file)).ok());
                let missing =
                    || format!("the nodes need the file {file}: put it into {}", self.shown(""));
                files.push((file.to_owned(), bytes.ok_or_else(missing)?));
            }
        }
        Ok(files)
    }

    pub(super) fn write_settings(
        &self,
        node: &Node,
        start: Option<(&str, &str)>,
    ) -> Result<(), Failure> {
        let shared = self.shared()?;
        let generated = self.plan.settings(node, &self.plan.members(), "existing");
        for (file, bytes) in self.shared_files()? {
            let own = format!("{}/{file}", node.folder());
            if self.file(&file).exists() || !self.file(&own).exists() {
                self.write(&own, bytes)?;
            }
        }
        let file = file_of(node);
        let mut old = if self.file(&file).exists() { self.read(&file)? } else { String::new() };
        // With only the shared block, a node would start alone and without TLS.
        if without_block(&old).lines().all(|line| name(line).is_none()) {
            old.clone_from(&generated);
        }
        self.write(&file, merged(&old, &shared, &generated, start))
    }

    /// Lets the other nodes find the present members, in case they must rejoin. A founder keeps its
    /// first list until a node has left.
    pub(super) fn update_members(&self, members: &str, has_left: bool) -> Result<(), Failure> {
        for node in &self.plan.nodes {
            let file = file_of(node);
            if self.file(&file).exists()
                && (has_left || self.read(&file)?.contains(&format!("{STATE}=existing")))
            {
                self.write_settings(node, Some((members, "existing")))?;
            }
        }
        Ok(())
    }

    /// Keeps an old copy of the folder from silently ending the back-ups, or a revocation list.
    ///
    /// A copy without `settings.env` gets the settings with which all members run. If the file
    /// exists, the operator may have removed such a line, so this only warns.
    pub(super) fn keep_running_settings(&self) -> Result<(), Failure> {
        let is_missing = !self.file(SHARED).exists();
        let mut shared = self.shared()?;
        let of_nodes = self.plan.nodes.iter().flat_map(|node| self.read(&file_of(node)));
        let known = Vec::from_iter(of_nodes.chain([shared.clone()])).join("\n");
        // A member also reports the defaults of the other settings for back-ups.
        let has_backups = sets(&known, "CONCLAVE_BACKUP_DIR");
        for line in BTreeSet::from_iter(self.running.iter().flatten()) {
            let Some(name) = name(line) else { continue };
            if sets(&known, name) || has_backups && name.contains("_BACKUP_") {
                continue;
            }
            if is_missing && self.running.iter().all(|own| own.contains(line)) {
                notice(&format!("{SHARED} now has {name}, as the members do"));
                shared.extend([line, "\n"]);
            } else {
                notice(&format!(
                    "warning: a member runs with {line}, which this copy of the folder lacks: \
                     unless it is a line of that machine, add it to {SHARED}, and renew again"
                ));
            }
        }
        if is_missing {
            self.files_in(&shared)?;
            self.write(SHARED, shared)?;
            notice(&format!(
                "{} was missing, and is written again: check it before you copy any file",
                self.shown(SHARED)
            ));
        }
        Ok(())
    }

    /// Adds the settings to `settings.env` that the operator has made elsewhere: the lines that the
    /// folders of all nodes have, and those that `running` members report.
    pub(super) fn inherit_settings(&self, running: &[String]) -> Result<(), Failure> {
        let old = self.shared()?;
        let new = self.inherited(running)?;
        for name in new[old.len()..].lines().filter_map(name) {
            notice(&format!("{SHARED} now has {name}, as other nodes do"));
        }
        self.write(SHARED, new)
    }

    /// The text that [`inherit_settings`](Self::inherit_settings) would write. Fails if the folder
    /// lacks a file that it names.
    pub(super) fn inherited(&self, running: &[String]) -> Result<String, Failure> {
        let Some(node) = self.plan.nodes.first() else { return self.shared() };
        let generated = self.plan.settings(node, "", "");
        let texts = self.plan.nodes.iter().flat_map(|node| self.read(&file_of(node)));
        let texts = Vec::from_iter(texts.map(|text| without_block(&text)));
        let is_common = |line: &&str| texts.iter().all(|text| text.lines().any(|own| own == *line));
        // Of two lines for one variable, the last one counts.
        let common = texts.iter().take(1).flat_map(|text| text.lines().rev()).filter(is_common);
        let mut shared = self.shared()?;
        let has_backups = sets(&shared, "CONCLAVE_BACKUP_DIR");
        let running = running.iter().filter(|line| !(has_backups && line.contains("_BACKUP_")));
        for line in common.chain(running.map(String::as_str)) {
            let Some(name) = name(line) else { continue };
            let is_own = sets(&generated, name) || OWN.iter().any(|end| name.ends_with(end));
            // A node ignores an unknown `ETCD_` variable, but `settings.env` would refuse it.
            if !is_own && !sets(&shared, name) && check_spelling(name).is_ok() {
                shared.extend([line, "\n"]);
            }
        }
        self.files_in(&shared)?;
        Ok(shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_must_suit_a_shell_and_systemd() {
        for line in
            ["A = 3", "export A=3", "A=3 # three", "A='3", "A", "A=b&c", "A=b\\c", "A=\"$b\""]
        {
            assert_eq!(checked(line), None, "{line}");
        }
        assert_eq!(checked(" A='b c'\r").unwrap(), "A='b c'\n");
        assert_eq!(checked("A_FILE=\"./b.crl\"").unwrap(), "A_FILE=./b.crl\n");
    }

    #[test]
    fn a_misspelled_name_is_refused_with_the_nearest_one() {
        for (name, meant) in [
            ("CONCLAVE_AUTO_COMPACTON_RETENTION", "CONCLAVE_AUTO_COMPACTION_RETENTION"),
            ("CONCLAV_QUOTA_BACKEND_BYTES", "CONCLAVE_QUOTA_BACKEND_BYTES"),
            ("ETCD_QUOTA_BACKEND_BYTE", "ETCD_QUOTA_BACKEND_BYTES"),
            ("conclave_log_level", "CONCLAVE_LOG_LEVEL"),
            ("BACKUP_DIR", "CONCLAVE_BACKUP_DIR"),
        ] {
            let error = check_spelling(name).unwrap_err();
            assert!(error.contains(&format!("(did you mean {meant}?)")), "{error}");
        }
        assert!(check_spelling("CONCLAVE_KEEP").is_err() && check_spelling("ETCD_COLOUR").is_err());
        let others = "ETCD_NAME CONCLAVE_EXPERIMENTAL_MAX_LEARNERS AWS_REGION AWS_CA_BUNDLE \
                      TZ HOME SSL_CERT_FILE HTTPS_PROXY NO_PROXY RUST_BACKTRACE TMPDIR";
        others.split(' ').for_each(|name| check_spelling(name).unwrap());
    }

    #[test]
    fn the_block_follows_the_shared_file_and_own_lines_stay() {
        let first = merged(&format!("A=own\r\nB=1\n{STATE}=new"), "# A\nA=1\nB=1\n", "", None);
        assert_eq!(first, format!("{BEGIN}\nA=1\nB=1\n{END}\nA=own\n{STATE}=new\n"));
        let second = merged(&first, "B=2\n", "", Some(("", "existing")));
        assert_eq!(second, format!("{BEGIN}\nB=2\n{END}\nA=own\n{STATE}=existing\n"));
    }
}
