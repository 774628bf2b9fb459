//! A test node with sessions, a topology, a lane without a log, and a manual clock.

mod driver;

use core::net::{IpAddr, Ipv4Addr};
use std::any::Any;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::DerefMut;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::ids::{Instant, NodeId, ShardId};
use warren_cluster_core::rows::{
    Change, Committed, Propagated, RowKey, Transaction, Version, Write,
};
use warren_protocol::methods::{
    BasicPublish, ChannelOpen, ConnectionClose, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk,
};
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{
    ContentHeader, FieldTable, FrameKind, LongStr, Method, Properties, ShortStr, Table, content,
    frame,
};

use crate::amqp091::Session;
use crate::auth::external::Inquiry;
use crate::client::{Client, ClientSession, SessionOptions};
use crate::definitions::shard_choice::QueueShards;
use crate::definitions::{
    BindingKey, DestinationKind, ExchangeKey, ExchangeKind, ExchangeRow, IncarnationRow, Owner,
    PermissionKey, PermissionRow, QueueKey, QueueKind, QueueRow, UserKey, UserRow, VhostKey,
    VhostRow,
};
use crate::dispatch::policy_updates::PolicyUpdates;
use crate::dispatch::reply_address::ReplyAddress;
use crate::dispatch::work::{DirectReply, Item, Work};
use crate::endpoint::event::Event;
use crate::endpoint::{EndpointOptions, Env, Peer, ReplyDirectory};
use crate::ids::{QueueId, SessionId, Token};
use crate::node::{self, Destination, Driver, LaneInput, LaneOutputs, NodeTask, Notice};
use crate::operations::NodeIncarnation;
use crate::operations::cleanups::Cleanup;
use crate::protocol::Protocol;
use crate::shard::input::Input;
use crate::topology::Topology;

use super::lane::Lane;

pub(crate) const HOME: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: 1,
};

/// The reply addresses that the test has registered, and an unreachable node.
#[derive(Default)]
struct Directory(Vec<ReplyAddress>, Option<NodeId>);

impl ReplyDirectory for Directory {
    fn alive(&self, address: ReplyAddress) -> bool {
        self.0.contains(&address)
    }

    fn reaches(&self, node: NodeId) -> bool {
        self.1 != Some(node)
    }
}

/// A client's end of a connection.
pub(crate) struct Socket {
    pub(crate) session: Box<dyn ClientSession>,
    /// Input that the session has not consumed.
    unread: Vec<u8>,
    /// Output that the client has received.
    received: BytesMut,
}

/// The node.
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) topology: Topology,
    pub(crate) options: SessionOptions,
    replies: Directory,
    pub(crate) lane: Lane,
    clients: Vec<Socket>,
    /// Events that have not been passed to their sessions yet.
    events: VecDeque<(SessionId, Event)>,
    /// While this is set, batches and requests are kept in `waiting`.
    pub(crate) hold: bool,
    pub(crate) shards: Box<dyn QueueShards>,
    /// While this is set, batches are kept in `waiting`, and requests are still handled.
    pub(crate) is_disk_full: bool,
    /// While this is set, changes of definitions are kept in `waiting`.
    holds_transactions: bool,
    /// The end of the lease on the definitions.
    pub(crate) definitions_valid_until: Instant,
    pub(crate) disk_wait_millis: u64,
    propagated: Propagated,
    pub(crate) waiting: VecDeque<(SessionId, Item)>,
    /// Unanswered lookups on other nodes, as client, node and token.
    pub(crate) catching_up: Vec<(usize, NodeId, Token)>,
    /// Unanswered questions to a backend.
    pub(crate) inquiries: Vec<Inquiry>,
    pub(crate) will_reviews: Vec<crate::dispatch::wills::WillReview>,
    /// The inputs that were sent to shards, formatted.
    pub(crate) asked: Vec<String>,
    /// Events for sessions that the test drives itself.
    pub(crate) other_events: Vec<Event>,
    /// The cleanups that a real node would run.
    pub(crate) cleanups: Vec<Cleanup>,
    missed_copies: node::MissedCopies,
    staged_topology: Option<node::StagedTopology>,
    sweep: PolicyUpdates,
}

impl World {
    /// A node with vhost `/`, user `guest` and the queues q1 (shard 1), q2 (shard 2), q3 (shard 1).
    pub(crate) fn new() -> Self {
        let now = Instant(1_000_000);
        let shards = [ShardId(1), ShardId(2), ShardId::queues_of(HOME.node)];
        let mut world = Self {
            now,
            topology: Topology::new(7),
            options: SessionOptions::default(),
            replies: Directory::default(),
            lane: Lane::new(HOME.node, &shards, now),
            clients: Vec::new(),
            events: VecDeque::new(),
            hold: false,
            shards: Box::new(2),
            is_disk_full: false,
            holds_transactions: false,
            definitions_valid_until: Instant(u64::MAX),
            disk_wait_millis: 0,
            propagated: Propagated::ALL,
            waiting: VecDeque::new(),
            catching_up: Vec::new(),
            inquiries: Vec::new(),
            will_reviews: Vec::new(),
            asked: Vec::new(),
            other_events: Vec::new(),
            cleanups: Vec::new(),
            missed_copies: node::MissedCopies::default(),
            staged_topology: None,
            sweep: PolicyUpdates::default(),
        };
        world.put(
            VhostKey { name: "/" }.encode(),
            VhostRow::default().encode(),
        );
        world.put(
            VhostKey { name: "closed" }.encode(),
            VhostRow::default().encode(),
        );
        world.user("guest", ".*");
        world.queue("q1", 1);
        world.queue("q2", 2);
        world.queue("q3", 1);
        world
    }

    pub(crate) fn endpoint_options(&mut self) -> &mut EndpointOptions {
        Arc::make_mut(&mut self.options.endpoint)
    }

    pub(crate) fn env(&self) -> Env<'_> {
        Env {
            topology: &self.topology,
            replies: &self.replies,
            shards: &*self.shards,
            home: HOME,
            definitions_valid_until: self.definitions_valid_until,
            disk_wait_millis: self.disk_wait_millis,
            propagated: self.propagated,
        }
    }

    /// Writes a row, updates the shards' queues, and returns the row's version.
    pub(crate) fn put(&mut self, row: RowKey, value: Bytes) -> Version {
        self.write(Write::Put { row, value })
    }

    pub(crate) fn write(&mut self, write: Write) -> Version {
        self.transact(&Transaction {
            preconditions: Vec::new(),
            writes: vec![write],
        })
    }

    /// Applies a transaction whose preconditions hold, and returns the version of its first row.
    pub(crate) fn transact(&mut self, transaction: &Transaction) -> Version {
        let mut outputs = LaneOutputs::default();
        let shard = ShardId::DEFINITIONS;
        let committed = self.lane.transact(shard, transaction, &mut outputs);
        self.take(outputs);
        self.finish_sweep();
        match committed {
            Committed::Yes { first } => first,
            Committed::Conflict { .. } => panic!("the preconditions hold"),
        }
    }

    /// Installs a snapshot of the definitions that has the same rows at this version.
    pub(crate) fn restore(&mut self, version: Version) {
        self.take(LaneOutputs {
            changes: vec![(ShardId::DEFINITIONS, Vec::new())],
            restored: Some(version),
            ..LaneOutputs::default()
        });
        self.finish_sweep();
    }

    fn finish_sweep(&mut self) {
        loop {
            let mut work = Work::default();
            self.sweep.step(&self.topology, &mut work);
            self.hand_over(node::NODE, work);
            if !self.sweep.is_busy() {
                return;
            }
        }
    }

    pub(crate) fn user(&mut self, name: &str, pattern: &str) {
        // Salt and hash of `guest`, SHA-256.
        let row = UserRow {
            password_hash: super::handshake::guest_hash(),
            ..UserRow::default()
        };
        self.put(UserKey { name }.encode(), row.encode());
        let permission = PermissionRow {
            configure: pattern.to_owned(),
            write: pattern.to_owned(),
            read: pattern.to_owned(),
        };
        let key = PermissionKey {
            user: name,
            vhost: "/",
        };
        self.put(key.encode(), permission.encode());
    }

    /// Writes a node's incarnation, as serving clients or as fenced.
    pub(crate) fn incarnations(&mut self, node: NodeId, fenced: bool) {
        let incarnation = 1;
        let incarnation = IncarnationRow {
            incarnation,
            fenced,
        };
        let Write::Put { row, value } = incarnation.put(node) else {
            panic!("a life is put");
        };
        self.put(row, value);
    }

    pub(crate) fn queue(&mut self, name: &str, shard: u32) -> QueueId {
        self.queue_of(name, shard, None)
    }

    pub(crate) fn queue_of(&mut self, name: &str, shard: u32, owner: Option<Owner>) -> QueueId {
        let row = QueueRow {
            kind: QueueKind::Classic,
            durable: true,
            auto_delete: false,
            owner: owner.map(Box::new),
            shard: ShardId(shard),
            created: None,
            home: None,
            arguments: FieldTable::new(),
        };
        let key = QueueKey {
            vhost: "/",
            name: name.as_bytes(),
        };
        QueueId(self.put(key.encode(), row.encode()).0)
    }

    pub(crate) fn exchange(&mut self, name: &str, kind: ExchangeKind, internal: bool) {
        let row = ExchangeRow {
            kind,
            durable: true,
            auto_delete: false,
            internal,
            arguments: FieldTable::new(),
        };
        let key = ExchangeKey {
            vhost: "/",
            name: name.as_bytes(),
        };
        self.put(key.encode(), row.encode());
    }

    pub(crate) fn bind(&mut self, source: &str, queue: &str, key: &str) {
        let binding = BindingKey {
            vhost: "/",
            source: source.as_bytes(),
            destination: queue.as_bytes(),
            destination_kind: DestinationKind::Queue,
            routing_key: key.as_bytes(),
            arguments: FieldTable::new(),
        };
        self.put(binding.encode(), Bytes::from_static(&[1]));
    }

    /// Sends an input directly to a shard.
    pub(crate) fn send_input(&mut self, shard: ShardId, input: Input) {
        self.step(LaneInput::Machine { shard, input });
    }

    fn send_to_all_sessions(&mut self, event: &Event) {
        let sessions = self.clients.iter().map(|it| it.session.id());
        let events = sessions.map(|session| (session, event.clone()));
        self.events.extend(events);
    }

    fn step(&mut self, input: LaneInput) {
        let mut outputs = LaneOutputs::default();
        self.lane.step(self.now, input, &mut outputs);
        self.take(outputs);
    }

    /// Processes the lane's outputs, and everything that follows from them.
    pub(crate) fn take(&mut self, mut outputs: LaneOutputs) {
        let mut follow_ups = VecDeque::new();
        node::handle_outputs(self, &mut outputs, &mut follow_ups);
        while let Some(input) = follow_ups.pop_front() {
            self.lane.step(self.now, input, &mut outputs);
            node::handle_outputs(self, &mut outputs, &mut follow_ups);
        }
        while let Some((session, event)) = self.events.pop_front() {
            let client = session.0 as usize - 1;
            if client < self.clients.len() {
                self.event(client, event);
            } else {
                self.other_events.push(event);
            }
        }
    }

    /// Accepts a connection, without starting the handshake.
    pub(crate) fn accept(&mut self) -> usize {
        self.accept_with(Protocol::Amqp091, Session::new)
    }

    /// Accepts a connection of any protocol.
    pub(crate) fn accept_with<S: ClientSession>(
        &mut self,
        protocol: Protocol,
        open: impl FnOnce(Client) -> S,
    ) -> usize {
        let number = self.clients.len();
        let peer = Peer {
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 50_000,
            tls: false,
        };
        let options = Arc::new(self.options.clone());
        let id = SessionId(number as u64 + 1);
        let client = Client::new(options, protocol, id, peer, self.now, 99 + number as u128);
        self.clients.push(Socket {
            session: Box::new(open(client)),
            unread: Vec::new(),
            received: BytesMut::new(),
        });
        number
    }

    /// A client that has completed the handshake and opened channel 1.
    pub(crate) fn connect(&mut self) -> usize {
        self.connect_as("guest")
    }

    pub(crate) fn connect_as(&mut self, user: &str) -> usize {
        let client = self.login(user);
        self.send(client, 1, ChannelOpen);
        assert_eq!(self.said(client), ["1 channel.open-ok()"]);
        client
    }

    pub(crate) fn login(&mut self, user: &str) -> usize {
        let client = self.accept();
        self.bytes(client, &PROTOCOL_HEADER);
        self.start_ok(client, user, "guest");
        let tune_ok = ConnectionTuneOk {
            channel_max: 2047,
            frame_max: 131_072,
            heartbeat: 0,
        };
        self.send(client, 0, tune_ok);
        let virtual_host = ShortStr::from_static("/");
        self.send(client, 0, ConnectionOpen { virtual_host });
        let said = self.said(client);
        assert_eq!(
            said.last().map(String::as_str),
            Some("0 connection.open-ok()"),
            "{said:?}"
        );
        client
    }

    pub(crate) fn start_ok(&mut self, client: usize, user: &str, password: &str) {
        let capabilities = FieldTable::new()
            .with("authentication_failure_close", true)
            .with("consumer_cancel_notify", true)
            .with("connection.blocked", true);
        let properties = FieldTable::new()
            .with("connection_name", "test")
            .with("capabilities", capabilities)
            .to_bytes();
        let response = format!("\0{user}\0{password}");
        let start_ok = ConnectionStartOk {
            client_properties: Table::from_raw(&properties),
            mechanism: ShortStr::from_static("PLAIN"),
            response: LongStr(response.as_bytes()),
            locale: ShortStr::from_static("en_US"),
        };
        self.send(client, 0, start_ok);
    }

    pub(crate) fn session(&mut self, client: usize) -> &mut dyn ClientSession {
        &mut *self.clients[client].session
    }

    /// The session with its own type, for tests of its internal state.
    pub(crate) fn typed<S: ClientSession>(&mut self, client: usize) -> &mut S {
        let session: &mut dyn Any = self.session(client);
        session.downcast_mut().expect("has this type")
    }

    pub(crate) fn send<'a>(&mut self, client: usize, channel: u16, method: impl Into<Method<'a>>) {
        let mut out = BytesMut::new();
        method.into().encode_frame(channel, &mut out);
        self.bytes(client, &out);
    }

    pub(crate) fn publish(&mut self, client: usize, channel: u16, key: &str, body: &str) {
        let bytes = publish_frames(channel, "", key, Properties::EMPTY, body.as_bytes());
        self.bytes(client, &bytes);
    }

    /// Adds input from a client, and lets the session consume it.
    pub(crate) fn bytes(&mut self, client: usize, bytes: &[u8]) {
        self.clients[client].unread.extend_from_slice(bytes);
        self.read(client);
    }

    fn read(&mut self, client: usize) {
        loop {
            let mut work = Work::default();
            let Socket {
                session, unread, ..
            } = &mut self.clients[client];
            if !session.wants_read() || unread.is_empty() {
                break;
            }
            let env = Env {
                topology: &self.topology,
                replies: &self.replies,
                shards: &*self.shards,
                home: HOME,
                definitions_valid_until: self.definitions_valid_until,
                disk_wait_millis: self.disk_wait_millis,
                propagated: self.propagated,
            };
            let consumed = session.handle_bytes(self.now, &env, unread, &mut work);
            assert!(consumed <= unread.len());
            unread.drain(..consumed);
            let is_stuck = consumed == 0 && session.wants_read();
            let id = session.id();
            self.hand_over(id, work);
            self.settle_down();
            if is_stuck {
                break;
            }
        }
    }

    /// Bytes that the session has left in the driver's buffer.
    pub(crate) fn unread(&self, client: usize) -> usize {
        self.clients[client].unread.len()
    }

    pub(crate) fn event(&mut self, client: usize, event: Event) {
        let mut work = Work::default();
        let env = Env {
            topology: &self.topology,
            replies: &self.replies,
            shards: &*self.shards,
            home: HOME,
            definitions_valid_until: self.definitions_valid_until,
            disk_wait_millis: self.disk_wait_millis,
            propagated: self.propagated,
        };
        let session = &mut self.clients[client].session;
        session.handle_event(self.now, &env, event, &mut work);
        let id = session.id();
        self.hand_over(id, work);
    }

    pub(crate) fn disconnect(&mut self, client: usize) {
        let mut work = Work::default();
        let env = Env {
            topology: &self.topology,
            replies: &self.replies,
            shards: &*self.shards,
            home: HOME,
            definitions_valid_until: self.definitions_valid_until,
            disk_wait_millis: self.disk_wait_millis,
            propagated: self.propagated,
        };
        let session = &mut self.clients[client].session;
        session.handle_disconnect(self.now, &env, &mut work);
        let id = session.id();
        self.hand_over(id, work);
        self.settle_down();
    }

    /// Advances the clock, and runs the timers that are due.
    pub(crate) fn wait_ms(&mut self, ms: u64) {
        self.now = self.now.plus_millis(ms);
        let mut outputs = LaneOutputs::default();
        self.lane.pass(self.now, &mut outputs);
        self.take(outputs);
        for at in 0..self.clients.len() {
            let mut work = Work::default();
            let env = Env {
                topology: &self.topology,
                replies: &self.replies,
                shards: &*self.shards,
                home: HOME,
                definitions_valid_until: self.definitions_valid_until,
                disk_wait_millis: self.disk_wait_millis,
                propagated: self.propagated,
            };
            let session = &mut self.clients[at].session;
            if session.timeout().is_some_and(|due| due <= self.now) {
                session.handle_timeout(self.now, &env, &mut work);
                let id = session.id();
                self.hand_over(id, work);
            }
        }
        self.settle_down();
    }

    /// Passes input from a client that does not read, and returns the number of bytes consumed.
    pub(crate) fn bytes_without_reading(&mut self, client: usize, bytes: &[u8]) -> usize {
        let env = Env {
            topology: &self.topology,
            replies: &self.replies,
            shards: &*self.shards,
            home: HOME,
            definitions_valid_until: self.definitions_valid_until,
            disk_wait_millis: self.disk_wait_millis,
            propagated: self.propagated,
        };
        let session = &mut self.clients[client].session;
        session.handle_bytes(self.now, &env, bytes, &mut Work::default())
    }

    /// Runs the session's timers without writing its output.
    pub(crate) fn time_passes(&mut self, client: usize) {
        let env = Env {
            topology: &self.topology,
            replies: &self.replies,
            shards: &*self.shards,
            home: HOME,
            definitions_valid_until: self.definitions_valid_until,
            disk_wait_millis: self.disk_wait_millis,
            propagated: self.propagated,
        };
        let session = &mut self.clients[client].session;
        session.handle_timeout(self.now, &env, &mut Work::default());
    }

    /// Submits the work that was held back.
    pub(crate) fn release(&mut self) {
        self.hold = false;
        self.holds_transactions = false;
        while let Some((id, item)) = self.waiting.pop_front() {
            self.item(id, item);
        }
        self.settle_down();
        for client in 0..self.clients.len() {
            self.read(client);
        }
    }

    /// Acts as if another node lacked all definitions until [`Self::release`].
    pub(crate) fn delay_propagation(&mut self) {
        self.propagated = Propagated::default();
        self.holds_transactions = true;
    }

    pub(crate) fn hand_over(&mut self, id: SessionId, work: Work) {
        for item in work.items {
            let is_held = match item {
                Item::Propose { .. } => self.is_disk_full,
                Item::Transact { .. } => self.holds_transactions,
                _ => false,
            };
            if self.hold || is_held {
                self.waiting.push_back((id, item));
            } else {
                self.item(id, item);
            }
        }
    }

    pub(crate) fn item(&mut self, id: SessionId, item: Item) {
        match &item {
            Item::Request { input, .. } => self.asked.push(format!("{input:?}")),
            Item::FetchRows { node, token } => {
                let client = id.0 as usize - 1;
                self.catching_up.push((client, *node, *token));
            }
            _ => {}
        }
        match node::destination_of(id, item) {
            Destination::Lane(input) => self.step(input),
            Destination::Backend(work) => match *work {
                node::BackendWork::Inquiry(it) => self.inquiries.push(*it),
                node::BackendWork::WillReview(it) => self.will_reviews.push(*it),
            },
            Destination::Audit(_) => {}
            Destination::Session(DirectReply { address, message }) => {
                let client = address.session.0 as usize - 1;
                self.event(client, Event::DirectReply { address, message });
            }
        }
    }

    /// Pumps and writes until there is no more progress.
    fn settle_down(&mut self) {
        loop {
            let mut moved = false;
            for at in 0..self.clients.len() {
                let mut work = Work::default();
                let env = Env {
                    topology: &self.topology,
                    replies: &self.replies,
                    shards: &*self.shards,
                    home: HOME,
                    definitions_valid_until: self.definitions_valid_until,
                    disk_wait_millis: self.disk_wait_millis,
                    propagated: self.propagated,
                };
                let Socket {
                    session, received, ..
                } = &mut self.clients[at];
                session.pump(self.now, &env, &mut work);
                let id = session.id();
                let outbox = session.outbox();
                while !outbox.is_empty() {
                    let mut slices = [IoSlice::new(&[]); 8];
                    let used = outbox.fill(&mut slices);
                    let written: usize = slices[..used].iter().map(|slice| slice.len()).sum();
                    for slice in &slices[..used] {
                        received.extend_from_slice(slice);
                    }
                    outbox.advance(written);
                    moved = true;
                }
                moved |= !work.items.is_empty();
                self.hand_over(id, work);
            }
            if !moved {
                return;
            }
        }
    }

    /// Takes the frames that the client has received, each as `channel method`, followed by the
    /// body if it has one.
    pub(crate) fn said(&mut self, client: usize) -> Vec<String> {
        self.settle_down();
        let received = self.clients[client].received.split();
        let mut rest = &received[..];
        let mut said: Vec<String> = Vec::new();
        while !rest.is_empty() {
            let (frame, used) = frame::parse(rest, 131_072)
                .expect("well-formed")
                .expect("whole");
            match frame.kind {
                FrameKind::Method => {
                    let method = Method::parse(frame.payload).expect("a method");
                    let method = method.to_string().replace("\\'", "'");
                    said.push(format!("{} {method}", frame.channel));
                }
                FrameKind::Header => {
                    ContentHeader::parse(frame.payload).expect("a header");
                    said.last_mut().expect("behind a method").push_str(" = ");
                }
                FrameKind::Body => {
                    let text = String::from_utf8_lossy(frame.payload);
                    said.last_mut().expect("behind a header").push_str(&text);
                }
                FrameKind::Heartbeat => said.push("heartbeat".to_owned()),
            }
            rest = &rest[used..];
        }
        said
    }

    /// Takes the bytes that the client has received.
    pub(crate) fn raw(&mut self, client: usize) -> BytesMut {
        self.settle_down();
        self.clients[client].received.split()
    }

    pub(crate) fn lose(&mut self, node: NodeId) {
        self.replies.1 = Some(node);
    }

    /// Makes a direct reply-to address live.
    pub(crate) fn enlist(&mut self, address: ReplyAddress) {
        self.replies.0.push(address);
    }
}

/// The frames of a publish and its content.
pub(crate) fn publish_frames(
    channel: u16,
    exchange: &str,
    key: &str,
    properties: Properties<'_>,
    body: &[u8],
) -> BytesMut {
    publish_flagged(channel, (exchange, key), (false, false), properties, body)
}

/// As [`publish_frames`], with `mandatory` and `immediate`.
pub(crate) fn publish_flagged(
    channel: u16,
    (exchange, key): (&str, &str),
    (mandatory, immediate): (bool, bool),
    properties: Properties<'_>,
    body: &[u8],
) -> BytesMut {
    let mut out = BytesMut::new();
    let publish = BasicPublish {
        exchange: ShortStr::truncated(exchange),
        routing_key: ShortStr::truncated(key),
        mandatory,
        immediate,
    };
    publish.encode_frame(channel, &mut out);
    content::encode(&mut out, channel, properties, body, 131_072);
    out
}

/// A normal connection.close from a client.
pub(crate) fn connection_close() -> ConnectionClose<'static> {
    ConnectionClose {
        reply_code: 200,
        reply_text: ShortStr::truncated("bye"),
        class_id: 0,
        method_id: 0,
    }
}

pub(crate) fn short(text: &str) -> ShortStr<'_> {
    ShortStr::truncated(text)
}
