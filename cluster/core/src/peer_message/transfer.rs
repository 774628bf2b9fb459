//! The messages with which one node rebuilds its replica from another node's.
//!
//! The receiver requests each chunk, so it controls the rate. It repeats requests that get no
//! response.
//!
//! Layout, little endian: kind u8, receiver's replica u64, index u64, checkpoint's number u64, then
//! by kind; see [`Transfer::encode`].

use bytes::{BufMut, Bytes};

use crate::consensus::Members;
use crate::ids::{Index, ReplicaId, Term};
use crate::read;
use crate::send_buffer::{SendBuffer, detached};

const OFFER: u8 = 1;
const PULL: u8 = 2;
const CHUNK: u8 = 3;
const PULL_BODIES: u8 = 4;
const BODIES: u8 = 5;
const INSTALLED: u8 = 6;
const PACKED_CHUNK: u8 = 7;
const NO_SPACE: u8 = 8;

/// Identifies a requested message body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BodyOf {
    pub key: u64,
    pub id: u64,
    pub len: u32,
}

/// One message of a transfer. It concerns the `replica` that is being rebuilt, and the sender's
/// checkpoint `number`, which has the state at entry `index`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub replica: ReplicaId,
    pub index: Index,
    pub number: u64,
    pub kind: TransferKind,
}

/// The content of a transfer message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferKind {
    /// The sender offers a checkpoint whose file has this size.
    Offer { bytes: u64 },
    /// The receiver requests the file's bytes from this offset.
    Pull { offset: u64 },
    Chunk {
        offset: u64,
        bytes: Bytes,
        /// The bytes are compressed.
        is_packed: bool,
    },
    /// The receiver has no disk space for the missing bodies.
    NoSpace,
    /// The receiver requests these bodies.
    PullBodies(Vec<BodyOf>),
    /// The requested bodies, in order. `None` means that the message no longer exists.
    Bodies {
        first: BodyOf,
        bodies: Vec<Option<Bytes>>,
    },
    /// The receiver has saved the state, which has this term and these members.
    Installed { term: Term, members: Members },
}

impl Transfer {
    /// Whether the message carries bodies or a checkpoint's bytes.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(
            self.kind,
            TransferKind::Chunk { .. } | TransferKind::Bodies { .. }
        )
    }

    /// Whether the message goes to the node whose replica is being rebuilt.
    #[must_use]
    pub fn is_of_sender(&self) -> bool {
        self.is_bulk() || matches!(self.kind, TransferKind::Offer { .. })
    }

    pub(super) fn encode(&self, out: &mut SendBuffer) {
        let head = out.open();
        head.put_u8(match &self.kind {
            TransferKind::Offer { .. } => OFFER,
            TransferKind::Pull { .. } => PULL,
            TransferKind::Chunk {
                is_packed: true, ..
            } => PACKED_CHUNK,
            TransferKind::Chunk { .. } => CHUNK,
            TransferKind::NoSpace => NO_SPACE,
            TransferKind::PullBodies(_) => PULL_BODIES,
            TransferKind::Bodies { .. } => BODIES,
            TransferKind::Installed { .. } => INSTALLED,
        });
        head.put_u64_le(self.replica.0);
        head.put_u64_le(self.index.0);
        head.put_u64_le(self.number);
        match &self.kind {
            TransferKind::Offer { bytes } => head.put_u64_le(*bytes),
            TransferKind::Pull { offset } => head.put_u64_le(*offset),
            TransferKind::NoSpace => {}
            TransferKind::Chunk { offset, bytes, .. } => {
                head.put_u64_le(*offset);
                out.attach(bytes);
            }
            TransferKind::PullBodies(bodies) => bodies.iter().for_each(|body| body.encode(head)),
            TransferKind::Bodies { first, bodies } => {
                first.encode(head);
                for body in bodies {
                    let length = body.as_ref().map_or(u32::MAX, |body| body.len() as u32);
                    out.open().put_u32_le(length);
                    if let Some(body) = body {
                        out.attach(body);
                    }
                }
            }
            TransferKind::Installed { term, members } => {
                head.put_u64_le(term.0);
                members.encode(head);
            }
        }
    }

    /// Decodes a message that fills all of `rest`.
    pub(super) fn decode(rest: &mut Bytes, whole: usize) -> Result<Self, &'static str> {
        let tag = read::u8(rest)?;
        let replica = ReplicaId(read::u64(rest)?);
        let index = Index(read::u64(rest)?);
        let number = read::u64(rest)?;
        let kind = match tag {
            OFFER => TransferKind::Offer {
                bytes: read::u64(rest)?,
            },
            PULL => TransferKind::Pull {
                offset: read::u64(rest)?,
            },
            NO_SPACE => TransferKind::NoSpace,
            CHUNK | PACKED_CHUNK => TransferKind::Chunk {
                is_packed: tag == PACKED_CHUNK,
                offset: read::u64(rest)?,
                bytes: std::mem::take(rest),
            },
            PULL_BODIES => {
                let mut bodies = Vec::with_capacity(rest.len() / BodyOf::BYTES);
                while !rest.is_empty() {
                    bodies.push(BodyOf::decode(rest)?);
                }
                TransferKind::PullBodies(bodies)
            }
            BODIES => {
                let first = BodyOf::decode(rest)?;
                let mut bodies = Vec::new();
                while !rest.is_empty() {
                    bodies.push(body(rest, whole)?);
                }
                TransferKind::Bodies { first, bodies }
            }
            INSTALLED => TransferKind::Installed {
                term: Term(read::u64(rest)?),
                members: Members::decode(rest)?,
            },
            _ => return Err("unknown transfer type"),
        };
        Ok(Self {
            replica,
            index,
            number,
            kind,
        })
    }
}

impl BodyOf {
    const BYTES: usize = 20;

    fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.key);
        out.put_u64_le(self.id);
        out.put_u32_le(self.len);
    }

    fn decode(rest: &mut Bytes) -> Result<Self, &'static str> {
        Ok(Self {
            key: read::u64(rest)?,
            id: read::u64(rest)?,
            len: read::u32(rest)?,
        })
    }
}

fn body(rest: &mut Bytes, whole: usize) -> Result<Option<Bytes>, &'static str> {
    let length = read::u32(rest)?;
    if length == u32::MAX {
        return Ok(None);
    }
    if rest.len() < length as usize {
        return Err(read::TRUNCATED);
    }
    Ok(Some(detached(rest.split_to(length as usize), whole)))
}
