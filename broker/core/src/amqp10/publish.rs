//! Links on which the client sends: their transfers and their credit.
//!
//! Invariant: a full queue stops the credit of its own links, and never pauses the connection.

use std::sync::atomic::Ordering::Relaxed;

use bytes::BytesMut;
use warren_protocol::Properties;
use warren_protocol::amqp10::{DeliveryState, Sections, Transfer, condition};

use super::address::Address;
use super::fault::{Fault, Stop};
use super::link::{Link, LinkState};
use super::management::{Pending, REQUEST_BYTES_MAX};
use super::outcomes::{rejected, write_disposition};
use super::session::Session;
use super::{Amqp10Session, Shared};
use crate::client::Client;
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::discards::Discard;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;
use crate::endpoint::rejections::Rejection;
use crate::exception::Exception;
use crate::message::amqp10::Buffers;

/// The credit of a new link, and the most that a link gets once a queue has slowed it.
const CREDIT_FIRST: u32 = 128;
/// The credit doubles up to this number, so that a fast publisher does not wait for round trips.
const CREDIT_MAX: u32 = 4096;
/// The least that a message counts towards the allowance during an alarm.
const MESSAGE_BYTES_MIN: usize = 256;
/// The bytes that all connections of a node together may publish during an alarm.
pub(super) const NODE_ALARM_BYTES_MAX: usize = 32 << 20;

pub(super) enum Destination {
    /// `checked` is the serial number of the last topology that was seen to have the queue.
    Queue {
        name: Box<[u8]>,
        checked: Option<u64>,
    },
    /// Without a key, each message's subject is its routing key.
    Exchange {
        name: Box<[u8]>,
        key: Option<Box<[u8]>>,
    },
    /// Each message has its address in the `to` property.
    Anonymous,
    /// The management node, with the link's request that is running.
    Management(Option<Box<Pending>>),
}

pub(super) struct Receiver {
    pub(super) destination: Destination,
    /// A message whose last frame has not arrived.
    partial: Option<Box<(Delivery, BytesMut)>>,
    /// The credit that was granted last.
    grant: u32,
    was_slowed: bool,
}

#[derive(Clone, Copy)]
struct Delivery {
    id: u32,
    is_settled: bool,
}

impl Receiver {
    pub(super) fn new(destination: Destination) -> Self {
        Self {
            destination,
            partial: None,
            grant: CREDIT_FIRST / 2,
            was_slowed: false,
        }
    }

    pub(super) fn is_publisher(&self) -> bool {
        !matches!(self.destination, Destination::Management(_))
    }

    pub(super) fn drop_partial(&mut self, client: &mut Client<Shared>) {
        if let Some(partial) = self.partial.take() {
            client.free_collected(partial.1.len());
        }
    }

    /// Renews the credit once half of it is used. Returns false if the link has to wait.
    pub(super) fn grant_credit(
        &mut self,
        state: &mut LinkState,
        session: &Session,
        client: &mut Client<Shared>,
    ) -> bool {
        let is_slowed = client.endpoint.is_producer_paused(state.number());
        let is_stopped = is_slowed || client.wire.is_alarmed && self.is_publisher();
        if is_slowed {
            (self.grant, self.was_slowed) = (0, true);
        }
        if !is_stopped && state.credit <= self.grant / 2 {
            let most = if self.was_slowed {
                CREDIT_FIRST
            } else {
                CREDIT_MAX
            };
            self.grant = (self.grant * 2).clamp(1, most);
            (state.credit, state.owes_flow) = (self.grant, true);
            if !client.wire.is_alarmed && client.options.alarm_bytes.load(Relaxed) > 0 {
                client.options.alarm_bytes.store(0, Relaxed);
            }
        }
        if state.owes_flow {
            state.write_flow(session, (None, false), client.out());
        }
        !is_stopped
    }

    /// Checks a transfer frame, and returns the delivery that it belongs to.
    #[inline]
    fn check(&self, state: &LinkState, transfer: &Transfer<'_>) -> Result<Delivery, Stop> {
        let earlier = self.partial.as_ref().map(|it| it.0);
        let id = earlier.map(|it| it.id).or(transfer.delivery_id);
        let Some(id) = id.filter(|id| transfer.delivery_id.is_none_or(|own| own == *id)) else {
            let text = "delivery-id is missing, or has changed within a message";
            return Err(Stop::link(condition::INVALID_FIELD, text));
        };
        if state.credit == 0 {
            return Err(Stop::link(
                condition::TRANSFER_LIMIT_EXCEEDED,
                "the link has no credit",
            ));
        }
        let is_transactional = matches!(transfer.state, Some(DeliveryState::Other(_)));
        if transfer.message_format > Some(0) || transfer.resume || is_transactional {
            let text =
                "transactions, resumed transfers and other message formats are not supported";
            return Err(Stop::link(condition::NOT_IMPLEMENTED, text));
        }
        let is_settled = transfer.settled || earlier.is_some_and(|it| it.is_settled);
        Ok(Delivery { id, is_settled })
    }

    /// The largest message that the link accepts, in bytes.
    #[inline]
    pub(super) fn size_max(&self, client: &Client<Shared>) -> usize {
        match self.is_publisher() {
            true => client.endpoint.options.max_message_size as usize,
            false => REQUEST_BYTES_MAX,
        }
    }

    /// Checks the size of the message with this frame. Returns the limit.
    #[inline]
    fn check_size(&self, payload: &[u8], client: &Client<Shared>) -> Result<usize, Stop> {
        let max = self.size_max(client);
        let size = payload.len() + self.partial.as_ref().map_or(0, |it| it.1.len());
        if size > max {
            let text = format!("message size ({size} bytes) exceeds the maximum ({max} bytes)");
            return Err(Stop::link(condition::MESSAGE_SIZE_EXCEEDED, text));
        }
        Ok(max)
    }

    #[inline]
    fn publish(
        &mut self,
        state: &mut LinkState,
        (delivery, sections): (Delivery, &Sections<'_>),
        buffers: &mut Buffers,
        client: &mut Client<Shared>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let address;
        let (exchange, routing_key): (&[u8], &[u8]) = match &mut self.destination {
            Destination::Queue { name, checked } => {
                let serial = Some(cx.env.topology.serial());
                if std::mem::replace(checked, serial) != serial {
                    check_not_deleted(name, client, cx)?;
                }
                (&[], name)
            }
            Destination::Exchange {
                name,
                key: Some(key),
            } => (name, key),
            Destination::Exchange { name, key: None } => (name, subject(sections)?),
            Destination::Anonymous | Destination::Management(_) => {
                address = address_of(sections)?;
                match &address {
                    Address::Queue(name) | Address::DeclaredQueue(name) => (&[], name.as_bytes()),
                    Address::Exchange(name, key) => (
                        name.as_bytes(),
                        key.as_deref().unwrap_or_default().as_bytes(),
                    ),
                }
            }
        };
        let parts = buffers.fill(sections).map_err(|it| Stop::Link(it.into()))?;
        let (properties, body) = (Properties::from_raw(parts.properties), parts.body);
        let publish = Publish {
            exchange,
            routing_key,
            mandatory: !delivery.is_settled,
            unreachable: false,
            native: parts.native,
            stores: Stores::OnlyCopies,
        };
        // A shovel waits instead, because its later messages could pass the refused one.
        if !delivery.is_settled
            && !client.wire.is_own_client
            && let Some(text) = client
                .endpoint
                .refuse_if_vhost_is_full(&publish, properties, cx)
        {
            client
                .endpoint
                .count_rejected(Rejection::NotStored, 1, &text);
            let fault = Fault::new(condition::RESOURCE_LIMIT_EXCEEDED, text);
            let ids = (delivery.id, delivery.id);
            write_disposition(state.session, ids, rejected(fault.error()), client.out());
            return Ok(());
        }
        await_admission(&publish, (properties, body), client, cx)?;
        // The delivery id serves as the confirm number, so an outcome needs no lookup.
        let seq = (!delivery.is_settled).then_some(u64::from(delivery.id));
        state
            .channel
            .publish(&publish, properties, body, seq, client, cx)
            .map_err(|error| refusal(error, properties, client, cx))?;
        if seq.is_some() {
            state.channel.confirms.issue();
        }
        Ok(())
    }
}

/// RabbitMQ reports another user's id as a failed precondition only in AMQP 0-9-1.
#[cold]
fn refusal(
    error: Exception,
    properties: Properties<'_>,
    client: &Client<Shared>,
    cx: &StepContext<'_, '_>,
) -> Stop {
    match client.endpoint.check_user_id(properties, cx) {
        Err(forged) => Stop::link(condition::UNAUTHORIZED_ACCESS, forged.text),
        Ok(()) => error.into(),
    }
}

fn check_not_deleted(
    queue: &[u8],
    client: &Client<Shared>,
    cx: &mut StepContext<'_, '_>,
) -> Result<(), Stop> {
    if cx.vhost(&client.endpoint, b"")?.queue(queue).is_none() {
        let text = format!("{} was deleted", client.endpoint.queue_text(queue));
        return Err(Stop::link(condition::RESOURCE_DELETED, text));
    }
    Ok(())
}

fn subject<'a>(sections: &Sections<'a>) -> Result<&'a [u8], Stop> {
    let subject = sections.properties().subject.as_text().unwrap_or_default();
    if subject.len() > NAME_BYTES_MAX {
        let text = format!("the subject is the routing key, and exceeds {NAME_BYTES_MAX} bytes");
        return Err(Stop::link(condition::PRECONDITION_FAILED, text));
    }
    Ok(subject)
}

fn address_of<'a>(sections: &Sections<'a>) -> Result<Address<'a>, Stop> {
    let Some(to) = sections.properties().to.as_str() else {
        let text = "anonymous terminus requires 'to' address to be set";
        return Err(Stop::link(condition::PRECONDITION_FAILED, text));
    };
    Address::parse_v2(to).ok_or_else(|| {
        Stop::link(
            condition::PRECONDITION_FAILED,
            format!("bad 'to' address string: {to}"),
        )
    })
}

impl Amqp10Session {
    #[inline]
    pub(super) fn handle_transfer(
        &mut self,
        channel: u16,
        transfer: &Transfer<'_>,
        payload: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        if let Some(number) = self.sessions.require(channel)?.link(transfer.handle)? {
            match self.receive(number, transfer, payload, cx) {
                Ok(()) => self.links.mark_due(number),
                Err(Stop::Link(fault)) => {
                    count_invalid(&fault, &mut self.client);
                    let settled = self.is_settled_publish(number, transfer);
                    self.fail_link(number, &fault, cx);
                    self.discard_transfer(
                        channel,
                        &Transfer {
                            settled,
                            ..*transfer
                        },
                    )?;
                }
                Err(other) => return Err(other),
            }
        } else {
            self.discard_transfer(channel, transfer)?;
        }
        let session = self.sessions.require(channel)?;
        session.next_incoming_id = session.next_incoming_id.wrapping_add(1);
        Ok(())
    }

    /// Any frame of a message can mark it as settled.
    #[cold]
    fn is_settled_publish(&mut self, number: u16, transfer: &Transfer<'_>) -> bool {
        let link = self.links.get_mut(number).and_then(Link::receiver);
        link.is_some_and(|(_, receiver)| {
            let was_settled = receiver.partial.as_ref().is_some_and(|it| it.0.is_settled);
            receiver.is_publisher() && (transfer.settled || was_settled)
        })
    }

    /// Drops a frame for a link that the server has ended. A settled message is counted once,
    /// because its sender will not resend it.
    #[cold]
    pub(super) fn discard_transfer(
        &mut self,
        channel: u16,
        transfer: &Transfer<'_>,
    ) -> Result<(), Stop> {
        let continues = transfer.more && !transfer.aborted && transfer.handle <= self.handle_max();
        let counted = &mut self.sessions.require(channel)?.counted;
        let was_counted = counted.remove(&transfer.handle);
        if continues && (was_counted || transfer.settled) {
            counted.insert(transfer.handle);
        }
        if transfer.settled && !transfer.aborted && !was_counted {
            self.client.endpoint.counters().discards[Discard::PublishFailed] += 1;
        }
        Ok(())
    }

    #[inline]
    fn receive(
        &mut self,
        number: u16,
        transfer: &Transfer<'_>,
        payload: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let Some((state, receiver)) = self.links.get_mut(number).and_then(Link::receiver) else {
            return Err(Stop::link(
                condition::NOT_ALLOWED,
                "a receiver cannot send transfers",
            ));
        };
        let delivery = receiver.check(state, transfer)?;
        if transfer.aborted {
            receiver.drop_partial(&mut self.client);
            state.use_credit(1);
            return Ok(());
        }
        let size_max = receiver.check_size(payload, &self.client)?;
        if !transfer.more && receiver.partial.is_none() {
            return self.handle_message(number, delivery, payload, cx);
        }
        let partial = receiver
            .partial
            .get_or_insert_with(|| Box::new((delivery, BytesMut::new())));
        partial.0 = delivery;
        // The size is unknown, and thousands of links could each reserve a large buffer.
        let size_max = size_max.min(2 * (partial.1.len() + payload.len()));
        self.client.collect(&mut partial.1, payload, size_max, cx)?;
        let Some(mut partial) = receiver.partial.take_if(|_| !transfer.more) else {
            return Ok(());
        };
        let result = self.handle_message(number, delivery, &partial.1, cx);
        if let Err(Stop::Wait | Stop::Link(_)) = result
            && let Some((_, receiver)) = self.links.get_mut(number).and_then(Link::receiver)
        {
            partial.1.truncate(partial.1.len() - payload.len());
            receiver.partial = Some(partial);
            self.client.free_collected(payload.len());
        } else {
            self.client.free_collected(partial.1.len());
        }
        result
    }

    fn handle_message(
        &mut self,
        number: u16,
        delivery: Delivery,
        message: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let Some((state, receiver)) = self.links.get_mut(number).and_then(Link::receiver) else {
            return Ok(());
        };
        let message = match receiver.is_publisher() {
            true => message,
            false => without_leading_null(message),
        };
        let sections = Sections::scan(message).map_err(|it| Stop::Link(it.into()))?;
        let (session, ids) = (state.session, (delivery.id, delivery.id));
        if !receiver.is_publisher() {
            self.handle_request(number, &sections, cx)?;
            if !delivery.is_settled {
                write_disposition(session, ids, DeliveryState::Accepted, self.client.out());
            }
            return Ok(());
        }
        let (buffers, client) = (&mut self.scratch.publish, &mut self.client);
        match receiver.publish(state, (delivery, &sections), buffers, client, cx) {
            Err(Stop::Link(fault)) if !delivery.is_settled && keeps_link(receiver, &fault) => {
                count_invalid(&fault, client);
                write_disposition(session, ids, rejected(fault.error()), client.out());
            }
            other => other?,
        }
        state.use_credit(1);
        Ok(())
    }
}

#[cold]
fn count_invalid(fault: &Fault, client: &mut Client<Shared>) {
    let text = fault.error().to_string();
    client.endpoint.count_rejected(Rejection::Invalid, 1, &text);
}

/// A link without a target survives a bad address, because its other messages go elsewhere.
fn keeps_link(receiver: &Receiver, fault: &Fault) -> bool {
    matches!(receiver.destination, Destination::Anonymous)
        && fault.condition != condition::UNAUTHORIZED_ACCESS
}

/// RabbitMQ's Python client puts the null body of a `GET` or `DELETE` before the properties, which
/// the standard forbids.
fn without_leading_null(request: &[u8]) -> &[u8] {
    const NULL_BODY: &[u8] = &[0x00, 0x53, 0x77, 0x40];
    request.strip_prefix(NULL_BODY).unwrap_or(request)
}

/// Lets a publish pass flow control. During an alarm, it uses up the credit that was granted
/// before.
#[inline]
fn await_admission(
    publish: &Publish<'_>,
    (properties, body): (Properties<'_>, &[u8]),
    client: &mut Client<Shared>,
    cx: &mut StepContext<'_, '_>,
) -> Result<(), Stop> {
    if client.wire.alarm_allowance == 0
        || client.options.alarm_bytes.load(Relaxed) >= NODE_ALARM_BYTES_MAX
    {
        return Stop::wait_unless(client.may_start_publish(publish, properties, cx));
    }
    Stop::wait_unless(client.may_publish_despite_alarm(publish, properties, cx))?;
    let size = (body.len() + publish.native.len()).max(MESSAGE_BYTES_MIN);
    client.wire.alarm_allowance = client.wire.alarm_allowance.saturating_sub(size);
    client.options.alarm_bytes.fetch_add(size, Relaxed);
    Ok(())
}
