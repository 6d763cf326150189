//! Records the file calls of a child process with `strace`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// A call that is missing here and changes a file shows as a difference to the real directory.
const CALLS: &str = "trace=?open,openat,?mkdir,mkdirat,write,fsync,fdatasync,?rename,?renameat,\
                     renameat2,?unlink,unlinkat,?rmdir";

/// A successful call. Paths are relative to the working directory of the child.
#[derive(Debug)]
pub(super) enum Call {
    /// `path` is `None` for a file outside of the working directory.
    Open {
        descriptor: u32,
        path: Option<PathBuf>,
        creates: bool,
        truncates: bool,
    },
    CreateDirectory(PathBuf),
    Append {
        descriptor: u32,
        bytes: Vec<u8>,
    },
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    /// A sync covers only the changes that were complete when it began.
    BeginSync {
        thread: u32,
        descriptor: u32,
    },
    EndSync {
        thread: u32,
    },
    /// A write to the standard error.
    Say(String),
}

/// Runs a test of this program in `root`, with one more environment variable.
pub(super) fn record(test: &str, root: &Path, (variable, value): (&str, &str)) -> Vec<Call> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = Command::new("strace")
        .args([
            "-f",
            "--seccomp-bpf",
            "-qq",
            "-xx",
            "-s4194304",
            "-esignal=none",
            "-e",
            CALLS,
            "-o",
        ])
        .args([file.path(), &std::env::current_exe().unwrap()])
        .args([test, "--exact", "--ignored", "--nocapture"])
        .current_dir(root)
        .env(variable, value)
        .output()
        .expect("this proof needs the program strace: install it");
    assert!(output.status.success(), "{test}: {}", String::from_utf8_lossy(&output.stderr));
    let mut parser = Parser { root: root.canonicalize().unwrap(), ..Parser::default() };
    fs::read_to_string(file).unwrap().lines().for_each(|line| parser.line(line));
    parser.calls
}

#[derive(Default)]
struct Parser {
    root: PathBuf,
    paths: BTreeMap<u32, PathBuf>,
    /// The first half of each thread's call, if another thread has interrupted its line.
    unfinished: BTreeMap<u32, String>,
    calls: Vec<Call>,
}

impl Parser {
    fn line(&mut self, line: &str) {
        let (thread, text) = line.split_once(' ').unwrap();
        let (thread, text) = (thread.parse().unwrap(), text.trim_start());
        if let Some(rest) = text.strip_prefix("fsync(").or(text.strip_prefix("fdatasync(")) {
            let descriptor = rest.split([')', ' ']).next().unwrap().parse().unwrap();
            self.calls.push(Call::BeginSync { thread, descriptor });
        }
        if let Some(begin) = text.strip_suffix(" <unfinished ...>") {
            self.unfinished.insert(thread, begin.to_owned());
            return;
        }
        let text = match text.strip_prefix("<... ").and_then(|rest| rest.split_once('>')) {
            Some((_, end)) => self.unfinished.remove(&thread).unwrap() + end,
            None => text.to_owned(),
        };
        let call = self.call(thread, &text);
        self.calls.extend(call);
    }

    fn call(&mut self, thread: u32, text: &str) -> Option<Call> {
        let (call, result) = text.rsplit_once(" = ")?;
        let result: u32 = result.parse().ok()?;
        let (name, arguments) = call.trim_end().strip_suffix(')').unwrap().split_once('(').unwrap();
        let mut arguments = arguments.split(',').map(str::trim);
        let mut next = || arguments.next().unwrap();
        let has_base = name.ends_with("at") || name.ends_with("at2");
        let mut path = || {
            let base = has_base.then(&mut next).and_then(|base| base.parse::<u32>().ok());
            let name = String::from_utf8(bytes(next())).unwrap();
            base.map_or(&self.root, |base| &self.paths[&base]).join(name)
        };
        let inside = |path: PathBuf| Some(path.strip_prefix(&self.root).ok()?.to_owned());
        Some(match name {
            "open" | "openat" => {
                let mut path = path();
                if path.ends_with("..") {
                    path = path.ancestors().nth(2).unwrap().to_owned();
                }
                self.paths.insert(result, path.clone());
                let (creates, truncates) = (call.contains("O_CREAT"), call.contains("O_TRUNC"));
                Call::Open { descriptor: result, path: inside(path), creates, truncates }
            }
            "mkdir" | "mkdirat" => Call::CreateDirectory(inside(path())?),
            "rename" | "renameat" | "renameat2" => Call::Rename(inside(path())?, inside(path())?),
            "unlink" | "unlinkat" | "rmdir" => Call::Remove(inside(path())?),
            "fsync" | "fdatasync" => Call::EndSync { thread },
            "write" => match (next().parse().unwrap(), bytes(next())[..result as usize].to_vec()) {
                (2, bytes) => Call::Say(String::from_utf8(bytes).unwrap()),
                (descriptor, bytes) => Call::Append { descriptor, bytes },
            },
            _ => panic!("an unknown call: {name}"),
        })
    }
}

/// Decodes `"\x61\x62"`.
fn bytes(quoted: &str) -> Vec<u8> {
    let digit = |digit: u8| char::from(digit).to_digit(16).unwrap() as u8;
    let escapes = quoted.trim_matches('"').as_bytes().chunks(4);
    escapes.map(|escape| digit(escape[2]) * 16 + digit(escape[3])).collect()
}
