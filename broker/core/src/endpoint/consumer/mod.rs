//! Consuming: attaches consumers to queues and tracks the messages that a channel holds.

pub(crate) mod deliver;
pub(crate) mod get;
pub(crate) mod holders;
mod link_credit;
pub(super) mod requeue;
pub(crate) mod settle;
pub(crate) mod stream;
pub(crate) mod unacked;

use warren_cluster_core::ids::{Instant, ShardId};
use warren_protocol::{ReplyCode, ShortString};

use self::deliver::HeldDeliveries;
use self::holders::HolderState;
use self::holders::report::Deliveries;
use self::unacked::UnackedTable;
use super::Endpoint;
use super::context::StepContext;
use super::counters::{Counts, TypedQueue};
use super::permissions::FoundQueue;
use super::spans::OpenSpans;
use crate::dispatch::work::Work;
use crate::exception::Exception;
use crate::ids::{Holder, QueueId, Token};
use crate::shard::input::{Attach, Input};
use crate::topology::Topology;

/// The settings of a new consumer.
#[derive(Debug, Default)]
pub(crate) struct Subscription {
    /// The consumer tag. It must not be empty, because the empty tag marks a holder for gets.
    pub(crate) tag: ShortString,
    pub(crate) auto_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) priority: i32,
    /// The maximum number of unacknowledged messages. 0 is no limit.
    pub(crate) prefetch: u32,
    /// The consumer's own acknowledgement timeout, in milliseconds.
    pub(crate) timeout: Option<u32>,
    /// The consumer gets only the credit of [`Endpoint::set_link_credit`].
    pub(crate) has_link_credit: bool,
}

/// The consuming half of a channel. Its consumers and gets share one sequence of delivery tags.
pub(crate) struct Consumers {
    pub(crate) channel: u16,
    /// The number of consumers that are not cancelled.
    pub(crate) active: u32,
    /// The value of `shared_prefetch` when credit was last granted to all consumers.
    granted_for: u16,
    /// The prefetch limit for all consumers together. 0 is no limit.
    pub(crate) shared_prefetch: u16,
    pub(crate) unacked: UnackedTable,
    pub(crate) held: Option<Box<HeldDeliveries>>,
    /// The holders for gets, one per queue.
    getters: Vec<(QueueId, u32)>,
    next_tag: u64,
    pub(super) counters: Option<Box<Counts<TypedQueue>>>,
}

impl Consumers {
    pub(crate) fn new(channel: u16, shared_prefetch: u16) -> Self {
        Self {
            channel,
            active: 0,
            granted_for: shared_prefetch,
            shared_prefetch,
            unacked: UnackedTable::default(),
            held: None,
            getters: Vec::new(),
            next_tag: 1,
            counters: None,
        }
    }

    pub(crate) fn next_tag(&self) -> u64 {
        self.next_tag
    }

    /// The next delivery tag.
    #[inline]
    pub(crate) fn issue_tag(&mut self) -> u64 {
        let tag = self.next_tag;
        self.next_tag += 1;
        tag
    }

    /// Starts a consumer. Returns its holder number, and the token of the shard's response, which
    /// is `Effect::Attached` or `Effect::Refused`.
    pub(crate) fn attach(
        &mut self,
        queue: FoundQueue,
        subscription: Subscription,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> (u32, Token) {
        let auto_ack = subscription.auto_ack;
        let mut window = endpoint.options.window;
        window.messages = window.message_limit(if auto_ack { 0 } else { self.shared_prefetch });
        if subscription.has_link_credit {
            window.messages = 0;
        }
        let (number, token) = (endpoint.issue_holder(), endpoint.token(self.channel));
        let mut state = self.holder_state(number, queue, subscription);
        state.window = window.messages;
        let attach = Attach {
            holder: endpoint.holder(number),
            queue: queue.id,
            auto_ack: auto_ack && !state.acks_on_write,
            exclusive: state.exclusive,
            priority: state.priority,
            prefetch: if auto_ack { 0 } else { state.prefetch },
            timeout: state.timeout,
            window,
            token,
        };
        endpoint.holders.insert(state);
        self.active += 1;
        endpoint.request(queue.shard, Input::Attach(attach), cx.work);
        (number, token)
    }

    fn holder_state(&self, number: u32, queue: FoundQueue, settings: Subscription) -> HolderState {
        HolderState {
            number,
            channel: self.channel,
            auto_ack: settings.auto_ack,
            acks_on_write: settings.auto_ack
                && (settings.has_link_credit || self.shared_prefetch != 0 && !queue.counts),
            has_link_credit: settings.has_link_credit,
            is_recalled: false,
            exclusive: settings.exclusive,
            is_active: !settings.tag.as_bytes().is_empty(),
            is_changed: false,
            detached: false,
            prefetch: settings.prefetch,
            priority: settings.priority,
            queue: queue.id,
            shard: queue.shard,
            counts: queue.counts,
            tag: settings.tag,
            outstanding: 0,
            window: 0,
            written_bytes: 0,
            deliveries: Deliveries::default(),
            reported: None,
            timeout: settings.timeout,
            spans: OpenSpans::default(),
            stream: None,
        }
    }

    /// Starts a consumer's cancellation, which frees its tag. Returns whether it was active.
    pub(crate) fn deactivate(&mut self, number: u32, endpoint: &mut Endpoint) -> bool {
        let holding = endpoint.holders.get_mut(number);
        let was_active = holding.is_some_and(|it| std::mem::take(&mut it.is_active));
        self.active -= u32::from(was_active);
        was_active
    }

    /// Removes a holder that its shard has already dropped.
    pub(crate) fn remove_holder(
        &mut self,
        number: u32,
        endpoint: &mut Endpoint,
    ) -> Option<HolderState> {
        self.getters.retain(|(_, getter)| *getter != number);
        if let Some(held) = &mut self.held {
            held.deliveries.retain(|(of, _)| *of != number);
        }
        endpoint.holders.remove(number)
    }

    /// Removes the holders of a closing channel. The shards requeue their messages.
    pub(crate) fn release(&mut self, endpoint: &mut Endpoint, work: &mut Work) {
        endpoint.holders.end_shared(self.channel);
        for number in endpoint.holders.of_channel(self.channel) {
            if let Some(holding) = endpoint.holders.remove(number) {
                endpoint.gone(holding.shard, holding.queue, number, work);
            }
        }
        self.active = 0;
        self.held = None;
        self.getters = Vec::new();
        self.unacked = UnackedTable::default();
    }
}

impl Endpoint {
    fn issue_holder(&mut self) -> u32 {
        if self.holders.are_numbers_used_up() {
            self.flow.check_by(Instant(0));
        }
        self.holders.issue()
    }

    /// # Errors
    /// Fails if the connection has had so many consumers that it must end.
    pub(crate) fn check_holder_numbers(&self) -> Result<(), Exception> {
        if self.holders.are_numbers_used_up() {
            let text = "this connection has started four billion consumers; connect again";
            return Err(Exception::new(ReplyCode::ConnectionForced, text));
        }
        Ok(())
    }

    pub(crate) fn has_ordered_groups(&self, holding: &HolderState, topology: &Topology) -> bool {
        let found = topology
            .vhost(self.vhost_name())
            .zip(topology.queue(holding.queue));
        found.is_some_and(|(vhost, queue)| vhost.has_ordered_groups(queue))
    }

    /// A holder of this session.
    pub(crate) fn holder(&self, number: u32) -> Holder {
        Holder {
            session: self.id,
            number,
        }
    }

    /// Asks the shard to stop deliveries to a holder. Returns the token of `Effect::Detached`.
    pub(crate) fn detach(&mut self, number: u32, channel: u16, work: &mut Work) -> Option<Token> {
        self.stop_reading(number);
        let holding = self.holders.get(number)?;
        let (queue, shard) = (holding.queue, holding.shard);
        let token = self.token(channel);
        let detach = Input::Detach {
            queue,
            holder: self.holder(number),
            token,
        };
        self.request(shard, detach, work);
        Some(token)
    }

    /// Tells the shard to drop a holder and to requeue its messages.
    pub(crate) fn gone(&mut self, shard: ShardId, queue: QueueId, number: u32, work: &mut Work) {
        let holder = self.holder(number);
        self.request(shard, Input::RemoveHolder { queue, holder }, work);
    }
}
