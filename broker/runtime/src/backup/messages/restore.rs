//! Puts the messages of a backup into the queues that have the same names.
//!
//! Invariants:
//! - A queue receives each message of a backup once and in order, however often the restore runs.
//! - At the end, each queue confirms its last message. Anything else is reported as a fault.
//! - All streams and their stored offsets are restored before any queue. A restored message can be
//!   dead-lettered immediately, and would shift the offsets of a stream that is not complete.
//! - Retained messages follow the queues, whose older values would otherwise reach a subscriber
//!   last. Sessions come last, so that a will replaces its topic's restored value.

use std::collections::BTreeSet;
use std::sync::Arc;

use metrics::{counter, describe_counter};
use serde::{Deserialize, Serialize};
use warren_broker_core::definitions::mqtt::{StoreName, is_session_name, session_queue};
use warren_broker_core::interchange::{Definitions, parse};
use warren_broker_core::message::sub_batch::{CONTINUATION, SUB_BATCHES_SINCE, is_sub_batch};
use warren_broker_core::operations::{Actor, Operation};
use warren_broker_core::shard::backup::{
    LOSSLESS_RESTORES_SINCE, MessageState, Restore, SavedMessage,
};
use warren_broker_core::topology::Queue;
use warren_cluster_core::ids::Time;

use super::catalog::{Catalog, SavedQueue, SavedRun};
use super::conflicts::Conflicts;
use super::expiring_queues::ExpiringQueues;
use super::mqtt::{self, MqttStores};
use super::source::{QueueRun, Source, Window, Windows};
use super::streams;
use super::submit::Submitter;
use super::targets::{self, Target, Targets};
use crate::background;
use crate::backup::jobs::Tracker;
use crate::backup::parts::is_missing_queue;
use crate::backup::{Error, Selection};
use crate::broker::Broker;
use crate::import::KeptQueues;

const RESTORED: &str = "warren_backup_restored_messages_total";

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
    /// Restore into queues that may already have the messages.
    pub allow_duplicates: bool,
    /// Trust an unencrypted backup although a key is configured.
    #[serde(default)]
    pub allow_unencrypted: bool,
}

/// In the order in which they are restored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Streams,
    Queues,
    Retained,
    Sessions,
}

impl Kind {
    fn of(saved: &SavedQueue) -> Self {
        match StoreName::parse(saved.name.as_bytes()) {
            Some(StoreName::Retained) => Self::Retained,
            Some(StoreName::Sessions(_)) => Self::Sessions,
            None if saved.is_stream => Self::Streams,
            None => Self::Queues,
        }
    }
}

struct Restorer<'a> {
    source: &'a Source,
    broker: &'a Broker,
    options: &'a RestoreOptions,
    tracker: &'a Tracker,
    submitter: Submitter<'a>,
    shift_millis: u64,
    /// The ids of the saved queues that are left out because of a conflict.
    skipped: BTreeSet<u64>,
    expiring: ExpiringQueues,
    /// A restored queue has a `drop-head` length limit.
    has_limits: bool,
    mqtt: MqttStores,
}

impl Source {
    pub(in crate::backup) async fn restore(
        &self,
        options: &RestoreOptions,
        tracker: &Tracker,
    ) -> Result<(), Error> {
        describe_counter!(RESTORED, "Messages that were restored from backups.");
        let broker = &*self.backups.broker;
        let is_lossless = broker.topology().cluster_version() >= LOSSLESS_RESTORES_SINCE;
        let _kept = (!options.dry_run).then(|| KeptQueues::keep(&self.backups.broker));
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
            skipped: BTreeSet::new(),
            expiring: ExpiringQueues::default(),
            has_limits: false,
            mqtt: MqttStores::new(self.is_own_backup()),
        };
        let steps = restorer.plan().await?;
        // The store of a session is also selected by a mistyped name.
        if steps.iter().all(|it| it.0 == Kind::Sessions)
            && (options.selection.client().is_some() || steps.is_empty())
            && !options.selection.is_all()
        {
            self.check_selection(&options.selection).await?;
        }
        if steps.iter().any(|it| it.0 == Kind::Sessions) {
            restorer.check_sessions().await?;
        }
        // The catalogs are read again, because keeping all of them could take much memory.
        for (kind, file) in steps {
            let catalog = self.catalog(file, tracker).await?;
            restorer.restore_catalog(&catalog, kind).await?;
        }
        restorer.report(is_lossless);
        Ok(())
    }

    fn is_own_backup(&self) -> bool {
        self.manifest.cluster == self.backups.cluster.to_string()
    }

    async fn saved_definitions(&self) -> Result<Definitions, Error> {
        let (_, file) = self.backups.read(&self.name).await?;
        let all = background::spawn(move || parse(&file, None)).await?;
        all.map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Definitions that have at least the selected session queues that the cluster lacks.
    async fn missing_sessions(&self, selection: &Selection) -> Result<Definitions, Error> {
        let Some(file) = self.backups.large_file(&self.name, &self.manifest)? else {
            return self.saved_definitions().await;
        };
        let present = Arc::clone(&self.backups.broker.topology());
        let selection = selection.clone();
        let read = move || {
            file.read(&mut |it| {
                let name = &it.fields.name;
                Ok(is_session_name(name.as_bytes())
                    && selection.target(&it.fields.vhost, name).is_some()
                    && is_missing_queue(it, &present))
            })
        };
        background::spawn(read).await?
    }

    /// Tells a mistyped name from a vhost or a queue that had no messages.
    async fn check_selection(&self, selection: &Selection) -> Result<(), Error> {
        let all = match self.backups.large_file(&self.name, &self.manifest)? {
            Some(file) => {
                let selection = selection.clone();
                background::spawn(move || file.first_part(&selection)).await??
            }
            None => self.saved_definitions().await?,
        };
        selection
            .apply(all, false, &self.backups.broker.topology())
            .map(drop)
    }
}

impl<'a> Restorer<'a> {
    fn report(&self, is_lossless: bool) {
        let limits = (self.has_limits && !is_lossless).then(|| {
            "until all nodes are upgraded, a `drop-head` length limit drops or dead-letters the \
             restored messages that exceed it"
                .to_owned()
        });
        let notes = [self.expiring.note(), self.mqtt.note(), limits];
        notes.iter().flatten().for_each(|it| self.tracker.note(it));
        let topology = self.broker.topology();
        let expired = self.expiring.fault(|id| topology.queue(id).is_some());
        if let Some(fault) = expired {
            self.tracker.fault(&fault);
        }
    }

    /// Counts the selected messages and finds the conflicts. This precedes the first write, which
    /// may send dead letters to any queue. Returns the catalog files to restore, in order.
    async fn plan(&mut self) -> Result<BTreeSet<(Kind, &'a str)>, Error> {
        let (source, options, tracker) = (self.source, self.options, self.tracker);
        let conflicts = Conflicts::new(&self.broker.topology(), source.is_own_backup());
        let (mut steps, mut listed) = (BTreeSet::new(), 0);
        for file in source.catalog_files() {
            let catalog = source.catalog(file, tracker).await?;
            listed += catalog.messages();
            let (mut queues, mut messages) = (0, 0);
            for saved in &catalog.queues {
                if options
                    .selection
                    .target(&saved.vhost, &saved.name)
                    .is_some()
                {
                    steps.insert((Kind::of(saved), file));
                    if self.only_client(saved).is_none() {
                        (queues, messages) = (queues + 1, messages + saved.messages());
                    }
                }
            }
            tracker.count(|it| (it.queues, it.total) = (it.queues + queues, it.total + messages));
            self.declare_mqtt_stores(&catalog).await?;
            if !options.allow_duplicates {
                self.skip_conflicts(&catalog, &conflicts).await?;
            }
        }
        source.report_manifest(listed, tracker);
        Ok(steps)
    }

    /// The client whose messages are the only ones to restore of this saved queue. They are not
    /// counted, because the catalog does not tell their number.
    fn only_client(&self, saved: &SavedQueue) -> Option<&'a [u8]> {
        let client = self.options.selection.client();
        client.filter(|_| Kind::of(saved) == Kind::Sessions)
    }

    /// Reports the MQTT sessions that would lack their subscriptions, before the first write.
    async fn check_sessions(&mut self) -> Result<(), Error> {
        let saved = self
            .source
            .missing_sessions(&self.options.selection)
            .await?;
        let (selection, topology) = (&self.options.selection, self.broker.topology());
        let faults = self.mqtt.find_missing_queues(&saved, selection, &topology);
        // After a restore of the definitions, only a client with a new session deletes its queue.
        for fault in faults.iter().filter(|_| !self.options.assumes_definitions) {
            self.tracker.fault(fault);
        }
        Ok(())
    }

    /// Definitions do not include the internal queues for MQTT sessions and retained messages.
    async fn declare_mqtt_stores(&self, catalog: &Catalog) -> Result<(), Error> {
        let stores = catalog.queues.iter().filter(|it| {
            let name = self.options.selection.target(&it.vhost, &it.name);
            name.is_some_and(|it| StoreName::parse(it.as_bytes()).is_some())
        });
        for saved in stores.filter(|_| !self.options.dry_run) {
            let actor = Actor {
                user: None,
                vhost: saved.vhost.as_str().into(),
                session: None,
            };
            let declared = self
                .source
                .backups
                .broker
                .run(Operation::DeclareMqttStores, actor);
            if let Err(refusal) = declared
                .await
                .map_err(|it| Error::Cluster(it.to_string()))?
            {
                self.give_up(saved, &refusal.text);
            }
        }
        Ok(())
    }

    async fn skip_conflicts(
        &mut self,
        catalog: &Catalog,
        conflicts: &Conflicts,
    ) -> Result<(), Error> {
        let mut targets = self.find_targets(catalog, None);
        for (at, latest) in targets::latest_ids(self.broker, &targets).await? {
            // An interrupted restore of this backup continues.
            if latest.is_some_and(|it| it > 0) {
                targets.remove(&at);
            }
        }
        for (at, contents) in targets::contents(self.broker, &targets).await? {
            let (saved, queue) = (&catalog.queues[at], targets[&at].queue.as_ref());
            // An MQTT store keeps one message per key, and prefers the one that it has.
            let queue = queue.filter(|it| it.mqtt_store().is_none());
            if let Some(cause) = queue.and_then(|it| conflicts.find(saved, it.id(), contents)) {
                self.give_up(saved, &cause);
                self.skipped.insert(saved.id);
            }
        }
        Ok(())
    }

    async fn restore_catalog(&mut self, catalog: &Arc<Catalog>, kind: Kind) -> Result<(), Error> {
        let mut targets = self.find_targets(catalog, Some(kind));
        for (at, latest) in targets::await_queues(self.broker, &targets).await? {
            if let (Some(latest), Some(target)) = (latest, targets.get_mut(&at)) {
                // A will needs the record before it. The store ignores the repeated messages.
                target.latest = if kind == Kind::Sessions { 0 } else { latest };
            } else {
                targets.remove(&at);
                self.give_up(&catalog.queues[at], "the queue was deleted");
            }
        }
        let runs = self.remaining_runs(catalog, &targets);
        let mut windows = self.source.windows(catalog, runs);
        while let Some(window) = self.next_window(&mut windows).await? {
            self.restore_window(catalog, &window, &mut targets).await?;
        }
        self.submitter.drain_to(0).await?;
        for (at, target) in targets.iter().filter(|it| it.1.is_written) {
            self.has_limits |= target.drops_head;
            if let Some((millis, queue)) = target.expires_ms.zip(target.queue.as_ref()) {
                let title = catalog.queues[*at].title();
                self.expiring.add(queue.id(), millis, title);
            }
        }
        if !self.options.dry_run {
            self.complete(catalog, &targets).await?;
        }
        Ok(())
    }

    /// A memory alarm pauses the restore only between windows, where it can free all its messages.
    async fn next_window(&mut self, windows: &mut Windows) -> Result<Option<Window>, Error> {
        if self.broker.alarms().memory && windows.has_more() && !self.options.dry_run {
            windows.release().await?;
            self.submitter.await_memory().await?;
        }
        windows.next().await
    }

    /// Checks that each queue has received its last message, and restores the stored offsets.
    async fn complete(&self, catalog: &Catalog, targets: &Targets) -> Result<(), Error> {
        for (at, latest) in targets::latest_ids(self.broker, targets).await? {
            let (saved, target) = (&catalog.queues[at], &targets[&at]);
            let siblings = targets::latest_ids(self.broker, &target.siblings).await?;
            let is_complete = |(at, latest)| latest == Some(target.siblings[&at].latest);
            if latest != Some(target.latest) || !siblings.into_iter().all(is_complete) {
                let cause = "the queue was deleted or purged, or another restore wrote to it";
                self.give_up(saved, cause);
            } else if let Some(stream) = target.queue.as_ref().filter(|_| saved.is_stream) {
                let must_match = target.is_written && !self.options.allow_duplicates;
                self.complete_stream(saved, stream, must_match).await?;
            }
        }
        Ok(())
    }

    /// `must_match` says that the stream should now have exactly the messages of the backup.
    async fn complete_stream(
        &self,
        saved: &SavedQueue,
        stream: &Queue,
        must_match: bool,
    ) -> Result<(), Error> {
        let title = saved.title();
        if !saved.producers.is_empty()
            && let Some(cause) = streams::restore_producers(self.broker, saved, stream).await?
        {
            let fault = format!("cannot restore the publishing IDs of {title}: {cause}");
            self.tracker.fault(&fault);
        }
        if !saved.offsets.is_empty()
            && let Some(cause) = streams::restore_offsets(self.broker, saved, stream).await?
        {
            let fault = format!("cannot restore the stored offsets of {title}: {cause}");
            self.tracker.fault(&fault);
        } else if must_match
            && let Some(summary) = streams::summary(self.broker, stream).await?
            && streams::is_shifted(saved, &summary)
        {
            self.tracker.fault(&format!(
                "{title} has other messages or lacks some, so the restored ones may have other \
                 offsets; restore into a new stream before its publishers start"
            ));
        }
        Ok(())
    }

    fn give_up(&self, saved: &SavedQueue, cause: &str) {
        let fault = format!("cannot restore {}: {cause}", saved.title());
        self.tracker.fault(&fault);
    }

    /// The selected queues of one kind or of both. A queue without a usable target is reported.
    fn find_targets(&self, catalog: &Catalog, kind: Option<Kind>) -> Targets {
        let (topology, mut targets) = (self.broker.topology(), Targets::new());
        for (at, saved) in catalog.queues.iter().enumerate() {
            if let Some(name) = self.options.selection.target(&saved.vhost, &saved.name)
                && kind.is_none_or(|it| it == Kind::of(saved))
                && !self.skipped.contains(&saved.id)
            {
                let is_store = StoreName::parse(name.as_bytes()).is_some();
                let may_be_missing =
                    self.options.dry_run && (self.options.assumes_definitions || is_store);
                match Target::find(&topology, (&self.source.name, saved), name, may_be_missing) {
                    Ok(mut target) => {
                        if let Some(name) = self.only_client(saved).map(session_queue) {
                            let vhost = topology.vhost(&saved.vhost);
                            let queue = vhost.and_then(|it| it.queue(&name));
                            target.select_session(queue.map(|it| it.id()));
                        }
                        targets.insert(at, target);
                    }
                    Err(cause) => self.give_up(saved, &cause),
                }
            }
        }
        targets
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
                        .fault(&format!("{} {result}: {fault}", saved.title()));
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
        target.is_written = true;
        let queue = target.queue.clone().filter(|_| !self.options.dry_run);
        let topology = self.broker.topology();
        let stores = topology
            .vhost(&of.vhost)
            .filter(|_| Kind::of(of) == Kind::Sessions);
        let client = self.only_client(of);
        for saved in messages {
            if client.is_some_and(|it| !mqtt::belongs_to(it, &saved.message)) {
                continue;
            }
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
            if end.is_some_and(|it| it <= now) {
                expired += 1;
            }
            if is_sub_batch(&saved.message) && topology.cluster_version() < SUB_BATCHES_SINCE {
                return Err(Error::Invalid(format!(
                    "{} has sub-batches; upgrade all nodes, and then repeat the restore",
                    of.title()
                )));
            }
            if let Some(queue) = queue.as_ref().filter(|_| saved.message != CONTINUATION) {
                let store = stores.and_then(|it| mqtt::store_for(it, &saved.message));
                let queue = store.unwrap_or(queue);
                let message = (&saved.message[..], death.is_some());
                let record = self.mqtt.convert(&topology, (of, queue), message);
                let restore = Restore {
                    queue: queue.id(),
                    source: target.source,
                    id: saved.id,
                    after: target.advance(queue, saved.id),
                    delivery_count: u16::try_from(run.delivery_count).unwrap_or(u16::MAX),
                    state: MessageState {
                        expiry,
                        death,
                        ..saved.state
                    },
                    message: record.as_ref().unwrap_or(&saved.message),
                };
                self.submitter.push(queue.row.shard, &restore).await?;
            }
        }
        let count = if client.is_some() { 0 } else { run.count };
        counter!(RESTORED).increment(if queue.is_some() { count } else { 0 });
        self.tracker.count(|it| {
            it.done += count;
            it.expired += expired;
        });
        Ok(())
    }
}
