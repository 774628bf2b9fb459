//! Lets operators list a queue's messages without consuming them, and discard single messages.
//!
//! Invariant: each step examines a bounded number of messages, and each page reads a bounded number
//! of bytes from disk.

use bytes::Bytes;
use warren_cluster_core::ids::{Now, Time};
use warren_cluster_core::machine::Context;

use crate::discards::Discard;
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::message::{MessageParts, head_len};
use crate::shard::delivery::Delivery;
use crate::shard::queue::reference::MessageRef;

use super::Shard;
use super::effect::{Effect, MessagePage, Reply, WaitingMessage};
use super::input::Input;
use super::leader::{answer, serve_context};
use super::slots::{Slot, Slots};

/// The maximum number of messages that are examined for one page.
const PAGE_MESSAGES: u32 = 1024;
/// The maximum size of a page's messages, which may be read from disk. A single one may be larger.
const PAGE_BYTES: u64 = 1 << 20;

/// The pages that operators are waiting for.
#[derive(Debug, Default)]
pub(super) struct Listings(Vec<Listing>);

#[derive(Debug)]
struct Listing {
    queue: QueueId,
    requester: (SessionId, Token),
    /// The next id to examine.
    next: u64,
    /// The remaining budgets: messages to list, messages to examine, and bytes to read.
    limit: u32,
    examined: u32,
    bytes: u64,
    body_bytes: Option<u32>,
    found: Vec<WaitingMessage>,
}

impl Shard {
    /// Handles [`Input::List`] and [`Input::Discard`].
    pub(super) fn browse(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        let (Input::List {
            queue,
            requester,
            token,
            ..
        }
        | Input::Discard {
            queue,
            requester,
            token,
            ..
        }) = input
        else {
            return;
        };
        self.expire(queue, context);
        let slot = self.slots.get_mut(queue).filter(|it| !it.queue.closed);
        let Some(slot) = slot else {
            answer(requester, token, Reply::NoQueue, context);
            return;
        };
        let serve_context = serve_context(self.options.logged, slot, context.now);
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        if !delivery.is_sorted(&slot.queue) {
            // The ready messages are unknown until they are sorted by priority, which takes several
            // steps.
            self.leader.pending.retry(input);
            return;
        }
        match input {
            Input::List {
                from,
                limit,
                body_bytes,
                ..
            } => self.leader.listings.0.push(Listing {
                queue,
                requester: (requester, token),
                next: from.0,
                limit: limit.max(1),
                examined: PAGE_MESSAGES,
                bytes: PAGE_BYTES,
                body_bytes,
                found: Vec::new(),
            }),
            Input::Discard {
                messages,
                were_moved,
                ..
            } => {
                let requester = (requester, token);
                let count = delivery.discard(
                    &mut slot.queue,
                    &messages,
                    serve_context,
                    requester,
                    context,
                );
                if !were_moved {
                    self.counters.count_discards(queue, Discard::Purged, count);
                }
            }
            _ => {}
        }
        self.leader.free_if_idle(slot);
    }
}

impl Listings {
    /// Sends the pages that are complete. The others are waiting for the disk.
    #[inline]
    pub(super) fn step(&mut self, slots: &Slots, context: &mut Context<'_, Effect>) {
        for mut listing in std::mem::take(&mut self.0) {
            let slot = slots.get(listing.queue);
            let reply = match slot.filter(|slot| !slot.queue.closed) {
                Some(slot) if !listing.fill(slot, context) => {
                    self.0.push(listing);
                    continue;
                }
                Some(slot) => {
                    let next = slot.queue.messages.first_from(listing.next);
                    Reply::Messages(Box::new(MessagePage {
                        messages: listing.found,
                        next: next.map(|(id, _)| MessageId(id)),
                    }))
                }
                None => Reply::NoQueue,
            };
            let (requester, token) = listing.requester;
            answer(requester, token, reply, context);
        }
    }
}

impl Listing {
    fn content(&self, message: Option<&Bytes>) -> Option<Bytes> {
        let message = message?;
        let wanted = head_len(message).saturating_add(self.body_bytes?);
        Some(message.slice(..message.len().min(wanted as usize)))
    }

    /// Fills the page. Returns false if a message has to be read from disk first.
    fn fill(&mut self, slot: &Slot, context: &mut Context<'_, Effect>) -> bool {
        let queue = &slot.queue;
        for (id, message) in queue.messages.range(self.next..=u64::MAX) {
            let (place, len) = (message.place, message.len);
            let is_full = !self.found.is_empty() && self.bytes < u64::from(len);
            if self.examined == 0 || self.limit == 0 || is_full {
                return true;
            }
            if waits(slot, id, message) {
                let bytes = context.bodies.get(place, len);
                if bytes.is_none() && context.bodies.want(queue.id.0, id, place, len) {
                    return false;
                }
                let bytes = bytes.map(|it| queue.annotated(id, it));
                let len = bytes.as_ref().map_or(len, |it| it.len() as u32);
                let parts = bytes.as_deref().and_then(MessageParts::decode);
                let copy = Bytes::copy_from_slice;
                self.found.push(WaitingMessage {
                    id: MessageId(id),
                    due: due(slot, id, message, context.now),
                    stored: None,
                    size: parts.map_or_else(|| message.body_len(), |it| it.body.len() as u64),
                    names: parts.map(|it| (copy(it.exchange), copy(it.routing_key))),
                    content: self.content(bytes.as_ref()).unwrap_or_default(),
                });
                self.limit -= 1;
                self.bytes = self.bytes.saturating_sub(u64::from(len));
            }
            self.examined -= 1;
            self.next = id + 1;
        }
        self.next = queue.next;
        true
    }
}

/// Whether the message is ready or waits for a retry.
pub(super) fn waits(slot: &Slot, id: u64, message: &MessageRef) -> bool {
    slot.delivery.as_ref().is_none_or(|delivery| {
        delivery.awaits_retry(id) || delivery.is_ready(id, message, &slot.queue)
    })
}

fn due(slot: &Slot, id: u64, message: &MessageRef, now: Now) -> Option<Time> {
    let delivery = slot.delivery.as_ref();
    if let Some(until) = delivery.and_then(|delivery| delivery.retry_at(id)) {
        let left = until.micros_since(now.mono).div_ceil(1000);
        return Some(Time(now.wall.0 + left));
    }
    let options = slot.queue.options.as_ref();
    let is_forwarded = options.is_some_and(|options| options.delays || options.holds);
    message.expiry().filter(|_| is_forwarded)
}
