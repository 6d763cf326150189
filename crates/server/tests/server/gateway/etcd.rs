//! Compares the gateway with etcd's recorded answers.

use serde_json::{Value, json};

use super::Http;
use crate::backend::start;

const RECORDED: &str = include_str!("../../../testdata/gateway.txt");

/// Removes those fields of the response header that differ between clusters.
fn without_ids(mut body: Value) -> Value {
    match &mut body {
        Value::Object(fields) => {
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                header.retain(|name, _| name == "revision");
            }
            fields.values_mut().for_each(|value| *value = without_ids(value.take()));
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|value| *value = without_ids(value.take()));
        }
        _ => {}
    }
    body
}

fn values(text: &str) -> Vec<Value> {
    let values = serde_json::Deserializer::from_str(text).into_iter();
    let values: Result<_, _> = values.collect();
    values.unwrap_or_else(|_| vec![text.trim_end().into()])
}

/// Whether an answer is equal to etcd's recorded answer. Only the error texts of the JSON parser
/// may differ.
fn matches(answer: &Value, recorded: &Value) -> bool {
    if answer == recorded {
        return true;
    }
    let Some(text) = recorded["message"].as_str() else { return false };
    // Conclave's errors have a field `error`, as in etcd 3.5, with the same text as `message`. The
    // recorded errors lack this field, because they come from etcd 3.7.
    let own = answer["message"].as_str().unwrap_or_default();
    let is_of_parser = ["proto: ", "invalid character ", "unexpected EOF"]
        .iter()
        .any(|start| text.starts_with(start));
    let expected = json!({"code": recorded["code"], "message": own, "error": own});
    *answer == expected && !own.is_empty() && (own == text || is_of_parser)
}

#[testbed::test]
async fn the_same_requests_get_the_same_answers_as_from_etcd() {
    let running = start(|_| {});
    let mut http = Http::connect(running.server.client_addr()).await;
    let (mut compared, mut different) = (0, String::new());
    let mut lines = RECORDED.lines().peekable();
    while let Some(line) = lines.next() {
        let Some(recorded) = lines.next_if(|next| next.starts_with("    ")) else { continue };
        let (method, rest) = line.split_once(' ').unwrap();
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        http.request(method, path, "", body).await;
        let head = http.head().await;
        let answer = http.body(&head).await;
        let (status, expected) = recorded.trim().split_once(' ').unwrap_or((recorded.trim(), ""));
        let answers: Vec<_> = values(&answer).into_iter().map(without_ids).collect();
        let expected = values(expected);
        compared += 1;
        if head.status.to_string() != status
            || answers.len() != expected.len()
            || !answers.iter().zip(&expected).all(|(answer, expected)| matches(answer, expected))
        {
            different += &format!("{line}\n{recorded}\n  > {} {answer}\n", head.status);
        }
    }
    assert!(compared > 100, "only {compared} requests");
    assert!(different.is_empty(), "{different}");
    running.server.shutdown().await;
}
