//! Sends the retained messages of new subscriptions, at the pace of the client.
//!
//! Invariants:
//! - the session holds at most one page of retained messages;
//! - live messages wait until the last page is written. The subscription was bound before the first
//!   page was read, so the client ends with the newest value of every topic.

use std::collections::BTreeSet;
use std::vec::IntoIter;

use bytes::Bytes;
use warren_cluster_core::broken;

use super::deliver::Source;
use super::window::Awaits;
use super::{CHANNEL, MqttSession};
use crate::client::Admission;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::mqtt::{PacketStep, RetainedDelivery};

#[derive(Default)]
pub(super) struct RetainedReader {
    /// The previous connection's unacknowledged deliveries. They precede all other deliveries, so
    /// that none takes their packet identifiers.
    resends: IntoIter<RetainedDelivery>,
    /// The delivery whose topic is the current filter.
    resending: Option<RetainedDelivery>,
    /// The filters that have not been started. Each belongs to a subscription.
    waiting: BTreeSet<Box<str>>,
    filter: Bytes,
    page: IntoIter<Bytes>,
    /// The position of the filter's next page, if it has one.
    next: Option<Bytes>,
    awaited: Option<Token>,
}

impl MqttSession {
    pub(super) fn request_retained(&mut self, filters: Vec<Box<str>>) {
        if !filters.is_empty() {
            self.retained
                .get_or_insert_default()
                .waiting
                .extend(filters);
        }
    }

    pub(super) fn resend_retained(&mut self, deliveries: Vec<RetainedDelivery>) {
        if !deliveries.is_empty() {
            self.retained.get_or_insert_default().resends = deliveries.into_iter();
        }
    }

    /// Whether a retained message is about to be resent with this packet identifier.
    pub(super) fn will_resend(&self, id: u16) -> bool {
        self.retained.as_ref().is_some_and(|reader| {
            let mut all = reader.resending.iter().chain(reader.resends.as_slice());
            all.any(|it| it.id == id)
        })
    }

    /// Ends a delivery that cannot be resent, because its topic has no value or no subscription.
    fn abandon_resend(&mut self, delivery: &RetainedDelivery) {
        let id = delivery.id;
        if delivery.is_exactly_once {
            self.window.reserve(id, Awaits::ReceivedCommit, None);
            self.steps.push(PacketStep::Received(id));
        } else {
            self.steps.push(PacketStep::Completed(id));
        }
    }

    pub(super) fn cancel_retained(&mut self, filter: &str) {
        if let Some(reader) = &mut self.retained {
            reader.waiting.remove(filter);
        }
    }

    pub(super) fn is_reading_retained(&self) -> bool {
        self.retained.is_some() && !broken!("mqtt_retained_after_live")
    }

    pub(super) fn take_retained_page(
        &mut self,
        token: Token,
        page: Vec<Bytes>,
        next: Option<Bytes>,
    ) {
        if let Some(reader) = &mut self.retained
            && reader.awaited.take_if(|it| *it == token).is_some()
        {
            (reader.page, reader.next) = (page.into_iter(), next);
        }
    }

    /// Writes as much of the page as the client accepts, and then requests the next page.
    pub(super) fn write_retained(&mut self, cx: &mut StepContext<'_, '_>) {
        let may_write = !self.are_subscriptions_changing();
        let Some(mut reader) = self
            .retained
            .take_if(|it| may_write && it.awaited.is_none())
        else {
            return;
        };
        self.with_deliverer(|deliverer, client, _| {
            while client.has_room()
                && let Some(message) = reader.page.as_slice().first()
            {
                let source = match &reader.resending {
                    Some(delivery) => Source::Resent(delivery),
                    None => Source::Retained(&reader.filter),
                };
                match deliverer.plan(source, message) {
                    Admission::Hold => break,
                    Admission::Skip => {}
                    Admission::Write | Admission::WriteSettled => {
                        deliverer.write_planned(&mut client.outbox, 0, message)
                    }
                }
                reader.page.next();
            }
        });
        if reader.page.as_slice().is_empty()
            && let Some(delivery) = reader.resending.take()
            && self.window.get(delivery.id).is_none()
        {
            self.abandon_resend(&delivery);
        }
        self.submit_steps(cx);
        if reader.page.as_slice().is_empty() {
            let after = reader
                .next
                .take()
                .filter(|_| self.subscriptions.get(&reader.filter).is_some());
            if let Some(delivery) = reader.resends.next() {
                reader.filter = Bytes::copy_from_slice(&delivery.topic);
                reader.resending = Some(delivery);
            } else if after.is_none() {
                let Some(filter) = reader.waiting.pop_first() else {
                    return self.resume_deliveries(cx);
                };
                reader.filter = filter.into_string().into();
            }
            let token = *reader.awaited.insert(self.client.endpoint.token(CHANNEL));
            self.store().read_retained(
                reader.filter.clone(),
                after.unwrap_or_default(),
                token,
                cx.work,
            );
        }
        self.retained = Some(reader);
    }
}
