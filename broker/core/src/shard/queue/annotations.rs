//! The headers that consumers have added to queued messages (decision 0132).
//!
//! A stored message never changes, so the headers are merged into each copy that leaves the queue.
//!
//! Invariant: each entry belongs to a live or dead message of the queue.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_protocol::{FieldTable, Properties, Table};

use super::Queue;
use crate::message::{self, MessageParts};

/// The maximum size of the headers that consumers add to one message.
pub const ANNOTATION_BYTES_MAX: usize = 16 * 1024;
/// The maximum memory of a queue's annotations. A checkpoint writes them in one step.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The memory of an entry in addition to its headers.
const ENTRY_BYTES: usize = 48;

/// A queue shares its table with a backup's snapshot, and copies it before the next change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Annotations {
    /// The entries of a field table for each message id.
    headers: BTreeMap<u64, Box<[u8]>>,
    bytes: usize,
}

impl Annotations {
    pub(crate) fn get(&self, id: u64) -> Option<&[u8]> {
        self.headers.get(&id).map(|it| &**it)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.headers.iter().map(|(id, headers)| (*id, &**headers))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn set(&mut self, id: u64, headers: &[u8]) {
        self.bytes += headers.len() + ENTRY_BYTES;
        if let Some(before) = self.headers.insert(id, headers.into()) {
            self.bytes -= before.len() + ENTRY_BYTES;
        }
    }
}

fn merged(known: Table<'_>, added: &[u8]) -> FieldTable {
    let added = Table::from_raw(added)
        .to_field_table()
        .unwrap_or_default()
        .0;
    let added = BTreeMap::from_iter(added.into_iter().map(|it| (it.0.as_bytes().to_vec(), it)));
    let mut all = known.to_field_table().unwrap_or_default();
    all.0
        .retain(|(name, _)| !added.contains_key(name.as_bytes()));
    all.0.extend(added.into_values());
    all
}

impl Queue {
    #[inline]
    pub(crate) fn annotation_table(&self) -> Option<&Arc<Annotations>> {
        self.extras.as_ref()?.annotations.as_ref()
    }

    pub(crate) fn annotations(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.annotation_table().into_iter().flat_map(|it| it.iter())
    }

    /// Adds or replaces headers of a live message. Returns false if a limit prevents that.
    pub(crate) fn annotate(&mut self, id: u64, added: &[u8]) -> bool {
        let table = self.annotation_table();
        let known = table.and_then(|it| it.get(id));
        let others = table.map_or(0, |it| it.bytes) - known.map_or(0, |it| it.len() + ENTRY_BYTES);
        let headers = merged(Table::from_raw(known.unwrap_or_default()), added).to_bytes();
        let fits =
            headers.len() <= ANNOTATION_BYTES_MAX && others + headers.len() < QUEUE_BYTES_MAX;
        if fits && self.messages.get(id).is_some() {
            self.set_annotations(id, &headers);
        }
        fits
    }

    pub(crate) fn set_annotations(&mut self, id: u64, headers: &[u8]) {
        let table = self
            .extras
            .get_or_insert_default()
            .annotations
            .get_or_insert_default();
        Arc::make_mut(table).set(id, headers);
    }

    /// The encoded message with the headers that consumers have added.
    #[inline]
    pub(crate) fn annotated(&self, id: u64, message: Bytes) -> Bytes {
        match self.annotation_table().and_then(|it| it.get(id)) {
            None => message,
            Some(added) => with_headers(&message, added),
        }
    }

    /// Drops the annotations of the removed messages among `ids`.
    #[inline]
    pub(super) fn forget_annotations(&mut self, ids: RangeInclusive<u64>) {
        if self.annotation_table().is_some() && !ids.is_empty() {
            self.prune_annotations(ids);
        }
    }

    #[cold]
    fn prune_annotations(&mut self, ids: RangeInclusive<u64>) {
        let Some(mut shared) = self.extras.as_mut().and_then(|it| it.annotations.take()) else {
            return;
        };
        let table = Arc::make_mut(&mut shared);
        let removed = table
            .headers
            .extract_if(ids, |id, _| self.all(*id..=*id).next().is_none());
        table.bytes -= removed.map(|it| it.1.len() + ENTRY_BYTES).sum::<usize>();
        self.change_extras(|extras| extras.annotations = (shared.bytes > 0).then_some(shared));
    }
}

#[cold]
pub(crate) fn with_headers(message: &[u8], added: &[u8]) -> Bytes {
    let parts = MessageParts::decode(message).unwrap_or_default();
    let stored = Properties::from_raw(parts.properties);
    let headers = merged(stored.headers().unwrap_or_default(), added);
    let properties = stored.edit().headers_from(&headers).finish();
    let properties = &message::hiding_bcc(properties, message::hides_bcc(parts.properties));
    let mut out = BytesMut::new();
    MessageParts {
        properties,
        ..parts
    }
    .encode(&mut out);
    out.freeze()
}
