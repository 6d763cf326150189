//! The storage of an archive's objects.

use std::{collections::BTreeMap, fmt};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::Time;

/// Stores objects that never change. A `/` in a name separates folders.
#[async_trait]
pub trait Bucket: Send + Sync + fmt::Debug {
    /// Creates an object atomically and durably. If the object exists, it stays as it is, and the
    /// call succeeds.
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError>;

    /// Reads an object. Returns `None` if it does not exist.
    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError>;

    /// Lists all objects below `prefix`, which ends with `/`, in any order.
    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError>;

    /// Whether an object exists. The default reads the object.
    async fn exists(&self, name: &str) -> Result<bool, BucketError> {
        Ok(self.read(name).await?.is_some())
    }

    /// Like [`list`](Self::list), but only the objects whose full names sort after `start`. The
    /// default lists all objects, and drops the others.
    async fn list_after(&self, prefix: &str, start: &str) -> Result<Vec<Listed>, BucketError> {
        let mut found = self.list(prefix).await?;
        found.retain(|listed| *listed.name > *start);
        Ok(found)
    }

    /// Lists the folders directly below `prefix`, which is empty or ends with `/`. The results
    /// contain neither the prefix nor a `/`.
    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError>;

    /// Deletes an object, if it exists.
    async fn delete(&self, name: &str) -> Result<(), BucketError>;
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    /// The full name.
    pub name: String,
    /// The size.
    pub size_bytes: u64,
    /// When the object was created, by the clock of the bucket. `None` if the bucket has no clock.
    pub created: Option<Time>,
}

impl Listed {
    /// Describes an object.
    #[must_use]
    pub fn new(name: impl Into<String>, size_bytes: u64) -> Self {
        Self { name: name.into(), size_bytes, created: None }
    }
}

/// A request to a bucket has failed. It may still have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct BucketError {
    why: String,
    /// The obsolete object that the request should have deleted.
    pub(crate) undeleted: Option<String>,
}

impl BucketError {
    /// Creates an error. Operators read the text, so it must contain no secret.
    #[must_use]
    pub fn new(why: impl fmt::Display) -> Self {
        Self { why: why.to_string(), undeleted: None }
    }
}

/// A bucket in memory, which never fails.
#[derive(Debug, Default)]
pub struct MemoryBucket(Mutex<BTreeMap<String, Bytes>>);

impl MemoryBucket {
    /// The names of all objects, in ascending order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    /// The content of an object.
    #[must_use]
    pub fn object(&self, name: &str) -> Option<Bytes> {
        self.0.lock().get(name).cloned()
    }

    /// Replaces an object. `None` deletes it.
    pub fn set(&self, name: &str, bytes: Option<Bytes>) {
        match bytes {
            Some(bytes) => self.0.lock().insert(name.to_owned(), bytes),
            None => self.0.lock().remove(name),
        };
    }
}

#[async_trait]
impl Bucket for MemoryBucket {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.0.lock().entry(name.to_owned()).or_insert(bytes);
        Ok(())
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        Ok(self.object(name))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        let objects = self.0.lock();
        let below =
            objects.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        Ok(below.map(|(name, bytes)| Listed::new(name, bytes.len() as u64)).collect())
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        let folder = |name: &String| Some(name.strip_prefix(prefix)?.split_once('/')?.0.to_owned());
        let mut folders: Vec<String> = self.0.lock().keys().filter_map(folder).collect();
        folders.dedup();
        Ok(folders)
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.set(name, None);
        Ok(())
    }
}
