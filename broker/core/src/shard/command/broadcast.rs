//! The encodings that only messages for many queues need.

use bytes::{BufMut, BytesMut};
use warren_cluster_core::machine::Pacing;

use super::{
    CHECKED, ENQUEUE, Queues, REJECT_NEXT_PUBLISH, WhenFull, encode_enqueue, encode_when_full,
};
use crate::ids::QueueId;
use crate::message::MessageParts;

/// The number of queues in a logged shard above which a message is a broadcast, which is delivered
/// as bulk work.
pub(crate) const BROADCAST_QUEUES: usize = 16;
/// The number of queues in a chunk of a broadcast, unless its body is large.
pub(crate) const CHUNK_QUEUES: usize = 512;
/// Each chunk stores the body. Chunks grow with a large body, so that its copies take at most this
/// many bytes per queue.
const BODY_BYTES_PER_QUEUE: usize = 64;

/// Whether a broadcast in an unlogged shard is delivered in this step, which already has to serve
/// `active` queues.
///
/// A fanout's durable queues are spread over many shards, but its transient queues share one per
/// node. As bulk work, even a small fanout would need several steps and the lane's own thread. Many
/// fanouts together are bulk work, and none may compete with other messages for a full channel.
#[inline]
pub(crate) fn fits_step(queues: usize, active: usize, pacing: &Pacing<'_>) -> bool {
    queues.max(active) <= pacing.queues / 8 && pacing.congested.is_empty()
}

/// The number of queues per chunk for a message of this size.
#[inline]
pub(crate) fn chunk_queues(minimum: usize, message_bytes: usize) -> usize {
    minimum.max(message_bytes / BODY_BYTES_PER_QUEUE)
}

/// Appends an enqueue whose body continues with `omitted` further bytes. `when_full` is set if the
/// queues can refuse the message.
pub(crate) fn encode_chunk(
    out: &mut BytesMut,
    (queues, when_full): (&[QueueId], Option<WhenFull>),
    ttl: Option<u64>,
    (message, omitted): (&MessageParts<'_>, usize),
) {
    let flags = out.len() + 1;
    let write = |out: &mut _| encode_enqueue(out, queues, ttl, message);
    encode_when_full(out, when_full.unwrap_or(WhenFull::Refuse), write);
    if when_full.is_some() && queues.len() > 1 {
        out[flags] |= CHECKED;
    }
    if omitted > 0 {
        let at = out.len() - message.encoded_len();
        out[at - 4..at].copy_from_slice(&((message.encoded_len() + omitted) as u32).to_le_bytes());
    }
}

/// Whether the commands begin with a publish for several queues that can refuse it.
pub(crate) fn is_checked(commands: &[u8]) -> bool {
    matches!(commands, [ENQUEUE, flags, ..] if flags & CHECKED != 0)
}

pub(crate) fn encode_reject_next_publish(out: &mut BytesMut, queues: &[QueueId]) {
    out.put_u8(REJECT_NEXT_PUBLISH);
    Queues::encode(queues, out);
}
