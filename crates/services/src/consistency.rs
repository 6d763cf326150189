//! Reads the metadata `conclave-consistency`, with which a client chooses the consistency of a
//! read. Also writes the metadata of the answer. `docs/consistency.md` explains the levels to
//! users.

use std::time::Duration;

use conclave_config::flags::parse_duration;
use conclave_tasks::Consistency;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Response, Status};

/// The metadata with which a client chooses the consistency of a read.
pub const CONSISTENCY: &str = "conclave-consistency";

/// Key of the response metadata that says how fresh the answer is. If the value is `500ms`, the
/// answer contains every write that was acknowledged at least 500 ms before the client sent the
/// request.
const FRESH_WITHIN: &str = "conclave-fresh-within";

/// The error if the metadata does not name a valid consistency level.
const LEVELS: &str = "unknown level: use linearizable, session=REVISION, bounded=DURATION (above \
                      zero, for example 500ms) or stale";

/// Returns the level that the client has chosen, or `None` if the request has no such metadata.
pub(super) fn chosen_level(metadata: &MetadataMap) -> Result<Option<Consistency>, Status> {
    let refuse = |why| Status::invalid_argument(format!("{CONSISTENCY}: {why}"));
    let mut given = metadata.get_all(CONSISTENCY).iter();
    let Some(first) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(refuse("given more than once"));
    }
    // If the metadata is not text, use an empty text, which is not a valid level.
    let level = parse(first.to_str().unwrap_or_default());
    level.map(Some).ok_or_else(|| refuse(LEVELS))
}

fn parse(text: &str) -> Option<Consistency> {
    match text.split_once('=') {
        None if text == "linearizable" => Some(Consistency::Linearizable),
        None if text == "stale" => Some(Consistency::Stale),
        Some(("session", revision)) => {
            revision.parse().ok().filter(|revision| *revision >= 0).map(Consistency::Session)
        }
        Some(("bounded", age)) => {
            parse_duration(age).filter(|age| !age.is_zero()).map(Consistency::Bounded)
        }
        _ => None,
    }
}

/// The error for a session with a revision that the store has never had.
pub(super) fn unknown_revision(asked: i64, newest: i64) -> Status {
    Status::out_of_range(format!(
        "{CONSISTENCY}: the newest revision is {newest}, not {asked}: a session needs a revision \
         from an answer of the same store"
    ))
}

/// Adds metadata that says how fresh the answer is. If the age is unknown, adds nothing.
pub(super) fn with_freshness<T>(
    mut response: Response<T>,
    fresh_within: Option<Duration>,
) -> Response<T> {
    // Round up, because the answer must not look fresher than it is.
    let text = fresh_within.map(|age| format!("{}ms", age.as_nanos().div_ceil(1_000_000)));
    if let Some(value) = text.and_then(|text| AsciiMetadataValue::try_from(text).ok()) {
        response.metadata_mut().insert(FRESH_WITHIN, value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(values: &[&'static str]) -> Result<Option<Consistency>, String> {
        let mut metadata = MetadataMap::new();
        for value in values {
            metadata.append(CONSISTENCY, AsciiMetadataValue::from_static(value));
        }
        chosen_level(&metadata).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn each_level_has_one_notation() {
        assert_eq!(chosen(&[]), Ok(None));
        let cases = [
            ("linearizable", Consistency::Linearizable),
            ("session=0", Consistency::Session(0)),
            ("session=9223372036854775807", Consistency::Session(i64::MAX)),
            ("bounded=500ms", Consistency::Bounded(Duration::from_millis(500))),
            ("bounded=2s", Consistency::Bounded(Duration::from_secs(2))),
            ("stale", Consistency::Stale),
        ];
        for (text, expected) in cases {
            assert_eq!(chosen(&[text]), Ok(Some(expected)), "{text}");
        }
    }

    #[test]
    fn other_texts_are_refused_with_the_allowed_ones() {
        let wrong = "|strong|Stale|stale |stale=1|linearizable=|session|session=|session=-1\
            |session=1.5|session=9223372036854775808\
            |bounded|bounded=|bounded=500|bounded=0|bounded=0s|bounded=-1s";
        for text in wrong.split('|') {
            assert_eq!(chosen(&[text]), Err(format!("{CONSISTENCY}: {LEVELS}")), "{text}");
        }
        let twice = chosen(&["stale", "stale"]);
        assert_eq!(twice, Err("conclave-consistency: given more than once".to_owned()));
    }

    #[test]
    fn an_answer_never_looks_fresher_than_it_is() {
        let told = |nanos| {
            let response = with_freshness(Response::new(()), Some(Duration::from_nanos(nanos)));
            response.metadata().get(FRESH_WITHIN).unwrap().to_str().unwrap().to_owned()
        };
        assert_eq!([0, 1, 1_000_000, 1_000_001].map(told), ["0ms", "1ms", "1ms", "2ms"]);
        assert!(with_freshness(Response::new(()), None).metadata().is_empty());
    }
}
