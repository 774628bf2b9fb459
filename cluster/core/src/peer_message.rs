//! The messages that nodes exchange about their shards, and their encoding.
//!
//! An envelope is a version byte, which includes an urgency bit, followed by length-prefixed
//! messages. A shard's messages of one traffic class between two nodes may be lost, but are never
//! reordered. Every kind of message is safe to resend. `packet` describes the headers before an
//! envelope.
//!
//! Layout of a message, little endian: length u32 of the rest, kind u8, shard u32, then by kind:
//! a replica's message; an entry; or words u64.

mod backlog;
mod client_message;
mod commit_offer;
pub(crate) mod compression;
mod disk_report;
mod mail;
pub(crate) mod packet;
mod steadiness_report;
mod transfer;

use bytes::{Buf, BufMut, Bytes};

use crate::batch::Outcome;
use crate::consensus::{CommitOffer, Message};
use crate::footprint::cacheable;
use crate::ids::{Incarnation, Instant, NodeId, Now, OriginId, Seq, ShardId, Term, Time};
use crate::leadership::Reason;
use crate::machine::Malformed;
use crate::read;
use crate::rows::Version;
use crate::send_buffer::{SendBuffer, detached};
pub use client_message::ClientMessage;
pub use disk_report::DiskReport;
pub use mail::{Envelope, HeartbeatRound, Mail};
pub use packet::is_relayed;
use packet::{Content, Packet};
pub use steadiness_report::{Observation, SteadinessReport};
pub use transfer::{BodyOf, Transfer, TransferKind};

/// The version that this build writes.
pub const VERSION: u8 = 1;
/// Set in the version byte of an envelope that has no urgent message.
const NOT_URGENT: u8 = 0x80;
/// The maximum size of an envelope, unless it holds a single larger message.
pub const ENVELOPE_BYTES_MAX: usize = 1 << 20;
/// The bit in a request's stamp that marks it as a lease renewal. The other bits are the time of
/// sending.
pub(crate) const RENEWAL: u64 = 1 << 63;

const RAFT: u8 = 1;
const PROPOSE: u8 = 2;
const OPENED: u8 = 3;
const OUTCOME: u8 = 4;
const RESEND: u8 = 5;
const CLOSED: u8 = 6;
const LEADER: u8 = 7;
const TRANSFER: u8 = 8;
const CLIENT: u8 = 9;
const ROWS: u8 = 10;
const ROWS_ACK: u8 = 11;
const KEEPALIVE: u8 = 12;
const POST: u8 = 13;
/// A joining node of 0.5.0 sends this until it knows the cluster version. It is skipped.
const FREE_SPACE: u8 = 14;
const LEASE_REQUEST: u8 = 15;
const FRESH: u8 = 16;
const DISK: u8 = 17;
const COMMIT_OFFER: u8 = 23;
const STEADINESS: u8 = 24;
const HANDOVER: u8 = 25;

/// Selects one of the connections between two nodes (rule 13). Deliveries have their own, because
/// remote consumers would otherwise fall behind whenever the node is busy. Their backlog would then
/// have to be written and read back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TrafficClass {
    /// Votes, heartbeats and claims. They are small and never wait behind a message body.
    Control = 0,
    /// Log entries and all other traffic.
    Data = 1,
    /// Deliveries and other effects for sessions. They never wait behind log entries.
    Effects = 2,
}

impl TrafficClass {
    pub const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Effects];

    /// Decodes the class from its byte in a link handshake.
    #[must_use]
    pub fn new(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|&class| class as u8 == byte)
    }
}

impl std::fmt::Display for TrafficClass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Data => "data",
            Self::Effects => "effects",
        })
    }
}

/// A message from one node to another about a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerMessage {
    /// A Raft message between two replicas.
    Raft(Message),
    /// An entry of the sender's origin, for the shard's leader to append. The leader first waits
    /// for version `known` of the definitions, because the entry may concern a queue that it does
    /// not know yet.
    Propose { known: Version, entry: Bytes },
    /// The shard has opened an origin for this incarnation of the receiver.
    Opened {
        origin: OriginId,
        incarnation: Incarnation,
    },
    /// The outcome of a batch of the receiver's origin.
    Outcome {
        origin: OriginId,
        seq: Seq,
        outcome: Outcome,
    },
    /// The leader has synced a batch of the receiver.
    CommitOffer(CommitOffer),
    /// A batch arrived after a gap, so the receiver must resend all its batches in flight.
    Resend { origin: OriginId },
    /// The receiver's origin is not open in the shard, so the receiver must open a new one.
    Closed { origin: OriginId },
    /// The shard's leader and its term, as far as the sender knows.
    Leader { node: NodeId, term: Term },
    /// Why the leader of this term transfers the shard to the receiver, since cluster version 6.
    Handover { term: Term, reason: Reason },
    /// The free space and the speed of the sender's disk.
    Disk(DiskReport),
    /// The failures of other nodes that the sender has observed.
    Steadiness(SteadinessReport),
    /// Part of rebuilding a replica, or of repairing a body.
    Transfer(Transfer),
    /// A message between the sessions of a node's incarnation and the leader of a term.
    Client {
        term: Term,
        incarnation: Incarnation,
        message: ClientMessage,
    },
    /// A chunk of the sender's unlogged rows (`lane::definitions::local_rows`).
    Rows(RowChunk),
    /// Acknowledges a feed's chunks up to `received`, and with them all rows up to `version`.
    /// `resend` requests a retransmission.
    RowsAck {
        feed_id: u64,
        received: Seq,
        version: Version,
        resend: bool,
    },
    /// A keepalive, with the version of the sender's applied definitions and a reading of its
    /// clocks.
    Keepalive { version: Version, shown: Now },
    /// A request that is answered with [`Self::DefinitionsLease`], which repeats the `stamp`. If it
    /// is addressed to shard 0, it requests a definitions lease, and `known` is the sender's
    /// applied version. If it is addressed to the shard of unlogged rows, it fetches those rows or
    /// renews the sender's lease with the leaders on the receiving node.
    LeaseRequest { stamp: u64, known: Version },
    /// The response to [`Self::LeaseRequest`], with the shard's version at the time of the request.
    /// The leader of shard 0 also lists the other nodes that may have a lease, and their versions.
    DefinitionsLease {
        stamp: u64,
        version: Version,
        nodes: Vec<(NodeId, Version)>,
    },
    /// Opaque bytes for the receiver's driver. They arrive at most once.
    Post { bytes: Bytes },
}

/// A chunk of a node's feed of its unlogged rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowChunk {
    /// The sender's incarnation, to which the rows belong.
    pub incarnation: Incarnation,
    /// A feed replaces all feeds with lower ids.
    pub feed_id: u64,
    pub seq: Seq,
    pub bytes: Bytes,
}

impl PeerMessage {
    /// The connection on which the message is sent.
    #[must_use]
    pub fn class(&self) -> TrafficClass {
        match self {
            Self::Raft(message) if !message.is_urgent() => TrafficClass::Data,
            Self::Propose { .. }
            | Self::Post { .. }
            | Self::Client {
                message: ClientMessage::InputsSent { .. },
                ..
            } => TrafficClass::Data,
            Self::Client { message, .. } if message.is_bulk() => TrafficClass::Effects,
            Self::Transfer(transfer) if transfer.is_bulk() => TrafficClass::Data,
            _ => TrafficClass::Control,
        }
    }

    /// Writes the encoding, without its length, to an empty buffer.
    fn encode(&self, shard: ShardId, body: &mut SendBuffer) {
        let head = body.open();
        head.put_u8(self.kind());
        head.put_u32_le(shard.0);
        match self {
            Self::Raft(message) => message.encode(body),
            Self::Propose { known, entry } => {
                head.put_u64_le(known.0);
                body.attach(entry);
            }
            Self::Opened {
                origin,
                incarnation,
            } => {
                head.put_u64_le(origin.0);
                head.put_u64_le(incarnation.0);
            }
            Self::Resend { origin } | Self::Closed { origin } => head.put_u64_le(origin.0),
            Self::Outcome {
                origin,
                seq,
                outcome,
            } => {
                head.put_u64_le(origin.0);
                head.put_u64_le(seq.0);
                head.put_u8(match outcome {
                    Outcome::Stored => 0,
                    Outcome::Refused => 1,
                });
            }
            Self::Leader { node, term } => {
                head.put_u64_le(node.0);
                head.put_u64_le(term.0);
            }
            Self::Handover { term, reason } => {
                head.put_u64_le(term.0);
                head.put_u8(reason.code());
            }
            Self::CommitOffer(offer) => commit_offer::encode(offer, head),
            Self::Disk(report) => report.encode(head),
            Self::Steadiness(report) => report.encode(head),
            Self::Transfer(transfer) => transfer.encode(body),
            Self::Client {
                term,
                incarnation,
                message,
            } => message.encode(*term, *incarnation, body),
            Self::Rows(_)
            | Self::RowsAck { .. }
            | Self::Keepalive { .. }
            | Self::LeaseRequest { .. }
            | Self::DefinitionsLease { .. }
            | Self::Post { .. } => self.encode_shared(body),
        }
    }

    /// Encodes the messages about rows, leases and posts.
    fn encode_shared(&self, body: &mut SendBuffer) {
        let head = body.open();
        match self {
            Self::Rows(chunk) => {
                head.put_u64_le(chunk.incarnation.0);
                head.put_u64_le(chunk.feed_id);
                head.put_u64_le(chunk.seq.0);
                body.attach(&chunk.bytes);
            }
            Self::RowsAck {
                feed_id,
                received,
                version,
                resend,
            } => {
                head.put_u64_le(*feed_id);
                head.put_u64_le(received.0);
                head.put_u64_le(version.0);
                head.put_u8(u8::from(*resend));
            }
            Self::Keepalive { version, shown } => {
                head.put_u64_le(version.0);
                head.put_u64_le(shown.mono.0);
                head.put_u64_le(shown.wall.0);
            }
            Self::LeaseRequest { stamp, known } => {
                head.put_u64_le(*stamp);
                head.put_u64_le(known.0);
            }
            Self::DefinitionsLease {
                stamp,
                version,
                nodes,
            } => {
                head.put_u64_le(*stamp);
                head.put_u64_le(version.0);
                for (node, version) in nodes {
                    head.put_u64_le(node.0);
                    head.put_u64_le(version.0);
                }
            }
            Self::Post { bytes } => body.attach(bytes),
            // `encode` handles the other kinds.
            _ => {}
        }
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Raft(_) => RAFT,
            Self::Propose { .. } => PROPOSE,
            Self::Opened { .. } => OPENED,
            Self::Outcome { .. } => OUTCOME,
            Self::CommitOffer(_) => COMMIT_OFFER,
            Self::Resend { .. } => RESEND,
            Self::Closed { .. } => CLOSED,
            Self::Leader { .. } => LEADER,
            Self::Handover { .. } => HANDOVER,
            Self::Disk(_) => DISK,
            Self::Steadiness(_) => STEADINESS,
            Self::Transfer(_) => TRANSFER,
            Self::Client { .. } => CLIENT,
            Self::Rows(_) => ROWS,
            Self::RowsAck { .. } => ROWS_ACK,
            Self::Keepalive { .. } => KEEPALIVE,
            Self::LeaseRequest { .. } => LEASE_REQUEST,
            Self::DefinitionsLease { .. } => FRESH,
            Self::Post { .. } => POST,
        }
    }

    /// Decodes the messages about rows, leases and posts.
    fn decode_shared(kind: u8, rest: &mut Bytes, whole: usize) -> Result<Self, &'static str> {
        Ok(match kind {
            ROWS => Self::Rows(RowChunk {
                incarnation: Incarnation(read::u64(rest)?),
                feed_id: read::u64(rest)?,
                seq: Seq(read::u64(rest)?),
                bytes: std::mem::take(rest),
            }),
            ROWS_ACK => Self::RowsAck {
                feed_id: read::u64(rest)?,
                received: Seq(read::u64(rest)?),
                version: Version(read::u64(rest)?),
                resend: match rest.try_get_u8() {
                    Ok(0) => false,
                    Ok(1) => true,
                    Ok(_) => return Err("invalid boolean"),
                    Err(_) => return Err(read::TRUNCATED),
                },
            },
            KEEPALIVE => Self::Keepalive {
                version: Version(read::u64(rest)?),
                shown: Now {
                    mono: Instant(read::u64(rest)?),
                    wall: Time(read::u64(rest)?),
                },
            },
            LEASE_REQUEST => Self::LeaseRequest {
                stamp: read::u64(rest)?,
                known: Version(read::u64(rest)?),
            },
            FRESH => {
                let (stamp, version) = (read::u64(rest)?, Version(read::u64(rest)?));
                let mut nodes = Vec::with_capacity(rest.len() / 16);
                while !rest.is_empty() {
                    nodes.push((NodeId(read::u64(rest)?), Version(read::u64(rest)?)));
                }
                Self::DefinitionsLease {
                    stamp,
                    version,
                    nodes,
                }
            }
            STEADINESS => Self::Steadiness(SteadinessReport::decode(rest)?),
            POST => Self::Post {
                bytes: detached(std::mem::take(rest), whole),
            },
            _ => return Err("unknown message type"),
        })
    }

    fn decode(mut rest: Bytes, whole: usize) -> Result<(ShardId, Self), &'static str> {
        let kind = read::u8(&mut rest)?;
        let shard = ShardId(read::u32(&mut rest)?);
        let peer_message = match kind {
            RAFT => {
                let message = Message::decode(&rest, whole).map_err(|malformed| malformed.cause)?;
                rest.clear();
                Self::Raft(message)
            }
            PROPOSE => Self::Propose {
                known: Version(read::u64(&mut rest)?),
                entry: cacheable(std::mem::take(&mut rest), whole),
            },
            OPENED | RESEND | CLOSED => {
                let origin = OriginId(read::u64(&mut rest)?);
                match kind {
                    OPENED => Self::Opened {
                        origin,
                        incarnation: Incarnation(read::u64(&mut rest)?),
                    },
                    RESEND => Self::Resend { origin },
                    _ => Self::Closed { origin },
                }
            }
            OUTCOME => Self::Outcome {
                origin: OriginId(read::u64(&mut rest)?),
                seq: Seq(read::u64(&mut rest)?),
                outcome: match rest.try_get_u8() {
                    Ok(0) => Outcome::Stored,
                    Ok(1) => Outcome::Refused,
                    Ok(_) => return Err("unknown outcome"),
                    Err(_) => return Err(read::TRUNCATED),
                },
            },
            LEADER => Self::Leader {
                node: NodeId(read::u64(&mut rest)?),
                term: Term(read::u64(&mut rest)?),
            },
            HANDOVER => Self::Handover {
                term: Term(read::u64(&mut rest)?),
                reason: Reason::from_code(read::u8(&mut rest)?),
            },
            COMMIT_OFFER => Self::CommitOffer(commit_offer::decode(&mut rest)?),
            DISK => Self::Disk(DiskReport::decode(&mut rest)?),
            TRANSFER => Self::Transfer(Transfer::decode(&mut rest, whole)?),
            CLIENT => {
                let (term, incarnation, message) = ClientMessage::decode(&mut rest, whole)?;
                Self::Client {
                    term,
                    incarnation,
                    message,
                }
            }
            kind => Self::decode_shared(kind, &mut rest, whole)?,
        };
        if rest.is_empty() {
            Ok((shard, peer_message))
        } else {
            Err("unexpected bytes after the message")
        }
    }
}

/// The maximum number of messages for which capacity is reserved before decoding.
const MESSAGES_RESERVED_MAX: usize = 64;

/// Decodes the messages that a packet carries from one end of its link to the other. A probe and a
/// relayed packet have none.
///
/// # Errors
/// Fails if any message is malformed. None of the envelope's messages are returned then.
pub fn open(packet: &Bytes) -> Result<Vec<(ShardId, PeerMessage)>, Malformed> {
    let packet = Packet::decode(packet)?;
    match packet.content {
        Content::Envelope(_, envelope) if packet.ends.is_none() => open_envelope(&envelope),
        _ => Ok(Vec::new()),
    }
}

/// Decodes an envelope. Large entries are slices of it.
pub(crate) fn open_envelope(envelope: &Bytes) -> Result<Vec<(ShardId, PeerMessage)>, Malformed> {
    let mut rest = envelope.clone();
    let read = open_all(&mut rest);
    read.map_err(|cause| Malformed {
        what: "envelope from another node",
        at: envelope.len() - rest.len(),
        cause,
    })
}

/// Whether the envelope has no urgent message, so that it can wait for the lane's next tick.
#[must_use]
pub fn can_wait(envelope: &[u8]) -> bool {
    envelope
        .first()
        .is_some_and(|version| version & NOT_URGENT != 0)
}

fn open_all(rest: &mut Bytes) -> Result<Vec<(ShardId, PeerMessage)>, &'static str> {
    if read::u8(rest)? & !NOT_URGENT != VERSION {
        return Err("unknown version");
    }
    peer_messages(rest)
}

/// The number of messages in an envelope, up to [`MESSAGES_RESERVED_MAX`]. A decoded message is so
/// large that a wrong guess would cost more than counting.
fn count_messages(mut rest: &[u8]) -> usize {
    let mut count = 0;
    while count < MESSAGES_RESERVED_MAX
        && let Some((length, after)) = rest.split_first_chunk()
    {
        rest = after
            .get(u32::from_le_bytes(*length) as usize..)
            .unwrap_or_default();
        count += 1;
    }
    count
}

fn peer_messages(rest: &mut Bytes) -> Result<Vec<(ShardId, PeerMessage)>, &'static str> {
    let whole = rest.len();
    let mut peer_messages = Vec::with_capacity(count_messages(rest));
    while !rest.is_empty() {
        let length = read::u32(rest)? as usize;
        if rest.len() < length {
            return Err(read::TRUNCATED);
        }
        let message = rest.split_to(length);
        if message.first() != Some(&FREE_SPACE) {
            peer_messages.push(PeerMessage::decode(message, whole)?);
        }
    }
    Ok(peer_messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn propose(entry: Bytes) -> PeerMessage {
        let known = Version(3);
        PeerMessage::Propose { known, entry }
    }

    fn client_messages() -> impl Iterator<Item = PeerMessage> {
        let seq = Seq(4);
        let bytes = [Bytes::from_static(b"input")].into();
        let all = [
            ClientMessage::Input { seq, bytes },
            ClientMessage::ShortEffect {
                seq,
                bytes: Bytes::from_static(b"short"),
            },
            ClientMessage::Effect {
                seq,
                bytes: [Bytes::from(vec![2; 3000])].into(),
            },
            ClientMessage::Ack {
                received: seq,
                acked_below: Seq(3),
                resend: true,
            },
        ];
        let (term, incarnation) = (Term(6), Incarnation(9));
        all.into_iter().map(move |message| PeerMessage::Client {
            term,
            incarnation,
            message,
        })
    }

    fn peer_messages() -> Vec<(ShardId, PeerMessage)> {
        let origin = OriginId(7);
        let outcome = |outcome| PeerMessage::Outcome {
            origin,
            seq: Seq(3),
            outcome,
        };
        [
            propose(Bytes::from(vec![5; 5000])),
            propose(Bytes::from_static(b"entry")),
            PeerMessage::Opened {
                origin,
                incarnation: Incarnation(4),
            },
            outcome(Outcome::Stored),
            outcome(Outcome::Refused),
            PeerMessage::CommitOffer(CommitOffer {
                to: crate::ids::ReplicaId(5),
                term: Term(6),
                index: crate::ids::Index(8),
            }),
            PeerMessage::Resend { origin },
            PeerMessage::Closed { origin },
            PeerMessage::Handover {
                term: Term(9),
                reason: Reason::Moved,
            },
            PeerMessage::Leader {
                node: NodeId(2),
                term: Term(9),
            },
        ]
        .into_iter()
        .chain(transfers())
        .chain(client_messages())
        .chain(shared())
        .enumerate()
        .map(|(shard, peer_message)| (ShardId(shard as u32), peer_message))
        .collect()
    }

    #[test]
    fn free_space_of_a_joining_node_of_the_previous_release_is_skipped() {
        let mut bytes = vec![VERSION, 13, 0, 0, 0, FREE_SPACE];
        bytes.resize(bytes.len() + 12, 0);
        assert_eq!(open(&bytes.into()), Ok(Vec::new()));
    }

    fn shared() -> impl Iterator<Item = PeerMessage> {
        let received = |resend| PeerMessage::RowsAck {
            feed_id: 2,
            received: Seq(5),
            version: Version(6),
            resend,
        };
        let all = [
            PeerMessage::Rows(RowChunk {
                incarnation: Incarnation(1),
                feed_id: 2,
                seq: Seq(3),
                bytes: Bytes::from_static(b"rows"),
            }),
            received(false),
            received(true),
            PeerMessage::Keepalive {
                version: Version(7),
                shown: Now {
                    mono: Instant(5),
                    wall: Time(8),
                },
            },
            PeerMessage::LeaseRequest {
                stamp: 9,
                known: Version(7),
            },
            PeerMessage::DefinitionsLease {
                stamp: 9,
                version: Version(8),
                nodes: vec![(NodeId(1), Version(7)), (NodeId(3), Version(6))],
            },
            PeerMessage::Post {
                bytes: Bytes::from_static(b"post"),
            },
        ];
        all.into_iter()
    }

    fn transfers() -> impl Iterator<Item = PeerMessage> {
        let body = |id| BodyOf { key: 3, id, len: 4 };
        let all = [
            TransferKind::Offer { bytes: 9000 },
            TransferKind::Pull { offset: 77 },
            TransferKind::NoSpace,
            TransferKind::Chunk {
                offset: 1,
                bytes: Bytes::new(),
                is_packed: true,
            },
            TransferKind::Chunk {
                is_packed: false,
                offset: 77,
                bytes: Bytes::from(vec![1; 3000]),
            },
            TransferKind::PullBodies(vec![body(1), body(2), body(3)]),
            TransferKind::Bodies {
                first: body(1),
                bodies: vec![Some(Bytes::from_static(b"body")), None, Some(Bytes::new())],
            },
            TransferKind::Installed {
                term: Term(4),
                members: crate::consensus::Members::default(),
            },
        ];
        all.into_iter().map(|kind| {
            PeerMessage::Transfer(Transfer {
                replica: crate::ids::ReplicaId(5),
                index: crate::ids::Index(8),
                number: 3,
                kind,
            })
        })
    }

    pub(super) fn joined(envelope: &Envelope) -> Bytes {
        envelope.parts.concat().into()
    }

    #[test]
    fn messages_round_trip_in_one_envelope_per_node_and_class() {
        let mut mail = Mail::default();
        for (shard, peer_message) in peer_messages() {
            mail.send(NodeId(2), shard, &peer_message);
            mail.send(NodeId(3), shard, &peer_message);
        }
        let mut envelopes = Vec::new();
        mail.take(HeartbeatRound::None, &mut envelopes);
        assert_eq!(envelopes.len(), 6);
        for envelope in &envelopes {
            let all = peer_messages().into_iter();
            let expected: Vec<_> = all.filter(|(_, it)| it.class() == envelope.class).collect();
            assert_eq!(open(&joined(envelope)), Ok(expected));
        }
        mail.take(HeartbeatRound::None, &mut envelopes);
        assert_eq!(envelopes.len(), 6, "nothing is left");
    }

    #[test]
    fn truncated_or_unknown_messages_are_rejected() {
        let mut mail = Mail::default();
        for (shard, peer_message) in peer_messages() {
            mail.send(NodeId(2), shard, &peer_message);
        }
        let mut envelopes = Vec::new();
        mail.take(HeartbeatRound::None, &mut envelopes);
        for envelope in envelopes {
            let whole = joined(&envelope);
            let peer_messages = open(&whole).expect("whole").len();
            for cut in 0..whole.len() {
                let read = open(&whole.slice(..cut));
                assert!(read.is_err() || read.is_ok_and(|it| it.len() < peer_messages));
            }
        }
        assert!(open(&Bytes::from_static(&[9])).is_err());
        assert!(open(&Bytes::from_static(&[1, 5, 0, 0, 0, 99, 0, 0, 0, 0])).is_err());
    }
}
