//! Tests damaged files. The error must name the damaged page, and the reader must never panic or
//! loop forever.

use conclave_bolt::Error;

use super::{Contents, numbered, read, write};

const PAGE: usize = 4096;

fn sample() -> Vec<u8> {
    write(&Contents::from([
        (b"a".to_vec(), numbered(9000, 20, b"some value")),
        (b"b".to_vec(), numbered(3, 20, &[1; 9000])),
    ]))
}

fn error_of(file: &[u8]) -> String {
    read(file).unwrap_err().to_string()
}

#[test]
fn a_damaged_page_is_named() {
    let file = sample();
    // Damage only pages on which the reader can detect the damage. Skip pages 0 to 2, which contain
    // no data. Also skip the last pages: they contain only values, and values have no checksum.
    for page in 3..100 {
        let mut damaged = file.clone();
        damaged[page * PAGE..][..PAGE].fill(0);
        let error = error_of(&damaged);
        assert!(error.starts_with(&format!("page {page} of the database, at byte ")), "{error}");
    }
}

#[test]
fn one_damaged_meta_page_does_no_harm() {
    let file = sample();
    let whole = read(&file).unwrap();
    for page in 0..2 {
        let mut damaged = file.clone();
        damaged[page * PAGE + 40] ^= 1;
        assert!(read(&damaged).unwrap() == whole);
        damaged[(1 - page) * PAGE + 40] ^= 1;
        assert!(matches!(read(&damaged), Err(Error::Foreign)));
    }
}

#[test]
fn a_file_that_is_cut_off_or_foreign_is_refused() {
    let file = sample();
    for length in [file.len() - 1, file.len() / 2, 2 * PAGE] {
        let expected = format!(
            "the file is cut off: it has {length} bytes, but its pages need {}",
            file.len()
        );
        assert_eq!(error_of(&file[..length]), expected);
    }
    for foreign in [&b""[..], b"hello", &[0; 3 * PAGE], &[0xff; 3 * PAGE], &file[PAGE / 2..]] {
        assert!(matches!(read(foreign), Err(Error::Foreign)));
    }
}

#[test]
fn a_branch_that_refers_to_itself_ends_with_an_error() {
    let file = sample();
    let is_branch = |page: &usize| file[page * PAGE + 8] == 1;
    let branch = (3..file.len() / PAGE).find(is_branch).unwrap();
    for child in [0, branch as u64, 3, u64::MAX, (file.len() / PAGE) as u64] {
        let mut damaged = file.clone();
        // Replace the second child of the branch.
        damaged[branch * PAGE + 16 + 16 + 8..][..8].copy_from_slice(&child.to_le_bytes());
        assert!(matches!(read(&damaged), Err(Error::Damaged { .. })), "child {child}");
    }
}

#[test]
#[ignore = "long: tries every byte"]
fn no_changed_byte_causes_a_panic() {
    let file = write(&Contents::from([
        (b"a".to_vec(), numbered(60, 10, b"some value")),
        (b"b".to_vec(), numbered(1, 10, &[1; 5000])),
    ]));
    for at in 0..file.len() {
        for value in [0, 1, 0xff] {
            let mut damaged = file.clone();
            damaged[at] = value;
            let _ = read(&damaged);
        }
    }
}
