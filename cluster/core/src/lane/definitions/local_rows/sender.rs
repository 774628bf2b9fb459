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

/// Flag: the chunk is the first of a snapshot.
pub(super) const STARTS_SNAPSHOT: u8 = 1;
/// Flag: with this chunk, the receiver has all rows up to the chunk's version.
pub(super) const COMPLETE: u8 = 2;

/// The target size of a chunk. Its last row can exceed it.
const CHUNK_BYTES: usize = 32 << 10;
/// The initial capacity of a chunk's buffer.
const INITIAL_BYTES: usize = 512;
/// The maximum number of chunks in flight.
const WINDOW: Window = Window {
    bytes: usize::MAX,
    count: 16,
};
/// The maximum number of waiting changes. Beyond it, a new snapshot is sent instead.
const CHANGES_MAX: usize = 1 << 16;
/// The maximum total size of the keys and values of the waiting changes, in bytes.
const CHANGES_BYTES_MAX: usize = 16 << 20;

/// The feed to one peer.
#[derive(Debug)]
pub(crate) struct RowSender {
    /// Distinguishes this feed from earlier feeds to the same peer.
    feed_id: u64,
    sender: Sender,
    snapshot: Option<Snapshot>,
    /// The unsent changes that follow the snapshot.
    changes: VecDeque<Change>,
    changes_bytes: usize,
    /// The newest version that is queued or sent.
    version: Version,
    /// The version that the peer has acknowledged.
    acked_version: Version,
}

/// A snapshot that is being sent, and the last row that was sent.
#[derive(Debug)]
struct Snapshot {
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
            snapshot: Some(Snapshot::new(rows)),
            changes: VecDeque::new(),
            changes_bytes: 0,
            version: rows.version(),
            acked_version: Version(0),
        }
    }

    pub(crate) fn acked_version(&self) -> Version {
        self.acked_version
    }

    /// Queues changes. `rows` already include them.
    pub(crate) fn queue_changes(&mut self, changes: &[Change], rows: &Rows) {
        self.version = rows.version();
        self.changes_bytes += changes.iter().map(Change::size).sum::<usize>();
        if self.changes.len() + changes.len() > CHANGES_MAX
            || self.changes_bytes > CHANGES_BYTES_MAX
        {
            (self.changes, self.changes_bytes) = (VecDeque::new(), 0);
            self.snapshot = Some(Snapshot::new(rows));
        } else {
            self.changes.extend(changes.iter().cloned());
        }
    }

    /// Sends as much as the window allows, as long as the next change is not newer than
    /// `urgent_version`. Newer changes wait, so that they can be batched.
    pub(crate) fn send(
        &mut self,
        urgent_version: Version,
        incarnation: Incarnation,
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        while self.has_urgent(urgent_version)
            && !self.sender.is_full(WINDOW)
            && let Some(bytes) = self.next_chunk()
        {
            self.sender.push([bytes].into(), 1);
        }
        self.transmit(incarnation, now, send);
    }

    fn has_urgent(&self, urgent_version: Version) -> bool {
        let next = self.changes.front();
        self.snapshot.is_some() || next.is_some_and(|change| change.version <= urgent_version)
    }

    /// Runs the retransmission timer.
    pub(crate) fn resend_if_due(
        &mut self,
        incarnation: Incarnation,
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        if self.sender.expire(now) {
            self.transmit(incarnation, now, send);
        }
    }

    /// Handles the peer's acknowledgement. It is ignored if it belongs to another feed.
    pub(crate) fn acked(
        &mut self,
        (incarnation, feed_id): (Incarnation, u64),
        (received, version, resend): (Seq, Version, bool),
        now: Instant,
        send: impl FnMut(&PeerMessage),
    ) {
        if feed_id != self.feed_id {
            return;
        }
        self.sender.acked(received, now);
        self.acked_version = self.acked_version.max(version.min(self.version));
        if resend {
            self.sender.gap_reported(now);
            self.transmit(incarnation, now, send);
        }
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

    fn next_chunk(&mut self) -> Option<Bytes> {
        if let Some(snapshot) = &mut self.snapshot {
            let (bytes, ended) = snapshot.next_chunk();
            if ended {
                self.snapshot = None;
            }
            return Some(bytes);
        }
        let mut version = self.changes.front()?.version;
        let mut rows = BytesMut::with_capacity(INITIAL_BYTES);
        while rows.len() < CHUNK_BYTES
            && let Some(change) = self.changes.pop_front()
        {
            version = change.version;
            self.changes_bytes -= change.size();
            codec::put_change(&mut rows, &change);
        }
        Some(encode_chunk(COMPLETE, version, &rows))
    }
}

impl Snapshot {
    fn new(rows: &Rows) -> Self {
        Self {
            rows: rows.snapshot(),
            version: rows.version(),
            begun: false,
            after: None,
        }
    }

    /// Returns the next chunk, and whether it is the last one.
    fn next_chunk(&mut self) -> (Bytes, bool) {
        let mut out = BytesMut::with_capacity(INITIAL_BYTES);
        let mut last = None;
        let mut ended = true;
        for row in self.rows.after(self.after.as_ref()) {
            if out.len() >= CHUNK_BYTES {
                ended = false;
                break;
            }
            codec::put_change(&mut out, &row.change());
            last = Some(row);
        }
        let flags = u8::from(!self.begun) * STARTS_SNAPSHOT + u8::from(ended) * COMPLETE;
        self.begun = true;
        self.after = last.map(|row| row.row_key()).or_else(|| self.after.take());
        (encode_chunk(flags, self.version, &out), ended)
    }
}

fn encode_chunk(flags: u8, version: Version, rows: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(9 + rows.len());
    out.put_u8(flags);
    out.put_u64_le(version.0);
    out.put_slice(rows);
    out.freeze()
}
