//! A client of any protocol, which stays with one node and reconnects after each failure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Buf as _;

use super::SECOND;
use crate::cluster::Cluster;
use crate::cluster::socket::Socket;
use crate::cluster::wire::{self, Event, Queue, Settings, Wire};

/// Clients publish and retry at random intervals up to this length.
const INTERVAL_MICROS_MAX: u64 = 2 * SECOND;
const CAMERA_INTERVAL_MICROS: u64 = SECOND / 4;
const HEARTBEAT_MICROS: u64 = 10 * SECOND;
const UNCONFIRMED_MAX: usize = 8;
const VISIT_PUBLISHES: u64 = 2;
const LARGE_BODY_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Publishes continually, and receives its own messages.
    Worker,
    /// A worker that opens a new connection after a few messages.
    Visitor,
    /// Receives the messages of all workers.
    Dashboard,
    /// Publishes large messages, and receives them itself.
    Recorder,
    /// Publishes large messages, which only a viewer receives.
    Camera,
    /// Receives all messages, and stops reading while the faults last.
    Viewer,
    /// Is offline while the workers' messages accumulate in its queue.
    Sleeper,
}

pub(super) struct Message {
    pub(super) topic: String,
    pub(super) published_at: u64,
}

/// The messages of a run, by their numbers.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) messages: Vec<Message>,
    /// The confirmed messages that the subscribers have not been told to expect yet.
    pub(super) newly_confirmed: Vec<usize>,
    pub(super) confirmed: u64,
    pub(super) delivered: u64,
}

struct Connection {
    socket: Socket,
    wire: Box<dyn Wire>,
    subscribed_at: Option<u64>,
    heartbeat_at: u64,
    published: u64,
    /// Message numbers by their position in the connection's publishes.
    unconfirmed: BTreeMap<u64, usize>,
}

pub(super) struct Client {
    pub(super) role: Role,
    pub(super) settings: Settings,
    pub(super) host: usize,
    pub(super) is_online: bool,
    pub(super) publishes: bool,
    pub(super) is_stalled: bool,
    /// The client is no bystander until this time.
    pub(super) affected_until: u64,
    connection: Option<Connection>,
    abandoned: Vec<Socket>,
    /// The time of the next connection attempt or publish.
    acts_at: u64,
    received: BTreeSet<usize>,
    /// The confirmed messages that have to arrive, each with the start of its wait.
    missing: BTreeMap<usize, u64>,
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { name, queue, .. } = &self.settings;
        write!(f, "{name} ({queue:?}) at host {}", self.host)
    }
}

impl Client {
    pub(super) fn new(role: Role, settings: Settings, host: usize) -> Self {
        Self {
            role,
            settings,
            host,
            is_online: true,
            publishes: false,
            is_stalled: false,
            affected_until: 0,
            connection: None,
            abandoned: Vec::new(),
            acts_at: 0,
            received: BTreeSet::new(),
            missing: BTreeMap::new(),
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.connection
            .as_ref()
            .is_some_and(|it| it.subscribed_at.is_some())
    }

    /// Whether the identity provider has yet to grant this connection's first permissions.
    pub(super) fn needs_provider(&self) -> bool {
        self.connection.as_ref().is_some_and(|it| {
            let has_no_confirm = it.published == it.unconfirmed.len() as u64;
            it.socket.is_external
                && (it.subscribed_at.is_none() || (self.publishes && has_no_confirm))
        })
    }

    /// Records that a confirmed message has to arrive, if the subscription guarantees that.
    pub(super) fn expect(&mut self, number: usize, message: &Message, now: u64) {
        let filter = &self.settings.filter;
        let is_match = match filter.strip_suffix('#') {
            Some(prefix) => message.topic.starts_with(prefix),
            None => message.topic == *filter,
        };
        let subscribed_at = self.connection.as_ref().and_then(|it| it.subscribed_at);
        let is_guaranteed = match self.settings.queue {
            Queue::Durable => true,
            // The queue of a stalled viewer drops its oldest messages.
            Queue::Private if self.role == Role::Viewer => false,
            Queue::Private => subscribed_at.is_some_and(|at| at < message.published_at),
            Queue::Lossy => false,
        };
        if is_match && is_guaranteed && !self.received.contains(&number) {
            // Another publisher may have waited for its own sick node.
            let is_own = message.topic == self.settings.topic;
            let since = if is_own { message.published_at } else { now };
            self.missing.insert(number, since);
        }
    }

    pub(super) fn missing(&self) -> impl ExactSizeIterator<Item = usize> {
        self.missing.keys().copied()
    }

    /// The start and the subject of the client's longest current wait.
    pub(super) fn wait(&self, ledger: &Ledger) -> Option<(u64, &'static str)> {
        let connection = self.connection.as_ref();
        let Some(connection) = connection.filter(|it| it.subscribed_at.is_some()) else {
            return self.is_online.then_some((self.acts_at, "its subscription"));
        };
        let unconfirmed = connection.unconfirmed.values().next();
        let lacks_credit = self.publishes && !connection.wire.has_credit();
        let waits = [
            unconfirmed.map(|it| (ledger.messages[*it].published_at, "a confirm")),
            self.missing.values().min().map(|it| (*it, "a delivery")),
            lacks_credit.then_some((self.acts_at, "credit")),
        ];
        waits.into_iter().flatten().min()
    }

    /// Fails if the broker has refused or disconnected the client.
    pub(super) fn turn(
        &mut self,
        cluster: &mut Cluster,
        ledger: &mut Ledger,
    ) -> Result<(), String> {
        self.abandoned.retain_mut(|it| it.pump(cluster));
        if !self.is_online {
            self.hang_up(cluster);
        } else if self.acts_at <= cluster.now {
            self.act(cluster, ledger);
        }
        self.exchange(cluster, ledger)
            .inspect_err(|_| self.hang_up(cluster))
    }

    fn act(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) {
        let Some(connection) = &mut self.connection else {
            return self.connect(cluster);
        };
        if !self.publishes || connection.subscribed_at.is_none() {
            return;
        }
        if self.role == Role::Visitor && connection.published == VISIT_PUBLISHES {
            if self.wait(ledger).is_none() {
                self.hang_up(cluster);
            }
        } else if connection.unconfirmed.len() < UNCONFIRMED_MAX && connection.wire.has_credit() {
            let number = ledger.messages.len();
            let name = &self.settings.name;
            cluster
                .trace
                .detail(|| format!("{name} publishes {number}"));
            ledger.messages.push(Message {
                topic: self.settings.topic.clone(),
                published_at: cluster.now,
            });
            let mut body = number.to_string().into_bytes();
            self.acts_at = cluster.now + cluster.rng.below(INTERVAL_MICROS_MAX);
            if matches!(self.role, Role::Camera | Role::Recorder) {
                self.acts_at = cluster.now + CAMERA_INTERVAL_MICROS;
                body.resize(LARGE_BODY_BYTES, b' ');
            }
            connection.published += 1;
            connection.unconfirmed.insert(connection.published, number);
            let output = &mut connection.socket.output;
            connection.wire.publish(connection.published, &body, output);
        }
    }

    fn connect(&mut self, cluster: &mut Cluster) {
        if !cluster.hosts[self.host].is_serving() {
            return;
        }
        let socket = Socket::open_at(
            cluster,
            self.host,
            self.settings.protocol,
            &self.settings.name,
        );
        self.connection = socket.map(|mut socket| Connection {
            wire: wire::connect(&self.settings, &mut socket.output),
            socket,
            subscribed_at: None,
            heartbeat_at: cluster.now + HEARTBEAT_MICROS,
            published: 0,
            unconfirmed: BTreeMap::new(),
        });
        self.acts_at = cluster.now;
    }

    fn hang_up(&mut self, cluster: &mut Cluster) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        connection.socket.closes_at = Some(cluster.now);
        self.abandoned.push(connection.socket);
        self.acts_at = cluster.now + cluster.rng.below(INTERVAL_MICROS_MAX);
        if self.settings.queue != Queue::Durable {
            self.missing.clear();
        }
    }

    fn exchange(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) -> Result<(), String> {
        let Some(connection) = &mut self.connection else {
            return Ok(());
        };
        let socket = &mut connection.socket;
        if connection.heartbeat_at <= cluster.now {
            connection.heartbeat_at = cluster.now + HEARTBEAT_MICROS;
            connection.wire.heartbeat(&mut socket.output);
        }
        let read_bytes = if self.is_stalled { 0 } else { usize::MAX };
        socket.pump_up_to(cluster, [usize::MAX, usize::MAX, read_bytes]);
        while let Some((size, event)) = connection.wire.read(&socket.input, &mut socket.output) {
            cluster.trace.bytes(&socket.input[..size]);
            socket.input.advance(size);
            let Some(event) = event else { continue };
            let name = &self.settings.name;
            cluster.trace.detail(|| format!("{name} gets {event:?}"));
            match event {
                Event::Subscribed => {
                    connection.subscribed_at = Some(cluster.now);
                    self.acts_at = cluster.now;
                }
                Event::Confirmed(first, last) => {
                    let confirmed = connection.unconfirmed.extract_if(first..=last, |_, _| true);
                    ledger.newly_confirmed.extend(confirmed.map(|it| it.1));
                }
                Event::Delivered(number) => {
                    ledger.delivered += 1;
                    self.received.insert(number);
                    self.missing.remove(&number);
                }
                Event::Failed(text) => return Err(text),
            }
        }
        if socket.is_closed() {
            return Err("the connection is closed".to_owned());
        }
        Ok(())
    }
}
