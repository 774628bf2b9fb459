//! Consumer timeouts. The link stays attached, and resumes once the client has settled the
//! deliveries that the queue has taken back.
//!
//! Invariant: an overdue link has no holder, so it cannot block a single active consumer queue.

use bytes::BytesMut;
use warren_protocol::amqp10::{DeliveryState, Disposition, Role, condition, frame};

use super::Amqp10Session;
use super::consume::{Attaching, Consumer, Origin};
use super::fault::Fault;
use super::link::{Kind, Link};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, OwnedNeed};
use crate::endpoint::consumer::Subscription;
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;

/// What a link needs to consume again.
pub(super) struct Overdue {
    queue: QueueId,
    settings: Subscription,
    /// The number of released deliveries that the client has not settled.
    unsettled: usize,
}

impl Link {
    /// Counts the settlement of a released delivery. Returns true for the last one.
    #[cold]
    pub(super) fn settle_overdue(&mut self) -> bool {
        if let Some((_, sender)) = self.sender()
            && let Origin::Queue(consumer) = &mut sender.origin
            && let Some(overdue) = &mut consumer.overdue
        {
            overdue.unsettled -= 1;
            return overdue.unsettled == 0;
        }
        false
    }
}

impl Amqp10Session {
    /// Tells the client that the deliveries of this holder were requeued.
    #[cold]
    pub(super) fn release_overdue(&mut self, holder: u32, cx: &mut StepContext<'_, '_>) {
        let Some(holding) = self.client.endpoint.holders.get(holder).cloned() else {
            return;
        };
        let link = holding.channel;
        let Some((state, sender)) = self.links.get_mut(link).and_then(Link::sender) else {
            return;
        };
        let session = self.sessions.get(state.session);
        let (Origin::Queue(consumer), Some(session)) = (&mut sender.origin, session) else {
            return;
        };
        state.channel.remove_consumer(holder, &mut self.client, cx);
        let mut unsettled = 0;
        for entry in session.unsettled.iter() {
            if entry.holder == u32::from(link) {
                let released = Disposition {
                    role: Role::Sender,
                    first: entry.tag as u32,
                    last: None,
                    settled: false,
                    state: Some(DeliveryState::Released),
                    batchable: false,
                };
                frame::encode(self.client.out(), state.session, &released);
                unsettled += 1;
            }
        }
        consumer.overdue = Some(Box::new(Overdue {
            queue: holding.queue,
            settings: Subscription {
                tag: holding.tag,
                auto_ack: holding.auto_ack,
                priority: holding.priority,
                timeout: holding.timeout,
                has_link_credit: true,
                ..Subscription::default()
            },
            unsettled,
        }));
        self.links.mark_due(link);
        if unsettled == 0 {
            self.resume_overdue(link, cx);
        }
    }

    /// Attaches a new consumer for the link, or detaches the link if that is not possible.
    #[cold]
    pub(super) fn resume_overdue(&mut self, link: u16, cx: &mut StepContext<'_, '_>) {
        if let Err(fault) = self.attach_again(link, cx) {
            self.fail_link(link, &fault, cx);
        }
    }

    fn attach_again(&mut self, link: u16, cx: &mut StepContext<'_, '_>) -> Result<(), Fault> {
        if let Some((state, sender)) = self.links.get_mut(link).and_then(Link::sender)
            && let Origin::Queue(consumer) = &mut sender.origin
            && let Some(overdue) = &mut consumer.overdue
        {
            let Some(name) = cx
                .env
                .topology
                .queue(overdue.queue)
                .map(|it| it.name.to_vec())
            else {
                let text = "the link's queue was deleted";
                return Err(Fault::new(condition::RESOURCE_DELETED, text));
            };
            let (consumers, endpoint) = (&mut state.channel.consumers, &mut self.client.endpoint);
            let queue = endpoint.readable_queue(cx, &name)?;
            let settings = std::mem::take(&mut overdue.settings);
            let is_settled = settings.auto_ack;
            let (holder, token) = consumers.attach(queue, settings, endpoint, cx);
            // The client has its `attach` frame already.
            let attaching = Attaching {
                token,
                queue: name,
                acceptance: BytesMut::new(),
                refusal: BytesMut::new(),
            };
            *consumer = Consumer::new(holder, is_settled, false, attaching);
        }
        Ok(())
    }

    /// The permissions that the overdue links need to resume.
    pub(super) fn overdue_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let mut needs = Vec::new();
        for link in self.links.iter() {
            if let Kind::Sending(sender) = &link.kind
                && let Origin::Queue(consumer) = &sender.origin
                && let Some(overdue) = &consumer.overdue
                && let Some(queue) = cx.env.topology.queue(overdue.queue)
            {
                needs.push(Need::Resource(Access::Read, Resource::Queue(&queue.name)).into());
            }
        }
        needs
    }
}
