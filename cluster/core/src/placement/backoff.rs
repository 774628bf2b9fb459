//! Delays the transfer of a leadership that keeps coming back.
//!
//! A pause of a second is long enough for an election, but too short to make a node unsteady.
//! Without the delay, such a node would get its leaderships back after every pause, and the clients
//! of all nodes would wait for another election at the next one. Two nodes that each regard only
//! the other as healthy would pass a leadership back and forth without a pause.

use std::collections::BTreeMap;

use super::driver::View;
use crate::ids::{NodeId, ShardId, Term, Time};
use crate::timing::{FAILURE_WINDOW_MILLIS, LEADERSHIP_KEPT_MILLIS, SETTLE_MILLIS};

#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The term and the start of each of this node's leaderships.
    led: BTreeMap<ShardId, (Term, Time)>,
    /// This node's most recent transfer of each shard.
    transfers: BTreeMap<ShardId, Transfer>,
}

#[derive(Debug)]
struct Transfer {
    to: NodeId,
    term: Term,
    at: Time,
    was_urgent: bool,
    /// How often the leadership had returned before this transfer.
    returns: u64,
}

impl Backoff {
    /// The time from which the shard may be transferred. That is urgent if this node has an
    /// impediment.
    pub(super) fn due_at(&self, shard: ShardId, to: NodeId, is_urgent: bool) -> Time {
        let Some(&(term, since)) = self.led.get(&shard) else {
            return Time(u64::MAX);
        };
        let [shortest, .., longest] = LEADERSHIP_KEPT_MILLIS;
        let returns = self.returns(shard, term, to) as usize;
        Time(match self.transfers.get(&shard) {
            Some(last) if last.term == term => last.at.0 + shortest,
            _ if crate::broken!("no_leadership_backoff") || (is_urgent && returns < 2) => since.0,
            _ if is_urgent => since.0 + shortest,
            _ => since.0 + LEADERSHIP_KEPT_MILLIS.get(returns).unwrap_or(&longest),
        })
    }

    pub(super) fn note_transfer(&mut self, shard: ShardId, to: NodeId, is_urgent: bool, at: Time) {
        if let Some(&(term, _)) = self.led.get(&shard) {
            let transfer = Transfer {
                to,
                term,
                at,
                was_urgent: is_urgent,
                returns: self.returns(shard, term, to),
            };
            self.transfers.insert(shard, transfer);
        }
    }

    fn returns(&self, shard: ShardId, term: Term, to: NodeId) -> u64 {
        let last = self.transfers.get(&shard).filter(|it| it.to == to);
        // A transfer and a return take one term each, and other voters may have had some of them.
        // A transfer that fails takes only one term.
        last.map_or(0, |it| {
            let terms = term.0.saturating_sub(it.term.0);
            it.returns.saturating_add((terms / 2).max(terms.min(1)))
        })
    }

    /// Notes new leaderships. Forgets old transfers, and those whose return has another
    /// explanation: a restart, a new preferred leader or a replica that must move.
    pub(super) fn review(&mut self, view: &View<'_>, now: Time) {
        let before = std::mem::take(&mut self.led);
        for status in view.led {
            let term = status.leader.map_or(Term(0), |it| it.0);
            let known = before.get(&status.shard).filter(|it| it.0 == term);
            self.led
                .insert(status.shard, *known.unwrap_or(&(term, now)));
        }
        self.transfers.retain(|shard, transfer| {
            let age_millis = now.0.saturating_sub(transfer.at.0);
            let row = view.directory.replicas.get(shard);
            let voters = row.map_or(&[][..], |it| &it.value.voters);
            let is_unexplained = view.reachable.contains(&transfer.to)
                && voters.first().is_some_and(|it| it.node() == transfer.to)
                && voters.iter().any(|it| it.node() == view.node);
            let is_pending = self.led.get(shard).is_some_and(|it| it.0 == transfer.term);
            (is_unexplained && age_millis < FAILURE_WINDOW_MILLIS)
                || ((is_pending || transfer.was_urgent) && age_millis < SETTLE_MILLIS)
        });
    }
}
