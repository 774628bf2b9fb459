//! Verifies the checksums of records read from a segment, so that a corrupt body is never returned.
//!
//! If a corrupt record has a plausible length, only that record is lost. Otherwise the reader scans
//! for the next one. Message data that resembles a record fails the checksum.

use crate::log::record::{self, At, HEAD_BYTES, Kind, Record};

/// Checksums are computed over so many times the bytes at hand when the next record is searched
/// for: a body may be full of what looks like heads.
const SEARCH_FACTOR: u64 = 8;

/// What a stretch of a file turned out to be. All numbers are offsets in the file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Checked {
    /// Whole records side by side, as they were written: from, to.
    pub(super) sound: Vec<(u32, u32)>,
    pub(super) damaged: Vec<(u32, u32)>,
    /// Everything before this was looked at. A record begins here.
    pub(super) next: u32,
    /// Bytes from there on that have to be read to look further; 0 when there is nothing behind.
    pub(super) needs: u32,
}

/// Checks `bytes`, which lie at `at`, where a record begins, in a segment whose records end at
/// `end`. `take` gets each sound record and where it lies.
pub(super) fn check(
    at: At,
    bytes: &[u8],
    end: u32,
    mut take: impl FnMut(u32, &Record<'_>),
) -> Checked {
    let (first, mut offset) = (at.offset, at.offset);
    let mut checked = Checked::default();
    while offset < end {
        let rest = &bytes[(offset - first) as usize..];
        match record::parse(At { offset, ..at }, rest) {
            Ok(record) => {
                take(offset, &record);
                add(&mut checked.sound, offset, offset + record.size);
                offset += record.size;
                if record.head.kind == Kind::Seal {
                    offset = end.max(offset);
                }
            }
            Err(record::Error::Short(size)) if size <= end - offset => {
                checked.needs = size;
                break;
            }
            Err(_) => {
                let to = next_record(At { offset, ..at }, rest, end);
                add(&mut checked.damaged, offset, to);
                offset = to;
            }
        }
    }
    checked.next = offset;
    checked
}

fn add(stretches: &mut Vec<(u32, u32)>, from: u32, to: u32) {
    match stretches.last_mut() {
        Some(last) if last.1 == from => last.1 = to,
        _ => stretches.push((from, to)),
    }
}

/// Where the record behind a damaged one begins, or what is at hand ends.
fn next_record(at: At, rest: &[u8], end: u32) -> u32 {
    if end - at.offset < HEAD_BYTES {
        return end;
    }
    let room = (end - at.offset).min(u32::try_from(rest.len()).unwrap_or(u32::MAX)) & !7;
    if let Some(size) = size_told(rest, room) {
        let offset = at.offset + size;
        let next = record::parse(At { offset, ..at }, &rest[size as usize..]);
        if size == room || matches!(next, Ok(_) | Err(record::Error::Short(_))) {
            return offset;
        }
    }
    let mut budget = SEARCH_FACTOR * u64::from(room);
    for skipped in (8..room).step_by(8) {
        let here = &rest[skipped as usize..];
        let Some(size) = size_told(here, end - at.offset - skipped) else {
            continue;
        };
        let Some(left) = budget.checked_sub(u64::from(size)) else {
            continue;
        };
        let offset = at.offset + skipped;
        if size as usize <= here.len() {
            budget = left;
            if record::parse(At { offset, ..at }, here).is_ok() {
                return offset;
            }
        }
    }
    at.offset + room
}

/// The size of the record whose head this may be; `None` where it is none.
fn size_told(bytes: &[u8], room: u32) -> Option<u32> {
    let head = bytes.first_chunk::<{ HEAD_BYTES as usize }>()?;
    let size = record::size_told(head)?;
    (size <= room).then_some(size)
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::ids::{SegmentId, ShardId};
    use crate::log::record::{Head, encode_head, padding};

    const AT: At = At {
        log: 7,
        segment: SegmentId(3),
        offset: 4096,
    };

    /// Records of these lengths side by side, and where each begins.
    fn records(lengths: &[usize]) -> (Vec<u8>, Vec<u32>) {
        let mut out = BytesMut::new();
        let mut starts = Vec::new();
        for (index, len) in lengths.iter().enumerate() {
            let offset = AT.offset + out.len() as u32;
            starts.push(offset);
            let head = Head {
                kind: Kind::Entry,
                entry_kind: 0,
                shard: ShardId(1),
                term: 1,
                index: index as u64,
            };
            // Every body looks like the head of a record.
            let body = Bytes::from([8, 0, 0, 0, 9, 9, 9, 9, 1, 0, 0, 0].repeat(len / 12 + 1));
            let body = body.slice(..*len);
            encode_head(At { offset, ..AT }, &head, &body, &mut out);
            out.extend_from_slice(&body);
            out.extend_from_slice(padding(*len as u32));
        }
        starts.push(AT.offset + out.len() as u32);
        (out.to_vec(), starts)
    }

    #[test]
    fn any_turned_bit_costs_one_record() {
        let (bytes, starts) = records(&[40, 1000, 0, 300, 77]);
        let end = starts[5];
        let whole = check(AT, &bytes, end, |_, _| ());
        assert_eq!((&whole.sound[..], whole.next), (&[(4096, end)][..], end));
        for at in 0..bytes.len() {
            let mut rotten = bytes.clone();
            rotten[at] ^= 1 << (at % 8);
            let mut found = Vec::new();
            let checked = check(AT, &rotten, end, |offset, _| found.push(offset));
            assert_eq!((checked.next, checked.needs), (end, 0));
            let hit = starts.partition_point(|start| *start <= AT.offset + at as u32) - 1;
            if checked.damaged.is_empty() {
                // A zero between two records.
                assert_eq!(found.len(), 5, "byte {at}");
                continue;
            }
            assert_eq!(checked.damaged, [(starts[hit], starts[hit + 1])], "{at}");
            assert_eq!(found.len(), 4, "byte {at}");
        }
    }

    #[test]
    fn a_record_that_is_cut_off_is_asked_for() {
        let (bytes, starts) = records(&[40, 1000, 5]);
        let checked = check(AT, &bytes[..500], starts[3], |_, _| ());
        let needs = starts[2] - starts[1];
        assert_eq!((checked.next, checked.needs), (starts[1], needs));
        // Where the file ends there, it is damaged.
        let checked = check(AT, &bytes[..504], AT.offset + 504, |_, _| ());
        assert_eq!(checked.damaged, [(starts[1], AT.offset + 504)]);
    }
}
