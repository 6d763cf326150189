//! Explains a failed request in one line. The library's own text has the URL and the server's whole
//! answer, and both can contain tokens.

use std::{error::Error, io, iter::successors};

use quick_xml::escape::unescape;

use super::{is_word, listing::element};

/// Maximum number of characters of the server's explanation.
const EXPLANATION_MAX: usize = 400;
/// A longer word is probably a token.
const WORD_MAX: usize = 160;

fn cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let inner = |&error: &&'a (dyn Error + 'static)| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    };
    successors(Some(error), inner).last().unwrap_or(error)
}

/// The status line and the body, if the server has answered. The library has them only in a private
/// type, and in its text.
pub(super) fn answer(error: &(dyn Error + 'static)) -> Option<(String, String)> {
    let text = cause(error).to_string();
    let (status, body) = text.split_once("status code: ")?.1.split_once(':')?;
    Some((status.to_owned(), body.trim().to_owned()))
}

/// The cause of an error, without the texts in `hidden`.
pub(super) fn of(error: &(dyn Error + 'static), hidden: &[&str]) -> String {
    if let Some(tls @ rustls::Error::InvalidCertificate(_)) = cause(error).downcast_ref() {
        let why = conclave_tls::Failure::from(io::Error::other(tls.clone()));
        return format!("{why} (AWS_CA_BUNDLE or SSL_CERT_FILE names the trusted certificates)");
    }
    let Some((status, body)) = answer(error) else {
        let text = cause(error).to_string();
        let start = text.split(['?', '<', '{', '\n']).next().unwrap_or("");
        return without_quotations(&hide(start, hidden));
    };
    let mut text = format!("the server answers {status}");
    if let Some([_, code, _]) = element(&body, "Code").filter(|it| is_word(it[1])) {
        text += &format!(" ({code:.64})");
    }
    let said = explanation(&body).unwrap_or_default();
    // Azure adds the id and the time of the request in further lines.
    let line = said.trim().lines().next().unwrap_or_default().replace(char::is_control, " ");
    let line = hide(&line, hidden);
    let words = line.split_whitespace().map(|word| if word.len() > WORD_MAX { "…" } else { word });
    match words.collect::<Vec<_>>().join(" ").trim_end_matches('.') {
        "" => text,
        line => format!("{text}: {line:.EXPLANATION_MAX$}"),
    }
}

fn hide(text: &str, hidden: &[&str]) -> String {
    let secrets = hidden.iter().filter(|secret| !secret.is_empty());
    secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "…"))
}

/// A parser quotes the input that it refuses, as a string or as a list of bytes. This input can be
/// a private key from a file, which `hidden` does not have.
fn without_quotations(text: &str) -> String {
    match text.split_once(['"', '[']) {
        Some((before, _)) => format!("{before}…"),
        None => text.to_owned(),
    }
}

/// Buckets explain an error in XML, the issuers of credentials in JSON, and proxies in plain text.
fn explanation(body: &str) -> Option<String> {
    if let Some([_, text, _]) = element(body, "Details").or_else(|| element(body, "Message")) {
        return Some(unescape(text).unwrap_or(text.into()).into_owned());
    }
    if let Ok(json) = serde_json::from_str::<serde_json::Value>(body) {
        let places = ["/error_description", "/error/message", "/message"];
        return places.iter().find_map(|place| Some(json.pointer(place)?.as_str()?.to_owned()));
    }
    body.split(['?', '<', '{']).next().map(str::to_owned)
}
