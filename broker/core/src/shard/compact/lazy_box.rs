//! A box that is allocated by the first write.
//!
//! It behaves like a plain field, so code that ignores the laziness is still correct. Code that
//! runs for every queue uses [`LazyBox::allocated_mut`] to avoid the allocation.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

/// A type whose default value can be read without creating one.
pub(crate) trait Empty: Default + 'static {
    /// It must equal the default value.
    const EMPTY: &'static Self;
}

impl<K: 'static, V: 'static> Empty for BTreeMap<K, V> {
    const EMPTY: &'static Self = &Self::new();
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LazyBox<T>(Option<Box<T>>);

impl<T> LazyBox<T> {
    #[inline(always)]
    pub(crate) fn allocated(&self) -> Option<&T> {
        self.0.as_deref()
    }

    #[inline(always)]
    pub(crate) fn allocated_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Returns to the default value if the current one is equivalent to it.
    #[inline]
    pub(crate) fn free_if(&mut self, is_empty: impl FnOnce(&T) -> bool) {
        if self.allocated().is_some_and(is_empty) {
            self.0 = None;
        }
    }
}

impl<T: Empty> Deref for LazyBox<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        self.allocated().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for LazyBox<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_with(allocate)
    }
}

#[cold]
#[inline(never)]
fn allocate<T: Default>() -> Box<T> {
    Box::default()
}
