//! Wraps the C library's allocator, and returns the pages of large surplus allocations to the
//! system as they are freed.
//!
//! Otherwise `malloc_trim` would return all memory of a message burst at once. It locks the
//! allocator meanwhile, for up to 40 ms per quarter of a gigabyte.
//!
//! A separate thread returns the pages, because the kernel makes it wait for every core that the
//! process runs on. That takes milliseconds if a hypervisor has descheduled one of them.
//!
//! The wrapper also estimates the bytes in use, because the C library can report them only by
//! walking its free lists while it blocks allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use crossbeam::queue::ArrayQueue;

/// The minimum size of a large allocation. Those contain whole pages, and are infrequent.
const LARGE_BYTES: usize = 16 * 1024;
/// This many bytes of freed large allocations keep their pages, so that they can be reused.
const SPARE_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of bytes that wait for the thread. Above it, the caller releases the pages.
const WAITING_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The thread collects allocations for this long, so that it is not woken for each one.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The end of each heap may keep this much free memory. It covers the buffers of one turn.
const HEAP_END_BYTES: usize = 4 * 1024 * 1024;
/// One in this many small allocations is counted, so that threads rarely write to the counter.
const SAMPLE: usize = 64;

/// The allocator of this process, once it is started.
static STARTED: OnceLock<&'static Allocator> = OnceLock::new();

/// An estimate of the heap memory in use, or `None` if no [`Allocator`] was started.
pub fn heap_bytes() -> Option<u64> {
    STARTED.get().map(|it| it.used_bytes())
}

#[derive(Debug)]
pub struct Allocator {
    /// The sum of the [`weight`] of all allocations.
    used: AtomicUsize,
    /// The bytes of large allocations that were freed and not reused yet.
    spare: AtomicUsize,
    /// Only a node starts it, because a command exits soon.
    releaser: OnceLock<Releaser>,
}

/// The thread that releases pages, and its queue. Adding to the queue allocates nothing.
#[derive(Debug)]
struct Releaser {
    thread: Thread,
    waiting: ArrayQueue<Surplus>,
    waiting_bytes: AtomicUsize,
}

/// An allocation of the system allocator that is no longer used, but is not freed yet.
#[derive(Debug)]
struct Surplus(*mut u8, Layout);

// SAFETY: nothing else refers to the allocation, and any thread may free it.
unsafe impl Send for Surplus {}

impl Surplus {
    /// Returns its whole pages to the system, and frees it.
    fn release(self) {
        let Self(allocation, layout) = self;
        if let Some(page) = page_bytes() {
            let (first, len) = pages(allocation.addr(), layout.size(), page);
            // SAFETY: the pages lie within the allocation. The allocator's metadata lies outside
            // it, or is written after this call. If the call fails, the pages are unchanged.
            unsafe { libc::madvise(allocation.with_addr(first).cast(), len, libc::MADV_DONTNEED) };
        }
        // SAFETY: it was allocated with this layout, and nothing else refers to it.
        unsafe { System.dealloc(allocation, layout) }
    }
}

impl Releaser {
    fn new(thread: Thread) -> Self {
        Self {
            thread,
            waiting: ArrayQueue::new(WAITING_BYTES_MAX / LARGE_BYTES),
            waiting_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the allocation if the queue is full.
    fn take(&self, allocation: Surplus) -> Result<(), Surplus> {
        let bytes = allocation.1.size();
        let taken = match self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) {
            before if before.saturating_add(bytes) > WAITING_BYTES_MAX => Err(allocation),
            _ => self.waiting.push(allocation),
        };
        match taken {
            Ok(()) => self.thread.unpark(),
            Err(_) => _ = self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed),
        }
        taken
    }

    fn release_all(&self) {
        while let Some(allocation) = self.waiting.pop() {
            let bytes = allocation.1.size();
            allocation.release();
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Allocator {
    #[expect(clippy::new_without_default, reason = "only a static is built from it")]
    pub const fn new() -> Self {
        Self {
            used: AtomicUsize::new(0),
            spare: AtomicUsize::new(0),
            releaser: OnceLock::new(),
        }
    }

    /// Starts the thread that releases pages. Call this once. The thread has normal priority,
    /// because other threads wait for the allocator's lock while it frees memory.
    pub fn start(&'static self) -> std::io::Result<()> {
        raise_trim_threshold();
        let named = thread::Builder::new().name("warren-pages".to_owned());
        let started = named.spawn(|| {
            let releaser = self.releaser.wait();
            loop {
                releaser.release_all();
                thread::park();
                thread::sleep(BATCH_DELAY);
            }
        })?;
        let releaser = Releaser::new(started.thread().clone());
        self.releaser.get_or_init(|| releaser);
        STARTED.get_or_init(|| self);
        Ok(())
    }

    /// An estimate of the heap memory in use.
    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed) as u64
    }

    #[inline]
    fn count(&self, allocation: *mut u8, bytes: usize) -> *mut u8 {
        let weight = weight(allocation as usize, bytes);
        if weight > 0 && !allocation.is_null() {
            self.used.fetch_add(weight, Ordering::Relaxed);
        }
        allocation
    }

    #[inline]
    fn uncount(&self, allocation: *mut u8, bytes: usize) {
        let weight = weight(allocation as usize, bytes);
        if weight > 0 {
            self.used.fetch_sub(weight, Ordering::Relaxed);
        }
    }

    #[cold]
    fn release(&self, allocation: Surplus) {
        let taken = match self.releaser.get() {
            Some(releaser) => releaser.take(allocation),
            None => Err(allocation),
        };
        taken.unwrap_or_else(Surplus::release);
    }

    /// Records that an allocation has grown from `before` to `bytes`.
    #[inline]
    fn taken(&self, before: usize, bytes: usize) {
        let large = |bytes| if bytes >= LARGE_BYTES { bytes } else { 0 };
        let more = large(bytes).saturating_sub(large(before));
        if more > 0 {
            // A race makes the value slightly inexact, which is harmless.
            let spare = self.spare.load(Ordering::Relaxed);
            self.spare
                .store(spare.saturating_sub(more), Ordering::Relaxed);
        }
    }

    /// Whether an allocation of this size should release its pages when it is freed.
    #[inline]
    fn is_surplus(&self, bytes: usize) -> bool {
        if bytes < LARGE_BYTES {
            return false;
        }
        let spare = self.spare.load(Ordering::Relaxed);
        let is_surplus = spare >= SPARE_BYTES;
        if !is_surplus {
            self.spare.store(spare + bytes, Ordering::Relaxed);
        }
        is_surplus
    }
}

/// The bytes that an allocation stands for, or 0 if it is not counted. The address selects the
/// sample, so freeing subtracts exactly what allocating has added, and the estimate cannot drift.
#[inline]
fn weight(address: usize, bytes: usize) -> usize {
    if bytes >= LARGE_BYTES {
        bytes
    } else if (address as u32 >> 4).wrapping_mul(0x9e37_79b9) > u32::MAX / SAMPLE as u32 {
        0
    } else {
        // glibc adds a header of 8 bytes, and rounds up.
        (bytes + 8).next_multiple_of(16).max(32) * SAMPLE
    }
}

/// Keeps glibc from shrinking a heap after each batch of messages, and growing it for the next one.
///
/// Its threshold is twice the largest mapped allocation that has been freed. Setting the threshold
/// with `mallopt` would end that adaptation, which large messages need.
fn raise_trim_threshold() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(
        HEAP_END_BYTES / 2,
    )));
}

/// Releases the pages at the end of the calling thread's heap, before that thread exits.
///
/// `malloc_trim` skips the ends of thread heaps, and only the next thread that gets the heap would
/// reuse them. Allocating them reaches these pages and touches almost no memory.
pub(crate) fn leave_heap() {
    /// The size of a thread heap in the C library.
    const HEAP_BYTES: usize = 64 << 20;
    const CHUNK: Layout = Layout::new::<[u8; 1 << 20]>();
    // SAFETY: the size is not 0.
    let taken = std::iter::repeat_with(|| unsafe { System.alloc(CHUNK) });
    let taken = taken.take(HEAP_BYTES / CHUNK.size());
    let allocations = Vec::from_iter(taken.take_while(|it| !it.is_null()));
    for allocation in allocations {
        Surplus(allocation, CHUNK).release();
    }
}

/// The start and the length of the whole pages within `bytes` bytes from `start`.
fn pages(start: usize, bytes: usize, page: usize) -> (usize, usize) {
    let first = start.next_multiple_of(page);
    let end = (start + bytes) / page * page;
    (first, end.saturating_sub(first))
}

/// The page size: 4 KiB, or 16 or 64 KiB on some ARM machines.
fn page_bytes() -> Option<usize> {
    // SAFETY: sysconf reads a constant of the system.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}

// SAFETY: every call goes to the system allocator. Pages are released only from allocations that
// are about to be freed.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.taken(0, layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        self.count(unsafe { System.alloc(layout) }, layout.size())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        self.taken(0, layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        self.count(unsafe { System.alloc_zeroed(layout) }, layout.size())
    }

    #[inline]
    unsafe fn dealloc(&self, allocation: *mut u8, layout: Layout) {
        self.uncount(allocation, layout.size());
        if self.is_surplus(layout.size()) {
            return self.release(Surplus(allocation, layout));
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { System.dealloc(allocation, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, allocation: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        self.taken(layout.size(), new_size);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        let moved = unsafe { System.realloc(allocation, layout, new_size) };
        if !moved.is_null() {
            self.uncount(allocation, layout.size());
        }
        self.count(moved, new_size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a test in its own process, because other tests change the C library's heap too.
    /// Returns false in that process.
    #[cfg(target_env = "gnu")]
    fn has_passed_alone(test: &str) -> bool {
        let arguments = ["--exact", &format!("allocator::tests::{test}")];
        if std::env::args().skip(1).eq(arguments) {
            return false;
        }
        let mut alone = std::process::Command::new(std::env::current_exe().expect("is there"));
        let output = alone.args(arguments).output().expect("runs").stdout;
        let output = String::from_utf8_lossy(&output);
        assert!(output.contains(" 1 passed"), "{output}");
        true
    }

    #[test]
    fn only_whole_pages_are_released() {
        assert_eq!(pages(4096, 8192, 4096), (4096, 8192));
        assert_eq!(pages(4112, 8192, 4096), (8192, 4096));
        assert_eq!(pages(4112, 4096, 4096), (8192, 0));
        assert_eq!(pages(4096, 32_768, 16_384), (16_384, 16_384));
    }

    #[test]
    fn reused_allocations_keep_their_pages() {
        let allocator = Allocator::new();
        let allocations = SPARE_BYTES / LARGE_BYTES;
        assert!((0..allocations).all(|_| !allocator.is_surplus(LARGE_BYTES)));
        assert!(allocator.is_surplus(LARGE_BYTES));
        allocator.taken(LARGE_BYTES - 1, LARGE_BYTES);
        assert!(!allocator.is_surplus(LARGE_BYTES));
        assert!(!allocator.is_surplus(LARGE_BYTES - 1));
    }

    #[test]
    #[cfg(target_env = "gnu")]
    fn buffers_of_repeated_batches_cause_no_further_page_faults() {
        if has_passed_alone("buffers_of_repeated_batches_cause_no_further_page_faults") {
            return;
        }
        // SAFETY: all zeros are a valid `rusage`, and the call writes only to it.
        let faults = || unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            assert_eq!(libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage), 0);
            usage.ru_minflt
        };
        raise_trim_threshold();
        let before = faults();
        for _ in 0..200 {
            std::hint::black_box([(); 4].map(|()| vec![1_u8; 256 << 10]));
        }
        // One batch has 256 pages.
        assert!(faults() - before < 20 * 256);
    }

    #[test]
    fn sampled_weights_estimate_the_heap_within_five_percent() {
        for chunk in (32..1024).step_by(16) {
            let addresses = (0..50_000).map(|it| 0x7f00_0010 + it * chunk);
            let estimate: usize = addresses.map(|it| weight(it, chunk - 8)).sum();
            assert!(estimate.abs_diff(50_000 * chunk) < 2500 * chunk, "{chunk}");
        }
    }

    #[test]
    fn used_bytes_return_to_zero_after_everything_is_freed() {
        let allocator = Allocator::new();
        let layout = |bytes| Layout::array::<u8>(bytes).expect("is small");
        // SAFETY: no size is 0, and each allocation is passed on with its current layout.
        unsafe {
            let grown = |it| allocator.realloc(allocator.alloc(layout(it)), layout(it), it * 20);
            let allocations = Vec::from_iter((1..1000).map(|it| (grown(it), layout(it * 20))));
            assert!(allocator.used_bytes() > 3 << 20);
            for (allocation, layout) in allocations {
                allocator.dealloc(allocation, layout);
            }
        }
        assert_eq!(allocator.used_bytes(), 0);
    }

    fn allocation(bytes: usize) -> Surplus {
        let layout = Layout::array::<u8>(bytes).expect("is small");
        // SAFETY: the size is not 0.
        let allocation = unsafe { System.alloc(layout) };
        assert!(!allocation.is_null());
        Surplus(allocation, layout)
    }

    #[cfg(target_env = "gnu")]
    #[test]
    fn the_end_of_a_threads_heap_goes_back() {
        const BYTES: usize = 8 << 20;
        if has_passed_alone("the_end_of_a_threads_heap_goes_back") {
            return;
        }
        let resident = || warren_platform::memory::resident_bytes().expect("is known") as usize;
        let listing = thread::spawn(move || {
            // The first allocation gets its own mapping, and makes the library keep the second one.
            for _ in 0..2 {
                drop(std::hint::black_box(vec![1_u8; BYTES]));
            }
            warren_platform::memory::trim(0);
            let before = resident();
            leave_heap();
            before.saturating_sub(resident())
        });
        let gone = listing.join().expect("does not panic");
        assert!(gone > BYTES / 2, "{gone} bytes");
    }

    #[test]
    fn queue_of_the_releasing_thread_is_limited() {
        let releaser = Releaser::new(thread::current());
        let is_taken = |bytes| {
            let taken = releaser.take(allocation(bytes));
            taken.map_err(Surplus::release).is_ok()
        };
        assert!(is_taken(WAITING_BYTES_MAX - LARGE_BYTES));
        assert!(!is_taken(LARGE_BYTES + 1));
        assert!(is_taken(LARGE_BYTES));
        assert!(!is_taken(LARGE_BYTES));
        releaser.release_all();
        assert!(is_taken(WAITING_BYTES_MAX));
        releaser.release_all();
    }

    #[test]
    fn releasing_thread_is_woken_for_a_new_allocation() {
        static ALLOCATOR: Allocator = Allocator::new();
        ALLOCATOR.start().expect("starts");
        let releaser = ALLOCATOR.releaser.get().expect("is started");
        let until = std::time::Instant::now() + Duration::from_secs(60);
        for _ in 0..3 {
            releaser.take(allocation(LARGE_BYTES)).expect("has room");
            while releaser.waiting_bytes.load(Ordering::Relaxed) > 0 {
                assert!(std::time::Instant::now() < until, "the piece still waits");
                thread::yield_now();
            }
        }
    }
}
