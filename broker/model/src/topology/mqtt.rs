//! Finds the queues that MQTT uses, and gives them the options that it needs.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_protocol::mqtt::QoS;

use super::binding::BindingRef;
use super::{Binding, Queue, Topology, Vhost};
use crate::definitions::mqtt::{self, MqttLimits, StoreLayout, StoreName, StoreOptions};
use crate::definitions::shard_choice::ShardChooser;
use crate::definitions::{BindingFields, DestinationKind, QueueOptions};

/// The number of session queues from which a vhost without stores gets its layout.
const SAMPLED_QUEUES: usize = 64;
/// Each store gets an equal share of the limit on sessions. With a lower limit than this, one of 64
/// stores would be full long before its vhost.
const WIDE_SESSIONS_MIN: u64 = 100_000;

impl Topology {
    pub fn set_mqtt_limits(&mut self, limits: MqttLimits) {
        self.mqtt_limits = limits;
    }

    /// The layout that a vhost's stores have, or will have. Imported session queues precede their
    /// stores and cannot move, so the layout must fit their shards.
    #[must_use]
    pub fn choose_mqtt_layout(&self, vhost: &str, chooser: &ShardChooser) -> StoreLayout {
        let present = self.vhost(vhost);
        if let Some(layout) = present.and_then(|it| it.mqtt_layout()) {
            return layout;
        }
        // Before cluster version 4, such a queue got any shard, so the majority decides.
        let queues = present.into_iter().flat_map(|it| it.queues.of_sessions());
        let sample = Vec::from_iter(queues.take(SAMPLED_QUEUES));
        let [narrow, wide] = StoreLayout::ALL.map(|layout| {
            let shard_of = |id: &[u8]| chooser.of_session(vhost, layout, id);
            let all = sample.iter();
            all.filter(|it| mqtt::client_of(&it.name).map(shard_of) == Some(it.row.shard))
                .count()
        });
        let may_be_large = self.mqtt_limits.sessions >= WIDE_SESSIONS_MIN;
        let prefers_wide = wide > narrow || (wide == narrow && may_be_large);
        match prefers_wide {
            true => StoreLayout::Wide,
            false => StoreLayout::Narrow,
        }
    }

    /// Adjusts the options that follow from a queue's arguments and policies.
    pub(super) fn adjust_for_mqtt(&self, queue: &Queue, options: &mut QueueOptions) {
        if options.stream.is_some() {
            return;
        }
        options.mqtt_store = queue.mqtt_store().map(|store| {
            let layout = self.vhost(&queue.vhost).and_then(|it| it.mqtt_layout());
            StoreOptions::new(
                store,
                layout.unwrap_or(StoreLayout::Narrow),
                &self.mqtt_limits,
            )
        });
        let is_session = mqtt::client_of(&queue.name).is_some();
        if is_session && let Some(expires) = queue.row.arguments.get("x-expires") {
            // RabbitMQ stores the session expiry in this argument, and a later CONNECT replaces it.
            options.expires_with_session =
                expires.as_i64().map(i64::unsigned_abs) == options.expires;
        }
        if !queue.is_declared_by_mqtt() {
            return;
        }

        if is_session {
            // MQTT requires that unacknowledged messages are resent in their original order,
            // however often the client reconnects.
            (options.quorum, options.max_priority, options.delayed_retry) = (false, None, None);
            (options.delivery_limit, options.consumer_timeout) = (None, None);
            options.grouping = None;
        }
        if (is_session || queue.name.starts_with(mqtt::SHARED_PREFIX))
            && options.max_length.is_none()
        {
            // A `slow-publish` queue has its own limit, and must not drop messages.
            let slows_at = self.vhost(&queue.vhost).and_then(|it| it.slows_at(queue));
            options.max_length = slows_at
                .is_none()
                .then_some(self.mqtt_limits.queued_messages);
        }
    }
}

impl Vhost {
    #[must_use]
    pub fn mqtt_store(&self, name: StoreName) -> Option<&Queue> {
        self.queue(&name.queue())
    }

    pub(super) fn mqtt_stores(&self) -> impl Iterator<Item = &Queue> {
        // One transaction creates all stores, so most vhosts need only one lookup.
        StoreLayout::Wide
            .stores()
            .map_while(|it| self.mqtt_store(it))
    }

    /// `None` until the vhost has its stores.
    #[must_use]
    pub fn mqtt_layout(&self) -> Option<StoreLayout> {
        let last_store = |layout: &StoreLayout| StoreName::Sessions(*layout as u8 - 1);
        let mut layouts = StoreLayout::ALL.into_iter();
        layouts.rfind(|it| self.mqtt_store(last_store(it)).is_some())
    }

    /// The store that has this client's session, if the client has one.
    #[must_use]
    pub fn session_store(&self, client_id: &[u8]) -> Option<&Queue> {
        // If a narrow vhost has the store that the wide layout selects, both layouts agree.
        let mut layouts = StoreLayout::ALL.into_iter().rev();
        layouts.find_map(|it| self.mqtt_store(it.store_of(client_id)))
    }

    /// Groups client ids by their [`Self::session_store`]. A vhost without stores has no groups.
    #[must_use]
    pub fn group_by_session_store<'i>(
        &self,
        client_ids: impl IntoIterator<Item = &'i Bytes>,
    ) -> Vec<(&Queue, Vec<Bytes>)> {
        let mut groups = BTreeMap::new();
        for id in client_ids {
            if let Some(store) = self.session_store(id) {
                let (_, ids) = groups.entry(store.id()).or_insert((store, Vec::new()));
                ids.push(id.clone());
            }
        }
        groups.into_values().collect()
    }

    pub fn session_stores(&self) -> impl Iterator<Item = &Queue> {
        StoreLayout::Wide
            .session_stores()
            .map_while(|it| self.mqtt_store(it))
    }

    /// Whether `accepts` is true for the source and the QoS of any binding of a session's queue.
    /// This runs per message, so it reads the bindings without decoding them.
    #[must_use]
    pub fn has_subscription(&self, queue: &Queue, accepts: impl Fn(&[u8], QoS) -> bool) -> bool {
        let mut bindings = self
            .bindings
            .of_destination(DestinationKind::Queue, &queue.name);
        while let Some(BindingRef { fields, .. }) = bindings.advance() {
            if accepts(fields.source, mqtt::subscribed_qos(fields.arguments)) {
                return true;
            }
        }
        false
    }

    /// The queue of the session that has a queue with this name on RabbitMQ.
    #[inline(never)]
    pub(super) fn addressed_session(&self, name: &[u8]) -> Option<&Queue> {
        let (client_id, qos) = mqtt::addressed_client(name)?;
        // A publisher that does not know the QoS may use both names, and expects one delivery.
        let has_qos = |it: QoS| it.min(QoS::AtLeastOnce) == qos;
        if let Some(queue) = self.queue(&mqtt::session_queue(client_id)) {
            return self
                .has_subscription(queue, |_, it| has_qos(it))
                .then_some(queue);
        }
        // The queue of the client's previous connection may still exist.
        let start = [mqtt::SESSION_PREFIX, client_id, b"-"].concat();
        let mut generated = self
            .bindings
            .of_queues_like(&start, mqtt::GENERATED_BYTES - 1);
        let (mut newest, mut found) = (None, None);
        while let Some(binding) = generated.advance() {
            // The queue of another client's persistent session can have a name of the same form.
            if Some(binding.version) > newest
                && has_qos(mqtt::subscribed_qos(binding.fields.arguments))
                && let Some(queue) = self.queue(binding.fields.destination)
                && queue.row.is_exclusive()
                && queue.is_declared_by_mqtt()
            {
                (newest, found) = (Some(binding.version), Some(queue));
            }
        }
        found
    }
}

impl Binding {
    /// The key that RabbitMQ binds for an MQTT filter with a dot. Warren's own binding has a slash
    /// in place of that dot, so only this key matches the messages of other protocols.
    #[must_use]
    pub fn flat_key(&self) -> Option<Vec<u8>> {
        self.borrowed().fields.flat_key()
    }
}

impl BindingFields<'_> {
    /// See [`Binding::flat_key`].
    pub(super) fn flat_key(&self) -> Option<Vec<u8>> {
        let (queue, key) = (self.destination, self.routing_key);
        let is_of_mqtt = self.destination_kind == DestinationKind::Queue
            && (mqtt::is_session_name(queue) || queue.starts_with(mqtt::SHARED_PREFIX));
        let flattened = key.iter().map(|it| if *it == b'/' { b'.' } else { *it });
        (is_of_mqtt && key.contains(&b'/')).then(|| flattened.collect())
    }
}

impl Queue {
    #[must_use]
    pub fn is_declared_by_mqtt(&self) -> bool {
        self.row.arguments.get(mqtt::MARKER).is_some()
    }

    /// The store that this queue is, if it is an internal queue with MQTT state.
    #[must_use]
    pub fn mqtt_store(&self) -> Option<StoreName> {
        StoreName::parse(&self.name)
    }
}
