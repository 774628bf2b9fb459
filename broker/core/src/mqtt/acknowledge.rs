//! Handles PUBACK, PUBREC, PUBREL and PUBCOMP.
//!
//! Invariant: a persistent session sends PUBLISH at QoS 2, PUBREL and PUBCOMP only after the store
//! has committed the step before them. Its next connection can therefore continue on any node.

use std::collections::VecDeque;

use warren_cluster_core::ids::Instant;
use warren_protocol::mqtt::{Ack, Packet, Reason};

use super::failure::Failure;
use super::window::Awaits;
use super::{CHANNEL, MqttSession};
use crate::endpoint::context::StepContext;
use crate::ids::{MessageId, Token};
use crate::shard::input::Verdict;
use crate::shard::mqtt::PacketStep;

/// The pause between two queries about the interrupted deliveries.
const CHECK_MILLIS: u64 = 1000;

/// The uncommitted steps of the session. Each packet identifier has at most three of them.
#[derive(Default)]
pub(super) struct StepLog {
    unsent: Vec<PacketStep>,
    sent: VecDeque<(Token, Vec<PacketStep>)>,
}

impl StepLog {
    pub(super) fn push(&mut self, step: PacketStep) {
        self.unsent.push(step);
    }

    pub(super) fn trim(&mut self) {
        self.sent.shrink_to_fit();
    }
}

/// An error code rejects the message, so that its queue can dead-letter it.
fn verdict(ack: &Ack<'_>) -> Verdict {
    if ack.reason.is_error() {
        Verdict::Reject
    } else {
        Verdict::Ack
    }
}

fn not_found(id: u16) -> Ack<'static> {
    Ack {
        reason: Reason::PACKET_ID_NOT_FOUND,
        ..Ack::success(id)
    }
}

fn wrong_qos(packet: &str, id: u16) -> Failure {
    Failure::protocol(format!("{packet} does not match the QoS of delivery {id}"))
}

impl MqttSession {
    #[inline]
    pub(super) fn handle_puback(
        &mut self,
        ack: &Ack<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        match self.window.get(ack.id).map(|it| (it.awaits, it.tag)) {
            Some((Awaits::PubAck, tag)) => {
                self.end_delivery(ack.id, verdict(ack), cx);
                let is_retained = tag == 0;
                if is_retained && self.terms.is_persistent {
                    self.steps.push(PacketStep::Completed(ack.id));
                }
            }
            // Some clients acknowledge a delivery of their previous connection.
            Some((Awaits::SendingCommit, _)) | None => {}
            Some(_) => return Err(wrong_qos("PUBACK", ack.id)),
        }
        Ok(())
    }

    pub(super) fn handle_pubrec(
        &mut self,
        ack: &Ack<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        let (id, is_persistent) = (ack.id, self.terms.is_persistent);
        let Some(entry) = self.window.get(id) else {
            // The client answers an interrupted delivery again when that is resent.
            if !ack.reason.is_error() && !self.window.is_interrupted(id) && !self.will_resend(id) {
                self.send(&Packet::PubRel(not_found(id)));
            }
            return Ok(());
        };
        match entry.awaits {
            Awaits::PubAck => return Err(wrong_qos("PUBREC", id)),
            Awaits::PubRec if ack.reason.is_error() => {
                self.end_delivery(id, Verdict::Reject, cx);
                if is_persistent {
                    self.steps.push(PacketStep::Received(id));
                    self.steps.push(PacketStep::Completed(id));
                }
            }
            Awaits::PubRec if is_persistent => {
                entry.awaits = Awaits::ReceivedCommit;
                self.steps.push(PacketStep::Received(id));
            }
            Awaits::PubRec | Awaits::PubComp => self.release_delivery(id, cx),
            Awaits::SendingCommit | Awaits::ReceivedCommit => {}
        }
        Ok(())
    }

    pub(super) fn handle_pubcomp(&mut self, id: u16, cx: &mut StepContext<'_, '_>) {
        if self
            .window
            .get(id)
            .is_some_and(|it| it.awaits == Awaits::PubComp)
        {
            self.end_delivery(id, Verdict::Ack, cx);
            if self.terms.is_persistent {
                self.steps.push(PacketStep::Completed(id));
            }
        }
    }

    pub(super) fn handle_pubrel(&mut self, id: u16) {
        match self.unconfirmed.unreleased.get_mut(&id) {
            None => self.send(&Packet::PubComp(not_found(id))),
            Some(true) => {}
            Some(is_releasing) if self.terms.is_persistent => {
                *is_releasing = true;
                self.steps.push(PacketStep::Released(id));
            }
            Some(false) => self.complete_publish(id),
        }
    }

    fn complete_publish(&mut self, id: u16) {
        self.unconfirmed.unreleased.remove(&id);
        self.send(&Packet::PubComp(Ack::success(id)));
    }

    /// Settles a delivery at QoS 2 and sends PUBREL. Its identifier stays in use until PUBCOMP.
    fn release_delivery(&mut self, id: u16, cx: &mut StepContext<'_, '_>) {
        if let Some(entry) = self.window.get(id) {
            entry.awaits = Awaits::PubComp;
            let tag = std::mem::take(&mut entry.tag);
            self.settle(id, tag, Verdict::Ack, cx);
            self.send(&Packet::PubRel(Ack::success(id)));
        }
    }

    #[inline]
    fn end_delivery(&mut self, id: u16, verdict: Verdict, cx: &mut StepContext<'_, '_>) {
        if let Some(entry) = self.window.remove(id) {
            self.settle(id, entry.tag, verdict, cx);
        }
    }

    #[inline]
    fn settle(&mut self, id: u16, tag: u64, verdict: Verdict, cx: &mut StepContext<'_, '_>) {
        if !self.channel.settle(tag, verdict, &mut self.client, cx) {
            self.resume_deliveries(cx);
        }
        for (_, tag) in self.window.extra_tags.extract_if(.., |it| it.0 == id) {
            self.channel.settle(tag, verdict, &mut self.client, cx);
        }
    }

    pub(super) fn schedule_interrupted_check(&mut self, now: Instant) {
        let is_needed = !self.window.interrupted.is_empty();
        self.window.check_at = is_needed.then(|| now.plus_millis(CHECK_MILLIS));
    }

    /// Queries the store about the interrupted deliveries that have not arrived. The arrival of a
    /// later message does not prove that they have left the queue.
    pub(super) fn check_interrupted(&mut self, cx: &mut StepContext<'_, '_>) {
        let is_due = self.window.check_at.take_if(|at| *at <= cx.now).is_some();
        if is_due && !self.window.interrupted.is_empty() {
            let token = self.client.endpoint.token(CHANNEL);
            self.store().describe(token, cx.work);
        }
    }

    /// Sends PUBREL for the interrupted deliveries whose messages have left the queue. The client
    /// may have received them, and would then drop the next message with the same identifier.
    pub(super) fn release_interrupted(
        &mut self,
        outgoing: &[(u16, Option<MessageId>)],
        now: Instant,
    ) {
        for (id, message) in std::mem::take(&mut self.window.interrupted) {
            if outgoing.contains(&(id, None)) {
                self.window.reserve(id, Awaits::PubComp, Some(message));
                self.window.note_sent(message);
                self.send(&Packet::PubRel(Ack::success(id)));
            } else {
                self.window.interrupted.push((id, message));
            }
        }
        self.schedule_interrupted_check(now);
    }

    /// Sends the new steps to the store as one command. Returns its token, unless the store may
    /// defer the commit.
    #[inline]
    pub(super) fn submit_steps(&mut self, cx: &mut StepContext<'_, '_>) -> Option<Token> {
        if self.steps.unsent.is_empty() {
            return None;
        }
        // A rejection must reach the queue before a step removes its message.
        self.client.endpoint.settles.flush(cx.work);
        let steps = std::mem::take(&mut self.steps.unsent);
        let token = self.client.endpoint.token(CHANNEL);
        self.store().update(steps.clone(), token, cx.work);
        if steps.iter().all(PacketStep::is_deferrable) {
            return None;
        }
        self.steps.sent.push_back((token, steps));
        Some(token)
    }

    /// Takes the store's response, if it belongs to steps. All earlier steps are committed too.
    pub(super) fn steps_committed(&mut self, token: Token, cx: &mut StepContext<'_, '_>) {
        let Some(last) = self.steps.sent.iter().position(|it| it.0 == token) else {
            return;
        };
        for _ in 0..=last {
            for step in self.steps.sent.pop_front().into_iter().flat_map(|it| it.1) {
                self.step_committed(step, cx);
            }
        }
        self.resume_deliveries(cx);
    }

    fn write_staged(&mut self, id: u16, awaits: Awaits) {
        let (head, payload) = self.window.staged.pop_front().unwrap_or_default();
        self.window.staged_bytes -= head.len() + payload.len();
        self.client.out().extend_from_slice(&head);
        self.client.outbox.append(&payload, &payload);
        if let Some(entry) = self.window.get(id) {
            entry.awaits = awaits;
        }
    }

    fn step_committed(&mut self, step: PacketStep, cx: &mut StepContext<'_, '_>) {
        match step {
            PacketStep::Released(id) => self.complete_publish(id),
            PacketStep::Sending(id, _) => self.write_staged(id, Awaits::PubRec),
            PacketStep::SendingRetained(it) => match it.is_exactly_once {
                true => self.write_staged(it.id, Awaits::PubRec),
                false => self.write_staged(it.id, Awaits::PubAck),
            },
            PacketStep::Received(id) => {
                if self
                    .window
                    .get(id)
                    .is_some_and(|it| it.awaits == Awaits::ReceivedCommit)
                {
                    self.release_delivery(id, cx);
                }
            }
            PacketStep::Completed(_)
            | PacketStep::Rebinding(_)
            | PacketStep::Unsent(_)
            | PacketStep::SentUpTo(..) => {}
        }
    }
}
