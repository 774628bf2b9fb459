//! Applies the commands that change MQTT sessions.
//!
//! Invariants:
//! - Only a session's owner changes it or consumes from its queue (rule 18). A former owner can
//!   only add a missing queue, and an operator can only disconnect the owner or end the session.
//! - The command that removes a will from its session also forwards or deletes it (rule 19).
//! - One command records a QoS 2 publish's packet id and begins to forward it (rule 20).
//! - A session and its queue end in the same command.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::{ApplyMeta, Context, Malformed};

use super::command::{self, MqttCommand};
use super::leader::reply_to;
use super::{
    Address, ConnectRequest, Connected, EndReason, Logged, MqttInput, MqttReply, MqttRequest,
    Owner, PacketStep, RestoredWill, SessionRecord,
};
use crate::definitions::mqtt::client_hash;
use crate::ids::{MessageId, QueueId};
use crate::shard::Shard;
use crate::shard::effect::Effect;
use crate::shard::queue::store::{Entry, Session};

/// The log entry that is being applied.
#[derive(Clone, Copy)]
struct Applying<'a> {
    meta: &'a ApplyMeta,
    payload: &'a [u8],
}

impl Applying<'_> {
    /// Locates a message that is a slice of the entry. Returns `None` if it has no bytes.
    fn locate(self, bytes: &[u8]) -> Option<Logged<'_>> {
        let offset = std::ptr::from_ref(bytes.first()?).addr() - self.payload.as_ptr().addr();
        let place = self.meta.place.plus(offset as u32);
        Some(Logged { bytes, place })
    }
}

/// A session that was taken out of its store and the indexes, so that it can be changed.
struct Taken {
    address: Address,
    client_id: Arc<[u8]>,
    session: Box<Session>,
}

impl Shard {
    #[inline(never)]
    pub(in crate::shard) fn apply_mqtt(
        &mut self,
        bytes: &[u8],
        (meta, payload): (&ApplyMeta, &Bytes),
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        let (applying, now) = (Applying { meta, payload }, meta.time);
        match command::decode(bytes, payload)? {
            MqttCommand::Request(input) => {
                let reply = self.apply_request(&input, applying, context);
                if self.leader.is_here() {
                    let reply = reply.unwrap_or(MqttReply::Ended(EndReason::Lost));
                    reply_to(input.owner, input.token, reply, context);
                }
            }
            MqttCommand::Publish {
                owner,
                packet_id,
                message,
            } => {
                if let Some(&address) = self.mqtt.owners.get(&owner)
                    && let Some(message) = applying.locate(message)
                    && let Some(session) = self.session_mut(address, context)
                    && (session.incoming.insert(packet_id) || broken!("mqtt_publish_repeated"))
                {
                    self.append_and_forward(address.0, (message, now), context);
                }
            }
            MqttCommand::Lose(owner) => {
                if let Some(&address) = self.mqtt.owners.get(&owner) {
                    self.disconnect(address, (EndReason::Lost, now), context);
                }
            }
            MqttCommand::Expire(address, due) => {
                self.leader.mqtt.expiry_applied();
                let deadline = self.session(address).and_then(Session::deadline);
                if deadline == Some(due) {
                    self.disconnect(address, (EndReason::Lost, now.max(due)), context);
                }
            }
        }
        Ok(())
    }

    /// Returns `None` if the connection does not own a session.
    fn apply_request(
        &mut self,
        input: &MqttInput,
        applying: Applying<'_>,
        context: &mut Context<'_, Effect>,
    ) -> Option<MqttReply> {
        let address = self.mqtt.owners.get(&input.owner).copied();
        match &input.request {
            MqttRequest::Connect(_) if address.is_some() => return self.connected(address?),
            MqttRequest::Connect(request) => {
                return self.connect((input.store, input.owner), request, applying, context);
            }
            MqttRequest::Adopt { queue, client_id } => {
                self.adopt_queue((input.store, &client_id[..]), *queue, context);
                return (self.session(address?)?.queue == Some(*queue)).then_some(MqttReply::Done);
            }
            MqttRequest::CancelWill { client_id, ticket } => {
                let address = self.address_of(input.store, client_id)?;
                if self.session(address)?.ticket <= *ticket {
                    let mut taken = self.take_session(address, context)?;
                    self.cancel_will(&mut taken, context);
                    self.put_session(taken, context);
                }
            }
            MqttRequest::Evict {
                client_id,
                ticket,
                ends_session,
            } => {
                // A repeated request finds no session, or one that is offline already.
                if let Some(address) = self.address_of(input.store, client_id) {
                    let end = (*ends_session, applying.meta.time);
                    return self.evict(address, *ticket, end, context);
                }
            }
            MqttRequest::Update(steps) => self.update(address?, steps, context)?,
            MqttRequest::Disconnect {
                publishes_will,
                record,
            } => {
                let mut taken = self.take_session(address?, context)?;
                if !publishes_will {
                    self.cancel_will(&mut taken, context);
                }
                if let Some(message) = applying.locate(record)
                    && let Some(record) = SessionRecord::decode(message.bytes)
                {
                    self.remove_message(taken.address, context);
                    taken.address = self.append_to_store(input.store, message, None, context)?;
                    taken.session.expiry = record.expiry;
                }
                let end = (EndReason::Lost, applying.meta.time);
                if let Some(taken) = self.take_offline(taken, end, context) {
                    self.put_session(taken, context);
                }
            }
            _ => {}
        }
        Some(MqttReply::Done)
    }

    fn evict(
        &mut self,
        address: Address,
        ticket: u64,
        (ends_session, now): (bool, Time),
        context: &mut Context<'_, Effect>,
    ) -> Option<MqttReply> {
        if self.session(address)?.ticket > ticket {
            return Some(MqttReply::Ended(EndReason::TakenOver));
        }
        let mut taken = self.take_session(address, context)?;
        if ends_session {
            // An earlier leader's clock may have been ahead.
            (taken.session.expiry, taken.session.offline_since) = (0, now);
        }
        if let Some(taken) = self.take_offline(taken, (EndReason::Evicted, now), context) {
            self.put_session(taken, context);
        }
        Some(MqttReply::Done)
    }

    /// Gives a new queue to the client's session, or closes it if that session has ended.
    fn adopt_queue(
        &mut self,
        (store, client_id): (QueueId, &[u8]),
        queue: QueueId,
        context: &mut Context<'_, Effect>,
    ) {
        if self.adoptable(Some(queue)).is_none() {
            return;
        }
        let address = self.address_of(store, client_id);
        if let Some(mut taken) = address.and_then(|it| self.take_session(it, context)) {
            taken.session.queue = taken.session.queue.or(Some(queue));
            self.put_session(taken, context);
        } else {
            self.close(queue, true, MessageId(0), context);
        }
    }

    fn connect(
        &mut self,
        (store, owner): (QueueId, Owner),
        request: &ConnectRequest,
        applying: Applying<'_>,
        context: &mut Context<'_, Effect>,
    ) -> Option<MqttReply> {
        let record = SessionRecord::decode(&request.record)?;
        let known = self.address_of(store, record.client_id);
        let latest = known.and_then(|it| self.session(it));
        if latest.is_some_and(|it| it.ticket > request.ticket) {
            return Some(MqttReply::Ended(EndReason::TakenOver));
        }
        let message = applying.locate(&request.record)?;
        let address = self.append_to_store(store, message, None, context)?;
        let start = (request.clean_start, applying.meta.time);
        let resumed = known.and_then(|it| self.take_over(it, start, context));
        // A queue without a session was imported, or its connection ended during the declare.
        let mut unused = self.adoptable(record.queue);
        if let Some(queue) = unused.take_if(|_| request.clean_start) {
            self.close(queue, true, MessageId(0), context);
        }
        let is_resumed = resumed.is_some() || unused.is_some();
        let mut session = resumed.unwrap_or_default();
        (session.owner, session.is_resumed) = (Some(owner), is_resumed);
        (session.ticket, session.expiry) = (request.ticket, record.expiry);
        session.queue = session.queue.or(unused);
        session.will = request.will.as_ref().and_then(|will| {
            let message = applying.locate(&will.message)?;
            let (_, id) = self.append_to_store(store, message, None, context)?;
            Some((id, will.delay))
        });
        if self.leader.is_here() {
            self.admit_owner(owner, session.queue, context);
        }
        let taken = Taken {
            address,
            client_id: record.client_id.into(),
            session,
        };
        self.put_session(taken, context);
        self.connected(address)
    }

    /// Removes a session's owner and record. Returns its state if the new connection resumes it.
    fn take_over(
        &mut self,
        address: Address,
        (clean_start, now): (bool, Time),
        context: &mut Context<'_, Effect>,
    ) -> Option<Box<Session>> {
        let mut taken = self.take_session(address, context)?;
        if clean_start {
            taken.session.expiry = 0;
        }
        if broken!("mqtt_takeover_drops_will") {
            self.cancel_will(&mut taken, context);
        }
        let mut taken = self.take_offline(taken, (EndReason::TakenOver, now), context)?;
        self.cancel_will(&mut taken, context);
        self.remove_message(address, context);
        Some(taken.session)
    }

    pub(super) fn connected(&self, address: Address) -> Option<MqttReply> {
        let entry = self.entry(address)?;
        let session = entry.session.as_ref()?;
        let queue = session.queue.and_then(|it| self.open_queue(it));
        let mut outgoing = Vec::from_iter(&session.outgoing);
        outgoing.sort_by_key(|(_, message)| **message);
        let queued = |id| queue?.messages.get(id).map(|_| MessageId(id));
        let publisher = (address.0, client_hash(&entry.key));
        Some(MqttReply::Connected(Connected {
            is_present: session.is_resumed,
            queue: session.queue,
            incoming: session.incoming.iter().copied().collect(),
            outgoing: outgoing.iter().map(|it| (*it.0, queued(*it.1))).collect(),
            retained: session.retained.clone(),
            unsent: session.unsent.as_deref().cloned().unwrap_or_default(),
            is_rebinding: session.is_rebinding,
            has_forwarded: self.mqtt.is_forwarding(publisher, u64::MAX),
        }))
    }

    fn update(
        &mut self,
        address: Address,
        steps: &[PacketStep],
        context: &mut Context<'_, Effect>,
    ) -> Option<()> {
        let session = self.session_mut(address, context)?;
        let mut received = Vec::<u64>::new();
        for step in steps {
            match *step {
                PacketStep::Released(id) => _ = session.incoming.remove(&id),
                PacketStep::Sending(..) if broken!("mqtt_delivery_not_logged") => {}
                PacketStep::Sending(id, message) => {
                    session.outgoing.insert(id, message.map_or(0, |it| it.0));
                }
                PacketStep::SendingRetained(_) if broken!("mqtt_retained_not_logged") => {}
                PacketStep::SendingRetained(ref delivery) => {
                    session.remove_retained(delivery.id);
                    session.retained.push(delivery.clone());
                }
                PacketStep::Received(id) => {
                    received.extend(session.outgoing.get(&id));
                    if session.remove_retained(id) {
                        session.outgoing.insert(id, 0);
                    }
                }
                PacketStep::Completed(id) => {
                    session.remove_retained(id);
                    session.outgoing.remove(&id);
                }
                PacketStep::Rebinding(has_begun) => session.is_rebinding = has_begun,
                PacketStep::Unsent(ref unsent) => {
                    session.unsent = (!unsent.filters.is_empty()).then(|| Box::new(unsent.clone()));
                }
                PacketStep::SentUpTo(filter, ref topic) => {
                    if let Some(unsent) = &mut session.unsent {
                        unsent.advance(filter, topic);
                    }
                }
            }
        }
        session.retained.shrink_to_fit();
        if let Some(queue) = session.queue {
            // Only its acknowledgement can remove a message that has a priority.
            let messages = &self.open_queue(queue)?.messages;
            received.retain(|id| messages.get(*id).is_some_and(|it| it.band == 0));
            self.settle(queue, received.into_iter().map(|id| (id, id)), context);
        }
        Some(())
    }

    fn disconnect(
        &mut self,
        address: Address,
        end: (EndReason, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let taken = self.take_session(address, context);
        if let Some(taken) = taken.and_then(|it| self.take_offline(it, end, context)) {
            self.put_session(taken, context);
        }
    }

    /// Removes the owner, if there is one. Then publishes the will and ends the session, as far as
    /// they are due. Returns the session unless it has ended.
    fn take_offline(
        &mut self,
        mut taken: Taken,
        (reason, now): (EndReason, Time),
        context: &mut Context<'_, Effect>,
    ) -> Option<Taken> {
        let session = &mut taken.session;
        if let Some(owner) = session.owner.take() {
            session.offline_since = now;
            self.leader.mqtt.end(owner, reason, context);
        }
        let is_due = |time: Option<Time>| time.is_some_and(|it| it <= now);
        if is_due(session.deadline())
            && let Some((id, _)) = session.will.take()
        {
            let publisher = client_hash(&taken.client_id);
            self.forward((taken.address.0, id), (publisher, now), context);
        }
        if !is_due(session.end()) {
            return Some(taken);
        }
        self.remove_message(taken.address, context);
        if let Some(queue) = session.queue {
            self.close(queue, true, MessageId(0), context);
        }
        None
    }

    fn cancel_will(&mut self, taken: &mut Taken, context: &mut Context<'_, Effect>) {
        if let Some((id, _)) = taken.session.will.take() {
            self.remove_message((taken.address.0, id), context);
        }
    }

    /// Ends the session of a queue, if a command has just closed or dropped that queue.
    pub(in crate::shard) fn end_session_of(
        &mut self,
        queue: QueueId,
        now: Time,
        context: &mut Context<'_, Effect>,
    ) {
        if let Some(&address) = self.mqtt.queues.get(&queue)
            && self.open_queue(queue).is_none()
            && let Some(mut taken) = self.take_session(address, context)
        {
            taken.session.expiry = 0;
            self.take_offline(taken, (EndReason::Lost, now), context);
        }
    }

    /// Adds an offline session from a backup. Its expiry interval starts again.
    pub(super) fn restore_session(
        &mut self,
        store: QueueId,
        (message, now): (Logged<'_>, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let Some(record) = SessionRecord::decode(message.bytes).filter(|it| it.expiry > 0) else {
            return;
        };
        // A backup can have several records of a session. Its will passes to the latest one.
        let known = self.address_of(store, record.client_id);
        let will = known.and_then(|it| self.session(it)?.will);
        if !self.vacate((store, record.client_id), true, context) {
            // The client has a newer session. Without a session, the queue would never expire.
            if let Some(queue) = record.queue {
                self.adopt_queue((store, record.client_id), queue, context);
            }
        } else if let Some(address) = self.append_to_store(store, message, None, context) {
            let session = Session {
                offline_since: now,
                expiry: record.expiry,
                queue: self.adoptable(record.queue),
                will,
                ..Session::default()
            };
            let entry = Entry {
                key: record.client_id.into(),
                is_restored: true,
                session: Some(Box::new(session)),
            };
            self.put_entry(address, entry, context);
        }
    }

    /// Treats a will from a backup as if its connection had just been lost, unless its client has
    /// connected since.
    pub(super) fn restore_will(
        &mut self,
        store: QueueId,
        (will, wrapper, now): (&RestoredWill<'_>, Logged<'_>, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let known = self.address_of(store, will.client_id);
        if known.is_some_and(|it| self.entry(it).is_some_and(|it| !it.is_restored)) {
            return;
        }
        // The body is the last part of a message.
        let offset = wrapper.bytes.len() - will.message.len();
        let message = Logged {
            bytes: will.message,
            place: wrapper.place.plus(offset as u32),
        };
        let delayed = known.filter(|_| will.delay > 0);
        let Some(mut taken) = delayed.and_then(|it| self.take_session(it, context)) else {
            return self.append_and_forward(store, (message, now), context);
        };
        self.cancel_will(&mut taken, context);
        let address = self.append_to_store(store, message, None, context);
        taken.session.will = address.map(|(_, id)| (id, will.delay));
        let entry = Entry {
            key: taken.client_id,
            is_restored: true,
            session: Some(taken.session),
        };
        self.put_entry(taken.address, entry, context);
    }

    /// Whether the queue belongs to a session whose client is connected.
    pub(in crate::shard) fn has_connected_client(&self, queue: QueueId) -> bool {
        // Only clean sessions have queues in an unlogged shard.
        let session = self
            .mqtt
            .queues
            .get(&queue)
            .and_then(|it| self.session(*it));
        !self.options.logged || session.is_some_and(|it| it.owner.is_some())
    }

    /// The queue, if it is open and belongs to no session.
    fn adoptable(&self, queue: Option<QueueId>) -> Option<QueueId> {
        let queue = self.open_queue(queue?)?;
        (!queue.is_stream() && !self.mqtt.queues.contains_key(&queue.id)).then_some(queue.id)
    }

    pub(super) fn session(&self, address: Address) -> Option<&Session> {
        self.entry(address)?.session.as_deref()
    }

    /// Gives access to the packet ids. The other fields are indexed, and need
    /// [`Self::take_session`].
    fn session_mut(
        &mut self,
        address: Address,
        context: &mut Context<'_, Effect>,
    ) -> Option<&mut Session> {
        let store = self.store_to_change(address, context)?.store_mut()?;
        store.session_mut(address.1)
    }

    fn take_session(
        &mut self,
        address: Address,
        context: &mut Context<'_, Effect>,
    ) -> Option<Taken> {
        let store = self.store_to_change(address, context)?.store_mut()?;
        let (_, entry) = store.pop(address.1..=address.1)?;
        self.mqtt.remove(address, &entry);
        Some(Taken {
            address,
            client_id: entry.key,
            session: entry.session?,
        })
    }

    fn put_session(&mut self, taken: Taken, context: &mut Context<'_, Effect>) {
        let entry = Entry {
            key: taken.client_id,
            is_restored: false,
            session: Some(taken.session),
        };
        self.put_entry(taken.address, entry, context);
    }
}
