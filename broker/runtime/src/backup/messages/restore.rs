//! Puts the messages of a backup into the queues that have the same names.
//!
//! Invariants:
//! - A queue receives each message of a backup once and in order, however often the restore runs.
//! - At the end, each queue confirms its last message. Anything else is reported as a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, describe_counter};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use warren_broker_core::definitions::{HOLDING_QUEUE, QueueKind};
use warren_broker_core::interchange::parse;

use warren_broker_core::shard::backup::{MessageState, Query, Response, Restore, SavedMessage};
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::topology::Queue;
use warren_cluster_core::ids::{ShardId, Time};

use super::catalog::{Catalog, SavedQueue, SavedRun};
use super::shards::{self, unexpected};
use super::source::{QueueRun, Source, Window};
use super::streams;
use super::submit::Submitter;
use crate::background;
use crate::backup::jobs::Tracker;
use crate::backup::{Error, Selection};
use crate::broker::Broker;

const RESTORED: &str = "warren_backup_restored_messages_total";
const QUEUES_PER_QUERY: usize = 4096;
/// A queue that was just imported appears in its shard a moment later.
const CREATION_WAIT: Duration = Duration::from_secs(30);
const CREATION_PERIOD: Duration = Duration::from_millis(20);

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct RestoreOptions {
    pub selection: Selection,
    /// Read and count the messages, but change nothing.
    pub dry_run: bool,
    /// The dry run assumes that the definitions are restored first, so a queue may be missing.
    pub assumes_definitions: bool,
    /// Give each message the TTL or delay that it had left at the time of the backup.
    pub shift_time: bool,
    /// Continue a queue after a corrupt block, without the messages of that block.
    pub skip_corrupt: bool,
    /// Restore into the original queue although it still has messages.
    pub allow_duplicates: bool,
}

/// The state of one selected queue.
struct Target {
    /// `None` only in a dry run, where the queue may not exist yet.
    queue: Option<Arc<Queue>>,
    source: u64,
    /// The id of the latest message that the queue has or is about to get.
    latest: u64,
    /// A corrupt block has ended its restore.
    is_stopped: bool,
}

/// Targets by the index of their queue in the catalog.
type Targets = BTreeMap<usize, Target>;

struct Restorer<'a> {
    source: &'a Source,
    broker: &'a Broker,
    options: &'a RestoreOptions,
    tracker: &'a Tracker,
    submitter: Submitter<'a>,
    shift_millis: u64,
    /// The ids of the original queues that are left out because they still have messages.
    spared: BTreeSet<u64>,
}

impl Source {
    pub(in crate::backup) async fn restore(
        &self,
        options: &RestoreOptions,
        tracker: &Tracker,
    ) -> Result<(), Error> {
        describe_counter!(RESTORED, "Messages that were restored from backups.");
        let broker = &*self.backups.broker;
        shards::check_version(broker)?;
        let age = self
            .backups
            .now_ms()
            .saturating_sub(self.manifest.created_ms);
        let mut restorer = Restorer {
            source: self,
            broker,
            options,
            tracker,
            submitter: Submitter::new(broker),
            shift_millis: if options.shift_time { age } else { 0 },
            spared: BTreeSet::new(),
        };
        self.report_omitted(tracker);
        // The catalogs are read twice, because keeping all of them could take much memory.
        let mut selected_files = Vec::new();
        for file in self.catalog_files() {
            let catalog = self.catalog(file, tracker).await?;
            let is_selected =
                |it: &&SavedQueue| options.selection.target(&it.vhost, &it.name).is_some();
            let selected = Vec::from_iter(catalog.queues.iter().filter(is_selected));
            let (queues, messages) = (
                selected.len() as u64,
                selected.iter().map(|it| it.messages()).sum::<u64>(),
            );
            tracker.count(|it| (it.queues, it.total) = (it.queues + queues, it.total + messages));
            // This precedes the first write, which may send dead letters to any queue.
            restorer.spare_originals(&catalog).await?;
            selected_files.extend((queues > 0).then_some(file));
        }
        if selected_files.is_empty() && !options.selection.is_all() {
            self.check_selection(&options.selection).await?;
        }
        for file in selected_files {
            restorer
                .restore_catalog(&self.catalog(file, tracker).await?)
                .await?;
        }
        Ok(())
    }

    /// Tells a mistyped name from a vhost or a queue that had no messages.
    async fn check_selection(&self, selection: &Selection) -> Result<(), Error> {
        let file = self.backups.read(&self.name).await?;
        let all = background::spawn(move || parse(&file, None)).await?;
        let all = all.map_err(|error| Error::Invalid(error.to_string()))?;
        selection
            .apply(all, (false, false), &self.backups.broker.topology())
            .map(drop)
    }
}

impl Restorer<'_> {
    async fn restore_catalog(&mut self, catalog: &Arc<Catalog>) -> Result<(), Error> {
        let mut targets = self.find_targets(catalog);
        for (at, latest) in self.await_queues(&targets).await? {
            match (latest, targets.get_mut(&at)) {
                (Some(latest), Some(target)) => target.latest = latest,
                _ => self.give_up(&mut targets, (catalog, at), "the queue was deleted"),
            }
        }
        targets.retain(|at, _| !self.spared.contains(&catalog.queues[*at].id));
        let mut windows = self
            .source
            .windows(catalog, self.remaining_runs(catalog, &targets));
        while let Some(window) = windows.next().await? {
            self.restore_window(catalog, &window, &mut targets).await?;
        }
        self.submitter.drain_to(0).await?;
        if !self.options.dry_run {
            for (at, latest) in self.latest_ids(&targets).await? {
                if latest != Some(targets[&at].latest) {
                    let cause = "the queue was deleted, or another restore wrote to it";
                    self.give_up(&mut targets, (catalog, at), cause);
                }
            }
            self.restore_offsets(catalog, &targets).await?;
        }
        Ok(())
    }

    async fn restore_offsets(&self, catalog: &Catalog, targets: &Targets) -> Result<(), Error> {
        for (at, target) in targets {
            let saved = &catalog.queues[*at];
            if let Some(stream) = target.queue.as_ref().filter(|_| !saved.offsets.is_empty())
                && let Some(cause) = streams::restore_offsets(self.broker, saved, stream).await?
            {
                let stream = saved.title();
                self.tracker.fault(format!(
                    "cannot restore the stored offsets of {stream}: {cause}"
                ));
            }
        }
        Ok(())
    }

    fn give_up(&self, targets: &mut Targets, (catalog, at): (&Catalog, usize), cause: &str) {
        targets.remove(&at);
        let queue = catalog.queues[at].title();
        self.tracker
            .fault(format!("cannot restore {queue}: {cause}"));
    }

    fn find_targets(&self, catalog: &Catalog) -> Targets {
        let (topology, mut targets) = (self.broker.topology(), Targets::new());
        for (at, saved) in catalog.queues.iter().enumerate() {
            let Some(name) = self.options.selection.target(&saved.vhost, &saved.name) else {
                continue;
            };
            let queue = topology
                .vhost(&saved.vhost)
                .and_then(|it| it.queue(name.as_bytes()));
            let is_own_original = |it: &Queue| it.is_own() && name == saved.name;
            let queue = queue
                .filter(|it| it.is_kept() || is_own_original(it))
                .cloned();
            if queue.is_none() && !(self.options.dry_run && self.options.assumes_definitions) {
                let advice = match name.as_bytes() {
                    HOLDING_QUEUE => "set a policy with `hold-until-header` in the vhost",
                    _ => "restore the definitions first",
                };
                let cause = format!("there is no durable queue '{name}'; {advice}");
                self.give_up(&mut targets, (catalog, at), &cause);
                continue;
            }
            let is_stream = |it: &Arc<Queue>| it.row.kind == QueueKind::Stream;
            if queue
                .as_ref()
                .is_some_and(|it| is_stream(it) != saved.is_stream)
            {
                let cause = match saved.is_stream {
                    true => format!("'{name}' is not a stream; restore into a stream"),
                    false => {
                        format!("'{name}' is a stream; restore into a classic or quorum queue")
                    }
                };
                self.give_up(&mut targets, (catalog, at), &cause);
                continue;
            }
            let digest = Sha256::digest(format!("{}/{}", self.source.name, saved.id));
            let target = Target {
                queue,
                source: digest[..8]
                    .iter()
                    .fold(0, |all, byte| all << 8 | u64::from(*byte)),
                latest: 0,
                is_stopped: false,
            };
            targets.insert(at, target);
        }
        targets
    }

    /// The latest restored id of each existing target, or `None` if its shard does not have it.
    async fn latest_ids(&self, targets: &Targets) -> Result<Vec<(usize, Option<u64>)>, Error> {
        let (mut by_shard, mut all) = (BTreeMap::<ShardId, Vec<_>>::new(), Vec::new());
        for (at, target) in targets {
            if let Some(queue) = &target.queue {
                let asked = by_shard.entry(queue.row.shard).or_default();
                asked.push((*at, (queue.id(), target.source)));
            }
        }
        for (shard, asked) in by_shard {
            for some in asked.chunks(QUEUES_PER_QUERY) {
                let query = Query::Restored(some.iter().map(|it| it.1).collect());
                let Response::Restored(ids) = shards::ask(self.broker, shard, query).await? else {
                    return Err(unexpected(shard));
                };
                all.extend(some.iter().map(|it| it.0).zip(ids));
            }
        }
        Ok(all)
    }

    /// Like [`Self::latest_ids`], but waits for queues that are being created.
    async fn await_queues(&self, targets: &Targets) -> Result<Vec<(usize, Option<u64>)>, Error> {
        let until = Instant::now() + CREATION_WAIT;
        loop {
            let ids = self.latest_ids(targets).await?;
            if ids.iter().all(|it| it.1.is_some()) || Instant::now() >= until {
                return Ok(ids);
            }
            tokio::time::sleep(CREATION_PERIOD).await;
        }
    }

    /// Leaves out queues that may still have the very messages of the backup, and streams that
    /// have any, because appended messages get other offsets and cannot be removed.
    async fn spare_originals(&mut self, catalog: &Catalog) -> Result<(), Error> {
        let is_foreign = self.source.manifest.cluster != self.source.backups.cluster.to_string();
        if self.options.allow_duplicates {
            return Ok(());
        }
        let mut targets = self.find_targets(catalog);
        targets.retain(|at, it| {
            let saved = &catalog.queues[*at];
            let is_original = |it: &Arc<Queue>| !is_foreign && it.id().0 == saved.id;
            it.queue
                .as_ref()
                .is_some_and(|it| saved.is_stream || is_original(it))
        });
        let mut untouched = self.latest_ids(&targets).await?;
        untouched.retain(|(_, latest)| *latest == Some(0));
        for some in untouched.chunks(QUEUES_PER_QUERY) {
            let queues =
                Vec::from_iter(some.iter().filter_map(|(at, _)| targets[at].queue.clone()));
            let counts = self.broker.count(&queues, CREATION_WAIT).await;
            for ((at, _), counts) in some.iter().zip(counts) {
                if !matches!(
                    counts,
                    Some(Reply::Counts {
                        ready: 0,
                        unacked: 0,
                        ..
                    })
                ) {
                    let cause = match catalog.queues[*at].is_stream {
                        true => {
                            "the target stream already has messages; delete it, restore under \
                                 another name, or allow duplicates"
                        }
                        false => {
                            "it is the original queue and still has messages; purge it, \
                                  restore under another name, or allow duplicates"
                        }
                    };
                    self.give_up(&mut targets, (catalog, *at), cause);
                    self.spared.insert(catalog.queues[*at].id);
                }
            }
        }
        Ok(())
    }

    /// The runs that an earlier attempt has not restored.
    fn remaining_runs(&self, catalog: &Catalog, targets: &Targets) -> Vec<QueueRun> {
        let (mut runs, mut skipped) = (Vec::new(), 0);
        for (at, target) in targets {
            for run in &catalog.queues[*at].runs {
                let first = target.latest.saturating_add(1).clamp(run.first, run.end());
                skipped += first - run.first;
                runs.extend((first < run.end()).then(|| (*at, run.part(first, run.end()))));
            }
        }
        self.tracker
            .count(|it| (it.done, it.skipped) = (it.done + skipped, it.skipped + skipped));
        runs
    }

    async fn restore_window(
        &mut self,
        catalog: &Catalog,
        window: &Window,
        targets: &mut Targets,
    ) -> Result<(), Error> {
        self.tracker.count(|it| it.bytes += window.bytes);
        for (at, run) in &window.runs {
            let saved = &catalog.queues[*at];
            let Some(target) = targets.get_mut(at).filter(|it| !it.is_stopped) else {
                continue;
            };
            match window.messages(saved.id, run) {
                Ok(messages) => {
                    self.restore_run(messages, (run, saved), target).await?;
                }
                Err(fault) => {
                    target.is_stopped = !self.options.skip_corrupt;
                    let result = match target.is_stopped {
                        true => "is restored only up to a corrupt block",
                        false => {
                            "lacks the messages of a corrupt block, also if the restore is repeated"
                        }
                    };
                    self.tracker
                        .fault(format!("{} {result}: {fault}", saved.title()));
                }
            }
        }
        self.submitter.flush().await
    }

    async fn restore_run(
        &mut self,
        messages: &[SavedMessage],
        (run, of): (&SavedRun, &SavedQueue),
        target: &mut Target,
    ) -> Result<(), Error> {
        let (now, mut expired) = (self.source.backups.now_ms(), 0);
        let queue = target.queue.as_ref().filter(|_| !self.options.dry_run);
        let destination = queue.map(|it| it.destination());
        for saved in messages {
            let death = saved
                .state
                .death
                .or_else(|| MessageState::death_of(run.death as u8));
            let expiry = saved.state.expiry.filter(|_| death.is_none());
            let expiry = expiry.map(|it| Time(it.0.saturating_add(self.shift_millis)));
            let lifetime = if of.is_stream { of.max_age_ms } else { Some(0) };
            let end = expiry
                .zip(lifetime)
                .map(|(from, more)| from.0.saturating_add(more));
            expired += u64::from(end.is_some_and(|it| it <= now));
            let after = std::mem::replace(&mut target.latest, saved.id);
            if let Some(destination) = destination {
                let restore = Restore {
                    queue: destination.queue,
                    source: target.source,
                    id: saved.id,
                    after,
                    delivery_count: u16::try_from(run.delivery_count).unwrap_or(u16::MAX),
                    state: MessageState {
                        expiry,
                        death,
                        ..saved.state
                    },
                    message: &saved.message,
                };
                self.submitter.push(destination.shard, &restore).await?;
            }
        }
        counter!(RESTORED).increment(if destination.is_some() { run.count } else { 0 });
        self.tracker
            .count(|it| (it.done, it.expired) = (it.done + run.count, it.expired + expired));
        Ok(())
    }
}
