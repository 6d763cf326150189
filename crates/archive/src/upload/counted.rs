//! Counts the calls of a bucket.

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::Counts;
use crate::{Bucket, BucketError, Listed};

#[derive(Debug)]
pub(super) struct Counted<'a>(pub(super) &'a dyn Bucket, pub(super) &'a Mutex<Counts>);

impl Counted<'_> {
    fn count<T>(&self, bytes: usize, result: Result<T, BucketError>) -> Result<T, BucketError> {
        let mut counts = self.1.lock();
        counts.requests += 1;
        match result {
            Ok(_) => counts.bytes += bytes as u64,
            Err(_) => counts.failures += 1,
        }
        result
    }
}

#[async_trait]
impl Bucket for Counted<'_> {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.count(bytes.len(), self.0.create(name, bytes).await)
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        self.count(0, self.0.read(name).await)
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        self.count(0, self.0.list(prefix).await)
    }

    async fn exists(&self, name: &str) -> Result<bool, BucketError> {
        self.count(0, self.0.exists(name).await)
    }

    async fn list_after(&self, prefix: &str, start: &str) -> Result<Vec<Listed>, BucketError> {
        self.count(0, self.0.list_after(prefix, start).await)
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        self.count(0, self.0.folders(prefix).await)
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.count(0, self.0.delete(name).await)
    }
}
