//! Writes to the segments of the main log in whole blocks, directly or through the page cache
//! (decision 0104).
//!
//! Invariants:
//! - A write repeats the bytes that precede it in its first block, and fills its last block with
//!   zeros. The kernel therefore never reads a block to complete it.
//! - The zeros never extend the file.
//! - No write is durable before the caller has synced the file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use warren_cluster_core::log::disk::{Contents, FileName};
use warren_platform::{BLOCK_BYTES, BlockBuffer};

/// Writes to the page cache have this size, so that the disk works while the next one is encoded.
const CACHED_WRITE_BYTES: usize = 256 << 10;

/// How a write reaches the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
    /// It bypasses the page cache, if the file system allows that.
    Direct,
    /// It passes through the page cache, and a sync follows.
    CachedAndSynced,
    Cached,
}

#[derive(Debug)]
pub(super) struct LogWriter {
    dir: PathBuf,
    buffer: BlockBuffer,
    segment: Option<Segment>,
}

/// The segment that was written last.
#[derive(Debug)]
struct Segment {
    name: FileName,
    file_bytes: u64,
    /// A second descriptor of the file, for direct writes.
    direct: Option<File>,
    /// The end of the last write. The buffer starts with the block that contains this offset.
    end: u64,
}

impl LogWriter {
    pub(super) fn new(dir: PathBuf) -> io::Result<Self> {
        Ok(Self {
            dir,
            buffer: BlockBuffer::new()?,
            segment: None,
        })
    }

    /// Closes the file if it is open, so that its removal frees its space.
    pub(super) fn close(&mut self, name: FileName) {
        self.segment.take_if(|it| it.name == name);
    }

    /// Writes at the end of a segment's records. It may overwrite the rest of the last block.
    pub(super) fn write(
        &mut self,
        (name, file): (FileName, &File),
        offset: u64,
        contents: &Contents,
        route: Route,
    ) -> io::Result<()> {
        let mut segment = match self.segment.take().filter(|it| it.name == name) {
            Some(segment) => segment,
            None => Segment {
                name,
                file_bytes: file.metadata()?.len(),
                direct: warren_platform::open_direct(&self.dir.join(name.to_string())),
                end: 0,
            },
        };
        let direct = segment.direct.as_ref().filter(|_| route == Route::Direct);
        let buffer = match direct {
            Some(_) => &mut self.buffer[..],
            None => &mut self.buffer[..CACHED_WRITE_BYTES],
        };
        let mut filled = (offset % BLOCK_BYTES as u64) as usize;
        // The file offset of the buffer's first byte.
        let mut start = offset - filled as u64;
        if segment.end != offset {
            file.read_exact_at(&mut buffer[..filled], start)?;
        }
        contents.encode(|mut part| {
            while !part.is_empty() {
                if filled == buffer.len() {
                    direct.unwrap_or(file).write_all_at(buffer, start)?;
                    if direct.is_none() && route != Route::Cached {
                        warren_platform::start_write_back(file, start, filled as u64)?;
                    }
                    (start, filled) = (start + filled as u64, 0);
                }
                let (now, later) = part.split_at(part.len().min(buffer.len() - filled));
                buffer[filled..filled + now.len()].copy_from_slice(now);
                (filled, part) = (filled + now.len(), later);
            }
            io::Result::Ok(())
        })?;
        let in_file = segment.file_bytes.saturating_sub(start) as usize;
        let padded = filled
            .next_multiple_of(BLOCK_BYTES)
            .min(in_file)
            .max(filled);
        buffer[filled..padded].fill(0);
        let direct = direct.filter(|_| padded.is_multiple_of(BLOCK_BYTES));
        direct
            .unwrap_or(file)
            .write_all_at(&buffer[..padded], start)?;
        buffer.copy_within(filled - filled % BLOCK_BYTES..filled, 0);
        segment.end = start + filled as u64;
        self.segment = Some(segment);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use warren_cluster_core::ids::SegmentId;

    use super::*;
    use crate::testing::TempDir;

    const STALE: u8 = 0xff;

    /// The file is read after each write, so the page cache holds blocks that direct writes change.
    #[test]
    fn appends_read_back_whatever_their_size_and_route() {
        let dir = TempDir::new("log-writer");
        fs::create_dir_all(dir.path()).expect("creates");
        let mut writer = LogWriter::new(dir.path().to_owned()).expect("maps");
        let whole = writer.buffer.len();
        let sizes = [1, 4095, whole, 100, 7, 2 * whole + 1, 5000, 4096, 9, 3];
        let routes = [
            Route::Direct,
            Route::CachedAndSynced,
            Route::Direct,
            Route::Cached,
        ];
        for first_route in 0..2 {
            let name = FileName::Segment(SegmentId(1 + first_route as u32));
            let path = dir.path().join(name.to_string());
            // A recycled file has stale bytes. This one also ends within a block.
            let mut expected = vec![STALE; sizes.iter().sum::<usize>() + 5];
            fs::write(&path, &expected).expect("creates");
            let file = File::options().read(true).write(true).open(&path);
            let (file, mut offset) = (file.expect("opens"), 0);
            for (at, size) in sizes.into_iter().enumerate() {
                if at == 4 {
                    writer.close(name);
                    writer.buffer[..BLOCK_BYTES].fill(STALE);
                }
                let bytes = Vec::from_iter((0..size).map(|it| (1 + (at + it) % 251) as u8));
                let end = offset + size;
                let padded = end.next_multiple_of(BLOCK_BYTES).min(expected.len());
                expected[offset..end].copy_from_slice(&bytes);
                expected[end..padded].fill(0);
                let contents = Contents::Encoded(bytes.into());
                let route = routes[(first_route + at) % routes.len()];
                let written = writer.write((name, &file), offset as u64, &contents, route);
                written.expect("writes");
                assert!(fs::read(&path).expect("reads") == expected, "write {at}");
                offset = end;
            }
        }
    }
}
