//! The sender's side of rebuilding a peer's replica. It sends a checkpoint and then the referenced
//! bodies, as the receiver requests them.
//!
//! Invariants:
//! - The checkpoint is held only while it is being downloaded, because a held checkpoint keeps
//!   all segments with later entries. Those entries stay in memory instead, up to a limit.
//! - Each shard has at most one transfer. A transfer without requests or [`progress`] times out.
//! - When a transfer ends, the shard's other replicas come before its receiver.

mod progress;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::progress::Progress;
use super::Rebuild;
use crate::consensus::SnapshotOf;
use crate::ids::{Index, Instant, NodeId, ReplicaId, SegmentId, ShardId};
use crate::lane::{queue_at, rows_at};
use crate::log::{DurableCheckpoint, Log};
use crate::machine::{Bodies, LiveRef, Machine};
use crate::peer_message::{BodyOf, PeerMessage, Transfer, TransferKind, compression};
use crate::timing::{QUICK_RETRY_MILLIS, SLOW_RETRY_MILLIS, TRANSFER_SILENCE_MILLIS};

/// Bytes of the checkpoint's file per response.
pub(crate) const CHUNK_BYTES: u32 = 256 << 10;
/// The maximum number of bodies per request.
const BODIES_MAX: usize = 4096;
const RETRY_BYTES_PER_MILLI: u64 = 8 << 10;

/// The checkpoints that this node sends to other nodes' replicas.
#[derive(Default)]
pub(crate) struct Transfers {
    active: BTreeMap<ShardId, Sending>,
    /// When nodes without disk space are next offered a shard's checkpoint.
    delays: BTreeMap<(ShardId, NodeId), Instant>,
    /// The receiver of each shard's last transfer.
    last_receivers: BTreeMap<ShardId, ReplicaId>,
}

impl Transfers {
    pub(crate) fn is_active(&self, shard: ShardId) -> bool {
        self.active.contains_key(&shard)
    }

    /// The receiver of the shard's transfer, and the time of its last request.
    #[cfg(test)]
    pub(crate) fn receiver(&self, shard: ShardId) -> Option<(ReplicaId, Instant)> {
        self.active.get(&shard).map(|it| (it.to, it.requested_at))
    }

    /// Forgets that a node lacked disk space. It reports its space again when it reconnects.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.delays.retain(|(_, to), _| *to != node);
    }

    /// When the next offer of any transfer is due.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.active.values().map(Sending::offers_at).min()
    }
}

/// A transfer in progress.
struct Sending {
    to: ReplicaId,
    /// The index of the offered checkpoint. It is `None` while a checkpoint is being written.
    index: Option<Index>,
    /// The lowest index of a checkpoint that may be offered.
    index_min: Index,
    /// When the receiver's last request arrived.
    requested_at: Instant,
    progress: Progress,
    /// When the checkpoint was last offered or requested. `None` means that an offer is due.
    offered_at: Option<Instant>,
    /// The receiver has saved the state. Later entries are kept until Raft sends them.
    installed: bool,
    request: Option<Request>,
    download: Download,
}

/// How far the receiver is with the checkpoint's file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Download {
    NotBegun,
    /// The log holds the file.
    Running,
    /// This checkpoint stays the offer, even after the log has replaced it.
    Finished(DurableCheckpoint),
}

/// The requested bodies, and the results so far.
#[derive(Default)]
struct Request {
    wanted: Vec<BodyOf>,
    found: Vec<Option<Bytes>>,
    /// The position of the body after which the log last read ahead.
    read_ahead_at: Option<usize>,
}

impl Sending {
    fn set_download(&mut self, download: Download, shard: ShardId, log: &mut Log) {
        match (std::mem::replace(&mut self.download, download), download) {
            (Download::Running, Download::Running) => {}
            (Download::Running, _) => log.release_checkpoint(shard),
            (_, Download::Running) => log.hold_checkpoint(shard),
            _ => {}
        }
    }

    /// Derives the state of the download from the receiver's latest request.
    fn follow_request(&mut self, kind: &TransferKind, shard: ShardId, log: &mut Log) {
        let offered = self.checkpoint(shard, log);
        let download = match (kind, offered.filter(|it| Some(it.index) == self.index)) {
            (TransferKind::Pull { .. }, _) => Download::Running,
            (_, Some(checkpoint)) => Download::Finished(checkpoint),
            (_, None) => Download::NotBegun,
        };
        self.set_download(download, shard, log);
    }

    /// The checkpoint that offers name.
    fn checkpoint(&self, shard: ShardId, log: &Log) -> Option<DurableCheckpoint> {
        match self.download {
            Download::Finished(checkpoint) => Some(checkpoint),
            _ => log.durable_checkpoint(shard),
        }
    }

    /// Restarts the timeouts, because the transfer enters or is in a phase without requests.
    fn restart_timeouts(&mut self, now: Instant) {
        (self.requested_at, self.progress) = (now, Progress::new(now));
    }

    fn has_timed_out(&self, now: Instant) -> bool {
        self.requested_at.plus_millis(TRANSFER_SILENCE_MILLIS) <= now
            || self.progress.has_stalled(now)
    }

    /// When the next offer is due.
    fn offers_at(&self) -> Instant {
        let again = |at: Instant| at.plus_millis(QUICK_RETRY_MILLIS);
        self.offered_at.map_or(Instant(0), again)
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    /// Continues all transfers.
    pub(crate) fn send_transfers(&mut self, now: Instant) {
        let running: Vec<ShardId> = self.transfers.active.keys().copied().collect();
        for shard in running {
            self.continue_transfer(shard, now);
        }
    }

    /// Starts a transfer to a replica that the log cannot bring up to date.
    pub(crate) fn begin_transfer(&mut self, shard: ShardId, now: Instant) {
        if shard.is_unlogged() || self.transfers.is_active(shard) {
            return;
        }
        let Some((to, applied)) = self.next_receiver(shard, now) else {
            return;
        };
        self.transfers.last_receivers.insert(shard, to);
        let is_full = self.peers.has_full_disk(to.node());
        // A replica without disk space needs a recent checkpoint, from which it learns which
        // messages it can delete.
        let lacks_space = self.transfers.delays.remove(&(shard, to.node())).is_some() || is_full;
        if is_full {
            self.delay_transfer(shard, to.node(), now);
        }
        if let Some(consensus) = self.shards.consensus(shard) {
            consensus.pin(Index(consensus.first_retained_index().0 - 1));
        }
        self.transfers.active.insert(
            shard,
            Sending {
                to,
                index: None,
                index_min: if lacks_space { applied } else { Index(0) },
                requested_at: now,
                progress: Progress::new(now),
                offered_at: None,
                installed: false,
                request: None,
                download: Download::NotBegun,
            },
        );
    }

    /// Finds a replica that lacks entries which are no longer kept, or that lags with a full disk.
    /// Also returns this replica's applied index.
    fn next_receiver(&mut self, shard: ShardId, now: Instant) -> Option<(ReplicaId, Index)> {
        let (peers, delays) = (&self.peers, &self.transfers.delays);
        let may_pause = peers.any_disk_is_full() || !delays.is_empty();
        let (applied, consensus) =
            with_replica!(self.shards, shard, it => (it.applied().0, it.consensus_mut()))?;
        let wants = consensus.take_snapshot_wants();
        if wants.is_empty() && !may_pause {
            return None;
        }
        let needs_one = |to: &ReplicaId| {
            let is_below = |index: u64| consensus.matched(*to).is_some_and(|it| it.0 < index);
            let is_stopped = may_pause
                && !shard.is_rows()
                && (peers.has_full_disk(to.node()) || delays.contains_key(&(shard, to.node())))
                && is_below(consensus.caught_up_index().0);
            // A replica that has caught up since Raft requested a snapshot is skipped, because it
            // would not respond to an offer.
            let is_wanted = wants.contains(to) && is_below(consensus.first_retained_index().0 - 1);
            (is_stopped || is_wanted) && delays.get(&(shard, to.node())).is_none_or(|at| *at <= now)
        };
        let members = consensus.members();
        let last = self.transfers.last_receivers.get(&shard);
        let after_last = members.all().skip_while(|it| Some(it) != last).skip(1);
        let mut others = after_last
            .chain(members.all())
            .filter(|it| *it != consensus.replica());
        Some((others.find(needs_one)?, applied))
    }

    fn delay_transfer(&mut self, shard: ShardId, to: NodeId, now: Instant) {
        let bytes = self
            .shards
            .store
            .log
            .durable_checkpoint(shard)
            .map_or(0, |it| it.bytes);
        let until = now.plus_millis(SLOW_RETRY_MILLIS + bytes / RETRY_BYTES_PER_MILLI);
        self.transfers.delays.insert((shard, to), until);
    }

    fn continue_transfer(&mut self, shard: ShardId, now: Instant) {
        self.check_installed(shard);
        let durable = self.shards.store.log.durable_checkpoint(shard);
        let to = self.transfers.active.get(&shard).map(|sending| sending.to);
        let (Some(to), Some(consensus)) = (to, self.shards.consensus(shard)) else {
            return;
        };
        // A receiver that has left the shard would keep sending requests, but never get entries.
        let serves = consensus.matched(to).is_some();
        let first = consensus.first_retained_index();
        let (members_at, kept_bytes) = (consensus.members_at(), consensus.kept_bytes());
        let Some(sending) = self.transfers.active.get_mut(&shard) else {
            return;
        };
        let kept_max = self.shards.options.limits.transfer_entry_bytes;
        let kept_max = kept_max.max(4 * durable.map_or(0, |it| it.bytes));
        if kept_bytes > kept_max || !serves || sending.has_timed_out(now) {
            self.end_transfer(shard);
            return;
        }
        if sending.index.is_some_and(|index| index < members_at) {
            // The receiver rejects a checkpoint that does not list it as a member.
            (sending.index, sending.installed) = (None, false);
            sending.request = None;
            sending.set_download(Download::NotBegun, shard, &mut self.shards.store.log);
        }
        let durable = sending.checkpoint(shard, &self.shards.store.log);
        if sending.index.is_none() {
            sending.restart_timeouts(now);
            // The checkpoint must reach the kept entries, and list the receiver as a member.
            let oldest = Index(first.0 - 1).max(members_at).max(sending.index_min);
            match durable.filter(|durable| durable.index >= oldest) {
                Some(durable) => {
                    sending.index = Some(durable.index);
                    // No offer was sent while the checkpoint was being written.
                    sending.offered_at = None;
                }
                None => {
                    sending.offered_at = Some(now);
                    self.shards.store.log.request_checkpoint(shard);
                    return;
                }
            }
        }
        if let Some(durable) = durable
            && !sending.installed
            && sending.index != Some(durable.index)
        {
            // A checkpoint that began before the download has replaced the offer.
            sending.index = Some(durable.index);
            sending.request = None;
            sending.offered_at = None;
        }
        let due = sending.offers_at() <= now;
        if let (Some(index), Some(durable)) = (sending.index, durable)
            && due
        {
            sending.offered_at = Some(now);
            let offer = TransferKind::Offer {
                bytes: durable.bytes,
            };
            let to = sending.to;
            self.send_to_receiver(shard, to, index, offer);
            if let Some(consensus) = self.shards.consensus(shard) {
                consensus.pin(index);
            }
        }
        self.check_installed(shard);
        self.send_requested_bodies(shard);
    }

    fn check_installed(&mut self, shard: ShardId) {
        let Some(Sending {
            to,
            index,
            installed: true,
            ..
        }) = self.transfers.active.get(&shard)
        else {
            return;
        };
        let (to, index) = (*to, *index);
        let matched = self.shards.consensus(shard).and_then(|it| it.matched(to));
        if matched >= index {
            if let Some(consensus) = self.shards.consensus(shard) {
                consensus.keep_for_catch_up();
            }
            self.end_transfer(shard);
        }
    }

    fn end_transfer(&mut self, shard: ShardId) {
        if let Some(mut sending) = self.transfers.active.remove(&shard) {
            sending.set_download(Download::NotBegun, shard, &mut self.shards.store.log);
        }
        if let Some(consensus) = self.shards.consensus(shard) {
            consensus.unpin();
        }
    }

    fn send_to_receiver(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        index: Index,
        kind: TransferKind,
    ) {
        let sending = self.transfers.active.get(&shard);
        let durable = sending.and_then(|it| it.checkpoint(shard, &self.shards.store.log));
        let transfer = Transfer {
            replica,
            index,
            number: durable.map_or(0, |durable| durable.number),
            kind,
        };
        let peer_message = PeerMessage::Transfer(transfer);
        self.shards
            .store
            .mail
            .send(replica.node(), shard, &peer_message);
    }

    /// Handles a receiver's request, or its report of a completed install.
    pub(crate) fn receive_transfer_request(
        &mut self,
        from: NodeId,
        shard: ShardId,
        transfer: Transfer,
        now: Instant,
    ) {
        let Transfer {
            replica,
            index,
            number,
            kind,
        } = transfer;
        if replica.node() != from {
            return;
        }
        if let TransferKind::Installed { term, members } = kind {
            let of = SnapshotOf {
                index,
                term,
                members,
            };
            self.handle_installed(shard, replica, of, now);
            return;
        }
        let Some(sending) = self.transfers.active.get_mut(&shard) else {
            return;
        };
        if sending.to != replica || sending.index != Some(index) {
            return;
        }
        sending.requested_at = now;
        sending.progress.handle_request(&kind, now);
        sending.offered_at = Some(now);
        let log = &mut self.shards.store.log;
        sending.follow_request(&kind, shard, log);
        let durable = log.durable_checkpoint(shard);
        let same = durable.is_some_and(|durable| durable.number == number);
        match kind {
            // The request is for an older checkpoint file, so the current one is offered.
            TransferKind::Pull { .. } if !same => sending.offered_at = None,
            // A request beyond the end means that the receiver found the file corrupt.
            TransferKind::Pull { offset } if durable.is_some_and(|it| it.bytes <= offset) => {
                self.shards.store.log.request_checkpoint(shard);
            }
            TransferKind::Pull { offset } => {
                self.shards
                    .store
                    .log
                    .read_checkpoint(shard, offset, CHUNK_BYTES);
            }
            TransferKind::NoSpace => {
                self.delay_transfer(shard, from, now);
                self.end_transfer(shard);
            }
            TransferKind::PullBodies(mut wanted) => {
                wanted.truncate(BODIES_MAX);
                // A slow disk can need longer than the receiver waits before it asks again.
                let repeated = sending.request.take().filter(|it| it.wanted == wanted);
                sending.request = Some(repeated.unwrap_or_else(|| Request {
                    wanted,
                    ..Request::default()
                }));
                self.send_requested_bodies(shard);
            }
            _ => {}
        }
    }

    /// Handles the receiver's report that it has saved the state.
    fn handle_installed(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        of: SnapshotOf,
        now: Instant,
    ) {
        let (from, index) = (replica.node(), of.index);
        let lacked_space = self
            .transfers
            .active
            .get(&shard)
            .is_some_and(|it| it.index_min > Index(0));
        if !self.peers.has_full_disk(from) {
            self.transfers.delays.remove(&(shard, from));
        }
        let Some(consensus) = self.shards.consensus(shard) else {
            return;
        };
        if lacked_space {
            // The entries would not fit on the receiver's disk. They are dropped, because Raft uses
            // a snapshot only if it cannot send entries.
            consensus.compact(index);
        }
        let has_later_entries = index.0 + 1 >= consensus.first_retained_index().0;
        if has_later_entries {
            consensus.offer_snapshot(replica, of);
        }
        if let Some(sending) = self
            .transfers
            .active
            .get_mut(&shard)
            .filter(|it| it.to == replica)
        {
            // A repeated report does not restart the timeout. If Raft's response was lost, a paused
            // follower gets no entries to respond to, so the transfer must time out and start
            // again.
            if !sending.installed {
                sending.requested_at = now;
            }
            // If the entries after that state are gone, the receiver gets a later checkpoint.
            if has_later_entries {
                if !std::mem::replace(&mut sending.installed, true) {
                    sending.restart_timeouts(now);
                }
                sending.index = Some(index);
            }
        }
    }

    /// Sends a chunk of the checkpoint that the disk has read.
    pub(crate) fn checkpoint_read(&mut self, shard: ShardId, offset: u64, bytes: &Bytes) {
        if let Some(Sending {
            to,
            index: Some(index),
            ..
        }) = self.transfers.active.get(&shard)
        {
            let (to, index) = (*to, *index);
            let bytes = compression::pack(bytes);
            self.send_to_receiver(
                shard,
                to,
                index,
                TransferKind::Chunk {
                    offset,
                    bytes,
                    is_packed: true,
                },
            );
        }
    }

    /// Responds to the pending request for bodies, once all of them are in memory.
    pub(crate) fn send_requested_bodies(&mut self, shard: ShardId) {
        let Some(sending) = self.transfers.active.get_mut(&shard) else {
            return;
        };
        let (Some(index), Some(mut request)) = (sending.index, sending.request.take()) else {
            return;
        };
        let to = sending.to;
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return;
        };
        let machine = self.shards.queues[at].machine();
        let mut view = self.shards.store.log.bodies(shard);
        let is_current = self.shards.queues[at].serving_term().is_some();
        if request.find(machine, &mut view, is_current) {
            if let Some(first) = request.wanted.first().copied() {
                let bodies = request.found;
                self.send_to_receiver(shard, to, index, TransferKind::Bodies { first, bodies });
            }
        } else if let Some(sending) = self.transfers.active.get_mut(&shard) {
            sending.request = Some(request);
        }
    }
}

impl Request {
    /// Continues the lookup, and returns true once each body is found or known to be gone.
    /// `is_current` means that this leader has applied all entries of earlier terms.
    fn find<M: Machine>(&mut self, machine: &M, bodies: &mut dyn Bodies, is_current: bool) -> bool {
        let mut live = Vec::new();
        while let Some(wanted) = self.wanted.get(self.found.len()) {
            live.clear();
            machine.live(wanted.key, wanted.id..=wanted.id, &mut live);
            let found = match live.first() {
                // An entry after the checkpoint has settled the message.
                None => None,
                // The entry that settles the message is not applied yet. Its commit may need the
                // receiver, so the receiver must not wait for it.
                Some(it) if !is_current && it.place.segment == SegmentId::NOWHERE => None,
                Some(LiveRef { place, len, .. }) => {
                    let Some(bytes) = bodies.get(*place, *len) else {
                        if bodies.want(wanted.key, wanted.id, *place, *len) {
                            self.read_ahead(machine, bodies);
                            if is_current {
                                self.request_missing_bodies(machine, bodies);
                            }
                            return false;
                        }
                        // No node has the body, so the receiver will lack it too.
                        self.found.push(None);
                        continue;
                    };
                    Some(bytes)
                }
            };
            self.found.push(found);
        }
        true
    }

    /// Lets the log read the following bodies of the request in parallel.
    fn read_ahead<M: Machine>(&mut self, machine: &M, bodies: &mut dyn Bodies) {
        let at = self.found.len();
        // The lookup is repeated in every step until the body is in memory.
        let is_new = self.read_ahead_at.replace(at) != Some(at);
        let Some((first, later)) = self.wanted[at..].split_first().filter(|_| is_new) else {
            return;
        };
        let mut live = Vec::new();
        let mut next = later.iter().filter_map(|it| {
            machine.live(it.key, it.id..=it.id, &mut live);
            let body = live
                .pop()
                .filter(|it| it.place.segment != SegmentId::NOWHERE)?;
            Some((body.place, body.len))
        });
        bodies.want_next(first.key, &mut next);
    }

    /// Requests all bodies that this node lacks from its peers together, because there may be many
    /// after a restart.
    fn request_missing_bodies<M: Machine>(&self, machine: &M, bodies: &mut dyn Bodies) {
        let mut live = Vec::new();
        for wanted in &self.wanted[self.found.len()..] {
            live.clear();
            machine.live(wanted.key, wanted.id..=wanted.id, &mut live);
            let nowhere = live
                .iter()
                .filter(|it| it.place.segment == SegmentId::NOWHERE);
            for it in nowhere {
                let _ = bodies.want(wanted.key, wanted.id, it.place, it.len);
            }
        }
    }
}

#[cfg(test)]
mod tests;
