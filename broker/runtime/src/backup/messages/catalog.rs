//! The catalog of one shard's messages, and the comparison with the catalog of an earlier backup.
//!
//! A catalog is stored as Protocol Buffers. Its queues ascend by id, and so do a queue's runs.

use std::collections::BTreeMap;

use prost::Message;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::backup::IdRange;

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Catalog {
    #[prost(message, repeated, tag = "1")]
    pub(super) queues: Vec<SavedQueue>,
    #[prost(message, repeated, tag = "2")]
    pub(super) blocks: Vec<BlockPlace>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct SavedQueue {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(string, tag = "2")]
    pub(super) vhost: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(message, repeated, tag = "4")]
    pub(super) runs: Vec<SavedRun>,
    #[prost(bool, tag = "5")]
    pub(super) is_stream: bool,
    #[prost(message, repeated, tag = "6")]
    pub(super) offsets: Vec<SavedOffset>,
    /// The retention of a stream, which lets a restore count the messages that are too old.
    #[prost(uint64, optional, tag = "7")]
    pub(super) max_age_ms: Option<u64>,
    /// Backups of earlier versions use the tags 8 and 9.
    #[prost(message, repeated, tag = "10")]
    pub(super) producers: Vec<SavedProducer>,
}

/// The highest publishing id of a stream's named producer.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct SavedProducer {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) id: u64,
}

/// The stored offset of a stream's named consumer.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct SavedOffset {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
}

/// Messages with consecutive ids that are in one block.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct SavedRun {
    #[prost(uint64, tag = "1")]
    pub(super) first: u64,
    #[prost(uint64, tag = "2")]
    pub(super) count: u64,
    /// An index into [`Catalog::blocks`].
    #[prost(uint32, tag = "3")]
    pub(super) block: u32,
    #[prost(uint32, tag = "4")]
    pub(super) delivery_count: u32,
    /// Not 0 for pending dead letters. They may have died after their block was written.
    #[prost(uint32, tag = "5")]
    pub(super) death: u32,
    /// A digest of the consumers' annotations, which the block has merged into each message.
    #[prost(fixed64, optional, tag = "6")]
    pub(super) annotations: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct BlockPlace {
    #[prost(string, tag = "1")]
    pub(super) pack: String,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    #[prost(uint64, tag = "3")]
    pub(super) bytes: u64,
    #[prost(fixed32, tag = "4")]
    pub(super) crc32c: u32,
    /// The number of messages in it, including those that this backup does not use.
    #[prost(uint64, tag = "5")]
    pub(super) messages: u64,
}

/// A run whose messages are not in any block yet.
pub(super) type Unsaved = (IdRange, SavedRun);

pub(super) fn file_name(shard: u32) -> String {
    format!("shard-{shard}.catalog")
}

pub(super) fn is_catalog(file: &str) -> bool {
    file.ends_with(".catalog")
}

impl SavedRun {
    /// The id after its last one.
    pub(super) fn end(&self) -> u64 {
        self.first + self.count
    }

    /// The part with the ids from `first` up to `end`, which is excluded.
    pub(super) fn part(self, first: u64, end: u64) -> Self {
        let count = end - first;
        Self {
            first,
            count,
            ..self
        }
    }
}

impl SavedQueue {
    pub(super) fn messages(&self) -> u64 {
        self.runs.iter().map(|it| it.count).sum()
    }

    pub(super) fn title(&self) -> String {
        format!("queue '{}' in vhost '{}'", self.name, self.vhost)
    }
}

impl Catalog {
    /// Checks all indexes and ranges, so that they can be used without further checks.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, String> {
        let catalog = Self::decode(bytes).map_err(|error| error.to_string())?;
        let fits = |run: &SavedRun| {
            let block = catalog.blocks.get(run.block as usize);
            let is_within = block.is_some_and(|it| (1..=it.messages).contains(&run.count));
            is_within && (1..1 << 62).contains(&run.first)
        };
        let is_valid = |queue: &SavedQueue| {
            queue.runs.iter().all(fits) && queue.runs.is_sorted_by(|a, b| a.end() <= b.first)
        };
        let is_small = |it: &BlockPlace| it.offset.max(it.bytes).max(it.messages) < 1 << 32;
        match catalog.blocks.iter().all(is_small)
            && catalog.queues.is_sorted_by(|a, b| a.id < b.id)
            && catalog.queues.iter().all(is_valid)
        {
            true => Ok(catalog),
            false => Err("its queues, runs or blocks are out of range".to_owned()),
        }
    }

    pub(super) fn messages(&self) -> u64 {
        self.queues.iter().map(SavedQueue::messages).sum()
    }

    /// Takes a catalog whose runs have no blocks yet. Keeps the messages that `base` has in usable
    /// blocks and with the same annotations, and returns the others.
    pub(super) fn reuse(
        &mut self,
        base: &Self,
        is_usable: impl Fn(&BlockPlace) -> bool,
    ) -> Vec<Unsaved> {
        let (mut unsaved, mut numbers) = (Vec::new(), BTreeMap::new());
        for queue in &mut self.queues {
            let id = QueueId(queue.id);
            let old = base.runs_of(queue).iter();
            let mut old = old
                .filter(|it| is_usable(&base.blocks[it.block as usize]))
                .peekable();
            for run in std::mem::take(&mut queue.runs) {
                let mut first = run.first;
                while first < run.end() {
                    while old.next_if(|it| it.end() <= first).is_some() {}
                    let found = old.peek().filter(|it| it.first <= first).copied();
                    let next = old.peek().map_or(u64::MAX, |it| it.first);
                    let end = found.map_or(next, SavedRun::end).min(run.end());
                    let mut part = run.part(first, end);
                    if let Some(found) = found.filter(|it| it.annotations == run.annotations) {
                        part.block = *numbers.entry(found.block).or_insert_with(|| {
                            self.blocks.push(base.blocks[found.block as usize].clone());
                            self.blocks.len() as u32 - 1
                        });
                        push_run(&mut queue.runs, part);
                    } else {
                        let (queue, last) = (id, end - 1);
                        unsaved.push((IdRange { queue, first, last }, part));
                    }
                    first = end;
                }
            }
        }
        unsaved
    }

    /// The names must match too, because a forced recovery can assign a queue id again.
    fn runs_of(&self, queue: &SavedQueue) -> &[SavedRun] {
        let at = self.queues.binary_search_by_key(&queue.id, |it| it.id);
        let found = at.ok().map(|at| &self.queues[at]);
        let found = found.filter(|it| (&it.vhost, &it.name) == (&queue.vhost, &queue.name));
        found.map_or(&[], |it| &it.runs)
    }

    pub(super) fn queue(&mut self, queue: QueueId) -> Option<&mut SavedQueue> {
        let at = self.queues.binary_search_by_key(&queue.0, |it| it.id);
        self.queues.get_mut(at.ok()?)
    }

    /// Adds messages of a queue that the catalog has. [`Self::sort`] must follow.
    pub(super) fn add(&mut self, queue: QueueId, run: SavedRun) {
        if let Some(queue) = self.queue(queue) {
            push_run(&mut queue.runs, run);
        }
    }

    pub(super) fn sort(&mut self) {
        self.queues.retain(|it| !it.runs.is_empty());
        for queue in &mut self.queues {
            queue.runs.sort_unstable_by_key(|it| it.first);
        }
    }

    /// An estimate of the bytes that the backup uses in each block.
    pub(super) fn used_bytes(&self) -> impl Iterator<Item = (&BlockPlace, u64)> {
        let mut counts = vec![0; self.blocks.len()];
        for run in self.queues.iter().flat_map(|it| &it.runs) {
            counts[run.block as usize] += run.count;
        }
        let blocks = self.blocks.iter().zip(counts);
        blocks.map(|(block, count)| (block, block.bytes * count / block.messages.max(1)))
    }
}

/// Appends a run, or extends the last one.
fn push_run(runs: &mut Vec<SavedRun>, run: SavedRun) {
    let continues = |last: &&mut SavedRun| last.part(last.end(), last.end() + run.count) == run;
    match runs.last_mut().filter(continues) {
        Some(last) => last.count += run.count,
        None => runs.push(run),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One queue with runs of first id, count and block. Block `n` is in the pack `n`.
    fn catalog(name: &str, runs: &[(u64, u64, u32)], blocks: u32) -> Catalog {
        let runs = runs.iter().map(|&(first, count, block)| SavedRun {
            first,
            count,
            block,
            ..SavedRun::default()
        });
        let blocks = (0..blocks).map(|number| BlockPlace {
            pack: number.to_string(),
            bytes: 1000,
            messages: 10,
            ..BlockPlace::default()
        });
        let queue = SavedQueue {
            id: 1,
            name: name.to_owned(),
            runs: runs.collect(),
            ..SavedQueue::default()
        };
        Catalog {
            queues: vec![queue],
            blocks: blocks.collect(),
        }
    }

    fn ids(unsaved: &[Unsaved]) -> Vec<(u64, u64)> {
        unsaved.iter().map(|(it, _)| (it.first, it.last)).collect()
    }

    #[test]
    fn only_messages_that_the_base_lacks_or_has_in_unusable_packs_are_read_again() {
        let base = catalog("q", &[(1, 10, 0), (11, 10, 1), (23, 8, 2)], 3);
        let mut new = catalog("q", &[(6, 2, 0), (9, 27, 0)], 0);
        let unsaved = new.reuse(&base, |block| block.pack != "1");
        assert_eq!(ids(&unsaved), [(11, 22), (31, 35)]);
        let kept = catalog("q", &[(6, 2, 0), (9, 2, 0), (23, 8, 1)], 0);
        assert_eq!(new.queues, kept.queues);
        let used = new.used_bytes().map(|(it, bytes)| (&*it.pack, bytes));
        assert_eq!(Vec::from_iter(used), [("0", 400), ("2", 800)]);
    }

    #[test]
    fn message_is_read_again_only_if_its_annotations_have_changed() {
        let annotated = |digests: [Option<u64>; 4], blocks| {
            let mut all = catalog("q", &[], blocks);
            for (first, annotations) in (1..).zip(digests) {
                let run = SavedRun {
                    first,
                    count: 1,
                    annotations,
                    ..SavedRun::default()
                };
                all.add(QueueId(1), run);
            }
            all
        };
        let base = annotated([None, None, Some(1), Some(1)], 1).encode_to_vec();
        let mut new = annotated([None, Some(1), Some(1), Some(2)], 0);
        let unsaved = new.reuse(&Catalog::read(&base).expect("is valid"), |_| true);
        assert_eq!((ids(&unsaved), new.messages()), (vec![(2, 2), (4, 4)], 2));
    }

    #[test]
    fn another_queue_with_the_same_id_reuses_nothing() {
        let mut new = catalog("other", &[(1, 10, 0)], 0);
        let unsaved = new.reuse(&catalog("q", &[(1, 10, 0)], 1), |_| true);
        assert_eq!((ids(&unsaved), new.messages()), (vec![(1, 10)], 0));
    }

    #[test]
    fn catalog_with_runs_outside_its_blocks_or_out_of_order_is_refused() {
        let read = |runs| Catalog::read(&catalog("q", runs, 1).encode_to_vec());
        assert_eq!(read(&[(1, 10, 0)]), Ok(catalog("q", &[(1, 10, 0)], 1)));
        assert!(read(&[(1, 10, 1)]).is_err());
        assert!(read(&[(1, 11, 0)]).is_err());
        assert!(read(&[(u64::MAX, 1, 0)]).is_err());
        assert!(read(&[(5, 2, 0), (6, 1, 0)]).is_err());
        assert!(Catalog::read(b"\xff").is_err());
    }
}
