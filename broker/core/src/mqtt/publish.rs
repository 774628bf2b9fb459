//! Handles PUBLISH: checks the message, and sends it to its queues or to a store.

use std::borrow::Cow;
use std::sync::Arc;

use warren_protocol::Properties;
use warren_protocol::limits::FRAME_MAX_BYTES_DEFAULT;
use warren_protocol::mqtt::{Property, Publish, QoS, Reason};

use super::confirms::Route;
use super::convert::{Buffers, Origin};
use super::failure::Failure;
use super::input::Handled;
use super::keys::KEY_BYTES_MAX;
use super::{CHANNEL, MqttSession};
use crate::auth::access::Access;
use crate::client::Need;
use crate::discards::Discard;
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::PublishResult;
use crate::endpoint::producer::accounting::Fate;
use crate::endpoint::producer::confirms::Confirm;
use crate::endpoint::rejections::Rejection;
use crate::message;
use crate::shard::mqtt::INCOMING_MAX;

/// The permission for the whole topic, which may be longer than a routing key.
fn topic_need<'a>(exchange: &'a str, converted: &'a Buffers) -> Need<'a> {
    Need::Topic {
        access: Access::Write,
        exchange: exchange.as_bytes(),
        key: &converted.key,
    }
}

impl MqttSession {
    #[inline]
    pub(super) fn handle_publish(
        &mut self,
        publish: &Publish<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        let aliased = self.resolve_alias(publish).inspect_err(|failure| {
            let endpoint = &mut self.client.endpoint;
            endpoint.count_rejected(Rejection::Invalid, 1, &failure.text);
        })?;
        let topic = aliased.as_deref().unwrap_or(publish.topic);
        let mut buffers = self.buffers.take().unwrap_or_default();
        let handled = self.publish_with(&Publish { topic, ..*publish }, &mut buffers, cx);
        self.buffers = Some(buffers);
        handled
    }

    /// Records a new topic alias, or returns the topic of an earlier one.
    #[inline]
    fn resolve_alias(&mut self, publish: &Publish<'_>) -> Result<Option<Arc<str>>, Failure> {
        let (mut aliased, max) = (None, self.options.topic_aliases_max);
        for property in publish.properties.iter() {
            match property {
                Property::SubscriptionId(_) => {
                    let text = "a client's PUBLISH must not have a subscription identifier";
                    return Err(Failure::protocol(text));
                }
                Property::TopicAlias(alias) if alias == 0 || alias > max => {
                    let text = format!("topic alias {alias} is 0 or exceeds the maximum of {max}");
                    return Err(Failure::new(Reason::TOPIC_ALIAS_INVALID, text));
                }
                Property::TopicAlias(alias) if publish.topic.is_empty() => {
                    let unknown = || Failure::protocol(format!("topic alias {alias} is not set"));
                    aliased = Some(Arc::clone(self.aliases.get(&alias).ok_or_else(unknown)?));
                }
                Property::TopicAlias(_) if publish.topic.len() > KEY_BYTES_MAX => {
                    let text = format!("a topic above {KEY_BYTES_MAX} bytes cannot have an alias");
                    return Err(Failure::new(Reason::TOPIC_ALIAS_INVALID, text));
                }
                Property::TopicAlias(alias) => {
                    drop(self.aliases.insert(alias, publish.topic.into()));
                }
                _ => {}
            }
        }
        Ok(aliased)
    }

    #[inline]
    fn publish_with(
        &mut self,
        publish: &Publish<'_>,
        buffers: &mut Buffers,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        let clock = Some(self.client.endpoint.options.clock);
        let origin = Origin {
            options: &self.options,
            terms: &self.terms,
            clock,
        };
        if let Err(failure) = buffers.fill(publish, &origin) {
            return self.refuse(publish, failure, cx);
        }
        let properties = Properties::from_raw(&buffers.properties);
        let mut address = buffers.address(&self.options);
        address.stores = stores(publish);
        let endpoint = &self.client.endpoint;
        if endpoint.is_vhost_full()
            && self.is_refusable(publish)
            && let Some(text) = self
                .client
                .endpoint
                .refuse_if_vhost_is_full(&address, properties, cx)
        {
            let endpoint = &mut self.client.endpoint;
            endpoint.count_rejected(Rejection::NotStored, 1, &text);
            return self.answer_in_order(publish, Reason::QUOTA_EXCEEDED, cx);
        }
        if !self.client.may_start_publish(&address, properties, cx) {
            return Ok(Handled::Later);
        }
        if buffers.has_long_key()
            && !self
                .client
                .may_start_request(&[topic_need(&self.options.exchange, buffers)], cx)
        {
            return Ok(Handled::Later);
        }
        let Some(route) = self.choose_route(publish) else {
            return Ok(Handled::Later);
        };
        if route == Route::OnceRetained {
            message::native::mark_admitted(&mut buffers.native);
        }
        let properties =
            match self.check_message(buffers, publish.payload, route != Route::Direct, cx) {
                Ok(properties) => properties,
                Err(failure) => return self.refuse(publish, failure, cx),
            };
        if route == Route::OnceRetained {
            let address = buffers.address(&self.options);
            let size = address.parts(&properties, publish.payload).encoded_len();
            match self.fits_quota(publish, size as u64, cx) {
                None => return Ok(Handled::Later),
                Some(false) => return self.refuse_retained(publish, cx),
                Some(true) => {}
            }
        }
        // The store recognises the repeats of a persistent session, also after a failover.
        if publish.qos == QoS::ExactlyOnce
            && !self.await_release(publish.id)?
            && !self.terms.is_persistent
        {
            return self.answer_in_order(publish, Reason::SUCCESS, cx);
        }
        self.enqueue(publish, route, (buffers, &properties), cx)?;
        Ok(Handled::Now)
    }

    /// Whether the acknowledgement can say that the vhost is full. A publish at QoS 2 waits instead
    /// if it may repeat one that is already stored.
    fn is_refusable(&self, publish: &Publish<'_>) -> bool {
        match publish.qos {
            _ if !self.is_v5() => false,
            QoS::AtMostOnce => false,
            QoS::AtLeastOnce => true,
            QoS::ExactlyOnce => {
                let is_known = self.unconfirmed.unreleased.contains_key(&publish.id);
                // A retained one may already have asked its store for space.
                !(is_known || publish.dup || publish.retain || self.terms.is_persistent)
            }
        }
    }

    /// Records the identifier of a publish at QoS 2. Returns false for a repeat.
    fn await_release(&mut self, id: u16) -> Result<bool, Failure> {
        let unreleased = &mut self.unconfirmed.unreleased;
        match unreleased.get(&id) {
            Some(false) => Ok(false),
            Some(true) => Err(Failure::protocol(format!(
                "packet identifier {id} was reused before its PUBCOMP"
            ))),
            None if unreleased.len() >= INCOMING_MAX => {
                let text = format!("more than {INCOMING_MAX} publishes at QoS 2 await PUBREL");
                Err(Failure::new(Reason::RECEIVE_MAXIMUM_EXCEEDED, text))
            }
            None => Ok(unreleased.insert(id, false).is_none()),
        }
    }

    /// Checks the size and the permissions of a message, and returns its final AMQP properties.
    #[inline]
    pub(super) fn check_message<'b>(
        &mut self,
        converted: &'b Buffers,
        payload: &[u8],
        is_for_store: bool,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Cow<'b, [u8]>, Failure> {
        if converted.has_long_key() {
            let need = topic_need(&self.options.exchange, converted);
            self.client.check(need, cx)?;
        }
        let (endpoint, address) = (&mut self.client.endpoint, converted.address(&self.options));
        let too_large = |error| Failure {
            reason: Reason::PACKET_TOO_LARGE,
            ..Failure::from(error)
        };
        // Properties are stored in two forms, but no message may be larger than one from AMQP.
        let metadata =
            converted.properties.len() + converted.level_key.len() + address.native.len();
        let excess = metadata.saturating_sub(FRAME_MAX_BYTES_DEFAULT as usize);
        endpoint
            .check_size((payload.len() + excess) as u64)
            .map_err(too_large)?;
        let published = Properties::from_raw(&converted.properties);
        let intercepted = endpoint.validate(&address, published, None, cx)?;
        if is_for_store {
            cx.vhost(endpoint, address.exchange)?
                .exchange_to_publish(address.exchange)?;
        }
        let properties = intercepted.map_or_else(|| published.as_bytes().into(), Cow::Owned);
        if converted.level_key.is_empty() {
            return Ok(properties);
        }
        // The level key is added after the check, because topic permissions do not apply to it.
        let properties = converted.with_level_key(Properties::from_raw(&properties));
        Ok(message::hiding_bcc(properties, is_for_store).into())
    }

    #[inline]
    fn enqueue(
        &mut self,
        publish: &Publish<'_>,
        route: Route,
        (converted, properties): (&Buffers, &[u8]),
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        let (is_acknowledged, body) = (publish.qos != QoS::AtMostOnce, publish.payload);
        let store = (route != Route::Direct).then(|| self.store());
        let seq = (is_acknowledged || store.is_some()).then(|| self.await_confirm(publish, None));
        let mut address = converted.address(&self.options);
        address.mandatory = is_acknowledged && self.is_v5();
        let (endpoint, producer) = (&mut self.client.endpoint, &mut self.channel.producer);
        let properties = Properties::from_raw(properties);
        producer.wants_confirms = is_acknowledged;
        let routed = if let Some(store) = store {
            let (channel, incarnation) = (CHANNEL, producer.incarnation);
            let run = seq.map(|first| ConfirmRun {
                channel,
                incarnation,
                first,
                count: 1,
                spread: false,
            });
            let (message, batches) = (
                address.parts(properties.as_bytes(), body),
                &mut endpoint.publisher,
            );
            let batch = match route {
                Route::Retained => store.publish_retained(&message, run, batches, cx.work),
                _ => store.publish_once(publish.id, &message, run, batches, cx.work),
            };
            producer.batches_end = producer.batches_end.max(batch + 1);
            producer.account(&message, Fate::Store, endpoint, cx);
            producer.use_credit_of_route(&address, properties, endpoint, cx);
            PublishResult {
                batches: 1,
                ..PublishResult::default()
            }
        } else {
            producer.publish(&address, properties, body, seq, endpoint, cx)?
        };
        if endpoint.has_tracer() {
            let confirm = seq.map(|seq| (&mut self.channel.confirms.spans, seq));
            endpoint.start_publish_span(&address, (properties, body), routed, confirm);
        }
        if let Some(seq) = seq {
            self.channel.confirms.routed(seq, routed);
            if routed.batches == 0 {
                self.handle_confirms(cx)?;
            }
        }
        Ok(())
    }

    /// Reports a message that is not published, in its acknowledgement if that is possible.
    #[cold]
    fn refuse(
        &mut self,
        publish: &Publish<'_>,
        failure: Failure,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        self.unconfirmed.quota_check = None;
        let has_reason_code = self.is_v5() && publish.qos != QoS::AtMostOnce;
        let stays_open = match failure.reason {
            Reason::NOT_AUTHORIZED => !self.options.disconnect_on_unauthorized,
            Reason::TOPIC_NAME_INVALID | Reason::IMPLEMENTATION_ERROR => has_reason_code,
            _ => false,
        };
        if publish.qos == QoS::ExactlyOnce && self.unconfirmed.unreleased.contains_key(&publish.id)
        {
            // The first copy was accepted, and an error would free an identifier that is in use.
            return self.answer_in_order(publish, Reason::SUCCESS, cx);
        }
        self.client
            .endpoint
            .count_rejected(Rejection::Invalid, 1, &failure.text);
        if !stays_open {
            return Err(failure);
        }
        let reason = match publish.qos {
            QoS::AtMostOnce => Discard::AtMostOnce,
            _ => Discard::PublishFailed,
        };
        self.client.endpoint.counters().discards[reason] += u64::from(!has_reason_code);
        self.answer_in_order(publish, failure.reason, cx)
    }

    #[cold]
    fn refuse_retained(
        &mut self,
        publish: &Publish<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        self.client.endpoint.counters().discards[Discard::RetainedLimit] += 1;
        let text = "a publish was not stored: the store of retained messages is full";
        self.client
            .endpoint
            .count_rejected(Rejection::NotStored, 1, text);
        if self.is_v5() {
            return self.answer_in_order(publish, Reason::QUOTA_EXCEEDED, cx);
        }
        Err(Failure::new(Reason::QUOTA_EXCEEDED, text))
    }

    /// Acknowledges a publish that stores nothing, after all earlier publishes.
    fn answer_in_order(
        &mut self,
        publish: &Publish<'_>,
        reason: Reason,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        let seq = self.await_confirm(publish, Some(reason));
        let confirm = if reason.is_error() {
            Confirm::Refused
        } else {
            Confirm::Stored
        };
        self.channel.confirms.resolve(seq, confirm);
        self.handle_confirms(cx).map(|()| Handled::Now)
    }
}

fn stores(publish: &Publish<'_>) -> Stores {
    match publish.retain {
        true if publish.payload.is_empty() => Stores::Deletion,
        true => Stores::Message,
        false => Stores::OnlyCopies,
    }
}
