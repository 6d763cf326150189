//! Keeps objects in S3, Google Cloud Storage or Azure Blob Storage.

use std::{error::Error, fmt, iter::successors, str::FromStr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use conclave_archive::{Bucket, BucketError, Listed, Time};
use futures::TryStreamExt as _;
use object_store::{
    ClientOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig, aws::AmazonS3Builder,
    azure::MicrosoftAzureBuilder, gcp::GoogleCloudStorageBuilder, path::Path, prefix::PrefixStore,
};

use crate::OpenError;

/// The time for one request with its body, unless a variable such as `AWS_TIMEOUT` sets another.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The callers try again by themselves, so a failure should reach them soon.
const RETRIES_MAX: usize = 3;
/// The variables that name the server, each with the variable that allows plain HTTP.
const ENDPOINTS: [(&str, &str); 5] = [
    ("AWS_ENDPOINT", "AWS_ALLOW_HTTP"),
    ("AWS_ENDPOINT_URL", "AWS_ALLOW_HTTP"),
    ("AWS_ENDPOINT_URL_S3", "AWS_ALLOW_HTTP"),
    ("AZURE_ENDPOINT", "AZURE_ALLOW_HTTP"),
    ("AZURE_STORAGE_ENDPOINT", "AZURE_ALLOW_HTTP"),
];

pub(crate) struct Cloud(PrefixStore<Box<dyn ObjectStore>>);

/// Leaves out the client, which holds credentials.
impl fmt::Debug for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cloud").finish_non_exhaustive()
    }
}

impl Cloud {
    /// `place` is the part of the URL after `://`.
    pub(crate) fn open(
        scheme: &str,
        place: &str,
        variables: &[(String, String)],
    ) -> Result<Self, OpenError> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        if !is_word(name) || prefix.contains(['?', '@']) {
            return Err(OpenError::Url);
        }
        let prefix = Path::parse(prefix).map_err(|_| OpenError::Url)?;
        // The HTTP client takes the provider of the process. An error means that there is one.
        #[allow(deprecated, reason = "the other provider needs minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // The three builders have the same methods, but no common trait.
        macro_rules! build {
            ($builder:expr, $prefixes:expr) => {{
                let mut builder = $builder
                    .with_retry(RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() })
                    .with_client_options(ClientOptions::new().with_timeout(TIMEOUT));
                for (key, value) in settings(variables, $prefixes)? {
                    builder = builder.with_config(key, value);
                }
                let built = builder.with_url(format!("{scheme}://{name}")).build();
                Box::new(built.map_err(|error| OpenError::Settings(reason(&error)))?)
            }};
        }
        let store: Box<dyn ObjectStore> = match scheme {
            "s3" => build!(AmazonS3Builder::new().with_disable_bulk_delete(true), &["AWS_"]),
            "gs" => build!(GoogleCloudStorageBuilder::new(), &["GOOGLE_"]),
            "az" => build!(MicrosoftAzureBuilder::new(), &["AZURE_", "IDENTITY_ENDPOINT"]),
            _ => return Err(OpenError::Url),
        };
        Ok(Self(PrefixStore::new(store, prefix)))
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// Selects the variables of one cloud. Refuses values that do not fit into a URL or a header,
/// because the library would panic in its first request.
fn settings<'a, Key: FromStr>(
    variables: &'a [(String, String)],
    prefixes: &[&str],
) -> Result<Vec<(Key, &'a str)>, OpenError> {
    let mut found = Vec::new();
    for (name, value) in variables {
        // A Kubernetes Secret that was made from a file often ends with a line break.
        let value = value.trim();
        if value.is_empty() || !prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
        let refuse = |why: &str| Err(OpenError::Settings(format!("{name} {why}")));
        if let Some((_, switch)) = ENDPOINTS.iter().find(|(known, _)| known == name) {
            let is_plain = value.split([':', '/', '[', ']']).all(|of| of.is_empty() || is_word(of));
            let is_on = |text: &str| !matches!(text.trim(), "" | "false" | "0" | "off" | "no");
            let allows_http = variables.iter().any(|(name, text)| name == switch && is_on(text));
            let is_url = is_plain && reqwest::Url::parse(value).is_ok();
            match value.split_once("://").filter(|_| is_url) {
                Some(("https", _)) => {}
                Some(("http", _)) if allows_http => {}
                Some(("http", _)) => return refuse(&format!("needs https://, or {switch}=true")),
                _ => return refuse("must have the form https://HOST:PORT"),
            }
        }
        let is_document = value.starts_with('{') || value.starts_with("-----");
        if (name.ends_with("_REGION") && !is_word(value))
            || (!is_document && value.contains(char::is_control))
        {
            return refuse("contains an invalid character");
        }
        found.push((key, value));
    }
    Ok(found)
}

/// The cause of an error in one line. The library's text has the URL and the server's answer, and
/// both can contain tokens. They also differ for each object, but equal causes should look equal.
fn reason(error: &(dyn Error + 'static)) -> String {
    let text = successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string();
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next());
    let code = code.filter(|code| code.len() < 64 && is_word(code));
    let start = match text.split_once("status code: ") {
        Some((_, rest)) => &format!("the server answers {}", rest.split(':').next().unwrap_or("")),
        None => text.split(['?', '<', '{', '\n']).next().unwrap_or(""),
    };
    code.map_or_else(|| start.to_owned(), |code| format!("{start} ({code})"))
}

fn failed(error: impl Error + 'static) -> BucketError {
    BucketError::new(reason(&error))
}

#[async_trait]
impl Bucket for Cloud {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        let path = Path::parse(name).map_err(failed)?;
        let created =
            match self.0.put_opts(&path, bytes.clone().into(), PutMode::Create.into()).await {
                // S3 also gives this answer while another upload is running, which can still fail.
                Err(object_store::Error::AlreadyExists { .. }) => {
                    self.0.head(&path).await.map(drop)
                }
                // The operator has said that the server has no conditional writes.
                Err(object_store::Error::NotImplemented { .. }) => match self.0.head(&path).await {
                    Err(object_store::Error::NotFound { .. }) => {
                        self.0.put(&path, bytes.into()).await.map(drop)
                    }
                    found => found.map(drop),
                },
                other => other.map(drop),
            };
        created.map_err(failed)
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        match self.0.get(&Path::parse(name).map_err(failed)?).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => found.map_err(failed)?.bytes().await.map(Some).map_err(failed),
        }
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        let found = self.0.list(Some(&Path::parse(prefix).map_err(failed)?));
        let found = found.map_ok(|object| {
            let millis = u64::try_from(object.last_modified.timestamp_millis());
            let mut listed = Listed::new(String::from(object.location), object.size);
            listed.created = millis.ok().map(Time);
            listed
        });
        found.try_collect().await.map_err(failed)
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        let prefix = Path::parse(prefix).map_err(failed)?;
        let found = self.0.list_with_delimiter(Some(&prefix)).await.map_err(failed)?;
        Ok(found.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        match self.0.delete(&Path::parse(name).map_err(failed)?).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(failed),
        }
    }
}
