//! Builds the requests and batches that an MQTT connection sends to its stores (decision 0122).
//!
//! Each request is answered by `Reply::Mqtt`, or by `Reply::NoQueue` if the vhost was deleted.

use std::ops::RangeInclusive;

use bytes::Bytes;
use warren_protocol::Properties;

use super::publish::{ConfirmRun, OwnBatch, Publisher};
use super::work::Work;
use crate::definitions::QueueKind;
use crate::definitions::mqtt::{StoreName, client_hash, session_queue};
use crate::exception::{Exception, resource};
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::message::native::MqttPart;
use crate::message::{self, MessageParts};
use crate::shard::command::encode_enqueue;
use crate::shard::input::Input;
use crate::shard::mqtt::{
    ConnectRequest, MqttInput, MqttRequest, Owner, PacketStep, SessionRecord, Will, encode_publish,
};
use crate::topology::{Destination, Vhost};

/// The packet ids that [`packet_id`] never returns. They are for retained and shared deliveries.
pub const FREE_PACKET_IDS: RangeInclusive<u16> = 61_441..=u16::MAX;

/// The packet id of a message in a session's queue. It is the same in every connection, without
/// being stored (rule 20).
#[inline]
#[must_use]
pub fn packet_id(message: MessageId) -> u16 {
    (message.0.wrapping_sub(1) % u64::from(FREE_PACKET_IDS.start() - 1)) as u16 + 1
}

/// The store through which a publish is forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Path {
    Session,
    Retained,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Connect {
    pub clean_start: bool,
    /// The seconds for which the session outlasts the connection. `u32::MAX` is forever.
    pub expiry: u32,
    pub will: Option<Will>,
}

/// One connection's access to its session and to its vhost's retained messages.
#[derive(Clone, Copy, Debug)]
pub struct SessionStore {
    sessions: Destination,
    retained: Destination,
    owner: Owner,
    client_hash: u64,
}

impl SessionStore {
    /// Returns `None` until the vhost's stores are declared. `nonce` is a random number.
    #[must_use]
    pub fn find(vhost: &Vhost, client_id: &[u8], session: SessionId, nonce: u64) -> Option<Self> {
        Some(Self {
            sessions: vhost.session_store(client_id)?.destination(),
            retained: vhost.mqtt_store(StoreName::Retained)?.destination(),
            owner: Owner { session, nonce },
            client_hash: client_hash(client_id),
        })
    }

    /// Takes the session. The token is answered by `Connected`, and later by `Ended`.
    ///
    /// # Errors
    /// 406 if the session needs its queue's name, and an unsuitable queue has that name.
    pub fn connect(
        &self,
        vhost: &Vhost,
        client_id: &[u8],
        connect: Connect,
        token: Token,
        work: &mut Work,
    ) -> Result<(), Exception> {
        let queue = vhost.queue(&session_queue(client_id));
        if let Some(queue) = queue.filter(|_| connect.expiry > 0)
            && (queue.row.shard != self.sessions.shard || queue.row.kind == QueueKind::Stream)
        {
            return Err(Exception::precondition(format!(
                "{} cannot hold an MQTT session, because it is a stream or is not durable; \
                 move its messages to another queue and delete it",
                resource("queue", &queue.name, vhost.name())
            )));
        }
        let record = SessionRecord {
            client_id,
            expiry: connect.expiry,
            queue: queue.map(|it| it.id()),
        };
        let request = MqttRequest::Connect(ConnectRequest {
            ticket: 0,
            clean_start: connect.clean_start,
            record: record.encode(),
            will: connect.will,
        });
        self.send(self.sessions, request, token, work);
        Ok(())
    }

    /// Gives the session the durable queue that the connection has declared.
    pub fn adopt(&self, client_id: &[u8], queue: QueueId, token: Token, work: &mut Work) {
        let client_id = Bytes::copy_from_slice(client_id);
        let request = MqttRequest::Adopt { queue, client_id };
        self.send(self.sessions, request, token, work);
    }

    /// Reads the session's current state.
    pub fn describe(&self, token: Token, work: &mut Work) {
        self.send(self.sessions, MqttRequest::Describe, token, work);
    }

    pub fn update(&self, steps: Vec<PacketStep>, token: Token, work: &mut Work) {
        self.send(self.sessions, MqttRequest::Update(steps), token, work);
    }

    /// Waits until the client's stored publishes have left that store for their queues.
    pub fn flush(&self, path: Path, token: Token, work: &mut Work) {
        let store = match path {
            Path::Session => self.sessions,
            Path::Retained => self.retained,
        };
        let publisher = self.client_hash;
        self.send(store, MqttRequest::Flush { publisher }, token, work);
    }

    pub fn next_retained_id(&self, token: Token, work: &mut Work) {
        self.send(self.retained, MqttRequest::NextId, token, work);
    }

    /// Asks whether a retained message of `size` encoded bytes is within the quota.
    pub fn check_quota(&self, topic: &[u8], size: u64, token: Token, work: &mut Work) {
        let topic = Bytes::copy_from_slice(topic);
        let request = MqttRequest::CheckQuota { topic, size };
        self.send(self.retained, request, token, work);
    }

    /// Asks the queue of a subscription when its messages from `first` on expire.
    pub fn lifetimes(&self, queue: Destination, first: MessageId, token: Token, work: &mut Work) {
        self.send(queue, MqttRequest::Lifetimes(first), token, work);
    }

    /// Reads a page of retained messages. `after` is empty for the first page.
    pub fn read_retained(
        &self,
        filter: Bytes,
        after: Bytes,
        live_from: Option<u64>,
        token: Token,
        work: &mut Work,
    ) {
        let request = MqttRequest::ReadRetained {
            filter,
            after,
            live_from,
        };
        self.send(self.retained, request, token, work);
    }

    /// Ends the connection, perhaps with a new session expiry. It must follow every `connect`.
    pub fn disconnect(
        &self,
        client_id: &[u8],
        publishes_will: bool,
        expiry: Option<u32>,
        token: Token,
        work: &mut Work,
    ) {
        let record = expiry.map(|expiry| SessionRecord {
            client_id,
            expiry,
            queue: None,
        });
        let request = MqttRequest::Disconnect {
            publishes_will,
            record: record.map(|it| it.encode()).unwrap_or_default(),
        };
        self.send(self.sessions, request, token, work);
    }

    /// Publishes through the store of retained messages, which keeps the message if it has the
    /// retain flag. Returns the number of the batch.
    pub fn publish_retained(
        &self,
        message: &MessageParts<'_>,
        run: Option<ConfirmRun>,
        publisher: &mut Publisher,
        work: &mut Work,
    ) -> u64 {
        let Destination { shard, queue } = self.retained;
        let ttl = message::ttl(Properties::from_raw(message.properties));
        let write = |out: &mut _| encode_enqueue(out, &[queue], ttl, message);
        if MqttPart::decode(message.native).is_none_or(|it| !it.retain) {
            return publisher.push(shard, run, work, write);
        }
        let alone = OwnBatch {
            may_be_refused: true,
            per_round: 0,
            body: None,
        };
        publisher.push_own_batch((shard, alone), run, work, write)
    }

    /// Publishes through the session's store, unless the session has this packet id. Returns the
    /// number of the batch. Only a later [`Self::flush`] shows that the publish had an effect.
    pub fn publish_once(
        &self,
        packet_id: u16,
        message: &MessageParts<'_>,
        run: Option<ConfirmRun>,
        publisher: &mut Publisher,
        work: &mut Work,
    ) -> u64 {
        let write = |out: &mut _| encode_publish(out, self.owner, packet_id, message);
        publisher.push(self.sessions.shard, run, work, write)
    }

    /// The session's store, and the request that cancels the will of the connection with this
    /// ticket after its end.
    #[must_use]
    pub fn will_cancellation(
        &self,
        client_id: &[u8],
        ticket: u64,
        token: Token,
    ) -> (Destination, MqttInput) {
        let client_id = Bytes::copy_from_slice(client_id);
        let input = MqttInput {
            store: self.sessions.queue,
            owner: self.owner,
            token,
            request: MqttRequest::CancelWill { client_id, ticket },
        };
        (self.sessions, input)
    }

    fn send(&self, store: Destination, request: MqttRequest, token: Token, work: &mut Work) {
        let input = MqttInput {
            store: store.queue,
            owner: self.owner,
            token,
            request,
        };
        work.request(store.shard, Input::Mqtt(Box::new(input)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_ids_wrap_without_zero_and_without_the_free_range() {
        let last = FREE_PACKET_IDS.start() - 1;
        let ids = [1, u64::from(last), u64::from(last) + 1].map(|it| packet_id(MessageId(it)));
        assert_eq!(ids, [1, last, 1]);
    }
}
