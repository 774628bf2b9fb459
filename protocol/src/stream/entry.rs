//! The entries of publishes and chunks: single messages, and sub-batches with their compression.
//!
//! Invariant: decompression stops at the declared size, which is checked first.

use std::io::{self, Read};

use bytes::BytesMut;
use ruzstd::decoding::StreamingDecoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};

use super::DecodeError;
use super::field::Field;

const IS_SUB_BATCH: u8 = 0x80;
/// The decoder buffers one window. Compression levels up to 19 use at most 8 MiB.
const ZSTD_WINDOW_BYTES_MAX: u64 = 16 << 20;
const CORRUPT: DecodeError =
    DecodeError::Malformed("a sub-batch cannot be decompressed, or has a wrong checksum");
const MISMATCH: DecodeError =
    DecodeError::Malformed("a sub-batch differs from its declared size or number of messages");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entry<'a> {
    Message(&'a [u8]),
    SubBatch(SubBatch<'a>),
}

/// Messages that share one publishing id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SubBatch<'a> {
    pub compression: Compression,
    pub messages: u16,
    /// The size of the decompressed data, in which each message follows its size u32.
    pub size: u32,
    pub data: &'a [u8],
}

/// Snappy and LZ4 use their frame formats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Compression {
    /// In the order of their numbers on the wire.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    fn compress(self, mut data: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::None => out.extend_from_slice(data),
            Self::Gzip => {
                let level = flate2::Compression::fast();
                flate2::bufread::GzEncoder::new(data, level).read_to_end(out)?;
            }
            Self::Snappy => _ = snap::read::FrameEncoder::new(data).read_to_end(out)?,
            Self::Lz4 => {
                let mut encoder = lz4_flex::frame::FrameEncoder::new(out);
                io::copy(&mut data, &mut encoder)?;
                encoder.finish()?;
            }
            Self::Zstd => out.extend(compress_to_vec(data, CompressionLevel::Fastest)),
        }
        Ok(())
    }

    /// Returns whether the data ends with its frame.
    fn decompress(self, mut data: &[u8], limit: u64, out: &mut Vec<u8>) -> Option<bool> {
        let mut copy = |from: &mut dyn Read| Read::take(from, limit).read_to_end(out).ok();
        match self {
            Self::None => _ = copy(&mut data)?,
            Self::Gzip => _ = copy(&mut flate2::bufread::MultiGzDecoder::new(data))?,
            Self::Snappy => _ = copy(&mut snap::read::FrameDecoder::new(data))?,
            Self::Lz4 => {
                let mut decoder = super::lz4::decoder(data, limit)?;
                copy(&mut decoder)?;
                return Some(decoder.get_ref().get_ref().1.is_empty());
            }
            Self::Zstd => {
                let window = ZSTD_WINDOW_BYTES_MAX;
                let mut decoder = StreamingDecoder::new_with_max_window_size(data, window).ok()?;
                copy(&mut decoder)?;
                let (rest, frame) = decoder.into_parts();
                let sent = frame.get_checksum_from_data();
                let is_intact = sent.is_none() || sent == frame.get_calculated_checksum();
                return is_intact.then_some(rest.is_empty());
            }
        }
        Some(true)
    }
}

/// The contents of a sub-batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unpacked<'a, 'b> {
    pub messages: Vec<&'b [u8]>,
    /// The sub-batch with its true size, which some clients require. It is `None` if it has bytes
    /// that some clients could not decode, or if that size exceeds the limit.
    pub exact: Option<SubBatch<'a>>,
}

impl<'a> SubBatch<'a> {
    /// Compresses messages into `buffer`. Returns `None` if they do not fit into one sub-batch.
    pub fn pack(
        compression: Compression,
        messages: &[&[u8]],
        buffer: &'a mut Vec<u8>,
    ) -> Option<Self> {
        let mut plain = BytesMut::new();
        for message in messages {
            Field::write(message, &mut plain);
        }
        buffer.clear();
        compression.compress(&plain, buffer).ok()?;
        Some(Self {
            compression,
            messages: messages.len().try_into().ok()?,
            size: plain.len().try_into().ok()?,
            data: buffer,
        })
    }

    /// The largest size that the decompressed data may have. RabbitMQ never checks the declared
    /// size, so that need not include the messages' size fields.
    #[must_use]
    pub fn size_max(&self) -> usize {
        self.size as usize + 4 * usize::from(self.messages)
    }

    /// Decompresses the messages into `buffer`.
    ///
    /// # Errors
    /// If they exceed `limit` bytes, are corrupt or differ from the declaration.
    pub fn unpack<'b>(
        &self,
        limit: usize,
        buffer: &'b mut Vec<u8>,
    ) -> Result<Vec<&'b [u8]>, DecodeError> {
        self.examine(limit, buffer).map(|it| it.messages)
    }

    /// Like [`Self::unpack`], and also finds whether the sub-batch can be passed on.
    ///
    /// # Errors
    /// As for [`Self::unpack`].
    pub fn examine<'b>(
        &self,
        limit: usize,
        buffer: &'b mut Vec<u8>,
    ) -> Result<Unpacked<'a, 'b>, DecodeError> {
        let size = self.size as usize;
        if size > limit {
            let what = "a decompressed sub-batch";
            return Err(DecodeError::TooLarge { what, size, limit });
        }
        let size_max = self.size_max();
        buffer.clear();
        let is_whole = self
            .compression
            .decompress(self.data, size_max as u64 + 1, buffer);
        let is_exact = is_whole.ok_or(CORRUPT)? && buffer.len() <= limit;
        if buffer.len() > size_max {
            return Err(MISMATCH);
        }
        let size = buffer.len() as u32;
        let mut rest: &'b [u8] = buffer;
        let messages: Option<Vec<&[u8]>> =
            (0..self.messages).map(|_| Field::read(&mut rest)).collect();
        let messages = messages.filter(|it| rest.is_empty() && !it.is_empty());
        Ok(Unpacked {
            messages: messages.ok_or(MISMATCH)?,
            exact: is_exact.then_some(Self { size, ..*self }),
        })
    }
}

impl<'a> Field<'a> for Entry<'a> {
    #[inline]
    fn read(input: &mut &'a [u8]) -> Option<Self> {
        if *input.first()? & IS_SUB_BATCH == 0 {
            return Field::read(input).map(Self::Message);
        }
        let (kind, messages, size, data): (u8, u16, u32, &[u8]) = Field::read(input)?;
        let compression = *Compression::ALL.get(usize::from((kind >> 4) & 7))?;
        Some(Self::SubBatch(SubBatch {
            compression,
            messages,
            size,
            data,
        }))
    }

    fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Message(message) => Field::write(message, out),
            Self::SubBatch(it) => {
                let kind = IS_SUB_BATCH | ((it.compression as u8) << 4);
                (kind, it.messages, it.size, it.data).write(out);
            }
        }
    }
}
