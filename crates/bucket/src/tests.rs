//! Tests directories, the S3 client against a scripted server, and the probe.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, net::TcpListener, thread};

use bytes::Bytes;
use conclave_archive::MemoryBucket;
use futures::future::join_all;
use tokio::time::timeout;

use super::*;

#[tokio::test]
async fn files_are_private_and_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("an archive");
    let bucket = open(&format!("file://{}", root.display())).unwrap();
    assert!(bucket.list("a/").await.unwrap().is_empty() && !root.exists());
    bucket.create("a/b/c", "first".into()).await.unwrap();
    fs::File::create(root.join(".staging/left")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    bucket.create("a/b/c", "second".into()).await.unwrap();
    assert_eq!(fs::read_dir(root.join(".staging")).unwrap().count(), 0);
    assert_eq!(bucket.read("a/b/c").await.unwrap().unwrap(), "first");
    let mode = |name| fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["", "a/b", "a/b/c"].map(mode), [0o700, 0o700, 0o600]);
    let [listed] = &bucket.list("a/").await.unwrap()[..] else { panic!() };
    assert_eq!((&*listed.name, listed.size_bytes), ("a/b/c", 5));
    assert_eq!(bucket.folders("").await.unwrap(), ["a"]);
    bucket.create("../outside", Bytes::new()).await.unwrap_err();
    for _ in 0..2 {
        bucket.delete("a/b/c").await.unwrap();
    }
    assert_eq!(bucket.read("a/b/c").await.unwrap(), None);
    assert!(bucket.folders("").await.unwrap().is_empty() && root.exists());
}

fn variables(more: &[(&str, &str)]) -> Vec<(String, String)> {
    let keys = [("AWS_ACCESS_KEY_ID", "id\n"), ("AWS_SECRET_ACCESS_KEY", "hunter2")];
    keys.iter().chain(more).map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn s3(url: &str, more: &[(&str, &str)]) -> Result<Arc<dyn Bucket>, OpenError> {
    open_with(url, &variables(more))
}

/// Each step has words of the expected request, and the status and the body of the answer. The
/// request must lack words that begin with `!`. With the status 0, the body breaks off.
type Steps = Vec<(&'static str, u16, String)>;

fn scripted(steps: Steps) -> Arc<dyn Bucket> {
    scripted_with(steps, None)
}

fn scripted_with(steps: Steps, patience: Option<Patience>) -> Arc<dyn Bucket> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for (words, status, body) in steps {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let is_present = request.contains(words.trim_start_matches('!'));
            assert_ne!(is_present, words.starts_with('!'), "{request}");
            let (status, length) = if status == 0 { (200, 99) } else { (status, body.len()) };
            let headers = format!("connection: close\r\netag: 1\r\ncontent-length: {length}");
            write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").unwrap();
        }
    });
    let variables = variables(&[("AWS_ENDPOINT_URL", &endpoint), ("AWS_ALLOW_HTTP", "true")]);
    open_any("s3://b/p/", &variables, patience).unwrap()
}

#[tokio::test]
async fn no_name_of_another_program_fails_a_listing() {
    let entries = |name| {
        format!(
            "<Contents><Key>p/a/{name}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z\
             </LastModified></Contents>\
             <CommonPrefixes><Prefix>p/a/{name}/</Prefix></CommonPrefixes>"
        )
    };
    let names = ["1", "x//y", "../1", ".", "\u{1}", "&#x0;", "a&#xA;b", "&", "1/", "", "&amp;"];
    let page = format!("<ListBucketResult>{}</ListBucketResult>", names.map(entries).concat());
    let bucket = scripted(vec![("start-after=p%2Fa%2F%21", 200, page.clone()), ("", 200, page)]);
    let listed = bucket.list_after("a/", "a/!").await.unwrap().into_iter().map(|it| it.name);
    assert_eq!(listed.collect::<Vec<_>>(), ["a/1", "a/&"]);
    assert_eq!(bucket.folders("a/").await.unwrap(), ["&", "1"]);
}

#[tokio::test]
async fn an_error_has_the_explanation_of_the_server() {
    for (body, end) in [
        ("<Code>Denied</Code><Message>no &quot;b/p/a/1&quot;.</Message>", "(Denied): no \"b/p/…\""),
        ("<Message>the key hunter2\u{1b} is old\nRequestId:7</Message>", ": the key … is old"),
        (r#"{"error_description": "no such tenant"}"#, ": no such tenant"),
        ("the proxy says no", "Forbidden: the proxy says no"),
        ("<html>hunter2</html>", "403 Forbidden"),
    ] {
        let bucket = scripted(vec![("GET", 403, body.to_owned())]);
        let error = bucket.read("a/1").await.unwrap_err().to_string();
        assert!(error.ends_with(end), "{error}");
    }
}

#[tokio::test]
async fn a_listing_decides_if_the_server_hides_whether_an_object_exists() {
    let empty = "<ListBucketResult></ListBucketResult>".to_owned();
    let bucket = scripted(vec![("HEAD", 403, String::new()), ("after=p%2Fa%2F1", 200, empty)]);
    assert_eq!(bucket.exists("a/12").await, Ok(false));
}

#[tokio::test]
async fn an_upload_has_a_checksum_unless_the_server_refuses_it() {
    let (with, without) = ("x-amz-checksum-sha256: 47DEQ", "!x-amz-checksum");
    let steps = [(with, 200), (with, 400), (without, 200), (without, 200)];
    let after_object_lock = [(without, 400), (with, 200), (with, 200)];
    let all = steps.iter().chain(&after_object_lock);
    let bucket = scripted(all.map(|&(words, code)| (words, code, String::new())).collect());
    for _ in 0..5 {
        bucket.create("a", Bytes::new()).await.unwrap();
    }
}

#[tokio::test]
async fn a_command_outlasts_a_burst_of_failures_but_not_a_refusal() {
    let steps = |codes: &[u16]| codes.iter().map(|code| ("GET", *code, "x".to_owned())).collect();
    let patience = |limit| Some(Patience { limit, report: |_| {} });
    let bucket = scripted_with(steps(&[503, 0, 429, 520, 200, 403]), patience(Duration::MAX));
    assert_eq!(bucket.read("a").await.unwrap().unwrap(), "x");
    assert!(bucket.read("a").await.unwrap_err().to_string().contains("403"));
    let bucket = scripted_with(steps(&[503, 200]), patience(Duration::ZERO));
    assert!(bucket.read("a").await.unwrap_err().to_string().contains("503"));
}

#[tokio::test]
async fn the_bundle_names_a_trusted_certificate_that_has_signed_itself() {
    use conclave_tls::{KeyPair, Protocol, Server, ServerSettings};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let bundle = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/server.pem");
    let key_pair = KeyPair::Files { certificate: bundle.into(), key: bundle.into() };
    let settings = ServerSettings { key_pair, clients: None, protocol: Protocol::default() };
    let server = Server::new(settings, &[]).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = ("AWS_ENDPOINT_URL", &*format!("https://{}", listener.local_addr().unwrap()));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = server.accept(stream).await else { continue };
            stream.read_buf(&mut Vec::with_capacity(4096)).await.unwrap();
            stream.write_all(b"HTTP/1.1 404 X\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
    });
    let error = s3("s3://b", &[endpoint]).unwrap().read("a").await.unwrap_err().to_string();
    assert!(error.contains("AWS_CA_BUNDLE"), "{error}");
    let bucket = s3("s3://b", &[endpoint, ("AWS_CA_BUNDLE", bundle)]).unwrap();
    assert_eq!(bucket.read("a").await, Ok(None));
}

#[tokio::test]
async fn a_listing_has_all_pages_or_fails() {
    let page = |key, more| {
        format!(
            "<ListBucketResult><Contents><Key>p/a/{key}</Key><Size>1</Size><LastModified>\
             2026-01-01T00:00:00Z</LastModified></Contents>{more}</ListBucketResult>"
        )
    };
    let first =
        ("prefix=p%2Fa%2F", 200, page(1, "<NextContinuationToken>t</NextContinuationToken>"));
    let denied = "<Error><Code>ExpiredToken</Code>\n<Token-0>hunter2</Token-0></Error>".to_owned();
    let bucket = scripted(vec![
        first.clone(),
        ("token=t", 200, page(2, "")),
        first,
        ("token=t", 403, denied),
    ]);
    let names = bucket.list("a/").await.unwrap().into_iter().map(|listed| listed.name);
    assert_eq!(names.collect::<Vec<_>>(), ["a/1", "a/2"]);
    let error = bucket.list("a/").await.unwrap_err().to_string();
    assert!(error.ends_with("the server answers 403 Forbidden (ExpiredToken)"), "{error}");
    assert!(!format!("{error} {bucket:?}").contains("hunter2"));
}

#[tokio::test]
async fn a_conflict_counts_as_success_only_if_the_object_exists() {
    for (put, head) in [(412, 200), (409, 404)] {
        let steps = [("if-none-match: *", put), ("HEAD /b/p/a ", head)];
        let bucket = scripted(steps.map(|(words, code)| (words, code, String::new())).into());
        assert_eq!(bucket.create("a", Bytes::new()).await.is_ok(), head == 200);
    }
}

#[test]
fn wrong_urls_and_variables_are_refused_without_their_values() {
    let local = "https://127.0.0.1:1";
    for url in ["", "s3://", "s3://id:hunter2@b", "s3://b/p?hunter2", "s3://b/../c", "file://a"] {
        assert!(matches!(s3(url, &[("AWS_ENDPOINT", local)]), Err(OpenError::Url)), "{url}");
    }
    for wrong in [
        ("AWS_ENDPOINT", "127.0.0.1:1"),
        ("AWS_ENDPOINT", "http://127.0.0.1:1"),
        ("AWS_ENDPOINT", "https://id:hunter2@127.0.0.1:1"),
        ("AWS_REGION", "a b"),
        ("AWS_CA_BUNDLE", "no such file"),
        ("AWS_SESSION_TOKEN", "hunter2\nb"),
    ] {
        let error = s3("s3://b", &[("AWS_ENDPOINT", local), wrong]).unwrap_err().to_string();
        assert!(error.starts_with(wrong.0) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_damaged_key_of_a_service_account_is_not_quoted() {
    let account = |key: &str| {
        format!(r#"{{"private_key":"{key}","private_key_id":"1","client_email":"a@b.example"}}"#)
    };
    let without_backslashes =
        account("-----BEGIN PRIVATE KEY-----nhunter2n-----END PRIVATE KEY-----n");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &without_backslashes).unwrap();
    for (name, value, hint) in [
        ("GOOGLE_SERVICE_ACCOUNT_KEY", without_backslashes, "single quotes"),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", account(r"-----BEGIN hunter2\n"), ""),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", "\"hunter2\"".to_owned(), ""),
        ("GOOGLE_SERVICE_ACCOUNT", file.path().display().to_string(), ""),
    ] {
        let given = variables(&[("GOOGLE_BASE_URL", "https://127.0.0.1:1"), (name, &value)]);
        let error = open_with("gs://b", &given).unwrap_err().to_string();
        // The numbers are the first bytes of the secret.
        let has_secret = error.contains("hunter2") || error.contains("104, 117");
        assert!(error.contains(hint) && !has_secret, "{error}");
    }
}

/// Runs a member for each bucket, and returns whom each of them does not see.
async fn unseen_after(seconds: u64, buckets: [&MemoryBucket; 3]) -> [Vec<u64>; 3] {
    let probes: [Probe; 3] = Default::default();
    let runs = (0..3).map(|id| probes[id].run(buckets[id], 7, id as u64, || 0..3));
    timeout(Duration::from_secs(seconds), join_all(runs)).await.unwrap_err();
    probes.map(|probe| probe.unseen())
}

#[tokio::test(start_paused = true)]
async fn members_notice_another_bucket_even_if_it_is_a_copy() {
    let [shared, other]: [MemoryBucket; 2] = Default::default();
    let split = [vec![2], vec![2], vec![0, 1]];
    assert_eq!(unseen_after(10, [&shared, &shared, &other]).await, split);
    assert!(unseen_after(2_000, [&shared; 3]).await.concat().is_empty());
    assert_eq!(shared.names().len(), 3);
    for name in shared.names() {
        other.set(&name, shared.object(&name));
    }
    assert_eq!(unseen_after(910, [&shared, &shared, &other]).await, split);
}
