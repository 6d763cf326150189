//! Limits what a YAML file can cost. Each reader of YAML checks its text here before it loads it.
//!
//! The loader copies a value for each alias, so a file of 260 KB can fill gigabytes.

use std::collections::BTreeMap;

use saphyr::ScanError;
use saphyr_parser::{Event, Parser};

/// Maximum size of a file. This is enough for 10,000 stores with their authorities.
pub const FILE_BYTES_MAX: u64 = 32 << 20;
/// Maximum size of the loaded documents, with all the copies for anchors and aliases.
const LOADED_BYTES_MAX: usize = 128 << 20;
/// The approximate size of a loaded value without its text.
const VALUE_BYTES: usize = 128;
/// Maximum nesting of lists and mappings.
const DEPTH_MAX: usize = 16;

/// Refuses a text that would exhaust the memory or the stack. This check copies no value.
///
/// # Errors
/// The place at which the text exceeds a limit, or is malformed.
pub fn check_size(text: &str) -> Result<(), ScanError> {
    // The bytes of the documents so far, and those of the loader's own copy of each anchor.
    let mut document_bytes = 0;
    let mut anchor_bytes = 0;
    // The anchor of each open list or mapping, and `document_bytes` at its start.
    let mut open = Vec::new();
    let mut anchors = BTreeMap::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event?;
        let before = document_bytes;
        document_bytes += match &event {
            Event::Alias(anchor) => anchors.get(anchor).copied().unwrap_or(VALUE_BYTES),
            other => VALUE_BYTES + text_bytes(other),
        };
        let ended = match event {
            Event::Scalar(_, _, anchor, _) => Some((anchor, before)),
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, before));
                None
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop(),
            _ => None,
        };
        // The parser gives the number 0 to a value without an anchor.
        if let Some((anchor @ 1.., start)) = ended {
            anchors.insert(anchor, document_bytes - start);
            anchor_bytes += document_bytes - start;
        }
        if open.len() > DEPTH_MAX {
            return Err(ScanError::new(span.start, format!("more than {DEPTH_MAX} levels")));
        }
        if document_bytes + anchor_bytes > LOADED_BYTES_MAX {
            let why = format!(
                "the values need more than {} MiB, with a copy for each alias: use fewer or \
                 shorter values",
                LOADED_BYTES_MAX >> 20
            );
            return Err(ScanError::new(span.start, why));
        }
    }
    Ok(())
}

/// The tag counts too, because `%TAG` lets a short tag stand for a long text.
fn text_bytes(event: &Event<'_>) -> usize {
    let (text, tag) = match event {
        Event::Scalar(text, _, _, tag) => (&**text, tag),
        Event::SequenceStart(_, tag) | Event::MappingStart(_, tag) => ("", tag),
        _ => return 0,
    };
    text.len() + tag.as_ref().map_or(0, |tag| tag.handle.len() + tag.suffix.len())
}
