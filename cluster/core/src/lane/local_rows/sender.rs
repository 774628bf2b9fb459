//! Sends this node's unlogged rows to one peer as a *feed*: a snapshot, followed by changes.
//!
//! Invariants:
//! - Chunks are numbered within their feed and are resent until acknowledged.
//! - Few chunks are in flight. Further changes wait as rows, so a slow peer costs about as much
//!   memory as the rows themselves.
//!
//! Chunk layout, little endian: flags u8 (1: starts a snapshot, 2: complete up to the version),
//! version u64, then rows: kind u8, key (u32 length), version u64, 0 for a deletion or 1 and the
//! value (u32 length).

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};

use crate::ids::{Incarnation, Instant, Seq};
use crate::peer_message::{PeerMessage, RowChunk};
use crate::replica::{Sender, Window};
use crate::rows::table::RowTable;
use crate::rows::{Change, RowKey, Rows, Version, codec};
use crate::send_buffer::joined;

/// The piece begins with the first of all rows.
pub(super) const BEGINS: u8 = 1;
/// With this piece the receiver has all up to its version.
pub(super) const WHOLE: u8 = 2;

/// Bytes of rows in a piece, but for a single larger row.
const PIECE_BYTES: usize = 32 << 10;
/// Room that a piece begins with.
const FEW_BYTES: usize = 512;
/// Chunks in flight.
const WINDOW: Window = Window {
    bytes: usize::MAX,
    count: 16,
};
/// Changes that wait; with more of them all rows are sent anew.
const CHANGES_MAX: usize = 1 << 16;
/// The same limit for the keys and values of those changes, in bytes.
const CHANGES_BYTES_MAX: usize = 16 << 20;

/// What one peer is told.
#[derive(Debug)]
pub(crate) struct RowSender {
    /// Tells this feed from earlier ones to the same peer.
    feed_id: u64,
    sender: Sender,
    walk: Option<Walk>,
    /// What changed after the rows that are being walked, or since.
    changes: VecDeque<Change>,
    changes_bytes: usize,
    /// What is in `changes`, or was sent, reaches up to here.
    version: Version,
    /// The peer has all up to here.
    got: Version,
}

/// All rows of a moment, and how many of them were sent.
#[derive(Debug)]
struct Walk {
    rows: RowTable,
    version: Version,
    begun: bool,
    after: Option<RowKey>,
}

impl RowSender {
    pub(crate) fn new(feed_id: u64, rows: &Rows) -> Self {
        Self {
            feed_id,
            sender: Sender::default(),
            walk: Some(Walk::new(rows)),
            changes: VecDeque::new(),
            changes_bytes: 0,
            version: rows.version(),
            got: Version(0),
        }
    }

    /// The peer has everything up to this version.
    pub(crate) fn got(&self) -> Version {
        self.got
    }

    /// `rows` are as they are after these changes.
    pub(crate) fn changed(&mut self, changes: &[Change], rows: &Rows) {
        self.version = rows.version();
        self.changes_bytes += changes.iter().map(Change::size).sum::<usize>();
        if self.changes.len() + changes.len() > CHANGES_MAX
            || self.changes_bytes > CHANGES_BYTES_MAX
        {
            (self.changes, self.changes_bytes) = (VecDeque::new(), 0);
            self.walk = Some(Walk::new(rows));
        } else {
            self.changes.extend(changes.iter().cloned());
        }
    }

    /// Sends what may be sent now, as long as something of it is not newer than `hurry`: other
    /// changes wait for company.
    pub(crate) fn pump(
        &mut self,
        hurry: Version,
        incarnation: Incarnation,
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        while self.is_wanted(hurry)
            && !self.sender.is_full(WINDOW)
            && let Some(bytes) = self.next_piece()
        {
            self.sender.push(vec![bytes], 1);
        }
        self.transmit(incarnation, now, send);
    }

    fn is_wanted(&self, hurry: Version) -> bool {
        let next = self.changes.front();
        self.walk.is_some() || next.is_some_and(|change| change.version <= hurry)
    }

    /// Sends again what had no answer for long.
    pub(crate) fn resend(
        &mut self,
        incarnation: Incarnation,
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        if self.sender.expire(now) {
            self.transmit(incarnation, now, send);
        }
    }

    /// The peer has what this says, of this feed.
    pub(crate) fn acked(
        &mut self,
        (incarnation, feed_id): (Incarnation, u64),
        (got, version, again): (Seq, Version, bool),
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        if feed_id != self.feed_id {
            return;
        }
        self.sender.acked(got, now);
        self.got = self.got.max(version.min(self.version));
        if again {
            self.sender.gap_reported(now);
            self.transmit(incarnation, now, send);
        }
    }

    /// Resends the chunks in flight.
    pub(crate) fn again(
        &mut self,
        incarnation: Incarnation,
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        self.sender.rewind();
        self.transmit(incarnation, now, send);
    }

    fn transmit(
        &mut self,
        incarnation: Incarnation,
        now: Instant,
        mut send: impl FnMut(&PeerMessage),
    ) {
        while let Some((seq, parts)) = self.sender.transmit(WINDOW, now) {
            send(&self.peer_message(incarnation, seq, joined(&parts)));
        }
    }

    fn peer_message(&self, incarnation: Incarnation, seq: Seq, bytes: Bytes) -> PeerMessage {
        PeerMessage::Rows(RowChunk {
            incarnation,
            feed_id: self.feed_id,
            seq,
            bytes,
        })
    }

    fn next_piece(&mut self) -> Option<Bytes> {
        if let Some(walk) = &mut self.walk {
            let (bytes, ended) = walk.next_piece();
            if ended {
                self.walk = None;
            }
            return Some(bytes);
        }
        let mut version = self.changes.front()?.version;
        let mut rows = BytesMut::with_capacity(FEW_BYTES);
        while rows.len() < PIECE_BYTES
            && let Some(change) = self.changes.pop_front()
        {
            version = change.version;
            self.changes_bytes -= change.size();
            codec::put_change(&mut rows, &change);
        }
        Some(piece(WHOLE, version, &rows))
    }
}

impl Walk {
    fn new(rows: &Rows) -> Self {
        Self {
            rows: rows.snapshot(),
            version: rows.version(),
            begun: false,
            after: None,
        }
    }

    /// The next rows, and whether they are the last.
    fn next_piece(&mut self) -> (Bytes, bool) {
        let mut out = BytesMut::with_capacity(FEW_BYTES);
        let mut last = None;
        let mut ended = true;
        for row in self.rows.after(self.after.as_ref()) {
            if out.len() >= PIECE_BYTES {
                ended = false;
                break;
            }
            codec::put_change(&mut out, &row.change());
            last = Some(row);
        }
        let flags = u8::from(!self.begun) * BEGINS + u8::from(ended) * WHOLE;
        self.begun = true;
        self.after = last.map(|row| row.row_key()).or_else(|| self.after.take());
        (piece(flags, self.version, &out), ended)
    }
}

fn piece(flags: u8, version: Version, rows: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(9 + rows.len());
    out.put_u8(flags);
    out.put_u64_le(version.0);
    out.put_slice(rows);
    out.freeze()
}
