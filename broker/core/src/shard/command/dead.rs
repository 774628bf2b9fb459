//! Encodes and decodes the commands about dead messages.

use bytes::{BufMut, BytesMut};
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::id_runs::{Runs, encode_runs};
use super::{
    ARRIVED, ARRIVED_AT_QUEUE, DeadCommand, MARK_DEAD, ROUTE, Target, Targets, WITHDRAW, put_head,
};
use crate::ids::{MessageId, QueueId};
use crate::shard::queue::dead::DeathReason;

/// Appends a command that marks messages as dead. The runs must ascend, with gaps between them.
pub(crate) fn encode_mark_dead(
    out: &mut BytesMut,
    queue: QueueId,
    reason: DeathReason,
    runs: &[(u64, u64)],
) {
    put_head(out, MARK_DEAD, queue);
    out.put_u8(reason.code());
    encode_runs(out, runs);
}

/// Appends the route of a dead message. `to` has the queues of each target.
pub(crate) fn encode_route(
    out: &mut BytesMut,
    queue: QueueId,
    message: MessageId,
    head: &[u8],
    to: &[(Target, Vec<QueueId>)],
) {
    put_head(out, ROUTE, queue);
    out.put_u64_le(message.0);
    out.put_u32_le(head.len() as u32);
    out.put_slice(head);
    out.put_u32_le(to.len() as u32);
    for (target, queues) in to {
        out.put_u32_le(target.shard.0);
        target.encode_queues(queues, out);
    }
}

pub(crate) fn encode_arrived(out: &mut BytesMut, at: Target, upto: u64) {
    match at.limited {
        Some(queue) => put_head(out, ARRIVED_AT_QUEUE, queue),
        None => out.put_u8(ARRIVED),
    }
    out.put_u32_le(at.shard.0);
    out.put_u64_le(upto);
}

pub(crate) fn encode_withdraw(out: &mut BytesMut, at: Target, upto: u64) {
    out.put_u8(WITHDRAW);
    out.put_u32_le(at.shard.0);
    at.encode_queues(at.limited.as_slice(), out);
    out.put_u64_le(upto);
}

pub(super) fn decode<'a>(tag: u8, reader: &mut Reader<'a>) -> Result<DeadCommand<'a>, Malformed> {
    Ok(match tag {
        MARK_DEAD => DeadCommand::MarkDead {
            queue: QueueId(reader.u64()?),
            reason: {
                let reason = DeathReason::from_code(reader.u8()?);
                reason.ok_or_else(|| reader.malformed("unknown reason"))?
            },
            runs: Runs::decode(reader)?,
        },
        ROUTE => DeadCommand::Route {
            queue: QueueId(reader.u64()?),
            message: MessageId(reader.u64()?),
            head: {
                let len = reader.u32()? as usize;
                reader.take(len)?
            },
            to: Targets::decode(reader)?,
        },
        WITHDRAW => DeadCommand::Withdraw {
            at: Target::decode_queues(ShardId(reader.u32()?), reader)?.0,
            upto: reader.u64()?,
        },
        _ => DeadCommand::Arrived {
            at: Target {
                limited: match tag {
                    ARRIVED => None,
                    _ => Some(QueueId(reader.u64()?)),
                },
                shard: ShardId(reader.u32()?),
            },
            upto: reader.u64()?,
        },
    })
}
