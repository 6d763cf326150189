//! Removes malformed `:authority` fields from the header blocks that a client sends.
//!
//! There is one exception. The Go client 3.5.0 sends a list of endpoints in `:authority`:
//! `#initially=[http://a:2379;http://b:2379]`. This module replaces the list with the first
//! address, `a:2379`, which is what other versions of the client send. Removing the field would be
//! wrong here, because the host name can select a store.
//!
//! In HPACK (RFC 7541), the client and the HTTP/2 library each keep a table of recent header
//! fields. The client can send the index of an entry instead of the whole field. This has two
//! consequences:
//!
//! - A removed field is in the client's table, but not in the library's table. So the indexes
//!   differ. This module records the missing entries, and corrects each index.
//! - A replacement must never be longer than the original field. If it were longer, the library's
//!   table would fill up first, and drop entries that the client still uses.

use http::uri::Authority;

/// The index of the `:authority` field in HPACK's static table.
const AUTHORITY: usize = 1;
/// The index of the newest entry in the client's HPACK table.
const NEWEST: usize = 62;

/// Characters grouped by the length of their Huffman code in bits. Characters with longer codes are
/// not valid in an authority.
const CODES: [&[u8]; 14] = [
    b"",
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// A header block that breaks HPACK's rules.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MalformedBlock;

/// Tracks the authorities in the client's HPACK table, with bit masks. Each table entry has one
/// bit, and the lowest bit belongs to the newest entry. 128 bits are enough: the table has HTTP/2's
/// default size of 4,096 bytes, and each entry takes more than 32 bytes.
#[derive(Debug, Default)]
pub(super) struct Authorities {
    /// Marks the entries that are missing in the HTTP/2 library's table.
    removed: u128,
    /// Marks the entries whose name is `:authority`.
    named: u128,
}

/// The change that this module makes to a header field of the client.
enum Field<'a> {
    AsItIs,
    Removed,
    /// The HTTP/2 library gets an `:authority` with this value instead of the client's field.
    Replaced {
        kind: u8,
        prefix: u32,
        value: String,
    },
    /// The field refers to an entry that has a different index in the HTTP/2 library's table.
    Renumbered {
        kind: u8,
        prefix: u32,
        number: usize,
        texts: &'a [u8],
    },
}

impl Authorities {
    /// Removes malformed authorities from a header block. Returns the new block for the HTTP/2
    /// library, or `None` if the block needs no change.
    pub(super) fn remove_malformed(
        &mut self,
        block: &[u8],
    ) -> Result<Option<Vec<u8>>, MalformedBlock> {
        let (mut rest, mut changed) = (block, None);
        while !rest.is_empty() {
            let from = rest;
            let field = self.field(&mut rest)?;
            if changed.is_none() && !matches!(field, Field::AsItIs) {
                changed = Some(block[..block.len() - from.len()].to_vec());
            }
            let Some(changed) = &mut changed else { continue };
            match field {
                Field::AsItIs => changed.extend_from_slice(&from[..from.len() - rest.len()]),
                Field::Removed => {}
                Field::Replaced { kind, prefix, value } => {
                    put_integer(changed, kind, prefix, AUTHORITY);
                    put_integer(changed, 0, 7, value.len());
                    changed.extend_from_slice(value.as_bytes());
                }
                Field::Renumbered { kind, prefix, number, texts } => {
                    put_integer(changed, kind, prefix, number);
                    changed.extend_from_slice(texts);
                }
            }
        }
        Ok(changed)
    }

    fn field<'a>(&mut self, rest: &mut &'a [u8]) -> Result<Field<'a>, MalformedBlock> {
        let first = rest[0];
        // There are four kinds of fields:
        //
        // - an index of a table entry;
        // - a literal that is added to the table;
        // - a change of the table's size;
        // - a literal that is not added to the table.
        let prefix = match first {
            0x80.. => 7,
            0x40.. => 6,
            0x20.. => 5,
            _ => 4,
        };
        let kind = first >> prefix << prefix;
        let number = integer(rest, prefix)?;
        if prefix == 5 {
            return Ok(Field::AsItIs);
        }
        let is_removed = holds(self.removed, number);
        let mut renumbered = self.renumbered(number);
        if prefix == 7 {
            // The `:authority` in the static table is empty, so it is malformed.
            let is_removed = is_removed || number == AUTHORITY;
            return Ok(match (is_removed, renumbered == number) {
                (true, _) => Field::Removed,
                (false, true) => Field::AsItIs,
                (false, false) => {
                    Field::Renumbered { kind, prefix, number: renumbered, texts: &[] }
                }
            });
        }
        if is_removed {
            renumbered = AUTHORITY;
        }
        let texts = *rest;
        let is_authority = match number {
            0 => Text::take(rest)?.is(b":authority"),
            _ => number == AUTHORITY || holds(self.named, number),
        };
        let value = Text::take(rest)?;
        let is_malformed = is_authority && !value.is_authority();
        let first_endpoint = if is_malformed { value.first_endpoint() } else { None };
        let must_remove = is_malformed && first_endpoint.is_none();
        if prefix == 6 {
            self.removed = self.removed << 1 | u128::from(must_remove);
            self.named = self.named << 1 | u128::from(is_authority);
        }
        if let Some(value) = first_endpoint {
            return Ok(Field::Replaced { kind, prefix, value });
        }
        Ok(match (must_remove, renumbered == number) {
            (true, _) => Field::Removed,
            (false, true) => Field::AsItIs,
            (false, false) => {
                let texts = &texts[..texts.len() - rest.len()];
                Field::Renumbered { kind, prefix, number: renumbered, texts }
            }
        })
    }

    /// Converts an index in the client's HPACK table to the index in the HTTP/2 library's table.
    /// Subtracts 1 for each removed entry that is newer than the entry `number`.
    fn renumbered(&self, number: usize) -> usize {
        match number.checked_sub(NEWEST) {
            Some(age @ 0..128) => number - (self.removed & ((1 << age) - 1)).count_ones() as usize,
            _ => number,
        }
    }
}

/// Whether `bits` marks the entry that has the index `number` in the client's HPACK table.
fn holds(bits: u128, number: usize) -> bool {
    number.checked_sub(NEWEST).is_some_and(|age| age < 128 && bits >> age & 1 == 1)
}

/// An encoded string in a header block.
struct Text<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> Text<'a> {
    fn take(rest: &mut &'a [u8]) -> Result<Self, MalformedBlock> {
        let is_huffman = rest.first().ok_or(MalformedBlock)? & 0x80 != 0;
        let len = integer(rest, 7)?;
        let (bytes, after) = rest.split_at_checked(len).ok_or(MalformedBlock)?;
        *rest = after;
        Ok(Self { is_huffman, bytes })
    }

    fn is(&self, text: &[u8]) -> bool {
        match self.is_huffman {
            true => {
                self.bytes.len() <= text.len()
                    && decoded(self.bytes).is_some_and(|name| name == text)
            }
            false => self.bytes == text,
        }
    }

    /// Whether the HTTP/2 library accepts the string as an authority. The library makes the same
    /// check with `Authority::try_from`.
    fn is_authority(&self) -> bool {
        match self.is_huffman {
            true => decoded(self.bytes).is_some_and(|text| Authority::try_from(text).is_ok()),
            false => Authority::try_from(self.bytes).is_ok(),
        }
    }

    /// The address of the first endpoint, if the string is a list of endpoints from the Go client
    /// 3.5.0.
    fn first_endpoint(&self) -> Option<String> {
        let text = if self.is_huffman { decoded(self.bytes)? } else { self.bytes.to_vec() };
        let list = str::from_utf8(&text).ok()?.strip_prefix("#initially=[")?;
        let endpoint = &list[..list.find([';', ' ', ']'])?];
        let address = endpoint.split_once("://").map_or(endpoint, |(_, address)| address);
        Authority::try_from(address).is_ok().then(|| address.to_owned())
    }
}

/// Decodes a Huffman-coded string. Returns `None` if the string contains characters that are not
/// valid in an authority.
fn decoded(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // Codes of the same length are consecutive numbers. `first` is the lowest code that has `len`
    // bits.
    let (mut code, mut len, mut first) = (0, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| usize::from(byte >> at & 1)))
    {
        first = (first + CODES[len].len()) << 1;
        (code, len) = (code << 1 | bit, len + 1);
        if let Some(&character) = CODES.get(len)?.get(code - first) {
            text.push(character);
            (code, len, first) = (0, 0, 0);
        }
    }
    // The unused bits of the last byte must be ones.
    (len < 8 && code == (1 << len) - 1).then_some(text)
}

/// Decodes an integer that begins in the last `prefix` bits of the first byte.
fn integer(rest: &mut &[u8], prefix: u32) -> Result<usize, MalformedBlock> {
    let (&first, mut after) = rest.split_first().ok_or(MalformedBlock)?;
    let most = (1 << prefix) - 1;
    let mut number = usize::from(first) & most;
    let mut ends = number < most;
    // At most four more bytes can follow the first byte. The HTTP/2 library has the same limit.
    for shift in [0, 7, 14, 21] {
        if ends {
            break;
        }
        let (&next, later) = after.split_first().ok_or(MalformedBlock)?;
        number += usize::from(next & 0x7f) << shift;
        (after, ends) = (later, next & 0x80 == 0);
    }
    *rest = after;
    if ends { Ok(number) } else { Err(MalformedBlock) }
}

fn put_integer(out: &mut Vec<u8>, kind: u8, prefix: u32, number: usize) {
    let most = (1 << prefix) - 1;
    if number < most {
        out.push(kind | number as u8);
        return;
    }
    out.push(kind | most as u8);
    let mut left = number - most;
    while left >= 0x80 {
        out.push(left as u8 | 0x80);
        left >>= 7;
    }
    out.push(left as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `:authority` in the Huffman code of RFC 7541.
    const NAME: [u8; 8] = [0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

    #[test]
    fn huffman_codes_are_decoded() {
        assert_eq!(decoded(&NAME).unwrap(), b":authority");
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&example).unwrap(), b"www.example.com");
        assert_eq!(decoded(&[]).unwrap(), b"");
        // The Huffman codes of `#` and `[` are among the longest in `CODES`.
        assert_eq!(decoded(&[0xff, 0xaf, 0xfd, 0xff]).unwrap(), b"#[");
        for wrong in [&[0xff_u8][..], &[0xff, 0xff, 0xff, 0xff], &[0x00], &[0xff, 0xff, 0x00]] {
            assert_eq!(decoded(wrong), None, "{wrong:x?}");
        }
    }

    #[test]
    fn a_malformed_authority_is_removed_and_later_references_are_adjusted() {
        let mut authorities = Authorities::default();
        // These bytes encode `:method: POST`, `:authority: a` and `x: y`.
        let good = [0x83, 0x41, 1, b'a', 0x40, 1, b'x', 1, b'y'];
        assert_eq!(authorities.remove_malformed(&good), Ok(None));
        // These bytes encode `:method: POST`, `:authority: /` and `z: y`. The client's table now
        // has the entries 62 to 65. Entry 63 is the malformed `:authority: /`, so the HTTP/2
        // library's table does not get it.
        let bad = [0x83, 0x41, 1, b'/', 0x40, 1, b'z', 1, b'y'];
        assert_eq!(
            authorities.remove_malformed(&bad),
            Ok(Some(vec![0x83, 0x40, 1, b'z', 1, b'y']))
        );
        assert_eq!(
            authorities.remove_malformed(&[0x80 | 62, 0x80 | 63, 0x80 | 64]),
            Ok(Some(vec![0x80 | 62, 0x80 | 63]))
        );
        // Each of the next three blocks contains one *literal*: a field that carries its own value.
        // The literal takes the name `:authority` from entry 63 (`0x0f, 48`) or from entry 65
        // (`0x0f, 50`). HPACK does not add this kind of literal to the table.
        assert_eq!(
            authorities.remove_malformed(&[0x0f, 48, 1, b'b']),
            Ok(Some(vec![0x01, 1, b'b']))
        );
        assert_eq!(
            authorities.remove_malformed(&[0x0f, 50, 1, b'b']),
            Ok(Some(vec![0x0f, 49, 1, b'b']))
        );
        assert_eq!(authorities.remove_malformed(&[0x0f, 50, 1, b'/']), Ok(Some(vec![])));
    }

    #[test]
    fn every_encoding_of_an_authority_is_recognized() {
        let texts: [(&[u8], _); 4] =
            [(b"a", false), (b"", true), (b"a/", true), (b"#initially=[unix:///a]", true)];
        let named = [vec![0x40, 10], b":authority".to_vec()].concat();
        let coded = [vec![0x00, 0x88], NAME.to_vec()].concat();
        for name in [&[0x41][..], &[0x01], &[0x11], &named, &coded] {
            for (text, is_removed) in texts {
                let block = [name, &[text.len() as u8], text].concat();
                let expected = is_removed.then(Vec::new);
                assert_eq!(
                    Authorities::default().remove_malformed(&block),
                    Ok(expected),
                    "{block:x?}"
                );
            }
        }
        // The `:authority` in the static table is empty, so it is malformed.
        assert_eq!(
            Authorities::default().remove_malformed(&[0x83, 0x81, 0x84]),
            Ok(Some(vec![0x83, 0x84]))
        );
    }

    #[test]
    fn a_list_of_endpoints_is_replaced_by_its_first_address() {
        let mut authorities = Authorities::default();
        let list = b"#initially=[http://a:1;http://b:2]";
        let listed = [&[0x41, list.len() as u8], &list[..]].concat();
        let replaced = [0x41, 3, b'a', b':', b'1'];
        assert_eq!(authorities.remove_malformed(&listed), Ok(Some(replaced.to_vec())));
        // The HTTP/2 library's table also gets an entry for the replaced field, so later indexes
        // stay the same.
        assert_eq!(authorities.remove_malformed(&[0x40, 1, b'z', 1, b'y']), Ok(None));
        assert_eq!(authorities.remove_malformed(&[0x80 | 62, 0x80 | 63]), Ok(None));
        // This literal is not added to the table.
        let listed = [&[0x01, list.len() as u8], &list[..]].concat();
        let replaced = [0x01, 3, b'a', b':', b'1'];
        assert_eq!(authorities.remove_malformed(&listed), Ok(Some(replaced.to_vec())));
        assert_eq!(authorities.remove_malformed(&[0x80 | 63]), Ok(None));
    }

    #[test]
    fn malformed_blocks_are_reported() {
        let blocks: [&[u8]; 6] = [
            &[0x41],
            &[0x41, 5, b'a'],
            &[0xff],
            &[0xff, 0x80, 0x80, 0x80, 0x80, 0],
            &[0x40, 1],
            &[0x40, 1, b'a'],
        ];
        for block in blocks {
            assert_eq!(
                Authorities::default().remove_malformed(block),
                Err(MalformedBlock),
                "{block:x?}"
            );
        }
    }
}
