//! Builds the indexes of a vhost in bulk from rows in key order, as a node gets them at its start.
//!
//! Invariant: the result behaves as if each row had been applied by itself. Rows that are
//! unreadable, dangling or otherwise unusual are left to that ordinary path.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::rows::{Change, RowKey};

use super::binding::BindingRef;
use super::binding_index::IndexWriter;
use super::queue_index::QueueIndex;
use super::target::Target;
use super::{Destination, Queue, QueueFields, Topology, Vhost};
use crate::definitions::{BindingFields, BindingKey, DestinationKind, QueueKey, RowStore, kind};

/// The maximum number of decoded rows that a load remembers, so that later queues can share them.
const DECODED_ROWS_MAX: usize = 1 << 16;

/// The names and destinations of a vhost's queues in key order. Bindings have the same order, so
/// they find their queues without a search.
type Listed<'a> = Vec<(&'a [u8], Destination)>;

/// The queues that the preceding runs have loaded, by vhost.
pub(super) type Loaded<'a> = BTreeMap<&'a str, Listed<'a>>;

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
pub(super) fn forget_changed(loaded: &mut Loaded<'_>, changes: &[Change]) {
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
    /// Loads a [run](is_same_run) that has the first queues or bindings of its vhost, and returns
    /// the changes that remain to be applied. Returns `None` and changes nothing for any other run.
    pub(super) fn load<'a>(
        &mut self,
        store: RowStore,
        run: &'a [Change],
        loaded: &mut Loaded<'a>,
    ) -> Option<Vec<&'a Change>> {
        let [first @ Change { value: Some(_), .. }, _, ..] = run else {
            return None;
        };
        let name = match first.row.kind {
            kind::QUEUE => QueueKey::decode(&first.row.key).ok()?.vhost,
            kind::BINDING => BindingFields::decode(&first.row.key).ok()?.0,
            _ => return None,
        };
        let vhost = self.vhost(name).filter(|it| it.bindings.is_empty())?;
        if first.row.kind == kind::BINDING {
            let queues = loaded.remove(name).unwrap_or_default();
            let vhost = Arc::make_mut(self.vhosts.get_mut(name)?);
            vhost.serial = self.serial;
            let is_flagged = |it: &Change| self.indexes.is_flagged(store, &it.row);
            return Some(vhost.load_bindings(store, run, &queues, is_flagged));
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
        loaded.insert(name, listed);
        Some(skipped)
    }

    /// Returns `None` if two queues have the same id.
    fn decode_queues<'a>(
        &mut self,
        store: RowStore,
        run: &'a [Change],
        skipped: &mut Vec<&'a Change>,
    ) -> Option<(QueueIndex, Listed<'a>)> {
        // Exclusive queues cannot find their siblings in the index yet, so they need this cache.
        let mut decoded: Vec<Option<(&[u8], Arc<QueueFields>)>> =
            vec![None; DECODED_ROWS_MAX.min(4 * run.len())];
        let seed = self.seed;
        let mut decode = |change: &'a Change| {
            if self.indexes.is_flagged(store, &change.row) {
                return None;
            }
            let key = QueueKey::decode(&change.row.key).ok()?;
            let value = change.value.as_deref()?;
            let slot = seed.hash_one(value) as usize % decoded.len();
            if let Some((_, fields)) = decoded[slot].as_ref().filter(|it| it.0 == value) {
                return Some((key.name, Arc::clone(fields)));
            }
            let fields = self
                .queue_fields(key.vhost, (store, change.version), value)
                .ok()?;
            if fields.row.created.is_none() {
                decoded[slot] = Some((value, Arc::clone(&fields)));
            }
            Some((key.name, fields))
        };
        let mut listed = Vec::with_capacity(run.len());
        let mut queues = Vec::with_capacity(run.len());
        for change in run {
            let Some((name, fields)) = decode(change) else {
                skipped.push(change);
                continue;
            };
            let (shard, queue) = (fields.row.shard, fields.row.id(store, change.version));
            listed.push((name, Destination { shard, queue }));
            queues.push((queue, name, fields));
        }
        queues.sort_unstable_by_key(|it| it.0);
        if !queues.is_sorted_by(|a, b| a.0 < b.0)
            || queues.iter().any(|it| self.queue(it.0).is_some())
        {
            return None;
        }
        let queues = queues
            .into_iter()
            .map(|(id, name, fields)| Queue::new(id, name, fields));
        Some((QueueIndex::new(seed, queues), listed))
    }
}

impl Vhost {
    fn load_bindings<'a>(
        &mut self,
        store: RowStore,
        run: &'a [Change],
        queues: &Listed<'_>,
        is_flagged: impl Fn(&Change) -> bool,
    ) -> Vec<&'a Change> {
        let mut queues = queues.iter().peekable();
        let mut writer = IndexWriter::new();
        let mut by_source = BTreeMap::<_, Vec<_>>::new();
        let mut checked_arguments: &[u8] = &[];
        let mut add = |change: &'a Change| {
            BindingKey::check_value(change.value.as_deref()?).ok()?;
            let binding = binding_of(store, change).filter(|_| !is_flagged(change))?;
            let fields = binding.fields;
            if !fields.arguments.is_empty() && fields.arguments != checked_arguments {
                fields.table().ok()?;
                checked_arguments = fields.arguments;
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
            self.exchange(fields.source)?;
            let source = (fields.source.len(), fields.source);
            writer
                .push(binding)
                .then(|| by_source.entry(source).or_default().push((change, target)))
        };
        let skipped = run.iter().filter(|it| add(it).is_none()).collect();
        let decoded = |change| binding_of(store, change).expect("it was decoded before");
        self.bindings = writer.finish(by_source.values().flatten().map(|it| decoded(it.0)));
        for ((_, name), mut links) in by_source {
            if broken!("load_omits_binding") {
                links.pop();
            }
            self.unbound.remove(name);
            if let Some(table) = self.table_mut(name) {
                table.load(links.iter().map(|it| (decoded(it.0), it.1)));
            }
        }
        skipped
    }
}
