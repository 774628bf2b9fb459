//! The leader's side of MQTT stores: it answers or logs requests, notices lost connections, and
//! proposes the expiry of sessions and will delays.
//!
//! Invariants:
//! - Every owner has an unanswered `Watch` request here, or a deadline at which it is lost.
//! - Requests are handled within the lease (rule 8), in order, and a bounded number per step.
//! - A connection has few requests in flight, which bounds the lists of requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, NodeId, Now, Time};
use warren_cluster_core::machine::Context;

use super::read::Page;
use super::retained::fits_quota;
use super::{
    ConnectRequest, EndReason, MqttIndex, MqttInput, MqttReply, MqttRequest, Owner, PacketStep,
    Publisher, SKEW_MILLIS, SessionRecord, command, inspect, publisher_of,
};
use crate::definitions::mqtt::StoreOptions;
use crate::ids::{Holder, QueueId, SessionId, Token};
use crate::shard::Shard;
use crate::shard::effect::{Effect, Reply};
use crate::shard::input::ClaimedHolder;
use crate::shard::leader::answer;
use crate::shard::queue::Queue;
use crate::shard::timers::deadlines::{Deadlines, earlier};
use crate::shard::timers::wake_for;

/// A connection is lost if its node does not report it for this long after being declared down.
/// Tickets are valid for the same time, so a repeated request cannot revive a lost connection.
pub const LOST_MILLIS: u64 = 8000;
/// A ticket is the time in milliseconds, followed by a counter with this many bits.
const TICKET_BITS: u32 = 16;
/// The maximum number of requests per step, and also of lost connections and of expiries.
const STEP_COMMANDS: usize = 512;
/// A step logs no further requests once its proposals have this size.
const PROPOSED_BYTES: usize = 512 << 10;
/// The pause after that size was reached, because the log may accept no proposals now.
const AGAIN_MILLIS: u64 = 5;
/// A step starts no further page once it has examined this many retained topics.
const STEP_TOPICS: usize = 4096;
/// The cost of starting a page, in examined topics.
const PAGE_COST: usize = 8;
/// The maximum number of ids in one [`MqttReply::Lifetimes`].
const LIFETIMES_MAX: u64 = 256;
/// The number of waiting flushes per client id. Each connection can leave one behind.
const FLUSHES_MAX: usize = 4;
/// On a full disk, subscribers must still connect to drain their queues. Only wills above this size
/// are refused then.
const FULL_DISK_WILL_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(in crate::shard) struct MqttLeader {
    /// This leader has received a request or has found stored sessions.
    is_used: bool,
    /// The owners from earlier terms have their deadlines.
    has_started: bool,
    latest_ticket: u64,
    requests: VecDeque<MqttInput>,
    watches: BTreeMap<Owner, Token>,
    unwatched: Deadlines<Instant, Owner>,
    /// The number of expiry commands in flight.
    expiring: usize,
    /// Each flush waits for its publisher's messages below an id.
    flushes: BTreeMap<Publisher, Vec<(u64, MqttInput)>>,
    /// The publishers whose flushes may be complete.
    progressed: BTreeSet<Publisher>,
    reads: VecDeque<MqttInput>,
    /// The reads that wait for the disk.
    suspended: Vec<MqttInput>,
    wake: Option<Instant>,
}

/// When a leader has issued this ticket.
pub(super) fn ticket_time(ticket: u64) -> Time {
    Time(ticket >> TICKET_BITS)
}

pub(super) fn reply_to(
    owner: Owner,
    token: Token,
    reply: MqttReply,
    context: &mut Context<'_, Effect>,
) {
    answer(owner.session, token, Reply::Mqtt(Box::new(reply)), context);
}

/// A message counts as expired only when the next leader's clock would agree.
fn lifetimes(queue: Option<&Queue>, first: u64, now: Time) -> Vec<u32> {
    let ids = queue.map_or(0, |it| it.next.saturating_sub(first));
    let mut millis = vec![0; ids.clamp(1, LIFETIMES_MAX) as usize];
    let ids = first..=first.saturating_add(millis.len() as u64 - 1);
    for (id, message) in queue.iter().flat_map(|it| it.messages.range(ids.clone())) {
        let end = message
            .expiry()
            .map_or(u64::MAX, |it| it.0.saturating_add(SKEW_MILLIS));
        millis[(id - first) as usize] = end.saturating_sub(now.0).min(u32::MAX.into()) as u32;
    }
    millis
}

fn cancel(queue: QueueId, holder: Holder, context: &mut Context<'_, Effect>) {
    context.effects.push(Effect::Cancelled {
        session: holder.session,
        number: holder.number,
        queue,
    });
}

impl MqttLeader {
    pub(in crate::shard) fn push(&mut self, input: MqttInput) {
        self.is_used = true;
        match &input.request {
            MqttRequest::ReadRetained { .. } | MqttRequest::Inspect(_) => {
                self.reads.push_back(input);
            }
            _ => self.requests.push_back(input),
        }
    }

    #[inline]
    pub(in crate::shard) fn deadline(&self) -> Option<Instant> {
        self.wake
    }

    /// Continues the reads of a store whose bodies are now in memory.
    pub(in crate::shard) fn resume(&mut self, store: QueueId) {
        for read in self.suspended.extract_if(.., |it| it.store == store) {
            self.reads.push_front(read);
        }
    }

    /// Drops the requests of a node that is down or is about to repeat them.
    pub(in crate::shard) fn forget_node(&mut self, node: NodeId, now: Now) {
        let stays = |it: &MqttInput| it.owner.session.node() != node;
        self.requests.retain(stays);
        self.reads.retain(stays);
        self.suspended.retain(stays);
        self.flushes.retain(|_, flushes| {
            flushes.retain(|it| stays(&it.1));
            !flushes.is_empty()
        });
        let (first, last) = SessionId::all_of(node);
        let bound = |session, nonce| Owner { session, nonce };
        let owners = bound(first, 0)..=bound(last, u64::MAX);
        for (owner, _) in self.watches.extract_if(owners, |_, _| true) {
            self.unwatched.by(owner, now.mono.plus_millis(LOST_MILLIS));
        }
    }

    /// Records that a dead message is about to be removed, because its targets have stored it.
    #[inline]
    pub(in crate::shard) fn forwarded(&mut self, index: &mut MqttIndex, queue: &Queue, id: u64) {
        if !index.forwarding.is_empty()
            && let Some(message) = queue.dead().and_then(|it| it.messages.get(id))
            && let publisher = (queue.id, message.delivery_count)
            && index.forwarding.remove(&(publisher, id)).is_some()
            && self.flushes.contains_key(&publisher)
        {
            self.progressed.insert(publisher);
        }
    }

    /// Checks all waiting requests again, because a store was dropped.
    pub(super) fn recheck_waiting(&mut self) {
        self.progressed.extend(self.flushes.keys());
        self.reads.extend(self.suspended.drain(..));
    }

    /// Notifies a connection that no longer owns its session.
    pub(super) fn end(
        &mut self,
        owner: Owner,
        reason: EndReason,
        context: &mut Context<'_, Effect>,
    ) {
        self.unwatched.set(owner, None);
        if let Some(token) = self.watches.remove(&owner)
            && !broken!("mqtt_two_owners")
        {
            reply_to(owner, token, MqttReply::Ended(reason), context);
        }
    }

    pub(super) fn expiry_applied(&mut self) {
        self.expiring = self.expiring.saturating_sub(1);
    }

    /// Proposes to end the connections, will delays and sessions that are due.
    fn run_timers(&mut self, index: &MqttIndex, context: &mut Context<'_, Effect>) {
        let now = context.now;
        // A watch may be among the requests that still wait.
        let budget = usize::from(self.requests.is_empty()) * STEP_COMMANDS;
        for owner in std::iter::from_fn(|| self.unwatched.take_due(now.mono)).take(budget) {
            if !broken!("mqtt_lost_node_keeps_will") {
                let write = |out: &mut _| command::encode_lose(out, owner);
                context.proposals.push(write);
            }
        }
        if self.expiring == 0 {
            let due = index.deadlines.iter().take_while(|it| it.0 <= now.wall);
            for &(due, address) in due.take(STEP_COMMANDS) {
                self.expiring += 1;
                let write = |out: &mut _| command::encode_expire(out, address, due);
                context.proposals.push(write);
            }
        }
        let expiry = index.deadlines.first().filter(|_| self.expiring == 0);
        self.wake = if self.requests.is_empty() && self.reads.is_empty() {
            earlier(self.unwatched.first(), expiry.map(|it| wake_for(it.0, now)))
        } else if context.proposals.len() >= PROPOSED_BYTES {
            Some(now.mono.plus_millis(AGAIN_MILLIS))
        } else {
            Some(now.mono)
        };
    }
}

impl Shard {
    /// Runs at the end of each step of the leader.
    #[inline]
    pub(in crate::shard) fn serve_mqtt(&mut self, context: &mut Context<'_, Effect>) {
        if self.leader.mqtt.is_used || self.mqtt.checkpoint_bytes() > 0 {
            self.serve_stores(context);
        }
    }

    #[inline(never)]
    fn serve_stores(&mut self, context: &mut Context<'_, Effect>) {
        let leader = &mut self.leader.mqtt;
        leader.is_used = true;
        if !mem::replace(&mut leader.has_started, true) {
            let deadline = context.now.mono.plus_millis(LOST_MILLIS);
            for owner in self.mqtt.owners.keys() {
                leader.unwatched.by(*owner, deadline);
            }
        }
        let mut budget = STEP_COMMANDS;
        while budget > 0
            && context.proposals.len() < PROPOSED_BYTES
            && let Some(input) = self.leader.mqtt.requests.pop_front()
        {
            budget -= 1;
            self.handle_request(input, context);
        }
        if self.leader.mqtt.requests.is_empty() {
            self.leader.mqtt.requests.shrink_to(STEP_COMMANDS);
        }
        while let Some(publisher) = self.leader.mqtt.progressed.pop_first() {
            let flushes = self.leader.mqtt.flushes.remove(&publisher);
            for (end, input) in flushes.unwrap_or_default() {
                self.check_flush(end, input, context);
            }
        }
        self.serve_reads(context);
        self.leader.mqtt.run_timers(&self.mqtt, context);
    }

    fn handle_request(&mut self, input: MqttInput, context: &mut Context<'_, Effect>) {
        let (owner, token) = (input.owner, input.token);
        let store = self.open_queue(input.store);
        if let MqttRequest::Lifetimes(first) = input.request {
            let reply = MqttReply::Lifetimes(lifetimes(store, first.0, context.now.wall));
            return reply_to(owner, token, reply, context);
        }
        let Some(store) = store.filter(|it| it.store_options().is_some()) else {
            return answer(owner.session, token, Reply::NoQueue, context);
        };
        let is_owner = self.mqtt.owners.contains_key(&owner);
        let reply = match &input.request {
            MqttRequest::Watch if is_owner => {
                self.leader.mqtt.watches.insert(owner, token);
                return self.leader.mqtt.unwatched.set(owner, None);
            }
            MqttRequest::Flush { .. } => return self.check_flush(store.next, input, context),
            MqttRequest::Watch => Some(MqttReply::Ended(EndReason::Lost)),
            MqttRequest::Adopt { queue, .. }
                if !is_owner && self.mqtt.queues.contains_key(queue) =>
            {
                Some(MqttReply::Ended(EndReason::Lost))
            }
            MqttRequest::NextId => Some(MqttReply::NextId(store.next)),
            MqttRequest::CheckQuota { topic, size } => {
                Some(MqttReply::Fits(fits_quota(store, topic, *size)))
            }
            MqttRequest::Describe => {
                let state = self
                    .mqtt
                    .owners
                    .get(&owner)
                    .and_then(|it| self.connected(*it));
                Some(state.unwrap_or(MqttReply::Ended(EndReason::Lost)))
            }
            MqttRequest::Connect(request) if !is_owner => {
                self.screen_connect(input.store, request, context)
            }
            _ => None,
        };
        if let Some(reply) = reply {
            return reply_to(owner, token, reply, context);
        }
        let write = |out: &mut _| command::encode_request(out, &input);
        if self.is_deferrable(&input) {
            return context.proposals.push_deferrable(write);
        }
        context.proposals.push(write);
        context.urgent = true;
    }

    /// Whether a request can wait for the shard's next entry (decision 0122).
    fn is_deferrable(&self, input: &MqttInput) -> bool {
        match &input.request {
            MqttRequest::Update(steps) => steps.iter().all(PacketStep::is_deferrable),
            // Without a will or a new expiry, the loss of the connection has the same result.
            MqttRequest::Disconnect { record, .. } => {
                let address = self.mqtt.owners.get(&input.owner);
                let session = address.and_then(|it| self.session(*it));
                record.is_empty() && session.is_some_and(|it| it.will.is_none())
            }
            _ => false,
        }
    }

    /// The reply to a connect request that is not logged.
    fn screen_connect(
        &mut self,
        store: QueueId,
        request: &ConnectRequest,
        context: &Context<'_, Effect>,
    ) -> Option<MqttReply> {
        let now = context.now.wall.0;
        if request.ticket != 0 {
            let is_stale = ticket_time(request.ticket).0 + LOST_MILLIS <= now;
            return is_stale.then_some(MqttReply::Ended(EndReason::Lost));
        }
        let record = SessionRecord::decode(&request.record)?;
        let known = self.address_of(store, record.client_id);
        let queue = self.open_queue(store)?;
        let sessions = queue.store().map_or(0, |it| it.len());
        let options = queue.store_options();
        let has_room =
            matches!(options, Some(StoreOptions::Sessions { limit }) if sessions < limit);
        let will_bytes = request.will.as_ref().map_or(0, |it| it.message.len());
        if (known.is_none() && !has_room)
            || (context.allowance.is_some() && will_bytes > FULL_DISK_WILL_BYTES)
        {
            return Some(MqttReply::Ended(EndReason::Full));
        }
        // The previous leader's clock may have been ahead.
        let previous = known
            .and_then(|it| self.session(it))
            .map_or(0, |it| it.ticket);
        let latest = &mut self.leader.mqtt.latest_ticket;
        *latest = (now << TICKET_BITS).max(previous.max(*latest).saturating_add(1));
        Some(MqttReply::Ticket(*latest))
    }

    /// Answers a flush, or keeps it while the publisher has messages below `end`.
    fn check_flush(&mut self, end: u64, input: MqttInput, context: &mut Context<'_, Effect>) {
        let MqttRequest::Flush { publisher: client } = input.request else {
            return;
        };
        let reply = match self.open_queue(input.store).and_then(Queue::store_options) {
            None => return answer(input.owner.session, input.token, Reply::NoQueue, context),
            // A batch is stored even if its publishes were ignored. A connection that is still the
            // owner was the owner when they were applied.
            Some(StoreOptions::Sessions { .. }) if !self.mqtt.owners.contains_key(&input.owner) => {
                MqttReply::Ended(EndReason::Lost)
            }
            Some(_) if self.mqtt.is_forwarding((input.store, client), end) => {
                let publisher = publisher_of(input.store, client);
                let flushes = self.leader.mqtt.flushes.entry(publisher).or_default();
                let of_client = |it: &(u64, MqttInput)| it.1.request == input.request;
                if flushes.iter().filter(|it| of_client(it)).count() >= FLUSHES_MAX
                    && let Some(at) = flushes.iter().position(of_client)
                {
                    let (_, oldest) = flushes.remove(at);
                    reply_to(
                        oldest.owner,
                        oldest.token,
                        MqttReply::Ended(EndReason::Lost),
                        context,
                    );
                }
                return flushes.push((end, input));
            }
            Some(_) => MqttReply::Done,
        };
        reply_to(input.owner, input.token, reply, context);
    }

    fn serve_reads(&mut self, context: &mut Context<'_, Effect>) {
        let mut examined = 0;
        while examined < STEP_TOPICS
            && let Some(input) = self.leader.mqtt.reads.pop_front()
        {
            let (reply, cost) = match (self.open_queue(input.store), &input.request) {
                (Some(queue), MqttRequest::Inspect(query)) => {
                    let (listing, cost) = inspect::answer(queue, query, context.now.wall);
                    (Some(MqttReply::Listing(listing)), cost)
                }
                (
                    Some(queue),
                    MqttRequest::ReadRetained {
                        filter,
                        after,
                        live_from,
                    },
                ) => {
                    let page = Page::find(queue, filter, after, *live_from);
                    let cost = page.examined;
                    (page.read(queue, context), cost)
                }
                _ => {
                    answer(input.owner.session, input.token, Reply::NoQueue, context);
                    continue;
                }
            };
            examined += cost + PAGE_COST;
            match reply {
                Some(reply) => reply_to(input.owner, input.token, reply, context),
                None => self.leader.mqtt.suspended.push(input),
            }
        }
    }

    /// Awaits the watch of a new owner, and requeues the messages that earlier owners hold.
    pub(super) fn admit_owner(
        &mut self,
        owner: Owner,
        queue: Option<QueueId>,
        context: &mut Context<'_, Effect>,
    ) {
        let deadline = context.now.mono.plus_millis(LOST_MILLIS);
        self.leader.mqtt.unwatched.by(owner, deadline);
        let Some(queue) = queue.filter(|_| !broken!("mqtt_two_owners")) else {
            return;
        };
        let delivery = self.slots.get(queue).and_then(|it| it.delivery.as_ref());
        for holder in Vec::from_iter(delivery.into_iter().flat_map(|it| it.holders())) {
            cancel(queue, holder, context);
            self.on_holder_removed(queue, holder, false, context);
        }
    }

    /// Whether the expiry interval of an MQTT session replaces the queue's `x-expires`.
    pub(in crate::shard) fn expires_with_session(&self, queue: QueueId) -> bool {
        let options = self.open_queue(queue).and_then(|it| it.options.as_ref());
        options.is_some_and(|it| it.expires_with_session) && self.mqtt.queues.contains_key(&queue)
    }

    /// Whether the queue belongs to an MQTT session that another connection owns.
    pub(in crate::shard) fn has_other_owner(&self, queue: QueueId, holder: Holder) -> bool {
        let address = self.mqtt.queues.get(&queue);
        let owner = address.and_then(|it| self.session(*it)?.owner);
        owner.is_some_and(|it| it.session != holder.session) && !broken!("mqtt_two_owners")
    }

    /// Cancels the claimed consumers of connections that have missed their takeover.
    pub(in crate::shard) fn cancel_previous_owners(
        &self,
        holders: &mut Vec<ClaimedHolder>,
        context: &mut Context<'_, Effect>,
    ) {
        for it in holders.extract_if(.., |it| self.has_other_owner(it.queue, it.holder)) {
            cancel(it.queue, it.holder, context);
        }
    }
}
