//! Gives each command that a message of any crate recommends to the real parser.

use std::{ffi::OsString, fs, path::Path};

use conclave_admin::arguments::Arguments;

/// The places where a text only names a command, and the name.
const NAMES: &[(&str, &str)] = &[
    ("cli/src/init", "init"),
    ("config/src/table.rs", "archive encrypt"),
    ("config/src/table.rs", "node set"),
];

/// The commands in the strings of a source file, without the word `conclave`.
fn commands(source: &str) -> Vec<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().map(str::trim_start).filter(|line| !line.starts_with("//"));
    let joined: String = lines.map(|line| line.trim_end_matches('\\')).collect();
    let starts = joined.split("`conclave ").skip(1);
    starts.map(|rest| rest.split(['`', '|']).next().unwrap().to_owned()).collect()
}

fn parse(line: &str) -> Result<(), String> {
    // In `--max-{limit}=NUMBER`, the name of the flag is not known yet.
    let is_known = |word: &&str| !word.split('=').next().unwrap().contains("-{");
    let words: Vec<_> = line.split_whitespace().filter(is_known).collect();
    if words[0] == "help" {
        return Ok(());
    }
    let command = crate::find(&words).ok_or("there is no such command")?;
    let rest: Vec<_> = words.iter().skip(command.name.split(' ').count()).collect();
    // The parser would take the next flag as the value.
    let mut with_values = command.all_flags().filter(|flag| !flag.value.is_empty());
    if with_values.any(|flag| words.contains(&&*format!("--{}", flag.name))) {
        return Err("a flag lacks =VALUE".to_owned());
    }
    let rest: Vec<_> = rest.into_iter().map(OsString::from).collect();
    Arguments::parse(command, &rest, []).map(drop).map_err(|error| error.to_string())
}

/// Adds the path and the command for each command below a directory.
fn collect(directory: &Path, found: &mut Vec<(String, String)>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.display().to_string();
        if path.is_dir() {
            collect(&path, found);
        } else if name.ends_with(".rs") && !path.ends_with("cli/src/remedies.rs") {
            let all = commands(&fs::read_to_string(&path).unwrap());
            found.extend(all.into_iter().map(|line| (name.clone(), line)));
        }
    }
}

#[test]
fn each_recommended_command_has_its_operands_and_values() {
    let mut found = Vec::new();
    for package in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).unwrap() {
        let sources = package.unwrap().path().join("src");
        if sources.is_dir() {
            collect(&sources, &mut found);
        }
    }
    assert!(found.len() > 50, "the search misses commands");
    found.retain(|(path, line)| !NAMES.iter().any(|(at, name)| path.contains(at) && line == name));
    let mistake = |(path, line): &(String, String)| {
        parse(line).err().map(|why| format!("{path}: {line}: {why}\n"))
    };
    let mistakes: String = found.iter().filter_map(mistake).collect();
    assert!(mistakes.is_empty(), "{mistakes}");
}
