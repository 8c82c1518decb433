//! The backup destination ([`Destination`]): a local directory, or a bucket in S3-compatible storage,
//! Google Cloud Storage or Azure Blob Storage.

#[cfg(test)]
use std::path::Path as FilePath;
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::TryStreamExt as _;
#[cfg(test)]
use object_store::local::LocalFileSystem;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};

use crate::error::{Error, Kind};

mod address;

mod clouds;

mod directory;

mod settings;

mod http_client;

use address::{Address, Cloud};
pub(crate) use http_client::{PermanentError, is_html_page};

/// Bounds of the exponential backoff between retries. These retries come on top of the three minutes for
/// which `object_store` retries: <https://docs.rs/object_store/0.14.2/object_store/struct.RetryConfig.html>
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(1);

/// Options for opening a [`Destination`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Access {
    /// Allows using the machine's own identity from the instance metadata service (169.254.169.254) if the
    /// environment has no credentials. If false, that service is never contacted.
    pub identity: bool,
    /// Creates the destination if it is a local directory that does not exist, accessible only to its owner.
    /// Never creates a bucket.
    pub create: bool,
}

/// A directory or bucket that stores backups. It may also contain unrelated objects.
#[derive(Clone)]
pub struct Destination {
    store: Arc<dyn ObjectStore>,
    /// A second client for the same store that sends a checksum with each upload. S3 buckets with Object Lock
    /// require the checksum
    /// (<https://docs.aws.amazon.com/AmazonS3/latest/userguide/object-lock-managing.html>), but some other
    /// stores reject it (<https://github.com/iterate-ch/cyberduck/issues/16107>).
    checksum_store: Option<Arc<dyn ObjectStore>>,
    /// Set once the object store has rejected an upload for lack of a checksum. All later uploads include
    /// one.
    needs_checksum: Arc<AtomicBool>,
    root: Path,
    /// The address as the user wrote it, for messages.
    display_address: String,
    /// How long to retry transient failures.
    retry_timeout: Duration,
    /// Callback that reports a transient storage error to the user, before the first retry of a request.
    on_retry: Arc<dyn Fn(&Error) + Send + Sync>,
    /// Set when a request fails because the backup storage is full. `take_full_flag` reads and clears it.
    full: Arc<AtomicBool>,
}

/// The metadata of a stored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The object's path relative to the root of the backup destination, such as `open/7f3a91bc`.
    pub name: String,
    /// Size of the stored object in bytes.
    pub bytes: u64,
    /// Modification time in Unix milliseconds, by the store's clock.
    pub modified_ms: i64,
}

impl Destination {
    /// Opens `s3://BUCKET/PATH`, `gs://BUCKET/PATH`, `az://CONTAINER/PATH` or a directory. Sends no request.
    ///
    /// # Errors
    /// Fails if the address is invalid, credentials are missing, or the directory does not exist.
    pub fn open(address: &str, access: Access) -> Result<Self, Error> {
        let invalid = |reason: &str| Error::new(Kind::Other, format!("{address}: {reason}"));
        let (cloud, bucket, root) = match address::parse(address).map_err(|reason| invalid(&reason))? {
            Address::Directory => {
                let store = directory::open(address, access)?;
                return Ok(Self::from_store(store, Path::default(), address));
            }
            Address::Bucket(cloud, bucket, root) => (cloud, bucket, root),
        };
        install_crypto_provider();
        let store = match cloud {
            Cloud::S3 => clouds::s3(&bucket, access, false),
            Cloud::Google => clouds::google(&bucket, access),
            Cloud::Azure => clouds::azure(&bucket, access),
        };
        let destination = Self::from_store(store.map_err(|reason| invalid(&reason))?, root, address.trim());
        let checksum_store = (cloud == Cloud::S3).then(|| clouds::s3(&bucket, access, true));
        let checksum_store = checksum_store.transpose().map_err(|reason| invalid(&reason))?;
        Ok(Self {
            checksum_store,
            ..destination
        })
    }

    pub(crate) fn from_store(store: Arc<dyn ObjectStore>, root: Path, display_address: &str) -> Self {
        Self {
            store,
            checksum_store: None,
            needs_checksum: Arc::default(),
            root,
            display_address: display_address.trim_end_matches('/').to_owned(),
            retry_timeout: Duration::ZERO,
            on_retry: Arc::new(|_: &Error| ()),
            full: Arc::default(),
        }
    }

    /// Opens a directory without fsync, for tests.
    #[cfg(test)]
    pub(crate) fn unsynced(dir: &FilePath) -> Self {
        let store = LocalFileSystem::new_with_prefix(dir).expect("the directory is there");
        Self::from_store(
            Arc::new(store.with_automatic_cleanup(true)),
            Path::default(),
            "here",
        )
    }

    /// Retries transient failures for up to `retry_timeout`, and calls `on_retry` before the first retry of
    /// each request.
    #[must_use]
    pub fn with_retries(
        self,
        retry_timeout: Duration,
        on_retry: impl Fn(&Error) + Send + Sync + 'static,
    ) -> Self {
        Self {
            retry_timeout,
            on_retry: Arc::new(on_retry),
            ..self
        }
    }

    /// Returns true if a request has failed for lack of storage space since the previous call, and clears
    /// that flag.
    pub fn take_full_flag(&self) -> bool {
        self.full.swap(false, Relaxed)
    }

    /// Returns the backup destination's URL or directory path as the user wrote it, for messages.
    pub fn display_address(&self) -> &str {
        &self.display_address
    }

    /// Writes an object atomically and durably.
    ///
    /// # Errors
    /// Fails if the store rejects the write.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let (path, mut retry) = (self.path(name), RetryState::default());
        loop {
            let checksum_store = self
                .checksum_store
                .as_ref()
                .filter(|_| self.needs_checksum.load(Relaxed));
            let store = checksum_store.unwrap_or(&self.store);
            match store.put(&path, bytes.clone().into()).await {
                Ok(_) => return Ok(()),
                Err(error)
                    if checksum_store.is_none()
                        && self.checksum_store.is_some()
                        && requires_checksum(&error) =>
                {
                    self.needs_checksum.store(true, Relaxed);
                }
                Err(error) => self.backoff_or_fail(name, &error, &mut retry).await?,
            }
        }
    }

    /// Writes an object whose `name` the caller has never used before. Does not check that the name is
    /// unused.
    ///
    /// If a response is lost and the write is retried, a store with a retention policy rejects the retry as
    /// an overwrite. That counts as success if the stored contents match.
    ///
    /// # Errors
    /// Fails if the store rejects the write.
    pub async fn put_new(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let written = self.put(name, bytes.clone()).await;
        let is_retained = matches!(&written, Err(error) if error.kind == Kind::Retained);
        if is_retained && self.get(name).await.is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        written
    }

    /// Reads an object.
    ///
    /// # Errors
    /// Returns `Missing` if the object does not exist.
    pub async fn get(&self, name: &str) -> Result<Bytes, Error> {
        let (path, mut retry) = (self.path(name), RetryState::default());
        loop {
            let read = async { self.store.get(&path).await?.bytes().await };
            match read.await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => self.backoff_or_fail(name, &error, &mut retry).await?,
            }
        }
    }

    /// Reads the final `last` bytes of an object whose size is `length`.
    ///
    /// # Errors
    /// Returns `Missing` if the object does not exist.
    pub async fn get_suffix(&self, name: &str, last: u64, length: u64) -> Result<Bytes, Error> {
        self.get_range(name, length.saturating_sub(last)..length).await
    }

    /// Reads a non-empty byte range of an object. Returns `Missing` if the object does not exist.
    pub(crate) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let (path, mut retry) = (self.path(name), RetryState::default());
        loop {
            match self.store.get_range(&path, range.clone()).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => self.backoff_or_fail(name, &error, &mut retry).await?,
            }
        }
    }

    /// Deletes an object. A missing object is not an error.
    ///
    /// # Errors
    /// Fails if the store rejects the deletion.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let (path, mut retry) = (self.path(name), RetryState::default());
        loop {
            match self.store.delete(&path).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => return Ok(()),
                Err(error) => self.backoff_or_fail(name, &error, &mut retry).await?,
            }
        }
    }

    /// Lists all objects under the directory `dir`, recursively.
    ///
    /// # Errors
    /// Fails if the listing fails.
    pub async fn list(&self, dir: &str) -> Result<Vec<ObjectInfo>, Error> {
        let (path, mut retry) = (self.path(dir), RetryState::default());
        let objects: Vec<ObjectMeta> = loop {
            match self.store.list(Some(&path)).try_collect().await {
                Ok(objects) => break objects,
                Err(error) => {
                    self.backoff_or_fail(&self.display_address, &error, &mut retry)
                        .await?;
                }
            }
        };
        let item = |meta: ObjectMeta| {
            let parts = meta.location.prefix_match(&self.root)?;
            let parts: Vec<String> = parts.map(|part| part.as_ref().to_owned()).collect();
            Some(ObjectInfo {
                name: parts.join("/"),
                bytes: meta.size,
                modified_ms: meta.last_modified.timestamp_millis(),
            })
        };
        Ok(objects.into_iter().filter_map(item).collect())
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.root.clone(), Path::join)
    }

    /// Sleeps for the backoff delay if the failed request should be retried.
    ///
    /// # Errors
    /// Returns the classified error if it is permanent or the retry time is used up.
    async fn backoff_or_fail(
        &self,
        name: &str,
        error: &object_store::Error,
        retry: &mut RetryState,
    ) -> Result<(), Error> {
        let error = Error::from_store(name, error);
        self.full.fetch_or(error.kind == Kind::Full, Relaxed);
        if error.kind != Kind::Transient || retry.started_at.elapsed() + retry.backoff > self.retry_timeout {
            return Err(error);
        }
        if retry.backoff == BACKOFF_MIN {
            (self.on_retry)(&error);
        }
        tokio::time::sleep(retry.backoff).await;
        retry.backoff = (retry.backoff * 2).min(BACKOFF_MAX);
        Ok(())
    }
}

/// Returns true for "Content-MD5 OR x-amz-checksum- HTTP header is required ..." and the equivalent errors of
/// other stores.
fn requires_checksum(error: &object_store::Error) -> bool {
    error.to_string().to_ascii_lowercase().contains("content-md5")
}

/// The retry state of one request.
struct RetryState {
    started_at: Instant,
    backoff: Duration,
}

impl Default for RetryState {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            backoff: BACKOFF_MIN,
        }
    }
}

/// Installs the TLS provider of the project's other binaries, unless the process already has one.
#[expect(deprecated, reason = "see `dynamo_tls::provider`")]
fn install_crypto_provider() {
    let _ = rustls::crypto::ring::default_provider().install_default();
}
