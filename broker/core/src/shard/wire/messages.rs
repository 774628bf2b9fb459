//! Encodes requests to list or discard single messages or to back them up, and the responses.

use bytes::{BufMut, Bytes};
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::send_buffer::SendBuffer;

use crate::ids::{MessageId, QueueId};
use crate::shard::backup;
use crate::shard::effect::{MessagePage, Reply, WaitingMessage};
use crate::shard::input::Input;

use super::{
    BACKUP, BROWSE, DISCARD, DISCARD_MOVED, LIST, flag, name, put_count, put_name, put_requester,
    requester,
};

pub(super) fn put_request(input: &Input, out: &mut impl BufMut) {
    match input {
        Input::List {
            queue,
            from,
            limit,
            body_bytes,
            requester,
            token,
        } => {
            out.put_u8(if body_bytes.is_some() { BROWSE } else { LIST });
            out.put_u64_le(queue.0);
            put_requester(*requester, *token, out);
            out.put_u64_le(from.0);
            out.put_u32_le(*limit);
            if let Some(bytes) = body_bytes {
                out.put_u32_le(*bytes);
            }
        }
        Input::Discard {
            queue,
            messages,
            were_moved,
            requester,
            token,
        } => {
            out.put_u8(if *were_moved { DISCARD_MOVED } else { DISCARD });
            out.put_u64_le(queue.0);
            put_requester(*requester, *token, out);
            put_count(messages.len(), out);
            messages
                .iter()
                .for_each(|message| out.put_u64_le(message.0));
        }
        Input::Backup {
            query,
            requester,
            token,
        } => {
            out.put_u8(BACKUP);
            put_requester(*requester, *token, out);
            backup::wire::put_query(query, out);
        }
        _ => {}
    }
}

pub(super) fn backup_query(reader: &mut Reader<'_>) -> Result<Input, Malformed> {
    let (requester, token) = requester(reader)?;
    let query = Box::new(backup::wire::query(reader)?);
    Ok(Input::Backup {
        query,
        requester,
        token,
    })
}

pub(super) fn question(kind: u8, reader: &mut Reader<'_>) -> Result<Input, Malformed> {
    let queue = QueueId(reader.u64()?);
    let (requester, token) = requester(reader)?;
    if matches!(kind, LIST | BROWSE) {
        return Ok(Input::List {
            queue,
            from: MessageId(reader.u64()?),
            limit: reader.u32()?,
            body_bytes: (kind == BROWSE).then(|| reader.u32()).transpose()?,
            requester,
            token,
        });
    }
    let mut messages = Vec::new();
    for _ in 0..reader.u32()? {
        messages.push(MessageId(reader.u64()?));
    }
    Ok(Input::Discard {
        queue,
        messages,
        were_moved: kind == DISCARD_MOVED,
        requester,
        token,
    })
}

pub(super) fn put_page(page: &MessagePage, out: &mut impl BufMut) {
    // 0 stands for `None`, because no message has the id 0 and none is due at the time 0.
    out.put_u64_le(page.next.map_or(0, |next| next.0));
    put_count(page.messages.len(), out);
    for message in &page.messages {
        out.put_u64_le(message.id.0);
        out.put_u64_le(message.due.map_or(0, |due| due.0));
        out.put_u64_le(message.size);
        out.put_u8(u8::from(message.names.is_some()));
        if let Some((exchange, routing_key)) = &message.names {
            put_name(exchange, out);
            put_name(routing_key, out);
        }
    }
}

pub(super) fn page(reader: &mut Reader<'_>) -> Result<MessagePage, Malformed> {
    let some = |number: u64| (number > 0).then_some(number);
    let next = some(reader.u64()?).map(MessageId);
    let mut messages = Vec::new();
    for _ in 0..reader.u32()? {
        messages.push(WaitingMessage {
            id: MessageId(reader.u64()?),
            due: some(reader.u64()?).map(Time),
            size: reader.u64()?,
            content: Bytes::new(),
            stored: None,
            names: match flag(reader)? {
                true => Some((name(reader)?, name(reader)?)),
                false => None,
            },
        });
    }
    Ok(MessagePage { messages, next })
}

pub(super) fn has_contents(page: &MessagePage) -> bool {
    page.messages.iter().any(|it| !it.content.is_empty())
}

/// Appends the contents of a page's messages, by reference, after the page.
pub(super) fn put_contents(reply: &Reply, out: &mut SendBuffer) {
    if let Reply::Backup(response) = reply {
        backup::wire::put_response(response, out);
    } else if let Reply::Messages(page) = reply
        && has_contents(page)
    {
        for message in &page.messages {
            put_count(message.content.len(), out.open());
            out.attach(&message.content);
        }
    }
}

pub(super) fn page_with_contents(
    reader: &mut Reader<'_>,
    whole: &Bytes,
) -> Result<MessagePage, Malformed> {
    let mut page = page(reader)?;
    for message in &mut page.messages {
        let len = reader.u32()? as usize;
        message.content = whole.slice_ref(reader.take(len)?);
    }
    Ok(page)
}
