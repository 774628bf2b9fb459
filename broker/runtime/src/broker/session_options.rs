//! Derives the options that all sessions share from the configuration and the memory watermark.

use std::sync::Arc;

use warren_broker_core::client::{ChannelLimit, MemoryBudget, SessionOptions};
use warren_broker_core::endpoint::{EndpointOptions, Interceptors};
use warren_config::Config;

use super::alarms::Limits;
use super::logins::Logins;
use super::quotas::NodeQuotas;
use super::resources::limits;
use super::{Broker, events};

/// Partial messages and open transactions may use one part in `BUDGET_PARTS` of the memory
/// watermark before clients wait for each other. One connection may use one part in `OWN_PARTS`.
const BUDGET_PARTS: u64 = 8;
const OWN_PARTS: u64 = 4;

impl Broker {
    pub fn session_options(&self) -> &Arc<SessionOptions> {
        self.session_options.get_or_init(|| {
            // These options never change, so a temporary watermark must not affect them.
            let limits = limits(&self.config, self.resources.available_memory());
            let mut options = session_options(&self.config, &self.cluster_name(), limits);
            let tracer = self.traces.get().map(|it| Arc::clone(it) as _);
            let endpoint = Arc::make_mut(&mut options.endpoint);
            endpoint.tracer = tracer;
            endpoint.meters = Arc::<NodeQuotas>::clone(&self.quotas);
            Arc::new(SessionOptions {
                authenticator: Some(Arc::<Logins>::clone(&self.logins)),
                ..options
            })
        })
    }
}

fn session_options(config: &Config, cluster_name: &str, limits: Limits) -> SessionOptions {
    let defaults = SessionOptions::default();
    let part = |parts| usize::try_from(limits.memory / parts).unwrap_or(usize::MAX);
    // A connection can always send two messages of the maximum size.
    let own_min = config.max_message_size as usize * 2;
    let own = |max: usize| part(OWN_PARTS).min(max).max(own_min);
    let (timestamp, routing_node) = (
        config.channels.timestamp_interceptor,
        config.channels.routing_node_interceptor,
    );
    let endpoint = EndpointOptions {
        interceptors: timestamp.or(routing_node).map(|_| Interceptors {
            timestamp,
            routing_node,
            node_name: config.node_name.clone(),
        }),
        counts_nack: config.channels.delivery_limit_counts_nack,
        max_message_size: config.max_message_size,
        clock: events::now_millis,
        default_quotas: config.limits.quotas,
        ..EndpointOptions::default()
    };
    SessionOptions {
        endpoint: Arc::new(endpoint),
        default_prefetch: config.channels.default_consumer_prefetch,
        default_global_prefetch: config.channels.default_global_prefetch,
        memory_budget: Arc::new(MemoryBudget::new(part(BUDGET_PARTS))),
        content_bytes_max: own(defaults.content_bytes_max),
        transaction_bytes_max: own(defaults.transaction_bytes_max),
        cluster_name: cluster_name.into(),
        frame_max: config.connections.frame_max,
        initial_frame_max: config.initial_frame_max(),
        channel_max: config.connections.channel_max,
        session_max: config.connections.session_max,
        link_max: config.connections.link_max,
        permits_address_v1: config.connections.permits_address_v1,
        default_vhost: config.defaults.vhost.as_str().into(),
        node_name: config.node_name.as_str().into(),
        heartbeat: config.connections.heartbeat_secs,
        consumer_max_per_channel: config.channels.consumer_max_per_channel.unwrap_or(0),
        handshake_timeout_ms: config.connections.handshake_timeout,
        loopback_users: config.loopback_users.clone(),
        anonymous_login: config.anonymous_login(),
        channel_limit: config.limits.channels.map(ChannelLimit::new),
        mechanisms: config.mechanisms.clone(),
        amqp10_adds_anonymous: config.amqp10_adds_anonymous,
        version: env!("CARGO_PKG_VERSION").into(),
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_config::MemoryLimit;

    #[test]
    fn partial_messages_of_one_client_cannot_raise_the_memory_alarm() {
        let of = |memory: u64, max_message_size: u64| {
            let config = Config {
                memory_high_watermark: MemoryLimit::Absolute(memory << 20),
                max_message_size: max_message_size << 20,
                ..Config::default()
            };
            let options = session_options(&config, "", limits(&config, 1 << 40));
            assert_eq!(options.content_bytes_max, options.transaction_bytes_max);
            options.content_bytes_max >> 20
        };
        assert_eq!(of(400, 16), 100);
        assert_eq!(of(100_000, 16), 256);
        // A message of the maximum size can always be sent.
        assert_eq!(of(100, 500), 1000);
    }
}
