//! Keeps objects in S3, Google Cloud Storage or Azure Blob Storage.

mod http;
mod listing;
mod reason;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{error::Error, fmt, str::FromStr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use conclave_archive::{Bucket, BucketError, Listed, Time};
use futures::{TryStreamExt as _, stream::BoxStream};
use object_store::{
    ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig,
    aws::{AmazonS3Builder, Checksum},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    path::Path,
    prefix::PrefixStore,
};

use self::http::{Connector, is_true};
use crate::{OpenError, Patience};

/// The time for one request with its body, unless a variable such as `AWS_TIMEOUT` sets another.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The members try again by themselves, so a failure should reach them soon.
const RETRIES_MAX: usize = 3;
/// The variables that name the server, each with the variable that allows plain HTTP.
const ENDPOINTS: [(&str, &str); 5] = [
    ("AWS_ENDPOINT", "AWS_ALLOW_HTTP"),
    ("AWS_ENDPOINT_URL", "AWS_ALLOW_HTTP"),
    ("AWS_ENDPOINT_URL_S3", "AWS_ALLOW_HTTP"),
    ("AZURE_ENDPOINT", "AZURE_ALLOW_HTTP"),
    ("AZURE_STORAGE_ENDPOINT", "AZURE_ALLOW_HTTP"),
];

type Store = PrefixStore<Box<dyn ObjectStore>>;

pub(crate) struct Cloud {
    store: Store,
    /// For S3, a client that sends no checksums. Object Lock needs them, but some servers of other
    /// makers refuse them.
    without_checksums: Option<Store>,
    /// Whether this client has made the last upload that the other one could not make.
    omits_checksums: AtomicBool,
    /// The values that no error may show.
    secrets: Vec<String>,
}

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
        patience: Option<Patience>,
    ) -> Result<Self, OpenError> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        if !is_word(name) || prefix.contains(['?', '@']) {
            return Err(OpenError::Url);
        }
        let prefix = Path::parse(prefix).map_err(|_| OpenError::Url)?;
        // The HTTP client takes the provider of the process. An error means that there is one.
        #[allow(deprecated, reason = "the other provider needs minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut connector = Connector { trusted: Vec::new(), patience };
        let mut secrets = Vec::new();
        let is_plain = |(name, url): &(String, String)| {
            name.starts_with("AWS_ENDPOINT") && url.starts_with("http://")
        };
        let needs_bundle = scheme == "s3" && !variables.iter().any(is_plain);
        for (name, value) in variables.iter().map(|(name, value)| (name, value.trim())) {
            if name == "AWS_CA_BUNDLE" && needs_bundle && !value.is_empty() {
                connector.trusted = conclave_tls::read_authorities(value.as_ref())
                    .map_err(|error| OpenError::Settings(format!("{name}: {error}")))?;
            }
            if ["_KEY", "_TOKEN", "_SECRET"].iter().any(|end| name.ends_with(end))
                && ["AWS_", "GOOGLE_", "AZURE_"].iter().any(|start| name.starts_with(start))
            {
                secrets.push(value.to_owned());
            }
        }
        let max_retries = if patience.is_some() { 0 } else { RETRIES_MAX };
        // The three builders have the same methods, but no common trait.
        macro_rules! build {
            ($builder:expr, $prefixes:expr) => {{
                let mut builder = $builder
                    .with_retry(RetryConfig { max_retries, ..RetryConfig::default() })
                    .with_http_connector(connector.clone())
                    .with_client_options(ClientOptions::new().with_timeout(TIMEOUT));
                for (key, value) in settings(variables, $prefixes)? {
                    builder = builder.with_config(key, value);
                }
                let built = builder.with_url(format!("{scheme}://{name}")).build();
                let built = built.map_err(|error| {
                    let why = reason::of(&error, &[]);
                    OpenError::Settings(format!("the cloud's settings are invalid: {why}"))
                })?;
                Store::new(Box::new(built), prefix.clone())
            }};
        }
        let s3 = || AmazonS3Builder::new().with_disable_bulk_delete(true);
        let store = match scheme {
            "s3" => build!(s3().with_checksum_algorithm(Checksum::SHA256), &["AWS_"]),
            "gs" => build!(GoogleCloudStorageBuilder::new(), &["GOOGLE_"]),
            "az" => build!(MicrosoftAzureBuilder::new(), &["AZURE_", "IDENTITY_ENDPOINT"]),
            _ => return Err(OpenError::Url),
        };
        let without_checksums = if scheme == "s3" { Some(build!(s3(), &["AWS_"])) } else { None };
        Ok(Self { store, without_checksums, omits_checksums: false.into(), secrets })
    }

    /// Leaves the name of the object out, so that equal causes look equal.
    fn failed(&self, name: &str, error: &(dyn Error + 'static)) -> BucketError {
        let name = Some(name).filter(|name| name.contains('/'));
        let hidden: Vec<&str> = self.secrets.iter().map(String::as_str).chain(name).collect();
        BucketError::new(reason::of(error, &hidden))
    }

    async fn collect(
        &self,
        prefix: &str,
        found: BoxStream<'_, object_store::Result<ObjectMeta>>,
    ) -> Result<Vec<Listed>, BucketError> {
        let found = found.map_ok(|object| {
            let millis = u64::try_from(object.last_modified.timestamp_millis());
            let mut listed = Listed::new(String::from(object.location), object.size);
            listed.created = millis.ok().map(Time);
            listed
        });
        found.try_collect().await.map_err(|error| self.failed(prefix, &error))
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
            let allows_http = variables.iter().any(|(name, text)| name == switch && is_true(text));
            let is_url = is_plain && reqwest::Url::parse(value).is_ok();
            match value.split_once("://").filter(|_| is_url) {
                Some(("https", _)) => {}
                Some(("http", _)) if allows_http => {}
                Some(("http", _)) => return refuse(&format!("needs https://, or {switch}=true")),
                _ => return refuse("must have the form https://HOST:PORT"),
            }
        }
        if name == "GOOGLE_SERVICE_ACCOUNT_KEY" && value.contains("KEY-----n") {
            return refuse("has lost its backslashes: put the value in single quotes");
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

fn path(name: &str) -> Result<Path, BucketError> {
    Path::parse(name).map_err(BucketError::new)
}

fn if_present<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}

async fn create(store: &Store, path: &Path, bytes: Bytes) -> object_store::Result<()> {
    match store.put_opts(path, bytes.clone().into(), PutMode::Create.into()).await {
        // S3 also gives this answer while another upload is running, which can still fail.
        Err(object_store::Error::AlreadyExists { .. }) => store.head(path).await.map(drop),
        // The operator has said that the server has no conditional writes.
        Err(object_store::Error::NotImplemented { .. }) => {
            if if_present(store.head(path).await)?.is_none() {
                store.put(path, bytes.into()).await?;
            }
            Ok(())
        }
        other => other.map(drop),
    }
}

#[async_trait]
impl Bucket for Cloud {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        let (path, omits) = (path(name)?, self.omits_checksums.load(Relaxed));
        let store =
            |omits| self.without_checksums.as_ref().filter(|_| omits).unwrap_or(&self.store);
        let Err(error) = create(store(omits), &path, bytes.clone()).await else { return Ok(()) };
        let (status, _) = reason::answer(&error).unwrap_or_default();
        if self.without_checksums.is_some()
            && (status.starts_with("400") || status.starts_with("501"))
            && create(store(!omits), &path, bytes).await.is_ok()
        {
            self.omits_checksums.store(!omits, Relaxed);
            return Ok(());
        }
        Err(self.failed(name, &error))
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        let path = path(name)?;
        let read = async { self.store.get(&path).await?.bytes().await };
        if_present(read.await).map_err(|error| self.failed(name, &error))
    }

    async fn exists(&self, name: &str) -> Result<bool, BucketError> {
        match if_present(self.store.head(&path(name)?).await) {
            Ok(found) => Ok(found.is_some()),
            // Under some policies, S3 answers 403 for a missing object. And the answer to `HEAD`
            // has no body that could explain an error.
            Err(error) if reason::answer(&error).is_some() => {
                let (folder, mut before) = (name.trim_end_matches(|c| c != '/'), name.to_owned());
                before.pop();
                Ok(self.list_after(folder, &before).await?.iter().any(|found| found.name == name))
            }
            Err(error) => Err(self.failed(name, &error)),
        }
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        self.collect(prefix, self.store.list(Some(&path(prefix)?))).await
    }

    async fn list_after(&self, prefix: &str, start: &str) -> Result<Vec<Listed>, BucketError> {
        self.collect(prefix, self.store.list_with_offset(Some(&path(prefix)?), &path(start)?)).await
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        let found = self.store.list_with_delimiter(Some(&path(prefix)?)).await;
        let folders = found.map_err(|error| self.failed(prefix, &error))?.common_prefixes;
        Ok(folders.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        let deleted = if_present(self.store.delete(&path(name)?).await);
        deleted.map(drop).map_err(|error| self.failed(name, &error))
    }
}
