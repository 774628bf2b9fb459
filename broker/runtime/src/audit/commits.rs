//! Records committed transactions in the audit log, as well as operations that change no row.
//!
//! Invariant: the node that submitted a change records it after the commit. Outcomes arrive under
//! the lane's lock, so this code never blocks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_broker_core::dispatch::work::{Ended, Ticket};
use warren_broker_core::node::NODE;
use warren_broker_core::topology::Topology;
use warren_cluster_core::rows::{Committed, Transaction, WaitFor};

use super::queue::Content;
use super::record::Trail;
use super::rows::{self, RowChange};
use super::{Audit, Event, Principal, pass_over};
use crate::lock::lock;

/// The first ticket for transactions that no caller waits for. The node's tickets stay below it.
const FIRST_OWN_TICKET: u64 = 1 << 63;

/// The transactions in flight. They are bounded by what the lane has accepted and not answered.
#[derive(Default)]
pub(super) struct Commits {
    /// Several transactions can share a ticket. Their outcomes arrive in order.
    waiting: Mutex<BTreeMap<(u64, u64), VecDeque<Pending>>>,
    tickets: AtomicU64,
}

type Pending = (Principal, Vec<RowChange>);

fn key(ticket: Ticket) -> (u64, u64) {
    (ticket.session.0, ticket.number)
}

impl Audit {
    /// Remembers what a transaction will change, and makes sure that its outcome is reported.
    pub fn watch(
        &self,
        who: Principal,
        topology: &Topology,
        transaction: &Transaction,
        wait: &mut WaitFor<Ticket>,
    ) {
        let changes = rows::changes(&who, topology, transaction);
        let ticket = match wait.ticket() {
            Some(ticket) => ticket,
            None if changes.is_empty() => return,
            None => {
                let number = self.commits.tickets.fetch_add(1, Ordering::Relaxed);
                let ticket = Ticket {
                    session: NODE,
                    number: FIRST_OWN_TICKET + number,
                };
                *wait = WaitFor::Here(ticket);
                ticket
            }
        };
        if !changes.is_empty() {
            pass_over();
        }
        let mut waiting = lock(&self.commits.waiting);
        let same = waiting.entry(key(ticket)).or_default();
        same.push_back((who, changes));
    }

    /// Records the transactions that were committed.
    pub fn settle(&self, outcomes: &[(Ticket, Option<Committed>)]) {
        for (ticket, committed) in outcomes {
            let Some((who, changes)) = self.take(*ticket) else {
                continue;
            };
            let trail = changes.iter().map(|change| change.trail).min();
            if let (Some(Committed::Yes { .. }), Some(trail)) = (committed, trail) {
                self.queue.push(trail, who, Content::Rows(changes));
            }
        }
    }

    fn take(&self, ticket: Ticket) -> Option<Pending> {
        let mut waiting = lock(&self.commits.waiting);
        let mut same = waiting.remove(&key(ticket))?;
        let first = same.pop_front();
        if !same.is_empty() {
            waiting.insert(key(ticket), same);
        }
        first
    }

    /// Records removed messages, and operations for which a client lacked the permission.
    pub(crate) fn record_ended(&self, who: Principal, ended: &Ended) {
        let event = Event {
            action: ended.action,
            name: Some(rows::name(&ended.name)),
            exchange: ended.source.as_deref().map(rows::name),
            ..Event::default().vhost(&ended.vhost)
        };
        match &ended.result {
            Ok(messages) => {
                pass_over();
                let trail = Trail::of_objects(&who);
                self.push(trail, who, event.with("messages", *messages));
            }
            Err(refusal) if who.via.is_messaging() => {
                self.record_by(who, event.failed(&refusal.text));
            }
            // The guard of the API records the call.
            Err(_) => {}
        }
    }
}
