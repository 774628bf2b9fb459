//! Holds a batch on the leader if its result depends on inputs that it has overtaken (rule 7).
//!
//! Batches and inputs use different connections, and are resent independently. A node therefore
//! reports its newest input on the connection of the batches ([`ClientMessage::InputsSent`]).
//!
//! Invariants:
//! - A batch is held only if the machine asks for that, or if an earlier one of its origin is held.
//! - A batch is held once, so the origins' windows limit the size of the held batches.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Replica;
use crate::batch::{HEADER_BYTES, Header};
use crate::broken;
use crate::ids::{Incarnation, NodeId, OriginId, Seq, Term, Time};
use crate::machine::Machine;
use crate::peer_message::{ClientMessage, Mail};

/// The newest item of inputs that a node had sent before a batch. Later reports compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Report {
    node: NodeId,
    claim: (Term, Incarnation),
    last: Seq,
    /// A restarted node has another origin, whose batches this report does not concern.
    origin: OriginId,
}

#[derive(Debug)]
struct HeldBatch {
    header: Header,
    entry: Bytes,
    report: Option<Report>,
}

/// The state of one term. After a leader change, the nodes resend their batches.
#[derive(Debug, Default)]
pub(in crate::replica) struct HeldBatches {
    reports: BTreeMap<NodeId, Report>,
    by_origin: BTreeMap<OriginId, BTreeMap<Seq, HeldBatch>>,
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Tells a leader on another node which inputs precede this node's batches.
    pub(in crate::replica) fn report_inputs(&self, mail: &mut Mail) {
        if self.client.reports_inputs
            && self.origin.bytes() > 0
            && let Some((_, leader)) = self.client.claimed
            && leader != self.origin.node()
            && let Some((origin, _)) = self.origin.position()
        {
            let last = self.client.last;
            self.client
                .send(ClientMessage::InputsSent { origin, last }, mail);
        }
    }

    pub(super) fn handle_report(
        &mut self,
        node: NodeId,
        claim: (Term, Incarnation),
        origin: OriginId,
        last: Seq,
    ) {
        self.admission.lead(self.consensus.leader_term());
        let report = Report {
            node,
            claim,
            last,
            origin,
        };
        let held = &mut self.admission.held;
        let newest = held.reports.entry(node).or_insert(report);
        // A new claim resends the inputs with other numbers.
        if newest.claim < claim
            && let Some(batches) = held.by_origin.get_mut(&origin)
        {
            for batch in batches.values_mut() {
                batch.report = Some(report);
            }
        }
        *newest = report.max(*newest);
    }

    /// Keeps a numbered entry if it must wait for inputs. Returns whether it did.
    pub(in crate::replica) fn hold_batch(&mut self, header: Header, entry: &Bytes) -> bool {
        let held = &self.admission.held;
        let mut reports = held.reports.values().copied();
        let report = reports.find(|it| it.origin == header.origin);
        let batches = held.by_origin.get(&header.origin);
        let first = batches.and_then(|it| it.keys().next());
        if first.is_none_or(|it| header.seq < *it) && !self.awaits_inputs(&header, entry, report) {
            return false;
        }
        let held = &mut self.admission.held;
        let batches = held.by_origin.entry(header.origin).or_default();
        batches.entry(header.seq).or_insert_with(|| HeldBatch {
            header,
            entry: entry.clone(),
            report,
        });
        true
    }

    /// Passes on the held batches that need not wait any longer. Returns whether an entry was
    /// proposed.
    pub(in crate::replica) fn release_held_batches(&mut self, time: Time) -> bool {
        if self.admission.held.by_origin.is_empty() || !self.consensus.takes_proposals() {
            return false;
        }
        self.admission.lead(self.consensus.leader_term());
        let mut any = false;
        for (origin, mut batches) in std::mem::take(&mut self.admission.held.by_origin) {
            // The inputs of a closed origin may never arrive, and its batches have no effect.
            let is_closed = self.state.origins().node(origin).is_none();
            while let Some((seq, batch)) = batches.pop_first() {
                if !is_closed && self.awaits_inputs(&batch.header, &batch.entry, batch.report) {
                    batches.insert(seq, batch);
                    break;
                }
                any |= self.judge_in_order(batch.header, batch.entry, time);
            }
            if !batches.is_empty() {
                self.admission.held.by_origin.insert(origin, batches);
            }
        }
        any
    }

    fn awaits_inputs(&self, header: &Header, entry: &[u8], report: Option<Report>) -> bool {
        let lacks_inputs =
            report.is_some_and(|it| !self.has_handled(it)) || self.holds_inputs_of(header.origin);
        let lacks_inputs = lacks_inputs && !broken!("duplicate_overtakes_ack");
        let payload = &entry[HEADER_BYTES..];
        self.machine()
            .awaits_inputs(header.commands, payload, lacks_inputs)
    }

    /// Whether the origin is this leader's own, and its node's inputs wait for offered entries.
    fn holds_inputs_of(&self, origin: OriginId) -> bool {
        self.remote_clients.offers.holds_reads()
            && !self.client.waiting.is_empty()
            && self.origin.position().is_some_and(|it| it.0 == origin)
    }

    fn has_handled(&self, report: Report) -> bool {
        let (term, incarnation) = report.claim;
        let remote = self.remote_clients.nodes.get(&report.node);
        self.serving_term == Some(term)
            && remote
                .is_some_and(|it| it.incarnation == incarnation && it.work.handled >= report.last)
    }
}
