//! Reads the matching audit records of one directory in pages, forwards or backwards.
//!
//! Invariants:
//! - Each page takes bounded time and memory. A search covers the records that existed at its
//!   start.
//! - Every line is examined, because a clock jump can leave timestamps out of order.
//! - Invalid lines are counted and skipped.
//!
//! Nodes exchange the messages defined here, so their tags must not change.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use serde::Deserialize;

use super::ecs::{BEGINNING, LINE_BYTES_MAX, TIMESTAMP_BYTES, timestamp};
use super::files::Folder;
use warren_api::admin_v1::AuditFilter;

/// The size of one read. A page is also full at this size.
const BLOCK_BYTES: u64 = 2 * LINE_BYTES_MAX as u64;
/// The maximum number of blocks that are scanned for one page.
const BLOCKS_MAX: usize = 128;
/// This text sorts after every timestamp.
const NEVER: &str = "never";

/// A position between two lines of a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(super) struct Position {
    #[prost(uint64, tag = "1")]
    pub(super) file: u64,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
}

/// The range that is left to read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Cursor {
    #[prost(message, required, tag = "1")]
    from: Position,
    #[prost(message, required, tag = "2")]
    to: Position,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PageRequest {
    /// The name of a trail or of a copy.
    #[prost(string, tag = "1")]
    pub(super) folder: String,
    #[prost(message, required, tag = "2")]
    pub(super) filter: AuditFilter,
    #[prost(bool, tag = "3")]
    pub(super) newest_first: bool,
    /// `None` for the first page.
    #[prost(message, optional, tag = "4")]
    pub(super) cursor: Option<Cursor>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Page {
    #[prost(message, repeated, tag = "1")]
    pub(super) records: Vec<Found>,
    /// `None` after the last page.
    #[prost(message, optional, tag = "2")]
    pub(super) next: Option<Cursor>,
    /// The number of invalid lines.
    #[prost(uint64, tag = "3")]
    pub(super) damaged: u64,
    /// Dropped records that no gap record reports yet. Nodes before 0.3.0 do not send this.
    #[prost(uint64, tag = "4")]
    pub(super) pending_gap: u64,
}

/// A record. Records are merged in the order of these fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(super) struct Found {
    #[prost(bytes = "bytes", tag = "1")]
    timestamp: Bytes,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(uint64, tag = "3")]
    sequence: u64,
    #[prost(string, tag = "4")]
    pub(super) json: String,
}

/// The fields that filters examine.
#[derive(Deserialize)]
struct Fields<'a> {
    #[serde(borrow)]
    event: EventFields<'a>,
    #[serde(default)]
    user: Named,
    #[serde(default, borrow)]
    source: Source<'a>,
    warren: Own,
}

#[derive(Deserialize)]
struct EventFields<'a> {
    sequence: u64,
    #[serde(borrow)]
    action: Cow<'a, str>,
    outcome: &'a str,
}

#[derive(Deserialize, Default)]
struct Named {
    name: Option<String>,
}

#[derive(Deserialize, Default)]
struct Source<'a> {
    ip: Option<&'a str>,
}

#[derive(Deserialize)]
struct Own {
    node: u64,
    vhost: Option<String>,
    name: Option<String>,
    exchange: Option<String>,
}

impl Fields<'_> {
    fn matches(&self, filter: &AuditFilter) -> bool {
        let is = |wanted: &str, found: Option<&str>| wanted.is_empty() || found == Some(wanted);
        let action = &*self.event.action;
        let own = &self.warren;
        is(&filter.user, self.user.name.as_deref())
            && is(&filter.address, self.source.ip)
            && (is(&filter.action, Some(action)) || is(&filter.action, action.split('.').next()))
            && is(&filter.vhost, own.vhost.as_deref())
            && (is(&filter.object, own.name.as_deref())
                || is(&filter.object, own.exchange.as_deref()))
            && is(&filter.outcome, Some(self.event.outcome))
    }
}

/// Builds a page from lines.
struct PageBuilder<'a> {
    filter: &'a AuditFilter,
    /// The requested range of times, formatted as in the lines.
    times: std::ops::Range<String>,
    page: Page,
    bytes: usize,
}

impl PageBuilder<'_> {
    fn handle_line(&mut self, line: &[u8]) {
        if !line.is_empty() && self.examine(line).is_none() {
            self.page.damaged += 1;
        }
    }

    /// `None` if the line is not a record.
    fn examine(&mut self, line: &[u8]) -> Option<()> {
        let time = line.strip_prefix(BEGINNING)?.get(..TIMESTAMP_BYTES)?;
        if time < self.times.start.as_bytes() || time >= self.times.end.as_bytes() {
            return Some(());
        }
        let json = str::from_utf8(line).ok()?;
        let fields: Fields<'_> = serde_json::from_str(json).ok()?;
        if fields.matches(self.filter) {
            self.bytes += json.len();
            self.page.records.push(Found {
                timestamp: Bytes::copy_from_slice(time),
                node: fields.warren.node,
                sequence: fields.event.sequence,
                json: json.to_owned(),
            });
        }
        Some(())
    }
}

/// Reads the next page. This blocks on the disk.
pub(super) fn page(folder: &Folder, request: &PageRequest) -> io::Result<Page> {
    let Some(mut cursor) = request
        .cursor
        .map_or_else(|| all(folder), |it| Ok(Some(it)))?
    else {
        return Ok(Page::default());
    };
    let filter = &request.filter;
    let mut builder = PageBuilder {
        filter,
        times: timestamp(filter.since_ms)
            ..filter.until_ms.map_or_else(|| NEVER.to_owned(), timestamp),
        page: Page::default(),
        bytes: 0,
    };
    let numbers = folder.numbers()?;
    for _ in 0..BLOCKS_MAX {
        let (first, last) = (cursor.from.file, cursor.to.file);
        let mut left = numbers.iter().filter(|it| (first..=last).contains(it));
        let next = match request.newest_first {
            true => left.next_back(),
            false => left.next(),
        };
        let Some(&number) = next.filter(|_| cursor.from < cursor.to) else {
            return Ok(builder.page);
        };
        let block = block(folder, number, &mut cursor, request.newest_first)?;
        let lines = block.split(|byte| *byte == b'\n');
        match request.newest_first {
            true => lines.rev().for_each(|line| builder.handle_line(line)),
            false => lines.for_each(|line| builder.handle_line(line)),
        }
        if builder.bytes as u64 >= BLOCK_BYTES {
            break;
        }
    }
    builder.page.next = Some(cursor);
    Ok(builder.page)
}

/// A cursor over the directory's current contents.
fn all(folder: &Folder) -> io::Result<Option<Cursor>> {
    Ok(folder.last()?.map(|(file, metadata)| Cursor {
        from: Position::default(),
        to: Position {
            file,
            offset: metadata.len(),
        },
    }))
}

/// Takes whole lines of this file from one end of the cursor.
fn block(folder: &Folder, file: u64, cursor: &mut Cursor, last: bool) -> io::Result<Vec<u8>> {
    let opened = match File::open(folder.path(file)) {
        // It was the oldest file, and was deleted to free space.
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        opened => Some(opened?),
    };
    let length = opened.as_ref().map(File::metadata).transpose()?;
    let length = length.map_or(0, |it| it.len());
    let within = |at: Position| (at.file == file).then_some(at.offset.min(length));
    let low = within(cursor.from).unwrap_or(0);
    let high = within(cursor.to).unwrap_or(length).max(low);
    let size = BLOCK_BYTES.min(high - low);
    let mut bytes = vec![0; size as usize];
    if let Some(opened) = opened {
        opened.read_exact_at(&mut bytes, if last { high - size } else { low })?;
    }
    let is_rest = size == high - low;
    let is_end = |byte: &u8| *byte == b'\n';
    // A block without a line break is corrupt, and is consumed whole.
    if last {
        let cut = bytes.iter().position(is_end).filter(|_| !is_rest);
        bytes.drain(..cut.filter(|cut| cut + 1 < bytes.len()).unwrap_or(0));
        let offset = high - bytes.len() as u64;
        cursor.to = match (is_rest, file.checked_sub(1)) {
            (false, _) => Position { file, offset },
            (true, None) => cursor.from,
            (true, Some(file)) => Position {
                file,
                offset: u64::MAX,
            },
        };
    } else {
        let cut = bytes.iter().rposition(is_end).filter(|_| !is_rest);
        bytes.truncate(cut.map_or(bytes.len(), |cut| cut + 1));
        let offset = low + bytes.len() as u64;
        cursor.from = match (is_rest, file.checked_add(1)) {
            (false, _) => Position { file, offset },
            (true, None) => cursor.to,
            (true, Some(file)) => Position { file, offset: 0 },
        };
    }
    Ok(bytes)
}
