//! The fallbacks for systems other than Linux.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::path::Path;
use std::time::Duration;

use rustix::time::ClockId;

use crate::read_clock;

/// The time since the machine started. On macOS it includes the time for which the machine slept.
#[must_use]
pub fn since_boot() -> Duration {
    read_clock(ClockId::Monotonic)
}

/// Writes the whole file to its disk. On macOS this does not flush the disk's cache.
///
/// # Errors
/// If the write fails.
pub fn write_back(file: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Ok(rustix::fs::fsync(file)?)
}

/// Does nothing, so the next sync writes the range.
///
/// # Errors
/// Never. The Linux call can fail.
pub fn start_write_back(_file: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because macOS lacks `posix_fadvise`.
pub fn disable_read_ahead(_file: &File) {}

/// Does nothing, because macOS lacks `posix_fadvise`.
pub fn start_read(_file: &File, _offset: u64, _len: u64) {}

/// POSIX has no direct I/O, so the caller has to write through the page cache.
#[must_use]
pub fn open_direct(_path: &Path) -> Option<File> {
    None
}

/// macOS lacks `posix_fallocate`, so the caller has to write zeros.
///
/// # Errors
/// Always, with `Unsupported`.
pub fn allocate(_file: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// POSIX has no such timeout. Keep-alive probes end a dead connection, though later.
///
/// # Errors
/// If the socket is closed.
pub fn set_unacknowledged_timeout(socket: impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_keepalive(socket, true)?)
}

/// POSIX cannot tell whether TCP is resending lost packets.
#[must_use]
pub fn is_retransmitting(_socket: RawFd) -> bool {
    false
}

/// Always zero, because POSIX does not reveal acknowledgements.
#[must_use]
pub fn unacknowledged_for(_socket: impl AsFd) -> Duration {
    Duration::ZERO
}

/// POSIX cannot tell whether the kernel holds unsent bytes.
pub fn has_unsent_bytes(_socket: impl AsFd) -> bool {
    false
}

/// The number of file descriptors that this process has open.
#[must_use]
pub fn open_descriptors() -> Option<u64> {
    Some(fs::read_dir("/dev/fd").ok()?.count() as u64)
}

/// Does nothing, because the nice value of POSIX applies to the whole process.
pub fn lower_priority() {}

/// A timer with a resolution of a millisecond.
#[derive(Debug)]
pub struct Timer;

impl Timer {
    /// # Errors
    /// Never. The Linux timer can fail.
    pub fn new() -> io::Result<Self> {
        Ok(Self)
    }

    /// Waits for at least `nanoseconds`. The wait may be cancelled.
    ///
    /// # Errors
    /// Never. The Linux timer can fail.
    pub async fn wait(&mut self, nanoseconds: u64) -> io::Result<()> {
        tokio::time::sleep(Duration::from_nanos(nanoseconds)).await;
        Ok(())
    }
}
