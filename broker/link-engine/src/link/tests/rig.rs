//! Runs one link between two scripted brokers, in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use warren_broker_model::definitions::links::Component;
use warren_broker_model::definitions::{
    ApplyTo, BindingKey, DestinationKind, LinkState, ParameterRow, PolicyKey, PolicyKind,
    PolicyRow, VhostKey, VhostRow,
};
use warren_broker_model::topology::Topology;
use warren_cluster_core::ids::{Instant, Now, Time};
use warren_protocol::limits::FRAME_MAX_BYTES_DEFAULT;
use warren_protocol::methods::{
    BasicAck, BasicCancel, BasicCancelOk, BasicConsumeOk, BasicDeliver, BasicQosOk, ChannelClose,
    ChannelOpenOk, ConnectionCloseOk, ConnectionOpenOk, ConnectionStart, ConnectionTune,
    QueueDeclare, QueueDeclareOk,
};
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{
    FieldTable, FieldValue, FrameKind, LongStr, Method, Properties, ShortStr, Table, content, frame,
};

use crate::amqp::Wire;
use crate::journal::{StateWrite, Stored};
use crate::link::{Environment, Link, State};
use crate::plan::{self, Settings, Spec};
use crate::testing::{put, write};
use crate::{Effect, End};

const STEP_MILLIS: u64 = 10;
pub(super) const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The wall clock when a rig starts.
pub(super) const START_SECONDS: u64 = 1_000_000;

/// A broker that records what the link sends.
#[derive(Default)]
pub(super) struct Peer {
    pub(super) is_down: bool,
    /// It keeps its connection, but responds to nothing.
    pub(super) is_mute: bool,
    pub(super) is_rabbitmq: bool,
    /// It refuses a consumer with a priority.
    pub(super) is_stream: bool,
    /// The text of a 404 for every passive declare of a queue.
    pub(super) refusal: Option<&'static str>,
    /// The user may declare only server-named queues, even passively.
    pub(super) has_narrow_permissions: bool,
    /// Another connection has every exclusive queue that the link declares.
    pub(super) is_locked: bool,
    /// The queues, each with its number of other consumers.
    pub(super) queues: BTreeMap<String, u32>,
    pub(super) ready_messages: u32,
    pub(super) passive_declares: u32,
    pub(super) binds: u32,
    pub(super) exchange_binds: u32,
    /// The routing keys of those bindings.
    pub(super) bound_keys: BTreeSet<String>,
    /// It refuses `exchange.bind`.
    pub(super) lacks_exchange: bool,
    /// The `x-stream-offset` of each consumer.
    pub(super) consumers: Vec<Option<FieldValue>>,
    pub(super) acknowledged: u64,
    pub(super) nacks: u32,
    pub(super) publishes: u64,
    /// It confirms publishes only in [`Self::confirm_next`].
    pub(super) is_throttled: bool,
    unconfirmed: u64,
    last_tag: u64,
    output: BytesMut,
}

impl Peer {
    /// `offset` is that of a stream.
    pub(super) fn deliver(&mut self, offset: Option<i64>) {
        self.deliver_body(offset, b"body");
    }

    pub(super) fn deliver_body(&mut self, offset: Option<i64>, body: &[u8]) {
        self.last_tag += 1;
        let deliver = BasicDeliver {
            consumer_tag: ShortStr::EMPTY,
            delivery_tag: self.last_tag,
            redelivered: false,
            exchange: ShortStr::EMPTY,
            routing_key: ShortStr::EMPTY,
        };
        deliver.encode_frame(1, &mut self.output);
        let headers = offset.map(|it| FieldTable::new().with("x-stream-offset", it));
        let editor = Properties::EMPTY.edit();
        let properties = editor.headers_from(&headers.unwrap_or_default()).finish();
        let (properties, limit) = (Properties::from_raw(&properties), FRAME_MAX_BYTES_DEFAULT);
        content::encode(&mut self.output, 1, properties, body, limit);
    }

    pub(super) fn confirm_next(&mut self) {
        if self.unconfirmed > 0 {
            self.unconfirmed -= 1;
            self.last_tag += 1;
            let confirm = BasicAck {
                delivery_tag: self.last_tag,
                multiple: false,
            };
            confirm.encode_frame(1, &mut self.output);
        }
    }

    pub(super) fn time_out_consumer(&mut self) {
        if self.is_rabbitmq {
            return close_channel(406, "PRECONDITION_FAILED - timed out", &mut self.output);
        }
        let cancel = BasicCancel {
            consumer_tag: ShortStr::EMPTY,
            nowait: true,
        };
        cancel.encode_frame(1, &mut self.output);
    }

    fn exchange_bytes(&mut self, wire: &mut Wire) {
        if self.is_mute {
            return;
        }
        let mut input = wire.output.split();
        if input.starts_with(&PROTOCOL_HEADER[..]) {
            input.advance(PROTOCOL_HEADER.len());
            self.last_tag = 0;
            let platform = if self.is_rabbitmq { "Erlang" } else { "Warren" };
            let properties = FieldTable::new().with("platform", platform).to_bytes();
            let start = ConnectionStart {
                version_major: 0,
                version_minor: 9,
                server_properties: Table::from_raw(&properties),
                mechanisms: LongStr(b"PLAIN"),
                locales: LongStr(b"en_US"),
            };
            start.encode_frame(0, &mut self.output);
        }
        while let Some((frame, bytes)) = frame::parse(&input, u32::MAX).expect("is valid") {
            if frame.kind == FrameKind::Method {
                self.respond(&Method::parse(frame.payload).expect("is valid"));
            }
            input.advance(bytes);
        }
        wire.input.extend_from_slice(&self.output.split());
    }

    fn respond(&mut self, method: &Method<'_>) {
        let (out, consumer_tag) = (&mut self.output, ShortStr::EMPTY);
        match method {
            Method::ConnectionStartOk(_) => {
                let tune = ConnectionTune {
                    channel_max: 0,
                    frame_max: 0,
                    heartbeat: 0,
                };
                tune.encode_frame(0, out);
            }
            Method::ConnectionOpen(_) => ConnectionOpenOk.encode_frame(0, out),
            Method::ConnectionClose(_) => ConnectionCloseOk.encode_frame(0, out),
            Method::ChannelOpen(_) => ChannelOpenOk.encode_frame(1, out),
            Method::ConnectionTuneOk(_) | Method::ChannelCloseOk(_) => {}
            Method::QueueDeclare(it) => self.declare(it),
            Method::QueueBind(it) if !self.queues.contains_key(&it.queue.to_string()) => {
                close_channel(404, "NOT_FOUND - no queue", out);
            }
            Method::ExchangeBind(_) if self.lacks_exchange => {
                close_channel(404, "NOT_FOUND - no exchange", out);
            }
            Method::BasicConsume(it) => {
                let mut arguments = it.arguments.to_field_table().expect("is valid");
                if self.is_stream && arguments.get("x-priority").is_some() {
                    return close_channel(406, "invalid arg 'x-priority'", out);
                }
                self.consumers.push(arguments.remove("x-stream-offset"));
                BasicConsumeOk { consumer_tag }.encode_frame(1, out);
            }
            Method::BasicCancel(_) => BasicCancelOk { consumer_tag }.encode_frame(1, out),
            Method::BasicAck(it) => self.acknowledged = it.delivery_tag,
            Method::BasicNack(_) => self.nacks += 1,
            Method::BasicPublish(_) => {
                self.publishes += 1;
                self.unconfirmed += 1;
                if !self.is_throttled {
                    self.confirm_next();
                }
            }
            other => {
                if let Method::QueueDelete(it) = other {
                    self.queues.remove(&it.queue.to_string());
                }
                self.binds += u32::from(matches!(other, Method::QueueBind(_)));
                if let Method::ExchangeBind(it) = other {
                    self.exchange_binds += 1;
                    self.bound_keys.insert(it.routing_key.to_string());
                }
                // The link counts these responses, but does not tell them apart.
                BasicQosOk.encode_frame(1, out);
            }
        }
    }

    fn declare(&mut self, declare: &QueueDeclare<'_>) {
        let name = match declare.queue.to_string() {
            name if name.is_empty() => format!("amq.gen-{}", self.queues.len()),
            name => name,
        };
        if self.has_narrow_permissions && !name.starts_with("amq.gen") {
            return close_channel(403, "ACCESS_REFUSED", &mut self.output);
        }
        if self.is_locked && declare.exclusive {
            return close_channel(405, "RESOURCE_LOCKED", &mut self.output);
        }
        self.passive_declares += u32::from(declare.passive);
        let missing = (!self.queues.contains_key(&name)).then_some("NOT_FOUND - no queue");
        if let Some(text) = self.refusal.or(missing).filter(|_| declare.passive) {
            return close_channel(404, text, &mut self.output);
        }
        let declared = QueueDeclareOk {
            queue: ShortStr::truncated(&name),
            message_count: self.ready_messages,
            consumer_count: *self.queues.entry(name.clone()).or_default(),
        };
        declared.encode_frame(1, &mut self.output);
    }
}

fn close_channel(reply_code: u16, text: &'static str, output: &mut BytesMut) {
    let close = ChannelClose {
        reply_code,
        reply_text: ShortStr::from_static(text),
        class_id: 0,
        method_id: 0,
    };
    close.encode_frame(1, output);
}

pub(super) struct Rig {
    pub(super) topology: Topology,
    pub(super) source: Peer,
    pub(super) destination: Peer,
    /// The response to every store, instead of writing it.
    pub(super) store_failure: Option<Stored>,
    pub(super) warnings: Vec<String>,
    run: Option<(Link, Arc<Spec>)>,
    millis: u64,
}

impl Rig {
    pub(super) fn new() -> Self {
        let mut topology = Topology::new(0);
        let vhost = VhostKey { name: "/" }.encode();
        put(&mut topology, vhost, VhostRow::default().encode());
        Self {
            topology,
            source: Peer::default(),
            destination: Peer::default(),
            store_failure: None,
            warnings: Vec::new(),
            run: None,
            millis: 0,
        }
    }

    /// `None` deletes the parameter.
    pub(super) fn define(&mut self, component: Component, name: &str, keys: Option<FieldTable>) {
        let value = keys.map(|it| ParameterRow::new(it).encode());
        write(&mut self.topology, component.key("/", name).encode(), value);
    }

    /// Federates `amq.topic` from this upstream.
    pub(super) fn federate(&mut self, upstream: &str) {
        let key = PolicyKey {
            vhost: "/",
            kind: PolicyKind::User,
            name: "federate",
        };
        let policy = PolicyRow {
            pattern: "^amq.topic$".to_owned(),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: FieldTable::new().with("federation-upstream", upstream),
        };
        put(&mut self.topology, key.encode(), policy.encode());
    }

    /// Adds a binding to `amq.topic`.
    pub(super) fn bind(&mut self, routing_key: &[u8]) {
        let key = BindingKey {
            vhost: "/",
            source: b"amq.topic",
            destination: b"amq.fanout",
            destination_kind: DestinationKind::Exchange,
            routing_key,
            arguments: FieldTable::new(),
        };
        put(&mut self.topology, key.encode(), BindingKey::value());
    }

    /// Starts the only link of the definitions, and runs it for a second.
    pub(super) fn start(&mut self) {
        let mut links = plan::plan(&self.topology, &Settings::default()).links;
        let (_, spec) = links.pop_first().expect("has a link");
        let job = spec.job.clone().expect("is valid");
        let environment = Environment {
            cluster_name: "home".to_owned(),
            message_bytes_max: MESSAGE_BYTES_MAX as u64,
            inherited_offset: None,
        };
        let (topology, now) = (&self.topology, self.now());
        let link = Link::new((Arc::clone(&spec), job), environment, topology, now);
        self.run = Some((link, spec));
        self.run_for(1000);
    }

    pub(super) fn stop(&mut self) {
        self.link().stop();
        self.run_for(15_000);
        assert!(self.link().is_finished());
    }

    pub(super) fn link(&mut self) -> &mut Link {
        &mut self.run.as_mut().expect("has started").0
    }

    /// Asserts the link's state, and a part of its error.
    #[track_caller]
    pub(super) fn expect(&mut self, state: State, error: &str) {
        let found = self.link().state();
        assert!(found.0 == state && found.1.contains(error), "{found:?}");
    }

    /// The stored state of the link that was started last.
    pub(super) fn state(&self) -> Option<LinkState> {
        let (_, spec) = self.run.as_ref()?;
        Some(self.topology.link_state(&spec.key())?.1.clone())
    }

    pub(super) fn change_state(&mut self, change: impl FnOnce(&mut LinkState)) {
        let mut state = self.state().expect("has a state");
        change(&mut state);
        let (_, spec) = self.run.as_ref().expect("has started");
        put(&mut self.topology, spec.key().encode(), state.encode());
    }

    pub(super) fn run_for(&mut self, millis: u64) {
        for _ in 0..millis / STEP_MILLIS {
            self.millis += STEP_MILLIS;
            let (now, mut effects) = (self.now(), Vec::new());
            let (link, _) = self.run.as_mut().expect("has started");
            link.step(now, &self.topology, &mut effects);
            for (end, peer) in [
                (End::Source, &mut self.source),
                (End::Destination, &mut self.destination),
            ] {
                match link.wire(end) {
                    Some(_) if peer.is_down => link.lost(end, "cannot connect".to_owned()),
                    Some(wire) => peer.exchange_bytes(wire),
                    None => {}
                }
            }
            for effect in effects {
                match effect {
                    Effect::Store(store) => self.store(&store),
                    Effect::Warn(text) => self.warnings.push(text),
                    _ => {}
                }
            }
        }
    }

    fn store(&mut self, store: &StateWrite) {
        let stored = match self.store_failure {
            Some(failure) => failure,
            None if store.is_outdated(&self.topology) => Stored::Conflict,
            None => {
                let value = store.state.as_ref().map(LinkState::encode);
                Stored::At(write(&mut self.topology, store.key.encode(), value))
            }
        };
        self.link().stored(stored);
    }

    fn now(&self) -> Now {
        Now {
            mono: Instant(self.millis * 1000),
            wall: Time(START_SECONDS * 1000 + self.millis),
        }
    }
}
