//! The numbered messages between a node's sessions and a shard leader on another node.
//!
//! Each message names the node's incarnation, so late messages of an earlier incarnation are
//! ignored.
//!
//! Layout, little endian: kind u8, term u64, incarnation u64, then: input or effect: number u64,
//! the rest its bytes; ack: received u64, acked_below u64, resend u8; inputs sent: origin u64,
//! last u64.

use bytes::{Buf, BufMut, Bytes};

use crate::ids::{Incarnation, OriginId, Seq, Term};
use crate::read;
use crate::send_buffer::{Parts, SendBuffer, detached};

const INPUT: u8 = 1;
const EFFECT: u8 = 2;
const ACK: u8 = 3;
const INPUTS_SENT: u8 = 4;
const SHORT_EFFECT: u8 = 8;

/// A message on one of the two reliable channels between a node and a leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientMessage {
    /// Inputs for the leader's state machine.
    Input { seq: Seq, bytes: Parts },
    /// Effects for the sessions of the receiving node.
    Effect { seq: Seq, bytes: Parts },
    /// Effects without the bodies that the receiver's replica has.
    ShortEffect { seq: Seq, bytes: Bytes },
    /// Acknowledges the items up to `received`. The results of the inputs up to `acked_below` are
    /// committed. `resend` requests a retransmission. If `acked_below` exceeds `received`, the
    /// leader has revoked the node's claim.
    Ack {
        received: Seq,
        acked_below: Seq,
        resend: bool,
    },
    /// The next batches of `origin` follow the inputs up to `last`.
    InputsSent { origin: OriginId, last: Seq },
}

impl ClientMessage {
    /// The bytes of one channel's inputs that may be in flight on the control connection. A larger
    /// input, such as a claim, fills this window, so later inputs cannot overtake it.
    pub(crate) const CONTROL_BYTES_MAX: usize = 32 << 10;

    /// Whether the message is too large for the control connection. Small inputs stay there, so
    /// that an acknowledgement does not wait behind message bodies.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        match self {
            Self::Input { bytes, .. } => {
                bytes.iter().map(Bytes::len).sum::<usize>() >= Self::CONTROL_BYTES_MAX
            }
            Self::Effect { .. } | Self::ShortEffect { .. } => true,
            Self::Ack { .. } | Self::InputsSent { .. } => false,
        }
    }

    pub(super) fn encode(&self, term: Term, incarnation: Incarnation, out: &mut SendBuffer) {
        let head = out.open();
        match self {
            Self::Input { seq, bytes } => {
                head.put_u8(INPUT);
                head.put_u64_le(term.0);
                head.put_u64_le(incarnation.0);
                head.put_u64_le(seq.0);
                bytes.iter().for_each(|part| out.attach(part));
            }
            Self::Effect { seq, bytes } => {
                head.put_u8(EFFECT);
                head.put_u64_le(term.0);
                head.put_u64_le(incarnation.0);
                head.put_u64_le(seq.0);
                bytes.iter().for_each(|part| out.attach(part));
            }
            Self::ShortEffect { seq, bytes } => {
                head.put_u8(SHORT_EFFECT);
                head.put_u64_le(term.0);
                head.put_u64_le(incarnation.0);
                head.put_u64_le(seq.0);
                out.attach(bytes);
            }
            Self::Ack {
                received,
                acked_below,
                resend,
            } => {
                head.put_u8(ACK);
                head.put_u64_le(term.0);
                head.put_u64_le(incarnation.0);
                head.put_u64_le(received.0);
                head.put_u64_le(acked_below.0);
                head.put_u8(u8::from(*resend));
            }
            Self::InputsSent { origin, last } => {
                head.put_u8(INPUTS_SENT);
                head.put_u64_le(term.0);
                head.put_u64_le(incarnation.0);
                head.put_u64_le(origin.0);
                head.put_u64_le(last.0);
            }
        }
    }

    /// Decodes a message that fills all of `rest`.
    pub(super) fn decode(
        rest: &mut Bytes,
        whole: usize,
    ) -> Result<(Term, Incarnation, Self), &'static str> {
        let kind = read::u8(rest)?;
        let term = Term(read::u64(rest)?);
        let incarnation = Incarnation(read::u64(rest)?);
        let message = match kind {
            INPUT => Self::Input {
                seq: Seq(read::u64(rest)?),
                bytes: [detached(std::mem::take(rest), whole)].into(),
            },
            EFFECT => Self::Effect {
                seq: Seq(read::u64(rest)?),
                bytes: [detached(std::mem::take(rest), whole)].into(),
            },
            SHORT_EFFECT => Self::ShortEffect {
                seq: Seq(read::u64(rest)?),
                bytes: detached(std::mem::take(rest), whole),
            },
            ACK => Self::Ack {
                received: Seq(read::u64(rest)?),
                acked_below: Seq(read::u64(rest)?),
                resend: match rest.try_get_u8() {
                    Ok(0) => false,
                    Ok(1) => true,
                    Ok(_) => return Err("invalid boolean"),
                    Err(_) => return Err(read::TRUNCATED),
                },
            },
            INPUTS_SENT => Self::InputsSent {
                origin: OriginId(read::u64(rest)?),
                last: Seq(read::u64(rest)?),
            },
            _ => return Err("unknown message type"),
        };
        Ok((term, incarnation, message))
    }
}
