//! The links of a connection, and their end.
//!
//! Each link is one [`Channel`] of the shared client layer. Its number is unique in the connection,
//! unlike its handle.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::BytesMut;
use warren_protocol::amqp10::{Detach, Flow, frame};

use super::consume::{Origin, Sender};
use super::fault::{Fault, Stop};
use super::publish::Receiver;
use super::session::{Handle, Session};
use super::{Amqp10Session, Shared};
use crate::client::{Channel, ChannelInfo, Client, LinkInfo};
use crate::endpoint::context::StepContext;
use crate::operations::Operation;

pub(super) struct Link {
    pub(super) state: LinkState,
    pub(super) kind: Kind,
}

/// The server's role on a link.
pub(super) enum Kind {
    Receiving(Receiver),
    Sending(Sender),
}

/// The state that both kinds of link have.
pub(super) struct LinkState {
    pub(super) channel: Channel,
    /// The channel number of the link's session.
    pub(super) session: u16,
    pub(super) handle: u32,
    pub(super) name: Arc<str>,
    pub(super) address: Arc<str>,
    pub(super) delivery_count: u32,
    pub(super) credit: u32,
    pub(super) owes_flow: bool,
    /// The queue that was created for this link, and is deleted together with it.
    pub(super) own_queue: Option<Box<[u8]>>,
    pub(super) is_due: bool,
}

impl LinkState {
    pub(super) fn number(&self) -> u16 {
        self.channel.consumers.channel
    }

    #[inline]
    pub(super) fn use_credit(&mut self, messages: u32) {
        self.credit = self.credit.saturating_sub(messages);
        self.delivery_count = self.delivery_count.wrapping_add(messages);
    }

    pub(super) fn write_flow(
        &mut self,
        session: &Session,
        (available, drain): (Option<u32>, bool),
        out: &mut BytesMut,
    ) {
        self.owes_flow = false;
        let flow = Flow {
            handle: Some(self.handle),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            available,
            drain,
            ..session.flow()
        };
        frame::encode(out, self.session, &flow);
    }
}

impl Link {
    pub(super) fn sender(&mut self) -> Option<(&mut LinkState, &mut Sender)> {
        match &mut self.kind {
            Kind::Sending(sender) => Some((&mut self.state, sender)),
            Kind::Receiving(_) => None,
        }
    }

    #[inline]
    pub(super) fn receiver(&mut self) -> Option<(&mut LinkState, &mut Receiver)> {
        match &mut self.kind {
            Kind::Receiving(receiver) => Some((&mut self.state, receiver)),
            Kind::Sending(_) => None,
        }
    }

    pub(super) fn is_publisher(&self) -> bool {
        matches!(&self.kind, Kind::Receiving(it) if it.is_publisher())
    }

    /// The nonce of the link's direct reply-to address.
    pub(super) fn reply_nonce(&self) -> Option<u64> {
        match &self.kind {
            Kind::Sending(Sender {
                origin: Origin::Memory(queue),
                ..
            }) => queue.reply_nonce,
            _ => None,
        }
    }

    pub(super) fn info(&self, connection: &Amqp10Session) -> ChannelInfo {
        let state = &self.state;
        let session = connection.sessions.get(state.session);
        let flow = session.map(Session::flow).unwrap_or_default();
        let link = LinkInfo {
            session: state.session,
            handle: state.handle,
            name: Arc::clone(&state.name),
            address: Arc::clone(&state.address),
            is_incoming: matches!(self.kind, Kind::Receiving(_)),
            delivery_count: state.delivery_count,
            credit: state.credit,
            is_window_closed: session.is_some_and(|it| it.remote_window == 0),
            message_size_max: match &self.kind {
                Kind::Receiving(it) => Some(it.size_max(&connection.client) as u64),
                Kind::Sending(it) => it.size_max,
            },
            handle_max: connection.handle_max(),
            next_incoming_id: flow.next_incoming_id.unwrap_or(0),
            incoming_window: flow.incoming_window,
            next_outgoing_id: flow.next_outgoing_id,
            remote_incoming_window: session.map_or(0, |it| it.remote_window),
        };
        ChannelInfo {
            link: Some(Box::new(link)),
            ..state.channel.info()
        }
    }

    pub(super) fn release(mut self, client: &mut Client<Shared>, cx: &mut StepContext<'_, '_>) {
        match self.kind {
            Kind::Receiving(mut receiver) => receiver.drop_partial(client),
            Kind::Sending(Sender {
                origin: Origin::Memory(queue),
                ..
            }) => queue.release(client),
            Kind::Sending(_) => {}
        }
        self.state.channel.release(client, cx);
        client.endpoint.counters().channels_closed += 1;
        delete_own_queue(self.state.own_queue, client, cx);
    }
}

/// Deletes a link's queue. It is exclusive, so the end of the connection deletes it too.
pub(super) fn delete_own_queue(
    name: Option<Box<[u8]>>,
    client: &mut Client<Shared>,
    cx: &mut StepContext<'_, '_>,
) {
    if let Some(name) = name.filter(|_| !client.is_released()) {
        let delete = Operation::DeleteQueue {
            name: name.into(),
            if_unused: false,
            if_empty: false,
        };
        let _ = client.start_unchecked(delete, 0, cx);
    }
}

/// The links by their numbers, which start at 1.
#[derive(Default)]
pub(super) struct Links {
    slots: Vec<Option<Box<Link>>>,
    free: Vec<u16>,
    /// The links that may have frames to write or requests for their shards.
    pub(super) due: Vec<u16>,
    /// The links that get no credit because of an alarm or a full queue.
    stopped: BTreeSet<u16>,
}

impl Links {
    #[inline]
    fn slot(&mut self, number: u16) -> Option<&mut Option<Box<Link>>> {
        self.slots.get_mut(usize::from(number).checked_sub(1)?)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, number: u16) -> Option<&mut Link> {
        self.slot(number)?.as_deref_mut()
    }

    pub(super) fn next_number(&self) -> Option<u16> {
        self.free
            .last()
            .copied()
            .or_else(|| u16::try_from(self.slots.len() + 1).ok())
    }

    /// Adds a link that has the number from [`Self::next_number`].
    pub(super) fn insert(&mut self, link: Link) {
        let (number, link) = (link.state.number(), Some(Box::new(link)));
        self.free.pop();
        match self.slot(number) {
            Some(slot) => *slot = link,
            None => self.slots.push(link),
        }
        self.mark_due(number);
    }

    pub(super) fn remove(&mut self, number: u16) -> Option<Link> {
        let link = self.slot(number)?.take()?;
        self.free.push(number);
        Some(*link)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Link> + use<> {
        std::mem::take(self)
            .slots
            .into_iter()
            .flatten()
            .map(|it| *it)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.slots.iter().filter_map(Option::as_deref)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }

    #[inline]
    pub(super) fn mark_due(&mut self, number: u16) {
        if let Some(link) = self.get_mut(number)
            && !std::mem::replace(&mut link.state.is_due, true)
        {
            self.due.push(number);
        }
    }

    pub(super) fn retry_stopped(&mut self) {
        for number in std::mem::take(&mut self.stopped) {
            self.mark_due(number);
        }
    }
}

impl Amqp10Session {
    /// Writes the outcomes, grants the credit and continues the deliveries of all due links.
    pub(super) fn serve_due(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.links.due.is_empty() {
            return;
        }
        self.write_all_outcomes();
        while let Some(number) = self.links.due.pop() {
            let Some(Link { state, kind }) = self.links.get_mut(number) else {
                continue;
            };
            state.is_due = false;
            let Some(session) = self.sessions.get_mut(state.session) else {
                continue;
            };
            match kind {
                Kind::Sending(sender) => sender.serve(state, session, &mut self.client, cx),
                Kind::Receiving(receiver) => {
                    if !receiver.grant_credit(state, session, &mut self.client) {
                        self.links.stopped.insert(number);
                    }
                }
            }
        }
    }

    pub(super) fn handle_detach(
        &mut self,
        channel: u16,
        detach: &Detach<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        match self.sessions.require(channel)?.handle(detach.handle) {
            Handle::Free => return Ok(()),
            Handle::Link(number) => self.detach(
                number,
                Detach {
                    error: None,
                    ..*detach
                },
                cx,
            ),
            Handle::Detaching => {}
        }
        self.sessions
            .require(channel)?
            .set_handle(detach.handle, Handle::Free);
        Ok(())
    }

    pub(super) fn fail_link(&mut self, number: u16, fault: &Fault, cx: &mut StepContext<'_, '_>) {
        let error = Some(fault.error());
        self.detach(
            number,
            Detach {
                handle: 0,
                closed: true,
                error,
            },
            cx,
        );
    }

    /// Ends a link, and sends `detach` with its handle. Its unsettled deliveries are requeued.
    fn detach(&mut self, number: u16, mut detach: Detach<'_>, cx: &mut StepContext<'_, '_>) {
        self.write_all_outcomes();
        let Some(mut link) = self.links.remove(number) else {
            return;
        };
        detach.handle = link.state.handle;
        if let Some(session) = self.sessions.get_mut(link.state.session) {
            if let Some((state, sender)) = link.sender() {
                sender.stop(state, session, detach.error.is_some(), &mut self.client, cx);
            }
            session.set_handle(detach.handle, Handle::Detaching);
            frame::encode(self.client.out(), session.channel, &detach);
            let was_blocked = session.is_blocked();
            session.publishers -= u32::from(link.is_publisher());
            if was_blocked && !session.is_blocked() {
                session.write_flow(self.client.out());
            }
        }
        link.release(&mut self.client, cx);
    }
}
