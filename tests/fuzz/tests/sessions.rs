//! Fuzzes a whole node with clients that complete the handshake and then send arbitrary methods,
//! corrupt frames or raw bytes, or disconnect.
//!
//! The node must keep running, send only valid frames, clean up after each client, and restart from
//! its disk.

use bytes::BytesMut;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use warren_broker_core::amqp10::Amqp10Session;
use warren_broker_core::client::SessionOptions;
use warren_broker_core::endpoint::EndpointOptions;
use warren_broker_core::ids::SessionId;
use warren_broker_core::mqtt::MqttSession;
use warren_broker_core::protocol::Protocol;
use warren_broker_core::stomp::StompSession;
use warren_broker_core::stream::StreamSession;
use warren_cluster_core::ids::{self, Instant, NodeId, Now, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::log::sim::SimDisk;
use warren_fuzz::bytes_up_to;
use warren_protocol::mqtt::Version;
use warren_protocol::{FrameKind, Method, frame, limits};
use warren_sim::node::{Node, Options, Phase};
use warren_sim::rng::Rng;
use warren_sim::trace::Trace;

mod amqp10_frames;
mod methods;
mod mqtt_packets;
mod stomp_frames;
mod stream_frames;

/// Enough rounds, 20 ms apart, for a healthy node to become idle.
const ROUNDS_MAX: usize = 2_000;

/// The unread rest of the fuzzer's input. It yields zeros after its end.
struct Choices<'a>(&'a [u8]);

impl<'a> Choices<'a> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else {
            return 0;
        };
        self.0 = rest;
        *first
    }

    fn below(&mut self, end: usize) -> usize {
        usize::from(self.byte()) % end
    }

    fn flag(&mut self) -> bool {
        self.byte() & 1 != 0
    }

    fn bytes(&mut self) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(usize::from(self.byte()).min(self.0.len()));
        self.0 = rest;
        taken
    }
}

/// A node and its clients.
struct World {
    protocol: Protocol,
    node: Node,
    disk: SimDisk,
    trace: Trace,
    now: Instant,
    clients: Vec<(SessionId, BytesMut)>,
    connected: u64,
}

impl World {
    fn new(protocol: Protocol) -> Self {
        let mut disk = SimDisk::new(1);
        let mut world = Self {
            node: Node::start(options(), &mut disk, 1).expect("a new disk"),
            protocol,
            disk,
            trace: Trace::new(false),
            now: Instant(1_000_000),
            clients: Vec::new(),
            connected: 0,
        };
        world.until(|node| node.phase() == Phase::Serving);
        for _ in 0..2 {
            world.connect();
        }
        world
    }

    fn connect(&mut self) {
        self.connected += 1;
        let mut out = BytesMut::new();
        let id = if self.protocol == Protocol::Stomp {
            stomp_frames::handshake(&mut out);
            let open = |client| Box::new(StompSession::new(client, Arc::default())) as _;
            self.node
                .open_client(self.now, self.connected, self.protocol, open)
        } else if self.protocol == Protocol::Stream {
            stream_frames::handshake(&mut out);
            let open = |client| Box::new(StreamSession::new(client, Arc::default())) as _;
            self.node
                .open_client(self.now, self.connected, self.protocol, open)
        } else if self.protocol == Protocol::Amqp10 {
            amqp10_frames::handshake(&mut out);
            self.node.open_client(
                self.now,
                self.connected,
                self.protocol,
                Amqp10Session::boxed,
            )
        } else if self.protocol == Protocol::Mqtt {
            let open = |client| Box::new(MqttSession::new(client, Arc::default())) as _;
            let id = self
                .node
                .open_client(self.now, self.connected, self.protocol, open);
            mqtt_packets::handshake(mqtt_version(id), self.connected, &mut out);
            id
        } else {
            methods::handshake(&mut out);
            self.node.open_session(self.now, self.connected)
        };
        self.clients.push((id, BytesMut::new()));
        self.send(self.clients.len() - 1, &out);
    }

    /// Reads the node's output for a client and responds to it. Closed channels are opened again.
    fn listen(&mut self, client: usize, count: usize) {
        let mut answers = BytesMut::new();
        let (id, heard) = &mut self.clients[client];
        self.node.take_bytes(*id, count, heard);
        if self.protocol == Protocol::Mqtt {
            mqtt_packets::answer(mqtt_version(*id), heard, &mut answers);
            return self.node.receive(*id, &answers);
        }
        if self.protocol == Protocol::Stomp {
            stomp_frames::answer(heard, &mut answers);
            return self.node.receive(*id, &answers);
        }
        if self.protocol == Protocol::Amqp10 {
            amqp10_frames::answer(heard, &mut answers);
            return self.node.receive(*id, &answers);
        }
        if self.protocol == Protocol::Stream {
            stream_frames::answer(heard, &mut answers);
            return self.node.receive(*id, &answers);
        }
        while let Some((frame, used)) =
            frame::parse(heard, limits::FRAME_MAX_BYTES_DEFAULT).expect("well-formed")
        {
            if frame.kind == FrameKind::Method {
                let method = Method::parse(frame.payload).expect("a method");
                methods::answer(&method, frame.channel, &mut answers);
            }
            let _ = heard.split_to(used);
        }
        self.node.receive(*id, &answers);
    }

    fn send(&mut self, client: usize, bytes: &[u8]) {
        let (id, _) = self.clients[client];
        self.node.receive(id, bytes);
        self.turn(client, 0);
    }

    fn turn(&mut self, client: usize, events_max: usize) {
        let (id, _) = self.clients[client];
        self.node.turn(id, self.now, events_max);
    }

    fn step(&mut self) {
        let now = Now {
            mono: self.now,
            wall: Time(1_700_000_000_000 + self.now.0 / 1000),
        };
        self.node
            .step(now, &mut self.disk, &mut self.trace)
            .expect("the lane lives");
    }

    fn complete(&mut self) -> bool {
        let completion = self.disk.complete_one();
        let is_one = completion.is_some();
        self.node.push(completion.map_or(Input::Tick, Input::Disk));
        is_one
    }

    /// Runs rounds until `is_done` holds.
    fn until(&mut self, is_done: impl Fn(&Node) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if is_done(&self.node) {
                return;
            }
            self.now = self.now.plus_millis(20);
            self.round();
        }
        panic!("no rest: {}", self.node.state());
    }

    /// Runs the disk, the lane, every session and every client once.
    fn round(&mut self) {
        while self.complete() {}
        self.step();
        while self.node.do_chores(self.now) {}
        for id in self.node.sessions() {
            self.node.turn(id, self.now, usize::MAX);
        }
        for client in 0..self.clients.len() {
            self.listen(client, usize::MAX);
        }
    }

    fn act(&mut self, choices: &mut Choices<'_>) {
        let client = choices.below(self.clients.len());
        let (protocol, (id, _)) = (self.protocol, &self.clients[client]);
        let version = mqtt_version(*id);
        let any = |choices: &mut Choices<'_>, out: &mut BytesMut| match protocol {
            Protocol::Mqtt => mqtt_packets::any(version, choices, out),
            Protocol::Amqp10 => amqp10_frames::any(choices, out),
            Protocol::Stomp => stomp_frames::any(choices, out),
            Protocol::Stream => stream_frames::any(choices, out),
            _ => methods::any(choices, out),
        };
        match choices.below(32) {
            0 | 1 => self.step(),
            2 => drop(self.complete()),
            3 => self.turn(client, choices.below(16)),
            4 => self.listen(client, 1 << choices.below(20)),
            5 => self.now = self.now.plus_millis(1 << choices.below(14)),
            6 => self.node.alarm(choices.flag().then_some("low on memory")),
            7 => self.send(client, choices.bytes()),
            8 => {
                let (id, _) = self.clients.swap_remove(client);
                self.node.disconnect(id, self.now);
                self.connect();
            }
            9 => drop(self.node.do_chores(self.now)),
            10 => {
                let mut out = BytesMut::new();
                any(choices, &mut out);
                if let Some(byte) = out.get_mut(usize::from(choices.byte())) {
                    *byte ^= choices.byte();
                }
                self.send(client, &out);
            }
            _ => {
                let mut out = BytesMut::new();
                any(choices, &mut out);
                self.send(client, &out);
            }
        }
        if choices.below(4) != 0 {
            self.round();
        }
        let client = client.min(self.clients.len() - 1);
        let (id, _) = self.clients[client];
        if self.node.has_closed(id) {
            self.clients.swap_remove(client);
            self.node.disconnect(id, self.now);
            self.connect();
        }
    }

    /// Disconnects all clients, stops the node and starts it again.
    fn end(mut self) {
        self.node.alarm(None);
        for (id, _) in std::mem::take(&mut self.clients) {
            self.node.disconnect(id, self.now);
        }
        self.until(|node| node.is_idle() && node.sessions().is_empty());
        self.node.stop();
        self.until(|node| node.phase() == Phase::Stopped);
        let second = Options {
            incarnations: Rc::new(Cell::new(1)),
            ..options()
        };
        Node::start(second, &mut self.disk, 2).expect("what it wrote");
    }
}

fn mqtt_version(id: SessionId) -> Version {
    [Version::V311, Version::V5, Version::V5][(id.0 % 3) as usize]
}

fn options() -> Options {
    let session = SessionOptions {
        // These limits are small enough for a few hundred bytes to reach them.
        endpoint: Arc::new(EndpointOptions {
            in_flight_bytes_max: 4096,
            ..EndpointOptions::default()
        }),
        held_bytes_max: 1024,
        content_bytes_max: 8192,
        transaction_bytes_max: 2048,
        outbox_bytes: 1024,
        ..SessionOptions::default()
    };
    Options {
        lane: lane::Options {
            segment_bytes: 64 << 10,
            checkpoint_bytes_min: 16 << 10,
            last_checkpoint_bytes_min: 1,
            ..lane::Options::new(NodeId(1), ids::Incarnation(1), 2)
        },
        session: Arc::new(session),
        founds: true,
        alone: true,
        replica: None,
        incarnations: Rc::default(),
    }
}

fn run(protocol: Protocol, bytes: &[u8]) {
    let mut choices = Choices(bytes);
    let mut world = World::new(protocol);
    while !choices.0.is_empty() {
        world.act(&mut choices);
    }
    world.end();
}

#[test]
fn sessions() {
    bolero::check!()
        .with_generator(bytes_up_to(4000))
        .for_each(|bytes: &Vec<u8>| run(Protocol::Amqp091, bytes));
}

/// During an alarm, an acknowledgement overtakes deferred frames. The disconnect replays them, and
/// a declaration among them needs the backend's permission.
#[test]
fn session_ends_if_its_disconnect_asks_the_backend() {
    let choices = [
        182, 72, 11, 160, 164, 120, 62, 2, 136, 200, 83, 44, 240, 111, 130, 20, 250, 167, 184, 165,
        251, 236, 24, 158, 90, 70, 234, 127, 220, 38, 237, 85, 243, 81, 183, 59, 224, 168, 60, 40,
        67, 225, 192, 253, 118, 95, 182, 13, 110, 158, 148, 191, 96, 175, 213, 55, 206, 12, 124,
        111, 225, 151, 100, 115, 194, 42, 93, 5, 121, 183, 75, 113, 174, 117, 187, 9, 169, 21, 73,
        183, 246, 202, 60,
    ];
    run(Protocol::Amqp091, &choices);
}

#[test]
fn amqp10_sessions() {
    bolero::check!()
        .with_generator(bytes_up_to(4000))
        .for_each(|bytes: &Vec<u8>| run(Protocol::Amqp10, bytes));
}

/// Decodes valid frames in which some bytes are replaced.
#[test]
fn amqp10_decoder() {
    bolero::check!()
        .with_generator(bytes_up_to(200))
        .for_each(|bytes: &Vec<u8>| amqp10_frames::decode_mutated(&mut Choices(bytes)));
}

#[test]
fn stomp_sessions() {
    bolero::check!()
        .with_generator(bytes_up_to(4000))
        .for_each(|bytes: &Vec<u8>| run(Protocol::Stomp, bytes));
}

#[test]
fn mqtt_sessions() {
    bolero::check!()
        .with_generator(bytes_up_to(4000))
        .for_each(|bytes: &Vec<u8>| run(Protocol::Mqtt, bytes));
}

#[test]
fn stream_sessions() {
    bolero::check!()
        .with_generator(bytes_up_to(4000))
        .for_each(|bytes: &Vec<u8>| run(Protocol::Stream, bytes));
}

#[test]
fn stream_sessions_with_fixed_seeds() {
    for seed in 0..16 {
        let mut rng = Rng::new(seed);
        let bytes = Vec::from_iter((0..3000).map(|_| rng.between(0, 255) as u8));
        run(Protocol::Stream, &bytes);
    }
}
