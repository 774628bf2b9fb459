//! The Linux implementations.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::{BLOCK_BYTES, portable, read_clock};

/// The time since the machine started, including the time for which it was suspended.
#[must_use]
pub fn since_boot() -> Duration {
    read_clock(ClockId::Boottime)
}

/// Writes a range of a file to its disk and waits for that. The range is not yet durable.
///
/// # Errors
/// If the write fails.
pub fn write_back(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let (offset, len) = (offset.cast_signed(), len.cast_signed());
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes an open descriptor and numbers.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        // Some sandboxes and emulators lack the call.
        error if error.kind() == io::ErrorKind::Unsupported => portable::write_back(file, 0, 0),
        error => Err(error),
    }
}

/// Starts writing a range of a file to its disk, so that a later sync has less to wait for.
///
/// # Errors
/// If the write fails.
pub fn start_write_back(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let (offset, len) = (offset.cast_signed(), len.cast_signed());
    let flags = libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the call takes an open descriptor and numbers.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        error => Err(error),
    }
}

/// Makes reads of this descriptor fetch only the requested bytes. It is only advice.
pub fn disable_read_ahead(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::Random);
}

/// Starts reading a range of a file into the page cache. It is only advice.
pub fn start_read(file: &File, offset: u64, len: u64) {
    let len = std::num::NonZeroU64::new(len.max(1));
    let _ = rustix::fs::fadvise(file, offset, len, rustix::fs::Advice::WillNeed);
}

/// Opens a file for writes that bypass the page cache and are aligned to [`BLOCK_BYTES`].
///
/// Returns `None` if that fails, or if the file system is neither ext4 nor XFS. Those two are known
/// to keep ordinary reads of the file consistent with such writes.
#[must_use]
pub fn open_direct(path: &Path) -> Option<File> {
    const EXT4: i128 = 0xef53;
    const XFS: i128 = 0x5846_5342;
    // The types of the fields differ between architectures.
    let system = rustix::fs::statfs(path).ok()?;
    let is_known = matches!(i128::from(system.f_type), EXT4 | XFS);
    if !is_known || i128::from(system.f_bsize) > BLOCK_BYTES as i128 {
        return None;
    }
    let mut options = File::options();
    options.write(true).custom_flags(libc::O_DIRECT);
    options.open(path).ok()
}

/// Reserves disk space for a range of a file without writing it. The range reads as zeros.
///
/// # Errors
/// If the disk is full, or with `Unsupported` if the file system cannot do this.
pub fn allocate(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let flags = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(file, flags, offset, len).map_err(|errno| match errno {
        rustix::io::Errno::OPNOTSUPP => io::ErrorKind::Unsupported.into(),
        errno => errno.into(),
    })
}

/// Ends a TCP connection whose sent bytes stay unacknowledged for `timeout`.
///
/// # Errors
/// If the socket is closed.
pub fn set_unacknowledged_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, millis)?)
}

/// Whether TCP has resent bytes after a timeout, and still has no acknowledgement for them. A peer
/// that only reads slowly does not cause that.
#[must_use]
pub fn is_retransmitting(socket: RawFd) -> bool {
    // `tcp_info` begins with three bytes: `tcpi_state`, `tcpi_ca_state` and `tcpi_retransmits`.
    let mut info = [0_u8; 3];
    let mut len: libc::socklen_t = 3;
    let out = info.as_mut_ptr().cast();
    // SAFETY: the call writes at most `len` bytes, and fails for an invalid descriptor.
    unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, out, &raw mut len) };
    info[2] > 0
}

/// For how long a TCP peer has not acknowledged anything, if TCP is resending bytes to it.
#[must_use]
pub fn unacknowledged_for(socket: impl AsFd) -> Duration {
    // `tcpi_last_ack_recv` is the fifteenth word of `tcp_info`.
    let mut info = [0_u32; 15];
    let (socket, mut len) = (
        socket.as_fd().as_raw_fd(),
        size_of_val(&info) as libc::socklen_t,
    );
    let out = info.as_mut_ptr().cast();
    // SAFETY: the descriptor is open, and the call writes at most `len` bytes.
    unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, out, &raw mut len) };
    let [_, _, retransmits, _] = info[0].to_ne_bytes();
    Duration::from_millis(if retransmits > 0 { info[14].into() } else { 0 })
}

/// Whether the kernel holds bytes that it could not send, because the TCP peer's window is full.
pub fn has_unsent_bytes(socket: impl AsFd) -> bool {
    let (socket, mut bytes): (_, libc::c_int) = (socket.as_fd().as_raw_fd(), 0);
    // SAFETY: the descriptor is open, and the call writes one integer.
    unsafe { libc::ioctl(socket, libc::SIOCOUTQNSD as libc::Ioctl, &raw mut bytes) };
    bytes > 0
}

/// The number of file descriptors that this process has open.
#[must_use]
pub fn open_descriptors() -> Option<u64> {
    // Since Linux 6.2 the directory's size is that number, which saves listing thousands.
    let size = fs::metadata("/proc/self/fd").map_or(0, |it| it.len());
    (size > 0)
        .then_some(size)
        .or_else(portable::open_descriptors)
}

/// Lowers the priority of the calling thread, if the system allows that.
///
/// Since Linux 6.12, a time slice above the usual 3 ms lets a waking thread take the CPU at once.
pub fn lower_priority() {
    const NICE: i32 = 10;
    const SLICE_NANOS: u64 = 4_000_000;
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_BATCH as u32,
        sched_flags: 0,
        sched_nice: NICE,
        sched_priority: 0,
        sched_runtime: SLICE_NANOS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the call reads `size` bytes of `attributes`, and changes only the calling thread.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// A timer with the resolution of the kernel's clock.
#[derive(Debug)]
pub struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    /// # Errors
    /// If the process has no file descriptor left.
    pub fn new() -> io::Result<Self> {
        let timer = timerfd_create(
            TimerfdClockId::Monotonic,
            TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
        )?;
        // SAFETY: the descriptor is open and owned, and is never replaced.
        let timer = unsafe { AsyncFd::register(timer) };
        Ok(Self(timer.map_err(|error| error.into_parts().1)?))
    }

    /// Waits for `nanoseconds`. The wait may be cancelled.
    ///
    /// # Errors
    /// If the runtime is shutting down.
    pub async fn wait(&mut self, nanoseconds: u64) -> io::Result<()> {
        // Zero would disarm the timer.
        let time = Duration::from_nanos(nanoseconds.max(1));
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: time.try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &setting)?;
        let read = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0; 8])?);
        self.0.async_io(Interest::READABLE, read).await.map(drop)
    }
}
