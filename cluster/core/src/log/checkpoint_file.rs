//! The checkpoint file format: a header, parts and a footer.
//!
//! Each is a frame with a 16-byte head, little endian: length u32, CRC32C u32, frame kind u8, part
//! kind u8, zero u16, zero u32. The checksum is seeded with the file number and frame number, so a
//! misplaced frame is detected. A file is complete if it ends with a footer whose counts match.

use bytes::{BufMut, Bytes, BytesMut};

use crate::ids::{Index, ShardId, Term};
use crate::log::Position;
use crate::machine::CheckpointWriter;

/// The format version that this build writes.
pub const VERSION: u32 = 1;
/// The kind of the parts that a state machine writes. A replica's own parts have other kinds.
pub const MACHINE_PART: u8 = 0;
/// The maximum size of a part.
pub const PART_BYTES_LIMIT: u32 = 64 << 20;

const MAGIC: [u8; 8] = *b"WARRENCP";
const FRAME_BYTES: usize = 16;
const HEADER_BYTES: usize = 72;
const FOOTER_BYTES: usize = 16;

/// Identifies a checkpoint and its position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    pub shard: ShardId,
    /// The index and term of the last entry that the checkpoint includes.
    pub index: Index,
    pub term: Term,
    /// The id of the log to which the checkpoint belongs.
    pub log: u64,
    /// Later checkpoints of a lane have larger numbers.
    pub number: u64,
    /// The log's tail when the checkpoint began. The checkpoint includes all earlier hard states.
    pub begun: Position,
    /// The first log segment that may hold entries which no checkpoint includes.
    pub replay_from: u32,
    /// The first segment of compacted bodies that may have a copy which the checkpoint does not
    /// know.
    pub compacted: u32,
    /// The shard's log records before this position belong to a removed replica, and are ignored.
    pub floor: Position,
}

/// The reason why a file is not a valid checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("frame at {at} is truncated")]
    Short { at: u64 },
    #[error("frame at {at} has checksum {found:#010x}, expected {expected:#010x}")]
    Checksum { at: u64, found: u32, expected: u32 },
    #[error("frame at {at}: {cause}")]
    Malformed { at: u64, cause: &'static str },
    #[error("checkpoint has format version {found}, this build reads {VERSION}")]
    Version { found: u32 },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Frame {
    Header = 1,
    Part = 2,
    Footer = 3,
}

/// Encodes a checkpoint into a buffer, which the owner drains from time to time.
pub struct Writer {
    number: u64,
    frames: u64,
    part_bytes: u64,
    taken: u64,
    buffer: BytesMut,
}

impl Writer {
    #[must_use]
    pub fn new(header: &Header) -> Self {
        let mut writer = Self {
            number: header.number,
            frames: 0,
            part_bytes: 0,
            taken: 0,
            buffer: BytesMut::new(),
        };
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
        bytes.put_slice(&MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(header.shard.0);
        bytes.put_u64_le(header.index.0);
        bytes.put_u64_le(header.term.0);
        bytes.put_u64_le(header.log);
        bytes.put_u64_le(header.number);
        bytes.put_u64_le(header.begun.as_u64());
        bytes.put_u32_le(header.replay_from);
        bytes.put_u32_le(header.compacted);
        bytes.put_u64_le(header.floor.as_u64());
        bytes.resize(HEADER_BYTES, 0);
        writer.frame(Frame::Header, 0, &bytes);
        writer
    }

    /// Appends a part of the given kind, of at most [`PART_BYTES_LIMIT`] bytes.
    pub fn part(&mut self, kind: u8, bytes: &[u8]) {
        self.part_bytes += bytes.len() as u64;
        self.frame(Frame::Part, kind, bytes);
    }

    /// Appends the footer, after which nothing may be written.
    pub fn finish(&mut self) {
        let mut bytes = [0; FOOTER_BYTES];
        bytes[..8].copy_from_slice(&(self.frames - 1).to_le_bytes());
        bytes[8..].copy_from_slice(&self.part_bytes.to_le_bytes());
        self.frame(Frame::Footer, 0, &bytes);
    }

    fn frame(&mut self, frame: Frame, part: u8, bytes: &[u8]) {
        let length = u32::try_from(bytes.len()).expect("parts are below their limit");
        assert!(length <= PART_BYTES_LIMIT, "parts are below their limit");
        let mut kinds = [0; 8];
        (kinds[0], kinds[1]) = (frame as u8, part);
        let sum = checksum(self.number, self.frames, kinds, bytes);
        self.buffer.put_u32_le(length);
        self.buffer.put_u32_le(sum);
        self.buffer.put_slice(&kinds);
        self.buffer.put_slice(bytes);
        self.frames += 1;
    }

    /// The number of encoded bytes that have not been taken yet.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.buffer.len()
    }

    /// Removes and returns the encoded bytes, which are the next bytes of the file.
    pub fn take(&mut self) -> Bytes {
        self.taken += self.buffer.len() as u64;
        self.buffer.split().freeze()
    }
}

impl CheckpointWriter for Writer {
    fn chunk(&mut self, bytes: &[u8]) {
        self.part(MACHINE_PART, bytes);
    }

    fn written(&self) -> u64 {
        self.taken + self.buffer.len() as u64
    }
}

fn checksum(number: u64, frame: u64, kinds: [u8; 8], bytes: &[u8]) -> u32 {
    let mut front = [0; 28];
    front[..8].copy_from_slice(&number.to_le_bytes());
    front[8..16].copy_from_slice(&frame.to_le_bytes());
    front[16..24].copy_from_slice(&kinds);
    front[24..].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&front), bytes)
}

/// The result of one step of a [`Reader`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step<'a> {
    /// The reader needs this many bytes from [`Reader::offset`] to continue.
    Need(usize),
    Header(Header),
    Part {
        kind: u8,
        bytes: &'a [u8],
    },
    /// The footer matches the parts. The checkpoint is complete if the file ends here.
    End,
}

/// Decodes a checkpoint frame by frame.
pub struct Reader {
    number: u64,
    frames: u64,
    part_bytes: u64,
    offset: u64,
}

impl Reader {
    /// A reader for the checkpoint file with this number.
    #[must_use]
    pub fn new(number: u64) -> Self {
        Self {
            number,
            frames: 0,
            part_bytes: 0,
            offset: 0,
        }
    }

    /// The file offset of the next frame.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Decodes the frame at the start of `bytes`, which must begin at [`Reader::offset`].
    ///
    /// # Errors
    /// Fails if the bytes are not the next frame of the checkpoint with this number.
    pub fn step<'a>(&mut self, bytes: &'a [u8]) -> Result<Step<'a>, Error> {
        let at = self.offset;
        let Some(front) = bytes.first_chunk::<FRAME_BYTES>() else {
            return Ok(Step::Need(FRAME_BYTES));
        };
        let length = u32_at(front, 0);
        if length > PART_BYTES_LIMIT {
            let cause = "the length exceeds the limit";
            return Err(Error::Malformed { at, cause });
        }
        let end = FRAME_BYTES + length as usize;
        let Some(payload) = bytes.get(FRAME_BYTES..end) else {
            return Ok(Step::Need(end));
        };
        let mut kinds = [0; 8];
        kinds.copy_from_slice(&front[8..]);
        let expected = checksum(self.number, self.frames, kinds, payload);
        let found = u32_at(front, 4);
        if found != expected {
            return Err(Error::Checksum {
                at,
                found,
                expected,
            });
        }
        let step = self.decode(front[8], front[9], payload)?;
        self.offset += end as u64;
        self.frames += 1;
        Ok(step)
    }

    fn decode<'a>(&mut self, frame: u8, kind: u8, bytes: &'a [u8]) -> Result<Step<'a>, Error> {
        let at = self.offset;
        let malformed = |cause| Error::Malformed { at, cause };
        if (self.frames == 0) != (frame == Frame::Header as u8) {
            return Err(malformed("the header is not the first frame"));
        }
        if frame == Frame::Header as u8 {
            return header(at, bytes).map(Step::Header);
        }
        if frame == Frame::Part as u8 {
            self.part_bytes += bytes.len() as u64;
            return Ok(Step::Part { kind, bytes });
        }
        if frame != Frame::Footer as u8 || bytes.len() != FOOTER_BYTES {
            return Err(malformed("expected a part or the footer"));
        }
        if u64_at(bytes, 0) != self.frames - 1 || u64_at(bytes, 8) != self.part_bytes {
            return Err(malformed("the footer does not match the parts"));
        }
        Ok(Step::End)
    }
}

fn header(at: u64, bytes: &[u8]) -> Result<Header, Error> {
    let cause = "invalid checkpoint header";
    if bytes.len() < 12 || bytes[..8] != MAGIC {
        return Err(Error::Malformed { at, cause });
    }
    let version = u32_at(bytes, 8);
    if version != VERSION {
        return Err(Error::Version { found: version });
    }
    if bytes.len() != HEADER_BYTES {
        return Err(Error::Malformed { at, cause });
    }
    Ok(Header {
        shard: ShardId(u32_at(bytes, 12)),
        index: Index(u64_at(bytes, 16)),
        term: Term(u64_at(bytes, 24)),
        log: u64_at(bytes, 32),
        number: u64_at(bytes, 40),
        begun: Position::from_u64(u64_at(bytes, 48)),
        replay_from: u32_at(bytes, 56),
        compacted: u32_at(bytes, 60),
        floor: Position::from_u64(u64_at(bytes, 64)),
    })
}

/// A decoded checkpoint, with its parts and their kinds in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint<'a> {
    pub header: Header,
    pub parts: Vec<(u8, &'a [u8])>,
}

/// Decodes a checkpoint that is completely in memory.
///
/// # Errors
/// Fails if it is corrupt or incomplete, or if bytes follow its footer.
pub fn read(number: u64, bytes: &[u8]) -> Result<Checkpoint<'_>, Error> {
    let mut reader = Reader::new(number);
    let mut header = None;
    let mut parts = Vec::new();
    loop {
        let at = reader.offset();
        match reader.step(&bytes[at as usize..])? {
            Step::Need(_) => return Err(Error::Short { at }),
            Step::Header(found) => header = Some(found),
            Step::Part { kind, bytes } => parts.push((kind, bytes)),
            Step::End => break,
        }
    }
    let at = reader.offset();
    let cause = "unexpected bytes after the footer";
    match header {
        Some(header) if at == bytes.len() as u64 => Ok(Checkpoint { header, parts }),
        _ => Err(Error::Malformed { at, cause }),
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}
