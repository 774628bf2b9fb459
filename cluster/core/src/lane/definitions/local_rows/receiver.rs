//! Receives the unlogged rows of another node ([`super::sender`]).
//!
//! Invariants:
//! - A snapshot replaces the old rows only once it is complete. The driver gets the differences
//!   over several lane steps, and the snapshot's version is acknowledged only after the last of
//!   them.
//! - The memory used per peer is bounded, and rows that the peer does not own are refused.

use bytes::{Buf, Bytes};

use super::sender::{COMPLETE, STARTS_SNAPSHOT};
use crate::ids::{Incarnation, NodeId, Seq};
use crate::machine::Malformed;
use crate::peer_message::{PeerMessage, RowChunk};
use crate::replica::Receiver;
use crate::rows::diff::Diff;
use crate::rows::table::RowTable;
use crate::rows::{Change, Version, codec};

/// The maximum size of a peer's rows in bytes, which is enough for a few million queues.
const BYTES_MAX: usize = 256 << 20;
/// The bytes that a row takes in addition to its key and value.
const ROW_BYTES: usize = 16;
/// The maximum number of rows that one lane step compares with a snapshot.
const STEP_ROWS_MAX: usize = 2048;

/// This node's copy of one peer's unlogged rows.
#[derive(Debug)]
pub(crate) struct RowReceiver {
    node: NodeId,
    incarnation: Incarnation,
    feed_id: u64,
    receiver: Receiver,
    /// The rows that were passed on to the driver.
    rows: RowTable,
    /// `rows` contains all changes up to this version.
    version: Version,
    /// A snapshot that is still arriving.
    next: Option<RowTable>,
    replacement: Option<Replacement>,
    bytes_max: usize,
}

/// A complete snapshot that has been passed on to the driver only in part.
#[derive(Debug)]
struct Replacement {
    rows: RowTable,
    version: Version,
    diff: Diff,
}

impl RowReceiver {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: Incarnation(0),
            feed_id: 0,
            receiver: Receiver::default(),
            rows: RowTable::default(),
            version: Version(0),
            next: None,
            replacement: None,
            bytes_max: BYTES_MAX,
        }
    }

    /// Whether a complete snapshot has arrived and has been passed on.
    pub(crate) fn is_complete(&self) -> bool {
        self.version != Version(0) && !self.is_replacing()
    }

    /// Whether [`Self::advance`] has work to do.
    pub(crate) fn is_replacing(&self) -> bool {
        self.replacement.is_some()
    }

    /// The peer's incarnation to which the rows belong.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The version up to which all changes have arrived.
    pub(crate) fn version(&self) -> Version {
        self.version
    }

    /// Handles a chunk, and appends the resulting changes to `changes`.
    ///
    /// # Errors
    /// Fails if the chunk is malformed or exceeds the size limit. The rows are then unchanged.
    pub(crate) fn handle_chunk(
        &mut self,
        chunk: &RowChunk,
        changes: &mut Vec<Change>,
    ) -> Result<(), Malformed> {
        let at = (chunk.incarnation, chunk.feed_id);
        if at < (self.incarnation, self.feed_id) {
            return Ok(());
        }
        let (flags, version, rows) = self.read(&chunk.bytes)?;
        if at > (self.incarnation, self.feed_id) {
            (self.incarnation, self.feed_id) = at;
            self.receiver = Receiver::default();
            self.next = None;
        }
        if !self.receiver.take(chunk.seq) {
            return Ok(());
        }
        if flags & STARTS_SNAPSHOT != 0 {
            self.next = Some(RowTable::default());
        }
        if let Some(next) = &mut self.next {
            rows.iter().for_each(|change| next.apply(change));
        } else {
            for change in rows {
                self.rows.apply(&change);
                if let Some(replacement) = &mut self.replacement {
                    replacement.rows.apply(&change);
                }
                changes.push(change);
            }
        }
        if flags & COMPLETE != 0 {
            match (self.next.take(), &mut self.replacement) {
                (Some(next), _) => self.replace(next, version, changes),
                (None, Some(replacement)) => replacement.version = version,
                (None, None) => self.version = version,
            }
        }
        Ok(())
    }

    /// Deletes the rows of all incarnations up to this one, and ignores their later chunks.
    pub(crate) fn forget(&mut self, incarnation: Incarnation, changes: &mut Vec<Change>) {
        if self.incarnation > incarnation {
            return;
        }
        self.next = None;
        let version = self
            .replacement
            .as_ref()
            .map_or(self.version, |it| it.version);
        self.replace(RowTable::default(), version, changes);
        (self.incarnation, self.feed_id) = (Incarnation(incarnation.0.saturating_add(1)), 0);
        self.receiver = Receiver::default();
    }

    /// Repeats the last acknowledgement, which may have been lost.
    pub(crate) fn repeat_ack(&mut self) {
        self.receiver.repeat_ack();
    }

    /// The acknowledgement to send, if one is due.
    pub(crate) fn take_ack(&mut self) -> Option<PeerMessage> {
        let (received, resend): (Seq, bool) = self.receiver.take_ack()?;
        Some(PeerMessage::RowsAck {
            feed_id: self.feed_id,
            received,
            version: self.version,
            resend,
        })
    }

    fn replace(&mut self, rows: RowTable, version: Version, changes: &mut Vec<Change>) {
        self.replacement = Some(Replacement {
            rows,
            version,
            diff: Diff::default(),
        });
        changes.extend(self.advance());
    }

    /// Returns the next differences between the rows that were passed on and the latest snapshot.
    pub(crate) fn advance(&mut self) -> Vec<Change> {
        let Some(Replacement {
            rows,
            version,
            diff,
        }) = &mut self.replacement
        else {
            return Vec::new();
        };
        let changes = diff.step((&self.rows, rows), *version, STEP_ROWS_MAX);
        changes.iter().for_each(|change| self.rows.apply(change));
        if matches!(diff, Diff::Done) {
            self.version = *version;
            self.replacement = None;
            self.repeat_ack();
        }
        changes
    }

    /// The size of the table that the next chunk adds to.
    fn bytes(&self) -> usize {
        let replacement = self.replacement.as_ref().map(|it| &it.rows);
        let rows = self.next.as_ref().or(replacement).unwrap_or(&self.rows);
        rows.bytes() + rows.len() * ROW_BYTES
    }

    fn read(&self, bytes: &Bytes) -> Result<(u8, Version, Vec<Change>), Malformed> {
        let malformed = |cause| Malformed {
            what: "node-local rows",
            at: 0,
            cause,
        };
        let mut rest = bytes.clone();
        let flags = rest.try_get_u8().map_err(|_| malformed("truncated"))?;
        let version = rest.try_get_u64_le();
        let version = Version(version.map_err(|_| malformed("truncated"))?);
        if flags & !(STARTS_SNAPSHOT | COMPLETE) != 0 {
            return Err(malformed("unknown flags"));
        }
        let changes = codec::changes("node-local rows", &rest)?;
        let foreign = |change: &&Change| change.version.node() != Some(self.node);
        if version.node() != Some(self.node) || changes.iter().find(foreign).is_some() {
            return Err(malformed("a row version belongs to another node"));
        }
        let present = if flags & STARTS_SNAPSHOT == 0 {
            self.bytes()
        } else {
            0
        };
        let written = changes.iter().filter(|it| it.value.is_some());
        if present + written.map(|it| it.size() + ROW_BYTES).sum::<usize>() > self.bytes_max {
            return Err(malformed("the rows exceed the size limit per node"));
        }
        Ok((flags, version, changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Instant;
    use crate::lane::definitions::local_rows::sender::RowSender;
    use crate::rows::{RowKey, Rows, Transaction, Write};

    const NODE: NodeId = NodeId(3);
    const INCARNATION: Incarnation = Incarnation(1);

    fn key(number: u8) -> RowKey {
        RowKey {
            kind: 1,
            key: Bytes::copy_from_slice(&[number]),
        }
    }

    fn rows(count: u8) -> Rows {
        let mut rows = Rows::beginning_at(Version::local(NODE, INCARNATION));
        let put = |number| Write::Put {
            row: key(number),
            value: Bytes::from(vec![number; 10_000]),
        };
        let transaction = Transaction {
            preconditions: Vec::new(),
            writes: (0..count).map(put).collect(),
        };
        rows.transact(&transaction, &mut Vec::new());
        rows
    }

    fn chunks(feed: &mut RowSender) -> Vec<RowChunk> {
        let mut chunks = Vec::new();
        feed.send(Version(u64::MAX), INCARNATION, Instant(0), |peer_message| {
            if let PeerMessage::Rows(chunk) = peer_message {
                chunks.push(chunk.clone());
            }
        });
        chunks
    }

    #[test]
    fn snapshot_is_passed_on_only_when_it_is_complete() {
        let mut feed = RowSender::new(1, &rows(20));
        let chunks = chunks(&mut feed);
        assert!(chunks.len() > 3, "several chunks");
        let mut mirror = RowReceiver::new(NODE);
        for (at, chunk) in chunks.iter().enumerate() {
            let mut changes = Vec::new();
            mirror
                .handle_chunk(chunk, &mut changes)
                .expect("a valid chunk");
            let is_last = at + 1 == chunks.len();
            assert_eq!(changes.len(), if is_last { 20 } else { 0 });
            assert_eq!(mirror.is_complete(), is_last);
            mirror.handle_chunk(chunk, &mut changes).expect("once more");
        }
        let floor = mirror.bytes();
        // A later snapshot deletes the rows that it does not contain.
        let mut changes = Vec::new();
        for chunk in self::chunks(&mut RowSender::new(2, &rows(5))) {
            mirror
                .handle_chunk(&chunk, &mut changes)
                .expect("a valid chunk");
        }
        assert_eq!(changes.len(), 15);
        assert!(changes.iter().all(|change| change.value.is_none()));
        assert!(mirror.bytes() < floor);
        // A chunk of an earlier feed is ignored.
        mirror
            .handle_chunk(&chunks[0], &mut changes)
            .expect("a late chunk");
        assert_eq!(changes.len(), 15);
        mirror.forget(INCARNATION, &mut changes);
        assert_eq!(changes.len(), 20);
        assert_eq!(mirror.bytes(), 0, "nothing is kept");
        mirror
            .handle_chunk(&chunks[0], &mut changes)
            .expect("a late chunk");
        assert_eq!(mirror.bytes(), 0);
    }

    #[test]
    fn large_snapshot_and_fence_are_passed_on_in_bounded_steps() {
        let row = |number: usize| RowKey {
            kind: 1,
            key: number.to_be_bytes().to_vec().into(),
        };
        let put = |number| Write::Put {
            row: row(number),
            value: Bytes::new(),
        };
        let write = |rows: &mut Rows, writes| {
            let (preconditions, mut changes) = (Vec::new(), Vec::new());
            rows.transact(
                &Transaction {
                    preconditions,
                    writes,
                },
                &mut changes,
            );
            changes
        };
        let (mut rows, count) = (rows(0), 3 * STEP_ROWS_MAX);
        write(&mut rows, (1..=count).map(put).collect());
        let mut feed = RowSender::new(1, &rows);
        // These arrive when the comparison has passed the first row but not the second.
        let later = write(&mut rows, vec![put(0), Write::Delete { row: row(count) }]);
        feed.queue_changes(&later, &rows);
        let (mut mirror, mut changes) = (RowReceiver::new(NODE), Vec::new());
        for chunk in chunks(&mut feed) {
            mirror
                .handle_chunk(&chunk, &mut changes)
                .expect("a valid chunk");
        }
        assert_eq!(changes.len(), STEP_ROWS_MAX + later.len());
        assert_eq!(mirror.version(), Version(0));
        assert!(mirror.take_ack().is_some());
        let mut watched = RowTable::default();
        let mut finish = |mirror: &mut RowReceiver, mut changes: Vec<Change>| {
            while mirror.is_replacing() {
                changes.extend(mirror.advance());
            }
            changes.iter().for_each(|change| watched.apply(change));
            watched.changes()
        };
        assert_eq!(finish(&mut mirror, changes), rows.all());
        let Some(PeerMessage::RowsAck { version, .. }) = mirror.take_ack() else {
            panic!("the snapshot is not acknowledged");
        };
        assert_eq!(version, rows.version());

        let mut changes = Vec::new();
        mirror.forget(INCARNATION, &mut changes);
        assert_eq!(changes.len(), STEP_ROWS_MAX);
        assert_eq!(finish(&mut mirror, changes), []);
    }

    #[test]
    fn truncated_corrupt_and_foreign_chunks_are_handled_safely() {
        let chunk = chunks(&mut RowSender::new(1, &rows(2))).remove(0);
        for cut in 0..chunk.bytes.len() {
            let mut mirror = RowReceiver::new(NODE);
            let mut changes = Vec::new();
            let bytes = chunk.bytes.slice(..cut);
            let taken = mirror.handle_chunk(
                &RowChunk {
                    bytes,
                    ..chunk.clone()
                },
                &mut changes,
            );
            // A cut between two rows leaves a valid chunk with fewer rows.
            assert!(taken.is_err() || changes.len() < 2, "cut at {cut}");
        }
        let mut other = RowReceiver::new(NodeId(4));
        assert!(other.handle_chunk(&chunk, &mut Vec::new()).is_err());
        let mut random = 1_u64;
        for _ in 0..20_000 {
            let mut bytes = chunk.bytes[..60.min(chunk.bytes.len())].to_vec();
            for _ in 0..3 {
                random = random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                let at = (random >> 33) as usize % bytes.len();
                bytes[at] = (random >> 20) as u8;
            }
            let bytes = bytes.into();
            let _ = RowReceiver::new(NODE).handle_chunk(
                &RowChunk {
                    bytes,
                    ..chunk.clone()
                },
                &mut Vec::new(),
            );
        }
    }

    #[test]
    fn rows_beyond_the_size_limit_per_peer_are_refused() {
        let mut mirror = RowReceiver::new(NODE);
        mirror.bytes_max = 10_000;
        let chunk = chunks(&mut RowSender::new(1, &rows(2))).remove(0);
        let taken = mirror.handle_chunk(&chunk, &mut Vec::new());
        assert!(taken.is_err_and(|it| it.cause.contains("exceed the size limit")));
        assert_eq!(mirror.bytes(), 0);
    }
}
