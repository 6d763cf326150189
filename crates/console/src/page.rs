//! Serves the files of the console, which is a web page. The files are part of the binary, and the
//! browser gets them unchanged.
//!
//! The response headers forbid the page to exchange data with other servers. They also forbid
//! inline scripts. So a script in the value of a key cannot run, even if the page renders the value
//! as HTML by mistake.

mod objects;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap, HeaderName,
    HeaderValue, IF_NONE_MATCH, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use tonic::body::Body;

/// The path of the console. All its files are below this path.
const FOLDER: &str = "/console/";
/// The file that is served for the path [`FOLDER`] itself.
const INDEX: &str = "index.html";

/// Embeds files of the folder `page` in the binary.
macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_bytes!(concat!("../page/", $name)))),*]
    };
}

/// All files with their contents.
static FILES: &[(&str, &[u8])] = files![
    "icon.svg",
    "index.html",
    "keys.css",
    "main.js",
    "parts.css",
    "parts/address.js",
    "parts/bytes.js",
    "parts/changes.js",
    "parts/chart.js",
    "parts/commands.js",
    "parts/copy.js",
    "parts/current.js",
    "parts/dialog.js",
    "parts/diff.js",
    "parts/dom.js",
    "parts/focus.js",
    "parts/json.js",
    "parts/problem.js",
    "parts/request.js",
    "parts/rows.js",
    "parts/session.js",
    "parts/table.js",
    "parts/text.js",
    "parts/units.js",
    "parts/value.js",
    "style.css",
    "views.css",
    "views/busy.js",
    "views/cluster.js",
    "views/comparison.js",
    "views/create.js",
    "views/dangers.js",
    "views/editor.js",
    "views/fleet.js",
    "views/held.js",
    "views/history.js",
    "views/key-list.js",
    "views/key.js",
    "views/keys.js",
    "views/nodes.js",
    "views/now.js",
    "views/permitted.js",
    "views/read-key.js",
    "views/report.js",
    "views/write.js",
];

/// The value of the HTTP header `ETag` for each file. It changes when the content of the file
/// changes.
static TAGS: LazyLock<Vec<HeaderValue>> = LazyLock::new(|| {
    let tag = |(name, content): &(&str, &[u8])| {
        let mut hasher = DefaultHasher::new();
        (name, content).hash(&mut hasher);
        let tag = format!("\"{:016x}\"", hasher.finish());
        HeaderValue::from_str(&tag).unwrap_or_else(|_| HeaderValue::from_static("\"\""))
    };
    FILES.iter().map(tag).collect()
});

const HEADERS: [(HeaderName, HeaderValue); 4] = [
    (
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
             'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'; trusted-types 'none'",
        ),
    ),
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    // The browser keeps the files, but asks each time whether they have changed.
    (CACHE_CONTROL, HeaderValue::from_static("no-cache")),
];

/// The content type of a file, according to the extension of its name.
fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map_or("", |(_, end)| end) {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => "application/octet-stream",
    }
}

/// Whether `path` is also served on the metrics addresses. These addresses are often less protected
/// than the client port. So the console shows only the state of the cluster on these addresses.
pub fn is_served_with_metrics(path: &str) -> bool {
    let calls = [
        "/v3/console/caller",
        "/v3/console/fleet",
        "/v3/console/now",
        "/v3/console/series",
        "/v3/auth/authenticate",
    ];
    let is_file = serves(path) && path.strip_prefix(FOLDER) != Some(objects::NAME);
    is_file || calls.contains(&path)
}

fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text.into())));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Whether a path belongs to the console.
pub fn serves(path: &str) -> bool {
    path.starts_with(FOLDER) || path == FOLDER.trim_end_matches('/')
}

/// Answers a request for a path that the console [`serves`].
pub async fn answer(request: Request<Body>) -> Response<Body> {
    match request.uri().path().strip_prefix(FOLDER) {
        Some(objects::NAME) => objects::answer(request).await,
        Some(name) => file(request.method(), name, request.headers()),
        None => {
            let mut response = plain(StatusCode::FOUND, "see console/\n");
            // A relative address also works behind a proxy that adds a prefix to the path.
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
            response
        }
    }
}

fn file(method: &Method, name: &str, headers: &HeaderMap) -> Response<Body> {
    let name = if name.is_empty() { INDEX } else { name };
    let Some(at) = FILES.iter().position(|(known, _)| *known == name) else {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    // Answer `HEAD` like `GET`: hyper removes the body.
    if method != Method::GET && method != Method::HEAD {
        let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return response;
    }
    let tag = &TAGS[at];
    let known = headers.get(IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    let is_known = known.is_some_and(|known| {
        known
            .split(',')
            .any(|known| known.trim().trim_start_matches("W/").as_bytes() == tag.as_bytes())
    });
    let content = if is_known { &[][..] } else { FILES[at].1 };
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(content))));
    if is_known {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    let headers = response.headers_mut();
    headers.extend(HEADERS.map(|(name, value)| (Some(name), value)));
    headers.insert(ETAG, tag.clone());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type(name)));
    response
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// The names of all files in a folder, relative to the folder `page`.
    fn files_in(folder: &Path, prefix: &str, found: &mut BTreeSet<String>) {
        for entry in fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            let name = format!("{prefix}{}", entry.file_name().to_str().unwrap());
            if entry.file_type().unwrap().is_dir() {
                files_in(&entry.path(), &format!("{name}/"), found);
            } else {
                found.insert(name);
            }
        }
    }

    #[test]
    fn the_table_contains_every_file_of_the_page() {
        let mut expected = BTreeSet::new();
        files_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("page"), "", &mut expected);
        let listed: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(listed, expected);
        assert!(listed.iter().all(|name| content_type(name) != "application/octet-stream"));
    }

    #[test]
    fn a_browser_that_has_the_file_gets_no_content() {
        let ask = |headers: &HeaderMap| file(&Method::GET, "", headers);
        let first = ask(&HeaderMap::new());
        assert_eq!(first.status(), 200);
        let mut known = HeaderMap::new();
        known.insert(IF_NONE_MATCH, first.headers()[ETAG].clone());
        assert_eq!(ask(&known).status(), 304);
        known.insert(IF_NONE_MATCH, HeaderValue::from_static("\"other\""));
        assert_eq!(ask(&known).status(), 200);
    }
}
