//! Makes a connection the owner of its session in the store, and gives the session up again.
//!
//! Invariants:
//! - the store gets exactly one disconnect for each connect;
//! - that disconnect releases the will only after the client's own publishes have their outcomes.

use std::sync::Arc;
use std::time::Duration;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::mqtt::{self, Property, QoS, Reason, Status};

use super::convert::{Buffers, Origin};
use super::failure::Failure;
use super::subscribe::permission_name;
use super::{CHANNEL, MqttSession};
use crate::auth::access::{Access, Resource};
use crate::auth::external::Question;
use crate::client::{Lifecycle as _, Need, OwnedNeed, Started};
use crate::definitions::mqtt::session_queue;
use crate::dispatch::mqtt::{Connect, SessionStore};
use crate::dispatch::wills::{self, WillReview};
use crate::dispatch::work::Item;
use crate::endpoint::context::StepContext;
use crate::endpoint::event::LOW_ON_MEMORY;
use crate::ids::Token;
use crate::operations::Operation;
use crate::shard::mqtt::{EndReason, MqttReply, Will};

/// During a memory alarm or in a full vhost, a CONNECT with a will waits this long. Otherwise a
/// client that keeps reconnecting could publish at full speed. It is not refused, because it may
/// consume the backlog.
const WILL_PAUSE_MILLIS: u64 = 1000;

/// A connection's claim on its session.
pub(super) struct Ownership {
    store: SessionStore,
    /// The routing key of the will, unless there is none or it is cancelled.
    will_key: Option<Box<[u8]>>,
    /// CONNECT had a session expiry interval other than 0.
    may_extend: bool,
    /// The session expiry interval from DISCONNECT.
    new_expiry: Option<u32>,
    expiry: u32,
    will_delay: u32,
    /// The connection's place in the order of takeovers, or 0 until the store has told it.
    ticket: u64,
}

/// A will whose permissions have not been checked yet.
pub(super) struct PendingWill {
    converted: Buffers,
    payload: Vec<u8>,
    delay: u32,
    pause: WillPause,
}

#[derive(Clone, Copy)]
enum WillPause {
    Undecided,
    Until(Instant),
    Over,
}

fn will_needs<'a>(exchange: &'a str, key: &'a [u8]) -> [Need<'a>; 2] {
    let (access, exchange) = (Access::Write, exchange.as_bytes());
    [
        Need::Resource(access, Resource::Exchange(exchange)),
        Need::Topic {
            access,
            exchange,
            key,
        },
    ]
}

impl MqttSession {
    /// The store of a session that has sent its connect and has not been released.
    pub(super) fn store(&self) -> SessionStore {
        let ownership = self.ownership.as_ref();
        ownership
            .expect("only a connected session handles packets and replies")
            .store
    }

    pub(super) fn convert_will(&self, will: &mqtt::Will<'_>) -> Result<PendingWill, Failure> {
        let mqtt::Will {
            qos,
            retain,
            properties,
            topic,
            ..
        } = *will;
        let publish = mqtt::Publish {
            qos,
            retain,
            properties,
            topic,
            ..mqtt::Publish::default()
        };
        // The expiry interval of a will starts when it is published, so it has no arrival time.
        let origin = Origin {
            options: &self.options,
            terms: &self.terms,
            clock: None,
        };
        let mut converted = Buffers::default();
        converted.fill(&publish, &origin)?;
        let delay = properties.iter().find_map(|it| match it {
            Property::WillDelay(seconds) => Some(seconds),
            _ => None,
        });
        Ok(PendingWill {
            converted,
            payload: will.payload.to_vec(),
            delay: delay.unwrap_or(0),
            pause: WillPause::Undecided,
        })
    }

    /// Takes the next step between the login and CONNACK, unless it has to wait.
    pub(super) fn advance_handshake(
        &mut self,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        match &self.handshake {
            Some(it) if it.deadline.is_none() || it.operation.is_some() => Ok(()),
            Some(_) if self.ownership.is_none() => self.claim_session(cx),
            Some(_) => self.restore_session(cx),
            None => Ok(()),
        }
    }

    fn is_low_on_memory(&self) -> bool {
        let alarm = self.client.endpoint.flow.alarm.as_deref();
        alarm.is_some_and(|it| it.contains(LOW_ON_MEMORY))
    }

    /// Whether the handshake has to wait because of [`WILL_PAUSE_MILLIS`].
    fn pause_will(&mut self, now: Instant) -> bool {
        let lacks_space = self.is_low_on_memory() || self.client.endpoint.is_vhost_full();
        let handshake = self.handshake.get_or_insert_default();
        let Some(will) = &mut handshake.will else {
            return false;
        };
        will.pause = match will.pause {
            WillPause::Undecided if lacks_space => {
                handshake.deadline = handshake
                    .deadline
                    .map(|it| it.plus_millis(WILL_PAUSE_MILLIS));
                WillPause::Until(now.plus_millis(WILL_PAUSE_MILLIS))
            }
            WillPause::Until(end) if now < end => will.pause,
            _ => WillPause::Over,
        };
        self.will_paused_until().is_some()
    }

    #[inline]
    pub(super) fn will_paused_until(&self) -> Option<Instant> {
        match self.handshake.as_ref()?.will.as_ref()?.pause {
            WillPause::Until(end) => Some(end),
            WillPause::Undecided | WillPause::Over => None,
        }
    }

    fn claim_session(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        if self.pause_will(cx.now) || !self.may_claim(cx)? {
            return Ok(());
        }
        self.recheck_rules(cx)?;
        let (vhost, client_id) = (self.vhost(cx)?, Arc::clone(&self.terms.client_id));
        let (session, nonce) = (
            self.client.endpoint.id,
            self.client.endpoint.random.next_u64(),
        );
        let Some(store) = SessionStore::find(vhost, client_id.as_bytes(), session, nonce) else {
            return self.declare_stores(cx);
        };
        if self.convert_imported(cx)? {
            return Ok(());
        }
        let handshake = self.handshake.get_or_insert_default();
        let (clean_start, requested) = (handshake.clean_start, handshake.requested_expiry);
        let expiry = requested.min(self.options.session_expiry_seconds_max);
        let will = handshake.will.take();
        let will_key = will.as_ref().map(|it| Box::from(&it.converted.key[..]));
        let will = will.map(|will| self.checked_will(&will, cx)).transpose()?;
        let will_delay = will.as_ref().map_or(0, |it| it.delay);
        let token = self.client.endpoint.token(CHANNEL);
        let connect = Connect {
            clean_start,
            expiry,
            will,
        };
        store.connect(vhost, client_id.as_bytes(), connect, token, cx.work)?;
        self.terms.is_persistent = expiry > 0;
        self.ownership = Some(Ownership {
            store,
            will_key,
            may_extend: requested > 0,
            new_expiry: None,
            expiry,
            will_delay,
            ticket: 0,
        });
        Ok(())
    }

    /// Checks that the user may delete the session's queue, if there is one, because any owner can
    /// end the session. Returns false if that check or the will's has to wait.
    fn may_claim(&mut self, cx: &mut StepContext<'_, '_>) -> Result<bool, Failure> {
        let (vhost, id) = (self.vhost(cx)?, &self.terms.client_id);
        let handshake = self.handshake.get_or_insert_default();
        if let Some(will) = &handshake.will {
            let needs = will_needs(&self.options.exchange, &will.converted.key);
            let address = will.converted.address(&self.options);
            // The routing key differs from the full key if the topic is long.
            let routed = will_needs(&self.options.exchange, address.routing_key);
            if !self.client.may_start_request(&[needs, routed].concat(), cx) {
                return Ok(false);
            }
        }
        if vhost.queue(&session_queue(id.as_bytes())).is_none() {
            return Ok(self.client.may_start_request(&[], cx));
        }
        let names = [QoS::AtMostOnce, QoS::AtLeastOnce].map(|qos| permission_name(id, qos));
        let needs = names
            .each_ref()
            .map(|name| Need::Resource(Access::Configure, Resource::Queue(name)));
        if !self.client.may_start_request(&needs, cx) {
            return Ok(false);
        }
        if self.client.check(needs[0], cx).is_err()
            && let Err(error) = self.client.check(needs[1], cx)
        {
            if handshake.clean_start {
                let delete = Operation::DeleteQueue {
                    name: session_queue(id.as_bytes()),
                    if_unused: false,
                    if_empty: false,
                };
                self.client.audit_denial(&delete, error.clone(), cx);
            }
            return Err(error.into());
        }
        Ok(true)
    }

    fn declare_stores(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        match self
            .client
            .start_unchecked(Operation::DeclareMqttStores, CHANNEL, cx)
        {
            Started::Waiting(token) => {
                self.handshake.get_or_insert_default().operation = Some(token);
                Ok(())
            }
            Started::Done(Err(error)) => Err(error.into()),
            Started::Done(Ok(_)) => Err(Failure::unavailable("the vhost has no session store")),
        }
    }

    fn checked_will(
        &mut self,
        will: &PendingWill,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Will, Failure> {
        if broken!("mqtt_alarm_refuses_wills") && self.is_low_on_memory() {
            return Err(Failure::unavailable("the node is low on memory"));
        }
        let properties = self.check_message(&will.converted, &will.payload, true, cx)?;
        let address = will.converted.address(&self.options);
        let parts = address.parts(&properties, &will.payload);
        let principal = &self.client.endpoint.principal;
        let user = principal
            .account()
            .filter(|_| principal.external_permissions().is_none());
        Ok(wills::encode(
            &parts,
            will.delay,
            (user, &self.terms.client_id),
        ))
    }

    pub(super) fn needs_of_will(&self) -> impl Iterator<Item = OwnedNeed> {
        let key = self.ownership.as_ref().and_then(|it| it.will_key.as_ref());
        let needs = key.map(|it| will_needs(&self.options.exchange, it));
        needs.into_iter().flatten().map(OwnedNeed::from)
    }

    /// Cancels the will and fails if the user may no longer publish it.
    pub(super) fn recheck_will(&mut self, cx: &StepContext<'_, '_>) -> Result<(), Failure> {
        if let Some(ownership) = &mut self.ownership
            && let Some(key) = ownership.will_key.take()
        {
            for need in will_needs(&self.options.exchange, &key) {
                self.client.recheck(need, cx)?;
            }
            ownership.will_key = Some(key);
        }
        Ok(())
    }

    pub(super) fn handle_store_reply(
        &mut self,
        token: Token,
        reply: MqttReply,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        match reply {
            MqttReply::Connected(state) if self.handshake.is_none() => {
                self.release_interrupted(&state.outgoing, cx.now);
                Ok(())
            }
            MqttReply::Connected(connected) => {
                // The node may have announced a new rule before it knew this client's id.
                self.recheck_rules(cx)?;
                if let Some(handshake) = &mut self.handshake
                    && self.reconciliation.is_none()
                {
                    handshake.connected = Some(connected);
                }
                self.advance_handshake(cx)
            }
            MqttReply::Done => {
                self.steps_committed(token, cx);
                self.flushed(token, cx)?;
                self.handle_reconcile_response(token, Ok(None), cx)
            }
            MqttReply::Fits(fits) => {
                self.unconfirmed.handle_quota_reply(token, fits);
                Ok(())
            }
            MqttReply::Lifetimes(millis) => {
                self.handle_lifetimes(token, millis, cx);
                Ok(())
            }
            MqttReply::NextId(id) => {
                self.set_live_from(id);
                self.handle_reconcile_response(token, Ok(None), cx)
            }
            MqttReply::Retained { messages, next } => {
                self.handle_retained_page(token, messages, next);
                self.handle_reconcile_response(token, Ok(None), cx)
            }
            MqttReply::Ended(EndReason::TakenOver) => {
                let id = &self.terms.client_id;
                let text = format!("another connection uses the client identifier '{id}'");
                Err(Failure::new(Reason::SESSION_TAKEN_OVER, text))
            }
            MqttReply::Ended(EndReason::Full) => {
                let text = "the vhost has reached its limit of sessions, or a node's disk is full";
                Err(Failure::new(Reason::QUOTA_EXCEEDED, text))
            }
            MqttReply::Ended(EndReason::Evicted) => {
                let text = "an operator has disconnected the client";
                Err(Failure::new(Reason::ADMINISTRATIVE_ACTION, text))
            }
            MqttReply::Listing(_) => Ok(()),
            MqttReply::Ticket(ticket) => {
                if let Some(ownership) = &mut self.ownership {
                    ownership.ticket = ticket.max(ownership.ticket);
                }
                Ok(())
            }
            MqttReply::Ended(EndReason::Lost) => Err(Failure::unavailable(
                "the session's queue was deleted, or this node was partitioned from the cluster",
            )),
        }
    }

    pub(super) fn handle_disconnect_packet(
        &mut self,
        status: &Status<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        let expiry = status.properties.iter().find_map(|it| match it {
            Property::SessionExpiry(seconds) => Some(seconds),
            _ => None,
        });
        if let Some(ownership) = &mut self.ownership {
            if !ownership.may_extend && expiry.is_some_and(|seconds| seconds > 0) {
                let text = "DISCONNECT cannot set a session expiry interval if CONNECT had none";
                return Err(Failure::protocol(text));
            }
            ownership.new_expiry = expiry.map(|it| it.min(self.options.session_expiry_seconds_max));
            if status.reason == Reason::SUCCESS {
                ownership.will_key = None;
            }
        }
        self.finish(cx);
        Ok(())
    }

    /// Tells the store that the connection has ended, unless its will would overtake a publish.
    pub(super) fn give_up_session(&mut self, cx: &mut StepContext<'_, '_>) {
        let endpoint = &mut self.client.endpoint;
        let has_published = endpoint.publisher.newest().is_none();
        if let Some(it) = self
            .ownership
            .take_if(|it| has_published || it.will_key.is_none())
        {
            let (id, token) = (self.terms.client_id.as_bytes(), endpoint.token(CHANNEL));
            it.store
                .disconnect(id, it.will_key.is_some(), it.new_expiry, token, cx.work);
            cx.work
                .items
                .extend(self.will_review(&it).map(Item::ReviewWill));
        }
    }

    /// The routing key of the connection's will.
    pub(super) fn will_key(&self) -> Option<&[u8]> {
        self.ownership.as_ref()?.will_key.as_deref()
    }

    /// The review of a delayed will, if a remote backend decides the user's permissions.
    fn will_review(&mut self, ownership: &Ownership) -> Option<Box<WillReview>> {
        let key = ownership.will_key.as_ref()?;
        let seconds = ownership
            .will_delay
            .min(ownership.new_expiry.unwrap_or(ownership.expiry));
        let endpoint = &mut self.client.endpoint;
        let external = endpoint
            .principal
            .external
            .as_ref()
            .filter(|_| seconds > 0)?;
        let authorizer = Arc::clone(external.user.authorizer()?);
        let (client_id, token) = (Arc::clone(&self.terms.client_id), endpoint.token(CHANNEL));
        let (store, cancel) =
            ownership
                .store
                .will_cancellation(client_id.as_bytes(), ownership.ticket, token);
        let needs = will_needs(&self.options.exchange, key).map(|it| Some(it.into()));
        let questions = [None].into_iter().chain(needs).map(|need| Question {
            client_id: Some(Arc::clone(&client_id)),
            ..Question::new(&endpoint.principal.vhost, need)
        });
        Some(Box::new(WillReview {
            store,
            delay: Duration::from_secs(seconds.into()),
            authorizer,
            questions: questions.collect(),
            client_id,
            cancel,
        }))
    }
}
