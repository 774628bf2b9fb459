//! The messages that a link has received and not yet finished with.
//!
//! Invariants:
//! - A delivery is released only after it and all earlier deliveries were confirmed or skipped.
//! - Messages are first published in the order of their delivery, and retries go before them.
//!
//! The window retries from memory instead of requeueing, because a requeue can count towards the
//! delivery limit of a quorum queue, which would eventually drop the message.

mod pace;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use warren_cluster_core::broken;

pub use self::pace::CONFIRMS_PER_PUBLISH;
use self::pace::Pace;
use crate::context::Context;
use crate::message::Message;

/// The link stops reading from its source when it holds this many bytes.
const BYTES_MAX: usize = 16 << 20;
/// An upper bound for the memory of an entry, apart from its properties and body.
const ENTRY_BYTES: usize = 1024;

#[derive(Debug)]
struct Entry {
    /// `None` if the source connection is gone.
    tag: Option<u64>,
    /// Its offset in a source stream whose position the link keeps.
    offset: Option<u64>,
    /// `None` if it is skipped.
    message: Option<Message>,
    is_done: bool,
}

/// Deliveries that the link has finished with.
#[derive(PartialEq, Eq, Debug, Default)]
pub(crate) struct Released {
    /// The last of their tags.
    pub(crate) tag: Option<u64>,
    pub(crate) forwarded: u64,
    /// The offset and the body of the last message, if it came from a stream.
    pub(crate) last: Option<(u64, Vec<u8>)>,
}

/// Entries are numbered in the order of their delivery.
#[derive(Debug, Default)]
pub(crate) struct Window {
    entries: VecDeque<Entry>,
    /// The number of the first entry.
    first: u64,
    /// The number of the first entry that has never been published.
    fresh: u64,
    retries: BTreeSet<u64>,
    /// The entry of each publish after `answered`. `None` if it needs no response any more.
    publishes: VecDeque<Option<u64>>,
    /// A sequence number up to which all publishes have their response.
    answered: u64,
    in_flight: u64,
    unconfirmed: u64,
    bytes: usize,
    pace: Pace,
    released: u64,
}

impl Entry {
    fn bytes(&self) -> usize {
        let size = |it: &Message| it.properties.len() + it.native.len() + it.body.len();
        ENTRY_BYTES + self.message.as_ref().map_or(0, size)
    }
}

impl Window {
    /// `refusal_copies` says that the destination can refuse a message and still store it in some
    /// of its queues.
    pub(crate) fn new(refusal_copies: bool) -> Self {
        let mut window = Self::default();
        window.pace.refusal_copies = refusal_copies;
        window
    }

    /// With one message in flight, a refusal cannot let a later message pass.
    pub(crate) fn keep_order(&mut self, keeps_order: bool) {
        self.pace.keeps_order = keeps_order;
    }

    /// Adds a delivery. `None` stands for a message that is acknowledged without being forwarded.
    pub(crate) fn push(&mut self, tag: u64, offset: Option<u64>, message: Option<Message>) {
        let entry = Entry {
            tag: Some(tag),
            offset,
            is_done: message.is_none(),
            message,
        };
        self.unconfirmed += u64::from(!entry.is_done);
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
    }

    /// Ends the pause after a refusal when it is over.
    pub(crate) fn tend(&mut self, cx: &mut Context<'_>) {
        self.pace.tend(cx);
    }

    /// The next message with its sequence number. The caller must publish it.
    pub(crate) fn next_to_publish(&mut self) -> Option<(u64, &Message)> {
        if self.in_flight >= self.pace.limit() {
            return None;
        }
        let number = self.retries.pop_first().or_else(|| self.next_fresh())?;
        self.publishes.push_back(Some(number));
        self.in_flight += 1;
        let message = self.entries[(number - self.first) as usize]
            .message
            .as_ref();
        Some((self.last_sequence(), message?))
    }

    /// Takes back the last result of [`Self::next_to_publish`], which could not be published.
    pub(crate) fn withdraw_last(&mut self) {
        self.retries.extend(self.publishes.pop_back().flatten());
        self.in_flight -= 1;
    }

    fn next_fresh(&mut self) -> Option<u64> {
        self.fresh = self.fresh.max(self.first);
        loop {
            let entry = self.entries.get((self.fresh - self.first) as usize)?;
            self.fresh += 1;
            if !entry.is_done {
                return Some(self.fresh - 1);
            }
        }
    }

    fn last_sequence(&self) -> u64 {
        self.answered + self.publishes.len() as u64
    }

    /// Takes the destination's response to one publish, or to all up to it. Returns the number of
    /// messages that it confirms.
    pub(crate) fn confirm(
        &mut self,
        (last, multiple): (u64, bool),
        is_stored: bool,
        cx: &mut Context<'_>,
    ) -> u64 {
        let first = (self.answered + 1).max(if multiple { 0 } else { last });
        let mut confirmed = 0;
        for sequence in first..=last.min(self.last_sequence()) {
            let Some(number) = self.publishes[(sequence - self.answered - 1) as usize].take()
            else {
                continue;
            };
            self.in_flight -= 1;
            if is_stored || broken!("link_acks_refused") {
                self.entries[(number - self.first) as usize].is_done = true;
                self.pace.confirmed(number);
                confirmed += 1;
            } else {
                self.retries.insert(number);
                let published = (self.last_sequence(), self.fresh);
                self.pace.refused(sequence, published, cx);
            }
        }
        while self.publishes.pop_front_if(|it| it.is_none()).is_some() {
            self.answered += 1;
        }
        self.unconfirmed -= confirmed;
        confirmed
    }

    /// Removes the finished deliveries at the front.
    pub(crate) fn release(&mut self) -> Option<Released> {
        let mut released = None;
        while let Some(entry) = self.entries.pop_front_if(|it| it.is_done) {
            let released: &mut Released = released.get_or_insert_default();
            self.first += 1;
            self.bytes -= entry.bytes();
            // Otherwise the source delivers the message again, and it is counted then.
            if entry.tag.is_some() || entry.offset.is_some() {
                self.released += 1;
                released.forwarded += u64::from(entry.message.is_some());
            }
            released.tag = entry.tag.or(released.tag);
            if let Some((offset, message)) = entry.offset.zip(entry.message) {
                released.last = Some((offset, message.body));
            }
        }
        released
    }

    /// Gives up the tags of the confirmed deliveries that wait behind an unconfirmed one. A
    /// stopping link acknowledges them one by one.
    pub(crate) fn take_confirmed_tags(&mut self) -> Vec<u64> {
        let is_confirmed = |it: &&mut Entry| it.is_done && it.message.is_some();
        let confirmed = self.entries.iter_mut().filter(is_confirmed);
        let of_queue = confirmed.filter(|it| it.offset.is_none());
        of_queue.filter_map(|it| it.tag.take()).collect()
    }

    /// Prepares to publish all unconfirmed messages again on a new channel. `may_be_poison` says
    /// that one of the messages in flight may have caused the failure.
    pub(crate) fn destination_lost(&mut self, may_be_poison: bool) {
        if self.in_flight > 0 {
            self.pace
                .set_back(if may_be_poison { self.fresh } else { 0 });
        }
        self.retries.extend(self.publishes.drain(..).flatten());
        (self.answered, self.in_flight) = (0, 0);
        self.pace.new_channel();
    }

    /// Limits the publishes in flight after the source has taken its deliveries back. At a slow
    /// destination, each consumer's messages would otherwise wait behind those of the previous
    /// consumer until they time out too, and none would ever be acknowledged.
    pub(crate) fn slow_down(&mut self) {
        if self.in_flight > 0 {
            self.pace.set_back(0);
        }
    }

    /// Forgets the deliveries of a queue, which will redeliver them. One unconfirmed message stays,
    /// to test the destination before the link consumes again.
    ///
    /// The deliveries of a stream all stay, because the next consumer starts after them.
    pub(crate) fn source_lost(&mut self) {
        self.entries.iter_mut().for_each(|it| it.tag = None);
        if self.entries.iter().all(|it| it.offset.is_some()) {
            return;
        }
        let at = self.entries.iter().position(|it| !it.is_done);
        let probe = at.and_then(|at| self.entries.remove(at));
        self.first += at.unwrap_or(self.entries.len()) as u64;
        let number = probe.is_some().then_some(self.first);
        self.entries = probe.into_iter().collect();
        self.retries.retain(|it| Some(*it) == number);
        for publish in &mut self.publishes {
            publish.take_if(|it| Some(*it) != number);
        }
        self.in_flight = self.publishes.iter().flatten().count() as u64;
        self.unconfirmed = self.entries.len() as u64;
        self.fresh = self.fresh.min(self.first + self.unconfirmed);
        self.bytes = self.entries.iter().map(Entry::bytes).sum();
    }

    /// The deliveries are still forwarded, but no longer advance the position.
    pub(crate) fn forget_offsets(&mut self) {
        self.entries.iter_mut().for_each(|it| it.offset = None);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Whether the destination's latest response was a refusal.
    pub(crate) fn is_refused(&self) -> bool {
        self.pace.is_refused && self.unconfirmed > 0
    }

    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub(crate) fn unconfirmed(&self) -> u64 {
        self.unconfirmed
    }

    /// The deliveries that were released since the link started.
    pub(crate) fn released(&self) -> u64 {
        self.released
    }

    /// [`Self::released`] plus the deliveries in the window.
    pub(crate) fn received(&self) -> u64 {
        self.released + self.entries.len() as u64
    }
}
