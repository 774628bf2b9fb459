//! Executes a lane's disk operations on real files, with one thread per operation queue.
//!
//! Log writes have their own thread, so slow operations do not delay their sync. A failed write or
//! sync is reported and never retried, because the page cache no longer reflects the disk after a
//! failed sync. Opens and reads that fail for lack of file descriptors or memory are retried. The
//! files that the log writes are opened in advance.
//!
//! `unsafe` is used for one call (`pwritev`).

mod preallocation;

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender, TryRecvError, unbounded};
use warren_cluster_core::lane::WriteTimes;
use warren_cluster_core::latencies::Latencies;
use warren_cluster_core::log::disk::{
    Completion, Data, DiskError, FileName, Op, Queue, RecoveryDisk,
};

use self::preallocation::Preallocator;
use crate::clock::Clock;
use crate::fatal::vital_call;
use crate::files;
use crate::local::log;

/// Files kept open: a read of a backlog goes through its segments one by one.
const OPEN_FILES_MAX: usize = 64;
/// Of these, the newest segments of the log: a write never has to wait for a descriptor.
const OPEN_SEGMENTS_KEPT: u32 = 8;
/// What passes is tried again after this.
const RETRY_PERIOD: Duration = Duration::from_millis(20);
/// Buffers in one `pwritev` (the kernel's limit is 1024).
const BUFFERS_MAX: usize = 1024;

/// Called by a disk thread with what came of an operation.
pub(crate) type Complete = Arc<dyn Fn(Completion) + Send + Sync>;

/// A lane's folder and the files in it that are open.
#[derive(Debug)]
pub(crate) struct Files {
    folder: PathBuf,
    /// The directory itself, to sync it.
    directory: File,
    open: Mutex<Open>,
    preallocator: Preallocator,
}

/// Open files, the oldest first. All threads share them: a removed file is closed everywhere.
#[derive(Debug, Default)]
struct Open {
    files: VecDeque<(FileName, Arc<File>)>,
    /// The newest segment of the log that was made.
    newest: u32,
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

    /// The file was made, and will be written.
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

/// Calls until what is in the way has passed: others have all descriptors or all memory, for now.
/// Of a write or a sync nothing is tried again.
fn patiently<T>(what: FileName, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut tries = 0_u64;
    loop {
        let result = call();
        let passing = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EINTR];
        match result {
            Err(error) if error.raw_os_error().is_some_and(|it| passing.contains(&it)) => {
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

/// What metrics say about the disk.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    pub(crate) syncs: AtomicU64,
    /// When the sync in flight began, in microseconds of the node's clock; 0 when there is none.
    pub(crate) sync_since: AtomicU64,
    /// Of each write of the log with its sync.
    pub(crate) latencies: Mutex<Latencies>,
    pub(crate) written_bytes: AtomicU64,
    /// When the log thread began its running operation, or 0, and how long its last one took.
    log_since: AtomicU64,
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

/// The threads of a disk. They end when it is dropped, after what they have begun.
pub(crate) struct Disk {
    queues: Option<[Sender<Op>; 3]>,
    threads: Vec<JoinHandle<()>>,
    pub(crate) gauges: Arc<Gauges>,
}

impl Files {
    /// Opens a lane's folder, which is made when missing.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        files::make_folder(folder)?;
        let directory = File::open(folder)?;
        Ok(Self {
            folder: folder.to_owned(),
            directory,
            open: Mutex::default(),
            preallocator: Preallocator::default(),
        })
    }

    fn path(&self, file: FileName) -> PathBuf {
        self.folder.join(file.to_string())
    }

    /// What the file system has left for this process, in bytes.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        warren_platform::free_disk_bytes(&self.directory)
    }

    fn opened(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self, name: FileName) -> io::Result<Arc<File>> {
        if let Some(file) = self.opened().find(name) {
            return Ok(file);
        }
        let mut options = OpenOptions::new();
        let made = matches!(name, FileName::CheckpointPart { .. });
        options.read(true).write(true).create(made).truncate(false);
        let file = patiently(name, || options.open(self.path(name)))?;
        let file = Arc::new(file);
        self.opened().keep(name, Arc::clone(&file));
        Ok(file)
    }

    fn close(&self, name: FileName) {
        self.opened().close(name);
    }

    /// Nothing is left of one that fails: on a full disk it would keep what was left.
    fn create(&self, name: FileName, zeroed: u64) -> io::Result<()> {
        self.close(name);
        let created = self.create_filled(name, zeroed);
        if created.is_err() {
            // The failure itself is what counts.
            let _ = fs::remove_file(self.path(name));
        }
        created
    }

    fn create_filled(&self, name: FileName, zeroed: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = patiently(name, || options.open(self.path(name)))?;
        self.preallocator.extend(&file, zeroed)?;
        if matches!(name, FileName::CheckpointPart { .. }) {
            // Of no worth before it is whole, synced and renamed.
            self.opened().made(name, Arc::new(file));
            return Ok(());
        }
        file.sync_all()?;
        log::is_begun(&self.folder)?;
        self.sync_directory()?;
        self.opened().made(name, Arc::new(file));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn read_up_to(&self, name: FileName, offset: u64, len: usize) -> io::Result<Bytes> {
        let file = self.file(name)?;
        let mut bytes = vec![0; len];
        let mut filled = 0;
        while filled < len {
            let rest = &mut bytes[filled..];
            match patiently(name, || file.read_at(rest, offset + filled as u64))? {
                0 => break,
                more => filled += more,
            }
        }
        bytes.truncate(filled);
        Ok(bytes.into())
    }

    fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        // A segment that is used again will be written: it has to be open by then.
        let file = match to {
            FileName::Segment(_) => Some(self.file(from)?),
            _ => None,
        };
        self.close(from);
        self.close(to);
        fs::rename(self.path(from), self.path(to))?;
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
        self.sync_directory()
    }

    fn perform(&self, op: Op, clock: &Clock, gauges: &Gauges) -> Completion {
        let token = op.token();
        let result = match op {
            Op::Create { file, zeroed, .. } => self.create(file, zeroed).map(|()| Data::Done),
            Op::Write {
                file,
                offset,
                buffers,
                sync,
                ..
            } => self
                .write(file, offset, &buffers, sync, clock, gauges)
                .map(|()| Data::Done),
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
        buffers: &[Bytes],
        sync: bool,
        clock: &Clock,
        gauges: &Gauges,
    ) -> io::Result<()> {
        let file = self.file(name)?;
        let began = clock.mono();
        gauges.sync_since.store(began.0.max(1), Ordering::Relaxed);
        let bytes = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        gauges.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut written = write_all_at(&file, buffers, offset);
        if written.is_ok() && sync {
            written = file.sync_data();
            if matches!(name, FileName::Segment(id) if !id.is_compacted()) {
                self.preallocator.record_write(bytes);
            }
            gauges.syncs.fetch_add(1, Ordering::Relaxed);
            crate::peers::lock(&gauges.latencies).add(clock.mono().micros_since(began));
        }
        gauges.sync_since.store(0, Ordering::Relaxed);
        written
    }
}

impl Disk {
    /// Starts the threads; each tells `complete` what came of its operations.
    pub(crate) fn start(files: &Arc<Files>, clock: Clock, complete: &Complete) -> io::Result<Self> {
        let gauges = Arc::new(Gauges::default());
        let mut queues = Vec::new();
        let mut threads = Vec::new();
        for name in ["warren-log", "warren-bulk", "warren-read"] {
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
        Ok(Self {
            queues: queues.try_into().ok(),
            threads,
            gauges,
        })
    }

    /// Hands operations over; what they come to is told to `complete`. The log keeps few of
    /// them going at once, which bounds the queues.
    pub(crate) fn submit(&self, ops: &mut Vec<Op>) {
        let Some(queues) = &self.queues else {
            ops.clear();
            return;
        };
        let mut given = [false; 3];
        for op in ops.drain(..) {
            let queue = match op.queue() {
                Queue::Log => 0,
                Queue::Bulk => 1,
                Queue::Read => 2,
            };
            // A thread that is gone has panicked, which ends the process.
            let _ = queues[queue].send(op);
            given[queue] = true;
        }
        for (thread, given) in self.threads.iter().zip(given) {
            if given {
                thread.thread().unpark();
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.queues = None;
        let own = std::thread::current().id();
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            if thread.thread().id() != own {
                let _ = thread.join();
            }
        }
    }
}

/// Sleeps at once when there is nothing to do. The channel's own `recv` yields a few times first,
/// and on a busy machine each of these forfeits the thread's turn at its next operation.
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
        // The process before may have died ahead of that.
        self.sync_directory().map_err(|error| disk_error(&error))?;
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.folder).map_err(|error| disk_error(&error))? {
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

/// Writes all buffers, one behind the other.
fn write_all_at(file: &File, buffers: &[Bytes], offset: u64) -> io::Result<()> {
    let mut offset = offset;
    let mut rest = buffers;
    // Bytes of the first buffer that are written already.
    let mut skip = 0;
    loop {
        while rest.first().is_some_and(|first| first.len() == skip) {
            rest = &rest[1..];
            skip = 0;
        }
        if rest.is_empty() {
            return Ok(());
        }
        let written = match pwritev(file, rest, skip, offset) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        offset += written as u64;
        let mut left = written + skip;
        while rest.first().is_some_and(|first| first.len() <= left) {
            left -= rest[0].len();
            rest = &rest[1..];
        }
        skip = left;
    }
}

/// One system call: writes some of the buffers, the first one from `skip` on.
fn pwritev(file: &File, buffers: &[Bytes], skip: usize, offset: u64) -> io::Result<usize> {
    let mut vectors: Vec<libc::iovec> = Vec::with_capacity(buffers.len().min(BUFFERS_MAX));
    for (at, buffer) in buffers.iter().take(BUFFERS_MAX).enumerate() {
        let bytes = if at == 0 {
            &buffer[skip..]
        } else {
            &buffer[..]
        };
        vectors.push(libc::iovec {
            iov_base: bytes.as_ptr().cast_mut().cast(),
            iov_len: bytes.len(),
        });
    }
    let count = i32::try_from(vectors.len()).expect("at most BUFFERS_MAX");
    let offset = i64::try_from(offset).map_err(|_| ErrorKind::FileTooLarge)?;
    // SAFETY: each vector points at the bytes of a buffer that lives in `buffers` for the whole
    // call, with its length; `pwritev` only reads through them.
    let written = unsafe { libc::pwritev(file.as_raw_fd(), vectors.as_ptr(), count, offset) };
    usize::try_from(written).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Folder;
    use warren_cluster_core::ids::{SegmentId, ShardId};
    use warren_cluster_core::log::disk::Token;

    const SEGMENT: FileName = FileName::Segment(SegmentId(7));

    struct Bench {
        _folder: Folder,
        files: Arc<Files>,
        disk: Disk,
        done: Receiver<Completion>,
    }

    fn bench(name: &str) -> Bench {
        let folder = Folder::new(name);
        let files = Arc::new(Files::open(&folder.path().join("lane")).expect("opens"));
        let (sender, done) = unbounded();
        let complete: Complete = Arc::new(move |completion| {
            let _ = sender.send(completion);
        });
        let disk = Disk::start(&files, Clock::start(), &complete).expect("threads");
        Bench {
            _folder: folder,
            files,
            disk,
            done,
        }
    }

    impl Bench {
        fn run(&self, op: Op) -> Result<Data, DiskError> {
            let token = op.token();
            self.disk.submit(&mut vec![op]);
            let completion = self.done.recv().expect("answered");
            assert_eq!(completion.token, token);
            completion.result
        }
    }

    #[test]
    fn what_is_written_in_pieces_reads_back() {
        let bench = bench("disk");
        let create = Op::Create {
            file: SEGMENT,
            zeroed: (2 << 20) + 5,
            token: Token(1),
        };
        assert!(matches!(bench.run(create), Ok(Data::Done)));
        let mut buffers: Vec<_> = (0..3000_u32)
            .map(|number| Bytes::copy_from_slice(&number.to_le_bytes()))
            .collect();
        buffers.insert(5, Bytes::new());
        let expected: Vec<u8> = buffers.concat();
        let write = Op::Write {
            file: SEGMENT,
            offset: 4096,
            buffers,
            sync: true,
            token: Token(2),
        };
        assert!(matches!(bench.run(write), Ok(Data::Done)));
        assert_eq!(bench.disk.gauges.syncs.load(Ordering::Relaxed), 1);
        let read = Op::Read {
            file: SEGMENT,
            offset: 4096,
            len: 12_000,
            token: Token(3),
        };
        let Ok(Data::Bytes(bytes)) = bench.run(read) else {
            panic!("reads");
        };
        assert_eq!(bytes, expected);
        let list = (&*bench.files).list().expect("lists");
        assert_eq!(list, [(SEGMENT, (2 << 20) + 5)]);
        let tail = (&*bench.files).read(SEGMENT, (2 << 20) + 1, 100);
        assert_eq!(tail.expect("reads").len(), 4);
    }

    #[test]
    fn a_file_that_finds_no_room_leaves_nothing() {
        let bench = bench("full");
        let path = bench.files.path(SEGMENT);
        std::os::unix::fs::symlink("/dev/full", &path).expect("links");
        let create = Op::Create {
            file: SEGMENT,
            zeroed: 100,
            token: Token(1),
        };
        assert!(matches!(bench.run(create), Err(DiskError::Full)));
        assert!(path.symlink_metadata().is_err());
    }

    #[test]
    fn a_checkpoint_is_renamed_and_a_file_removed_twice() {
        let bench = bench("rename");
        let (shard, number) = (ShardId(3), 9);
        let part = FileName::CheckpointPart { shard, number };
        let whole = FileName::Checkpoint { shard, number };
        let write = Op::Write {
            file: part,
            offset: 0,
            buffers: vec![Bytes::from_static(b"chunk")],
            sync: true,
            token: Token(1),
        };
        assert!(bench.run(write).is_ok());
        let rename = Op::Rename {
            from: part,
            to: whole,
            token: Token(2),
        };
        assert!(bench.run(rename).is_ok());
        assert_eq!((&*bench.files).list().expect("lists"), [(whole, 5)]);
        for token in [3, 4] {
            let remove = Op::Remove {
                file: whole,
                token: Token(token),
            };
            assert!(bench.run(remove).is_ok());
        }
        let read = Op::Read {
            file: whole,
            offset: 0,
            len: 1,
            token: Token(5),
        };
        assert!(matches!(bench.run(read), Err(DiskError::Io(_))));
    }

    #[test]
    fn a_folder_with_a_segment_is_not_marked_as_new() {
        let data = Folder::new("begun");
        log::make(data.path()).expect("makes");
        assert!(log::is_there(data.path()).expect("looks"));
        let files = Files::open(&log::folder(data.path())).expect("opens");
        files.create(SEGMENT, 100).expect("creates");
        assert!(log::is_there(data.path()).expect("looks"));
        files.remove_file(SEGMENT).expect("removes");
        assert!(!log::is_there(data.path()).expect("looks"), "it is lost");
    }

    /// Whoever has used up the descriptors does not stop the log.
    #[test]
    fn a_segment_is_open_before_it_is_written() {
        let bench = bench("open");
        let segment = |number| FileName::Segment(SegmentId(number));
        let create = |file, token| Op::Create {
            file,
            zeroed: 100,
            token: Token(token),
        };
        assert!(bench.run(create(segment(7), 1)).is_ok());
        assert!(bench.run(create(segment(3), 2)).is_ok());
        let rename = Op::Rename {
            from: segment(3),
            to: segment(8),
            token: Token(3),
        };
        assert!(bench.run(rename).is_ok());
        for number in 1..=2 * OPEN_FILES_MAX as u32 {
            let other = FileName::Segment(SegmentId::compacted(number));
            assert!(bench.run(create(other, 10)).is_ok());
        }
        assert_eq!(bench.files.opened().files.len(), OPEN_FILES_MAX);
        for number in [7, 8] {
            let file = segment(number);
            // Only what is open can be written now.
            fs::remove_file(bench.files.path(file)).expect("it is there");
            let write = Op::Write {
                file,
                offset: 0,
                buffers: vec![Bytes::from_static(b"record")],
                sync: true,
                token: Token(11),
            };
            assert!(bench.run(write).is_ok());
        }
    }

    #[test]
    fn a_file_is_cut_and_never_grown() {
        let bench = bench("truncate");
        let create = Op::Create {
            file: SEGMENT,
            zeroed: 100,
            token: Token(1),
        };
        assert!(bench.run(create).is_ok());
        (&*bench.files).truncate(SEGMENT, 40).expect("cuts");
        (&*bench.files).truncate(SEGMENT, 70).expect("leaves it");
        assert_eq!((&*bench.files).list().expect("lists"), [(SEGMENT, 40)]);
        assert!(bench.files.free_bytes().expect("asks") > 0);
    }
}
