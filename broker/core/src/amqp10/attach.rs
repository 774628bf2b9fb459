//! `attach`: creates or refuses a link.

use bytes::BytesMut;
use warren_protocol::amqp10::{
    Attach, DeliveryState, Detach, Map, Role, Source, Symbol, Symbols, Target, TargetKind, Value,
    address, condition, frame, settle_mode,
};

use super::Amqp10Session;
use super::address::MANAGEMENT;
use super::consume::{Attaching, Consumer, Origin, Sender};
use super::fault::Stop;
use super::link::{Kind, Link, LinkState, delete_own_queue};
use super::publish::{Destination, Receiver};
use super::send::MemoryQueue;
use super::session::Handle;
use crate::auth::access::{Access, Resource};
use crate::client::{Channel, Need, stream_filters};
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::dispatch::reply_address::{self, ReplyAddress};
use crate::endpoint::consumer::Subscription;
use crate::endpoint::context::StepContext;
use crate::endpoint::short;
use crate::message::filter;

const OUTCOMES: Symbols<'_> = Symbols::of(&[
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
]);
const FILTERS: Symbols<'_> = Symbols::of(&["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"]);
const TEMPORARY: Symbols<'_> = Symbols::of(&["temporary-queue"]);
/// The capability of a dynamic source that asks for direct reply-to.
const VOLATILE: &str = "rabbitmq:volatile-queue";
const UNTIL_DETACH: Option<Symbol<'_>> = Some(Symbol("link-detach"));
/// The encoded properties of a management link.
const PAIRED: &[u8] = b"\xc1\x0a\x02\xa3\x06paired\x41";
/// The most bytes that a link's name may have.
const LINK_NAME_BYTES_MAX: usize = 2048;

impl Amqp10Session {
    pub(super) fn handle_attach(
        &mut self,
        channel: u16,
        attach: &Attach<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let (handle, max) = (attach.handle, self.handle_max());
        if handle > max {
            let text = format!("link handle {handle} exceeds handle-max ({max})");
            return Err(Stop::session(condition::FRAMING_ERROR, text));
        }
        if self.sessions.require(channel)?.handle(handle) != Handle::Free {
            let text = format!("link handle {handle} is in use");
            return Err(Stop::session(condition::HANDLE_IN_USE, text));
        }
        let link = match self.open_link(channel, attach, cx) {
            Ok(link) => Ok(link),
            Err(Stop::Link(fault)) => Err(fault),
            Err(other) => return Err(other),
        };
        let own_queue = self.setup.take().and_then(|it| it.own_queue);
        match link {
            Ok(mut link) => {
                let session = self.sessions.require(channel)?;
                session.set_handle(handle, Handle::Link(link.state.number()));
                session.publishers += u32::from(link.is_publisher());
                link.state.own_queue = own_queue;
                self.client.endpoint.counters().channels_opened += 1;
                self.links.insert(link);
            }
            Err(fault) => {
                delete_own_queue(own_queue, &mut self.client, cx);
                self.sessions
                    .require(channel)?
                    .set_handle(handle, Handle::Detaching);
                self.write_attach(channel, &answer_to(attach))?;
                let error = Some(fault.error());
                frame::encode(
                    self.client.out(),
                    channel,
                    &Detach {
                        handle,
                        closed: true,
                        error,
                    },
                );
            }
        }
        Ok(())
    }

    fn open_link(
        &mut self,
        session: u16,
        attach: &Attach<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Link, Stop> {
        check_supported(attach)?;
        let number = self.links.next_number().ok_or_else(|| {
            Stop::link(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "the connection has 65535 links",
            )
        })?;
        let mut state = LinkState {
            channel: Channel::new(number, &mut self.client),
            session,
            handle: attach.handle,
            name: attach.name.into(),
            address: "".into(),
            delivery_count: 0,
            credit: 0,
            owes_flow: false,
            own_queue: None,
            is_due: false,
        };
        let kind = match attach.role {
            Role::Sender => Kind::Receiving(self.open_receiver(&mut state, attach, cx)?),
            Role::Receiver => Kind::Sending(self.open_sender(&mut state, attach, cx)?),
        };
        Ok(Link { state, kind })
    }

    fn open_receiver(
        &mut self,
        state: &mut LinkState,
        attach: &Attach<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Receiver, Stop> {
        let mut target = match attach.target {
            Some(TargetKind::Node(target)) => target,
            _ => Target::default(),
        };
        let destination = self.resolve_target(&target, cx)?;
        (state.delivery_count, state.owes_flow) =
            (attach.initial_delivery_count.unwrap_or(0), true);
        match &destination {
            Destination::Queue { name, .. } if target.dynamic => {
                state.address = address::queue(name).into();
                target.address = Some(&state.address);
                (target.expiry_policy, target.capabilities) = (UNTIL_DETACH, TEMPORARY);
            }
            _ => state.address = target.address.unwrap_or_default().into(),
        }
        let receiver = Receiver::new(destination);
        let answer = Attach {
            source: attach.source,
            target: Some(TargetKind::Node(target)),
            max_message_size: Some(receiver.size_max(&self.client) as u64),
            properties: Map::parse(PAIRED).filter(|_| !receiver.is_publisher()),
            ..answer_to(attach)
        };
        self.write_attach(state.session, &answer)?;
        Ok(receiver)
    }

    fn open_sender(
        &mut self,
        state: &mut LinkState,
        attach: &Attach<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Sender, Stop> {
        let missing = || Stop::link(condition::NOT_FOUND, "the link has no source");
        let asked = attach.source.ok_or_else(missing)?;
        let is_volatile = asked.dynamic && asked.capabilities.contains(VOLATILE);
        if !is_volatile && asked.address != Some(MANAGEMENT) {
            let consumer = self.open_consumer(state, attach, &asked, cx)?;
            return Ok(Sender::new(
                Origin::Queue(consumer),
                attach.max_message_size,
            ));
        }
        if attach.snd_settle_mode == Some(settle_mode::UNSETTLED) {
            let text = "replies are sent settled, so snd-settle-mode must not be unsettled";
            return Err(Stop::link(condition::INVALID_FIELD, text));
        }
        let (mut queue, mut source) = (MemoryQueue::default(), Source::default());
        state.address = MANAGEMENT.into();
        if is_volatile {
            let endpoint = &mut self.client.endpoint;
            let own = ReplyAddress {
                session: endpoint.id,
                channel: state.number(),
                nonce: reply_address::nonce(endpoint.random.next_u64()),
            };
            queue.reply_nonce = Some(own.within(endpoint.vhost_name()).nonce);
            self.client.wire.replies_changed = true;
            state.address = address::queue(reply_address::address_text(own).as_bytes()).into();
            (source.dynamic, source.expiry_policy) = (true, UNTIL_DETACH);
            source.capabilities = Symbols::of(&[VOLATILE]);
        }
        source.address = Some(&state.address);
        let answer = Attach {
            snd_settle_mode: Some(settle_mode::SETTLED),
            source: Some(source),
            target: attach.target,
            properties: Map::parse(PAIRED).filter(|_| !is_volatile),
            ..answer_to(attach)
        };
        self.write_attach(state.session, &answer)?;
        Ok(Sender::new(Origin::Memory(queue), attach.max_message_size))
    }

    fn open_consumer(
        &mut self,
        state: &mut LinkState,
        attach: &Attach<'_>,
        asked: &Source<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Consumer, Stop> {
        let acknowledges = attach.snd_settle_mode != Some(settle_mode::SETTLED);
        let name = self.resolve_source(asked, acknowledges, cx)?;
        let need = Need::Resource(Access::Read, Resource::Queue(&name));
        Stop::wait_unless(self.client.may_start_request(&[need], cx))?;
        let queue = self.client.endpoint.readable_queue(cx, &name)?;
        let (mut stream, mut applied) = (None, BytesMut::new());
        if queue.is_stream {
            check_stream_source(asked)?;
            let found = stream_filters::subscription(asked.filter);
            let found = found.map_err(|it| Stop::link(condition::INVALID_FIELD, it))?;
            (stream, applied) = (Some(found.0), found.1);
        } else {
            check_queue_source(asked)?;
        }
        let mut source = Source {
            filter: Map::parse(&applied),
            default_outcome: Some(DeliveryState::Released),
            outcomes: OUTCOMES,
            dynamic: asked.dynamic,
            ..Source::default()
        };
        state.address = asked.address.unwrap_or_default().into();
        if asked.dynamic {
            state.address = address::queue(&name).into();
            (source.expiry_policy, source.capabilities) = (UNTIL_DETACH, TEMPORARY);
        }
        source.address = Some(&state.address);
        let answer = Attach {
            source: Some(source),
            target: attach.target,
            offered_capabilities: if queue.is_stream {
                FILTERS
            } else {
                Symbols::default()
            },
            ..answer_to(attach)
        };
        let acceptance = self.encode_attach(state.session, &answer)?;
        let refusal = self.encode_attach(state.session, &answer_to(attach))?;
        let settings = subscription(attach);
        let is_settled = settings.auto_ack;
        let (consumers, endpoint) = (&mut state.channel.consumers, &mut self.client.endpoint);
        let (holder, token) = match stream {
            Some(stream) => consumers.attach_to_stream(queue, (settings, stream), endpoint, cx),
            None => consumers.attach(queue, settings, endpoint, cx),
        };
        Ok(Consumer::new(
            holder,
            is_settled,
            queue.is_stream,
            Attaching {
                token,
                queue: name,
                acceptance,
                refusal,
            },
        ))
    }

    fn encode_attach(&self, channel: u16, answer: &Attach<'_>) -> Result<BytesMut, Stop> {
        let mut out = BytesMut::new();
        frame::encode(&mut out, channel, answer);
        if out.len() > self.client.wire.frame_max as usize {
            let text = format!(
                "an attach frame of {} bytes exceeds max-frame-size",
                out.len()
            );
            return Err(Stop::connection(condition::FRAME_SIZE_TOO_SMALL, text));
        }
        Ok(out)
    }

    fn write_attach(&mut self, channel: u16, answer: &Attach<'_>) -> Result<(), Stop> {
        let encoded = self.encode_attach(channel, answer)?;
        self.client.out().extend_from_slice(&encoded);
        Ok(())
    }
}

/// The server's `attach` without termini. In this form it refuses the link. Some clients recognise
/// a refusal only if their own terminus is missing too.
fn answer_to<'a>(attach: &Attach<'a>) -> Attach<'a> {
    let sends = attach.role == Role::Receiver;
    Attach {
        name: attach.name,
        handle: attach.handle,
        role: if sends { Role::Sender } else { Role::Receiver },
        snd_settle_mode: attach.snd_settle_mode,
        rcv_settle_mode: attach.rcv_settle_mode,
        initial_delivery_count: sends.then_some(0),
        ..Attach::default()
    }
}

fn subscription(attach: &Attach<'_>) -> Subscription {
    let priority = attach
        .properties
        .and_then(|it| it.get("rabbitmq:priority")?.as_i64());
    let tag = &attach.name[..attach.name.floor_char_boundary(NAME_BYTES_MAX)];
    Subscription {
        tag: short(if tag.is_empty() { "link" } else { tag }.as_bytes()),
        auto_ack: attach.snd_settle_mode == Some(settle_mode::SETTLED),
        priority: priority
            .unwrap_or(0)
            .clamp(i32::MIN.into(), i32::MAX.into()) as i32,
        has_link_credit: true,
        ..Subscription::default()
    }
}

fn check_supported(attach: &Attach<'_>) -> Result<(), Stop> {
    let text = if attach.target == Some(TargetKind::Coordinator) {
        "Transactions not supported"
    } else if attach.unsettled.is_some_and(|it| !it.is_empty()) {
        "Link recovery not supported"
    } else if attach.rcv_settle_mode == Some(settle_mode::SECOND) {
        "rcv-settle-mode second not supported"
    } else if attach.role == Role::Receiver
        && attach.source.is_some_and(|it| has_filter(&it, is_no_local))
    {
        // A JMS client does not notice that the filter is missing from the server's `attach`.
        "the no-local filter is not supported; create the consumer without noLocal"
    } else if attach.name.len() > LINK_NAME_BYTES_MAX {
        let text = format!("the link's name is longer than {LINK_NAME_BYTES_MAX} bytes");
        return Err(Stop::link(condition::INVALID_FIELD, text));
    } else {
        return Ok(());
    };
    Err(Stop::link(condition::NOT_IMPLEMENTED, text))
}

/// Refuses browsers and selectors. JMS clients do not notice if a broker ignores them, and would
/// remove messages that they meant to leave in the queue.
fn check_queue_source(source: &Source<'_>) -> Result<(), Stop> {
    let text = if source.distribution_mode == Some(Symbol("copy")) {
        "only streams can be browsed (distribution-mode copy)"
    } else if has_filter(source, |it| {
        is_selector(it) || filter::Kind::of(it).is_some()
    }) {
        "queues do not support message selectors; use a stream with a filter"
    } else {
        return Ok(());
    };
    Err(Stop::link(condition::NOT_IMPLEMENTED, text))
}

/// Ignoring a selector would deliver the messages that the client meant to exclude.
fn check_stream_source(source: &Source<'_>) -> Result<(), Stop> {
    if has_filter(source, is_selector) {
        let text = "streams do not support JMS selectors; use the filter amqp:sql-filter";
        return Err(Stop::link(condition::NOT_IMPLEMENTED, text));
    }
    Ok(())
}

/// A client can choose any key for a filter, so the descriptor counts too.
fn has_filter(source: &Source<'_>, is_wanted: fn(Value<'_>) -> bool) -> bool {
    source
        .filter
        .unwrap_or_default()
        .iter()
        .any(|(key, value)| {
            is_wanted(key) || matches!(value, Value::Described(it) if is_wanted(it.descriptor()))
        })
}

fn is_selector(name: Value<'_>) -> bool {
    matches!(
        name,
        Value::Ulong(0x468c_0000_0004)
            | Value::Symbol(b"jms-selector" | b"apache.org:selector-filter:string")
    )
}

fn is_no_local(name: Value<'_>) -> bool {
    matches!(
        name,
        Value::Ulong(0x468c_0000_0003)
            | Value::Symbol(b"no-local" | b"apache.org:no-local-filter:list")
    )
}
