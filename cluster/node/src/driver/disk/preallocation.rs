//! Gives a new log file its full size before the log writes to it (decision 0005).
//!
//! A file that is filled with zeros has the fastest syncs, because they change no metadata. But the
//! zeros take as much disk bandwidth as the log, which only pays off while the writes are small,
//! and the disk has bandwidth to spare.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use warren_platform::{BLOCK_BYTES, BlockBuffer};

use super::scheduler::Scheduler;

const CHUNK_BYTES: u64 = 512 << 10;
const PAUSE_MAX: Duration = Duration::from_micros(500);
/// The write size from which files are no longer filled with zeros. Writing this many zeros takes
/// about as long as a commit of the file system's journal.
const LARGE_WRITE_BYTES: u64 = 128 << 10;
/// Zeroing also ends if the log writes one byte in the time of this many zeros. That is checked
/// from `SAMPLE_BYTES` on.
const ZEROS_PER_LOG_BYTE: u64 = 4;
const SAMPLE_BYTES: u64 = 2 << 20;
/// The approximate number of writes that the moving average covers.
const AVERAGED_WRITES: u64 = 16;

#[derive(Debug, Default)]
pub(crate) struct Preallocator {
    /// The moving average of the bytes per sync. A lost update does no harm.
    write_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl Preallocator {
    pub(crate) fn record_write(&self, bytes: u64) {
        let average = self.write_bytes.load(Ordering::Relaxed);
        let average = (average * (AVERAGED_WRITES - 1) + bytes) / AVERAGED_WRITES;
        self.write_bytes.store(average, Ordering::Relaxed);
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the log has needed much of the disk while `zeros` were written. `before` is the
    /// earlier value of `total_bytes`.
    fn is_log_busy(&self, before: u64, zeros: u64) -> bool {
        let written = self.total_bytes.load(Ordering::Relaxed) - before;
        zeros >= SAMPLE_BYTES && written * ZEROS_PER_LOG_BYTE > zeros
    }

    fn has_large_writes(&self) -> bool {
        self.write_bytes.load(Ordering::Relaxed) >= LARGE_WRITE_BYTES
    }

    /// Extends an empty file to `bytes`, which read as zeros and have their space on the disk.
    pub(crate) fn extend(
        &self,
        file: &File,
        path: &Path,
        bytes: u64,
        scheduler: &Scheduler,
    ) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let (zeros, direct) = (BlockBuffer::new()?, warren_platform::open_direct(path));
        let (mut offset, mut can_allocate) = (0, true);
        let before = self.total_bytes.load(Ordering::Relaxed);
        while offset < bytes {
            // This is checked for each chunk, because a burst may begin while a file is filled.
            if can_allocate && (self.has_large_writes() || self.is_log_busy(before, offset)) {
                match warren_platform::allocate(file, offset, bytes - offset) {
                    Err(error) if error.kind() == ErrorKind::Unsupported => can_allocate = false,
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    allocated => return allocated,
                }
            }
            let chunk = &zeros[..CHUNK_BYTES.min(bytes - offset) as usize];
            let chunk = &chunk[..chunk.len().min(scheduler.write_bytes())];
            // The zeros are never read, so they bypass the page cache if possible.
            let direct = direct
                .as_ref()
                .filter(|_| chunk.len().is_multiple_of(BLOCK_BYTES));
            write_and_pause(direct.unwrap_or(file), chunk, offset, scheduler)?;
            offset += chunk.len() as u64;
        }
        Ok(())
    }
}

/// Leaves the disk to others for about as long as the write took, because a whole segment at once
/// would delay the log's syncs.
fn write_and_pause(
    file: &File,
    chunk: &[u8],
    offset: u64,
    scheduler: &Scheduler,
) -> io::Result<()> {
    let began = Instant::now();
    scheduler.write(|| {
        file.write_all_at(chunk, offset)?;
        warren_platform::write_back(file, offset, chunk.len() as u64)
    })?;
    std::thread::sleep(began.elapsed().min(PAUSE_MAX));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn log_is_busy_if_it_writes_a_quarter_as_fast_as_the_zeros() {
        let preallocator = Preallocator::default();
        preallocator.record_write(SAMPLE_BYTES);
        let are_busy = [0, 3, 4].map(|it| preallocator.is_log_busy(0, it * SAMPLE_BYTES));
        assert_eq!(are_busy, [false, true, false]);
    }

    #[test]
    fn a_file_reads_as_zeros_and_has_its_space_after_writes_of_any_size() {
        let (dir, preallocator) = (TempDir::new("preallocation"), Preallocator::default());
        fs::create_dir_all(dir.path()).expect("creates");
        let bytes = 2 * CHUNK_BYTES + 5;
        for (write_bytes, is_large) in [(4096, false), (1 << 20, true), (4096, false)] {
            (0..100).for_each(|_| preallocator.record_write(write_bytes));
            assert_eq!(preallocator.has_large_writes(), is_large);
            let path = dir.path().join("segment");
            let file = File::create(&path).expect("creates");
            preallocator
                .extend(&file, &path, bytes, &Scheduler::default())
                .expect("extends");
            assert!(fs::read(&path).expect("reads") == vec![0; bytes as usize]);
            assert!(file.metadata().expect("exists").blocks() * 512 >= bytes);
        }
    }
}
