//! Writes messages as PUBLISH packets.
//!
//! Invariants:
//! - a message is written only if its topic matches a current subscription. Routing alone cannot
//!   tell, because routing keys know neither `$` topics nor a literal `*`;
//! - messages are written in the order of their queue, whatever their QoS;
//! - the client's Receive Maximum and Maximum Packet Size are never exceeded.

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_protocol::mqtt::{Packet, Properties, Property, Publish, QoS, Version, topic};

use super::acknowledge::StepLog;
use super::convert::{Buffers, StoredMessage};
use super::subscriptions::{Subscription, SubscriptionTable};
use super::window::{Awaits, InFlight, SendWindow};
use super::{MqttSession, Terms};
use crate::client::{Admission, Client, Encoder, Outbox};
use crate::discards::Discard;
use crate::dispatch::mqtt::packet_id;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::deliver::parts;
use crate::endpoint::context::StepContext;
use crate::ids::MessageId;
use crate::shard::effect::Delivered;
use crate::shard::mqtt::PacketStep;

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
    Group(&'a [u8]),
    /// The retained messages for this filter.
    Retained(&'a [u8]),
}

/// The fields of the next packet, apart from those in the buffers.
#[derive(Clone, Copy, Default)]
struct Plan {
    dup: bool,
    qos: QoS,
    retain: bool,
    id: u16,
    payload_len: usize,
    message: Option<MessageId>,
    /// The packet is written after the store has recorded its identifier.
    is_staged: bool,
    /// The message is in flight already, so only its new tag is recorded.
    is_repeat: bool,
}

/// Decides about each message, and then writes it.
pub(super) struct Deliverer<'a> {
    terms: &'a Terms,
    subscriptions: &'a SubscriptionTable,
    window: &'a mut SendWindow,
    steps: &'a mut StepLog,
    buffers: &'a mut Buffers,
    sparkplug: bool,
    clock: fn() -> u64,
    /// The messages of queues wait.
    is_held: bool,
    plan: Plan,
    unmatched: u64,
    too_large: u64,
}

impl MqttSession {
    /// Runs `write`, and counts the messages that it has discarded.
    #[inline]
    pub(super) fn with_deliverer(
        &mut self,
        write: impl FnOnce(&mut Deliverer<'_>, &mut Client, &mut Consumers),
    ) {
        let mut deliverer = Deliverer {
            is_held: self.are_subscriptions_changing() || self.is_reading_retained(),
            terms: &self.terms,
            subscriptions: &self.subscriptions,
            window: &mut self.window,
            steps: &mut self.steps,
            buffers: self.buffers.get_or_insert_default(),
            sparkplug: self.options.sparkplug,
            clock: self.client.endpoint.options.clock,
            plan: Plan::default(),
            unmatched: 0,
            too_large: 0,
        };
        write(
            &mut deliverer,
            &mut self.client,
            &mut self.channel.consumers,
        );
        if deliverer.unmatched + deliverer.too_large > 0 {
            let discards = &mut self.client.endpoint.counters().discards;
            discards[Discard::NotSubscribed] += deliverer.unmatched;
            discards[Discard::PacketTooLarge] += deliverer.too_large;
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
    fn admit(&mut self, consumer_tag: &[u8], next: &Delivered) -> Admission {
        if self.is_held {
            return Admission::Hold;
        }
        if consumer_tag != SESSION_TAG.as_bytes() {
            return self.plan(Source::Group(consumer_tag), &next.message);
        }
        if next.redelivered
            && let Some(admission) = self.admit_repeat(next.id)
        {
            return admission;
        }
        // The queue has expired or dropped the interrupted deliveries that it has passed over.
        self.abandon_interrupted(next.id.0);
        let admission = self.plan(Source::Session(next), &next.message);
        if admission != Admission::Hold {
            self.window.note_sent(next.id);
            self.abandon_interrupted(next.id.0 + 1);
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
        let id = packet_id(message);
        match self.window.get(id).filter(|it| it.message == Some(message)) {
            Some(entry) if entry.tag == 0 => Some(Admission::Skip),
            Some(_) => {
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

    /// Releases the identifiers of the interrupted deliveries below this message id. The client may
    /// have received them, and would then drop the next message with the same identifier.
    #[inline]
    fn abandon_interrupted(&mut self, end: u64) {
        while let Some((id, message)) = self.window.interrupted.pop_if(|it| it.1.0 < end) {
            let (awaits, message) = (Awaits::ReceivedCommit, Some(message));
            self.window.insert(InFlight {
                id,
                awaits,
                tag: 0,
                message,
            });
            self.steps.push(PacketStep::Received(id));
        }
    }

    /// Decides whether and how a message is written.
    #[inline]
    pub(super) fn plan(&mut self, source: Source<'_>, message: &Bytes) -> Admission {
        let stored = StoredMessage::new(parts(message));
        let Some(mut plan) = self.apply_subscriptions(source, &stored) else {
            return Admission::Skip;
        };
        let mut is_resumed = false;
        if let Source::Session(delivered) = source {
            is_resumed = self
                .window
                .interrupted
                .last()
                .is_some_and(|it| it.1 == delivered.id);
            (plan.message, plan.id) = (Some(delivered.id), packet_id(delivered.id));
            if delivered.redelivered && broken!("mqtt_resend_new_id") {
                plan.id = self.window.free_id();
            }
            plan.dup = is_resumed || delivered.redelivered && plan.qos == QoS::AtLeastOnce;
        }
        if is_resumed {
            plan.qos = QoS::ExactlyOnce;
        }
        plan.is_staged = plan.qos == QoS::ExactlyOnce && self.terms.is_persistent && !is_resumed;
        if !self.has_capacity(&plan) {
            return Admission::Hold;
        }
        if self.terms.version == Version::V5 {
            stored.write_properties(self.sparkplug, self.clock, &mut self.buffers.properties);
        }
        if plan.packet(self.buffers, message).size(self.terms.version) > self.terms.packet_bytes_max
        {
            self.too_large += 1;
            return Admission::Skip;
        }
        self.window.interrupted.pop_if(|_| is_resumed);
        self.plan = plan;
        match plan.qos {
            QoS::AtMostOnce => Admission::WriteSettled,
            _ => Admission::Write,
        }
    }

    #[inline]
    fn has_capacity(&mut self, plan: &Plan) -> bool {
        let window = &mut *self.window;
        let keeps_order =
            window.staged.is_empty() || plan.is_staged && window.staged_bytes < STAGED_BYTES_MAX;
        keeps_order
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
    ) -> Option<Plan> {
        let (native, is_retained) = (
            stored.native.as_ref(),
            matches!(source, Source::Retained(_)),
        );
        let is_own = native.is_some_and(|it| it.publisher == self.terms.client_hash);
        let (mut is_matched, mut granted, mut keeps_flag) = (false, None, is_retained);
        let has_topic = stored.write_topic(self.sparkplug, self.buffers);
        let Buffers {
            topic: name,
            properties,
            ..
        } = &mut *self.buffers;
        properties.clear();
        let apply = |Subscription { options, id, .. }: &Subscription| {
            is_matched = true;
            if !(options.no_local && is_own) {
                granted = granted.max(Some(options.qos));
                keeps_flag |= options.retain_as_published;
                if *id != 0 {
                    Property::SubscriptionId(*id).encode(properties);
                }
            }
        };
        match source {
            _ if !has_topic => {}
            Source::Session(_) => self.subscriptions.for_each_match(name, apply),
            Source::Group(filter) | Source::Retained(filter) => {
                let matching = self.subscriptions.get(filter).filter(|it| {
                    topic::matches(
                        topic::split_shared(&it.filter).1.as_bytes(),
                        name.as_bytes(),
                    )
                });
                matching.into_iter().for_each(apply);
            }
        }
        self.unmatched += u64::from(!is_matched && !is_retained);
        Some(Plan {
            qos: granted?.min(stored.qos),
            retain: keeps_flag && native.is_some_and(|it| it.retain),
            payload_len: stored.parts.body.len(),
            ..Plan::default()
        })
    }

    /// Writes the message that [`Self::plan`] has just admitted. A retained message has the tag 0.
    #[inline]
    pub(super) fn write_planned(&mut self, outbox: &mut Outbox, tag: u64, message: &Bytes) {
        let (mut plan, version) = (self.plan, self.terms.version);
        if plan.is_repeat {
            return self.window.extra_tags.push((plan.id, tag));
        }
        if plan.qos != QoS::AtMostOnce {
            if plan.message.is_none() {
                plan.id = self.window.free_id();
            }
            let awaits = match plan.qos {
                QoS::AtLeastOnce => Awaits::PubAck,
                _ if plan.is_staged => Awaits::SendingCommit,
                _ => Awaits::PubRec,
            };
            self.window.insert(InFlight {
                id: plan.id,
                awaits,
                tag,
                message: plan.message,
            });
        }
        if self.terms.aliases_max > 0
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
            let bytes = Packet::Publish(publish).to_vec(version);
            self.window.staged_bytes += bytes.len();
            self.window.staged.push_back(bytes);
            self.steps.push(PacketStep::Sending(plan.id, plan.message));
        } else {
            publish.encode_head(version, outbox.tail());
            outbox.append(message, publish.payload);
        }
    }
}

impl Plan {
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
