//! Executes a lane's disk operations on real files, with a thread for the log, one for other
//! writes, and a pool for reads.
//!
//! Only the log's writes bypass the [`scheduler`], so other work does not delay their sync. A
//! failed write or sync is reported and never retried, because the page cache no longer reflects
//! the disk after a failed sync. Opens and reads that fail for lack of file descriptors or memory
//! are retried. The files that the log writes are opened in advance.

mod log_writer;
#[cfg(test)]
mod power_cut_tests;
mod preallocation;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use crossbeam::channel::{Receiver, Sender, TryRecvError, unbounded};
use warren_cluster_core::lane::WriteTimes;
use warren_cluster_core::latencies::Latencies;
use warren_cluster_core::log::disk::{
    Completion, Contents, Data, DiskError, FileName, Op, Queue, RecoveryDisk,
};

use self::log_writer::{LogWriter, Route};
use self::preallocation::Preallocator;
use self::scheduler::Scheduler;
use crate::local::log;
use crate::util::clock::Clock;
use crate::util::fatal::vital_call;
use crate::util::files;
use crate::util::sync::lock;

/// The maximum number of open files. Reading a backlog needs only one segment at a time.
const OPEN_FILES_MAX: usize = 64;
/// This many of the newest segments stay open, so that a write never waits for a descriptor.
const OPEN_SEGMENTS_KEPT: u32 = 8;
/// The delay before a call is retried after a temporary error.
const RETRY_PERIOD: Duration = Duration::from_millis(20);

/// The callback through which a disk thread reports a completion.
pub(crate) type Complete = Arc<dyn Fn(Completion) + Send + Sync>;

/// A lane's directory and its open files.
#[derive(Debug)]
pub(crate) struct Files {
    dir: PathBuf,
    /// The open directory, for syncing it.
    directory: File,
    open: Mutex<Open>,
    /// Only the disk threads lock it, and never during a sync.
    log_writer: Mutex<LogWriter>,
    preallocator: Preallocator,
    scheduler: Scheduler,
}

/// Open files, the oldest first. All threads share them, so a removed file is closed for all.
#[derive(Debug, Default)]
struct Open {
    files: VecDeque<(FileName, Arc<File>)>,
    /// The number of the newest segment that was created.
    newest: u32,
    /// The number of files that were removed or renamed.
    removals: u64,
}

impl Open {
    fn find(&self, name: FileName) -> Option<Arc<File>> {
        let found = self.files.iter().find(|(open, _)| *open == name);
        found.map(|(_, file)| Arc::clone(file))
    }

    fn keep(&mut self, name: FileName, file: Arc<File>) {
        self.close(name);
        if self.files.len() >= OPEN_FILES_MAX {
            let is_old = |(name, _): &(FileName, Arc<File>)| !self.is_written_soon(*name);
            let oldest = self.files.iter().position(is_old);
            self.files.remove(oldest.unwrap_or(0));
        }
        self.files.push_back((name, file));
    }

    fn is_written_soon(&self, name: FileName) -> bool {
        let FileName::Segment(id) = name else {
            return false;
        };
        !id.is_compacted() && id.number() + OPEN_SEGMENTS_KEPT > self.newest
    }

    /// Keeps a new file open, because it will be written.
    fn made(&mut self, name: FileName, file: Arc<File>) {
        if let FileName::Segment(id) = name
            && !id.is_compacted()
        {
            self.newest = self.newest.max(id.number());
        }
        self.keep(name, file);
    }

    fn close(&mut self, name: FileName) {
        self.files.retain(|(open, _)| *open != name);
    }
}

/// Retries a call while the process lacks file descriptors or memory. Writes and syncs must not be
/// retried.
fn retry_temporary<T>(what: FileName, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut tries = 0_u64;
    loop {
        let result = call();
        let temporary = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EINTR];
        match result {
            Err(error)
                if error
                    .raw_os_error()
                    .is_some_and(|it| temporary.contains(&it)) =>
            {
                tries += 1;
                if tries.is_power_of_two() {
                    tracing::warn!(
                        file = %what, %error, tries,
                        "temporary error on a file of the message log; retrying"
                    );
                }
                std::thread::sleep(RETRY_PERIOD);
            }
            result => return result,
        }
    }
}

/// Disk statistics, for metrics and for detecting slow disks.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    pub(crate) syncs: AtomicU64,
    /// When the sync in flight began, in microseconds of the node's clock, or 0.
    pub(crate) sync_since: AtomicU64,
    /// The duration of each write with its sync.
    pub(crate) latencies: Mutex<Latencies>,
    pub(crate) written_bytes: AtomicU64,
    /// When the log thread began its running operation, or 0.
    log_since: AtomicU64,
    /// The duration of the log thread's last operation.
    log_micros: AtomicU64,
}

impl Gauges {
    pub(crate) fn write_times(&self, now: warren_cluster_core::ids::Instant) -> WriteTimes {
        let since = self.log_since.load(Ordering::Relaxed);
        WriteTimes {
            running_micros: if since == 0 {
                0
            } else {
                now.0.saturating_sub(since)
            },
            last_micros: self.log_micros.load(Ordering::Relaxed),
        }
    }
}

/// The disk threads. Dropping this ends them after they have completed their operations.
pub(crate) struct Disk {
    /// The queues of the first two threads, for the log and for other writes.
    queues: Option<[Sender<Op>; 2]>,
    files: Arc<Files>,
    threads: Vec<JoinHandle<()>>,
    pub(crate) gauges: Arc<Gauges>,
}

impl Files {
    /// Opens a lane's directory, and creates it if necessary.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        files::create_directory(dir)?;
        let directory = File::open(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            directory,
            open: Mutex::default(),
            log_writer: Mutex::new(LogWriter::new(dir.to_owned())?),
            preallocator: Preallocator::default(),
            scheduler: Scheduler::default(),
        })
    }

    fn path(&self, file: FileName) -> PathBuf {
        self.dir.join(file.to_string())
    }

    /// The free space that this process may use, in bytes.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        warren_platform::free_disk_bytes(&self.directory)
    }

    fn opened(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self, name: FileName) -> io::Result<Arc<File>> {
        let removals = {
            let open = self.opened();
            if let Some(file) = open.find(name) {
                return Ok(file);
            }
            open.removals
        };
        let mut options = OpenOptions::new();
        let made = matches!(name, FileName::CheckpointPart { .. });
        options.read(true).write(true).create(made).truncate(false);
        let file = retry_temporary(name, || options.open(self.path(name)))?;
        let file = Arc::new(file);
        let mut open = self.opened();
        if open.removals == removals {
            open.keep(name, Arc::clone(&file));
        }
        Ok(file)
    }

    /// Closes a file that no longer has this name. A concurrent read may have opened it again, and
    /// would otherwise keep its space in use.
    fn forget(&self, name: FileName) {
        let mut open = self.opened();
        open.close(name);
        open.removals += 1;
    }

    fn close(&self, name: FileName) {
        self.opened().close(name);
        // A checkpoint need not wait for a write to the log.
        if is_main_log(name) {
            lock(&self.log_writer).close(name);
        }
    }

    /// Removes the file after a failure, because it would otherwise keep the last space of a full
    /// disk.
    fn create(&self, name: FileName, zeroed: u64) -> io::Result<()> {
        self.close(name);
        let created = self.create_filled(name, zeroed);
        if created.is_err() {
            // A failure of the removal is ignored, because the caller needs the original error.
            let _ = fs::remove_file(self.path(name));
        }
        created
    }

    fn create_filled(&self, name: FileName, zeroed: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = retry_temporary(name, || options.open(self.path(name)))?;
        self.preallocator
            .extend(&file, &self.path(name), zeroed, &self.scheduler)?;
        if matches!(name, FileName::CheckpointPart { .. }) {
            // A checkpoint needs no sync yet, because it is useless until it is complete and
            // renamed.
            self.opened().made(name, Arc::new(file));
            return Ok(());
        }
        file.sync_all()?;
        log::remove_marker(&self.dir)?;
        self.sync_directory()?;
        self.opened().made(name, Arc::new(file));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn read_up_to(&self, name: FileName, offset: u64, len: usize) -> io::Result<Bytes> {
        let file = self.file(name)?;
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = offset + bytes.len() as u64;
            let read = || warren_platform::read_into_spare(&*file, &mut bytes, at);
            if retry_temporary(name, read)? == 0 {
                break;
            }
        }
        bytes.truncate(len);
        Ok(bytes.into())
    }

    /// Fills the buffer, or shortens it if the file ends earlier.
    fn read_part(&self, name: FileName, offset: u64, mut buffer: BytesMut) -> io::Result<BytesMut> {
        let (file, mut filled) = (self.file(name)?, 0);
        while filled < buffer.len() {
            let read = || file.read_at(&mut buffer[filled..], offset + filled as u64);
            match retry_temporary(name, read)? {
                0 => buffer.truncate(filled),
                count => filled += count,
            }
        }
        Ok(buffer)
    }

    /// Turns off the kernel's read-ahead, which would bypass the scheduler, and starts to read
    /// `wanted`. Recovery reads sequentially, and so does not call this.
    fn advise(&self, name: FileName, wanted: Option<Range<u64>>) {
        if let Ok(file) = self.file(name) {
            warren_platform::disable_read_ahead(&file);
            if let Some(range) = wanted {
                warren_platform::start_read(&file, range.start, range.end - range.start);
            }
        }
    }

    /// Writes to a file other than the main log. Each request reaches the disk before the next one
    /// begins, because a later sync would otherwise issue them all together.
    fn write_paced(&self, file: &File, mut offset: u64, contents: &Contents) -> io::Result<()> {
        let mut limit = self.scheduler.write_bytes();
        let mut buffer = Vec::with_capacity(limit.min(contents.size() as usize));
        let mut flush = |buffer: &mut Vec<u8>| {
            let len = buffer.len() as u64;
            file.write_all_at(buffer, offset)?;
            // A short request would suggest a faster disk, and the sync that follows covers it.
            if buffer.len() >= window::REQUEST_BYTES {
                self.scheduler
                    .write(|| warren_platform::write_back(file, offset, len))?;
            }
            offset += len;
            buffer.clear();
            io::Result::Ok(self.scheduler.write_bytes())
        };
        contents.encode(|mut part| {
            while !part.is_empty() {
                let (now, later) = part.split_at(part.len().min(limit - buffer.len()));
                buffer.extend_from_slice(now);
                part = later;
                if buffer.len() == limit {
                    limit = flush(&mut buffer)?;
                }
            }
            io::Result::Ok(())
        })?;
        flush(&mut buffer).map(drop)
    }

    fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        // A recycled segment must be open before the log writes to it.
        let file = match to {
            FileName::Segment(_) => Some(self.file(from)?),
            _ => None,
        };
        self.close(from);
        self.close(to);
        fs::rename(self.path(from), self.path(to))?;
        self.forget(from);
        self.sync_directory()?;
        if let Some(file) = file {
            self.opened().made(to, file);
        }
        Ok(())
    }

    fn remove_file(&self, name: FileName) -> io::Result<()> {
        self.close(name);
        match fs::remove_file(self.path(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            other => other?,
        }
        self.forget(name);
        self.sync_directory()
    }

    fn perform(&self, op: Op, clock: &Clock, gauges: &Gauges) -> Completion {
        let token = op.token();
        let result = match op {
            Op::Create { file, zeroed, .. } => self.create(file, zeroed).map(|()| Data::Done),
            Op::Write {
                file,
                offset,
                contents,
                sync,
                uncached,
                ..
            } => {
                let route = match (sync, uncached) {
                    (true, true) => Route::Direct,
                    (true, false) => Route::CachedAndSynced,
                    (false, _) => Route::Cached,
                };
                let written = self.write(file, offset, &contents, route, clock, gauges);
                written.map(|()| Data::Done)
            }
            Op::Read {
                file, offset, len, ..
            } => self.read_up_to(file, offset, len as usize).map(Data::Bytes),
            Op::Rename { from, to, .. } => self.rename(from, to).map(|()| Data::Done),
            Op::Remove { file, .. } => self.remove_file(file).map(|()| Data::Done),
        };
        Completion {
            token,
            result: result.map_err(|error| disk_error(&error)),
        }
    }

    fn write(
        &self,
        name: FileName,
        offset: u64,
        contents: &Contents,
        route: Route,
        clock: &Clock,
        gauges: &Gauges,
    ) -> io::Result<()> {
        let file = self.file(name)?;
        let began = clock.mono();
        gauges.sync_since.store(began.0.max(1), Ordering::Relaxed);
        let bytes = contents.size();
        gauges.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut written = match is_main_log(name) {
            true => lock(&self.log_writer).write((name, &file), offset, contents, route),
            false => self.write_paced(&file, offset, contents),
        };
        if written.is_ok() && route != Route::Cached {
            written = file.sync_data();
            if is_main_log(name) {
                self.preallocator.record_write(bytes);
            }
            gauges.syncs.fetch_add(1, Ordering::Relaxed);
            lock(&gauges.latencies).add(clock.mono().micros_since(began));
        }
        gauges.sync_since.store(0, Ordering::Relaxed);
        written
    }
}

impl Disk {
    /// Starts the threads, which report each result to `complete`.
    pub(crate) fn start(files: &Arc<Files>, clock: Clock, complete: &Complete) -> io::Result<Self> {
        let gauges = Arc::new(Gauges::default());
        let mut queues = Vec::new();
        let mut threads = Vec::new();
        for name in ["warren-log", "warren-bulk"] {
            let (sender, receiver) = unbounded();
            let files = Arc::clone(files);
            let gauges = Arc::clone(&gauges);
            let complete = Arc::clone(complete);
            let serve = move || {
                vital_call(name, || {
                    serve(&receiver, &files, &clock, &gauges, &complete);
                });
            };
            let builder = std::thread::Builder::new().name(name.to_owned());
            threads.push(builder.spawn(serve)?);
            queues.push(sender);
        }
        for _ in 0..*window::SIZES.end() {
            let (files, complete) = (Arc::clone(files), Arc::clone(complete));
            let serve =
                move || vital_call("warren-read", || files.scheduler.serve(&files, &complete));
            let builder = std::thread::Builder::new().name("warren-read".to_owned());
            threads.push(builder.spawn(serve)?);
        }
        Ok(Self {
            files: Arc::clone(files),
            queues: queues.try_into().ok(),
            threads,
            gauges,
        })
    }

    /// Queues operations for the threads. The log has few operations in flight, which bounds the
    /// queues. The caller must unpark the returned threads.
    #[must_use]
    pub(crate) fn queue(&self, ops: &mut Vec<Op>) -> [Option<Thread>; 3] {
        let mut given = [const { None }; 3];
        let Some(queues) = &self.queues else {
            ops.clear();
            return given;
        };
        for op in ops.drain(..) {
            if let Op::Read {
                file,
                offset,
                len,
                token,
            } = op
            {
                let range = (file, offset, len as usize);
                self.files.scheduler.read(token, range, &mut given[2]);
                continue;
            }
            let queue = usize::from(op.queue() != Queue::Log);
            // Sending fails only if the thread has panicked, which ends the process.
            let _ = queues[queue].send(op);
            given[queue].get_or_insert_with(|| self.threads[queue].thread().clone());
        }
        given
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.queues = None;
        self.files.scheduler.stop();
        self.threads.iter().for_each(|it| it.thread().unpark());
        let own = std::thread::current().id();
        for thread in self.threads.drain(..) {
            if thread.thread().id() != own {
                let _ = thread.join();
            }
        }
    }
}

/// The main loop of a disk thread. It parks immediately if its queue is empty. The channel's `recv`
/// would first yield a few times, and on a busy machine each yield delays the thread's next
/// operation.
fn serve(ops: &Receiver<Op>, files: &Files, clock: &Clock, gauges: &Gauges, complete: &Complete) {
    loop {
        match ops.try_recv() {
            Ok(op) if op.queue() == Queue::Log => {
                let began = clock.mono();
                gauges.log_since.store(began.0.max(1), Ordering::Relaxed);
                let completion = files.perform(op, clock, gauges);
                gauges
                    .log_micros
                    .store(clock.mono().micros_since(began), Ordering::Relaxed);
                gauges.log_since.store(0, Ordering::Relaxed);
                complete(completion);
            }
            Ok(op) => complete(files.perform(op, clock, gauges)),
            Err(TryRecvError::Empty) => std::thread::park(),
            Err(TryRecvError::Disconnected) => return,
        }
    }
}

impl RecoveryDisk for &Files {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        // The previous process may have crashed before it synced the directory.
        self.sync_directory().map_err(|error| disk_error(&error))?;
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(|error| disk_error(&error))? {
            let entry = entry.map_err(|error| disk_error(&error))?;
            let name = entry.file_name();
            let Some(file) = name.to_str().and_then(FileName::parse) else {
                continue;
            };
            let metadata = entry.metadata().map_err(|error| disk_error(&error))?;
            files.push((file, metadata.len()));
        }
        files.sort_unstable();
        Ok(files)
    }

    fn read(&mut self, file: FileName, offset: u64, len: usize) -> Result<Bytes, DiskError> {
        let read = self.read_up_to(file, offset, len);
        read.map_err(|error| disk_error(&error))
    }

    fn write(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let opened = options.open(self.path(file));
        let written = opened.and_then(|file| file.write_all_at(bytes, offset));
        written.map_err(|error| disk_error(&error))
    }

    fn sync(&mut self, file: FileName) -> Result<(), DiskError> {
        let synced = self.file(file).and_then(|file| file.sync_all());
        let synced = synced.and_then(|()| self.sync_directory());
        synced.map_err(|error| disk_error(&error))
    }

    fn truncate(&mut self, file: FileName, len: u64) -> Result<(), DiskError> {
        let cut = self.file(file).and_then(|file| {
            if file.metadata()?.len() > len {
                file.set_len(len)?;
            }
            file.sync_all()
        });
        cut.map_err(|error| disk_error(&error))
    }

    fn remove(&mut self, file: FileName) -> Result<(), DiskError> {
        self.remove_file(file).map_err(|error| disk_error(&error))
    }
}

fn disk_error(error: &io::Error) -> DiskError {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskError::Full,
        _ => DiskError::Io(error.to_string()),
    }
}

fn is_main_log(name: FileName) -> bool {
    matches!(name, FileName::Segment(id) if !id.is_compacted())
}
