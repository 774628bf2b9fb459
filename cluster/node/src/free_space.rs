//! Measures the free space of the log's disk on a separate thread, because a network file system
//! can block that call indefinitely.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam::channel::{Sender, bounded};

use crate::disk::Files;

/// Nothing was measured since it was last taken.
const NOTHING: u64 = u64::MAX;

/// Asks for measurements, and has the newest. The thread ends with it, or whenever its disk
/// answers.
#[derive(Debug)]
pub(crate) struct FreeSpaceMonitor {
    free: Arc<AtomicU64>,
    asks: Sender<()>,
}

impl FreeSpaceMonitor {
    /// Measures at once, waiting for the disk: a lane has to know before its first step.
    pub(crate) fn start(files: Arc<Files>) -> io::Result<Self> {
        let free = Arc::new(AtomicU64::new(files.free_bytes().unwrap_or(NOTHING)));
        let (asks, asked) = bounded(1);
        let measured = Arc::clone(&free);
        let measure = move || {
            for () in asked {
                if let Ok(bytes) = files.free_bytes() {
                    measured.store(bytes, Ordering::Relaxed);
                }
            }
        };
        let builder = std::thread::Builder::new().name("warren-space".to_owned());
        builder.spawn(measure)?;
        Ok(Self { free, asks })
    }

    /// Has it measured; one that is under way stands for all who ask meanwhile.
    pub(crate) fn ask(&self) {
        // Full: somebody has asked already.
        let _ = self.asks.try_send(());
    }

    /// Free bytes, if they were measured since the last call.
    pub(crate) fn take(&self) -> Option<u64> {
        if self.free.load(Ordering::Relaxed) == NOTHING {
            return None;
        }
        let bytes = self.free.swap(NOTHING, Ordering::Relaxed);
        (bytes != NOTHING).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::testing::Folder;

    #[test]
    fn free_space_is_told_at_first_and_when_asked_for() {
        let folder = Folder::new("space");
        let files = Arc::new(Files::open(folder.path()).expect("opens"));
        let space = FreeSpaceMonitor::start(files).expect("starts");
        assert!(space.take().is_some_and(|bytes| bytes > 0));
        assert_eq!(space.take(), None);
        space.ask();
        let begun = Instant::now();
        while space.take().is_none() {
            assert!(begun.elapsed() < Duration::from_secs(20));
            std::thread::yield_now();
        }
    }
}
