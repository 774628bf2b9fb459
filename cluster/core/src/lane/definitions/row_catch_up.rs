//! Delays routing after a start or an expired definitions lease, until this node has the other
//! nodes' unlogged rows (rule 10). Their owners do not wait for a node without a lease.
//!
//! Invariants:
//! - Before this node routes again, it has fetched each member's rows, or shard 0 has a [`RowGap`]
//!   for that member. The report is in shard 0 so that it survives a crash of this node.
//! - The wait for rows is bounded, but the wait for a report is not. Full disks do not prolong it,
//!   because reports may use the whole reserve ([`crate::lane::admission`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Definitions;
use crate::broken;
use crate::ids::{Instant, NodeId, Now, ShardId};
use crate::lane::DEFINITIONS;
use crate::machine::Machine;
use crate::members;
use crate::rows::{Change, RowGap, Transaction, Version, WaitFor, Write};
use crate::timing::{LATE_MILLIS, LINK_RESET_MILLIS, SETTLE_MILLIS, SLOW_RETRY_MILLIS};

/// The fetches and reports that precede routing.
#[derive(Debug, Default)]
pub(crate) struct RowCatchUp {
    /// The end of the definitions lease at the previous step.
    lease_until: Instant,
    /// When the lease was last regained, and the stamp of the first fetch after that.
    began: Instant,
    stamp: u64,
    /// The nodes whose rows are awaited, with the version of those rows once a node has responded.
    awaited: BTreeMap<NodeId, Option<Version>>,
    /// The gaps that shard 0 is not known to have.
    unreported: BTreeSet<RowGap>,
    report_at: Instant,
}

impl RowCatchUp {
    pub(crate) fn blocks_routing(&self) -> bool {
        !self.awaited.is_empty() || (!self.unreported.is_empty() && !broken!("row_gap_not_awaited"))
    }

    pub(crate) fn receive_response(&mut self, from: NodeId, stamp: u64, version: Version) {
        if stamp >= self.stamp
            && let Some(wanted) = self.awaited.get_mut(&from)
        {
            wanted.get_or_insert(version);
        }
    }

    /// The value of a report's row. It tells the report from an equal one before the lease expired.
    fn report_value(&self) -> Bytes {
        Bytes::copy_from_slice(&self.stamp.to_be_bytes())
    }
}

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    /// Runs at the end of each step, once the lease and the copies of rows are up to date.
    pub(crate) fn catch_up_rows(&mut self, now: Now) {
        let until = self.definitions_lease.valid_until();
        let before = std::mem::replace(&mut self.row_catch_up.lease_until, until);
        if until <= now.mono {
            self.row_catch_up.awaited.clear();
            return;
        }
        if before <= now.mono {
            self.begin_row_catch_up(now.mono);
        }
        if !self.row_catch_up.awaited.is_empty() {
            self.shards.ticker.require_next();
            self.review_awaited_rows(now.mono);
        }
        if !self.row_catch_up.unreported.is_empty() && self.row_catch_up.report_at <= now.mono {
            self.report_row_gaps(now);
        }
    }

    pub(crate) fn begin_row_catch_up(&mut self, now: Instant) {
        if broken!("no_row_catch_up") {
            return;
        }
        let me = self.shards.options.node;
        let members = self.shards.rows[DEFINITIONS].consensus().members();
        let others = members.nodes().filter(|node| *node != me);
        let state = &mut self.row_catch_up;
        state.awaited = others.map(|node| (node, None)).collect();
        (state.began, state.report_at) = (now, now);
        state.stamp = self.row_fetches.next_stamp();
        self.request_awaited_rows();
    }

    /// Sends or repeats the fetches that have no response yet.
    pub(crate) fn request_awaited_rows(&mut self) {
        for (node, wanted) in &self.row_catch_up.awaited {
            if wanted.is_none() {
                self.row_fetches.request(*node);
            }
        }
    }

    /// Ends the wait for each node whose rows have arrived or are overdue.
    fn review_awaited_rows(&mut self, now: Instant) {
        for (owner, wanted) in std::mem::take(&mut self.row_catch_up.awaited) {
            let copied = self.row_sync.copied_version(owner);
            if wanted.is_some_and(|wanted| copied.includes(wanted)) {
                continue;
            }
            let is_overdue = self.rows_due_at(owner, wanted.is_some()) <= now;
            let state = &mut self.row_catch_up;
            if is_overdue {
                let router = self.shards.options.node;
                state.unreported.insert(RowGap {
                    owner,
                    router,
                    copied,
                });
                state.report_at = now;
            } else {
                // A newer copy that lacks the version is from a restarted owner, so ask it again.
                let wanted = wanted.filter(|it| copied < *it);
                state.awaited.insert(owner, wanted);
            }
        }
    }

    /// The end of the wait for a node's rows, which depends on the evidence that it is alive.
    fn rows_due_at(&self, node: NodeId, has_responded: bool) -> Instant {
        let is_heard = self.peers.is_responsive(node);
        let millis = match (self.definitions_lease.is_granted_to(node), is_heard) {
            (false, false) => 0,
            _ if has_responded => SETTLE_MILLIS,
            (true, _) => LINK_RESET_MILLIS,
            (false, true) => LATE_MILLIS,
        };
        let due = self.row_catch_up.began.plus_millis(millis);
        match self.definitions_lease.started_at() {
            Some(started_at) if self.row_sync.copied_version(node) == Version(0) => {
                due.max(started_at.plus_millis(LINK_RESET_MILLIS))
            }
            _ => due,
        }
    }

    fn report_row_gaps(&mut self, now: Now) {
        self.row_catch_up.report_at = now.mono.plus_millis(SLOW_RETRY_MILLIS);
        let state = &self.row_catch_up;
        let put = |gap: &RowGap| Write::Put {
            row: gap.key(),
            value: state.report_value(),
        };
        let transaction = Transaction {
            preconditions: Vec::new(),
            writes: state.unreported.iter().map(put).collect(),
        };
        // The node's clients are blocked, so no later batch would reveal the loss of this one.
        self.shards.rows[DEFINITIONS].origin.set_urgent(true);
        // A refused report is repeated at `report_at`.
        let _ = self.transact(ShardId::DEFINITIONS, &transaction, WaitFor::Nothing, now);
    }

    /// Handles the reports and the removals of nodes among changes of the definitions.
    pub(crate) fn note_row_gaps(&mut self, changes: &[Change], now: Now) {
        let mut may_be_obsolete = false;
        for change in changes {
            let Some(gap) = RowGap::of(change) else {
                may_be_obsolete |= change.row.kind == members::kind::NODE;
                continue;
            };
            may_be_obsolete = true;
            if gap.owner == self.shards.options.node {
                self.definitions_lease.note_catch_up(gap.router, now.mono);
            } else if change.value == Some(self.row_catch_up.report_value()) {
                self.row_catch_up.unreported.remove(&gap);
                let is_waiting = !self.row_catch_up.unreported.is_empty();
                self.shards.rows[DEFINITIONS].origin.set_urgent(is_waiting);
            }
        }
        if may_be_obsolete {
            self.delete_obsolete_row_gaps(now);
        }
    }

    /// Deletes the reports about removed nodes. Every node does so, because any one may crash.
    fn delete_obsolete_row_gaps(&mut self, now: Now) {
        let rows = self.shards.rows[DEFINITIONS].machine();
        let mut gaps = RowGap::all_in(rows);
        gaps.retain(|gap| members::is_removed_in(rows, gap.owner));
        if gaps.is_empty() {
            return;
        }
        let delete = |gap: RowGap| Write::Delete { row: gap.key() };
        let transaction = Transaction {
            preconditions: Vec::new(),
            writes: gaps.into_iter().map(delete).collect(),
        };
        let _ = self.transact(ShardId::DEFINITIONS, &transaction, WaitFor::Nothing, now);
    }
}
