#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod cloud;
mod directory;
mod probe;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use conclave_archive::Bucket;

pub use self::probe::Probe;
use self::{cloud::Cloud, directory::Directory};

/// Why a bucket cannot be opened. The text never repeats the URL, which can contain a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The URL has no known form.
    #[error(
        "the URL of an archive must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
         az://CONTAINER/PREFIX or file:///DIRECTORY, without credentials or options"
    )]
    Url,
    /// The environment variables of the cloud are wrong or incomplete.
    #[error("{0}; docs/operations/archive.md lists the variables for each cloud")]
    Settings(String),
}

/// Opens the bucket at a URL, or the directory at a path. Credentials come from the cloud's usual
/// environment variables. The function sends no request. The methods of the result need a tokio
/// runtime.
///
/// # Errors
/// If the URL or a variable is invalid.
pub fn open(url: &str) -> Result<Arc<dyn Bucket>, OpenError> {
    open_with(url, &environment())
}

/// How a command waits for a cloud that fails.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// A request is repeated for this long. It must be below 15 minutes, when signatures expire.
    pub limit: Duration,
    /// Gets one line for each outage.
    pub report: fn(&str),
}

/// Like [`open`], for a caller that does not repeat its requests.
///
/// # Errors
/// If the URL or a variable is invalid.
pub fn open_patiently(url: &str, patience: Patience) -> Result<Arc<dyn Bucket>, OpenError> {
    open_any(url, &environment(), Some(patience))
}

fn environment() -> Vec<(String, String)> {
    let all = std::env::vars_os();
    all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
}

/// Like [`open`], with `variables` in place of the environment.
///
/// # Errors
/// If the URL or a variable is invalid.
pub(crate) fn open_with(
    url: &str,
    variables: &[(String, String)],
) -> Result<Arc<dyn Bucket>, OpenError> {
    open_any(url, variables, None)
}

fn open_any(
    url: &str,
    variables: &[(String, String)],
    patience: Option<Patience>,
) -> Result<Arc<dyn Bucket>, OpenError> {
    let path = match url.split_once("://") {
        None => url,
        Some(("file", path)) if path.starts_with('/') => path,
        Some((scheme, rest)) => {
            return Ok(Arc::new(Cloud::open(scheme, rest, variables, patience)?));
        }
    };
    Ok(Arc::new(Directory::new(std::path::absolute(path).map_err(|_| OpenError::Url)?)))
}
