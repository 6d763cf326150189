//! Tests unusual request bodies: incomplete bodies, bodies with extra data, and many large bodies
//! at the same time.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use conclave_api::etcdserverpb::{LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchRequest};
use conclave_platform::net::TcpStream;
use expect_test::expect;
use futures::future::join_all;
use http::{HeaderMap, Request};
use prost::Message;

use crate::backend::{Running, lines, start, told};

const PUT: &str = "/etcdserverpb.KV/Put";

/// Encodes a message as gRPC sends it: a prefix of five bytes, then the message.
pub(crate) fn framed(message: &impl Message) -> Vec<u8> {
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len().try_into().unwrap());
    message.encode(&mut frame).unwrap();
    frame
}

/// Sends the bytes of a request body unchanged. Returns a text with the length of the response
/// body, followed by the gRPC status.
async fn ask(running: &Running, path: &str, body: Vec<u8>) -> String {
    let stream = TcpStream::connect(running.server.client_addr()).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request =
        Request::post(format!("http://127.0.0.1{path}")).header("content-type", "application/grpc");
    let (response, mut sending) = client.send_request(request.body(()).unwrap(), false).unwrap();
    sending.send_data(Bytes::from(body), true).unwrap();
    let answer = async {
        let (head, mut answer) = response.await.unwrap().into_parts();
        let mut answered = 0;
        while let Some(data) = answer.data().await {
            answered += data.unwrap().len();
        }
        let trailers = answer.trailers().await.unwrap().unwrap_or(head.headers);
        format!("{answered} bytes, then {}", status(&trailers))
    };
    tokio::time::timeout(Duration::from_secs(5), answer)
        .await
        .unwrap_or_else(|_| "the response did not end".to_owned())
}

fn status(headers: &HeaderMap) -> String {
    let [code, message] = ["grpc-status", "grpc-message"]
        .map(|name| headers.get(name).map_or("", |value| value.to_str().unwrap()));
    format!("{code} {}", message.replace("%20", " "))
}

#[testbed::test]
async fn an_incomplete_body_is_an_error_without_effect() {
    let running = start(|_| {});
    let put = framed(&PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
    let (renewal, watch) =
        (framed(&LeaseKeepAliveRequest { id: 7 }), framed(&WatchRequest::default()));
    let mut answers = Vec::new();
    for cut in [3, 5, 6] {
        answers.push(ask(&running, PUT, put[..cut].to_vec()).await);
        answers.push(ask(&running, PUT, [&put, &put[..cut]].concat()).await);
        let streams = [
            ("/etcdserverpb.Lease/LeaseKeepAlive", &renewal),
            ("/etcdserverpb.Watch/Watch", &watch),
        ];
        for (path, request) in streams {
            answers.push(ask(&running, path, [request, &renewal[..cut]].concat()).await);
        }
    }
    answers.push(ask(&running, PUT, [&put[..], &put].concat()).await);
    answers.push(ask(&running, PUT, Vec::new()).await);
    expect![[r#"
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        17 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        17 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        17 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 Unexpected EOF decoding stream.
        0 bytes, then 13 More than one request message.
        0 bytes, then 13 Missing request message.
    "#]]
    .assert_eq(&lines(answers));
    let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    assert_eq!(running.kv().range(get).await.unwrap().into_inner().count, 0);
    running.server.shutdown().await;
}

#[testbed::test]
async fn hundreds_of_large_writes_may_arrive_at_once_on_one_connection() {
    let running = start(|_| {});
    let kv = running.kv();
    // The requests have no key. The server reads each request completely and then refuses it, so
    // the test stores nothing.
    let write = PutRequest { value: vec![0; 1_000_000].into(), ..PutRequest::default() };
    let writes = (0..400).map(|_| {
        let (mut kv, write) = (kv.clone(), write.clone());
        async move { told(kv.put(write).await) }
    });
    let mut answers = join_all(writes).await;
    answers.dedup();
    assert_eq!(answers, ["InvalidArgument: etcdserver: key is not provided"]);
    running.server.shutdown().await;
}
