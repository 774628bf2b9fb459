//! Encodes and decodes the log commands of session stores.
//!
//! Layout, little endian: [`MQTT`], the length u32 of the rest, a kind u8, and that kind's fields.

use bytes::{BufMut, Bytes, BytesMut};
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::{Address, MqttInput, Owner, wire};
use crate::ids::QueueId;
use crate::message::MessageParts;
use crate::shard::command::MQTT;

const REQUEST: u8 = 1;
const PUBLISH: u8 = 2;
const LOSE: u8 = 3;
const EXPIRE: u8 = 4;

pub(super) enum MqttCommand<'a> {
    Request(MqttInput),
    /// Forwards a QoS 2 publish, unless the session has its packet id or another owner.
    Publish {
        owner: Owner,
        packet_id: u16,
        message: &'a [u8],
    },
    /// Disconnects a connection whose node no longer reports it.
    Lose(Owner),
    /// Publishes a session's will and ends the session, as far as they are due at this time.
    Expire(Address, Time),
}

fn framed(out: &mut BytesMut, kind: u8, write: impl FnOnce(&mut BytesMut)) {
    out.put_slice(&[MQTT, 0, 0, 0, 0]);
    let start = out.len();
    out.put_u8(kind);
    write(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

pub(super) fn encode_request(out: &mut BytesMut, input: &MqttInput) {
    framed(out, REQUEST, |out| wire::put_input(input, out));
}

/// Appends a QoS 2 publish of a persistent session.
pub(crate) fn encode_publish(
    out: &mut BytesMut,
    owner: Owner,
    packet_id: u16,
    message: &MessageParts<'_>,
) {
    framed(out, PUBLISH, |out| {
        owner.encode(out);
        out.put_u16_le(packet_id);
        message.encode(out);
    });
}

pub(super) fn encode_lose(out: &mut BytesMut, owner: Owner) {
    framed(out, LOSE, |out| owner.encode(out));
}

pub(super) fn encode_expire(out: &mut BytesMut, (store, id): Address, due: Time) {
    framed(out, EXPIRE, |out| {
        out.put_u64_le(store.0);
        out.put_u64_le(id);
        out.put_u64_le(due.0);
    });
}

/// Decodes the bytes after the length. All messages of the result are slices of `entry`.
pub(super) fn decode<'a>(bytes: &'a [u8], entry: &Bytes) -> Result<MqttCommand<'a>, Malformed> {
    let reader = &mut Reader::new("MQTT command", bytes);
    let command = match reader.u8()? {
        REQUEST => MqttCommand::Request(wire::read_input(reader, |it| entry.slice_ref(it))?),
        PUBLISH => MqttCommand::Publish {
            owner: Owner::decode(reader)?,
            packet_id: reader.u16()?,
            message: reader.take(bytes.len() - reader.position())?,
        },
        LOSE => MqttCommand::Lose(Owner::decode(reader)?),
        EXPIRE => MqttCommand::Expire((QueueId(reader.u64()?), reader.u64()?), Time(reader.u64()?)),
        _ => return Err(reader.malformed("unknown kind")),
    };
    reader.finish("unexpected trailing bytes")?;
    Ok(command)
}
