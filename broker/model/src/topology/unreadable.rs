//! Rows that cannot be decoded.
//!
//! Released versions could commit arguments that are nested one level deeper than any version can
//! read. Such a row never had an effect, but it blocks its name, so it is swept like a dangling
//! row. A row that is unreadable for another reason stays, because a newer version may need it.

use std::fmt;

use imbl::OrdMap;
use warren_cluster_core::rows::{Change, RowKey, Version};
use warren_protocol::table::TableError;

use crate::definitions::{RowError, RowStore, decode_check};

/// The bytes of a key that an error shows. Keys start with the vhost and the object's name.
const KEY_BYTES_SHOWN: usize = 80;

/// A row that this version of the program cannot decode.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ApplyError {
    pub row: RowKey,
    pub version: Version,
    pub error: RowError,
}

impl ApplyError {
    fn new(change: &Change, error: RowError) -> Self {
        Self {
            row: change.row.clone(),
            version: change.version,
            error,
        }
    }

    /// The error of a change that writes an unreadable row.
    pub fn of(change: &Change) -> Option<Self> {
        let error = decode_check::check_row(&change.row, change.value.as_ref()?).err()?;
        Some(Self::new(change, error))
    }
}

impl fmt::Display for ApplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RowKey { kind, key } = &self.row;
        let key = key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii();
        let (version, error) = (self.version.0, self.error);
        write!(
            f,
            "definitions row '{key}' of kind {kind} and version {version}: {error}"
        )?;
        if is_swept(error) {
            f.write_str("; the row has no effect and is deleted automatically")?;
        }
        Ok(())
    }
}

fn is_swept(error: RowError) -> bool {
    matches!(error, RowError::Arguments(TableError::TooDeep { .. }))
}

/// The unreadable rows that are waiting to be swept.
#[derive(Clone, Default)]
pub(super) struct UnreadableRows(OrdMap<(RowStore, RowKey), Version>);

impl UnreadableRows {
    /// Records the result of applying a change, and returns the error to report.
    pub(super) fn track(
        &mut self,
        store: RowStore,
        change: &Change,
        applied: Result<(), RowError>,
    ) -> Result<(), ApplyError> {
        let key = || (store, change.row.clone());
        if !self.0.is_empty() {
            self.0.remove(&key());
        }
        if applied.is_err_and(is_swept) {
            // A binding's arguments are in its key, so its deletion cannot be decoded either.
            if change.value.is_none() {
                return Ok(());
            }
            self.0.insert(key(), change.version);
        }
        applied.map_err(|error| ApplyError::new(change, error))
    }

    pub(super) fn contains(&self, store: RowStore, row: &RowKey) -> bool {
        !self.0.is_empty() && self.0.contains_key(&(store, row.clone()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RowStore, &RowKey, Version)> {
        self.0
            .iter()
            .map(|((store, row), version)| (*store, row, *version))
    }
}
