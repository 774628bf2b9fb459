//! Encodes the inputs and effects that sessions exchange with a shard leader on another node. The
//! transport handles versioning and ordering.
//!
//! Layout: kind u8, then the fields in order, little endian. A list is prefixed with its count u32,
//! and an option with a u8. Queue configuration is never sent, because each leader reads its own
//! rows.

mod effects;
mod groups;
mod messages;
#[cfg(test)]
mod tests;

use bytes::{BufMut, Bytes};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::rows::Version;
use warren_cluster_core::send_buffer::SendBuffer;

use crate::definitions::DestinationKind;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};

pub use self::effects::{decode_effects, encode_effects};
use super::input::{
    Annotate, Attach, Claim, ClaimedHolder, Input, Recipient, Settle, Verdict, Window,
};
use super::mqtt::wire as mqtt;
use super::stream::wire as stream;

/// The tags for the kinds of holders in a claim.
const NO_CONSUMER: u8 = 0;
const CONSUMER: u8 = 1;
const CONSUMER_TIMED: u8 = 2;

const CLOSE: u8 = 1;
const ATTACH: u8 = 2;
const DETACH: u8 = 3;
const GONE: u8 = 4;
const CREDIT: u8 = 5;
const SETTLE: u8 = 6;
const SETTLE_BARRIER: u8 = 7;
const GET: u8 = 8;
const GET_UNTHROTTLED: u8 = 60;
const PURGE: u8 = 9;
const COUNT: u8 = 10;
const SESSION_GONE: u8 = 11;
const CLAIM: u8 = 12;
/// The tag of an input like `ATTACH`, followed by the consumer's timeout.
const ATTACH_TIMED: u8 = 13;
const RECALL: u8 = 14;
/// The tag of `Input::List`.
const LIST: u8 = 15;
/// The tag of `Input::Discard`.
const DISCARD: u8 = 16;
/// The tag of `Input::CountPending`.
const COUNT_PENDING: u8 = 17;
/// The tag of an `Input::List` that requests contents.
const BROWSE: u8 = 18;
/// The tag of `Input::CountDemand`.
const COUNT_DEMAND: u8 = 19;
const BACKUP: u8 = 20;
/// The tag of `Input::Pause`.
const PAUSE: u8 = 21;
/// The tag of an `Input::Discard` whose messages were moved.
const DISCARD_MOVED: u8 = 26;
/// The tag of `Input::Stream` and of its reply.
const STREAM: u8 = 27;
/// The tag of `Input::Mqtt` and of its reply.
const MQTT: u8 = 28;
/// The tags of `Input::Drain` and `Input::Annotate`.
const DRAIN: u8 = 29;
const ANNOTATE: u8 = 30;
/// The tag of an `Input::Recall` with the bound queue's id.
const RECALL_TO_QUEUE: u8 = 31;
/// The tag of an `Input::Recall` with the binding's version. It needs cluster version 6.
const RECALL_TO_BINDING: u8 = 47;
/// The tag of `Input::Groups` and of its reply.
const GROUPS: u8 = 40;

/// Appends an input for a leader on another node.
///
/// # Panics
/// If it is one of the inputs that a node sends only to its own leaders.
pub fn encode_input(input: &Input, out: &mut SendBuffer) {
    let out = out.open();
    match input {
        Input::Create { .. }
        | Input::Configure { .. }
        | Input::Drop { .. }
        | Input::Route { .. }
        | Input::PostponeRouting { .. }
        | Input::AwaitSpace { .. }
        | Input::LookUp { .. }
        | Input::ReadHeads(_)
        | Input::Copying { .. }
        | Input::Forwarded { .. } => {
            unreachable!("this input is only for leaders on the same node")
        }
        Input::Attach(attach) => {
            out.put_u8(attach.timeout.map_or(ATTACH, |_| ATTACH_TIMED));
            put_attach(attach, out);
        }
        Input::Settle(settle) => put_settle(settle, out),
        Input::Stream(input) => {
            out.put_u8(STREAM);
            stream::put_input(input, out);
        }
        Input::Mqtt(input) => {
            out.put_u8(MQTT);
            mqtt::put_input(input, out);
        }
        Input::Claim(claim) => put_claim(claim, out),
        Input::Groups(query) => groups::put_query(query, out),
        Input::SettleBarrier { session, token } => {
            out.put_u8(SETTLE_BARRIER);
            put_requester(*session, *token, out);
        }
        Input::Pause { session, is_paused } => {
            out.put_u8(PAUSE);
            out.put_u64_le(session.0);
            out.put_u8(u8::from(*is_paused));
        }
        Input::SessionEnded { session } => {
            out.put_u8(SESSION_GONE);
            out.put_u64_le(session.0);
        }
        Input::Detach { .. }
        | Input::RemoveHolder { .. }
        | Input::Credit { .. }
        | Input::Drain { .. }
        | Input::Annotate(_)
        | Input::Get { .. } => put_of_holder(input, out),
        Input::Close { .. }
        | Input::Purge { .. }
        | Input::Count { .. }
        | Input::CountDemand { .. }
        | Input::CountPending { .. } => put_request(input, out),
        Input::List { .. } | Input::Discard { .. } | Input::Backup { .. } => {
            messages::put_request(input, out);
        }
        Input::Recall {
            queue,
            to,
            requester,
            token,
        } => {
            put_recall_tag(to, out);
            out.put_u64_le(queue.0);
            put_requester(*requester, *token, out);
            put_recipient(to, out);
        }
    }
}

fn put_recall_tag(to: &Recipient, out: &mut impl BufMut) {
    if let Some(binding) = to.binding {
        out.put_u8(RECALL_TO_BINDING);
        out.put_u64_le(binding.0);
        out.put_u8(to.queue.is_some().into());
    } else {
        out.put_u8(to.queue.map_or(RECALL, |_| RECALL_TO_QUEUE));
    }
}

fn put_recipient(to: &Recipient, out: &mut impl BufMut) {
    out.put_u8(u8::from(to.kind == DestinationKind::Exchange));
    put_name(&to.name, out);
    if let Some(bound) = to.queue {
        out.put_u64_le(bound.0);
    }
}

/// Appends an input about a holder.
fn put_of_holder(input: &Input, out: &mut impl BufMut) {
    match input {
        Input::Detach {
            queue,
            holder,
            token,
        } => {
            out.put_u8(DETACH);
            put_holder(*queue, *holder, out);
            out.put_u64_le(token.0);
        }
        Input::Drain {
            queue,
            holder,
            token,
        } => {
            out.put_u8(DRAIN);
            put_holder(*queue, *holder, out);
            out.put_u64_le(token.0);
        }
        Input::Annotate(it) => {
            out.put_u8(ANNOTATE);
            put_holder(it.queue, it.holder, out);
            out.put_u64_le(it.message.0);
            put_name(&it.headers, out);
        }
        Input::RemoveHolder { queue, holder } => {
            out.put_u8(GONE);
            put_holder(*queue, *holder, out);
        }
        Input::Credit {
            queue,
            holder,
            messages,
            bytes,
        } => {
            out.put_u8(CREDIT);
            put_holder(*queue, *holder, out);
            out.put_u32_le(*messages);
            out.put_u64_le(*bytes);
        }
        Input::Get {
            queue,
            holder,
            auto_ack,
            token,
            ignores_throttle,
        } => {
            out.put_u8(if *ignores_throttle {
                GET_UNTHROTTLED
            } else {
                GET
            });
            put_holder(*queue, *holder, out);
            out.put_u8(u8::from(*auto_ack));
            out.put_u64_le(token.0);
        }
        _ => {}
    }
}

/// Appends a request about a whole queue.
fn put_request(input: &Input, out: &mut impl BufMut) {
    match input {
        Input::Close {
            queue,
            if_unused,
            if_empty,
            requester,
            token,
        } => {
            out.put_u8(CLOSE);
            out.put_u64_le(queue.0);
            out.put_u8(u8::from(*if_unused));
            out.put_u8(u8::from(*if_empty));
            put_requester(*requester, *token, out);
        }
        Input::Purge {
            queue,
            requester,
            token,
        } => {
            out.put_u8(PURGE);
            out.put_u64_le(queue.0);
            put_requester(*requester, *token, out);
        }
        Input::Count {
            queue,
            requester,
            token,
        }
        | Input::CountPending {
            queue,
            requester,
            token,
        }
        | Input::CountDemand {
            queue,
            requester,
            token,
        } => {
            out.put_u8(match input {
                Input::CountPending { .. } => COUNT_PENDING,
                Input::CountDemand { .. } => COUNT_DEMAND,
                _ => COUNT,
            });
            out.put_u64_le(queue.0);
            put_requester(*requester, *token, out);
        }
        _ => {}
    }
}

fn put_settle(settle: &Settle, out: &mut impl BufMut) {
    out.put_u8(SETTLE);
    put_holder(settle.queue, settle.holder, out);
    out.put_u64_le(settle.first.0);
    out.put_u64_le(settle.last.0);
    out.put_u8(match settle.verdict {
        Verdict::Ack => 0,
        Verdict::Reject => 1,
        Verdict::Requeue { failed: false } => 2,
        Verdict::Requeue { failed: true } => 3,
        Verdict::Unsent => 4,
        Verdict::Withheld => 5,
        Verdict::TooLarge => 6,
    });
}

fn put_requester(requester: SessionId, token: Token, out: &mut impl BufMut) {
    out.put_u64_le(requester.0);
    out.put_u64_le(token.0);
}

fn put_holder(queue: QueueId, holder: Holder, out: &mut impl BufMut) {
    out.put_u64_le(queue.0);
    out.put_u64_le(holder.session.0);
    out.put_u32_le(holder.number);
}

fn put_attach(attach: &Attach, out: &mut impl BufMut) {
    put_holder(attach.queue, attach.holder, out);
    out.put_u8(u8::from(attach.auto_ack));
    out.put_u8(u8::from(attach.exclusive));
    out.put_i32_le(attach.priority);
    out.put_u32_le(attach.prefetch);
    out.put_u32_le(attach.window.messages);
    out.put_u64_le(attach.window.bytes);
    out.put_u64_le(attach.token.0);
    if let Some(timeout) = attach.timeout {
        out.put_u32_le(timeout);
    }
}

fn put_claim(claim: &Claim, out: &mut impl BufMut) {
    out.put_u8(CLAIM);
    out.put_u64_le(claim.node.0);
    put_count(claim.holders.len(), out);
    for holding in &claim.holders {
        put_holder(holding.queue, holding.holder, out);
        out.put_u8(match &holding.consumer {
            None => NO_CONSUMER,
            Some(attach) if attach.timeout.is_none() => CONSUMER,
            Some(_) => CONSUMER_TIMED,
        });
        if let Some(attach) = &holding.consumer {
            put_attach(attach, out);
        }
        put_count(holding.held.len(), out);
        for (first, last) in &holding.held {
            out.put_u64_le(*first);
            out.put_u64_le(*last);
        }
    }
}

pub(super) fn put_count(count: usize, out: &mut impl BufMut) {
    out.put_u32_le(u32::try_from(count).expect("a list in memory has fewer items"));
}

pub(super) fn put_name(name: &[u8], out: &mut impl BufMut) {
    put_count(name.len(), out);
    out.put_slice(name);
}

/// Reads an input from another node's sessions.
///
/// # Errors
/// If no node of this version sends such bytes.
pub fn decode_input(bytes: &Bytes) -> Result<Input, Malformed> {
    let mut reader = Reader::new("input from another node", bytes);
    let input = read_input(&mut reader)?;
    if reader.is_empty() {
        Ok(input)
    } else {
        Err(reader.malformed("unexpected trailing bytes"))
    }
}

fn read_input(reader: &mut Reader<'_>) -> Result<Input, Malformed> {
    let kind = reader.u8()?;
    Ok(match kind {
        CLOSE | PURGE | COUNT | COUNT_PENDING | COUNT_DEMAND => question(kind, reader)?,
        LIST | BROWSE | DISCARD | DISCARD_MOVED => messages::question(kind, reader)?,
        GROUPS => Input::Groups(groups::query(reader)?),
        BACKUP => messages::backup_query(reader)?,
        DETACH | GONE | CREDIT | DRAIN | ANNOTATE | GET | GET_UNTHROTTLED => {
            of_holder(kind, reader)?
        }
        ATTACH | ATTACH_TIMED => Input::Attach(attach(kind == ATTACH_TIMED, reader)?),
        SETTLE => Input::Settle(settle(reader)?),
        tag @ (RECALL | RECALL_TO_QUEUE | RECALL_TO_BINDING) => recall(reader, tag)?,
        SETTLE_BARRIER => {
            let (session, token) = requester(reader)?;
            Input::SettleBarrier { session, token }
        }
        SESSION_GONE => Input::SessionEnded {
            session: SessionId(reader.u64()?),
        },
        PAUSE => Input::Pause {
            session: SessionId(reader.u64()?),
            is_paused: flag(reader)?,
        },
        CLAIM => Input::Claim(claim(reader)?),
        MQTT => Input::Mqtt(Box::new(mqtt::read_input(reader, Bytes::copy_from_slice)?)),
        STREAM => Input::Stream(Box::new(stream::read_input(reader)?)),
        _ => return Err(reader.malformed("unknown kind")),
    })
}

fn question(kind: u8, reader: &mut Reader<'_>) -> Result<Input, Malformed> {
    let queue = QueueId(reader.u64()?);
    let flags = if kind == CLOSE {
        (flag(reader)?, flag(reader)?)
    } else {
        (false, false)
    };
    let (requester, token) = requester(reader)?;
    Ok(match kind {
        CLOSE => Input::Close {
            queue,
            if_unused: flags.0,
            if_empty: flags.1,
            requester,
            token,
        },
        PURGE => Input::Purge {
            queue,
            requester,
            token,
        },
        COUNT_DEMAND => Input::CountDemand {
            queue,
            requester,
            token,
        },
        COUNT_PENDING => Input::CountPending {
            queue,
            requester,
            token,
        },
        _ => Input::Count {
            queue,
            requester,
            token,
        },
    })
}

fn name(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    let len = reader.u32()? as usize;
    Ok(Bytes::copy_from_slice(reader.take(len)?))
}

fn of_holder(kind: u8, reader: &mut Reader<'_>) -> Result<Input, Malformed> {
    let (queue, holder) = holder(reader)?;
    Ok(match kind {
        DETACH => Input::Detach {
            queue,
            holder,
            token: Token(reader.u64()?),
        },
        DRAIN => Input::Drain {
            queue,
            holder,
            token: Token(reader.u64()?),
        },
        ANNOTATE => Input::Annotate(Box::new(Annotate {
            queue,
            holder,
            message: MessageId(reader.u64()?),
            headers: name(reader)?,
        })),
        GONE => Input::RemoveHolder { queue, holder },
        CREDIT => Input::Credit {
            queue,
            holder,
            messages: reader.u32()?,
            bytes: reader.u64()?,
        },
        _ => Input::Get {
            queue,
            holder,
            auto_ack: flag(reader)?,
            token: Token(reader.u64()?),
            ignores_throttle: kind == GET_UNTHROTTLED,
        },
    })
}

fn recall(reader: &mut Reader<'_>, tag: u8) -> Result<Input, Malformed> {
    let (binding, has_id) = match tag {
        RECALL_TO_BINDING => (Some(Version(reader.u64()?)), flag(reader)?),
        _ => (None, tag == RECALL_TO_QUEUE),
    };
    let queue = QueueId(reader.u64()?);
    let (requester, token) = requester(reader)?;
    let to = Recipient {
        kind: match flag(reader)? {
            true => DestinationKind::Exchange,
            false => DestinationKind::Queue,
        },
        name: name(reader)?,
        queue: match has_id {
            true => Some(QueueId(reader.u64()?)),
            false => None,
        },
        binding,
    };
    Ok(Input::Recall {
        queue,
        to,
        requester,
        token,
    })
}

pub(super) fn flag(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(reader.malformed("invalid boolean")),
    }
}

fn requester(reader: &mut Reader<'_>) -> Result<(SessionId, Token), Malformed> {
    Ok((SessionId(reader.u64()?), Token(reader.u64()?)))
}

fn holder(reader: &mut Reader<'_>) -> Result<(QueueId, Holder), Malformed> {
    let queue = QueueId(reader.u64()?);
    let session = SessionId(reader.u64()?);
    let number = reader.u32()?;
    Ok((queue, Holder { session, number }))
}

fn attach(is_timed: bool, reader: &mut Reader<'_>) -> Result<Attach, Malformed> {
    let (queue, holder) = holder(reader)?;
    let mut attach = Attach {
        queue,
        holder,
        auto_ack: flag(reader)?,
        exclusive: flag(reader)?,
        priority: reader.u32()?.cast_signed(),
        prefetch: reader.u32()?,
        timeout: None,
        window: Window {
            messages: reader.u32()?,
            bytes: reader.u64()?,
        },
        token: Token(reader.u64()?),
    };
    if is_timed {
        attach.timeout = Some(reader.u32()?);
    }
    Ok(attach)
}

fn settle(reader: &mut Reader<'_>) -> Result<Settle, Malformed> {
    let (queue, holder) = holder(reader)?;
    Ok(Settle {
        queue,
        holder,
        first: MessageId(reader.u64()?),
        last: MessageId(reader.u64()?),
        verdict: match reader.u8()? {
            0 => Verdict::Ack,
            1 => Verdict::Reject,
            2 => Verdict::Requeue { failed: false },
            3 => Verdict::Requeue { failed: true },
            4 => Verdict::Unsent,
            5 => Verdict::Withheld,
            6 => Verdict::TooLarge,
            _ => return Err(reader.malformed("unknown verdict")),
        },
    })
}

fn claim(reader: &mut Reader<'_>) -> Result<Claim, Malformed> {
    let node = NodeId(reader.u64()?);
    let mut holders = Vec::new();
    for _ in 0..reader.u32()? {
        let (queue, holder) = holder(reader)?;
        let consumer = match reader.u8()? {
            NO_CONSUMER => None,
            kind @ (CONSUMER | CONSUMER_TIMED) => Some(attach(kind == CONSUMER_TIMED, reader)?),
            _ => return Err(reader.malformed("unknown kind of holder")),
        };
        let mut held: Vec<(u64, u64)> = Vec::new();
        for _ in 0..reader.u32()? {
            let run = (reader.u64()?, reader.u64()?);
            let follows = held.last().is_none_or(|last| last.1 < run.0);
            if run.0 > run.1 || !follows {
                return Err(reader.malformed("ID ranges are out of order"));
            }
            held.push(run);
        }
        holders.push(ClaimedHolder {
            queue,
            holder,
            consumer,
            held,
        });
    }
    Ok(Claim { node, holders })
}
