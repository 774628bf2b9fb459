//! Stores objects as files. Backups contain password hashes, so only the owner can read them.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use warren_cluster::files;

use super::{Cause, ENTRIES_MAX, Entry, Kind};
use crate::background;

impl From<io::Error> for Cause {
    fn from(error: io::Error) -> Self {
        let kind = match error.kind() {
            ErrorKind::NotFound => Kind::Missing,
            ErrorKind::PermissionDenied => Kind::Denied,
            _ => Kind::Refused,
        };
        Self::new(kind, error.to_string())
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Cause> + Send + 'static,
) -> Result<T, Cause> {
    let done = background::spawn(work).await;
    done.map_err(|error| Cause::new(Kind::Unavailable, error.to_string()))?
}

pub(super) async fn put(path: PathBuf, bytes: Bytes) -> Result<(), Cause> {
    blocking(move || {
        path.parent().map_or(Ok(()), files::create_directory)?;
        Ok(files::write(&path, &bytes)?)
    })
    .await
}

pub(super) async fn put_with<T: Send + 'static>(
    path: PathBuf,
    write: impl FnOnce(&mut dyn io::Write) -> io::Result<T> + Send + 'static,
) -> Result<T, Cause> {
    blocking(move || {
        path.parent().map_or(Ok(()), files::create_directory)?;
        let mut file = files::NewFile::create(&path)?;
        let written = write(&mut file)?;
        file.publish()?;
        Ok(written)
    })
    .await
}

pub(super) async fn free_bytes(path: PathBuf) -> Result<u64, Cause> {
    blocking(move || Ok(warren_platform::free_disk_bytes(File::open(path)?)?)).await
}

/// Returns fewer bytes if the file ends before the range does.
pub(super) async fn get(path: PathBuf, range: Range<u64>) -> Result<Bytes, Cause> {
    blocking(move || {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.seek(SeekFrom::Start(range.start))?;
        file.take(range.end - range.start).read_to_end(&mut bytes)?;
        Ok(bytes.into())
    })
    .await
}

pub(super) async fn list(path: PathBuf) -> Result<Vec<Entry>, Cause> {
    blocking(move || {
        let found = match fs::read_dir(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            found => found?,
        };
        let mut entries = Vec::new();
        for entry in found {
            let entry = entry?;
            // An entry may have been deleted since it was listed.
            let metadata = fs::metadata(entry.path());
            let (Ok(name), Ok(metadata)) = (entry.file_name().into_string(), metadata) else {
                continue;
            };
            if entries.len() == ENTRIES_MAX {
                return Err(Cause::too_many_entries());
            }
            entries.push(Entry {
                name,
                is_directory: metadata.is_dir(),
                bytes: if metadata.is_dir() { 0 } else { metadata.len() },
                modified: metadata.modified().ok(),
            });
        }
        Ok(entries)
    })
    .await
}

pub(super) async fn delete(path: PathBuf) -> Result<(), Cause> {
    blocking(move || Ok(fs::remove_file(path)?)).await
}

pub(super) async fn delete_all(path: PathBuf) -> Result<(), Cause> {
    blocking(move || Ok(fs::remove_dir_all(path)?)).await
}
