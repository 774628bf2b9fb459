//! The headers that let an envelope take another route than the direct link.
//!
//! The first byte selects the layout. All words are little-endian u64.
//!
//! | byte | followed by |
//! |---|---|
//! | 1 | The messages of an envelope without a header. |
//! | 2 | The sender's incarnation, its route's epoch, and an envelope. |
//! | 3 | The sender's incarnation, the kind of a [`Signal`] as one byte, and one or two words. |
//! | | Padding follows the word of a large probe. |
//! | 4 | The original sender, the final receiver, and a packet of layout 2 or 3. |

use bytes::{Buf as _, BufMut as _, Bytes};

use super::{NOT_URGENT, VERSION};
use crate::ids::{Incarnation, NodeId};
use crate::machine::Malformed;
use crate::read;

const STAMPED: u8 = 2;
const SIGNAL: u8 = 3;
const RELAYED: u8 = 4;

const PROBE: u8 = 0;
const SUSPECTING_PROBE: u8 = 1;
const RESPONSE: u8 = 2;
const LINK_CHANGED: u8 = 3;
const POSTS_SENT: u8 = 4;
const LARGE_PROBE: u8 = 5;

/// A large probe fills a packet even on a network with jumbo frames.
const PADDING_BYTES: usize = 9_216;

/// An envelope without messages, which only shows that its link works.
pub(crate) const EMPTY_ENVELOPE: &[u8] = &[VERSION | NOT_URGENT];

/// Identifies one route of a sender. Each later route has a larger stamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Stamp {
    pub(crate) incarnation: Incarnation,
    pub(crate) epoch: u64,
}

impl Stamp {
    /// The bytes that precede an envelope.
    pub(crate) fn header(self, can_wait: bool) -> Bytes {
        let urgency = if can_wait { NOT_URGENT } else { 0 };
        header(STAMPED | urgency, [self.incarnation.0, self.epoch])
    }
}

/// A message about the routes themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Signal {
    /// Requests a response on the same route. If the sender `suspects_link`, the receiver tests the
    /// link too, because it cannot notice that its own messages are lost.
    Probe { round: u64, suspects_link: bool },
    /// A probe that does not pass a route which drops large packets.
    LargeProbe { round: u64 },
    /// The response to a probe.
    Response { round: u64 },
    /// The sender's link to this node was lost or established, so relayed envelopes may be lost.
    LinkChanged(NodeId),
    /// The number of posts that the sender's process has sent to this process of the receiver.
    PostsSent { total: u64, receiver: Incarnation },
}

impl Signal {
    pub(crate) fn encode(self, incarnation: Incarnation) -> Bytes {
        let (kind, word) = match self {
            Self::Probe {
                round,
                suspects_link: true,
            } => (SUSPECTING_PROBE, round),
            Self::Probe { round, .. } => (PROBE, round),
            Self::LargeProbe { round } => (LARGE_PROBE, round),
            Self::Response { round } => (RESPONSE, round),
            Self::LinkChanged(node) => (LINK_CHANGED, node.0),
            Self::PostsSent { total, .. } => (POSTS_SENT, total),
        };
        let mut bytes = vec![SIGNAL];
        bytes.put_u64_le(incarnation.0);
        bytes.put_u8(kind);
        bytes.put_u64_le(word);
        if let Self::PostsSent { receiver, .. } = self {
            bytes.put_u64_le(receiver.0);
        } else if kind == LARGE_PROBE {
            bytes.put_bytes(0, PADDING_BYTES);
        }
        bytes.into()
    }

    fn decode(rest: &mut Bytes) -> Result<Self, &'static str> {
        let kind = read::u8(rest)?;
        let word = read::u64(rest)?;
        match kind {
            POSTS_SENT if rest.len() <= size_of::<u64>() => Ok(Self::PostsSent {
                total: word,
                receiver: Incarnation(read::u64(rest)?),
            }),
            LARGE_PROBE if rest.len() == PADDING_BYTES => Ok(Self::LargeProbe { round: word }),
            _ if !rest.is_empty() => Err("unexpected bytes after the signal"),
            PROBE | SUSPECTING_PROBE => Ok(Self::Probe {
                round: word,
                suspects_link: kind == SUSPECTING_PROBE,
            }),
            RESPONSE => Ok(Self::Response { round: word }),
            LINK_CHANGED => Ok(Self::LinkChanged(NodeId(word))),
            _ => Err("unknown signal"),
        }
    }
}

/// The bytes that a link has delivered, with their headers decoded.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Packet {
    /// The original sender and the final receiver, if the packet is relayed.
    pub(crate) ends: Option<(NodeId, NodeId)>,
    pub(crate) content: Content,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Envelope(Option<Stamp>, Bytes),
    Signal(Incarnation, Signal),
}

impl Packet {
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut rest = bytes.clone();
        Self::read(&mut rest).map_err(|cause| Malformed {
            what: "envelope from another node",
            at: bytes.len() - rest.len(),
            cause,
        })
    }

    fn read(rest: &mut Bytes) -> Result<Self, &'static str> {
        let mut ends = None;
        if is_relayed(rest) {
            rest.advance(1);
            ends = Some((NodeId(read::u64(rest)?), NodeId(read::u64(rest)?)));
        }
        let content = match rest.first().ok_or(read::TRUNCATED)? & !NOT_URGENT {
            VERSION if ends.is_none() => Content::Envelope(None, std::mem::take(rest)),
            STAMPED => {
                rest.advance(1);
                let stamp = Stamp {
                    incarnation: Incarnation(read::u64(rest)?),
                    epoch: read::u64(rest)?,
                };
                Content::Envelope(Some(stamp), std::mem::take(rest))
            }
            SIGNAL => {
                rest.advance(1);
                Content::Signal(Incarnation(read::u64(rest)?), Signal::decode(rest)?)
            }
            _ => return Err("unknown version"),
        };
        Ok(Self { ends, content })
    }
}

/// The bytes that precede a relayed packet. It is always urgent, or it would wait on both hops.
pub(crate) fn relay_header(from: NodeId, to: NodeId) -> Bytes {
    header(RELAYED, [from.0, to.0])
}

/// Whether these bytes begin a packet that travels through a relay.
#[must_use]
pub fn is_relayed(packet: &[u8]) -> bool {
    packet.first() == Some(&RELAYED)
}

fn header(layout: u8, words: [u64; 2]) -> Bytes {
    let words = words.into_iter().flat_map(u64::to_le_bytes);
    std::iter::once(layout).chain(words).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relayed_signal_round_trips_unless_it_is_truncated_or_nested() {
        let header = relay_header(NodeId(1), NodeId(2));
        let probe = |suspects_link| Signal::Probe {
            round: 5,
            suspects_link,
        };
        for signal in [
            probe(false),
            probe(true),
            Signal::LargeProbe { round: 5 },
            Signal::Response { round: 5 },
            Signal::LinkChanged(NodeId(3)),
            Signal::PostsSent {
                total: 5,
                receiver: Incarnation(6),
            },
        ] {
            let bytes = Bytes::from([header.clone(), signal.encode(Incarnation(7))].concat());
            let expected = Packet {
                ends: Some((NodeId(1), NodeId(2))),
                content: Content::Signal(Incarnation(7), signal),
            };
            assert_eq!(Packet::decode(&bytes), Ok(expected));
            assert!((0..bytes.len()).all(|cut| Packet::decode(&bytes.slice(..cut)).is_err()));
            assert!(Packet::decode(&[header.clone(), bytes].concat().into()).is_err());
        }
    }
}
