//! Memory that is aligned for direct I/O.

use std::io;
use std::ops::{Deref, DerefMut};

/// The alignment of the memory, file offset and length of a direct write.
pub const BLOCK_BYTES: usize = 4096;

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The start of the buffer has ordinary pages, so that small writes keep little memory resident.
const SMALL_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = SMALL_BYTES + HUGE_PAGE_BYTES;
/// The mapping has space to align the huge page. Its unused parts are never resident.
const MAPPED_BYTES: usize = BUFFER_BYTES + HUGE_PAGE_BYTES;

/// About 2 MiB of memory that is initially zero, and whose start and length are multiples of
/// [`BLOCK_BYTES`].
///
/// Most of it is one huge page, if the system provides those. A virtual disk takes up to half as
/// long again to write from scattered pages.
#[derive(Debug)]
pub struct BlockBuffer {
    mapping: *mut libc::c_void,
    start: *mut u8,
}

// SAFETY: the buffer owns its mapping, which any thread may use and unmap.
unsafe impl Send for BlockBuffer {}

impl BlockBuffer {
    /// # Errors
    /// If the process cannot map more memory.
    pub fn new() -> io::Result<Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
        // SAFETY: the system chooses an unused address.
        let mapping =
            unsafe { libc::mmap(std::ptr::null_mut(), MAPPED_BYTES, access, flags, -1, 0) };
        if mapping == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let huge = (mapping.addr() + SMALL_BYTES).next_multiple_of(HUGE_PAGE_BYTES);
        // SAFETY: the range lies within the mapping. After a failure, it has ordinary pages.
        #[cfg(target_os = "linux")]
        unsafe {
            libc::madvise(
                mapping.with_addr(huge),
                HUGE_PAGE_BYTES,
                libc::MADV_HUGEPAGE,
            );
        }
        let start = mapping.with_addr(huge - SMALL_BYTES).cast();
        Ok(Self { mapping, start })
    }
}

impl Deref for BlockBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: these bytes lie within the mapping, which the system has filled with zeros.
        unsafe { std::slice::from_raw_parts(self.start, BUFFER_BYTES) }
    }
}

impl DerefMut for BlockBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: these bytes lie within the mapping, and only this buffer refers to them.
        unsafe { std::slice::from_raw_parts_mut(self.start, BUFFER_BYTES) }
    }
}

impl Drop for BlockBuffer {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range, and no slice of it outlives the buffer.
        unsafe { libc::munmap(self.mapping, MAPPED_BYTES) };
    }
}
