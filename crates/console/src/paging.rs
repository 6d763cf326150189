//! Reads the parameters of list requests: the limits, and `page`, which selects a page of the list.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use tonic::Status;

/// Maximum number of rows in one answer.
pub(super) const ROWS_MAX: u32 = 1_000;
/// Number of rows if the request sets no limit.
const ROWS_DEFAULT: u32 = 100;
/// Maximum number of bytes of each value in a list.
const EXCERPT_BYTES_MAX: u32 = 1_024;

/// Returns the limit that a request sets, or an error if it exceeds the maximum.
fn checked(name: &str, value: u32, max: u32) -> Result<usize, Status> {
    if value > max {
        return Err(Status::invalid_argument(format!("{name}: the maximum is {max}")));
    }
    Ok(value as usize)
}

/// Returns the maximum number of rows for the answer to a request.
pub(super) fn rows_max(limit: u32) -> Result<usize, Status> {
    checked("limit", if limit == 0 { ROWS_DEFAULT } else { limit }, ROWS_MAX)
}

/// Returns the maximum number of details in each row of the answer. For example, the details of a
/// lease are its keys. By default, a row has no details.
pub(super) fn details_max(name: &str, limit: u32) -> Result<usize, Status> {
    checked(name, limit, ROWS_MAX)
}

/// Returns the maximum number of bytes that the answer shows of each value.
pub(super) fn excerpt_bytes_max(limit: u32) -> Result<usize, Status> {
    checked("value_limit", limit, EXCERPT_BYTES_MAX)
}

fn unknown_page() -> Status {
    Status::invalid_argument("page: use the value of next_page from the previous answer")
}

/// Reads the parameter `page` of a list whose pages are identified by numbers. Returns `None` for
/// the first page.
pub(super) fn numbers<const COUNT: usize>(page: &str) -> Result<Option<[i64; COUNT]>, Status> {
    if page.is_empty() {
        return Ok(None);
    }
    let numbers: Result<Vec<i64>, _> = page.split('.').map(str::parse).collect();
    let numbers = numbers.ok().and_then(|numbers| numbers.try_into().ok());
    numbers.map(Some).ok_or_else(unknown_page)
}

/// Reads the parameter `page` of a list whose pages are identified by their first key. Returns
/// `None` for the first page.
pub(super) fn key(page: &str) -> Result<Option<Bytes>, Status> {
    if page.is_empty() {
        return Ok(None);
    }
    let key = URL_SAFE_NO_PAD.decode(page).map_err(|_| unknown_page())?;
    Ok(Some(key.into()))
}

/// Returns the parameter `page` for the page that begins at this key.
pub(super) fn page_of_key(key: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(key)
}

/// Reads the parameter `page` of a list whose pages are identified by a revision and a key. Returns
/// `None` for the first page. The page's list of keys also writes this form, with the revision 0,
/// to read some rows again.
pub(super) fn revision_and_key(page: &str) -> Result<Option<(i64, Bytes)>, Status> {
    if page.is_empty() {
        return Ok(None);
    }
    let (revision, at) = page.split_once('.').ok_or_else(unknown_page)?;
    let revision = revision.parse().map_err(|_| unknown_page())?;
    Ok(Some((revision, key(at)?.unwrap_or_default())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_read_as_they_were_written_and_all_others_are_refused() {
        assert_eq!(numbers::<2>("").unwrap(), None);
        assert_eq!(numbers("7.-1").unwrap(), Some([7, -1]));
        assert_eq!(key(&page_of_key(b"a/\xff")).unwrap().unwrap(), b"a/\xff"[..]);
        let page = format!("9.{}", page_of_key(b"k"));
        assert_eq!(revision_and_key(&page).unwrap(), Some((9, "k".into())));
        for page in ["x", "7", "7.8.9", "."] {
            assert!(numbers::<2>(page).is_err(), "{page}");
        }
        assert!(key("%").is_err() && revision_and_key("x.y").is_err());
    }

    #[test]
    fn limits_have_a_default_and_a_maximum() {
        assert_eq!(rows_max(0).unwrap(), 100);
        assert_eq!(rows_max(1_000).unwrap(), 1_000);
        assert_eq!(rows_max(1_001).unwrap_err().message(), "limit: the maximum is 1000");
        assert_eq!(details_max("keys_limit", 0).unwrap(), 0);
        assert!(excerpt_bytes_max(1_025).is_err());
    }
}
