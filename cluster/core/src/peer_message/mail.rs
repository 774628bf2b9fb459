//! Collects the outgoing peer messages of a lane step into envelopes. Non-urgent messages wait for
//! the next heartbeat.
//!
//! Invariants:
//! - Messages of one traffic class to one node are sent in order, except that queue shards take
//!   turns on the data connection. An urgent message flushes the waiting messages before it.
//! - No envelope exceeds [`ENVELOPE_BYTES_MAX`], unless it holds a single larger message.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::backlog::Backlog;
use super::{ENVELOPE_BYTES_MAX, NOT_URGENT, PeerMessage, TrafficClass, VERSION};
use crate::ids::{NodeId, ShardId};
use crate::send_buffer::SendBuffer;

/// The initial capacity of an envelope, and the maximum capacity that is kept for messages which
/// wait for a heartbeat.
const OPEN_BYTES: usize = 1 << 10;
const WAITING_BYTES_KEPT: usize = 4 << 10;

/// A group of encoded messages for one connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Envelope {
    pub to: NodeId,
    pub class: TrafficClass,
    /// The envelope's bytes in order. Large parts are shared instead of copied.
    pub parts: Vec<Bytes>,
}

/// The round of heartbeats in a lane's step, which determines the waiting messages that are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HeartbeatRound {
    #[default]
    None,
    /// A round of the active shards. It flushes each node for which a message from
    /// [`Mail::send_with_heartbeat`] waits.
    Active,
    /// A full round, which flushes all waiting messages.
    Full,
}

/// One node's messages that wait for a heartbeat.
#[derive(Debug, Default)]
struct Waiting {
    parts: SendBuffer,
    /// A message must leave with the next round, even if that is not a full one.
    is_due: bool,
}

impl Waiting {
    /// Moves the messages to `parts`. The buffer is kept for the next round, unless it has grown
    /// unusually large.
    fn move_to(&mut self, parts: &mut SendBuffer) {
        parts.append(&mut self.parts);
        self.is_due = false;
        if self.parts.buffer_capacity() > WAITING_BYTES_KEPT {
            self.parts = SendBuffer::default();
        }
    }
}

/// Moves an encoded message to `out`, behind its length.
fn frame(body: &mut SendBuffer, out: &mut SendBuffer) {
    let length = u32::try_from(body.len()).expect("a message is below 4 GiB");
    out.open().put_u32_le(length);
    out.append(body);
}

/// The outgoing messages of a lane's step, grouped by node and traffic class.
#[derive(Debug, Default)]
pub struct Mail {
    open: BTreeMap<(NodeId, TrafficClass), SendBuffer>,
    /// Messages that leave with the next envelope on the control connection, or with a round of
    /// heartbeats.
    waiting: BTreeMap<NodeId, Waiting>,
    full: Vec<Envelope>,
    /// The nodes for which large messages wait.
    backlogs: BTreeMap<NodeId, Backlog>,
    /// A scratch buffer for encoding one message.
    body: SendBuffer,
}

impl Mail {
    /// Queues a message for the end of this step.
    pub fn send(&mut self, to: NodeId, shard: ShardId, peer_message: &PeerMessage) {
        let class = peer_message.class();
        let mut body = std::mem::take(&mut self.body);
        peer_message.encode(shard, &mut body);
        if class == TrafficClass::Data
            && !shard.is_rows()
            && Backlog::takes(self.backlogs.get(&to), shard, body.len())
        {
            return self.backlogs.entry(to).or_default().push(shard, body);
        }
        self.add(to, class, |parts| frame(&mut body, parts));
        self.body = body;
    }

    /// Releases the waiting large messages. `credit` gives the bytes that a node's route can take.
    #[inline]
    pub(crate) fn release(&mut self, credit: impl Fn(NodeId) -> u64) {
        if self.backlogs.is_empty() {
            return;
        }
        let mut backlogs = std::mem::take(&mut self.backlogs);
        backlogs.retain(|to, backlog| {
            let mut credit = credit(*to);
            while let Some(mut body) = backlog.pop(&mut credit) {
                self.add(*to, TrafficClass::Data, |parts| frame(&mut body, parts));
            }
            !backlog.is_empty()
        });
        self.backlogs = backlogs;
    }

    /// The number of a shard's messages that wait for the route to a node.
    #[inline]
    pub(crate) fn backlog(&self, to: NodeId, shard: ShardId) -> usize {
        self.backlogs.get(&to).map_or(0, |it| it.count(shard))
    }

    pub(crate) fn drop_backlog(&mut self, to: NodeId, shard: ShardId) {
        if let Some(backlog) = self.backlogs.get_mut(&to) {
            backlog.remove(shard);
        }
    }

    /// Drops the large messages for a route that has ended. Their senders repeat them (rule 15).
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.backlogs.remove(&node);
    }

    fn add(&mut self, to: NodeId, class: TrafficClass, put: impl FnOnce(&mut SendBuffer)) {
        let parts = self.open.entry((to, class)).or_default();
        if parts.is_empty() {
            parts.open().reserve(OPEN_BYTES);
            parts.open().put_u8(VERSION);
            // The waiting messages are older, so they go first.
            if class == TrafficClass::Control
                && let Some(waiting) = self.waiting.get_mut(&to)
            {
                waiting.move_to(parts);
            }
        }
        put(parts);
        if parts.len() >= ENVELOPE_BYTES_MAX / 2 {
            let parts = parts.take();
            self.full.push(Envelope { to, class, parts });
        }
    }

    /// Queues a small, non-urgent message for the next heartbeat, which saves a write to the
    /// socket.
    pub fn send_with_heartbeat(&mut self, to: NodeId, shard: ShardId, peer_message: &PeerMessage) {
        self.wait(to, shard, peer_message, true);
    }

    /// Queues a small message about an idle shard for the next full round of heartbeats.
    pub fn send_with_idle_heartbeat(
        &mut self,
        to: NodeId,
        shard: ShardId,
        peer_message: &PeerMessage,
    ) {
        self.wait(to, shard, peer_message, false);
    }

    fn wait(&mut self, to: NodeId, shard: ShardId, peer_message: &PeerMessage, is_due: bool) {
        debug_assert_eq!(peer_message.class(), TrafficClass::Control);
        let open = self.open.get(&(to, TrafficClass::Control));
        if open.is_some_and(|parts| !parts.is_empty()) {
            self.send(to, shard, peer_message);
            return;
        }
        let waiting = self.waiting.entry(to).or_default();
        waiting.is_due |= is_due;
        peer_message.encode(shard, &mut self.body);
        frame(&mut self.body, &mut waiting.parts);
        // This limit keeps the envelope that takes these messages within its maximum size.
        if waiting.parts.len() >= ENVELOPE_BYTES_MAX / 4 {
            let mut waiting = std::mem::take(waiting);
            self.add(to, TrafficClass::Control, |parts| waiting.move_to(parts));
        }
    }

    /// Moves all envelopes to `out`. Only the messages that wait for a later round of heartbeats
    /// remain.
    pub fn take(&mut self, round: HeartbeatRound, out: &mut Vec<Envelope>) {
        if round == HeartbeatRound::Full {
            // Frees the buffers of nodes that get no messages, such as removed nodes.
            self.waiting.retain(|_, waiting| !waiting.parts.is_empty());
            self.open.retain(|_, parts| !parts.is_empty());
        }
        if round != HeartbeatRound::None {
            for (to, waiting) in &mut self.waiting {
                if waiting.parts.is_empty() || !(waiting.is_due || round == HeartbeatRound::Full) {
                    continue;
                }
                // No control envelope is open for this node, or it would have taken the waiting
                // messages.
                let parts = self.open.entry((*to, TrafficClass::Control)).or_default();
                let wanted = waiting.parts.len() + 1;
                parts.open().reserve(OPEN_BYTES.max(wanted));
                parts.open().put_u8(VERSION | NOT_URGENT);
                waiting.move_to(parts);
            }
        }
        out.append(&mut self.full);
        for (&(to, class), parts) in &mut self.open {
            if parts.is_empty() {
                continue;
            }
            let parts = parts.take();
            out.push(Envelope { to, class, parts });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{joined, propose};
    use super::super::{can_wait, open};
    use super::*;
    use crate::ids::Term;

    #[test]
    fn non_urgent_messages_leave_with_an_urgent_one_or_with_a_heartbeat() {
        let node = |id| PeerMessage::Leader {
            node: NodeId(id),
            term: Term(1),
        };
        let shard = ShardId(1);
        let mut mail = Mail::default();
        let take = |mail: &mut Mail, round| {
            let mut envelopes = Vec::new();
            mail.take(round, &mut envelopes);
            let read = |it: &Envelope| (it.to, open(&joined(it)).expect("whole"));
            envelopes.iter().map(read).collect::<Vec<_>>()
        };
        mail.send_with_heartbeat(NodeId(2), shard, &node(1));
        mail.send_with_heartbeat(NodeId(3), shard, &node(2));
        mail.send(NodeId(2), shard, &propose(Bytes::from_static(b"data")));
        let data = propose(Bytes::from_static(b"data"));
        assert_eq!(
            take(&mut mail, HeartbeatRound::None),
            [(NodeId(2), vec![(shard, data)])],
            "on the other link"
        );
        mail.send(NodeId(2), shard, &node(3));
        // The order must be kept, or the receiver would take an older message for the latest.
        mail.send_with_heartbeat(NodeId(2), shard, &node(7));
        mail.send(NodeId(2), shard, &node(8));
        let all = [1, 3, 7, 8].map(|id| (shard, node(id))).to_vec();
        assert_eq!(take(&mut mail, HeartbeatRound::None), [(NodeId(2), all)]);
        assert_eq!(take(&mut mail, HeartbeatRound::None), []);
        let one = vec![(shard, node(2))];
        assert_eq!(take(&mut mail, HeartbeatRound::Active), [(NodeId(3), one)]);
        assert_eq!(take(&mut mail, HeartbeatRound::Active), []);
        // Messages about idle shards wait for a full round, unless another message takes them
        // along.
        mail.send_with_idle_heartbeat(NodeId(2), shard, &node(4));
        mail.send_with_idle_heartbeat(NodeId(3), shard, &node(5));
        mail.send_with_heartbeat(NodeId(3), shard, &node(6));
        let both = vec![(shard, node(5)), (shard, node(6))];
        assert_eq!(take(&mut mail, HeartbeatRound::Active), [(NodeId(3), both)]);
        assert_eq!(take(&mut mail, HeartbeatRound::Active), []);
        let one = vec![(shard, node(4))];
        assert_eq!(take(&mut mail, HeartbeatRound::Full), [(NodeId(2), one)]);
        assert_eq!(take(&mut mail, HeartbeatRound::Full), []);
        assert!(
            mail.waiting.is_empty() && mail.open.is_empty(),
            "unused buffers are freed"
        );
        // An envelope is marked as not urgent only if all its messages waited for the heartbeat.
        let mut is_marked = |waits: bool, is_urgent: bool| {
            if waits {
                mail.send_with_heartbeat(NodeId(2), shard, &node(1));
            }
            if is_urgent {
                mail.send(NodeId(2), shard, &node(3));
            }
            let mut envelopes = Vec::new();
            mail.take(HeartbeatRound::Active, &mut envelopes);
            can_wait(&joined(&envelopes[0]))
        };
        assert!(is_marked(true, false));
        assert!(!is_marked(true, true) && !is_marked(false, true));
        // Many waiting messages are split into envelopes within the size limit.
        let beats = ENVELOPE_BYTES_MAX / 20;
        (0..beats).for_each(|_| mail.send_with_heartbeat(NodeId(2), shard, &node(1)));
        let mut envelopes = Vec::new();
        mail.take(HeartbeatRound::Active, &mut envelopes);
        let small = |it: &Envelope| joined(it).len() <= ENVELOPE_BYTES_MAX;
        assert!(envelopes.len() > 1 && envelopes.iter().all(small));
    }

    #[test]
    fn envelopes_stay_within_their_size_limit() {
        let mut mail = Mail::default();
        let entry = Bytes::from(vec![1; 300 << 10]);
        for _ in 0..9 {
            mail.send(NodeId(2), ShardId(1), &propose(entry.clone()));
        }
        let mut envelopes = Vec::new();
        mail.release(|_| u64::MAX);
        mail.take(HeartbeatRound::None, &mut envelopes);
        assert!(envelopes.len() > 3);
        for envelope in envelopes {
            assert!(joined(&envelope).len() <= ENVELOPE_BYTES_MAX);
        }
    }
}
