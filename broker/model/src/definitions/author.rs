//! Names the user who has submitted a transaction, for the event exchange.
//!
//! The name travels as the transaction's last write, which deletes a row that never exists. Every
//! replica sees that change, and none stores it.
//!
//! Key: the number of the transaction's other writes (u32), then the name.

use warren_cluster_core::rows::{Change, RowKey, Transaction, Version, Write};

use super::kind;
use super::limits::NAME_BYTES_MAX;

/// The user who has made the changes with the versions in a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Author<'a> {
    pub name: &'a str,
    pub versions: std::ops::Range<Version>,
}

impl<'a> Author<'a> {
    /// Adds the name to a transaction that changes an object with events. A longer name than an
    /// internal user can have is cut.
    pub fn sign(transaction: &mut Transaction, name: &str) {
        let has_events = |write: &Write| match write {
            Write::Put { row, .. } | Write::Delete { row } => {
                matches!(
                    row.kind,
                    kind::VHOST..=kind::BINDING | kind::PARAMETER | kind::POLICY
                )
            }
            Write::Leap(_) => false,
        };
        let writes = &mut transaction.writes;
        if writes.iter().any(has_events) {
            let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
            let key = [&(writes.len() as u32).to_be_bytes(), name.as_bytes()].concat();
            let (kind, key) = (kind::AUTHOR, key.into());
            let row = RowKey { kind, key };
            writes.push(Write::Delete { row });
        }
    }

    /// Reads the change that [`Self::sign`] has added.
    #[must_use]
    pub fn of(change: &'a Change) -> Option<Self> {
        if change.row.kind != kind::AUTHOR {
            return None;
        }
        let (writes, name) = change.row.key.split_first_chunk()?;
        let writes = u32::from_be_bytes(*writes);
        let first = Version(change.version.0.checked_sub(writes.into())?);
        Some(Self {
            name: str::from_utf8(name).ok()?,
            versions: first..change.version,
        })
    }
}
