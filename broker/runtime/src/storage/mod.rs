//! Object storage for backups, in a directory or in an S3 bucket.
//!
//! Invariants:
//! - An object is written atomically, and is durable when [`BackupStore::put`] returns.
//! - A key is a relative path that cannot leave the store.
//! - No call blocks the caller's thread. A call that is cancelled may still take effect.

mod directory;
mod retries;
mod s3;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use warren_config::Config;

use self::retries::Retries;
use self::s3::Bucket;

/// The largest object that can be read in one call.
pub const OBJECT_BYTES_MAX: usize = 1 << 30;
/// The largest number of entries in one directory.
const ENTRIES_MAX: usize = 1_000_000;

#[derive(Clone)]
pub struct BackupStore {
    backend: Backend,
    retries: Arc<Retries>,
}

#[derive(Clone)]
enum Backend {
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

/// An object or a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The last segment of its key.
    pub name: String,
    pub is_directory: bool,
    pub bytes: u64,
    /// `None` for a directory in a bucket.
    pub modified: Option<SystemTime>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {place}: {}", cause.text)]
pub struct Error {
    action: &'static str,
    place: String,
    pub cause: Cause,
}

#[derive(Debug)]
pub struct Cause {
    pub kind: Kind,
    pub text: String,
    /// The same request may succeed in a moment.
    is_temporary: bool,
    /// The service did not accept the form of the request, perhaps because of a header.
    is_bad_request: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Missing,
    TooLarge,
    /// The file system or the service has refused the request. Other objects may still work.
    Refused,
    /// Warren lacks a permission, which says nothing about the object's contents.
    Denied,
    /// The service gave no usable response, so nothing is known about the object.
    Unavailable,
}

impl Cause {
    fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            is_temporary: false,
            is_bad_request: false,
        }
    }

    fn too_large(limit: u64) -> Self {
        Self::new(Kind::TooLarge, format!("it exceeds {limit} bytes"))
    }

    fn too_many_entries() -> Self {
        let text = format!("it has more than {ENTRIES_MAX} entries");
        Self::new(Kind::TooLarge, text)
    }
}

impl BackupStore {
    /// The store for backups. This does not access it yet.
    pub fn of(config: &Config) -> Self {
        let default = || config.data_dir.join("backups");
        Self::new(match Bucket::of(config, warren_config::environment()) {
            Some(bucket) => Backend::Bucket(Arc::new(bucket)),
            None => Backend::Directory(config.backup.folder.clone().unwrap_or_else(default)),
        })
    }

    fn new(backend: Backend) -> Self {
        let retries = Arc::new(Retries::Interactive);
        Self { backend, retries }
    }

    /// The same store for one long job. It repeats a request for up to `limit` instead of a few
    /// seconds. `observer` receives the cause of each pause, and `None` when the request has ended.
    pub fn patient(
        &self,
        limit: Duration,
        observer: impl Fn(Option<&str>) + Send + Sync + 'static,
    ) -> Self {
        Self {
            backend: self.backend.clone(),
            retries: Arc::new(Retries::Patient {
                limit,
                observer: Box::new(observer),
                has_given_up: false.into(),
            }),
        }
    }

    /// Checks the settings of a bucket without sending a request.
    pub fn check_settings(&self) -> Result<(), Error> {
        match &self.backend {
            Backend::Directory(_) => Ok(()),
            Backend::Bucket(bucket) => self.describe("use", "", bucket.check_settings()),
        }
    }

    /// The directory's path, or the bucket's URL.
    pub fn location(&self) -> String {
        self.place("")
    }

    /// The store's directory. `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        match &self.backend {
            Backend::Directory(root) => Some(root.as_path()),
            Backend::Bucket(_) => None,
        }
    }

    pub fn is_bucket(&self) -> bool {
        matches!(self.backend, Backend::Bucket(_))
    }

    /// The free space of the directory's file system. `None` for a bucket, or if it is unknown.
    pub async fn free_bytes(&self) -> Option<u64> {
        match &self.backend {
            Backend::Directory(root) => directory::free_bytes(root.clone()).await.ok(),
            Backend::Bucket(_) => None,
        }
    }

    /// Creates or replaces an object.
    pub async fn put(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        let done = match self.backend(key)? {
            Backend::Directory(root) => directory::put(root.join(key), bytes).await,
            Backend::Bucket(bucket) => self.retries.run(|| bucket.put(key, bytes.clone())).await,
        };
        self.describe("write", key, done)
    }

    /// Like [`Self::put`], for contents that `write` produces on a background thread. Only a bucket
    /// needs the whole object in memory.
    pub async fn put_with<T: Send + 'static>(
        &self,
        key: &str,
        write: impl FnOnce(&mut dyn io::Write) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        if let Backend::Directory(root) = self.backend(key)? {
            let done = directory::put_with(root.join(key), write).await;
            return self.describe("write", key, done);
        }
        let collected = directory::blocking(move || {
            let mut bytes = Vec::<u8>::new();
            Ok((write(&mut bytes)?, bytes))
        });
        let (written, bytes) = self.describe("write", key, collected.await)?;
        self.put(key, bytes.into()).await?;
        Ok(written)
    }

    /// Reads an object of at most `limit` bytes.
    pub async fn get(&self, key: &str, limit: u64) -> Result<Bytes, Error> {
        let limit = limit.min(OBJECT_BYTES_MAX as u64);
        let read = match self.backend(key)? {
            Backend::Directory(root) => directory::get(root.join(key), 0..limit + 1).await,
            Backend::Bucket(bucket) => self.retries.run(|| bucket.get(key, None, limit)).await,
        };
        let read = read.and_then(|bytes| match bytes.len() as u64 > limit {
            true => Err(Cause::too_large(limit)),
            false => Ok(bytes),
        });
        self.describe("read", key, read)
    }

    /// Reads a part of an object. The range must not be empty, and must lie within the object.
    pub async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let length = range.end.saturating_sub(range.start);
        let outside = Cause::new(Kind::Refused, format!("it has no bytes {range:?}"));
        let read = match self.backend(key)? {
            _ if length > OBJECT_BYTES_MAX as u64 => Err(Cause::too_large(OBJECT_BYTES_MAX as u64)),
            _ if length == 0 => return self.describe("read", key, Err(outside)),
            Backend::Directory(root) => directory::get(root.join(key), range).await,
            Backend::Bucket(bucket) => {
                let get = || bucket.get(key, Some(range.clone()), length);
                self.retries.run(get).await
            }
        };
        let complete = |bytes: Bytes| (bytes.len() as u64 == length).then_some(bytes);
        self.describe("read", key, read.and_then(|it| complete(it).ok_or(outside)))
    }

    /// The entries directly in a directory, sorted by name. `""` is the root. A directory that
    /// does not exist has no entries.
    pub async fn list(&self, key: &str) -> Result<Vec<Entry>, Error> {
        let backend = match key {
            "" => &self.backend,
            _ => self.backend(key)?,
        };
        let listed = match backend {
            Backend::Directory(root) => directory::list(root.join(key)).await,
            Backend::Bucket(bucket) => self.retries.run(|| bucket.list(key)).await,
        };
        let mut entries = self.describe("list", key, listed)?;
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        let done = match self.backend(key)? {
            Backend::Directory(root) => directory::delete(root.join(key)).await,
            Backend::Bucket(bucket) => self.retries.run(|| bucket.delete(key)).await,
        };
        self.describe("delete", key, done.or_else(allow_missing))
    }

    /// Deletes a directory with all its contents. This is not atomic.
    pub async fn delete_directory(&self, key: &str) -> Result<(), Error> {
        let done = match self.backend(key)? {
            Backend::Directory(root) => directory::delete_all(root.join(key)).await,
            Backend::Bucket(bucket) => self.retries.run(|| bucket.delete_all(key)).await,
        };
        self.describe("delete", key, done.or_else(allow_missing))
    }

    /// The backend, if `key` is valid.
    fn backend(&self, key: &str) -> Result<&Backend, Error> {
        let backend = match key.split('/').any(|it| ["", ".", ".."].contains(&it)) {
            true => Err(Cause::new(Kind::Refused, "it is not a valid key")),
            false => Ok(&self.backend),
        };
        self.describe("use", key, backend)
    }

    fn place(&self, key: &str) -> String {
        match &self.backend {
            Backend::Directory(root) if key.is_empty() => root.display().to_string(),
            Backend::Directory(root) => format!("{}/{key}", root.display()),
            Backend::Bucket(bucket) => format!("{}{key}", bucket.location),
        }
    }

    fn describe<T>(
        &self,
        action: &'static str,
        key: &str,
        result: Result<T, Cause>,
    ) -> Result<T, Error> {
        result.map_err(|cause| Error {
            action,
            place: self.place(key),
            cause,
        })
    }
}

fn allow_missing(cause: Cause) -> Result<(), Cause> {
    match cause.kind {
        Kind::Missing => Ok(()),
        _ => Err(cause),
    }
}

#[cfg(test)]
mod tests;
