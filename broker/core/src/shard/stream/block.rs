//! The two formats of a block.
//!
//! An unpacked block is a run of enqueue, append or restore commands from one log entry. A
//! packed block has one record per message: time u64, length u32 and the message, little endian.
//! In both, a stored sub-batch takes the place of one message, but has one offset per message.

use bytes::BufMut;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::append::Append;
use crate::message::sub_batch::offsets_of;
use crate::shard::backup::BackupCommand;
use crate::shard::command::{self, Command};
use crate::shard::queue::stream::Block;

/// A reader for the bytes of a block.
pub(super) fn reader(bytes: &[u8]) -> Reader<'_> {
    Reader::new("block of a stream", bytes)
}

/// Reads the next message of a block, and the time at which it was stored.
pub(super) fn next_message<'a>(
    block: &Block,
    reader: &mut Reader<'a>,
) -> Result<(Time, &'a [u8]), Malformed> {
    read_message(block.is_packed, block.time, reader)
}

/// Like [`next_message`], for a block with this format and time.
#[inline(always)]
pub(super) fn read_message<'a>(
    is_packed: bool,
    newest: Time,
    reader: &mut Reader<'a>,
) -> Result<(Time, &'a [u8]), Malformed> {
    if is_packed {
        let (time, len) = (Time(reader.u64()?), reader.u32()?);
        return Ok((time, reader.take(len as usize)?));
    }
    Append::skip_head(reader)?;
    match command::decode(reader)? {
        Command::Enqueue { message, .. } => Ok((newest, message)),
        Command::Backup(BackupCommand::Restore(it)) => {
            let time = it.state.expiry.map_or(newest, |it| it.min(newest));
            Ok((time, it.message))
        }
        _ => Err(reader.malformed("not a message")),
    }
}

/// Appends the messages of a block in the packed format.
pub(super) fn pack(block: &Block, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    let mut reader = reader(bytes);
    let mut offset = block.first;
    while offset < block.end() {
        let (time, message) = next_message(block, &mut reader)?;
        offset += u64::from(offsets_of(message));
        out.put_u64_le(time.0);
        out.put_u32_le(message.len() as u32);
        out.put_slice(message);
    }
    Ok(())
}
