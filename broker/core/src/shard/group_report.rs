//! Answers an operator's query for the largest and the blocked groups of a queue.
//!
//! The leader keeps only hashes of keys, so it reads one message of each listed group.

use bytes::Bytes;
use warren_cluster_core::machine::{Bodies, Context};

use super::Shard;
use super::delivery::Delivery;
use super::effect::{Effect, Reply};
use super::leader::answer;
use super::queue::Queue;
use super::slots::Slots;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};

/// The maximum number of groups in each list of a report.
pub const LISTED_MAX: u32 = 100;
/// A report reads no further message after this many bytes.
const READ_BYTES_MAX: u32 = 16 << 20;
/// The maximum number of reports that wait for the disk. A further one omits those keys.
const WAITING_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupQuery {
    pub queue: QueueId,
    /// The maximum length of each list. It is reduced to [`LISTED_MAX`].
    pub limit: u32,
    pub requester: SessionId,
    pub token: Token,
}

/// The report of a queue without groups is empty. The messages without a group are listed like an
/// unordered group, and such a group appears once for each of its priorities.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupReport {
    /// The number of groups that have messages.
    pub groups: u64,
    /// The leader has not examined all messages yet, so the numbers are too low.
    pub is_indexing: bool,
    /// The groups with the most ready messages, largest first.
    pub largest: Vec<GroupStatus>,
    /// The ordered groups whose ready messages wait for another one, oldest such message first.
    pub blocked: Vec<GroupStatus>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    /// The publisher's bytes, which need not be UTF-8. They are empty for the messages without a
    /// group. `None` means that the key could not be read.
    pub key: Option<Bytes>,
    /// The next message of a large group, or the message that blocks a blocked group.
    pub message: MessageId,
    pub ready: u32,
    /// The number of messages that are unacknowledged, wait for a retry or are being removed.
    pub taken: u32,
    /// The failed deliveries of `message`.
    pub failures: u16,
    /// The state of `message`, in the list of blocked groups.
    pub blocker: Option<Blocker>,
}

/// The statistics of a queue's groups, which need no search and no disk read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupLevels {
    pub count: u64,
    pub blocked: u64,
    /// The ready messages of the largest group.
    pub largest: u64,
    /// The queue has ordered groups, and no message that another consumer could get.
    pub is_exhausted: bool,
    /// Since when the same message has blocked a group, in seconds since 1970, or 0.
    pub blocked_since: u64,
}

/// Why a message blocks its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blocker {
    /// This holder has not settled the message.
    Holder(Holder),
    RetryDelay,
    /// The message's removal is not committed yet.
    Removal,
    /// The message is corrupt on all nodes.
    Corrupt,
}

/// The reports whose keys are being read from disk.
#[derive(Debug, Default)]
pub(super) struct GroupReports(Vec<Unfinished>);

#[derive(Debug)]
struct Unfinished {
    query: GroupQuery,
    report: GroupReport,
    /// The bytes that may still be read.
    budget: u32,
}

impl Shard {
    pub(super) fn report_groups(&mut self, query: GroupQuery, context: &mut Context<'_, Effect>) {
        let Some(slot) = self
            .slots
            .get_mut(query.queue)
            .filter(|it| !it.queue.closed)
        else {
            answer(query.requester, query.token, Reply::NoQueue, context);
            return;
        };
        let mut report = GroupReport::default();
        if slot.queue.grouping().is_some() && slot.queue.messages.len() > 0 {
            let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
            report = delivery.group_report(&slot.queue, query.limit.min(LISTED_MAX) as usize);
        }
        let mut unfinished = Unfinished {
            query,
            report,
            budget: READ_BYTES_MAX,
        };
        let waiting = &mut self.leader.group_reports.0;
        if unfinished.read_keys(&slot.queue, context.bodies) || waiting.len() >= WAITING_MAX {
            unfinished.send(context);
        } else {
            waiting.push(unfinished);
        }
    }
}

impl GroupReports {
    /// Sends the reports that are complete.
    #[inline]
    pub(super) fn step(&mut self, slots: &Slots, context: &mut Context<'_, Effect>) {
        if self.0.is_empty() {
            return;
        }
        for mut unfinished in std::mem::take(&mut self.0) {
            let slot = slots.get(unfinished.query.queue);
            if slot.is_none_or(|it| unfinished.read_keys(&it.queue, context.bodies)) {
                unfinished.send(context);
            } else {
                self.0.push(unfinished);
            }
        }
    }
}

impl Unfinished {
    /// Returns false if a message has to be read from disk first.
    fn read_keys(&mut self, queue: &Queue, bodies: &mut dyn Bodies) -> bool {
        let Some(grouping) = queue.grouping() else {
            return true;
        };
        let mut is_complete = true;
        let all = self
            .report
            .blocked
            .iter_mut()
            .chain(&mut self.report.largest);
        for status in all.filter(|it| it.key.is_none()) {
            let id = status.message.0;
            let message = queue.messages.get(id);
            let Some(message) = message.filter(|it| self.budget > 0 && !it.place.is_settled())
            else {
                continue;
            };
            if let Some(bytes) = bodies.peek(message.place, message.len) {
                let key = grouping.source.key(&bytes).unwrap_or_default();
                status.key = Some(Bytes::copy_from_slice(&key));
                self.budget = self.budget.saturating_sub(message.len);
            } else if is_complete {
                is_complete = !bodies.want(queue.id.0, id, message.place, message.len);
            }
        }
        is_complete
    }

    fn send(self, context: &mut Context<'_, Effect>) {
        let reply = Reply::Groups(Box::new(self.report));
        answer(self.query.requester, self.query.token, reply, context);
    }
}
