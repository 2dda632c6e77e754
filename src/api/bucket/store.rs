//! The object store behind the URL of a bucket. No other file names the crate `object_store`.
//!
//! ```text
//! owner                   the cluster that may change the bucket
//! logs/<directory>/<name> the objects of partitions
//! tails/<name>            the newest entries, and the metadata
//! ```
//!
//! # Invariants
//! * An unreachable bucket is never reported as a missing object or an offset out of range, which
//!   would reset consumers and turn jobs into dead letters.

use std::fs::Permissions;
use std::future::poll_fn;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt as _, PutPayload, RetryConfig,
};
use quipu_engine::partition::archive::{Names, ObjectName};
use quipu_protocol::types::Id;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tokio::time::timeout;
use uuid::Uuid;

use crate::counters::add;
use crate::error::BucketError;

const URL_FORMS: &str =
    "use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY";
/// The time for which a request may make no progress.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The HTTP library does not show the progress of an upload. So an upload gets the time that it
/// needs at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The size from which the checksum of an upload would block a thread of the runtime for too long.
const LARGE_UPLOAD_BYTES: usize = 1 << 20;

/// The requests of a node to its bucket.
#[derive(Debug, Default)]
pub struct StoreCounters {
    pub requests: AtomicU64,
    pub errors: AtomicU64,
    pub read_bytes: AtomicU64,
    pub written_bytes: AtomicU64,
}

/// A bucket. Cheap to clone. Each request can be executed although it has failed, also much later.
#[derive(Debug, Clone)]
pub struct Store {
    url: Arc<str>,
    objects: Arc<dyn ObjectStore>,
    counters: Arc<StoreCounters>,
    /// See [`Self::accepting_lost_owner`].
    accepts_lost_owner: bool,
}

/// An object in a listing.
#[derive(Debug)]
pub struct Listed {
    pub path: String,
    /// The time of its upload by the clock of the store, in milliseconds since 1970.
    pub written_ms: i64,
}

impl Store {
    /// Prepares the client of a bucket. Sends no request.
    ///
    /// # Errors
    /// What is wrong with the URL or with the environment, and what to do.
    pub fn open(url: &str, counters: Arc<StoreCounters>) -> Result<Self, String> {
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
        // The library would end each request after 30 seconds, even if it makes progress. The
        // methods below have the limits.
        let no_limit = "1day";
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
                    accepts_lost_owner: false,
                });
            }
            (_, "") => return Err(URL_FORMS.to_owned()),
            // DURABILITY: the signature covers a SHA-256 of the content, so the store refuses an
            // upload that was damaged on its way.
            ("s3", _) => AmazonS3Builder::from_env()
                .with_unsigned_payload(false)
                .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), no_limit)
                .with_url(root)
                .with_retry(retry)
                .build()
                .map(|store| Box::new(store) as _),
            ("gs", _) => GoogleCloudStorageBuilder::from_env()
                .with_config(GoogleConfigKey::Client(ClientConfigKey::Timeout), no_limit)
                .with_url(root)
                .with_retry(retry)
                .build()
                .map(|store| Box::new(store) as _),
            ("az", _) => MicrosoftAzureBuilder::from_env()
                .with_config(AzureConfigKey::Client(ClientConfigKey::Timeout), no_limit)
                .with_url(root)
                .with_retry(retry)
                .build()
                .map(|store| Box::new(store) as _),
            _ => return Err(URL_FORMS.to_owned()),
        };
        let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
        let objects = PrefixStore::new(objects.map_err(|error| error.to_string())?, prefix);
        Ok(Self {
            url: url.into(),
            objects: Arc::new(objects),
            counters,
            accepts_lost_owner: false,
        })
    }

    /// Returns a store that takes the bucket for present if it has a tail, although it lacks the
    /// object [`OWNER`].
    ///
    /// A restore must work after the loss of any object. Uploads and consumers must not use this
    /// store, because a node can have written a tail into an empty mount point.
    pub fn accepting_lost_owner(self) -> Self {
        Self { accepts_lost_owner: true, ..self }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns true for a directory of a file system.
    pub fn is_directory(&self) -> bool {
        self.url.starts_with("file:")
    }

    /// Stores an object as a whole.
    ///
    /// DURABILITY: when this returns, the store has synced the object, and has the right bytes. S3
    /// checks the bytes itself. From all other stores, the node reads the object back.
    pub async fn put(&self, path: &str, parts: Vec<Bytes>) -> Result<(), BucketError> {
        let payload = PutPayload::from_iter(parts);
        let bytes = payload.content_length();
        let limit = SILENCE_MAX + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        let location = path.into();
        let mut storing = self.objects.put(&location, payload.clone()).boxed();
        let is_s3 = self.url.starts_with("s3:");
        let may_block = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let storing = poll_fn(|cx| {
            if is_s3 && may_block && bytes >= LARGE_UPLOAD_BYTES {
                block_in_place(|| storing.poll_unpin(cx))
            } else {
                storing.poll_unpin(cx)
            }
        });
        // A missing bucket is no missing object.
        self.count(within(limit, storing).await).map_err(|error| unavailable(&error))?;
        add(&self.counters.written_bytes, bytes as u64);
        // Several nodes can write the object `owner` at the same time, and each reader of that
        // object checks it.
        if !is_s3 && path != OWNER && !self.has_content(path, &payload).await? {
            return Err(damaged(path, "the store returns other bytes than it has got"));
        }
        Ok(())
    }

    async fn has_content(&self, path: &str, payload: &PutPayload) -> Result<bool, BucketError> {
        let mut expected = crc32fast::Hasher::new();
        for part in payload {
            expected.update(part);
        }
        let mut found = crc32fast::Hasher::new();
        self.read(path, None, |part| found.update(&part)).await?;
        Ok(found.finalize() == expected.finalize())
    }

    pub async fn get(&self, path: &str) -> Result<Bytes, BucketError> {
        self.get_part(path, None).await
    }

    /// Returns exactly the bytes in `range` of an object. An object that ends before the end of the
    /// range is reported as damaged.
    pub async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        let truncated = || damaged(path, "it is truncated");
        let bytes = match self.get_part(path, Some(range.clone())).await {
            // Stores refuse a range that begins after the end of the object. That error looks like
            // an outage, and only the size of the object tells the two apart.
            Err(BucketError::Unavailable(_))
                if self.size(path).await.is_ok_and(|size| size < range.end) =>
            {
                return Err(truncated());
            }
            read => read?,
        };
        if bytes.len() as u64 == range.end - range.start { Ok(bytes) } else { Err(truncated()) }
    }

    async fn get_part(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, BucketError> {
        let mut parts = Vec::new();
        self.read(path, range, |part| parts.push(part)).await?;
        // A payload with one part is not copied.
        Ok(PutPayload::from_iter(parts).into())
    }

    /// Passes the bytes of an object to `take`, as long as the store keeps sending them.
    async fn read(
        &self,
        path: &str,
        range: Option<Range<u64>>,
        mut take: impl FnMut(Bytes),
    ) -> Result<(), BucketError> {
        let read = async {
            let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
            let found = within(SILENCE_MAX, self.objects.get_opts(&path.into(), options)).await?;
            let mut parts = if self.is_directory() {
                // The stream of a file would have parts of 8 KiB.
                stream::once(found.bytes()).boxed()
            } else {
                found.into_stream()
            };
            while let Some(part) = within(SILENCE_MAX, parts.try_next()).await? {
                add(&self.counters.read_bytes, part.len() as u64);
                take(part);
            }
            Ok(())
        };
        match self.count(read.await).map_err(|error| error_of(path, &error)) {
            Err(missing @ BucketError::Missing(_)) if path != OWNER => {
                Err(self.confirm(missing).await)
            }
            read => read,
        }
    }

    pub async fn size(&self, path: &str) -> Result<u64, BucketError> {
        let found = self.count(within(SILENCE_MAX, self.objects.head(&path.into())).await);
        found.map(|found| found.size).map_err(|error| error_of(path, &error))
    }

    /// Lists all objects below a directory, in any order.
    pub async fn list(&self, directory: &str) -> Result<Vec<Listed>, BucketError> {
        let listing = async {
            let mut objects = self.objects.list(Some(&directory.into()));
            let mut listed = Vec::new();
            while let Some(found) = within(SILENCE_MAX, objects.try_next()).await? {
                let written_ms = found.last_modified.timestamp_millis();
                listed.push(Listed { path: found.location.into(), written_ms });
            }
            Ok(listed)
        };
        self.count(listing.await).map_err(|error| unavailable(&error))
    }

    /// Lists the directories of all logs.
    pub async fn directories(&self) -> Result<Vec<Id>, BucketError> {
        let logs = "logs".into();
        // The library collects all pages of this listing.
        let listed = within(10 * SILENCE_MAX, self.objects.list_with_delimiter(Some(&logs))).await;
        let listed = self.count(listed).map_err(|error| unavailable(&error))?;
        let parse = |path: &Path| Some(Id::from(Uuid::try_parse(path.filename()?).ok()?));
        Ok(listed.common_prefixes.iter().filter_map(parse).collect())
    }

    /// Lists the objects of a log.
    pub async fn names(&self, directory: Id) -> Result<Names, BucketError> {
        let listed = self.list(&directory_path(directory)).await?;
        // A directory that is not mounted looks empty. Readers would cache that listing, and miss
        // the objects afterwards.
        if listed.is_empty() {
            self.check_is_there()
                .await
                .map_err(|error| BucketError::Unavailable(error.to_string()))?;
        }
        Ok(listed
            .iter()
            .filter_map(|found| parse_object_path(&found.path))
            .map(|(_, name)| name)
            .collect())
    }

    /// Deletes objects. A missing object is no error. After an error, some objects may be deleted.
    pub async fn delete(&self, paths: Vec<String>) -> Result<(), BucketError> {
        let paths = stream::iter(paths).map(|path| Ok(path.into())).boxed();
        let mut results = self.objects.delete_stream(paths);
        loop {
            match self.count(within(SILENCE_MAX, results.try_next()).await) {
                Ok(None) => return Ok(()),
                Ok(Some(_)) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(unavailable(&error)),
            }
        }
    }

    /// Keeps other users of the machine out of a directory's records, as the data directory does.
    /// Other stores have permissions of their own.
    pub async fn make_private(&self) -> Result<(), BucketError> {
        let Some(root) = self.url.strip_prefix("file://") else { return Ok(()) };
        for name in ["logs", "tails"] {
            let path = std::path::Path::new(root).join(name);
            let restricted = async {
                tokio::fs::create_dir_all(&path).await?;
                let mode = tokio::fs::metadata(&path).await?.permissions().mode();
                if mode & 0o007 != 0 {
                    tokio::fs::set_permissions(&path, Permissions::from_mode(mode & !0o007))
                        .await?;
                }
                std::io::Result::Ok(())
            };
            restricted.await.map_err(|error| {
                let path = path.display();
                BucketError::Unavailable(format!(
                    "cannot hide {path} from other users: {error}; run `chmod o= {path}`"
                ))
            })?;
        }
        Ok(())
    }

    /// Returns the error of a missing object if the bucket itself is there.
    ///
    /// A directory that is not mounted, or a deleted bucket, must not look like the loss of single
    /// objects: queues would count failures.
    pub(crate) async fn confirm(&self, missing: BucketError) -> BucketError {
        match self.check_is_there().await {
            Ok(()) => missing,
            Err(error) => BucketError::Unavailable(format!("{missing}, and {error}")),
        }
    }

    /// Fails unless the bucket is there.
    async fn check_is_there(&self) -> Result<(), BucketError> {
        match self.size(OWNER).await {
            Err(BucketError::Missing(_))
                if self.accepts_lost_owner && !self.list("tails").await?.is_empty() =>
            {
                Ok(())
            }
            found => found.map(drop),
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
pub const OWNER: &str = "owner";

pub fn directory_path(directory: Id) -> String {
    format!("logs/{}", directory.uuid())
}

pub fn object_path(directory: Id, name: &ObjectName) -> String {
    format!("{}/{name}", directory_path(directory))
}

pub fn parse_object_path(path: &str) -> Option<(Id, ObjectName)> {
    let (directory, name) = path.strip_prefix("logs/")?.split_once('/')?;
    Some((Uuid::try_parse(directory).ok()?.into(), ObjectName::parse(name)?))
}

pub fn damaged(path: &str, reason: impl Into<String>) -> BucketError {
    BucketError::Damaged { path: path.to_owned(), reason: reason.into() }
}

/// Runs a request, or a part of it, with a time limit.
async fn within<T>(
    limit: Duration,
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    timeout(limit, request).await.unwrap_or_else(|_| {
        Err(object_store::Error::Generic {
            store: "bucket",
            source: "the request has timed out".into(),
        })
    })
}

fn error_of(path: &str, error: &object_store::Error) -> BucketError {
    match error {
        object_store::Error::NotFound { .. } => BucketError::Missing(format!("the object {path}")),
        error => unavailable(error),
    }
}

/// Describes a failure without the path and the duration of its request, so that equal failures
/// have equal texts.
fn unavailable(error: &object_store::Error) -> BucketError {
    let causes =
        std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().expect("the error itself is the first").to_string();
    // S3 sends its error as XML, with an id of the request.
    if let Some((_, rest)) = cause.split_once("<Message>")
        && let Some((message, _)) = rest.split_once("</Message>")
    {
        return BucketError::Unavailable(message.to_owned());
    }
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
