//! Encodes transactions for the log and rows for checkpoints.
//!
//! Both start with a version byte. Numbers are little endian. Decoding never panics and never
//! reserves more memory than the size of the input.

use bytes::{BufMut, Bytes, BytesMut};

use super::page::StoredRow;
use super::{Change, Precondition, Row, RowKey, Transaction, Version, Write};
use crate::batch::Batch;
use crate::machine::Malformed;
use crate::read::Reader;

/// The format version that this build writes.
pub(super) const VERSION: u8 = 1;

const ABSENT: u8 = 1;
const PRESENT: u8 = 2;
const UNCHANGED: u8 = 3;
const PUT: u8 = 1;
const DELETE: u8 = 2;
const LEAP: u8 = 3;

/// The cause of the error for bytes after the last value.
pub(super) const TRAILING: &str = "unexpected trailing bytes";

/// A reader for the bytes after the version byte.
pub(super) fn versioned<'a>(what: &'static str, bytes: &'a [u8]) -> Result<Reader<'a>, Malformed> {
    let mut reader = Reader::new(what, bytes);
    check_version(&mut reader)?;
    Ok(reader)
}

fn check_version(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    match reader.u8()? {
        VERSION => Ok(()),
        _ => Err(reader.malformed("unknown version")),
    }
}

fn read_bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let length = reader.u32()?;
    reader.take(length as usize)
}

/// The key is a slice of `whole`, which must be the reader's input.
fn read_row_key(reader: &mut Reader<'_>, whole: &Bytes) -> Result<RowKey, Malformed> {
    let kind = reader.u8()?;
    let key = whole.slice_ref(read_bytes(reader)?);
    Ok(RowKey { kind, key })
}

fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("a row is shorter than an entry, which is u32");
    out.put_u32_le(length);
    out.put_slice(bytes);
}

fn put_row_key(out: &mut impl BufMut, row: &RowKey) {
    out.put_u8(row.kind);
    put_bytes(out, &row.key);
}

fn put_count(out: &mut impl BufMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("fewer rows than bytes in an entry"));
}

impl Transaction {
    /// Appends the transaction's encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(VERSION);
        put_count(out, self.preconditions.len());
        for precondition in &self.preconditions {
            match precondition {
                Precondition::Absent(row) => {
                    out.put_u8(ABSENT);
                    put_row_key(out, row);
                }
                Precondition::Present(row) => {
                    out.put_u8(PRESENT);
                    put_row_key(out, row);
                }
                Precondition::Unchanged(row, version) => {
                    out.put_u8(UNCHANGED);
                    put_row_key(out, row);
                    out.put_u64_le(version.0);
                }
            }
        }
        put_count(out, self.writes.len());
        for write in &self.writes {
            match write {
                Write::Put { row, value } => {
                    out.put_u8(PUT);
                    put_row_key(out, row);
                    put_bytes(out, value);
                }
                Write::Delete { row } => {
                    out.put_u8(DELETE);
                    put_row_key(out, row);
                }
                Write::Leap(to) => {
                    out.put_u8(LEAP);
                    out.put_u64_le(to.0);
                }
            }
        }
    }

    /// A batch with this transaction as its only command.
    pub(crate) fn batch(&self) -> Batch {
        let mut batch = Batch::new(self.encoded_len());
        batch.push(|out| self.encode(out));
        batch
    }

    /// The number of bytes that [`Self::encode`] writes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let row = |row: &RowKey| 6 + row.key.len();
        let preconditions = self.preconditions.iter().map(|it| match it {
            Precondition::Absent(key) | Precondition::Present(key) => row(key),
            Precondition::Unchanged(key, _) => row(key) + 8,
        });
        let writes = self.writes.iter().map(|it| match it {
            Write::Put { row: key, value } => row(key) + 4 + value.len(),
            Write::Delete { row: key } => row(key),
            Write::Leap(_) => 9,
        });
        9 + preconditions.sum::<usize>() + writes.sum::<usize>()
    }

    /// Decodes a transaction that fills `bytes`. Its keys and values are slices of `bytes`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new("transaction", bytes);
        let transaction = Self::read(&mut reader, bytes)?;
        reader.finish(TRAILING)?;
        Ok(transaction)
    }

    /// Decodes the transactions of an entry, which has at least one.
    pub(super) fn decode_all(bytes: &Bytes) -> Result<Vec<Self>, Malformed> {
        let mut reader = Reader::new("transaction", bytes);
        let mut all = vec![Self::read(&mut reader, bytes)?];
        while !reader.is_empty() {
            all.push(Self::read(&mut reader, bytes)?);
        }
        Ok(all)
    }

    /// `bytes` must be the reader's input.
    fn read(reader: &mut Reader<'_>, bytes: &Bytes) -> Result<Self, Malformed> {
        check_version(reader)?;
        let mut transaction = Self::default();
        for _ in 0..reader.u32()? {
            let tag = reader.u8()?;
            let row = read_row_key(reader, bytes)?;
            transaction.preconditions.push(match tag {
                ABSENT => Precondition::Absent(row),
                PRESENT => Precondition::Present(row),
                UNCHANGED => Precondition::Unchanged(row, Version(reader.u64()?)),
                _ => return Err(reader.malformed("unknown precondition")),
            });
        }
        for _ in 0..reader.u32()? {
            transaction.writes.push(match reader.u8()? {
                PUT => Write::Put {
                    row: read_row_key(reader, bytes)?,
                    value: bytes.slice_ref(read_bytes(reader)?),
                },
                DELETE => Write::Delete {
                    row: read_row_key(reader, bytes)?,
                },
                LEAP => Write::Leap(Version(reader.u64()?)),
                _ => return Err(reader.malformed("unknown write")),
            });
        }
        Ok(transaction)
    }
}

/// Appends a row of a checkpoint.
pub(super) fn put_row(out: &mut impl BufMut, row: &StoredRow<'_>) {
    out.put_u8(row.kind());
    put_count(out, row.key_len());
    row.put_key(out);
    out.put_u64_le(row.version.0);
    put_bytes(out, row.value);
}

/// Decodes the result of [`put_row`] into slices of `whole`, which must be the reader's input.
pub(super) fn row(reader: &mut Reader<'_>, whole: &Bytes) -> Result<(RowKey, Row), Malformed> {
    let key = read_row_key(reader, whole)?;
    let version = Version(reader.u64()?);
    let value = whole.slice_ref(read_bytes(reader)?);
    Ok((key, Row { value, version }))
}

/// Appends the encoding of a change.
pub(crate) fn put_change(out: &mut impl BufMut, change: &Change) {
    put_row_key(out, &change.row);
    out.put_u64_le(change.version.0);
    match &change.value {
        None => out.put_u8(0),
        Some(value) => {
            out.put_u8(1);
            put_bytes(out, value);
        }
    }
}

/// Decodes a sequence of [`put_change`] results. Keys and values are copied.
pub(crate) fn changes(what: &'static str, bytes: &[u8]) -> Result<Vec<Change>, Malformed> {
    let mut reader = Reader::new(what, bytes);
    let mut changes = Vec::new();
    while !reader.is_empty() {
        let kind = reader.u8()?;
        let key = Bytes::copy_from_slice(read_bytes(&mut reader)?);
        let version = Version(reader.u64()?);
        let value = match reader.u8()? {
            0 => None,
            1 => Some(Bytes::copy_from_slice(read_bytes(&mut reader)?)),
            _ => return Err(reader.malformed("invalid row presence flag")),
        };
        let row = RowKey { kind, key };
        changes.push(Change {
            row,
            value,
            version,
        });
    }
    Ok(changes)
}
