//! Stores the bindings of a vhost as packed records, and finds them by their identity, their source
//! or their destination. The order of each result is the same on all nodes.

use std::iter;
use std::sync::Arc;

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;

use super::Binding;
use super::binding::{BindingRef, Decoder};
use crate::definitions::{BindingFields, DestinationKind, RowStore};
use crate::packed::codec::{self, Buffer, put_number, put_string, take_number, take_string};
use crate::packed::{Cursor, PackedMap, PageWriter};

type ByDestination = PackedMap<1024>;

#[derive(Clone, Default)]
pub(super) struct BindingIndex {
    /// The key is the destination's kind and name, the source, the routing key and the arguments.
    /// The value is the version, followed by one byte for a local row.
    by_destination: ByDestination,
    /// A multiset of the source, the store, the owning node, and the destination's kind and name.
    by_source: PackedMap<512>,
}

/// Reads the bindings whose keys start with a prefix, without an allocation per binding.
pub(super) struct Scan<'a> {
    cursor: Cursor<'a>,
    record: Buffer,
}

/// Builds an index from one store's bindings in the order of their row keys.
pub(super) struct IndexWriter {
    pages: PageWriter,
    /// The [owner](node_of) of all appended bindings.
    node: Option<NodeId>,
}

fn put_destination(out: &mut Buffer, kind: DestinationKind, name: &[u8]) {
    out.push(u8::from(kind == DestinationKind::Exchange));
    put_string(out, name);
}

fn take_destination<'a>(rest: &mut &'a [u8]) -> (DestinationKind, &'a [u8]) {
    let kind = match take_number(rest) {
        0 => DestinationKind::Queue,
        _ => DestinationKind::Exchange,
    };
    (kind, take_string(rest))
}

fn put_key(out: &mut Buffer, fields: &BindingFields<'_>) {
    put_destination(out, fields.destination_kind, fields.destination);
    put_string(out, fields.source);
    put_string(out, fields.routing_key);
    put_string(out, fields.arguments);
}

fn put_value(out: &mut Buffer, binding: BindingRef<'_>) {
    put_number(out, binding.version.0);
    if binding.store == RowStore::Local {
        out.push(0);
    }
}

fn with_value<'a>(fields: BindingFields<'a>, mut value: &[u8]) -> BindingRef<'a> {
    let version = Version(take_number(&mut value));
    let store = match value {
        [] => RowStore::Replicated,
        _ => RowStore::Local,
    };
    BindingRef {
        fields,
        store,
        version,
    }
}

/// The node that owns the local row with this version, or 0.
pub(super) fn node_of(version: Version) -> NodeId {
    version.node().unwrap_or(NodeId(0))
}

fn put_source_key(binding: BindingRef<'_>, out: &mut Buffer) {
    put_string(out, binding.fields.source);
    out.push(binding.store as u8);
    put_number(out, node_of(binding.version).0);
    put_destination(
        out,
        binding.fields.destination_kind,
        binding.fields.destination,
    );
}

impl BindingIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.by_destination.is_empty()
    }

    pub(super) fn get<'a>(&self, fields: BindingFields<'a>) -> Option<BindingRef<'a>> {
        let mut key = Buffer::new();
        put_key(&mut key, &fields);
        Some(with_value(fields, self.by_destination.get(&key)?))
    }

    /// Writes or deletes a binding, and returns the binding that this has removed. A deletion
    /// leaves a binding with the same identity in the other store.
    pub(super) fn set<'a>(
        &mut self,
        binding: BindingRef<'a>,
        is_present: bool,
    ) -> Option<BindingRef<'a>> {
        let (mut key, mut removed) = (Buffer::new(), None);
        put_key(&mut key, &binding.fields);
        self.by_destination.update(&key, |old, value| {
            let mut old = old.map(|it| with_value(binding.fields, it));
            removed = old.take_if(|it| is_present || it.store == binding.store);
            let kept = is_present.then_some(binding).or(old);
            kept.inspect(|it| put_value(value, *it)).is_some()
        });
        if let Some(removed) = removed {
            key.clear();
            put_source_key(removed, &mut key);
            self.by_source.decrement(&key);
        }
        if is_present {
            key.clear();
            put_source_key(binding, &mut key);
            self.by_source.increment(&key);
        }
        removed
    }

    #[inline]
    fn scan(&self, put_prefix: impl FnOnce(&mut Buffer)) -> Scan<'_> {
        let mut record = Buffer::new();
        put_prefix(&mut record);
        let cursor = self.by_destination.with_prefix(&record);
        Scan { cursor, record }
    }

    pub(super) fn all(&self) -> Scan<'_> {
        self.scan(|_| {})
    }

    pub(super) fn of_destination(&self, kind: DestinationKind, name: &[u8]) -> Scan<'_> {
        self.scan(|prefix| put_destination(prefix, kind, name))
    }

    /// The bindings of the queues whose names consist of `start` and `further` more bytes.
    pub(super) fn of_queues_like(&self, start: &[u8], further: usize) -> Scan<'_> {
        self.scan(|prefix| {
            prefix.push(0);
            put_number(prefix, (start.len() + further) as u64);
            prefix.extend_from_slice(start);
        })
    }

    /// The bindings of a source in one store. With a `node`, other nodes' bindings are not visited.
    pub(super) fn of_source<'a>(
        &'a self,
        vhost: &'a Arc<str>,
        source: &[u8],
        store: RowStore,
        node: Option<NodeId>,
    ) -> impl Iterator<Item = Binding> {
        let mut record = Buffer::new();
        put_string(&mut record, source);
        record.push(store as u8);
        if let Some(node) = node {
            put_number(&mut record, node.0);
        }
        let mut current_node = NodeId(0);
        let mut destinations = self.by_source.with_prefix(&record);
        let (mut decoder, mut current) = (Decoder::new(vhost), None::<Scan<'a>>);
        iter::from_fn(move || {
            loop {
                while let Some(binding) = current.as_mut().and_then(Scan::advance) {
                    if binding.store == store && node_of(binding.version) == current_node {
                        return Some(decoder.decode(binding));
                    }
                }
                let mut rest = destinations.advance(&mut record)?;
                current_node = node.unwrap_or_else(|| NodeId(take_number(&mut rest)));
                let (kind, name) = take_destination(&mut rest);
                current = Some(self.scan(|prefix| {
                    put_destination(prefix, kind, name);
                    put_string(prefix, source);
                }));
            }
        })
    }

    /// The number of a source's bindings per store, node and destination.
    pub(super) fn counts_of_source(&self, source: &[u8]) -> impl Iterator<Item = u64> {
        let mut record = Buffer::new();
        put_string(&mut record, source);
        let mut destinations = self.by_source.with_prefix(&record);
        iter::from_fn(move || {
            let mut after_store = &destinations.advance(&mut record)?[1..];
            take_number(&mut after_store);
            take_destination(&mut after_store);
            Some(codec::count(after_store))
        })
    }
}

impl Scan<'_> {
    pub(super) fn advance(&mut self) -> Option<BindingRef<'_>> {
        self.cursor.advance(&mut self.record)?;
        let mut rest = &self.record[..];
        let (destination_kind, destination) = take_destination(&mut rest);
        let fields = BindingFields {
            destination_kind,
            destination,
            source: take_string(&mut rest),
            routing_key: take_string(&mut rest),
            arguments: take_string(&mut rest),
        };
        Some(with_value(fields, rest))
    }

    pub(super) fn decoded(mut self, vhost: &Arc<str>) -> impl Iterator<Item = Binding> {
        let mut decoder = Decoder::new(vhost);
        iter::from_fn(move || Some(decoder.decode(self.advance()?)))
    }
}

impl IndexWriter {
    pub(super) fn new() -> Self {
        Self {
            pages: ByDestination::writer(),
            node: None,
        }
    }

    /// Appends a binding, or returns false if it is out of order. That happens because the index
    /// compares arguments by their length first, and row keys do not. A binding of a second node is
    /// refused too, because it could be out of order among the bindings of its source.
    pub(super) fn push(&mut self, binding: BindingRef<'_>) -> bool {
        let mut record = Buffer::new();
        put_key(&mut record, &binding.fields);
        let node = node_of(binding.version);
        let is_next = self.pages.accepts(&record) && *self.node.get_or_insert(node) == node;
        if is_next {
            put_value(&mut record, binding);
            self.pages.push(&record);
        }
        is_next
    }

    /// `pushed` are the appended bindings again, stably sorted by their source's length and name.
    pub(super) fn finish<'a>(self, pushed: impl Iterator<Item = BindingRef<'a>>) -> BindingIndex {
        BindingIndex {
            by_destination: PackedMap::from_writer(self.pages),
            by_source: PackedMap::counting_sorted(pushed, put_source_key),
        }
    }
}
