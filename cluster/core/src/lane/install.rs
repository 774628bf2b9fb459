//! The receiver's side of catching up from a checkpoint: the replica downloads the leader's
//! checkpoint, fetches the bodies that it does not have, and replaces its state.
//!
//! Invariants:
//! - the leader is told only after a checkpoint of this node's own is on disk;
//! - bodies are fetched only if all of them fit on the disk;
//! - a lane installs one checkpoint at a time, with one request in flight.

mod bodies;
mod job;

use self::job::{Install, Phase, Verdict};
use super::checkpoint_offers::Offered;
use super::{CatchUp, Lane, queue_at, rows_at};
use crate::consensus::Members;
use crate::ids::{Index, Instant, NodeId, Now, ReplicaId, ShardId, Term};
use crate::inbox::Outputs;
use crate::log::Relocation;
use crate::machine::Machine;
use crate::members::DISK_REPORTS_SINCE;
use crate::peer_message::{PeerMessage, Transfer, TransferKind};
use crate::rows::Rows;

/// How long offers for a shard are ignored after its bodies did not fit on the disk.
const DEFERRED_MILLIS: u64 = 3_000;

/// The install in progress, for either kind of machine.
pub(super) enum Installing<M> {
    Queues(Install<M>),
    Rows(Install<Rows>),
}

/// An install that did not fit on the disk.
pub(super) struct Deferred {
    replica: ReplicaId,
    index: Index,
    bytes: u64,
    until: Instant,
}

/// Does the same for either kind of machine.
macro_rules! on_install {
    ($installing:expr, $install:ident => $call:expr) => {
        match $installing {
            Installing::Queues($install) => $call,
            Installing::Rows($install) => $call,
        }
    };
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// What a sender says to the receiver.
    pub(super) fn offered_or_sent(
        &mut self,
        from: NodeId,
        shard: ShardId,
        transfer: Transfer,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let TransferKind::Offer { bytes } = transfer.about {
            self.take_offer(&Offered {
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
        let Some(installing) = &mut self.installing else {
            return;
        };
        let source = on_install!(&installing, it => it.source);
        if (source.shard, source.from) != (shard, from) {
            return;
        }
        let log = &mut self.store.log;
        if let Err(malformed) = on_install!(installing, it => it.take(transfer, log, now)) {
            outputs.foreign.push((from, malformed));
            // A request beyond the end reports a corrupt file, which the sender then replaces.
            self.reply(
                &source,
                TransferKind::Pull {
                    offset: source.bytes,
                },
            );
            self.give_up_install();
        }
    }

    fn reply(&mut self, offer: &Offered, about: TransferKind) {
        let message = PeerMessage::Transfer(offer.reply(about));
        self.store.mail.send(offer.from, offer.shard, &message);
    }

    fn take_offer(&mut self, offer: &Offered) {
        let shard = offer.shard;
        let standing = with_replica!(self, shard, it => it.standing());
        let Some((id, applied, members)) = standing else {
            return;
        };
        if id != offer.replica || id == ReplicaId(0) {
            return;
        }
        let installing = self.installing.as_ref();
        if installing.is_some_and(|it| on_install!(it, it => it.works_locally(offer))) {
            // A sender that receives nothing gives up, and no longer keeps its entries.
            self.reply(offer, TransferKind::PullBodies(Vec::new()));
            return;
        }
        if offer.index <= applied.0 {
            // Installed and saved before, and the word of it was lost, maybe with the process that
            // had it to tell: the one after knows of no install, and has the state all the same.
            if self.installing_shard() != Some(shard) {
                self.tell_installed(shard, offer.from, id, applied, members);
            }
            return;
        }
        if self
            .deferred
            .get(&shard)
            .is_some_and(|it| offer.now < it.until)
        {
            return;
        }
        if let Some(installing) = &mut self.installing {
            if on_install!(installing, it => it.survives(offer)) {
                if self.installing_shard() != Some(shard) {
                    self.offers.keep(*offer);
                }
                return;
            }
            self.give_up_install();
        }
        let rate = self.options.transfer_bytes_per_second;
        self.installing = Some(if let Some(at) = rows_at(shard) {
            let blank = self.rows[at].blank_state();
            Installing::Rows(Install::new(offer, blank, rate, &self.store.log))
        } else if let Some(at) = queue_at(shard, &self.options) {
            let blank = self.queues[at].blank_state();
            Installing::Queues(Install::new(offer, blank, rate, &self.store.log))
        } else {
            return;
        });
    }

    fn tell_installed(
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
            about: TransferKind::Installed { term, members },
        };
        let mail = &mut self.store.mail;
        mail.send(to, shard, &PeerMessage::Transfer(transfer));
    }

    /// Continues the install in progress, or starts the next one.
    pub(super) fn go_on_installing(&mut self, clocks: Now, outputs: &mut Outputs<M::Effect, T>) {
        let now = clocks.mono;
        while self.installing.is_none()
            && let Some(offer) = self.offers.next(now)
        {
            self.take_offer(&offer);
        }
        let Some(shard) = self.installing_shard() else {
            return;
        };
        let is_needed = !self.others_suffice(shard);
        let log = &mut self.store.log;
        let (verdict, source) = match (&mut self.installing, queue_at(shard, &self.options)) {
            (Some(Installing::Queues(it)), Some(at)) => (
                it.step(&mut self.queues[at], log, is_needed, now),
                it.source,
            ),
            (Some(Installing::Rows(it)), _) => {
                (it.step(&mut self.rows[0], log, true, now), it.source)
            }
            _ => return,
        };
        match verdict {
            Verdict::Continue => {
                let installing = self.installing.as_mut();
                if let Some(about) =
                    installing.and_then(|it| on_install!(it, it => it.request(log, now)))
                {
                    self.reply(&source, about);
                }
            }
            Verdict::Complete => self.take_place(clocks, outputs),
            Verdict::Abandon => self.give_up_install(),
            Verdict::NoSpace(bytes) => self.defer_install(&source, bytes, now),
        }
        self.save_installed();
    }

    fn defer_install(&mut self, offer: &Offered, bytes: u64, now: Instant) {
        self.give_up_install();
        let deferred = Deferred {
            replica: offer.replica,
            index: offer.index,
            bytes,
            until: now.plus_millis(DEFERRED_MILLIS),
        };
        self.deferred.insert(offer.shard, deferred);
        if self.cluster_version() >= DISK_REPORTS_SINCE {
            self.reply(offer, TransferKind::NoSpace);
        }
    }

    /// Forgets deferred installs that are no longer needed. While any remain, the log frees all the
    /// space that it can.
    pub(super) fn review_deferred(&mut self) {
        self.deferred.retain(|shard, deferred| {
            let replica = queue_at(*shard, &self.options).map(|at| &self.queues[at]);
            replica.is_some_and(|it| it.id() == deferred.replica && it.applied().0 < deferred.index)
        });
        self.store.log.set_space_wanted(!self.deferred.is_empty());
    }

    /// Keeps the new state's references valid while compaction moves the old state's bodies.
    pub(super) fn relocate_installing(&mut self, relocation: &Relocation) {
        if let Some(Installing::Queues(it)) = &mut self.installing
            && !it.relocate(relocation)
        {
            self.give_up_install();
        }
    }

    pub(super) fn install_progress(&self, shard: ShardId) -> Option<CatchUp> {
        if self.installing_shard() == Some(shard) {
            let (phase, progress) =
                on_install!(self.installing.as_ref()?, it => (&it.phase, it.progress()));
            // A retry counts as waiting until it knows that the bodies fit.
            let is_undecided = matches!(phase, Phase::Checkpoint { .. } | Phase::Comparing(_));
            if !is_undecided || !self.deferred.contains_key(&shard) {
                return Some(progress);
            }
        }
        self.deferred.get(&shard).map(|deferred| CatchUp {
            done_bytes: 0,
            total_bytes: deferred.bytes,
            waits_for_space: true,
        })
    }

    /// The state is whole: it takes the place of what the replica had.
    fn take_place(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let (options, log) = (&self.options, &mut self.store.log);
        match &mut self.installing {
            Some(Installing::Queues(it)) => {
                if let Some(at) = queue_at(it.source.shard, options) {
                    it.replace(&mut self.queues[at], log, now, &mut outputs.done);
                }
            }
            Some(Installing::Rows(it)) => {
                if let Some(at) = rows_at(it.source.shard) {
                    let mut before = std::mem::take(&mut self.rows_before);
                    before.merge(self.rows[at].machine());
                    let mut settled = Vec::new();
                    it.replace(&mut self.rows[at], log, now, &mut settled);
                    // What came of them in detail is known to those alone who applied them.
                    let told = settled.into_iter().filter_map(|(wait, _)| wait.ticket());
                    outputs.committed.extend(told.map(|ticket| (ticket, None)));
                    let rows = self.rows[at].machine();
                    outputs
                        .changes
                        .push((it.source.shard, rows.changes_since(&before)));
                    if it.source.shard == ShardId::DEFINITIONS {
                        outputs.restored = Some(rows.version());
                    }
                }
            }
            None => {}
        }
    }

    /// Begins the checkpoint that makes it count.
    fn save_installed(&mut self) {
        let idle = self.store.log.takes_checkpoint();
        let Some(installing) = &mut self.installing else {
            return;
        };
        let shard = on_install!(installing, it => match &mut it.phase {
            Phase::Saving { begun } if !*begun && idle => {
                *begun = true;
                it.source.shard
            }
            _ => return,
        });
        self.checkpoint(shard);
    }

    /// A checkpoint is on disk, or failed.
    pub(super) fn installed_is_saved(&mut self, shard: ShardId, saved: Option<Index>) {
        let Some(installing) = &mut self.installing else {
            return;
        };
        let (from, replica) = on_install!(installing, it => {
            let Phase::Saving { begun } = &mut it.phase else {
                return;
            };
            if it.source.shard != shard {
                return;
            }
            if saved.is_none_or(|index| index < it.index) {
                *begun = false;
                return;
            }
            (it.source.from, it.source.replica)
        });
        self.installing = None;
        let standing = with_replica!(self, shard, it => {
            it.installed_is_saved();
            it.standing()
        });
        if let Some((_, applied, members)) = standing {
            self.tell_installed(shard, from, replica, applied, members);
        }
    }

    /// The replica stays what it was; the sender will offer again.
    pub(super) fn give_up_install(&mut self) {
        let log = &mut self.store.log;
        if let Some(installing) = self.installing.take() {
            on_install!(installing, it => it.abandon(log));
        }
    }

    /// The shard whose replica is being rebuilt.
    pub(super) fn installing_shard(&self) -> Option<ShardId> {
        let installing = self.installing.as_ref()?;
        Some(on_install!(installing, it => it.source.shard))
    }

    /// When the replica that is being rebuilt wants a step.
    pub(super) fn install_deadline(&self) -> Option<Instant> {
        let Some(installing) = self.installing.as_ref() else {
            return self.offers.since();
        };
        on_install!(installing, it => it.deadline(&self.store.log))
    }
}
