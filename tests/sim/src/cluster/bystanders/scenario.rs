//! Derives the cluster and the clients of a run from its seed.

use std::sync::Arc;

use warren_broker_core::client::SessionOptions;
use warren_broker_core::endpoint::EndpointOptions;
use warren_broker_core::options::{MqttOptions, StompOptions};
use warren_broker_core::protocol::Protocol;
use warren_broker_core::shard::input::Window;
use warren_cluster_core::ids::{Incarnation, NodeId};
use warren_cluster_core::lane;

use super::SECOND;
use super::client::{Client, Role};
use super::faults::{Fault, Kind, ZONES};
use crate::cluster::run_options::RunOptions;
use crate::cluster::wire::{Queue, Settings};
use crate::rng::Rng;
use crate::run_options::any;

/// The limit of a subscriber's in-memory queue, and of each buffer on the way to its socket.
const BUFFER_BYTES: u32 = 64 << 10;
/// A node raises its memory alarm if its in-memory queues hold more than this.
pub(super) const WATERMARK_BYTES: u64 = 8 * BUFFER_BYTES as u64;

pub(super) const PROTOCOLS: [Protocol; 4] = [
    Protocol::Amqp091,
    Protocol::Amqp10,
    Protocol::Mqtt,
    Protocol::Stomp,
];
const SUBSCRIBERS: [(Protocol, Queue); 4] = [
    (Protocol::Mqtt, Queue::Lossy),
    (Protocol::Mqtt, Queue::Private),
    (Protocol::Stomp, Queue::Private),
    (Protocol::Amqp10, Queue::Private),
];

/// All timeouts have their real defaults, because pauses depend on them. Only sizes are smaller.
pub(super) fn run_options(rng: &mut Rng) -> RunOptions {
    let nodes = if rng.permille(40) {
        10
    } else {
        any(rng, &[3, 3, 3, 5])
    };
    let endpoint = EndpointOptions::default();
    RunOptions {
        nodes,
        zones: ZONES as u64,
        lane: lane::Options {
            segment_bytes: 256 << 10,
            checkpoint_bytes_min: 64 << 10,
            ..lane::Options::new(NodeId(1), Incarnation(1), nodes.div_ceil(2) as u32)
        },
        session: Arc::new(SessionOptions {
            outbox_bytes: BUFFER_BYTES as usize,
            link_backlog_bytes_max: BUFFER_BYTES.into(),
            endpoint: Arc::new(EndpointOptions {
                window: Window {
                    bytes: BUFFER_BYTES.into(),
                    ..endpoint.window
                },
                ..endpoint
            }),
            ..SessionOptions::default()
        }),
        mqtt: Arc::new(MqttOptions {
            prefetch: 16,
            clean_queue_bytes_max: BUFFER_BYTES,
            ..MqttOptions::default()
        }),
        stomp: Arc::new(StompOptions {
            backlog_bytes_max: BUFFER_BYTES.into(),
            ..StompOptions::default()
        }),
        fence_after_millis: 10_000,
        sweep_micros: SECOND,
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

/// Each node has a worker, and each protocol has workers on at least two nodes.
pub(super) fn clients(rng: &mut Rng, hosts: usize, faults: &[Fault]) -> Vec<Client> {
    let mut clients = Vec::new();
    let mut add = |role, kind, host| clients.push(client(role, clients.len(), kind, host));
    let durable = PROTOCOLS.map(|it| (it, Queue::Durable));
    let all_hosts = Vec::from_iter(0..hosts);
    let first = any(rng, &all_hosts);
    for number in 0..hosts.max(2 * durable.len()) {
        add(
            Role::Worker,
            durable[number % durable.len()],
            (first + number) % hosts,
        );
    }
    for kinds in [durable, SUBSCRIBERS] {
        add(Role::Visitor, any(rng, &kinds), any(rng, &all_hosts));
    }
    for host in faults.iter().map(|it| it.host).chain([first]) {
        if rng.permille(700) {
            add(Role::Dashboard, any(rng, &SUBSCRIBERS), host);
        }
    }
    if let Some(fault) = faults.iter().find(|it| it.kind == Kind::StalledSubscriber) {
        // AMQP 1.0 would report the messages as unroutable while the viewer reconnects.
        let protocol = any(rng, &[Protocol::Amqp091, Protocol::Mqtt, Protocol::Stomp]);
        add(
            Role::Camera,
            (protocol, Queue::Durable),
            any(rng, &all_hosts),
        );
        add(Role::Viewer, any(rng, &SUBSCRIBERS), fault.host);
    }
    let is_narrow = |it: &&Fault| matches!(it.kind, Kind::SlowLink | Kind::BlackHole);
    if let Some(fault) = faults.iter().find(is_narrow) {
        add(Role::Recorder, any(rng, &durable), fault.host);
        add(Role::Recorder, any(rng, &durable), fault.peer);
    }
    if rng.permille(300) {
        add(Role::Sleeper, any(rng, &durable), any(rng, &all_hosts));
    }
    clients
}

fn client(role: Role, number: usize, (protocol, queue): (Protocol, Queue), host: usize) -> Client {
    let name = format!("{role:?}-{number}-{protocol:?}").to_lowercase();
    let own = match role {
        Role::Recorder => format!("archive.{number}"),
        _ => format!("site.work.{number}"),
    };
    let settings = Settings {
        filter: match role {
            Role::Worker | Role::Visitor | Role::Camera | Role::Recorder => own.clone(),
            Role::Dashboard | Role::Sleeper => "site.work.#".to_owned(),
            Role::Viewer => "site.#".to_owned(),
        },
        topic: if role == Role::Camera {
            "site.video".to_owned()
        } else {
            own
        },
        name,
        protocol,
        queue,
    };
    Client::new(role, settings, host)
}
