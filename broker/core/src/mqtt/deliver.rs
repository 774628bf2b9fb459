//! Writes messages as PUBLISH packets.
//!
//! Invariants:
//! - a message is written only if it matches a current subscription, or if `unmatched.rs` allows
//!   it. Routing cannot tell, because routing keys know neither `$` topics nor a literal `*`;
//! - messages are written in the order of their queue, whatever their QoS;
//! - the client's Receive Maximum and Maximum Packet Size are never exceeded.

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_protocol::mqtt::{Properties, Property, Publish, QoS, Version, topic};

use super::acknowledge::StepLog;
use super::convert::{Buffers, StoredMessage};
use super::expiry::has_expired;
use super::keys::{self, KEY_BYTES_MAX};
use super::subscriptions::{Names, Subscription, SubscriptionTable};
use super::suspended::{Suspended, WITHHELD_MAX};
use super::unmatched::Unmatched;
use super::window::{Awaits, InFlight, SendWindow};
use super::{MqttOptions, MqttSession, Terms};
use crate::client::{Admission, Client, Encoder, Outbox};
use crate::definitions::mqtt::addressed_client;
use crate::discards::Discard;
use crate::dispatch::mqtt::packet_id;
use crate::endpoint::Endpoint;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::deliver::parts;
use crate::endpoint::context::StepContext;
use crate::ids::MessageId;
use crate::message::native;
use crate::shard::effect::Delivered;
use crate::shard::input::{SET_ASIDE_SINCE, Verdict};
use crate::shard::mqtt::{PacketStep, RETAINED_MAX, RetainedDelivery};

/// The consumer tag at the session's queue.
pub(super) const SESSION_TAG: &str = "mqtt";
/// Deliveries pause while this many bytes wait for the store's record of their identifiers.
const STAGED_BYTES_MAX: usize = 256 * 1024;
/// The most that a topic alias adds to a packet, including the growth of both length fields.
const ALIAS_BYTES: usize = 5;

/// The origin of a delivery.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Session(&'a Delivered),
    /// The queue of the shared subscription with this filter.
    Group(&'a [u8], &'a Delivered),
    /// The retained messages for this filter.
    Retained(&'a [u8]),
    /// The retained message for a delivery of the previous connection.
    Resent(&'a RetainedDelivery),
}

/// The combined options of the subscriptions that match a message.
#[derive(Default)]
struct Grant {
    is_matched: bool,
    /// It is `None` if all these subscriptions exclude the message with No Local.
    qos: Option<QoS>,
    keeps_flag: bool,
}

/// The fields of the next packet, apart from those in the buffers.
#[derive(Clone, Copy, Default)]
struct Plan {
    dup: bool,
    qos: QoS,
    retain: bool,
    /// With 0, the packet gets a free identifier when it is written.
    id: u16,
    payload_len: usize,
    message: Option<MessageId>,
    /// The packet is written after the store has recorded its identifier.
    is_staged: bool,
    /// The message is in flight already, so only its new tag is recorded.
    is_repeat: bool,
    /// The message is not written, but returned to its queue.
    returned: Option<Verdict>,
    /// The message comes from the store of retained messages.
    is_retained: bool,
}

/// Decides about each message, and then writes it.
pub(super) struct Deliverer<'a> {
    terms: &'a Terms,
    subscriptions: &'a SubscriptionTable,
    suspended: Option<&'a mut Suspended>,
    window: &'a mut SendWindow,
    steps: &'a mut StepLog,
    buffers: &'a mut Buffers,
    unmatched: &'a mut Option<Box<Unmatched>>,
    options: &'a MqttOptions,
    clock: fn() -> u64,
    /// The messages of queues wait.
    is_held: bool,
    /// The current queue has ordered groups, which need an acknowledgement for each message.
    is_ordered: bool,
    plan: Plan,
    not_subscribed: u64,
    too_large: u64,
}

impl MqttSession {
    /// Runs `write`, and counts the messages that it has discarded.
    #[inline]
    pub(super) fn with_deliverer(
        &mut self,
        write: impl FnOnce(&mut Deliverer<'_>, &mut Client, &mut Consumers),
    ) {
        let is_suspended = self.suspended.is_some() && self.subscriptions.all().is_empty();
        let mut deliverer = Deliverer {
            is_held: self.are_subscriptions_changing()
                || self.is_reading_retained()
                || is_suspended,
            suspended: self.suspended.as_deref_mut(),
            terms: &self.terms,
            subscriptions: &self.subscriptions,
            window: &mut self.window,
            steps: &mut self.steps,
            buffers: self.buffers.get_or_insert_default(),
            unmatched: &mut self.unmatched,
            options: &self.options,
            clock: self.client.endpoint.options.clock,
            is_ordered: false,
            plan: Plan::default(),
            not_subscribed: 0,
            too_large: 0,
        };
        write(
            &mut deliverer,
            &mut self.client,
            &mut self.channel.consumers,
        );
        if deliverer.not_subscribed + deliverer.too_large > 0 {
            let discards = &mut self.client.endpoint.counters().discards;
            discards[Discard::NotSubscribed] += deliverer.not_subscribed;
            discards[Discard::PacketTooLarge] += deliverer.too_large;
        }
    }

    /// Returns messages to their queues, whose leaders keep, count or dead-letter them.
    #[cold]
    pub(super) fn return_unwritten(&mut self, cx: &mut StepContext<'_, '_>) {
        let can_set_aside = cx.env.topology.cluster_version() >= SET_ASIDE_SINCE;
        for (tag, mut verdict) in std::mem::take(&mut self.window.returned) {
            match (verdict, &mut self.suspended) {
                (Verdict::Withheld, _) if !can_set_aside => continue,
                (Verdict::Withheld, Some(suspended)) => suspended.unsettled -= 1,
                (Verdict::TooLarge, _) if !can_set_aside => {
                    self.client.endpoint.counters().discards[Discard::PacketTooLarge] += 1;
                    verdict = Verdict::Ack;
                }
                _ => {}
            }
            self.channel.settle(tag, verdict, &mut self.client, cx);
        }
    }

    pub(super) fn are_subscriptions_changing(&self) -> bool {
        self.reconciliation.is_some() || self.must_recheck
    }

    pub(super) fn resume_deliveries(&mut self, cx: &mut StepContext<'_, '_>) {
        self.client
            .resume_deliveries(&mut self.channel.consumers, cx);
    }
}

impl Encoder for Deliverer<'_> {
    #[inline]
    fn begin(&mut self, number: u32, endpoint: &Endpoint, cx: &StepContext<'_, '_>) {
        self.is_ordered = endpoint.holders.get(number).is_some_and(|it| {
            it.tag.as_bytes() != SESSION_TAG.as_bytes()
                && endpoint.has_ordered_groups(it, cx.env.topology)
        });
    }

    #[inline]
    fn admit(&mut self, consumer_tag: &[u8], next: &Delivered) -> Admission {
        if self.is_held {
            return Admission::Hold;
        }
        if consumer_tag != SESSION_TAG.as_bytes() {
            return self.plan(Source::Group(consumer_tag, next), &next.message);
        }
        if next.redelivered
            && let Some(admission) = self.admit_repeat(next.id)
        {
            return admission;
        }
        let admission = self.plan(Source::Session(next), &next.message);
        if admission == Admission::Hold || self.plan.returned.is_some() {
            return admission;
        }
        self.window.note_sent(next.id);
        if let Some(id) = self.window.take_interrupted(next.id)
            && admission == Admission::Skip
        {
            // Without PUBREL, the client might drop the next message with this identifier.
            self.window
                .reserve(id, Awaits::ReceivedCommit, Some(next.id));
            self.steps.push(PacketStep::Received(id));
        }
        admission
    }

    #[inline]
    fn write(&mut self, outbox: &mut Outbox, tag: u64, _: &[u8], delivered: &Delivered) {
        self.write_planned(outbox, tag, &delivered.message);
    }
}

impl Deliverer<'_> {
    /// Handles a message that this connection has sent before. The queue delivers it again if this
    /// node was declared down, but MQTT resends only on a new connection.
    fn admit_repeat(&mut self, message: MessageId) -> Option<Admission> {
        match self.window.find(message) {
            Some(entry) if entry.tag == 0 => Some(Admission::Skip),
            Some(InFlight { id, .. }) => {
                self.plan = Plan {
                    id,
                    is_repeat: true,
                    ..Plan::default()
                };
                Some(Admission::Write)
            }
            None => self.window.was_sent(message).then_some(Admission::Skip),
        }
    }

    /// The identifier and the QoS with which the previous connection has begun this delivery.
    #[inline]
    fn begun_as(&self, source: Source<'_>) -> Option<(u16, QoS)> {
        match source {
            Source::Session(it) => Some((self.window.interrupted_id(it.id)?, QoS::ExactlyOnce)),
            Source::Resent(it) if it.is_exactly_once => Some((it.id, QoS::ExactlyOnce)),
            Source::Resent(it) => Some((it.id, QoS::AtLeastOnce)),
            Source::Group(..) | Source::Retained(_) => None,
        }
    }

    /// Decides whether and how a message is written.
    #[inline]
    pub(super) fn plan(&mut self, source: Source<'_>, message: &Bytes) -> Admission {
        let stored = StoredMessage::new(parts(message));
        self.plan.returned = None;
        let queued = match source {
            Source::Session(it) => Some((SESSION_TAG.as_bytes(), it)),
            Source::Group(tag, it) => Some((tag, it)),
            Source::Retained(_) | Source::Resent(_) => None,
        };
        if let Some((tag, it)) = queued
            && !it.redelivered
            && stored.seems_expired(self.clock)
        {
            match has_expired(&mut self.window.expiry_check, (tag, it.id), (self.clock)()) {
                None => return Admission::Hold,
                Some(true) => return self.plan_return(Verdict::Unsent),
                Some(false) => {}
            }
        }
        let mut plan = match self.apply_subscriptions(source, &stored) {
            Ok(plan) => plan,
            Err(admission) => return admission,
        };
        if let Source::Session(delivered) = source {
            (plan.message, plan.id) = (Some(delivered.id), packet_id(delivered.id));
            // Waiting for an interrupted delivery would block it, if it is behind this message.
            if self.window.is_interrupted(plan.id)
                || delivered.redelivered && broken!("mqtt_resend_new_id")
            {
                plan.id = 0;
            }
            plan.dup = delivered.redelivered && plan.qos == QoS::AtLeastOnce;
        }
        if let Some((id, qos)) = self.begun_as(source) {
            (plan.id, plan.qos, plan.dup) = (id, qos, true);
        } else if self.terms.is_persistent && plan.qos != QoS::AtMostOnce {
            plan.is_staged = plan.qos == QoS::ExactlyOnce || plan.is_retained;
        }
        if !self.has_capacity(&plan) {
            return Admission::Hold;
        }
        if self.terms.version == Version::V5 {
            stored.write_properties(self.options, self.clock, &mut self.buffers.properties);
        }
        if plan.packet(self.buffers, message).size(self.terms.version) > self.terms.packet_bytes_max
        {
            if let Source::Group(..) = source {
                return self.plan_return(Verdict::TooLarge);
            }
            self.too_large += 1;
            return Admission::Skip;
        }
        self.plan = plan;
        match plan.qos {
            QoS::AtMostOnce => Admission::WriteSettled,
            _ => Admission::Write,
        }
    }

    fn plan_return(&mut self, verdict: Verdict) -> Admission {
        self.plan.returned = Some(verdict);
        Admission::Write
    }

    #[inline]
    fn has_capacity(&mut self, plan: &Plan) -> bool {
        let window = &mut *self.window;
        let keeps_order =
            window.staged.is_empty() || plan.is_staged && window.staged_bytes < STAGED_BYTES_MAX;
        let fills_store = plan.is_staged && plan.is_retained && window.len() >= RETAINED_MAX;
        keeps_order
            && !fills_store
            && (plan.qos == QoS::AtMostOnce
                || window.len() < self.terms.in_flight_max.into() && window.get(plan.id).is_none())
    }

    /// Combines the options of the matching subscriptions. Writes the topic and the subscription
    /// identifiers into the buffers.
    #[inline]
    fn apply_subscriptions(
        &mut self,
        source: Source<'_>,
        stored: &StoredMessage<'_>,
    ) -> Result<Plan, Admission> {
        let is_retained = matches!(source, Source::Retained(_) | Source::Resent(_));
        self.buffers.properties.clear();
        let is_foreign = stored.write_topic(self.options.sparkplug, self.buffers);
        let mut grant = self.grant(source, stored, is_foreign, None);
        if !grant.is_matched {
            grant = self.grant_unmatched(source, stored, is_foreign)?;
        }
        self.not_subscribed += u64::from(!grant.is_matched && !is_retained);
        let has_flag = stored.native.as_ref().is_some_and(|it| it.retain);
        let published = match source {
            Source::Group(..) if self.is_ordered => stored.qos.max(QoS::AtLeastOnce),
            _ => stored.qos,
        };
        Ok(Plan {
            qos: grant.qos.ok_or(Admission::Skip)?.min(published),
            retain: has_flag
                && (is_retained || grant.keeps_flag || native::is_restored(stored.parts.native)),
            payload_len: stored.parts.body.len(),
            is_retained,
            ..Plan::default()
        })
    }

    /// Applies the subscriptions that match the message's own names, or else `other`.
    #[inline]
    fn grant(
        &mut self,
        source: Source<'_>,
        stored: &StoredMessage<'_>,
        is_foreign: bool,
        other: Option<Names<'_>>,
    ) -> Grant {
        let (native, mut grant) = (stored.native.as_ref(), Grant::default());
        let is_own = native.is_some_and(|it| it.publisher == self.terms.client_hash);
        let names = other.unwrap_or(Names {
            topic: &self.buffers.topic,
            key: stored.parts.routing_key,
            is_foreign,
        });
        let properties = &mut self.buffers.properties;
        let apply = |Subscription { options, id, .. }: &Subscription| {
            grant.is_matched = true;
            if !(options.no_local && is_own) {
                grant.qos = grant.qos.max(Some(options.qos));
                grant.keeps_flag |= options.retain_as_published;
                if *id != 0 {
                    Property::SubscriptionId(*id).encode(properties);
                }
            }
        };
        let spelling = match source {
            Source::Session(_) | Source::Resent(_) => {
                self.subscriptions.for_each_match(names, apply)
            }
            Source::Group(filter, _) | Source::Retained(filter) => {
                let subscription = self.subscriptions.get(filter);
                let filter = subscription.map(|it| topic::split_shared(&it.filter).1);
                let unmatched = filter.filter(|it| !names.match_topic(it));
                // A message that the filter has not routed has reached the queue in another way.
                let matching = subscription.filter(|it| {
                    unmatched.is_none()
                        || is_foreign
                        || !stored.is_routed_by(&it.filter, self.options)
                });
                matching.into_iter().for_each(apply);
                unmatched.filter(|_| is_foreign)
            }
        };
        if let Some(filter) = spelling.filter(|_| other.is_none()) {
            keys::respell(&mut self.buffers.topic, filter);
        }
        grant
    }

    /// Handles a message whose own topic matches no permitted subscription.
    #[cold]
    fn grant_unmatched(
        &mut self,
        source: Source<'_>,
        stored: &StoredMessage<'_>,
        is_foreign: bool,
    ) -> Result<Grant, Admission> {
        let extra = is_foreign.then(|| stored.extra_names(self.options.sparkplug));
        let extra = extra.iter().flatten().map(|(key, topic)| Names {
            topic,
            key,
            is_foreign,
        });
        for names in extra.clone() {
            let grant = self.grant(source, stored, is_foreign, Some(names));
            if grant.is_matched {
                return Ok(grant);
            }
        }
        let mut grant = Grant::default();
        let Source::Session(delivered) = source else {
            return Ok(grant);
        };
        if let Some(suspended) = &mut self.suspended {
            let own = Names {
                topic: &self.buffers.topic,
                key: stored.parts.routing_key,
                is_foreign,
            };
            let mut is_withheld = false;
            for names in extra.chain([own]) {
                suspended
                    .subscriptions
                    .for_each_match(names, |_| is_withheld = true);
            }
            if is_withheld {
                if suspended.unsettled >= WITHHELD_MAX {
                    return Err(Admission::Hold);
                }
                suspended.unsettled += 1;
                suspended.has_withheld = true;
                return Err(self.plan_return(Verdict::Withheld));
            }
        }
        let is_sent = self.unmatched.get_or_insert_default().is_sent(delivered);
        if is_sent.ok_or(Admission::Hold)? {
            let levels = self.subscriptions.all().iter().map(|it| it.options.qos);
            // A resend keeps its QoS. The store has a record of each one at QoS 2.
            let highest = levels.max().filter(|_| !delivered.redelivered);
            let addressed = addressed_client(stored.parts.routing_key).map(|it| it.1);
            let addressed = addressed.filter(|_| stored.parts.exchange.is_empty());
            let qos = addressed.filter(|it| *it == QoS::AtMostOnce).or(highest);
            (grant.is_matched, grant.qos) = (true, qos.or(Some(QoS::AtLeastOnce)));
        }
        Ok(grant)
    }

    /// Writes the message that [`Self::plan`] has just admitted. A retained message has the tag 0.
    #[inline]
    pub(super) fn write_planned(&mut self, outbox: &mut Outbox, tag: u64, message: &Bytes) {
        let (mut plan, version) = (self.plan, self.terms.version);
        if let Some(verdict) = plan.returned {
            return self.window.returned.push((tag, verdict));
        }
        if plan.is_repeat {
            return self.window.extra_tags.push((plan.id, tag));
        }
        if plan.qos != QoS::AtMostOnce {
            if plan.id == 0 {
                plan.id = self.window.free_id();
            }
            let awaits = match plan.qos {
                _ if plan.is_staged => Awaits::SendingCommit,
                QoS::AtLeastOnce => Awaits::PubAck,
                _ => Awaits::PubRec,
            };
            self.window.insert(InFlight {
                id: plan.id,
                awaits,
                tag,
                message: plan.message,
            });
        }
        if plan.is_staged {
            self.steps.push(plan.step(&self.buffers.topic));
        }
        if self.terms.aliases_max > 0
            && self.buffers.topic.len() <= KEY_BYTES_MAX
            && plan.packet(self.buffers, message).size(version) + ALIAS_BYTES
                <= self.terms.packet_bytes_max
            && let Some((alias, is_known)) = self
                .window
                .alias(&self.buffers.topic, self.terms.aliases_max)
        {
            Property::TopicAlias(alias).encode(&mut self.buffers.properties);
            if is_known {
                self.buffers.topic.clear();
            }
        }
        let publish = plan.packet(self.buffers, message);
        if plan.is_staged {
            let (mut head, payload) = (Vec::new(), message.slice_ref(publish.payload));
            publish.encode_head(version, &mut head);
            self.window.staged_bytes += head.len() + payload.len();
            self.window.staged.push_back((head, payload));
        } else {
            publish.encode_head(version, outbox.tail());
            outbox.append(message, publish.payload);
        }
    }
}

impl Plan {
    /// The step that the store commits before a staged packet is written.
    fn step(&self, topic: &str) -> PacketStep {
        if !self.is_retained {
            return PacketStep::Sending(self.id, self.message);
        }
        PacketStep::SendingRetained(RetainedDelivery {
            id: self.id,
            is_exactly_once: self.qos == QoS::ExactlyOnce,
            topic: topic.as_bytes().into(),
        })
    }

    #[inline]
    fn packet<'a>(&self, buffers: &'a Buffers, message: &'a [u8]) -> Publish<'a> {
        Publish {
            dup: self.dup,
            qos: self.qos,
            retain: self.retain,
            topic: &buffers.topic,
            id: self.id,
            properties: Properties::from_raw(&buffers.properties),
            payload: &message[message.len() - self.payload_len..],
        }
    }
}
