//! Calls the JSON gateway of a node on this machine.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// Maximum time to wait for an answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// A client of the gateway.
#[derive(Clone, Debug)]
pub struct Gateway {
    port: u16,
    store: String,
    token: Option<String>,
}

/// Encodes bytes as the gateway does.
pub fn encoded(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Decodes a base64 field of the gateway's answer. The gateway leaves out empty fields, so a
/// missing field gives an empty vector.
///
/// # Errors
/// If the text is not valid base64.
pub fn decoded(field: &Value) -> Result<Vec<u8>> {
    STANDARD.decode(field.as_str().unwrap_or_default()).context("decoding bytes of the gateway")
}

impl Gateway {
    /// A client of the node with this client port, for the store `default`.
    pub fn new(port: u16) -> Self {
        Self { port, store: "default".to_owned(), token: None }
    }

    /// A client for another store of the same node.
    #[must_use]
    pub fn store(&self, name: &str) -> Self {
        Self { store: name.to_owned(), ..self.clone() }
    }

    /// A client that has logged in as a user.
    ///
    /// # Errors
    /// If the node refuses the login.
    pub fn login(&self, user: &str, password: &str) -> Result<Self> {
        let answer =
            self.call("auth/authenticate", &json!({"name": user, "password": password}))?;
        let token = answer["token"].as_str().context("an answer without a token")?.to_owned();
        Ok(Self { token: Some(token), ..self.clone() })
    }

    /// Calls a method, for example `kv/range`, and returns its answer.
    ///
    /// # Errors
    /// If the node does not answer, or answers with an error.
    pub fn call(&self, method: &str, request: &Value) -> Result<Value> {
        let answer = minreq::post(format!("http://127.0.0.1:{}/v3/{method}", self.port))
            .with_header("conclave-store", &self.store)
            .with_headers(self.token.iter().map(|token| ("Authorization", token)))
            .with_body(request.to_string())
            .with_timeout(PATIENCE.as_secs())
            .send()?;
        let body = answer.as_str()?;
        ensure!(answer.status_code == 200, "{method} failed: {body}");
        serde_json::from_str(body).with_context(|| format!("the answer of {method}: {body}"))
    }

    /// Writes a key.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let request = json!({"key": encoded(key), "value": encoded(value)});
        self.call("kv/put", &request).map(drop)
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.call("kv/deleterange", &json!({"key": encoded(key)})).map(drop)
    }

    /// The value of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        let answer = self.call("kv/range", &json!({"key": encoded(key)}))?;
        answer["kvs"].get(0).map(|found| decoded(&found["value"])).transpose()
    }
}
