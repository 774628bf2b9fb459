//! A helper for locking mutexes.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks that are never held across a panic's path can be taken over when poisoned: what they
/// guard is changed in single steps.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
