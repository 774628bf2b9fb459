//! The receiver's side of catching up from a checkpoint: the replica downloads the leader's
//! checkpoint, fetches the bodies that it does not have, and replaces its state.
//!
//! Invariants:
//! - The leader is notified only after a checkpoint of this node's own is on disk.
//! - Bodies are fetched only if all of them fit on the disk.
//! - Fetched bodies are kept through a change of leader or a restart, until they are not needed.
//! - A shard has at most one install, with one request in flight. Concurrent installs
//!   ([`schedule`]) get equal shares of the transfer rate.

mod bodies;
mod job;
mod offers;
mod schedule;
mod staging;

use std::collections::BTreeMap;

use self::job::{FetchLimits, Install, Phase, Verdict};
use self::offers::{Offered, Offers};
use self::schedule::{History, Load};
use self::staging::Staging;
use super::Rebuild;
use crate::consensus::Members;
use crate::ids::{Index, Instant, NodeId, Now, ReplicaId, ShardId, Term};
use crate::inbox::Outputs;
use crate::lane::admission::space::Space;
use crate::lane::shards::Shards;
use crate::lane::{CatchUp, DEFINITIONS, queue_at, rows_at};
use crate::log::{Relocation, SavedBody};
use crate::machine::Machine;
use crate::peer_message::{PeerMessage, Transfer, TransferKind};
use crate::rows::Rows;
use crate::timing::{FAILURE_WINDOW_MILLIS, INSTALL_DEFERRED_MILLIS};

/// This node's replicas that catch up from a checkpoint, or wait to do so.
pub(crate) struct Installs<M> {
    active: BTreeMap<ShardId, Installing<M>>,
    offers: Offers,
    deferred: BTreeMap<ShardId, Deferred>,
    history: History,
    /// The progress of passing a complete checkpoint of shard 0 to the driver.
    staging: Option<Staging>,
    /// Since when a partial copy has waited for its replica, which is created anew after a restart.
    orphaned_at: Option<Instant>,
}

/// An install in progress, for either kind of machine.
enum Installing<M> {
    Queues(Install<M>),
    Rows(Install<Rows>),
}

/// An install that did not fit on the disk.
struct Deferred {
    replica: ReplicaId,
    index: Index,
    bytes: u64,
    until: Instant,
}

/// Evaluates an expression on the install of either kind of machine.
macro_rules! on_install {
    ($installing:expr, $install:ident => $call:expr) => {
        match $installing {
            Installing::Queues($install) => $call,
            Installing::Rows($install) => $call,
        }
    };
}

impl<M> Default for Installs<M> {
    fn default() -> Self {
        Self {
            active: BTreeMap::new(),
            offers: Offers::default(),
            deferred: BTreeMap::new(),
            history: History::default(),
            staging: None,
            orphaned_at: None,
        }
    }
}

impl<M> Installs<M> {
    pub(crate) fn is_active(&self, shard: ShardId) -> bool {
        self.active.contains_key(&shard)
    }

    /// Whether a checkpoint of shard 0 is being passed to the driver, which needs further steps.
    pub(crate) fn is_staging(&self) -> bool {
        self.staging.is_some()
    }

    /// Whether the shard's replica installs a checkpoint, or waits for its turn or for disk space.
    pub(crate) fn is_behind(&self, shard: ShardId) -> bool {
        self.is_active(shard)
            || self.offers.get(shard).is_some()
            || self.deferred.contains_key(&shard)
    }

    /// The installs that do not wait for a sender that has fallen silent.
    fn working(&self) -> impl Iterator<Item = &Installing<M>> + Clone {
        let all = self.active.values();
        all.filter(|it| !on_install!(it, it => it.is_stalled))
    }

    /// Whether the shard has an install that can finish without a new sender.
    pub(crate) fn is_working(&self, shard: ShardId) -> bool {
        let installing = self.active.get(&shard);
        installing.is_some_and(|it| !on_install!(it, it => it.is_stalled))
    }

    /// Stops waiting for disk space for the shard.
    pub(crate) fn forget_deferred(&mut self, shard: ShardId) {
        self.deferred.remove(&shard);
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    /// Handles a sender's offer, or its response to a request.
    pub(crate) fn receive_from_sender(
        &mut self,
        from: NodeId,
        shard: ShardId,
        transfer: Transfer,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let TransferKind::Offer { bytes } = transfer.kind {
            self.handle_offer(&Offered {
                shard,
                from,
                replica: transfer.replica,
                index: transfer.index,
                number: transfer.number,
                bytes,
                now,
            });
            return;
        }
        let count = self.installs.working().count().max(1) as u64;
        let Some(installing) = self.installs.active.get_mut(&shard) else {
            return;
        };
        let source = on_install!(&installing, it => it.source);
        if source.from != from {
            return;
        }
        let share = self.shards.options.transfer_bytes_per_second / count;
        let log = &mut self.shards.store.log;
        if let Err(malformed) =
            on_install!(installing, it => it.handle_transfer(transfer, share, log, now))
        {
            outputs.malformed.push((from, malformed));
            // A request beyond the end reports a corrupt file, which the sender then replaces.
            let offset = source.bytes;
            self.reply(&source, TransferKind::Pull { offset });
            self.abandon_install(shard);
        }
    }

    fn reply(&mut self, offer: &Offered, about: TransferKind) {
        let message = PeerMessage::Transfer(offer.reply(about));
        self.shards
            .store
            .mail
            .send(offer.from, offer.shard, &message);
    }

    fn handle_offer(&mut self, offer: &Offered) {
        let shard = offer.shard;
        let position = with_replica!(self.shards, shard, it => it.position());
        let Some((id, applied, members)) = position else {
            return;
        };
        if id != offer.replica || id == ReplicaId(0) {
            return;
        }
        let installing = self.installs.active.get(&shard);
        if installing.is_some_and(|it| on_install!(it, it => it.works_locally(offer))) {
            // This request keeps the transfer alive. A sender that receives nothing ends the
            // transfer and drops its entries.
            self.reply(offer, TransferKind::PullBodies(Vec::new()));
            return;
        }
        if offer.index <= applied.0 {
            // The checkpoint is already installed, but the report was lost, perhaps in a restart.
            if installing.is_none() {
                self.report_installed(shard, offer.from, id, applied, members);
            }
            return;
        }
        let deferred = self.installs.deferred.get(&shard);
        if deferred.is_some_and(|it| offer.now < it.until) {
            return;
        }
        let active = &mut self.installs.active;
        let superseded = active.extract_if(.., |_, it| !on_install!(it, it => it.survives(offer)));
        for (_, installing) in superseded {
            on_install!(installing, it => it.abandon(&mut self.shards.store.log));
        }
        if self.installs.is_active(shard) {
            return;
        }
        if self
            .installs
            .history
            .may_start(offer, self.installs.install_load(self.shards))
        {
            self.begin_install(offer);
        } else {
            self.installs.offers.keep(*offer);
        }
    }

    fn begin_install(&mut self, offer: &Offered) {
        let (previous, log) = (
            self.installs.history.follows_up(offer),
            &self.shards.store.log,
        );
        let installing = if offer.shard == ShardId::DEFINITIONS {
            let blank = self.shards.rows[DEFINITIONS].blank_state();
            Installing::Rows(Install::new(offer, blank, previous, log))
        } else if let Some(at) = queue_at(offer.shard, &self.shards.options) {
            let blank = self.shards.queues[at].blank_state();
            Installing::Queues(Install::new(offer, blank, previous, log))
        } else {
            return;
        };
        self.installs.offers.forget(offer.shard);
        self.installs.active.insert(offer.shard, installing);
    }

    fn report_installed(
        &mut self,
        shard: ShardId,
        to: NodeId,
        replica: ReplicaId,
        (index, term): (Index, Term),
        members: Members,
    ) {
        let transfer = Transfer {
            replica,
            index,
            number: 0,
            kind: TransferKind::Installed { term, members },
        };
        let mail = &mut self.shards.store.mail;
        mail.send(to, shard, &PeerMessage::Transfer(transfer));
    }

    /// Starts the next install if one may start, and continues all that are in progress.
    pub(crate) fn continue_installs(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        self.discard_abandoned_staging(outputs);
        if self.shards.store.log.partial_copies().next().is_some() {
            self.review_partial_copies(now.mono);
        }
        if self.installs.active.is_empty() && self.installs.offers.is_empty() {
            return;
        }
        while let Some(offer) = self.next_offer(now.mono) {
            self.handle_offer(&offer);
        }
        for shard in Vec::from_iter(self.installs.active.keys().copied()) {
            self.continue_install(shard, now, outputs);
            self.save_installed(shard);
        }
    }

    /// Deletes the partial copies that no install will continue, or whose space is needed.
    fn review_partial_copies(&mut self, now: Instant) {
        let since = *self.installs.orphaned_at.get_or_insert(now);
        let is_full = self.shards.store.log.space_for_publishes().is_none();
        let idle = self.shards.store.log.partial_copies();
        let idle = idle.filter(|it| !self.installs.is_active(it.shard));
        let useless = idle.filter(|copy| match self.shards.queue_replica(copy.shard) {
            _ if is_full => true,
            Some(it) if it.is_here() => it.id() != copy.replica || it.applied().0 >= copy.index,
            _ => since.plus_millis(FAILURE_WINDOW_MILLIS) <= now,
        });
        for copy in Vec::from_iter(useless) {
            self.shards.store.log.end_copy(copy.shard);
        }
    }

    /// Gives an install the bodies that an earlier one has fetched.
    pub(crate) fn reuse_bodies(&mut self, shard: ShardId, bodies: &[SavedBody]) {
        if let Some(Installing::Queues(it)) = self.installs.active.get_mut(&shard) {
            it.reuse(bodies, &mut self.shards.store.log);
        }
    }

    fn next_offer(&mut self, now: Instant) -> Option<Offered> {
        let (load, history) = (
            self.installs.install_load(self.shards),
            &self.installs.history,
        );
        let offers = &mut self.installs.offers;
        offers.next(now, |it| history.may_start(it, load))
    }

    fn continue_install(&mut self, shard: ShardId, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let limits = FetchLimits {
            may_use_reserve: shard.is_rows()
                || !Space::new(self.shards, self.peers).others_suffice(shard),
            bytes_max: self
                .installs
                .install_load(self.shards)
                .overtaking_bytes_max(),
            large_bytes: self.shards.options.limits.large_install_bytes,
        };
        let log = &mut self.shards.store.log;
        let Some(installing) = self.installs.active.get_mut(&shard) else {
            return;
        };
        let source = on_install!(&installing, it => it.source);
        let verdict = match (&mut *installing, queue_at(shard, &self.shards.options)) {
            (Installing::Queues(it), Some(at)) => {
                it.step(&mut self.shards.queues[at], log, limits, now.mono)
            }
            (Installing::Rows(it), _) => {
                it.step(&mut self.shards.rows[DEFINITIONS], log, limits, now.mono)
            }
            _ => return,
        };
        match verdict {
            Verdict::Continue => {
                if let Some(about) = on_install!(installing, it => it.request(log, now.mono)) {
                    self.reply(&source, about);
                }
            }
            Verdict::Complete => self.replace_state(shard, now, outputs),
            Verdict::Abandon => self.abandon_install(shard),
            Verdict::NoSpace(bytes) => self.defer_install(&source, bytes, now.mono),
            Verdict::Postpone(bytes) => {
                self.abandon_install(shard);
                self.installs.forget_deferred(shard);
                self.installs.history.postponed(&source, bytes);
                self.installs.offers.keep(source);
            }
        }
    }

    fn defer_install(&mut self, offer: &Offered, bytes: u64, now: Instant) {
        self.abandon_install(offer.shard);
        self.shards.store.log.end_copy(offer.shard);
        let deferred = Deferred {
            replica: offer.replica,
            index: offer.index,
            bytes,
            until: now.plus_millis(INSTALL_DEFERRED_MILLIS),
        };
        self.installs.deferred.insert(offer.shard, deferred);
        self.reply(offer, TransferKind::NoSpace);
    }

    /// Forgets deferred installs that are no longer needed. While any remain, the log frees all the
    /// space that it can.
    pub(crate) fn review_deferred(&mut self) {
        let all = &mut self.installs.deferred;
        all.retain(|shard, deferred| {
            let replica = queue_at(*shard, &self.shards.options).map(|at| &self.shards.queues[at]);
            replica.is_some_and(|it| it.id() == deferred.replica && it.applied().0 < deferred.index)
        });
        self.shards.store.log.set_space_wanted(!all.is_empty());
    }

    /// Keeps the new state's references valid while compaction moves the old state's bodies.
    pub(crate) fn relocate_installing(&mut self, relocation: &Relocation) {
        if let Some(Installing::Queues(it)) = self.installs.active.get_mut(&relocation.shard)
            && !it.relocate(relocation)
        {
            self.abandon_install(relocation.shard);
        }
    }

    /// Gives the complete new state to the replica. For shard 0, that can take several calls.
    fn replace_state(&mut self, shard: ShardId, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let (options, log) = (&self.shards.options, &mut self.shards.store.log);
        match self.installs.active.get_mut(&shard) {
            Some(Installing::Queues(it)) => {
                self.installs
                    .history
                    .completed(&it.source, it.began, now.mono);
                if let Some(at) = queue_at(shard, options) {
                    it.replace(&mut self.shards.queues[at], log, now, &mut outputs.outcomes);
                }
            }
            Some(Installing::Rows(_)) => self.stage_definitions(now, outputs),
            None => {}
        }
    }

    /// Begins the checkpoint that makes an installed state durable.
    fn save_installed(&mut self, shard: ShardId) {
        let Some(installing) = self.installs.active.get_mut(&shard) else {
            return;
        };
        if let Phase::Saving { begun } = on_install!(installing, it => &mut it.phase)
            && !*begun
            && self.shards.store.log.takes_checkpoint()
        {
            *begun = true;
            self.shards.checkpoint(shard);
        }
    }

    /// Handles the end of a checkpoint. `saved` is its index, or `None` if it failed.
    pub(crate) fn installed_is_saved(&mut self, shard: ShardId, saved: Option<Index>) {
        let Some(installing) = self.installs.active.get_mut(&shard) else {
            return;
        };
        let (from, replica) = on_install!(installing, it => {
            let Phase::Saving { begun } = &mut it.phase else {
                return;
            };
            if saved.is_none_or(|index| index < it.index) {
                *begun = false;
                return;
            }
            (it.source.from, it.source.replica)
        });
        self.installs.active.remove(&shard);
        self.shards.store.log.end_copy(shard);
        let position = with_replica!(self.shards, shard, it => {
            it.installed_is_saved();
            it.position()
        });
        if let Some((_, applied, members)) = position {
            self.report_installed(shard, from, replica, applied, members);
        }
    }

    /// Abandons the shard's install, if any. The replica keeps its state, and the sender will
    /// repeat its offer.
    pub(crate) fn abandon_install(&mut self, shard: ShardId) {
        if let Some(installing) = self.installs.active.remove(&shard) {
            on_install!(installing, it => it.abandon(&mut self.shards.store.log));
        }
    }
}

impl<M: Machine> Installs<M> {
    fn install_load<T: Copy>(&self, shards: &Shards<M, T>) -> Load {
        let missing = self
            .working()
            .map(|it| on_install!(it, it => it.missing_bytes()));
        Load::new(missing, shards.options.limits.large_install_bytes)
    }

    pub(crate) fn install_progress(&self, shard: ShardId) -> Option<CatchUp> {
        let deferred = self.deferred.get(&shard);
        if let Some(installing) = self.active.get(&shard) {
            let (phase, progress) = on_install!(installing, it => (&it.phase, it.progress()));
            // A retried install is reported as waiting until it knows that the bodies fit on the
            // disk.
            let is_undecided = matches!(phase, Phase::Checkpoint { .. } | Phase::Comparing(_));
            if !is_undecided || deferred.is_none() {
                return Some(progress);
            }
        }
        let postponed = || self.history.waiting_bytes(self.offers.get(shard)?);
        let bytes = deferred.map(|it| it.bytes).or_else(postponed);
        bytes.map(|total_bytes| CatchUp {
            done_bytes: 0,
            total_bytes,
            waits_for_space: deferred.is_some(),
            seconds_left: None,
        })
    }

    /// When an install needs a step, or a waiting one can start.
    pub(crate) fn install_deadline<T: Copy>(&self, shards: &Shards<M, T>) -> Option<Instant> {
        let (installs, log) = (self, &shards.store.log);
        if installs.active.is_empty() && installs.offers.is_empty() {
            return None;
        }
        let load = self.install_load(shards);
        let offer = installs
            .offers
            .since(|it| installs.history.may_start(it, load));
        let active = installs.active.values();
        let deadlines = active.filter_map(|it| on_install!(it, it => it.deadline(log)));
        deadlines.chain(offer).min()
    }
}
