//! The object store behind the URL of a bucket. No other file names the crate `object_store`.
//!
//! ```text
//! owner                   the cluster that may change the bucket
//! logs/<directory>/<name> the objects of partitions
//! tails/<name>            the newest entries, and the metadata
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload, RetryConfig};
use quipu_engine::partition::archive::{Names, ObjectName};
use quipu_protocol::types::Id;

use crate::api::counters::add;

const URL_FORMS: &str =
    "use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY";

/// The reason why a node has not got what it needs from the bucket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The node continues to load the records, so a later request gets them.
    #[error("the records are being loaded from the bucket")]
    Loading,
    /// The store is down, or refuses the node.
    #[error("cannot use the bucket: {0}")]
    Unavailable(String),
    /// The store says that an object does not exist.
    #[error("the bucket lacks {0}")]
    Missing(String),
    #[error("the object {path} in the bucket is damaged: {reason}")]
    Damaged { path: String, reason: String },
}

/// The requests of a node to its bucket.
#[derive(Debug, Default)]
pub(crate) struct StoreCounters {
    pub(crate) requests: AtomicU64,
    pub(crate) errors: AtomicU64,
    pub(crate) read_bytes: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
}

/// A bucket. Cheap to clone. Each request can be executed although it has failed, also much later.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    url: Arc<str>,
    objects: Arc<dyn ObjectStore>,
    counters: Arc<StoreCounters>,
}

/// An object in a listing.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) path: String,
    /// The time of its upload by the clock of the store, in milliseconds since 1970.
    pub(crate) written_ms: i64,
}

impl Store {
    /// Prepares the client of a bucket. Sends no request.
    ///
    /// # Errors
    /// What is wrong with the URL or with the environment, and what to do.
    pub(crate) fn open(url: &str, counters: Arc<StoreCounters>) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").ok_or(URL_FORMS)?;
        if rest.contains(['@', '?', '#']) {
            return Err(
                "remove the credentials and options: each node takes them from its environment"
                    .to_owned(),
            );
        }
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // The callers try again themselves, and report the failure meanwhile.
        let retry = RetryConfig {
            max_retries: 2,
            retry_timeout: Duration::from_secs(5),
            ..RetryConfig::default()
        };
        let root = format!("{scheme}://{name}");
        let objects: object_store::Result<Box<dyn ObjectStore>> = match (scheme, name) {
            ("file", "") if !prefix.is_empty() => {
                let directory = LocalFileSystem::new_with_prefix(format!("/{prefix}"));
                let directory = directory
                    .map_err(|_| format!("create the directory /{prefix} on all nodes first"))?;
                return Ok(Self {
                    url: url.into(),
                    objects: Arc::new(directory.with_fsync(true)),
                    counters,
                });
            }
            (_, "") => return Err(URL_FORMS.to_owned()),
            ("s3", _) => {
                // Objects have checksums of their own. A signature of the content would block the thread for long.
                let builder = AmazonS3Builder::from_env().with_unsigned_payload(true);
                builder.with_url(root).with_retry(retry).build().map(|store| Box::new(store) as _)
            }
            ("gs", _) => GoogleCloudStorageBuilder::from_env()
                .with_url(root)
                .with_retry(retry)
                .build()
                .map(|store| Box::new(store) as _),
            ("az", _) => MicrosoftAzureBuilder::from_env()
                .with_url(root)
                .with_retry(retry)
                .build()
                .map(|store| Box::new(store) as _),
            _ => return Err(URL_FORMS.to_owned()),
        };
        let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
        let objects = PrefixStore::new(objects.map_err(|error| error.to_string())?, prefix);
        Ok(Self { url: url.into(), objects: Arc::new(objects), counters })
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Stores an object as a whole. DURABILITY: the store has synced the object when this returns.
    pub(crate) async fn put(&self, path: &str, parts: Vec<Bytes>) -> Result<(), BucketError> {
        let payload = PutPayload::from_iter(parts);
        let bytes = payload.content_length() as u64;
        // A missing bucket is no missing object.
        let stored = self.objects.put(&path.into(), payload).await;
        self.count(stored).map_err(|error| unavailable(&error))?;
        add(&self.counters.written_bytes, bytes);
        Ok(())
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, BucketError> {
        let read = async { self.objects.get(&path.into()).await?.bytes().await };
        self.count_read(path, read.await).await
    }

    pub(crate) async fn get_range(
        &self,
        path: &str,
        range: Range<u64>,
    ) -> Result<Bytes, BucketError> {
        let truncated = || damaged(path, "it is truncated");
        let read = self.objects.get_range(&path.into(), range.clone()).await;
        let bytes = match self.count_read(path, read).await {
            // Stores refuse a range that begins after the end.
            Err(BucketError::Unavailable(_))
                if self.size(path).await.is_ok_and(|size| size < range.end) =>
            {
                return Err(truncated());
            }
            read => read?,
        };
        if bytes.len() as u64 == range.end - range.start { Ok(bytes) } else { Err(truncated()) }
    }

    pub(crate) async fn size(&self, path: &str) -> Result<u64, BucketError> {
        let found = self.count(self.objects.head(&path.into()).await);
        found.map(|found| found.size).map_err(|error| error_of(path, &error))
    }

    /// Lists all objects below a directory, in any order.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<Listed>, BucketError> {
        let listed = self.objects.list(Some(&directory.into())).map_ok(|found| Listed {
            path: found.location.into(),
            written_ms: found.last_modified.timestamp_millis(),
        });
        self.count(listed.try_collect().await).map_err(|error| unavailable(&error))
    }

    /// Lists the objects of a log.
    pub(crate) async fn names(&self, directory: Id) -> Result<Names, BucketError> {
        let listed = self.list(&format!("logs/{}", directory.uuid())).await?;
        // A directory that is not mounted looks empty. Readers would cache that listing, and miss the objects afterwards.
        if listed.is_empty() {
            self.size(OWNER).await.map_err(|error| BucketError::Unavailable(error.to_string()))?;
        }
        Ok(listed
            .iter()
            .filter_map(|found| parse_object_path(&found.path))
            .map(|(_, name)| name)
            .collect())
    }

    pub(crate) async fn delete(&self, paths: Vec<String>) -> Result<(), BucketError> {
        let paths = stream::iter(paths).map(|path| Ok(path.into())).boxed();
        let mut results = self.objects.delete_stream(paths);
        while let Some(result) = results.next().await {
            match self.count(result) {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(unavailable(&error)),
            }
        }
        Ok(())
    }

    /// Counts a read. A directory that is not mounted, or a deleted bucket, must not look like the loss of single objects:
    /// queues would count failures. So an object counts as missing only while the bucket has its owner.
    async fn count_read(
        &self,
        path: &str,
        read: object_store::Result<Bytes>,
    ) -> Result<Bytes, BucketError> {
        match self.count(read).map_err(|error| error_of(path, &error)) {
            Ok(bytes) => {
                add(&self.counters.read_bytes, bytes.len() as u64);
                Ok(bytes)
            }
            Err(missing @ BucketError::Missing(_)) if path != OWNER => {
                Err(self.confirm(missing).await)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the error of a missing object if the bucket itself is there.
    pub(crate) async fn confirm(&self, missing: BucketError) -> BucketError {
        match self.size(OWNER).await {
            Ok(_) => missing,
            Err(error) => BucketError::Unavailable(format!("{missing}, and {error}")),
        }
    }

    fn count<T>(&self, result: object_store::Result<T>) -> object_store::Result<T> {
        add(&self.counters.requests, 1);
        let has_failed = result
            .as_ref()
            .is_err_and(|error| !matches!(error, object_store::Error::NotFound { .. }));
        add(&self.counters.errors, has_failed.into());
        result
    }
}

/// The object that names the cluster of the bucket.
pub(crate) const OWNER: &str = "owner";

pub(crate) fn object_path(directory: Id, name: &ObjectName) -> String {
    format!("logs/{}/{name}", directory.uuid())
}

pub(crate) fn parse_object_path(path: &str) -> Option<(Id, ObjectName)> {
    let (directory, name) = path.strip_prefix("logs/")?.split_once('/')?;
    Some((uuid::Uuid::try_parse(directory).ok()?.into(), ObjectName::parse(name)?))
}

pub(crate) fn damaged(path: &str, reason: impl Into<String>) -> BucketError {
    BucketError::Damaged { path: path.to_owned(), reason: reason.into() }
}

fn error_of(path: &str, error: &object_store::Error) -> BucketError {
    match error {
        object_store::Error::NotFound { .. } => BucketError::Missing(format!("the object {path}")),
        error => unavailable(error),
    }
}

/// Describes a failure without the path and the duration of its request, so that equal failures have equal texts.
fn unavailable(error: &object_store::Error) -> BucketError {
    let causes =
        std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().expect("the error itself is the first").to_string();
    // S3 sends its error as XML, with an id of the request.
    let between = |start: &str, end: &str| {
        cause.split_once(start)?.1.split_once(end).map(|(text, _)| text.to_owned())
    };
    let cause = between("<Message>", "</Message>").unwrap_or(cause.clone());
    BucketError::Unavailable(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_url_gets_advice() {
        for (url, advice) in [
            ("acme/prod", "use s3://"),
            ("ftp://acme", "use s3://"),
            ("s3:///prod", "use s3://"),
            ("file://relative/path", "use s3://"),
            ("file:///", "use s3://"),
            ("s3://key:secret@acme", "remove the credentials"),
            ("file:///does/not/exist", "create the directory /does/not/exist"),
        ] {
            let error = Store::open(url, Arc::default()).unwrap_err();
            assert!(error.contains(advice), "{url}: {error}");
        }
    }
}
