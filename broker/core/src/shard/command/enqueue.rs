//! Decodes the enqueue command, and marks the enqueues of a migration.

use bytes::BytesMut;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::{CHECKED, Command, DEAD_LETTER, Queues, TTL, TTL_MILLIS_MAX, WHEN_FULL, WhenFull};
use crate::message;

/// The first cluster version whose queues count the messages that a migration adds.
pub const MIGRATED_SINCE: u32 = 6;

const MIGRATED: u8 = 32;

/// Appends the enqueue that `write` encodes. It may be marked only for a queue that is no stream.
#[inline(always)]
pub(crate) fn encode_migrated(
    out: &mut BytesMut,
    is_migrated: bool,
    write: impl FnOnce(&mut BytesMut),
) {
    let flags = out.len() + 1;
    write(out);
    if is_migrated {
        out[flags] |= MIGRATED;
    }
}

// Inlined because it runs for each message.
#[inline(always)]
pub(super) fn decode_enqueue<'a>(reader: &mut Reader<'a>) -> Result<Command<'a>, Malformed> {
    let flags = reader.u8()?;
    if flags & !(TTL | DEAD_LETTER | WHEN_FULL | CHECKED | MIGRATED) != 0 {
        return Err(reader.malformed("unknown flags"));
    }
    let ttl = match flags & TTL {
        0 => None,
        _ => Some(reader.u64()?),
    };
    let dead_letter_id = match flags & DEAD_LETTER {
        0 => None,
        _ => Some((ShardId(reader.u32()?), reader.u64()?)),
    };
    if ttl.is_some_and(|ttl| ttl > TTL_MILLIS_MAX) {
        return Err(reader.malformed("time to live out of range"));
    }
    let queues = Queues::decode(reader)?;
    let len = reader.u32()? as usize;
    let message = reader.take(len)?;
    if !message::is_known(message) {
        return Err(reader.malformed("a message has the format of a newer version of Warren"));
    }
    let when_full = match flags & WHEN_FULL {
        0 => WhenFull::Refuse,
        4 => WhenFull::Discard,
        8 => WhenFull::Wait,
        _ => WhenFull::Exceed,
    };
    Ok(Command::Enqueue {
        queues,
        ttl,
        dead_letter_id,
        when_full,
        is_migrated: flags & MIGRATED != 0,
        message,
    })
}
