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

fn s3(url: &str, more: &[(&str, &str)]) -> Result<Arc<dyn Bucket>, OpenError> {
    let keys = [("AWS_ACCESS_KEY_ID", "id\n"), ("AWS_SECRET_ACCESS_KEY", "hunter2")];
    let all = keys.iter().chain(more).map(|&(name, value)| (name.to_owned(), value.to_owned()));
    open_with(url, &all.collect::<Vec<_>>())
}

/// Each step has words of the expected request, and the status and the body of the answer.
fn scripted(steps: Vec<(&'static str, u16, String)>) -> Arc<dyn Bucket> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for (words, status, body) in steps {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            assert!(request.contains(words), "{request}");
            let headers = format!("connection: close\r\ncontent-length: {}", body.len());
            write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").unwrap();
        }
    });
    s3("s3://b/p/", &[("AWS_ENDPOINT_URL", &endpoint), ("AWS_ALLOW_HTTP", "true")]).unwrap()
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
        ("AWS_SESSION_TOKEN", "hunter2\nb"),
    ] {
        let error = s3("s3://b", &[("AWS_ENDPOINT", local), wrong]).unwrap_err().to_string();
        assert!(error.starts_with(wrong.0) && !error.contains("hunter2"), "{error}");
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
