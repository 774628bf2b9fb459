//! Derives the link, its two ends and its faults from the seed.

use std::sync::Arc;

use warren_broker_core::client::SessionOptions;
use warren_broker_core::definitions::links::Declaration;
use warren_cluster_core::ids::{Incarnation, NodeId};
use warren_cluster_core::lane;
use warren_protocol::methods::{ExchangeDeclare, QueueBind, QueueDeclare};
use warren_protocol::{FieldTable, FieldValue, Method, ShortStr, Table};

use super::{HOME, REMOTE};
use crate::cluster::run_options::RunOptions;
use crate::rng::Rng;
use crate::run_options::any;

/// Publishers send to the exchange `IN`. A queue or stream at the source is named `FROM`.
pub(super) const IN: &str = "in";
pub(super) const FROM: &str = "from";
/// The destination is the queue `TO`, or the exchange `OUT` with the queues `TO` and `SLOW`.
pub(super) const OUT: &str = "out";
pub(super) const TO: &str = "to";
pub(super) const SLOW: &str = "slow";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    Queue,
    Exchange,
    /// With its `x-stream-offset`, if it has one.
    Stream(Option<&'static str>),
    FederatedExchange,
    FederatedQueue,
}

/// What is special about the destination.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Obstacle {
    None,
    /// A queue has `reject-publish` and a slow consumer.
    Full,
    /// The queue is declared only after the first messages were published.
    Late,
    /// The queue has `x-expires`, and no consumer until the end.
    Expiring,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) source: Source,
    /// The index of the source's cluster. The destination is in the other one.
    pub(super) source_site: usize,
    pub(super) nodes: [u64; 2],
    pub(super) has_exchange: bool,
    pub(super) obstacle: Obstacle,
    pub(super) is_migration: bool,
    pub(super) keeps_order: bool,
    pub(super) prefetch: u16,
    pub(super) messages: u32,
    /// The planned stops and moves of the link.
    pub(super) stops: u64,
    /// Crashes, pauses, partitions and broken connections.
    pub(super) faults: u64,
    /// The bytes that each of the link's sockets sends per round. A small number splits a burst of
    /// publishes, so that a full queue can refuse one and accept the next.
    pub(super) round_bytes: usize,
    /// Whether the source and the destination speak AMQP 1.0.
    pub(super) uses_amqp10: [bool; 2],
}

impl Scenario {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let scenario = Self::draw_any(rng);
        if scenario.source != Source::Queue || !rng.permille(300) {
            return scenario;
        }
        // Independent choices would rarely stop a link that holds refused messages, in a run
        // without any fault that excuses a failed delivery or a changed order.
        Self {
            has_exchange: false,
            obstacle: Obstacle::Full,
            prefetch: 20,
            messages: 200,
            stops: 4,
            faults: 0,
            ..scenario
        }
    }

    fn draw_any(rng: &mut Rng) -> Self {
        let starts = [None, Some("next"), Some("first"), Some("last"), Some("1s")];
        let stream = Source::Stream(any(rng, &starts));
        let source = any(
            rng,
            &[
                Source::Queue,
                Source::Queue,
                Source::Queue,
                Source::Exchange,
                stream,
                stream,
                Source::FederatedExchange,
                Source::FederatedExchange,
                Source::FederatedQueue,
            ],
        );
        let is_shovel = !matches!(source, Source::FederatedExchange | Source::FederatedQueue);
        let has_exchange = source == Source::FederatedExchange || (is_shovel && rng.permille(300));
        let faults = any(rng, &[0, 0, 1, 3, 6]);
        let mut obstacles = vec![Obstacle::None, Obstacle::Full];
        if is_shovel && !has_exchange {
            obstacles.push(Obstacle::Full);
            // `last` refers to the time of the first consumer, which waits for the destination.
            obstacles.extend((source != Source::Stream(Some("last"))).then_some(Obstacle::Late));
            obstacles.extend((faults == 0).then_some(Obstacle::Expiring));
        }
        Self {
            source,
            source_site: if is_shovel && rng.permille(400) {
                HOME
            } else {
                REMOTE
            },
            nodes: [any(rng, &[1, 3, 3]), any(rng, &[1, 1, 3])],
            has_exchange,
            obstacle: any(rng, &obstacles),
            is_migration: is_shovel && rng.permille(400),
            keeps_order: is_shovel && rng.permille(400),
            prefetch: any(rng, &[1, 5, 20, 100]),
            messages: any(rng, &[30, 100, 200]),
            stops: any(rng, &[0, 1, 4]),
            faults,
            round_bytes: any(rng, &[50, usize::MAX]),
            uses_amqp10: [false; 2],
        }
        .with_protocols(is_shovel, rng)
    }

    /// An AMQP 1.0 end declares nothing.
    fn with_protocols(mut self, is_shovel: bool, rng: &mut Rng) -> Self {
        let can_receive = matches!(self.source, Source::Queue | Source::Stream(_));
        let can_send = is_shovel && self.obstacle != Obstacle::Expiring;
        self.uses_amqp10 = [can_receive, can_send].map(|it| it && rng.permille(400));
        self
    }

    pub(super) fn is_stream(&self) -> bool {
        matches!(self.source, Source::Stream(_))
    }

    /// Whether the shovel's lock keeps the order after a failure of its source connection.
    pub(super) fn is_locked(&self) -> bool {
        self.keeps_order && !self.uses_amqp10[0] && !self.is_stream()
    }

    pub(super) fn shovel_name(&self) -> &'static str {
        if self.is_migration {
            "migrate:from"
        } else {
            "shovel"
        }
    }

    fn uris(&self, site: usize) -> FieldValue {
        let remote =
            |host| format!("amqp://guest:guest@host{host}?heartbeat=1&connection_timeout=2000");
        match site {
            HOME => "amqp://".into(),
            _ => Vec::from_iter((0..self.nodes[REMOTE]).map(|it| remote(it).into())).into(),
        }
    }

    pub(super) fn shovel(&self) -> FieldTable {
        let keys = FieldTable::new()
            .with("src-uri", self.uris(self.source_site))
            .with("dest-uri", self.uris(1 - self.source_site))
            .with("src-prefetch-count", i32::from(self.prefetch))
            .with("dest-keep-order", self.keeps_order)
            .with("dest-predeclared", true)
            .with("reconnect-delay", 1);
        let keys = match self.source {
            Source::Exchange => keys.with("src-exchange", IN),
            _ if self.uses_amqp10[0] => keys
                .with("src-protocol", "amqp10")
                .with("src-address", format!("/queues/{FROM}")),
            _ => keys.with("src-queue", FROM),
        };
        let keys = match self.source {
            Source::Stream(Some(offset)) => keys.with(
                "src-consumer-args",
                FieldTable::new().with("x-stream-offset", offset),
            ),
            _ => keys,
        };
        if self.uses_amqp10[1] {
            let address = match self.has_exchange {
                true => format!("/exchanges/{OUT}"),
                false => format!("/queues/{TO}"),
            };
            return keys
                .with("dest-protocol", "amqp10")
                .with("dest-address", address);
        }
        match self.has_exchange {
            true => keys.with("dest-exchange", OUT),
            false => keys.with("dest-queue", TO),
        }
    }

    pub(super) fn upstream(&self) -> FieldTable {
        FieldTable::new()
            .with("uri", self.uris(REMOTE))
            .with("exchange", IN)
            .with("queue", FROM)
            .with("prefetch-count", i32::from(self.prefetch))
            .with("reconnect-delay", 1)
    }

    pub(super) fn source_declarations(&self) -> Vec<Declaration> {
        let arguments = match self.source {
            Source::Exchange | Source::FederatedExchange => return vec![exchange(IN)],
            Source::Stream(_) => FieldTable::new().with("x-queue-type", "stream"),
            // Without faults, the link must not cause a single failed delivery.
            Source::Queue | Source::FederatedQueue => FieldTable::new()
                .with("x-queue-type", "quorum")
                .with("x-delivery-limit", if self.faults == 0 { 0 } else { -1 }),
        };
        vec![exchange(IN), queue(FROM, &arguments), bind(FROM, IN)]
    }

    /// The destination queues, each with whether it refuses messages.
    pub(super) fn destination_queues(&self) -> Vec<(&'static str, bool)> {
        match (self.has_exchange, self.obstacle == Obstacle::Full) {
            (true, true) => vec![(TO, false), (SLOW, true)],
            (_, is_full) => vec![(TO, is_full)],
        }
    }

    pub(super) fn destination_declarations(&self) -> Vec<Declaration> {
        let mut declarations = vec![exchange(OUT)];
        for (name, is_limited) in self.destination_queues() {
            let arguments = match (is_limited, self.obstacle) {
                (true, _) => FieldTable::new()
                    .with("x-max-length", 8)
                    .with("x-overflow", "reject-publish"),
                (_, Obstacle::Expiring) => FieldTable::new().with("x-expires", 3000),
                _ => FieldTable::new(),
            };
            declarations.extend([queue(name, &arguments), bind(name, OUT)]);
        }
        declarations
    }

    /// The real defaults, and none of the clients of an ordinary run.
    pub(super) fn run_options(&self, site: usize, rng: &mut Rng) -> RunOptions {
        RunOptions {
            nodes: self.nodes[site],
            lane: lane::Options {
                segment_bytes: 256 << 10,
                ..lane::Options::new(NodeId(1), Incarnation(1), rng.between(1, 2) as u32)
            },
            session: Arc::new(SessionOptions {
                cluster_name: ["home", "remote"][site].into(),
                ..SessionOptions::default()
            }),
            fence_after_millis: 10_000,
            sweep_micros: 1_000_000,
            skew_millis: 0,
            publishers: 0,
            consumers: 0,
            getters: 0,
            churners: 0,
            auto_delete_clients: 0,
            callers: 0,
            owners: 0,
            ..RunOptions::draw(rng)
        }
    }
}

fn exchange(name: &'static str) -> Declaration {
    Declaration::new(&Method::ExchangeDeclare(ExchangeDeclare {
        exchange: ShortStr::from_static(name),
        kind: ShortStr::from_static("fanout"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: Table::EMPTY,
    }))
}

fn queue(name: &'static str, arguments: &FieldTable) -> Declaration {
    Declaration::new(&Method::QueueDeclare(QueueDeclare {
        queue: ShortStr::from_static(name),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::from_raw(&arguments.to_bytes()),
    }))
}

fn bind(queue: &'static str, exchange: &'static str) -> Declaration {
    Declaration::new(&Method::QueueBind(QueueBind {
        queue: ShortStr::from_static(queue),
        exchange: ShortStr::from_static(exchange),
        routing_key: ShortStr::EMPTY,
        nowait: false,
        arguments: Table::EMPTY,
    }))
}
