//! Protocol headers and frames.

use bytes::BytesMut;

use super::{DecodeError, Field, Writer};

/// Starts the SASL layer.
pub const SASL_HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";
/// Starts the AMQP layer.
pub const AMQP_HEADER: &[u8; 8] = b"AMQP\x00\x01\x00\x00";
/// A frame without a body.
pub const HEARTBEAT: &[u8] = &[0, 0, 0, 8, 2, 0, 0, 0];
/// The smallest `max-frame-size` that a peer may announce, in bytes.
pub const SIZE_MIN: u32 = 512;

const HEADER_BYTES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    pub is_sasl: bool,
    pub channel: u16,
    /// Empty for a heartbeat.
    pub body: &'a [u8],
}

/// Returns the first frame and its size, or `None` if it is incomplete. A frame larger than `max`
/// bytes is refused as soon as its header has arrived.
#[inline]
pub fn parse(input: &[u8], max: u32) -> Result<Option<(Frame<'_>, usize)>, DecodeError> {
    let Some(&[a, b, c, d, offset_words, kind, high, low]) = input.first_chunk() else {
        return Ok(None);
    };
    let size = u32::from_be_bytes([a, b, c, d]);
    if size > max {
        return Err(DecodeError::FrameTooLarge { size, max });
    }
    let (start, end) = (usize::from(offset_words) * 4, size as usize);
    if start < HEADER_BYTES || start > end {
        return Err(DecodeError::Framing("the data offset is outside the frame"));
    }
    if kind > 1 {
        return Err(DecodeError::Framing("the type is neither AMQP nor SASL"));
    }
    let (is_sasl, channel) = (kind == 1, u16::from_be_bytes([high, low]));
    Ok(input.get(start..end).map(|body| {
        (
            Frame {
                is_sasl,
                channel,
                body,
            },
            end,
        )
    }))
}

/// Appends a frame with a performative.
pub fn encode<'a>(out: &mut BytesMut, channel: u16, performative: &impl Field<'a>) {
    encode_with_payload(out, channel, performative, &[]);
}

pub fn encode_with_payload<'a>(
    out: &mut BytesMut,
    channel: u16,
    performative: &impl Field<'a>,
    payload: &[u8],
) {
    let start = out.len();
    let [high, low] = channel.to_be_bytes();
    out.extend_from_slice(&[0, 0, 0, 0, 2, 0, high, low]);
    performative.write(&mut Writer::new(out));
    out.extend_from_slice(payload);
    let size = (out.len() - start) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

pub fn encode_sasl<'a>(out: &mut BytesMut, body: &impl Field<'a>) {
    let start = out.len();
    encode(out, 0, body);
    out[start + 5] = 1;
}

/// The start of a transfer frame, in a fixed layout that is cheap to write. The delivery tag is
/// the delivery id. All frames of a delivery may repeat these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferHead {
    pub channel: u16,
    pub handle: u32,
    pub delivery_id: u32,
    pub settled: bool,
}

impl TransferHead {
    /// The size of a frame without its payload.
    pub const BYTES: usize = 33;

    /// Starts a frame. The caller appends `payload_len` bytes.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut, payload_len: usize, more: bool) {
        let mut head: [u8; Self::BYTES] =
            *b"size\x02\x00ch\x00\x53\x14\xc0\x14\x06\x70hndl\x70dlid\xa0\x04dtag\x43\x42\x42";
        head[..4].copy_from_slice(&((Self::BYTES + payload_len) as u32).to_be_bytes());
        head[6..8].copy_from_slice(&self.channel.to_be_bytes());
        head[15..19].copy_from_slice(&self.handle.to_be_bytes());
        head[20..24].copy_from_slice(&self.delivery_id.to_be_bytes());
        head[26..30].copy_from_slice(&self.delivery_id.to_be_bytes());
        head[31] -= u8::from(self.settled);
        head[32] -= u8::from(more);
        out.extend_from_slice(&head);
    }

    /// Appends a whole message in frames of at most `frame_max` bytes. Returns their number.
    pub fn encode_message(&self, out: &mut BytesMut, message: &[u8], frame_max: u32) -> u32 {
        let room = frame_max.max(SIZE_MIN) as usize - Self::BYTES;
        let frames = message.len().div_ceil(room).max(1);
        for index in 0..frames {
            let payload = &message[index * room..message.len().min((index + 1) * room)];
            self.encode(out, payload.len(), index + 1 < frames);
            out.extend_from_slice(payload);
        }
        frames as u32
    }
}
