//! The peers' reports of their disks.

use super::{Peers, is_within};
use crate::ids::NodeId;
use crate::peer_message::DiskReport;
use crate::timing::SETTLE_MILLIS;

impl Peers {
    /// Returns whether the peer's disk has filled up or has space again.
    pub(crate) fn set_disk(&mut self, node: NodeId, report: Option<DiskReport>) -> bool {
        let was_full = self.has_full_disk(node);
        let is_full = report.as_ref().is_some_and(|it| it.free_bytes.is_none());
        let now = self.now;
        let peer = self.peer(node);
        peer.disk = report;
        if was_full {
            peer.disk_full_at = Some(now);
        }
        self.full_disks = self.full_disks + usize::from(is_full) - usize::from(was_full);
        was_full != is_full
    }

    pub(crate) fn disk_of(&self, node: NodeId) -> Option<&DiskReport> {
        self.all.get(&node)?.disk.as_ref()
    }

    pub(crate) fn disks(&self) -> impl Iterator<Item = &DiskReport> {
        self.all.values().filter_map(|it| it.disk.as_ref())
    }

    /// Deducts bytes from a peer's reserve, until its next report replaces the estimate.
    pub(crate) fn charge_reserve(&mut self, node: NodeId, bytes: u64) {
        if let Some(disk) = self.all.get_mut(&node).and_then(|it| it.disk.as_mut()) {
            disk.late_publishes = disk.late_publishes.saturating_sub(bytes);
            disk.dead_letters = disk.dead_letters.saturating_sub(bytes);
        }
    }

    #[inline]
    pub(crate) fn any_disk_is_full(&self) -> bool {
        self.full_disks > 0
    }

    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        self.disk_of(node).is_some_and(|it| it.free_bytes.is_none())
    }

    pub(crate) fn note_own_full_disk(&mut self) {
        self.own_disk_full_at = Some(self.now);
    }

    /// Whether the disk of this node or a peer is full, or was a moment ago. A disk near the limit
    /// crosses it with every checkpoint.
    pub(crate) fn was_recently_full(&self, node: NodeId) -> bool {
        let full_at = match node == self.me {
            true => self.own_disk_full_at,
            false => self.all.get(&node).and_then(|it| it.disk_full_at),
        };
        self.has_full_disk(node) || is_within(SETTLE_MILLIS, full_at, self.now)
    }

    pub(super) fn recently_full(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.all.keys().copied().chain([self.me]);
        nodes.filter(|it| self.was_recently_full(*it))
    }
}
