//! Removes the objects of other programs from a listing if `object_store` cannot read their names.
//! That library fails the whole listing for one name such as `a//b`, or with a control character.

use object_store::path::Path;
use quick_xml::escape::unescape;

/// The elements of a listing, each with the element of its name, and whether it is a folder. The
/// first two belong to S3 and Google Cloud Storage, the others to Azure.
const ENTRIES: [(&str, &str, bool); 4] = [
    ("Contents", "Key", false),
    ("CommonPrefixes", "Prefix", true),
    ("Blob", "Name", false),
    ("BlobPrefix", "Name", true),
];

/// Whether a URL with this query asks for a listing.
pub(super) fn is_request(query: &str) -> bool {
    query.split('&').any(|pair| matches!(pair, "list-type=2" | "comp=list"))
}

/// Splits a text at its first element `tag`: the text before it, in it, and after it. An XML parser
/// is of no use here, because servers send characters that XML forbids.
pub(super) fn element<'a>(text: &'a str, tag: &str) -> Option<[&'a str; 3]> {
    let (before, rest) = text.split_once(&format!("<{tag}>"))?;
    let (inside, after) = rest.split_once(&format!("</{tag}>"))?;
    Some([before, inside, after])
}

pub(super) fn without_unusable_names(page: &[u8]) -> String {
    let mut page = String::from_utf8_lossy(page).into_owned();
    for (tag, name_tag, is_folder) in ENTRIES {
        let (mut kept, mut rest) = (String::new(), &*page);
        while let Some([before, entry, after]) = element(rest, tag) {
            let stays = element(entry, name_tag).is_some_and(|[_, it, _]| is_usable(it, is_folder));
            kept += if stays { &rest[..rest.len() - after.len()] } else { before };
            rest = after;
        }
        page = kept + rest;
    }
    page
}

/// Whether the library reads a name, and does not turn it into another one.
fn is_usable(escaped: &str, is_folder: bool) -> bool {
    let Ok(name) = unescape(escaped) else { return false };
    let path = name.strip_suffix('/').filter(|_| is_folder).unwrap_or(&name);
    name.trim_end() == name && Path::parse(path).is_ok_and(|parsed| parsed.as_ref() == path)
}
