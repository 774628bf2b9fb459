//! Lists the queues to which a batch adds messages, or which have missed messages.

use bytes::BufMut;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::machine::Copies;
use warren_cluster_core::read::Reader;
use warren_protocol::Properties;

use super::{DEAD_LETTER, ENQUEUE, GAP_NOTICE, Queues, TTL};
use crate::message::MessageParts;
use crate::message::native::MqttPart;

/// A gap notice has its tag and the ids of the queues.
pub(crate) fn gap_notice(queues: &[u64]) -> Batch {
    let mut batch = Batch::new(1 + size_of_val(queues));
    batch.push(|out| {
        out.put_u8(GAP_NOTICE);
        queues.iter().for_each(|it| out.put_u64_le(*it));
    });
    batch
}

/// The queues of a gap notice, or `None` for any other batch.
pub(crate) fn gap_in(commands: &[u8]) -> Option<Vec<Copies>> {
    let ids = commands.strip_prefix(&[GAP_NOTICE])?.as_chunks().0.iter();
    Some(Vec::from_iter(ids.map(|id| Copies {
        key: u64::from_le_bytes(*id),
        count: 0,
        is_at_most_once: false,
    })))
}

/// Returns `None` unless all commands are enqueues. Unlike [`super::decode`], this accepts a last
/// command without its body, which the chunks of a large broadcast share until they are proposed.
pub(crate) fn copies_in(commands: &[u8]) -> Option<Vec<Copies>> {
    let mut all = Vec::<Copies>::new();
    let mut reader = Reader::new("batch", commands);
    while !reader.is_empty() {
        let &[ENQUEUE, flags] = reader.take(2).ok()? else {
            return None;
        };
        let skipped =
            8 * usize::from(flags & TTL != 0) + 12 * usize::from(flags & DEAD_LETTER != 0);
        reader.take(skipped).ok()?;
        let queues = Queues::decode(&mut reader).ok()?;
        let len = (reader.u32().ok()? as usize).min(commands.len() - reader.position());
        let message = MessageParts::decode(reader.take(len).ok()?)?;
        let is_at_most_once = MqttPart::decode(message.native).is_some()
            && !Properties::from_raw(message.properties).is_persistent();
        // Consecutive messages usually have the same queues, and then share their entries.
        let previous = all.len().saturating_sub(queues.iter().len());
        for (at, queue) in (previous..).zip(queues.iter()) {
            match all.get_mut(at) {
                Some(it) if it.key == queue.0 && it.is_at_most_once == is_at_most_once => {
                    it.count += 1;
                }
                _ => all.push(Copies {
                    key: queue.0,
                    count: 1,
                    is_at_most_once,
                }),
            }
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use warren_cluster_core::ids::ShardId;

    use super::super::{broadcast, encode_dead_letter, encode_enqueue};
    use super::*;
    use crate::ids::QueueId;

    #[test]
    fn gap_notice_lists_its_queues_and_has_no_messages() {
        let notice = gap_notice(&[7, 9]);
        let queues = gap_in(notice.payload()).expect("is a notice");
        assert!(queues.iter().map(|it| it.key).eq([7, 9]));
        assert!(copies_in(notice.payload()).is_none() && gap_in(&[ENQUEUE]).is_none());
    }

    #[test]
    fn publishes_dead_letters_and_chunks_without_their_body_are_counted_per_queue() {
        let mut native = Vec::new();
        let part = MqttPart {
            retain: false,
            publisher: 0,
            topic: b"",
            rest: &[0],
        };
        part.encode(&mut native);
        let mut message = MessageParts {
            exchange: b"",
            routing_key: b"k",
            properties: &[0, 0],
            native: &[],
            body: b"",
        };
        let queues = [QueueId(1), QueueId(2)];
        let mut out = BytesMut::new();
        encode_enqueue(&mut out, &queues, None, &message);
        encode_dead_letter(&mut out, &queues, (ShardId(1), 7), Some(5), &message);
        message.native = &native;
        broadcast::encode_chunk(&mut out, (&queues[1..], None), None, (&message, 999));
        let copies = copies_in(&out).expect("has only enqueues");
        let copies = Vec::from_iter(
            copies
                .iter()
                .map(|it| (it.key, it.count, it.is_at_most_once)),
        );
        assert_eq!(copies, [(1, 2, false), (2, 2, false), (2, 1, true)]);
    }
}
