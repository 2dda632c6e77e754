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

use std::borrow::Cow;
use std::fs::Permissions;
use std::future::{poll_fn, ready};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload,
    RetryConfig, UpdateVersion,
};
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use quipu_engine::partition::archive::{Names, ObjectName};
use quipu_protocol::advice;
use quipu_protocol::types::input::unquoted;
use quipu_protocol::types::{Id, secret};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::{block_in_place, spawn_blocking};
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

/// One permit for each call to a directory that has not returned. A call to a hung network share
/// keeps its thread, which the runtime also needs for producers.
static DIRECTORY_CALLS: Semaphore = Semaphore::const_new(16);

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
    /// A directory is opened by the first request, because that can hang.
    objects: Arc<OnceCell<Arc<dyn ObjectStore>>>,
    counters: Arc<StoreCounters>,
    /// See [`Self::accepting_lost_owner`].
    accepts_lost_owner: bool,
}

/// The version of the object [`OWNER`] that a read has found.
#[derive(Debug)]
pub struct OwnerVersion(PutMode);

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
                return Ok(Self {
                    url: url.into(),
                    objects: Arc::default(),
                    counters,
                    accepts_lost_owner: false,
                });
            }
            (_, "") => return Err(URL_FORMS.to_owned()),
            // DURABILITY: the signature covers a SHA-256 of the content, so the store refuses an
            // upload that was damaged on its way. Buckets with Object Lock also need it as a
            // header.
            ("s3", _) => {
                with_unquoted(AmazonS3Builder::from_env(), "AWS_", AmazonS3Builder::with_config)
                    .with_unsigned_payload(false)
                    .with_checksum_algorithm(Checksum::SHA256)
                    .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), no_limit)
                    .with_url(root)
                    .with_retry(retry)
                    .build()
                    .map(|store| Box::new(store) as _)
            }
            ("gs", _) => with_unquoted(
                GoogleCloudStorageBuilder::from_env(),
                "GOOGLE_",
                GoogleCloudStorageBuilder::with_config,
            )
            .with_config(GoogleConfigKey::Client(ClientConfigKey::Timeout), no_limit)
            .with_url(root)
            .with_retry(retry)
            .build()
            .map(|store| Box::new(store) as _),
            ("az", _) => with_unquoted(
                MicrosoftAzureBuilder::from_env(),
                "AZURE_",
                MicrosoftAzureBuilder::with_config,
            )
            .with_config(AzureConfigKey::Client(ClientConfigKey::Timeout), no_limit)
            .with_url(root)
            .with_retry(retry)
            .build()
            .map(|store| Box::new(store) as _),
            _ => return Err(URL_FORMS.to_owned()),
        };
        let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
        let objects =
            PrefixStore::new(objects.map_err(|error| secret::hide(&error.to_string()))?, prefix);
        Ok(Self {
            url: url.into(),
            objects: Arc::new(OnceCell::from(Arc::new(objects) as Arc<dyn ObjectStore>)),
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

    /// Sends a request, or a part of it, with a time limit.
    async fn request<T, F>(
        &self,
        limit: Duration,
        request: impl FnOnce(Arc<dyn ObjectStore>) -> F,
    ) -> object_store::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let sent = async {
            let objects = self.objects.get_or_try_init(|| self.open_directory()).await?;
            let request = request(objects.clone());
            if self.is_directory() { with_directory_permit(request).await } else { request.await }
        };
        timeout(limit, sent).await.unwrap_or_else(|_| Err(failure("the request has timed out")))
    }

    async fn open_directory(&self) -> object_store::Result<Arc<dyn ObjectStore>> {
        let root = self.url.trim_start_matches("file://").to_owned();
        let open = move || match LocalFileSystem::new_with_prefix(&root) {
            Ok(directory) => Ok(Arc::new(directory.with_fsync(true)) as Arc<dyn ObjectStore>),
            Err(_) => Err(failure(format!("create the directory {root} on all nodes first"))),
        };
        with_directory_permit(async { spawn_blocking(open).await? }).await
    }

    /// Passes the items of a response to `take`, as long as the store keeps sending them.
    async fn take_all<T: Send + 'static>(
        &self,
        mut items: BoxStream<'static, object_store::Result<T>>,
        mut take: impl FnMut(T),
    ) -> object_store::Result<()> {
        loop {
            let next = |_| async move { Ok(items.try_next().await?.map(|item| (item, items))) };
            let Some((item, rest)) = self.request(SILENCE_MAX, next).await? else { return Ok(()) };
            take(item);
            items = rest;
        }
    }

    /// Stores an object as a whole.
    ///
    /// DURABILITY: when this returns, the store has synced the object, and has the right bytes. S3
    /// checks the bytes itself. From all other stores, the node reads the object back.
    pub async fn put(&self, path: &str, parts: Vec<Bytes>) -> Result<(), BucketError> {
        let payload = PutPayload::from_iter(parts);
        let stored = self.upload(path, payload.clone(), PutMode::Overwrite).await;
        // A missing bucket is no missing object.
        self.count(stored).map_err(|error| unavailable(&error))?;
        if !self.url.starts_with("s3:") && !self.has_content(path, &payload).await? {
            return Err(damaged(path, "the store returns other bytes than it has got"));
        }
        Ok(())
    }

    /// Returns the content of the object [`OWNER`] unless it is missing, and its version.
    pub async fn get_owner(&self) -> Result<(Option<Bytes>, OwnerVersion), BucketError> {
        let get = async |objects: Arc<dyn ObjectStore>| {
            let found = objects.get(&OWNER.into()).await?;
            let (e_tag, version) = (found.meta.e_tag.clone(), found.meta.version.clone());
            Ok((found.bytes().await?, UpdateVersion { e_tag, version }))
        };
        match self.count(self.request(SILENCE_MAX, get).await) {
            Ok((text, version)) => {
                add(&self.counters.read_bytes, text.len() as u64);
                Ok((Some(text), OwnerVersion(PutMode::Update(version))))
            }
            Err(object_store::Error::NotFound { .. }) => Ok((None, OwnerVersion(PutMode::Create))),
            Err(error) => Err(unavailable(&error)),
        }
    }

    /// Replaces the object [`OWNER`]. Returns false if it no longer has this version.
    ///
    /// DURABILITY: the store checks the version, so a request that arrives late cannot undo a
    /// takeover. Directories have no such check, and `AWS_CONDITIONAL_PUT=disabled` turns it off.
    pub async fn put_owner(&self, text: Bytes, seen: OwnerVersion) -> Result<bool, BucketError> {
        use object_store::Error::{AlreadyExists, NotImplemented, Precondition};
        let mode = if self.is_directory() { PutMode::Overwrite } else { seen.0 };
        let stored = match self.upload(OWNER, text.clone().into(), mode).await {
            Err(AlreadyExists { .. } | Precondition { .. }) => return Ok(false),
            Err(NotImplemented { .. }) => self.upload(OWNER, text.into(), PutMode::Overwrite).await,
            stored => stored,
        };
        self.count(stored).map(|()| true).map_err(|error| unavailable(&error))
    }

    async fn upload(
        &self,
        path: &str,
        payload: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<()> {
        let bytes = payload.content_length();
        let limit = SILENCE_MAX + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        let location = Path::from(path);
        let may_block = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let blocks = may_block && self.url.starts_with("s3:") && bytes >= LARGE_UPLOAD_BYTES;
        let put = |objects: Arc<dyn ObjectStore>| async move {
            let mut storing = objects.put_opts(&location, payload, mode.into());
            let poll = |cx: &mut std::task::Context<'_>| {
                if blocks {
                    block_in_place(|| storing.poll_unpin(cx))
                } else {
                    storing.poll_unpin(cx)
                }
            };
            poll_fn(poll).await
        };
        self.request(limit, put).await?;
        add(&self.counters.written_bytes, bytes as u64);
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
            let location = Path::from(path);
            let get = |objects: Arc<dyn ObjectStore>| async move {
                objects.get_opts(&location, options).await
            };
            let found = self.request(SILENCE_MAX, get).await?;
            let parts = if self.is_directory() {
                // The stream of a file would have parts of 8 KiB.
                stream::once(found.bytes()).boxed()
            } else {
                found.into_stream()
            };
            let take = |part: Bytes| {
                add(&self.counters.read_bytes, part.len() as u64);
                take(part);
            };
            self.take_all(parts, take).await
        };
        match self.count(read.await).map_err(|error| error_of(path, &error)) {
            Err(missing @ BucketError::Missing(_)) => Err(self.confirm(missing).await),
            read => read,
        }
    }

    pub async fn size(&self, path: &str) -> Result<u64, BucketError> {
        let location = Path::from(path);
        let head = |objects: Arc<dyn ObjectStore>| async move { objects.head(&location).await };
        let found = self.count(self.request(SILENCE_MAX, head).await);
        found.map(|found| found.size).map_err(|error| error_of(path, &error))
    }

    /// Lists all objects below a directory, in any order.
    pub async fn list(&self, directory: &str) -> Result<Vec<Listed>, BucketError> {
        let listing = async {
            let list =
                |objects: Arc<dyn ObjectStore>| ready(Ok(objects.list(Some(&directory.into()))));
            let mut listed = Vec::new();
            let take = |found: object_store::ObjectMeta| {
                let written_ms = found.last_modified.timestamp_millis();
                listed.push(Listed { path: found.location.into(), written_ms });
            };
            self.take_all(self.request(SILENCE_MAX, list).await?, take).await?;
            Ok(listed)
        };
        self.count(listing.await).map_err(|error| unavailable(&error))
    }

    /// Lists the directories of all logs.
    pub async fn directories(&self) -> Result<Vec<Id>, BucketError> {
        let list = async |objects: Arc<dyn ObjectStore>| {
            objects.list_with_delimiter(Some(&"logs".into())).await
        };
        // The library collects all pages of this listing.
        let listed = self.request(10 * SILENCE_MAX, list).await;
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
        let unless_missing = |deleted| match deleted {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        };
        let delete = |objects: Arc<dyn ObjectStore>| {
            ready(Ok(objects.delete_stream(paths).map(unless_missing).boxed()))
        };
        let deleted = async {
            let results = self.request(SILENCE_MAX, delete).await?;
            self.take_all(results, |()| add(&self.counters.requests, 1)).await
        };
        self.count(deleted.await).map_err(|error| unavailable(&error))
    }

    /// Keeps other users of the machine out of a directory's records, as the data directory does.
    /// Other stores have permissions of their own.
    pub async fn make_private(&self) -> Result<(), BucketError> {
        let Some(root) = self.url.strip_prefix("file://") else { return Ok(()) };
        for name in ["logs", "tails"] {
            let path = std::path::Path::new(root).join(name);
            let shown = path.display().to_string();
            let restrict = async move {
                tokio::fs::create_dir_all(&path).await?;
                let mode = tokio::fs::metadata(&path).await?.permissions().mode();
                if mode & 0o007 != 0 {
                    tokio::fs::set_permissions(&path, Permissions::from_mode(mode & !0o007))
                        .await?;
                }
                std::io::Result::Ok(())
            };
            let restrict = |_| async { restrict.await.map_err(failure) };
            self.request(SILENCE_MAX, restrict).await.map_err(|error| {
                let cause = cause_of(&error);
                BucketError::Unavailable(advice!(
                    "cannot hide {shown} from other users: {cause}; run `chmod o= {shown}`",
                    shown,
                    cause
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

/// Sets the variables with a prefix again, without the quotes and line ends that
/// `docker run --env-file` keeps, and that would become part of the credentials.
fn with_unquoted<B, K: FromStr>(mut builder: B, prefix: &str, set: fn(B, K, String) -> B) -> B {
    for (name, value) in std::env::vars_os() {
        if let (Some(name), Some(value)) = (name.to_str(), value.to_str())
            && name.starts_with(prefix)
            && unquoted(value) != value
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = set(builder, key, unquoted(value).to_owned());
        }
    }
    builder
}

pub fn damaged(path: &str, reason: impl Into<String>) -> BucketError {
    BucketError::Damaged { path: path.to_owned(), reason: reason.into() }
}

/// Runs a call to a directory. The call keeps its permit until it returns, even if the caller has
/// given up.
async fn with_directory_permit<T: Send + 'static>(
    call: impl Future<Output = object_store::Result<T>> + Send + 'static,
) -> object_store::Result<T> {
    let permit = DIRECTORY_CALLS.acquire().await.expect("the semaphore is never closed");
    let call = async move {
        let _permit = permit;
        call.await
    };
    tokio::spawn(call).await?
}

fn failure(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "bucket", source: cause.into() }
}

fn error_of(path: &str, error: &object_store::Error) -> BucketError {
    match error {
        object_store::Error::NotFound { .. } => BucketError::Missing(format!("the object {path}")),
        error => unavailable(error),
    }
}

fn unavailable(error: &object_store::Error) -> BucketError {
    BucketError::Unavailable(cause_of(error))
}

/// Describes a failure without the path and the duration of its request, so that equal failures
/// have equal texts.
fn cause_of(error: &object_store::Error) -> String {
    let causes =
        std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let cause = secret::hide(&causes.last().expect("the error itself is the first").to_string());
    // S3 sends its error as XML, with an id of the request.
    let mut xml = quick_xml::Reader::from_str(&cause);
    loop {
        match xml.read_event() {
            Ok(Event::Start(tag)) if tag.name().as_ref() == "Message" => {
                let Ok(text) = xml.read_text(tag.name()) else { return cause };
                return unescape(&text).map_or_else(|_| cause.clone(), Cow::into_owned);
            }
            Ok(Event::Eof) | Err(_) => return cause,
            Ok(_) => {}
        }
    }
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
        ] {
            let error = Store::open(url, Arc::default()).unwrap_err();
            assert!(error.contains(advice), "{url}: {error}");
        }
    }

    #[tokio::test]
    async fn a_missing_directory_is_not_created() {
        let store = Store::open("file:///does/not/exist", Arc::default()).unwrap();
        let error = store.put("tails/1", Vec::new()).await.unwrap_err().to_string();
        assert!(error.contains("create the directory /does/not/exist"), "{error}");
    }

    /// Opening a named pipe hangs like a call to a share that does not answer.
    #[test]
    fn hung_calls_to_a_directory_leave_threads_for_other_work() {
        let root = tempfile::tempdir().unwrap();
        let pipe = root.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().max_blocking_threads(20).build().unwrap();
        let url = format!("file://{}", root.path().display());
        let store = Store::open(&url, Arc::default()).unwrap();
        let other_work = runtime.block_on(async {
            store.put("file", Vec::new()).await.unwrap();
            for _ in 0..40 {
                assert!(timeout(Duration::from_millis(10), store.get("pipe")).await.is_err());
            }
            timeout(Duration::from_secs(10), spawn_blocking(|| ())).await
        });
        let _writer = std::fs::File::options().read(true).write(true).open(pipe).unwrap();
        drop(runtime);
        assert!(other_work.is_ok());
    }
}
