//! Reads the messages of a stored backup, for a verification, a restore or a later backup.
//!
//! Runs are read in *windows*, whose blocks fit into a fixed amount of memory. The next window is
//! downloaded while the current one is processed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::task::JoinSet;
use warren_broker_core::definitions::mqtt::StoreName;
use warren_broker_core::shard::backup::SavedMessage;

use super::catalog::{self, BlockPlace, Catalog, SavedRun};
use super::{block, packs};
use crate::background;
use crate::backup::encryption::Key;
use crate::backup::jobs::Tracker;
use crate::backup::manifest::{Manifest, Messages};
use crate::backup::read::{Checked, fault_of};
use crate::backup::{Backups, Error};
use crate::storage::{BackupStore, Kind};

const WINDOW_BYTES: u64 = 24 << 20;
/// A full window passes over at most this many runs to find further runs of its blocks.
const SKIPPED_RUNS_MAX: usize = 1 << 18;
const DOWNLOADS_MAX: usize = 4;

/// A backup that has messages.
#[derive(Clone)]
pub(in crate::backup) struct Source {
    pub(super) backups: Backups,
    pub(in crate::backup) name: String,
    pub(super) manifest: Arc<Manifest>,
    key: Option<Key>,
}

/// A run, with the index of its queue in the catalog.
pub(super) type QueueRun = (usize, SavedRun);

pub(super) struct Window {
    pub(super) runs: Vec<QueueRun>,
    pub(super) bytes: u64,
    blocks: BTreeMap<u32, Result<Vec<SavedMessage>, String>>,
}

/// The windows of some runs of one catalog. The runs of each queue stay in order.
pub(super) struct Windows {
    source: Source,
    catalog: Arc<Catalog>,
    runs: VecDeque<QueueRun>,
    next: JoinSet<Result<Window, Error>>,
}

impl Source {
    pub(in crate::backup) async fn open(backups: Backups, name: String) -> Result<Self, Error> {
        let manifest = backups.existing_manifest(&name).await?;
        let manifest = manifest.map_err(|fault| Error::damaged(&name, fault))?;
        if manifest.messages.is_none() {
            return Err(Error::Invalid(format!("{name} contains no messages")));
        }
        Self::new(backups, name, manifest)
    }

    pub(super) fn new(backups: Backups, name: String, manifest: Manifest) -> Result<Self, Error> {
        Ok(Self {
            key: backups.key_of(&name, &manifest)?,
            backups,
            manifest: Arc::new(manifest),
            name,
        })
    }

    pub(in crate::backup) fn with_store(mut self, store: &BackupStore) -> Self {
        self.backups.store = store.clone();
        self
    }

    /// Reports the problems that the manifest shows. `listed` counts the catalogs' messages.
    pub(super) fn report_manifest(&self, listed: u64, tracker: &Tracker) {
        let omitted = self.manifest.messages.and_then(Messages::fault);
        for fault in omitted.iter().chain(&self.manifest.fault_of_total(listed)) {
            tracker.fault(fault);
        }
        if let Ok(Some(warning)) = self.backups.authenticate(&self.name, &self.manifest) {
            tracker.note(&warning.describe(&self.name));
        }
    }

    pub(super) fn catalog_files(&self) -> Vec<&str> {
        let files = self.manifest.files.iter().map(|it| it.name.as_str());
        files.filter(|it| catalog::is_catalog(it)).collect()
    }

    /// Reports a corrupt catalog as a fault, and returns an empty one instead.
    pub(super) async fn catalog(
        &self,
        file: &str,
        tracker: &Tracker,
    ) -> Result<Arc<Catalog>, Error> {
        let read = self
            .backups
            .catalog((&self.name, &self.manifest), file)
            .await?;
        let report = |fault| {
            tracker.fault(&format!(
                "{fault}; the queues of this shard cannot be restored"
            ));
        };
        Ok(Arc::new(read.map_err(report).unwrap_or_default()))
    }

    pub(super) fn windows(&self, catalog: &Arc<Catalog>, runs: Vec<QueueRun>) -> Windows {
        Windows {
            source: self.clone(),
            catalog: Arc::clone(catalog),
            runs: runs.into(),
            next: JoinSet::new(),
        }
    }

    /// Reads all files and messages, and reports their faults to the tracker.
    pub(in crate::backup) async fn verify(&self, tracker: &Tracker) -> Result<(), Error> {
        if let Some(totals) = self.manifest.messages {
            tracker.count(|it| (it.queues, it.total) = (totals.queues, totals.count));
        }
        let (backups, name, manifest) = (&self.backups, &self.name, &self.manifest);
        let definitions = backups.fault_of_definitions(name, manifest).await?;
        for fault in definitions
            .into_iter()
            .chain(backups.faults_of_packs(name, manifest).await?)
        {
            tracker.fault(&fault);
        }
        let mut listed = 0;
        for file in self.catalog_files() {
            let catalog = self.catalog(file, tracker).await?;
            listed += catalog.messages();
            let queues = catalog.queues.iter().enumerate();
            let runs = queues.flat_map(|(at, queue)| queue.runs.iter().map(move |run| (at, *run)));
            let mut runs = Vec::from_iter(runs);
            runs.sort_by_key(|(_, run)| run.block);
            let mut windows = self.windows(&catalog, runs);
            while let Some(window) = windows.next().await? {
                for (at, run) in &window.runs {
                    let queue = &catalog.queues[*at];
                    if let Err(fault) = window.messages(queue.id, run) {
                        tracker.fault(&format!("{}: {fault}", queue.title()));
                    }
                }
                let messages: u64 = window.runs.iter().map(|(_, run)| run.count).sum();
                tracker.count(|it| {
                    (it.done, it.bytes) = (it.done + messages, it.bytes + window.bytes);
                });
            }
        }
        self.report_manifest(listed, tracker);
        Ok(())
    }

    /// Reads these blocks. Returns the packs of the unusable ones, each with a fault.
    pub(super) async fn corrupt_packs(
        &self,
        blocks: &[BlockPlace],
    ) -> Result<BTreeMap<String, String>, Error> {
        let check = |at: usize| async move {
            let place = &blocks[at];
            let fault = self.clone().block(place.clone()).await?.err();
            Ok(fault.map(|it| (place.pack.clone(), it)))
        };
        let checked = stream::iter(0..blocks.len())
            .map(check)
            .buffered(DOWNLOADS_MAX);
        let faults = checked.try_filter_map(|it| std::future::ready(Ok::<_, Error>(it)));
        faults.try_collect().await
    }

    async fn block(self, place: BlockPlace) -> Checked<Vec<SavedMessage>> {
        let (cluster, pack) = (&self.manifest.cluster, place.pack.clone());
        let path = format!("{}/{pack}", packs::directory(cluster));
        let range = place.offset..place.offset + place.bytes;
        let sealed = match self.backups.store().get_range(&path, range).await {
            Ok(sealed) => sealed,
            // The pack may be intact, so it must be neither marked nor skipped.
            Err(error) if error.cause.kind == Kind::Denied => return Err(error.into()),
            Err(error) => {
                if error.cause.kind == Kind::Refused {
                    self.backups.mark_corrupt(cluster, &pack).await;
                }
                return fault_of(&path, error).map(Err);
            }
        };
        let key = self.key.clone();
        let opened = background::spawn(move || block::open(sealed, &place, key.as_ref())).await?;
        if opened.is_none() {
            self.backups.mark_corrupt(cluster, &pack).await;
        }
        Ok(opened.ok_or_else(|| format!("{path} is corrupt or was modified: checksum mismatch")))
    }
}

impl Windows {
    pub(super) async fn next(&mut self) -> Result<Option<Window>, Error> {
        if self.next.is_empty() {
            self.download_next();
        }
        let window = self.next.join_next().await.transpose()?.transpose()?;
        self.download_next();
        Ok(window)
    }

    pub(super) fn has_more(&self) -> bool {
        !self.runs.is_empty() || !self.next.is_empty()
    }

    /// Frees the window that was downloaded in advance. [`Self::next`] downloads it again.
    pub(super) async fn release(&mut self) -> Result<(), Error> {
        if let Some(window) = self.next.join_next().await.transpose()?.transpose()? {
            for run in window.runs.into_iter().rev() {
                self.runs.push_front(run);
            }
        }
        Ok(())
    }

    fn download_next(&mut self) {
        let (runs, numbers) = take_window(&mut self.runs, &self.catalog);
        let places = numbers.iter().map(|it| &self.catalog.blocks[*it as usize]);
        let bytes = places.map(|it| it.bytes).sum();
        if runs.is_empty() {
            return;
        }
        let (source, catalog) = (self.source.clone(), Arc::clone(&self.catalog));
        let download = move |number: u32| {
            source
                .clone()
                .block(catalog.blocks[number as usize].clone())
        };
        self.next.spawn(async move {
            let blocks = stream::iter(numbers.clone()).map(download);
            let blocks: Vec<_> = blocks.buffered(DOWNLOADS_MAX).try_collect().await?;
            let blocks = numbers.into_iter().zip(blocks).collect();
            Ok(Window {
                runs,
                bytes,
                blocks,
            })
        });
    }
}

/// Removes the runs of the next window, and returns them with the numbers of their blocks.
///
/// Many queues share each block of a broadcast. In the strict order of queues, every queue would
/// download the blocks of all generations of an incremental backup again.
fn take_window(runs: &mut VecDeque<QueueRun>, catalog: &Catalog) -> (Vec<QueueRun>, BTreeSet<u32>) {
    let mut taken = Vec::new();
    let mut skipped = Vec::new();
    let mut waiting_queues = BTreeSet::new();
    let mut blocks = BTreeSet::new();
    let mut memory = 0_u64;
    while skipped.len() < SKIPPED_RUNS_MAX
        && let Some((at, run)) = runs.pop_front()
    {
        if memory < WINDOW_BYTES && blocks.insert(run.block) {
            let place = &catalog.blocks[run.block as usize];
            let records = place
                .messages
                .saturating_mul(size_of::<SavedMessage>() as u64);
            memory = memory.saturating_add(place.bytes).saturating_add(records);
        }
        if blocks.contains(&run.block) && !waiting_queues.contains(&at) {
            taken.push((at, run));
            continue;
        }
        skipped.push((at, run));
        waiting_queues.insert(at);
        // No other store's record may come between a session and its will.
        if StoreName::parse(catalog.queues[at].name.as_bytes()).is_some() {
            break;
        }
    }
    skipped.into_iter().rev().for_each(|it| runs.push_front(it));
    (taken, blocks)
}

impl Window {
    /// The messages of one of its runs, or the fault of their block.
    pub(super) fn messages(&self, queue: u64, run: &SavedRun) -> Result<&[SavedMessage], String> {
        let block = self.blocks[&run.block].as_ref().map_err(String::clone)?;
        let first = block.partition_point(|it| (it.queue.0, it.id) < (queue, run.first));
        let found = block.get(first..first + run.count as usize);
        let is_run = |found: &&[SavedMessage]| {
            found
                .iter()
                .zip(run.first..)
                .all(|(it, id)| (it.queue.0, it.id) == (queue, id))
        };
        let lacking = || "a block lacks messages that the catalog lists".to_owned();
        found.filter(is_run).ok_or_else(lacking)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The queue and block of each run in each window, if two queues use the same three blocks.
    fn windows(bytes: u64, messages: u64) -> Vec<Vec<(usize, u32)>> {
        let place = BlockPlace {
            bytes,
            messages,
            ..BlockPlace::default()
        };
        let mut catalog = Catalog::default();
        catalog.blocks.resize(3, place);
        catalog.queues.resize_with(2, Default::default);
        let run = |block| SavedRun {
            block,
            ..SavedRun::default()
        };
        let mut runs =
            VecDeque::from_iter((0..2).flat_map(|at| [0, 1, 2, 0].map(|it| (at, run(it)))));
        let all = std::iter::repeat_with(|| take_window(&mut runs, &catalog).0);
        let all = all.take_while(|it| !it.is_empty());
        all.map(|it| it.iter().map(|(at, run)| (*at, run.block)).collect())
            .collect()
    }

    #[test]
    fn queues_share_the_blocks_of_a_window_and_keep_their_order() {
        let expected = [
            [(0, 0), (0, 1), (1, 0), (1, 1)],
            [(0, 2), (0, 0), (1, 2), (1, 0)],
        ];
        assert_eq!(windows(WINDOW_BYTES / 2, 1), expected);
    }

    #[test]
    fn decoded_records_count_towards_the_size_of_a_window() {
        assert_eq!(windows(1, 1).len(), 1);
        assert_eq!(windows(1, WINDOW_BYTES / 8).len(), 4);
    }
}
