//! The state machine for rows. Each command is a transaction with its own result.
//!
//! Rows are copied out of their entry, so they pin no log segment or buffer. A checkpoint iterates
//! over a snapshot of the persistent map and never sees later writes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};

use super::codec::{self, TRAILING, VERSION};
use super::table::RowTable;
use super::{Change, Committed, Precondition, Row, RowKey, Transaction, Version, Write};
use crate::broken;
use crate::ids::{BodyLocation, Instant, NodeId, Term};
use crate::machine::{
    ApplyMeta, Bodies, CheckpointWriter, Context, LiveRef, Machine, Malformed, NoClient,
};

/// The target size of a checkpoint's chunk.
const CHUNK_BYTES: usize = 64 << 10;

const HEAD: u8 = 1;
const ROWS: u8 = 2;

/// The state machine of a shard of rows.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    rows: RowTable,
    last: Version,
    /// The results of the last applied entry's transactions, until they are taken.
    committed: VecDeque<Committed>,
    checkpoint: Option<Box<Snapshot>>,
    restoring: Option<u64>,
    /// The highest version of a row that was read from a checkpoint.
    newest_restored: Version,
}

/// The rows at the start of a checkpoint, and the last row that was written to it.
#[derive(Clone, Debug)]
struct Snapshot {
    rows: RowTable,
    written: Option<RowKey>,
}

impl Rows {
    /// An empty table whose first write has the version after `version`.
    #[must_use]
    pub fn beginning_at(version: Version) -> Self {
        Self {
            last: version,
            ..Self::default()
        }
    }

    /// A snapshot of the rows. It is cheap, because pages are shared.
    pub(crate) fn snapshot(&self) -> RowTable {
        self.rows.clone()
    }

    /// The version of the last write.
    #[must_use]
    pub fn version(&self) -> Version {
        self.last
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A copy of the row with this key, if it exists.
    #[must_use]
    pub fn row(&self, key: &RowKey) -> Option<Row> {
        self.rows.get(key).map(|row| Row {
            value: Bytes::copy_from_slice(row.value),
            version: row.version,
        })
    }

    fn version_of(&self, key: &RowKey) -> Option<Version> {
        self.rows.get(key).map(|row| row.version)
    }

    /// All rows as changes, in key order. They are the initial state for a reader of later changes.
    #[must_use]
    pub fn all(&self) -> Vec<Change> {
        self.rows.changes()
    }

    /// Adds the rows of `newer`, which replace rows with the same keys.
    pub(crate) fn merge(&mut self, newer: &Self) {
        if self.is_empty() {
            self.rows = newer.snapshot();
        } else {
            newer.all().iter().for_each(|it| self.rows.apply(it));
        }
    }

    /// Removes and returns the next result of the last applied entry.
    pub fn take_committed(&mut self) -> Option<Committed> {
        match broken!("group_results_swapped") {
            true => self.committed.pop_back(),
            false => self.committed.pop_front(),
        }
    }

    /// The first precondition of `transaction` that does not hold.
    fn conflict(&self, transaction: &Transaction) -> Option<Committed> {
        let broken = |precondition: &Precondition| {
            let (row, holds) = match precondition {
                Precondition::Absent(row) => (row, self.version_of(row).is_none()),
                Precondition::Present(row) => (row, self.version_of(row).is_some()),
                Precondition::Unchanged(row, version) => {
                    (row, self.version_of(row) == Some(*version))
                }
            };
            (!holds).then(|| Committed::Conflict {
                row: copied_key(row),
                found: self.version_of(row),
            })
        };
        transaction.preconditions.iter().find_map(broken)
    }

    /// Applies a transaction atomically, and appends its changes to `changes`.
    pub fn transact(&mut self, transaction: &Transaction, changes: &mut Vec<Change>) -> Committed {
        if let Some(conflict) = self.conflict(transaction) {
            return conflict;
        }
        let first = Version(self.last.0 + 1);
        for write in &transaction.writes {
            self.last.0 += 1;
            changes.extend(self.write(write));
        }
        Committed::Yes { first }
    }

    fn write(&mut self, write: &Write) -> Option<Change> {
        let version = self.last;
        match write {
            Write::Put { row, value } => {
                self.rows.set(row, Some(value), version);
                Some(Change {
                    row: copied_key(row),
                    value: Some(Bytes::copy_from_slice(value)),
                    version,
                })
            }
            Write::Delete { row } => {
                self.rows.set(row, None, version);
                Some(Change {
                    row: copied_key(row),
                    value: None,
                    version,
                })
            }
            Write::Leap(to) => {
                self.last = version.max(*to);
                None
            }
        }
    }
}

/// Copies a key, so that it does not keep its log entry alive.
fn copied_key(row: &RowKey) -> RowKey {
    RowKey {
        kind: row.kind,
        key: Bytes::copy_from_slice(&row.key),
    }
}

impl Machine for Rows {
    type Input = Infallible;
    /// Every replica emits its changes, because each node builds its topology from its own copy.
    type Effect = Change;
    type Client = NoClient;
    const RECONCILES: bool = false;

    fn blank(&self) -> Self {
        Self::default()
    }

    fn apply(
        &mut self,
        _meta: &ApplyMeta,
        payload: &Bytes,
        context: &mut Context<'_, Change>,
    ) -> Result<(), Malformed> {
        self.committed.clear();
        for transaction in Transaction::decode_all(payload)? {
            let committed = self.transact(&transaction, context.effects);
            self.committed.push_back(committed);
        }
        Ok(())
    }

    fn input(&mut self, input: Infallible, _context: &mut Context<'_, Change>) {
        match input {}
    }

    fn lead(&mut self, _: &[NodeId], _: Term, _: &mut Context<'_, Change>) {}

    fn node_down(&mut self, _node: NodeId, _context: &mut Context<'_, Change>) {}

    fn follow(&mut self, _context: &mut Context<'_, Change>) {}

    fn resume(&mut self, _key: u64, _context: &mut Context<'_, Change>) {}

    fn flush(&mut self, _context: &mut Context<'_, Change>) {}

    fn has_parked(&self) -> bool {
        false
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter) {
        let mut head = Vec::with_capacity(18);
        head.put_u8(VERSION);
        head.put_u8(HEAD);
        head.put_u64_le(self.last.0);
        head.put_u64_le(self.rows.len() as u64);
        out.chunk(&head);
        self.checkpoint = Some(Box::new(Snapshot {
            rows: self.rows.clone(),
            written: None,
        }));
    }

    fn checkpoint_step(&mut self, budget: usize, out: &mut dyn CheckpointWriter) -> bool {
        let Some(snapshot) = &mut self.checkpoint else {
            return true;
        };
        let begun = out.written();
        loop {
            if !snapshot.chunk(out) {
                self.checkpoint = None;
                return true;
            }
            if out.written() - begun >= budget as u64 {
                return false;
            }
        }
    }

    fn checkpoint_abort(&mut self) {
        self.checkpoint = None;
    }

    fn restore(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        let chunk = Bytes::copy_from_slice(chunk);
        let mut reader = codec::versioned("rows checkpoint", &chunk)?;
        match reader.u8()? {
            HEAD => {
                self.last = Version(reader.u64()?);
                self.restoring = Some(reader.u64()?);
            }
            ROWS => {
                let mut rows = Vec::new();
                for _ in 0..reader.u32()? {
                    let (key, row) = codec::row(&mut reader, &chunk)?;
                    self.newest_restored = self.newest_restored.max(row.version);
                    rows.push((key, row));
                }
                self.rows.extend(&rows);
            }
            _ => return Err(reader.malformed("unknown chunk")),
        }
        reader.finish(TRAILING)
    }

    fn restored(&mut self) -> Result<(), Malformed> {
        let whole = self.restoring == Some(self.rows.len() as u64);
        if !whole || self.newest_restored > self.last {
            return Err(Malformed {
                what: "rows checkpoint",
                at: 0,
                cause: "the rows do not match the checkpoint header",
            });
        }
        self.restoring = None;
        Ok(())
    }

    fn retain_all(&self, _bodies: &mut dyn Bodies) {}

    fn live(&self, _key: u64, _ids: RangeInclusive<u64>, _out: &mut Vec<LiveRef>) {}

    fn relocate(&mut self, _: u64, _: u64, _: BodyLocation, _: BodyLocation, _: &mut dyn Bodies) {}
}

impl Snapshot {
    /// Writes the next chunk. Returns false if no row is left.
    fn chunk(&mut self, out: &mut dyn CheckpointWriter) -> bool {
        let mut rows = Vec::new();
        let mut count: u32 = 0;
        let mut last = None;
        for row in self.rows.after(self.written.as_ref()) {
            codec::put_row(&mut rows, &row);
            count += 1;
            last = Some(row);
            if rows.len() >= CHUNK_BYTES {
                break;
            }
        }
        let Some(last) = last.map(|row| row.row_key()) else {
            return false;
        };
        let mut chunk = Vec::with_capacity(6 + rows.len());
        chunk.put_u8(VERSION);
        chunk.put_u8(ROWS);
        chunk.put_u32_le(count);
        chunk.extend_from_slice(&rows);
        out.chunk(&chunk);
        self.written = Some(last);
        true
    }
}
