//! A test harness that runs one shard as leader, with an in-memory log and simulated disk reads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_cluster_core::batch::{Batch, HEADER_BYTES, Header, Kind};
use warren_cluster_core::ids::{
    BodyLocation, Index, Instant, NodeId, Now, OriginId, SegmentId, Seq, ShardId, Term, Time,
};
use warren_cluster_core::machine::{
    Admission, Allowance, ApplyMeta, Bodies, CheckpointWriter, Context, Machine, Pacing,
};
use warren_cluster_core::rows::Version;

use crate::definitions::QueueOptions;
use crate::ids::QueueId;
use crate::message::MessageParts;

use super::command;
use super::effect::Effect;
use super::input::{Input, QueueConfig};
use super::{Shard, ShardOptions};

/// A log entry. Its payload is at offset 0 of the segment whose number is the entry's index.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) payload: Bytes,
    pub(crate) commands: u32,
    pub(crate) time: Time,
    term: Term,
}

/// Keeps every entry, and counts references.
#[derive(Default)]
pub(crate) struct Store {
    payloads: BTreeMap<u32, Bytes>,
    pub(crate) held: BTreeMap<(BodyLocation, u32), u32>,
    pub(crate) cold: bool,
    /// The positions of bodies that are corrupt on all nodes.
    lost: BTreeSet<BodyLocation>,
    wanted: BTreeSet<u64>,
}

/// The chunks of a checkpoint.
#[derive(Default)]
pub(crate) struct Chunks {
    pub(crate) chunks: Vec<Vec<u8>>,
    bytes: u64,
}

pub(crate) struct Rig {
    pub(crate) options: ShardOptions,
    pub(crate) shard: Shard,
    pub(crate) store: Store,
    pub(crate) log: Vec<Entry>,
    pub(crate) applied: usize,
    pub(crate) effects: Vec<Effect>,
    pub(crate) saving: Option<Chunks>,
    pub(crate) now: Now,
    pub(crate) term: Term,
    proposals: Batch,
    pub(crate) busy_shards: usize,
    pub(crate) pacing: Pacing<'static>,
    pub(crate) allowance: Option<Allowance>,
}

impl Bodies for Store {
    fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        assert!(self.held.contains_key(&(place, len)), "reads what it holds");
        let payload = &self.payloads[&place.segment.0];
        let from = place.offset as usize;
        let is_here = !self.cold && !self.lost.contains(&place);
        is_here.then(|| payload.slice(from..from + len as usize))
    }

    fn want(&mut self, key: u64, _id: u64, place: BodyLocation, _len: u32) -> bool {
        let is_lost = self.lost.contains(&place);
        self.wanted.extend((!is_lost).then_some(key));
        !is_lost
    }

    fn retain(&mut self, _key: u64, _id: u64, place: BodyLocation, len: u32) {
        *self.held.entry((place, len)).or_default() += 1;
    }

    fn release(&mut self, place: BodyLocation, len: u32) {
        let count = self.held.get_mut(&(place, len)).expect("held");
        *count -= 1;
        if *count == 0 {
            self.held.remove(&(place, len));
        }
    }
}

impl CheckpointWriter for Chunks {
    fn chunk(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= 64 * 1024);
        self.bytes += bytes.len() as u64;
        self.chunks.push(bytes.to_vec());
    }

    fn written(&self) -> u64 {
        self.bytes
    }
}

impl Rig {
    pub(crate) fn new(logged: bool) -> Self {
        let options = ShardOptions {
            logged,
            ..ShardOptions::of(ShardId(1))
        };
        let mut rig = Self {
            options,
            shard: Shard::new(options),
            store: Store::default(),
            log: Vec::new(),
            applied: 0,
            effects: Vec::new(),
            saving: None,
            now: Now {
                mono: Instant(7_000),
                wall: Time(1_000_000),
            },
            term: Term(1),
            proposals: Batch::default(),
            busy_shards: 1,
            pacing: Pacing::default(),
            allowance: None,
        };
        rig.with(|shard, context| shard.lead(&[], Term(0), context));
        rig
    }

    fn with<R>(&mut self, act: impl FnOnce(&mut Shard, &mut Context<'_, Effect>) -> R) -> R {
        let checkpoint = self
            .saving
            .as_mut()
            .map(|out| out as &mut dyn CheckpointWriter);
        let mut context = Context {
            now: self.now,
            leadership: Some(self.term),
            bodies: &mut self.store,
            effects: &mut self.effects,
            proposals: &mut self.proposals,
            urgent: false,
            busy_shards: self.busy_shards,
            pacing: self.pacing,
            allowance: self.allowance,
            checkpoint,
        };
        act(&mut self.shard, &mut context)
    }

    /// Creates a queue with these options, or changes its options.
    pub(crate) fn create(&mut self, queue: QueueId, options: &QueueOptions) {
        self.request_create(queue, 0, options);
        self.commit();
    }

    /// Like [`Self::create`], with a version of the definitions and without committing.
    pub(crate) fn request_create(&mut self, queue: QueueId, version: u64, options: &QueueOptions) {
        let config = QueueConfig {
            options: options.encode(),
            version: Version(version),
            ..QueueConfig::default()
        };
        self.input(Input::Create { queue, config });
    }

    pub(crate) fn input(&mut self, input: Input) {
        self.with(|shard, context| shard.input(input, context));
    }

    /// Like [`Self::flush`], and returns whether the flush has made the proposals urgent.
    pub(crate) fn flush_is_urgent(&mut self) -> bool {
        self.with(|shard, context| {
            shard.flush(context);
            context.urgent
        })
    }

    pub(crate) fn flush(&mut self) {
        self.with(|shard, context| shard.flush(context));
    }

    /// Advances both clocks. Returns whether the shard's deadline has passed.
    pub(crate) fn pass(&mut self, millis: u64) -> bool {
        self.now.mono = self.now.mono.plus_millis(millis);
        self.now.wall.0 += millis;
        let deadline = self.shard.deadline();
        deadline.is_some_and(|deadline| deadline <= self.now.mono)
    }

    pub(crate) fn publish(&mut self, queues: &[QueueId], ttl: Option<u64>, body: &[u8]) {
        let parts = MessageParts {
            body,
            ..MessageParts::default()
        };
        self.publish_parts(queues, ttl, &parts);
    }

    pub(crate) fn publish_parts(
        &mut self,
        queues: &[QueueId],
        ttl: Option<u64>,
        parts: &MessageParts<'_>,
    ) {
        self.gather();
        let mut batch = Batch::new(64);
        batch.push(|out| command::encode_enqueue(out, queues, ttl, parts));
        self.append(batch);
    }

    /// Appends a dead letter from another shard.
    pub(crate) fn append_dead_letter(
        &mut self,
        queue: QueueId,
        number: u64,
        parts: &MessageParts<'_>,
    ) {
        self.gather();
        let mut batch = Batch::new(64);
        let name = (ShardId(9), number);
        batch.push(|out| command::encode_dead_letter(out, &[queue], name, None, parts));
        self.append(batch);
    }

    /// Offers a batch to the leader, and appends it if the leader accepts it.
    pub(crate) fn offer(&mut self, batch: Batch) -> Admission {
        self.gather();
        let (at, applied) = (Index(self.log.len() as u64 + 1), Index(self.applied as u64));
        let admission = self
            .shard
            .admit(batch.commands(), batch.payload(), at, applied);
        if admission == Admission::Accept {
            self.append(batch);
        }
        admission
    }

    /// Appends the leader's proposals as an entry.
    pub(crate) fn gather(&mut self) {
        let batch = std::mem::take(&mut self.proposals);
        if !batch.is_empty() {
            self.append(batch);
        }
    }

    fn append(&mut self, batch: Batch) {
        let commands = batch.commands();
        let header = Header {
            kind: Kind::Leader,
            commands,
            origin: OriginId(0),
            seq: Seq(0),
            acked_below: Seq(0),
            time: self.now.wall,
        };
        let payload = batch.seal(header).slice(HEADER_BYTES..);
        self.log.push(Entry {
            payload,
            commands,
            time: self.now.wall,
            term: self.term,
        });
    }

    /// Applies the next entry, if there is one.
    pub(crate) fn apply_next(&mut self) -> bool {
        let Some(entry) = self.log.get(self.applied).cloned() else {
            return false;
        };
        self.applied += 1;
        let meta = meta(self.applied, &entry);
        self.store
            .payloads
            .insert(meta.place.segment.0, entry.payload.clone());
        self.with(|shard, context| shard.apply(&meta, &entry.payload, context))
            .expect("own commands can be read");
        true
    }

    /// Applies and serves until nothing is left to do.
    pub(crate) fn commit(&mut self) {
        loop {
            self.flush();
            self.gather();
            if self.applied == self.log.len() {
                break;
            }
            while self.apply_next() {}
        }
    }

    /// Makes the replica a follower.
    pub(crate) fn follow(&mut self) {
        self.with(|shard, context| shard.follow(context));
    }

    /// Makes the replica the leader, which waits for the claims of these nodes.
    pub(crate) fn lead(&mut self, nodes: &[NodeId]) {
        self.with(|shard, context| shard.lead(nodes, Term(0), context));
    }

    pub(crate) fn node_down(&mut self, node: NodeId) {
        self.with(|shard, context| shard.node_down(node, context));
    }

    pub(crate) fn resign(&mut self) {
        self.with(|shard, context| shard.resign(context));
    }

    /// Resigns, and leads again as the successor of a leader of the term `before`.
    pub(crate) fn hand_over(&mut self, before: Term) {
        self.resign();
        self.commit();
        self.follow();
        self.with(|shard, context| shard.lead(&[], before, context));
    }

    /// Completes all disk reads.
    pub(crate) fn warm(&mut self) {
        self.store.cold = false;
        for key in std::mem::take(&mut self.store.wanted) {
            self.with(|shard, context| shard.resume(key, context));
        }
    }

    /// Makes the message's body corrupt on all nodes.
    pub(crate) fn lose(&mut self, queue: QueueId, id: u64) {
        let mut live = Vec::new();
        self.shard.live(queue.0, id..=id, &mut live);
        self.store.lost.extend(live.iter().map(|it| it.place));
    }

    /// Repairs the body with a copy from another node.
    pub(crate) fn repair(&mut self, queue: QueueId, id: u64) {
        let mut live = Vec::new();
        self.shard.live(queue.0, id..=id, &mut live);
        let from = live[0].place;
        let copy = SegmentId::compacted(from.segment.0);
        let payload = self.store.payloads[&from.segment.0].clone();
        self.store.payloads.insert(copy.0, payload);
        let to = BodyLocation {
            segment: copy,
            ..from
        };
        self.with(|shard, context| {
            shard.relocate(queue.0, id, from, to, context.bodies);
            shard.resume(queue.0, context);
        });
    }

    /// Replaces the shard with one that is restored from a checkpoint and the entries from `from`
    /// on.
    pub(crate) fn restart(&mut self, chunks: &[Vec<u8>], from: usize) {
        self.shard = Shard::new(self.options);
        self.store.held.clear();
        self.effects.clear();
        self.proposals = Batch::default();
        self.saving = None;
        for chunk in chunks {
            self.shard.restore(chunk).expect("own chunks can be read");
        }
        if !chunks.is_empty() {
            self.shard.restored().expect("the checkpoint is whole");
            self.shard.retain_all(&mut self.store);
        }
        let until = std::mem::replace(&mut self.applied, from);
        for index in from..until {
            let entry = self.log[index].clone();
            let meta = meta(index + 1, &entry);
            let shard = &mut self.shard;
            let mut context = Context {
                now: self.now,
                leadership: None,
                bodies: &mut self.store,
                effects: &mut self.effects,
                proposals: &mut self.proposals,
                urgent: false,
                busy_shards: 1,
                pacing: Pacing::default(),
                allowance: None,
                checkpoint: None,
            };
            let applied = shard.apply(&meta, &entry.payload, &mut context);
            applied.expect("own commands can be read");
        }
        self.applied = until;
        self.log.truncate(until);
        assert!(self.effects.is_empty(), "only a leader has effects");
        assert!(self.proposals.is_empty(), "only a leader proposes");
        self.with(|shard, context| shard.lead(&[], Term(0), context));
    }

    pub(crate) fn dump(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.shard.dump(&mut out);
        out
    }

    pub(crate) fn begin_checkpoint(&mut self) {
        let mut chunks = Chunks::default();
        self.shard.checkpoint_begin(&mut chunks);
        self.saving = Some(chunks);
    }

    /// Continues the checkpoint, and returns its chunks once it is complete.
    pub(crate) fn step_checkpoint(&mut self, budget: usize) -> Option<Vec<Vec<u8>>> {
        let chunks = self.saving.as_mut()?;
        if self.shard.checkpoint_step(budget, chunks) {
            return self.saving.take().map(|chunks| chunks.chunks);
        }
        None
    }
}

fn meta(index: usize, entry: &Entry) -> ApplyMeta {
    ApplyMeta {
        index: Index(index as u64),
        term: entry.term,
        time: entry.time,
        commands: entry.commands,
        place: BodyLocation {
            segment: SegmentId(index as u32),
            offset: 0,
        },
    }
}
