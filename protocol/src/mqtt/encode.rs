//! Writes packets. Fields that the connection's version does not have are omitted.
//!
//! PUBLISH and plain acknowledgements are written without an allocation.

use bytes::BufMut;

use super::wire::{put_binary, put_varint, varint_len};
use super::{Connect, Packet, Properties, Publish, QoS, Reason, Version};

/// The CONNACK return code for a reason that MQTT 3.1.1 cannot express.
const SERVER_UNAVAILABLE: u8 = 3;

impl Packet<'_> {
    /// Appends the packet. A CONNECT is written in its own version.
    ///
    /// # Panics
    /// If a string or binary field has more than 65,535 bytes.
    #[inline]
    pub fn encode(&self, version: Version, out: &mut impl BufMut) {
        let first_byte = self.kind().first_byte();
        match self {
            Self::Publish(publish) => {
                publish.encode_head(version, out);
                out.put_slice(publish.payload);
            }
            Self::PubAck(ack) | Self::PubRec(ack) | Self::PubRel(ack) | Self::PubComp(ack)
                if ack.properties.is_empty() =>
            {
                let [high, low] = ack.id.to_be_bytes();
                match version == Version::V5 && ack.reason != Reason::SUCCESS {
                    true => out.put_slice(&[first_byte, 3, high, low, ack.reason.0]),
                    false => out.put_slice(&[first_byte, 2, high, low]),
                }
            }
            _ => {
                let mut body = Vec::new();
                self.encode_body(version, &mut body);
                out.put_u8(first_byte);
                put_varint(out, body.len());
                out.put_slice(&body);
            }
        }
    }

    /// Encodes the packet into a new buffer.
    #[must_use]
    pub fn to_vec(&self, version: Version) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(version, &mut out);
        out
    }

    fn encode_body(&self, version: Version, out: &mut Vec<u8>) {
        let is_v5 = version == Version::V5;
        let mut put_list = |id, properties, list: &[u8]| {
            out.put_u16(id);
            put_properties(out, properties, version);
            out.put_slice(list);
        };
        match self {
            Self::Subscribe(it) => put_list(it.id, it.properties, it.subscriptions.0),
            Self::Unsubscribe(it) => put_list(it.id, it.properties, it.filters.0),
            Self::SubAck(it) | Self::UnsubAck(it) if is_v5 => {
                put_list(it.id, it.properties, it.codes);
            }
            Self::SubAck(results) => {
                out.put_u16(results.id);
                out.extend(results.codes.iter().map(|&code| code.min(0x80)));
            }
            Self::UnsubAck(results) => out.put_u16(results.id),
            Self::Connect(connect) => connect.encode_body(out),
            Self::ConnAck(connack) => {
                out.put_u8((connack.session_present && version != Version::V31).into());
                out.put_u8(match is_v5 {
                    true => connack.reason.0,
                    false => connack.reason.return_code().unwrap_or(SERVER_UNAVAILABLE),
                });
                put_properties(out, connack.properties, version);
            }
            Self::PubAck(ack) | Self::PubRec(ack) | Self::PubRel(ack) | Self::PubComp(ack) => {
                out.put_u16(ack.id);
                put_status(out, ack.reason, ack.properties, version);
            }
            Self::Disconnect(status) | Self::Auth(status) => {
                put_status(out, status.reason, status.properties, version);
            }
            Self::Publish(_) | Self::PingReq | Self::PingResp => {}
        }
    }
}

impl Publish<'_> {
    /// The size of the encoded packet, in bytes.
    #[inline]
    #[must_use]
    pub fn size(&self, version: Version) -> usize {
        let remaining = self.remaining_len(version);
        1 + varint_len(remaining) + remaining
    }

    /// Appends everything before the payload, so that the caller can send it without a copy.
    #[inline]
    pub fn encode_head(&self, version: Version, out: &mut impl BufMut) {
        out.put_u8(0x30 | u8::from(self.dup) << 3 | (self.qos as u8) << 1 | u8::from(self.retain));
        put_varint(out, self.remaining_len(version));
        put_binary(out, self.topic);
        if self.qos != QoS::AtMostOnce {
            out.put_u16(self.id);
        }
        put_properties(out, self.properties, version);
    }

    #[inline]
    fn remaining_len(&self, version: Version) -> usize {
        let id = if self.qos == QoS::AtMostOnce { 0 } else { 2 };
        let len = self.properties.as_bytes().len();
        let properties = if version == Version::V5 {
            varint_len(len) + len
        } else {
            0
        };
        2 + self.topic.len() + id + properties + self.payload.len()
    }
}

impl Connect<'_> {
    fn encode_body(&self, out: &mut Vec<u8>) {
        put_binary(out, self.version.protocol_name());
        out.put_u8(self.version as u8 | u8::from(self.is_bridge) << 7);
        let will = self
            .will
            .map_or(0, |it| 4 | (it.qos as u8) << 3 | u8::from(it.retain) << 5);
        let login = u8::from(self.user.is_some()) << 7 | u8::from(self.password.is_some()) << 6;
        out.put_u8(login | will | u8::from(self.clean_start) << 1);
        out.put_u16(self.keep_alive);
        put_properties(out, self.properties, self.version);
        put_binary(out, self.client_id);
        if let Some(will) = &self.will {
            put_properties(out, will.properties, self.version);
            put_binary(out, will.topic);
            put_binary(out, will.payload);
        }
        for field in [self.user.map(str::as_bytes), self.password]
            .into_iter()
            .flatten()
        {
            put_binary(out, field);
        }
    }
}

#[inline]
fn put_properties(out: &mut impl BufMut, properties: Properties<'_>, version: Version) {
    if version == Version::V5 {
        put_varint(out, properties.as_bytes().len());
        out.put_slice(properties.as_bytes());
    }
}

fn put_status(out: &mut Vec<u8>, reason: Reason, properties: Properties<'_>, version: Version) {
    if version == Version::V5 && (reason != Reason::SUCCESS || !properties.is_empty()) {
        out.put_u8(reason.0);
        put_properties(out, properties, version);
    }
}
