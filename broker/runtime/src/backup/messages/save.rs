//! Writes the messages of a snapshot to the storage, one shard at a time.

use std::collections::VecDeque;
use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::backup::{MessageState, Query, Response, Run, SavedMessage};
use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::ShardId;

use super::block::Builder;
use super::catalog::{self, BlockPlace, Catalog, SavedQueue, SavedRun, Unsaved};
use super::pack_writer::PackWriter;
use super::packs::{PACK_LIST, PackList};
use super::shards::{Snapshot, unexpected};
use super::source::Source;
use super::streams;
use crate::backup::jobs::Tracker;
use crate::backup::manifest::Messages;
use crate::backup::write::Draft;
use crate::backup::{Backups, Error};

const RANGES_PER_READ: usize = 512;
const DELETED: &str = "was deleted during the backup, which lacks some or all of its messages";

/// The request to include messages in a backup.
#[derive(Clone, Copy)]
pub(in crate::backup) struct Saving<'a> {
    /// Store all messages again.
    pub(in crate::backup) full: bool,
    pub(in crate::backup) tracker: &'a Tracker,
}

/// The earlier backup whose blocks are reused.
struct Base {
    source: Source,
    packs: PackList,
}

struct Saver<'a> {
    backups: &'a Backups,
    tracker: &'a Tracker,
    draft: &'a mut Draft,
    snapshot: Snapshot,
    base: Option<Base>,
    writer: PackWriter,
    /// The packs that the catalogs refer to. Their sizes are added at the end.
    used: PackList,
    totals: Messages,
    /// The earliest time of the next read, by the rate limit.
    next_read: Instant,
}

impl Backups {
    pub(in crate::backup) async fn save_messages(
        &self,
        draft: &mut Draft,
        snapshot: Snapshot,
        Saving { full, tracker }: Saving<'_>,
    ) -> Result<(), Error> {
        tracker.update(|job| job.backup.clone_from(&draft.name));
        let mut saver = Saver {
            backups: self,
            tracker,
            base: if full {
                None
            } else {
                self.base_for(draft).await?
            },
            writer: PackWriter::new(self, draft, snapshot.id),
            used: PackList::new(),
            totals: Messages {
                snapshot: snapshot.id,
                count: 0,
                queues: 0,
                omitted: 0,
                bytes: 0,
                added_bytes: 0,
            },
            next_read: Instant::now(),
            draft,
            snapshot,
        };
        let saved = saver.save_all().await;
        saver.writer.abandon().await;
        saved
    }

    async fn base_for(&self, draft: &Draft) -> Result<Option<Base>, Error> {
        let Some(info) = self.newest(|it| it.messages.is_some()).await? else {
            return Ok(None);
        };
        let manifest = self.manifest(&info.name).await?.ok();
        let Some(manifest) = manifest.filter(|it| draft.manifest.may_build_on(it)) else {
            return Ok(None);
        };
        Ok(Some(Base {
            packs: self.reusable_packs((&info.name, &manifest)).await?,
            source: Source::new(self.clone(), info.name, manifest)?,
        }))
    }
}

impl Saver<'_> {
    async fn save_all(&mut self) -> Result<(), Error> {
        let shards = Vec::from_iter(self.snapshot.shards.iter().copied());
        // The indexes are read twice, because keeping all of them could take much memory.
        for shard in &shards {
            let messages = self.index(*shard).await?.messages();
            self.tracker.count(|it| it.total += messages);
        }
        for shard in shards {
            self.save_shard(shard).await?;
        }
        let written = self.writer.finish().await?;
        for (pack, it) in &mut self.used {
            let old = || self.base.as_ref()?.packs.get(pack);
            it.bytes = written.get(pack).or_else(old).map_or(0, |it| it.bytes);
        }
        self.draft.manifest.messages = Some(Messages {
            bytes: self.used.values().map(|it| it.bytes).sum(),
            added_bytes: written.values().map(|it| it.bytes).sum(),
            ..self.totals
        });
        let list = serde_json::to_vec(&self.used).expect("it has only text and numbers");
        self.tracker.count(|it| it.bytes += list.len() as u64);
        self.backups
            .put_file(self.draft, (PACK_LIST, list), None)
            .await
    }

    async fn save_shard(&mut self, shard: ShardId) -> Result<(), Error> {
        let (mut catalog, unsaved) = self.reuse(shard).await?;
        let reused = catalog.messages();
        self.tracker
            .count(|it| (it.done, it.skipped) = (it.done + reused, it.skipped + reused));
        self.read(shard, unsaved.into(), &mut catalog).await?;
        self.snapshot.release(shard).await;
        let empty_streams = self.add_offsets(shard, &mut catalog).await?;
        catalog.sort();
        catalog.queues.extend(empty_streams);
        catalog.queues.sort_by_key(|it| it.id);
        if catalog.queues.is_empty() {
            return Ok(());
        }
        for (block, bytes) in catalog.used_bytes() {
            self.used.entry(block.pack.clone()).or_default().used += bytes;
        }
        self.totals.count += catalog.messages();
        self.totals.queues += catalog.queues.len() as u64;
        let (name, file) = (catalog::file_name(shard.0), catalog.encode_to_vec());
        let (queues, bytes) = (self.totals.queues, file.len() as u64);
        self.tracker
            .count(|it| (it.queues, it.bytes) = (queues, it.bytes + bytes));
        let key = self.draft.key.clone();
        self.backups.put_file(self.draft, (&name, file), key).await
    }

    /// A catalog with the shard's messages that the base has in intact blocks, and the others.
    async fn reuse(&self, shard: ShardId) -> Result<(Catalog, Vec<Unsaved>), Error> {
        let mut catalog = self.index(shard).await?;
        let old = self.base_catalog(shard).await?;
        let Some(base) = &self.base else {
            let unsaved = catalog.reuse(&old, |_| false);
            return Ok((catalog, unsaved));
        };
        let is_listed = |block: &BlockPlace| base.packs.contains_key(&block.pack);
        let mut unsaved = catalog.reuse(&old, is_listed);
        let corrupt = base.source.corrupt_packs(&catalog.blocks).await?;
        if let Some(fault) = corrupt.values().next() {
            self.tracker.note(&format!(
                "{fault}; this backup has stored its messages again, but {} lacks some of them",
                base.source.name
            ));
            catalog = self.index(shard).await?;
            unsaved = catalog.reuse(&old, |it| is_listed(it) && !corrupt.contains_key(&it.pack));
        }
        Ok((catalog, unsaved))
    }

    /// Adds the stored offsets and publishing ids of the shard's streams, and reports streams that
    /// the index lacked because they were deleted. Returns the streams that have only such ids.
    async fn add_offsets(
        &mut self,
        shard: ShardId,
        catalog: &mut Catalog,
    ) -> Result<Vec<SavedQueue>, Error> {
        let mut empty = Vec::new();
        let range = (shard, QueueId(0))..=(shard, QueueId(u64::MAX));
        let described = Vec::from_iter(self.snapshot.streams.extract_if(range, |_, _| true));
        for ((_, id), it) in described {
            if let Some(saved) = catalog.queue(id) {
                saved.offsets = it.offsets;
                saved.producers = it.producers;
            } else if it.messages == 0 && !it.producers.is_empty() {
                let producers = it.producers;
                let saved = saved_queue(id, &self.snapshot.topology);
                empty.extend(saved.map(|saved| SavedQueue { producers, ..saved }));
            } else if it.messages > 0
                && self.snapshot.topology.queue(id).is_some()
                && streams::summary(&self.backups.broker, &it.stream)
                    .await?
                    .is_none()
            {
                self.note_omitted(id, (it.messages, DELETED));
            }
        }
        Ok(empty)
    }

    /// A catalog of the shard's part of the snapshot, without blocks.
    async fn index(&self, shard: ShardId) -> Result<Catalog, Error> {
        let (mut catalog, mut position) = (Catalog::default(), Some((QueueId(0), 0)));
        while let Some(from) = position {
            let query = Query::Index {
                backup: self.snapshot.id,
                from,
            };
            let Response::Index { runs, next } = self.snapshot.query_shard(shard, query).await?
            else {
                return Err(unexpected(shard));
            };
            for run in runs {
                add_to_index(&mut catalog, run, &self.snapshot.topology);
            }
            position = next;
        }
        Ok(catalog)
    }

    /// An empty catalog if the base is unreadable, or if the shard has lost entries since then.
    async fn base_catalog(&self, shard: ShardId) -> Result<Catalog, Error> {
        let (history, file) = (
            self.snapshot.history(shard).await?,
            catalog::file_name(shard.0),
        );
        let base = self.base.as_ref().map(|it| &it.source).filter(|base| {
            let is_ancestor = base
                .manifest
                .messages
                .is_some_and(|it| history.contains(&it.snapshot));
            is_ancestor && base.manifest.sum_of(&file).is_ok()
        });
        let Some(Source { name, manifest, .. }) = base else {
            return Ok(Catalog::default());
        };
        Ok(self
            .backups
            .catalog((name, manifest), &file)
            .await?
            .unwrap_or_default())
    }

    /// Reads messages from the shard, writes them to blocks, and adds them to the catalog.
    async fn read(
        &mut self,
        shard: ShardId,
        mut unsaved: VecDeque<Unsaved>,
        catalog: &mut Catalog,
    ) -> Result<(), Error> {
        let mut builder = Builder::default();
        while let Some(&(first, _)) = unsaved.front() {
            let mut is_stream = |queue| catalog.queue(queue).is_some_and(|it| it.is_stream);
            let reads_stream = is_stream(first.queue);
            let others = unsaved.iter().take(RANGES_PER_READ).skip(1).map(|it| it.0);
            let others = others.take_while(|it| !reads_stream && !is_stream(it.queue));
            let ranges = std::iter::once(first).chain(others).collect();
            let query = Query::Read {
                backup: self.snapshot.id,
                ranges,
                shares_bodies: true,
            };
            let messages = match self.snapshot.query_shard(shard, query).await? {
                Response::Messages(messages) if !messages.is_empty() => messages,
                Response::Messages(none) if reads_stream => {
                    unsaved.pop_front();
                    self.note_omitted(first.queue, (first.last - first.first + 1, DELETED));
                    none
                }
                _ => return Err(unexpected(shard)),
            };
            let originals = messages.iter().filter(|it| it.copy_of.is_none());
            let bytes: usize = originals.map(|it| it.message.len()).sum();
            builder.add(&messages);
            for saved in &messages {
                let run = take_next(&mut unsaved, saved).ok_or_else(|| unexpected(shard))?;
                if saved.message.is_empty() {
                    let cause = "has corrupt messages that no replica could provide; they are not \
                                 in the backup";
                    self.note_omitted(saved.queue, (1, cause));
                    continue;
                }
                let block = catalog.blocks.len() as u32;
                catalog.add(saved.queue, SavedRun { block, ..run });
            }
            self.tracker.count(|it| it.done += messages.len() as u64);
            drop(messages);
            if builder.is_full() || (unsaved.is_empty() && !builder.is_empty()) {
                let (block, count) = builder.take_block();
                let place = self.writer.add(block, count).await?;
                self.tracker.count(|it| it.bytes += place.bytes);
                catalog.blocks.push(place);
            }
            self.limit_rate(bytes).await;
        }
        Ok(())
    }

    async fn limit_rate(&mut self, bytes: usize) {
        let rate = self.backups.broker.config().backup.rate;
        if rate > 0 {
            // After a slow step, the backup catches up by at most a tenth of a second.
            let earliest = self
                .next_read
                .max(Instant::now() - Duration::from_millis(100));
            self.next_read = earliest + Duration::from_secs_f64(bytes as f64 / rate as f64);
            if self.next_read > Instant::now() {
                tokio::time::sleep_until(self.next_read).await;
            }
        }
    }

    /// This does not fail the backup, because a corrupt message would fail all later ones too.
    fn note_omitted(&mut self, queue: QueueId, (messages, cause): (u64, &str)) {
        let queue = saved_queue(queue, &self.snapshot.topology).unwrap_or_default();
        self.totals.omitted += messages;
        self.tracker.fault(&format!("{} {cause}", queue.title()));
    }
}

/// `None` for a queue that a restore of the definitions does not create.
fn saved_queue(id: QueueId, topology: &Topology) -> Option<SavedQueue> {
    let queue = topology
        .queue(id)
        .filter(|it| it.is_kept() || it.is_own())?;
    let options = topology.options(queue);
    Some(SavedQueue {
        id: id.0,
        vhost: queue.vhost.to_string(),
        name: queue.name.to_text(),
        is_stream: queue.row.kind == QueueKind::Stream,
        max_age_ms: options.stream.and_then(|it| it.max_age),
        ..SavedQueue::default()
    })
}

fn add_to_index(
    catalog: &mut Catalog,
    Run {
        ids,
        delivery_count,
        death,
        annotations,
    }: Run,
    topology: &Topology,
) {
    if catalog.queues.last().is_none_or(|it| it.id != ids.queue.0) {
        catalog.queues.extend(saved_queue(ids.queue, topology));
    }
    let run = SavedRun {
        first: ids.first,
        count: ids.last - ids.first + 1,
        block: 0,
        delivery_count: delivery_count.into(),
        death: MessageState::death_code(death).into(),
        annotations,
    };
    catalog.add(ids.queue, run);
}

/// Removes the first unsaved message and returns its run. `None` if it is not this message.
fn take_next(unsaved: &mut VecDeque<Unsaved>, saved: &SavedMessage) -> Option<SavedRun> {
    let (ids, run) = unsaved
        .front_mut()
        .filter(|(it, _)| (it.queue, it.first) == (saved.queue, saved.id))?;
    let run = run.part(saved.id, saved.id + 1);
    ids.first += 1;
    if ids.first > ids.last {
        unsaved.pop_front();
    }
    Some(run)
}
