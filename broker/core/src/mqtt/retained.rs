//! Sends the retained messages of new subscriptions, at the pace of the client.
//!
//! Invariants:
//! - the session holds at most one page of retained messages;
//! - live messages wait until the last page is written. The subscription was bound before the first
//!   page was read, so the client ends with the newest value of every topic;
//! - the values that were published after SUBACK are skipped, because the session's queue has them.
//!   A persistent session commits that boundary before SUBACK;
//! - a persistent session logs its position together with its deliveries, so its next connection
//!   sends the remaining topics.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::vec::IntoIter;

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_protocol::mqtt::topic;

use super::convert::StoredMessage;
use super::deliver::Source;
use super::window::Awaits;
use super::{CHANNEL, MqttSession};
use crate::client::Admission;
use crate::definitions::mqtt::client_hash;
use crate::endpoint::consumer::deliver::parts;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::message::native::MqttPart;
use crate::shard::mqtt::{PacketStep, RetainedDelivery, UNSENT_FILTERS_MAX, UnsentRetained};

#[derive(Default)]
pub(super) struct RetainedReader {
    /// The previous connection's unacknowledged deliveries. They precede all other deliveries, so
    /// that none takes their packet identifiers.
    resends: IntoIter<RetainedDelivery>,
    /// The delivery that the page belongs to. Without one, the page belongs to the first filter.
    resending: Option<RetainedDelivery>,
    /// The incomplete filters. Each belongs to a subscription.
    filters: VecDeque<Box<str>>,
    /// The last topic that was handled for the first filter, or no bytes.
    after: Bytes,
    /// See [`UnsentRetained::live_from`].
    live_from: Option<u64>,
    page: Option<Page>,
    awaited: Option<Token>,
}

struct Page {
    messages: IntoIter<Bytes>,
    /// The position of the filter's next page, if it has one.
    next: Option<Bytes>,
    /// The page has waited for the client or for a subscription, so its messages may have expired.
    has_waited: bool,
}

fn filter_hash(filter: &str) -> u32 {
    client_hash(filter.as_bytes()) as u32
}

impl MqttSession {
    /// Adds the filters of a SUBSCRIBE. An incomplete filter starts again.
    pub(super) fn request_retained(&mut self, filters: BTreeSet<Box<str>>) {
        if !filters.is_empty() {
            self.cancel_retained(|filter| filters.contains(filter));
            let reader = self.retained.get_or_insert_default();
            reader.filters.extend(filters);
            reader.live_from = None;
        }
    }

    /// Queries the store's next id, after the new filters are bound.
    pub(super) fn request_live_from(&mut self, cx: &mut StepContext<'_, '_>) -> Option<Token> {
        if self.retained.as_ref()?.live_from.is_some() {
            return None;
        }
        let token = self.client.endpoint.token(CHANNEL);
        self.store().next_retained_id(token, cx.work);
        Some(token)
    }

    /// Reads a page in the same round trip as [`Self::request_live_from`]. SUBACK must wait for it,
    /// because the page could otherwise have a value that was published after SUBACK.
    pub(super) fn request_first_page(&mut self, cx: &mut StepContext<'_, '_>) -> Option<Token> {
        let mut reader = self
            .retained
            .take_if(|it| it.page.is_none() && it.awaited.is_none())?;
        self.request_page(&mut reader, cx);
        self.retained.insert(reader).awaited
    }

    pub(super) fn set_live_from(&mut self, id: u64) {
        if let Some(reader) = &mut self.retained {
            reader.live_from = Some(id);
        }
    }

    /// Logs the result of [`Self::request_live_from`]. SUBACK waits for the returned token.
    pub(super) fn commit_live_from(&mut self, cx: &mut StepContext<'_, '_>) -> Option<Token> {
        let mut reader = self.retained.take_if(|_| self.terms.is_persistent)?;
        self.steps.push(PacketStep::Unsent(self.unsent(&reader)));
        // Most filters match no retained message. The same entry then records the end of the read.
        if reader.resending.is_none() {
            self.end_page_if_written(&mut reader);
        }
        if reader.filters.is_empty() && reader.resending.is_none() && reader.resends.len() == 0 {
            self.steps.push(PacketStep::Unsent(self.unsent(&reader)));
        } else {
            self.retained = Some(reader);
        }
        self.submit_steps(cx)
    }

    pub(super) fn record_unsent_retained(&mut self) {
        if let Some(reader) = &self.retained {
            self.steps.push(PacketStep::Unsent(self.unsent(reader)));
        }
    }

    /// The filters of suspended subscriptions come last, so that they stay in the store's record.
    fn unsent(&self, reader: &RetainedReader) -> UnsentRetained {
        let suspended = self.suspended.iter().flat_map(|it| &it.unsent).copied();
        let filters = reader
            .filters
            .iter()
            .map(|it| filter_hash(it))
            .chain(suspended);
        UnsentRetained {
            filters: filters.take(UNSENT_FILTERS_MAX).collect(),
            after: reader.after[..].into(),
            live_from: reader.live_from,
        }
    }

    /// Continues the previous connection's retained messages, for the remaining subscriptions.
    pub(super) fn restore_retained(
        &mut self,
        resends: Vec<RetainedDelivery>,
        unsent: UnsentRetained,
    ) {
        if resends.is_empty() && unsent.filters.is_empty() {
            return;
        }
        if let Some(suspended) = &mut self.suspended {
            let hashes = BTreeSet::from_iter(&unsent.filters);
            let is_resent = |filter: &str| {
                resends
                    .iter()
                    .any(|it| topic::matches(filter.as_bytes(), &it.topic))
            };
            let filters = suspended.subscriptions.all().iter().map(|it| &*it.filter);
            let filters = filters.filter(|it| hashes.contains(&filter_hash(it)) || is_resent(it));
            suspended.unsent = filters.map(filter_hash).collect();
        }
        let filters = self.subscriptions.all().iter().map(|it| &*it.filter);
        let by_hash = BTreeMap::from_iter(filters.map(|it| (filter_hash(it), it)));
        let known = unsent.filters.iter().filter_map(|it| by_hash.get(it));
        let reader = self.retained.get_or_insert_default();
        reader.resends = resends.into_iter();
        reader.live_from = unsent.live_from;
        reader.filters = known.map(|it| Box::from(*it)).collect();
        if unsent
            .filters
            .first()
            .is_some_and(|it| by_hash.contains_key(it))
        {
            reader.after = unsent.after.into();
        }
        if self.suspended.is_some() {
            self.record_unsent_retained();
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

    pub(super) fn cancel_retained(&mut self, is_cancelled: impl Fn(&str) -> bool) {
        let Some(reader) = &mut self.retained else {
            return;
        };
        if reader.filters.front().is_some_and(|it| is_cancelled(it)) {
            reader.after = Bytes::new();
            if reader.resending.is_none() {
                (reader.page, reader.awaited) = (None, None);
            }
        }
        reader.filters.retain(|it| !is_cancelled(it));
    }

    pub(super) fn is_reading_retained(&self) -> bool {
        self.retained.is_some() && !broken!("mqtt_retained_after_live")
    }

    pub(super) fn handle_retained_page(
        &mut self,
        token: Token,
        page: Vec<Bytes>,
        next: Option<Bytes>,
    ) {
        if let Some(reader) = &mut self.retained
            && reader.awaited.take_if(|it| *it == token).is_some()
        {
            reader.page = Some(Page {
                messages: page.into_iter(),
                next,
                has_waited: false,
            });
        }
    }

    /// Writes as much of the page as the client accepts, and then requests the next page.
    pub(super) fn write_retained(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.are_subscriptions_changing() {
            if let Some(page) = self.retained.as_mut().and_then(|it| it.page.as_mut()) {
                page.has_waited = true;
            }
            return;
        }
        let Some(mut reader) = self.retained.take_if(|it| it.awaited.is_none()) else {
            return;
        };
        self.write_page(&mut reader);
        self.end_page_if_written(&mut reader);
        if reader.page.is_some() || self.request_page(&mut reader, cx) {
            self.retained = Some(reader);
        } else {
            if self.terms.is_persistent {
                self.steps.push(PacketStep::Unsent(self.unsent(&reader)));
            }
            self.resume_deliveries(cx);
        }
        self.submit_steps(cx);
    }

    fn end_page_if_written(&mut self, reader: &mut RetainedReader) {
        if let Some(page) = reader.page.take_if(|it| it.messages.as_slice().is_empty()) {
            match (reader.resending.take(), page.next) {
                (Some(it), _) if self.window.get(it.id).is_none() => self.abandon_resend(&it),
                (Some(_), _) => {}
                (None, Some(next)) => reader.after = next,
                (None, None) => {
                    reader.filters.pop_front();
                    reader.after = Bytes::new();
                }
            }
        }
    }

    fn write_page(&mut self, reader: &mut RetainedReader) {
        let Some(page) = &mut reader.page else {
            return;
        };
        let filter = reader.filters.front().map_or("", |it| &**it);
        let source = match &reader.resending {
            Some(delivery) => Source::Resent(delivery),
            None => Source::Retained(filter.as_bytes()),
        };
        let may_expire =
            std::mem::replace(&mut page.has_waited, true) && reader.resending.is_none();
        let (mut last, mut is_outdated) = (None::<Bytes>, false);
        self.with_deliverer(|deliverer, client, _| {
            let clock = client.endpoint.options.clock;
            while client.has_room()
                && let Some(message) = page.messages.as_slice().first()
            {
                match deliverer.plan(source, message) {
                    Admission::Hold => break,
                    Admission::Skip => {}
                    _ if may_expire && StoredMessage::new(parts(message)).seems_expired(clock) => {
                        is_outdated = true;
                        break;
                    }
                    _ => deliverer.write_planned(&mut client.outbox, 0, message),
                }
                last = page.messages.next();
            }
        });
        if reader.resending.is_none()
            && let Some(message) = &last
            && let Some(MqttPart { topic, .. }) = MqttPart::decode(parts(message).native)
        {
            reader.after = Bytes::copy_from_slice(topic);
            if self.terms.is_persistent {
                self.steps
                    .push(PacketStep::SentUpTo(filter_hash(filter), topic.into()));
            }
        }
        if is_outdated {
            // The rest is read again, because only the store's leader decides on expiry (rule 12).
            reader.page = None;
        }
    }

    /// Returns false if all messages are written.
    fn request_page(&mut self, reader: &mut RetainedReader, cx: &mut StepContext<'_, '_>) -> bool {
        reader.resending = reader.resends.next();
        let (filter, after) = match (&reader.resending, reader.filters.front()) {
            (Some(delivery), _) => (&delivery.topic[..], Bytes::new()),
            (None, Some(filter)) => (filter.as_bytes(), reader.after.clone()),
            (None, None) => return false,
        };
        let filter = Bytes::copy_from_slice(filter);
        let token = *reader.awaited.insert(self.client.endpoint.token(CHANNEL));
        let live_from = reader.live_from.filter(|_| reader.resending.is_none());
        self.store()
            .read_retained(filter, after, live_from, token, cx.work);
        true
    }
}
