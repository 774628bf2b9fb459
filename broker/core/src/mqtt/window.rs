//! The deliveries at QoS 1 and 2 that the client has not finished, by packet identifier.
//!
//! Invariants:
//! - no two deliveries have the same packet identifier;
//! - a message of the session's queue has the same identifier on every connection, unless an
//!   interrupted delivery still has that identifier.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use warren_cluster_core::ids::Instant;

use super::expiry::ExpiryCheck;
use crate::dispatch::mqtt::FREE_PACKET_IDS;
use crate::ids::MessageId;
use crate::shard::input::Verdict;

/// The number of runs of consecutive message ids that are remembered as sent.
const SENT_RUNS_MAX: usize = 64;

/// The event that a delivery waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Awaits {
    PubAck,
    /// The store's record of the packet identifier, before PUBLISH is written.
    SendingCommit,
    PubRec,
    /// The store's record of PUBREC, before PUBREL is written.
    ReceivedCommit,
    PubComp,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub(super) id: u16,
    pub(super) awaits: Awaits,
    /// The delivery tag. It is 0 for a retained message, and after the message is settled.
    pub(super) tag: u64,
    /// The message, if it is from the session's queue.
    pub(super) message: Option<MessageId>,
}

#[derive(Default)]
pub(super) struct SendWindow {
    /// Sorted by identifier. Identifiers mostly ascend, so entries come and go at the ends.
    in_flight: VecDeque<InFlight>,
    /// The deliveries at QoS 2 that the previous connection began. The queue will deliver them
    /// again, in any order, unless it expires or drops them.
    pub(super) interrupted: Vec<(u16, MessageId)>,
    /// The time at which to ask the store whether the interrupted deliveries are still queued.
    pub(super) check_at: Option<Instant>,
    /// The tags of the messages that are returned to their queues instead of being written.
    pub(super) returned: Vec<(u64, Verdict)>,
    pub(super) expiry_check: Option<Box<ExpiryCheck>>,
    /// The further tags of messages that the queue has delivered twice, by packet identifier.
    pub(super) extra_tags: Vec<(u16, u64)>,
    /// The messages of the session's queue that this connection has sent most recently.
    sent: VecDeque<Range<u64>>,
    /// The packets of the deliveries that await [`Awaits::SendingCommit`], oldest first. Each is a
    /// head and a payload, because all subscribers share the payload's memory.
    pub(super) staged: VecDeque<(Vec<u8>, Bytes)>,
    pub(super) staged_bytes: usize,
    /// The topics that have an alias, sorted by topic.
    aliases: Vec<(Box<str>, u16)>,
    last_free_id: u16,
}

impl SendWindow {
    /// Takes over the previous connection's deliveries. Returns the identifiers that need PUBREL.
    pub(super) fn restore(&mut self, outgoing: &[(u16, Option<MessageId>)]) -> Vec<u16> {
        let mut releases = Vec::new();
        for &(id, message) in outgoing {
            if let Some(message) = message {
                self.interrupted.push((id, message));
            } else {
                self.reserve(id, Awaits::PubComp, None);
                releases.push(id);
            }
        }
        releases
    }

    #[inline]
    pub(super) fn is_interrupted(&self, id: u16) -> bool {
        self.interrupted.iter().any(|it| it.0 == id)
    }

    #[inline]
    pub(super) fn interrupted_id(&self, message: MessageId) -> Option<u16> {
        Some(self.interrupted.iter().find(|it| it.1 == message)?.0)
    }

    #[inline]
    pub(super) fn take_interrupted(&mut self, message: MessageId) -> Option<u16> {
        let at = self.interrupted.iter().position(|it| it.1 == message)?;
        Some(self.interrupted.remove(at).0)
    }

    pub(super) fn find(&self, message: MessageId) -> Option<InFlight> {
        let mut all = self.in_flight.iter().copied();
        all.find(|it| it.message == Some(message))
    }

    /// Keeps the identifier of a delivery at QoS 2 in use, although its message is not resent.
    pub(super) fn reserve(&mut self, id: u16, awaits: Awaits, message: Option<MessageId>) {
        self.insert(InFlight {
            id,
            awaits,
            tag: 0,
            message,
        });
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    #[inline]
    fn position(&self, id: u16) -> Result<usize, usize> {
        match (self.in_flight.front(), self.in_flight.back()) {
            (Some(first), _) if first.id == id => Ok(0),
            (_, Some(last)) if last.id < id => Err(self.in_flight.len()),
            _ => self.in_flight.binary_search_by_key(&id, |it| it.id),
        }
    }

    #[inline]
    pub(super) fn get(&mut self, id: u16) -> Option<&mut InFlight> {
        self.in_flight.get_mut(self.position(id).ok()?)
    }

    #[inline]
    pub(super) fn insert(&mut self, entry: InFlight) {
        match self.position(entry.id) {
            Ok(at) => self.in_flight[at] = entry,
            Err(at) => self.in_flight.insert(at, entry),
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u16) -> Option<InFlight> {
        self.in_flight.remove(self.position(id).ok()?)
    }

    /// An unused identifier for a retained or shared message. There are more such identifiers than
    /// deliveries in flight.
    pub(super) fn free_id(&mut self) -> u16 {
        loop {
            self.last_free_id = self
                .last_free_id
                .wrapping_add(1)
                .max(*FREE_PACKET_IDS.start());
            if self.position(self.last_free_id).is_err() && !self.is_interrupted(self.last_free_id)
            {
                return self.last_free_id;
            }
        }
    }

    #[inline]
    pub(super) fn note_sent(&mut self, MessageId(id): MessageId) {
        match self.sent.back_mut() {
            Some(run) if run.end == id => run.end += 1,
            _ => {
                if self.sent.len() == SENT_RUNS_MAX {
                    self.sent.pop_front();
                }
                self.sent.push_back(id..id + 1);
            }
        }
    }

    pub(super) fn was_sent(&self, MessageId(id): MessageId) -> bool {
        self.sent.iter().any(|run| run.contains(&id))
    }

    /// The alias of a topic, and whether the client knows it. The first topics keep their aliases.
    pub(super) fn alias(&mut self, topic: &str, aliases_max: u16) -> Option<(u16, bool)> {
        match self.aliases.binary_search_by(|it| (*it.0).cmp(topic)) {
            Ok(at) => Some((self.aliases[at].1, true)),
            Err(_) if self.aliases.len() >= aliases_max.into() => None,
            Err(at) => {
                let alias = self.aliases.len() as u16 + 1;
                self.aliases.insert(at, (topic.into(), alias));
                Some((alias, false))
            }
        }
    }

    pub(super) fn trim(&mut self) {
        self.in_flight.shrink_to_fit();
        self.interrupted.shrink_to_fit();
        self.extra_tags.shrink_to_fit();
        self.staged.shrink_to_fit();
    }
}
