//! Builds the indexes of a vhost in bulk from rows in key order, as a node gets them at its start.
//!
//! Invariants:
//! - The result behaves as if each row had been applied by itself. Rows that are unreadable,
//!   dangling or otherwise unusual are left to that ordinary path.
//! - Only a packed record per row is kept, because unpacked rows are several times larger than
//!   their indexes.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Change, RowKey, RowTable, Version};

use super::binding::BindingRef;
use super::binding_index::IndexWriter;
use super::queue_index::QueueIndex;
use super::target::{Target, TargetRef};
use super::{ApplyError, Destination, Queue, QueueFields, Topology, Vhost};
use crate::definitions::{BindingFields, BindingKey, DestinationKind, QueueKey, RowStore, kind};
use crate::ids::QueueId;
use crate::packed::codec::{Buffer, put_number, put_string, take_number, take_string};

/// The kinds of rows that [`Topology::restore`] reads from the row table.
pub const STREAMED_KINDS: [u8; 2] = [kind::QUEUE, kind::BINDING];

/// The maximum number of decoded rows that a load remembers, so that later queues can share them.
const DECODED_ROWS_MAX: usize = 1 << 16;

/// The packed names and destinations of a vhost's queues in key order. Bindings have the same
/// order, so they find their queues without a search.
type Listed = Vec<u8>;

/// The queues that the preceding runs have loaded, by vhost.
pub(super) type Loaded = BTreeMap<String, Listed>;

/// The packed bindings of one source, with their targets.
#[derive(Default)]
struct SourceBindings {
    records: Vec<u8>,
    count: usize,
}

fn put_destination(out: &mut Buffer, destination: Destination) {
    put_number(out, destination.shard.0.into());
    put_number(out, destination.queue.0);
}

fn take_destination(rest: &mut &[u8]) -> Destination {
    Destination {
        shard: ShardId(take_number(rest) as u32),
        queue: QueueId(take_number(rest)),
    }
}

fn listed_queues(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], Destination)> {
    iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        Some((take_string(&mut rest), take_destination(&mut rest)))
    })
}

impl SourceBindings {
    fn push(&mut self, binding: BindingRef<'_>, target: TargetRef<'_>) {
        let mut record = Buffer::new();
        put_string(&mut record, binding.fields.destination);
        record.push(u8::from(matches!(target, Target::Exchange(_))));
        if let Target::Queue(destination) = target {
            put_destination(&mut record, destination);
        }
        put_string(&mut record, binding.fields.routing_key);
        put_string(&mut record, binding.fields.arguments);
        put_number(&mut record, binding.version.0);
        self.records.extend_from_slice(&record);
        self.count += 1;
    }

    fn links<'a>(
        &'a self,
        store: RowStore,
        source: &'a [u8],
    ) -> impl Iterator<Item = (BindingRef<'a>, TargetRef<'a>)> {
        let mut rest = &self.records[..];
        (0..self.count).map(move |_| {
            let destination = take_string(&mut rest);
            let (destination_kind, target) = match take_number(&mut rest) {
                0 => (
                    DestinationKind::Queue,
                    Target::Queue(take_destination(&mut rest)),
                ),
                _ => (DestinationKind::Exchange, Target::Exchange(destination)),
            };
            let fields = BindingFields {
                destination_kind,
                destination,
                source,
                routing_key: take_string(&mut rest),
                arguments: take_string(&mut rest),
            };
            let version = Version(take_number(&mut rest));
            let binding = BindingRef {
                fields,
                store,
                version,
            };
            (binding, target)
        })
    }
}

/// Whether two changes write rows of the same kind and vhost, in key order.
pub(super) fn is_same_run(a: &Change, b: &Change) -> bool {
    let (first, second) = (&a.row.key[..], &b.row.key[..]);
    let len = first.first_chunk().map(|it| u16::from_be_bytes(*it));
    let vhost = len.and_then(|len| first.get(..2 + usize::from(len)));
    a.row.kind == b.row.kind
        && a.value.is_some()
        && b.value.is_some()
        && vhost.is_some_and(|it| second.starts_with(it))
        && first < second
}

/// Forgets the loaded queues that these changes could replace or delete.
pub(super) fn forget_changed(loaded: &mut Loaded, changes: &[Change]) {
    for RowKey { kind, key } in changes.iter().map(|it| &it.row) {
        match *kind {
            _ if loaded.is_empty() => return,
            kind::VHOST => loaded.clear(),
            kind::QUEUE => _ = QueueKey::decode(key).map(|it| loaded.remove(it.vhost)),
            _ => {}
        }
    }
}

fn binding_of(store: RowStore, change: &Change) -> Option<BindingRef<'_>> {
    let (_, fields) = BindingFields::decode(&change.row.key).ok()?;
    let version = change.version;
    Some(BindingRef {
        fields,
        store,
        version,
    })
}

impl Topology {
    /// Applies the replicated rows with which a node starts. It reads the [`STREAMED_KINDS`] from
    /// `rows`, and `others` has the rest in key order. The caller then calls [`Self::reach`].
    ///
    /// # Errors
    /// The first row that cannot be read. The other rows are still applied.
    pub fn restore(&mut self, others: &[Change], rows: &RowTable) -> Result<(), ApplyError> {
        let store = RowStore::Replicated;
        let (before, after) =
            others.split_at(others.partition_point(|it| it.row.kind < kind::QUEUE));
        let mut result = self.apply(store, before);
        let mut loaded = Loaded::new();
        for kind in STREAMED_KINDS {
            let mut changes = rows.changes_from(kind, &[]).peekable();
            while let Some(first) = changes.peek().cloned() {
                let is_in_run = |it: &Change| is_same_run(&first, it) || it.row == first.row;
                let mut run = iter::from_fn(|| changes.next_if(is_in_run));
                if let Some(skipped) = self.load(store, &first.row, &mut run, &mut loaded) {
                    for change in skipped {
                        let applied = self.apply_change(store, &change);
                        result = result.and(applied);
                    }
                    continue;
                }
                // The attempt may have consumed a part of the run, so the run is read again.
                run.for_each(drop);
                for change in rows
                    .changes_from(kind, &first.row.key)
                    .take_while(is_in_run)
                {
                    let applied = self.apply_change(store, &change);
                    result = result.and(applied);
                }
            }
        }
        let last = self.apply(store, after);
        result.and(last)
    }

    /// Loads a [run](is_same_run) that has the first queues or bindings of its vhost, and returns
    /// the changes that remain to be applied. Returns `None` and changes nothing for any other run.
    /// `first` is the run's first row.
    pub(super) fn load<C: Borrow<Change>>(
        &mut self,
        store: RowStore,
        first: &RowKey,
        run: impl Iterator<Item = C>,
        loaded: &mut Loaded,
    ) -> Option<Vec<C>> {
        let name = match first.kind {
            kind::QUEUE => QueueKey::decode(&first.key).ok()?.vhost,
            kind::BINDING => BindingFields::decode(&first.key).ok()?.0,
            _ => return None,
        };
        let vhost = self.vhost(name).filter(|it| it.bindings.is_empty())?;
        if first.kind == kind::BINDING {
            let queues = loaded.remove(name).unwrap_or_default();
            let vhost = Arc::make_mut(self.vhosts.get_mut(name)?);
            vhost.serial = self.serial;
            let is_flagged = |it: &Change| self.indexes.is_flagged(store, &it.row);
            return Some(vhost.load_bindings(store, run, queues, is_flagged));
        }
        if !vhost.queues.is_empty() {
            return None;
        }
        let mut skipped = Vec::new();
        let (queues, listed) = self.decode_queues(store, run, &mut skipped)?;
        let vhost = Arc::make_mut(self.vhosts.get_mut(name)?);
        (vhost.serial, vhost.queues) = (self.serial, queues.clone());
        let refusing = queues.iter().filter(|it| it.refuses());
        vhost
            .refusing
            .extend(refusing.map(|it| it.destination().pair()));
        vhost.update_may_refuse();
        self.indexes.add_queues(&queues);
        queues
            .iter()
            .for_each(|it| self.register_id(it.id(), &it.vhost));
        loaded.insert(name.to_owned(), listed);
        Some(skipped)
    }

    /// Returns `None` if two queues have the same id.
    fn decode_queues<C: Borrow<Change>>(
        &mut self,
        store: RowStore,
        run: impl Iterator<Item = C>,
        skipped: &mut Vec<C>,
    ) -> Option<(QueueIndex, Listed)> {
        // Exclusive queues cannot find their siblings in the index yet, so they need this cache.
        let mut decoded = BTreeMap::<u64, (Bytes, Arc<QueueFields>)>::new();
        let seed = self.seed;
        let mut listed = Buffer::new();
        let mut queues: Vec<(QueueId, usize, Arc<QueueFields>)> = Vec::new();
        let mut add = |change: &Change| {
            if self.indexes.is_flagged(store, &change.row) {
                return None;
            }
            let key = QueueKey::decode(&change.row.key).ok()?;
            let value = change.value.as_ref()?;
            let hash = seed.hash_one(value);
            let fields = if let Some((_, fields)) = decoded.get(&hash).filter(|it| it.0 == *value) {
                Arc::clone(fields)
            } else {
                let fields = self
                    .queue_fields(key.vhost, (store, change.version), value)
                    .ok()?;
                if decoded.len() == DECODED_ROWS_MAX {
                    decoded.clear();
                }
                if fields.row.created.is_none() {
                    decoded.insert(hash, (value.clone(), Arc::clone(&fields)));
                }
                fields
            };
            let shard = fields.row.shard;
            let queue = fields.row.id(store, change.version);
            queues.push((queue, listed.len(), fields));
            put_string(&mut listed, key.name);
            put_destination(&mut listed, Destination { shard, queue });
            Some(())
        };
        skipped.extend(run.filter(|it| add(C::borrow(it)).is_none()));
        drop(decoded);
        queues.sort_unstable_by_key(|it| it.0);
        if !queues.is_sorted_by(|a, b| a.0 < b.0)
            || queues.iter().any(|it| self.queue(it.0).is_some())
        {
            return None;
        }
        let queues = queues
            .into_iter()
            .map(|(id, at, fields)| Queue::new(id, take_string(&mut &listed[at..]), fields));
        let index = QueueIndex::new(seed, queues);
        Some((index, listed.into_vec()))
    }
}

impl Vhost {
    fn load_bindings<C: Borrow<Change>>(
        &mut self,
        store: RowStore,
        run: impl Iterator<Item = C>,
        listed: Listed,
        is_flagged: impl Fn(&Change) -> bool,
    ) -> Vec<C> {
        let mut queues = listed_queues(&listed).peekable();
        let mut writer = IndexWriter::new();
        let mut by_source = BTreeMap::<Vec<u8>, SourceBindings>::new();
        let mut checked_arguments = Vec::<u8>::new();
        let mut add = |change: &Change| {
            BindingKey::check_value(change.value.as_deref()?).ok()?;
            let binding = binding_of(store, change).filter(|_| !is_flagged(change))?;
            let fields = binding.fields;
            if !fields.arguments.is_empty() && fields.arguments != checked_arguments {
                fields.table().ok()?;
                fields.arguments.clone_into(&mut checked_arguments);
            }
            let name = fields.destination;
            while queues
                .next_if(|it| (it.0.len(), it.0) < (name.len(), name))
                .is_some()
            {}
            let target = match (fields.destination_kind, queues.peek()) {
                (DestinationKind::Queue, Some(next)) if next.0 == name => Target::Queue(next.1),
                _ => self.target(&fields)?,
            };
            let bindings = match by_source.get_mut(fields.source) {
                Some(bindings) => bindings,
                None => {
                    self.exchange(fields.source)?;
                    by_source.entry(fields.source.to_vec()).or_default()
                }
            };
            writer.push(binding).then(|| bindings.push(binding, target))
        };
        let skipped = run.filter(|it| add(C::borrow(it)).is_none()).collect();
        // The load needs the most memory while it builds the routing tables.
        drop(queues);
        drop(listed);
        by_source
            .values_mut()
            .for_each(|it| it.records.shrink_to_fit());
        let mut sources = Vec::from_iter(by_source.into_iter().filter(|it| it.1.count > 0));
        sources.sort_by_key(|it| it.0.len());
        let links = sources
            .iter()
            .flat_map(|(name, bindings)| bindings.links(store, name));
        self.bindings = writer.finish(links.map(|it| it.0));
        for (name, mut bindings) in sources {
            if broken!("load_omits_binding") {
                bindings.count -= 1;
            }
            self.unbound.remove(name.as_slice());
            if let Some(table) = self.table_mut(&name) {
                table.load(bindings.links(store, &name));
            }
        }
        skipped
    }
}
