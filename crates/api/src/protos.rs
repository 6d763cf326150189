//! Reads and hashes the `.proto` files, to detect outdated generated code.
//!
//! The generator stores the hash with the generated code. A test fails if the files no longer match
//! the stored hash. The test does not generate the code itself, because that would need many
//! dependencies.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// Reads all `.proto` files in `folder` and its subfolders. The result maps the relative path of
/// each file to the file's contents.
pub(crate) fn read(folder: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut protos = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            let inner = read(&entry.path())?;
            protos.extend(inner.into_iter().map(|(path, text)| (format!("{name}/{path}"), text)));
        } else if name.ends_with(".proto") {
            protos.insert(name, fs::read_to_string(entry.path())?);
        }
    }
    Ok(protos)
}

/// The FNV-1a hash of these files. Line endings do not influence the hash, because git can convert
/// line endings.
pub(crate) fn hash(protos: &BTreeMap<String, String>) -> u64 {
    let lines =
        protos.iter().flat_map(|(path, text)| [path.as_str()].into_iter().chain(text.lines()));
    lines.flat_map(|line| line.bytes().chain(*b"\n")).fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generated_code_belongs_to_the_proto_files() {
        let protos = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("proto")).unwrap();
        let expected = include_str!("generated/protos.hash").trim();
        let found = format!("{:016x}", hash(&protos));
        assert_eq!(found, expected, "a .proto file has changed: run `cargo xtask protos`");
    }
}
