//! The one buffer of a thread for what it reads and encrypts: an idle connection holds none, and
//! a second one would push the first out of the processor's cache.
//!
//! Always holds: nobody relies on what it contains, which is what any connection left there.

use std::cell::Cell;

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Lends it, as long as its last user made it.
pub(super) fn with<R>(work: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    let mut buffer = BUFFER.take();
    let result = work(&mut buffer);
    BUFFER.set(buffer);
    result
}
