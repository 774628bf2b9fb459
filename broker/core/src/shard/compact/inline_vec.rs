//! A vector that stores a single item without allocating.
//!
//! Unlike a `SmallVec`, it has no separate length, so it is no larger than a `Vec` for items of up
//! to 16 bytes.

use std::ops::{Deref, DerefMut};
use std::{mem, slice};

#[derive(Clone, Debug)]
pub(crate) enum InlineVec<T> {
    One(T),
    /// Any number of items. An allocation stays in use, so that a busy queue does not repeat it.
    Heap(Vec<T>),
}

impl<T> Default for InlineVec<T> {
    fn default() -> Self {
        Self::Heap(Vec::new())
    }
}

impl<T> From<Vec<T>> for InlineVec<T> {
    fn from(items: Vec<T>) -> Self {
        <[T; 1]>::try_from(items).map_or_else(Self::Heap, |[item]| Self::One(item))
    }
}

impl<T> InlineVec<T> {
    #[inline(always)]
    pub(crate) fn push(&mut self, item: T) {
        match self {
            Self::Heap(items) if items.len() != items.capacity() => items.push(item),
            _ => self.insert(self.len(), item),
        }
    }

    #[inline(never)]
    pub(crate) fn insert(&mut self, at: usize, item: T) {
        let mut items = match mem::take(self) {
            Self::Heap(items) if items.capacity() == 0 => return *self = Self::One(item),
            Self::Heap(items) => items,
            Self::One(first) => {
                let mut items = Vec::with_capacity(4);
                items.push(first);
                items
            }
        };
        items.insert(at, item);
        *self = Self::Heap(items);
    }

    /// Removes all items. The allocation is freed if it has space for more than `kept` items.
    #[inline]
    pub(crate) fn clear(&mut self, kept: usize) {
        match self {
            Self::Heap(items) if items.capacity() <= kept => items.clear(),
            _ => *self = Self::default(),
        }
    }

    /// The vector, for operations that would not change a single item.
    #[inline]
    pub(crate) fn heap_mut(&mut self) -> Option<&mut Vec<T>> {
        match self {
            Self::One(_) => None,
            Self::Heap(items) => Some(items),
        }
    }

    #[cfg(test)]
    pub(crate) fn is_inline(&self) -> bool {
        !matches!(self, Self::Heap(items) if items.capacity() > 0)
    }
}

impl<T> Deref for InlineVec<T> {
    type Target = [T];

    #[inline(always)]
    fn deref(&self) -> &[T] {
        match self {
            Self::One(item) => slice::from_ref(item),
            Self::Heap(items) => items,
        }
    }
}

impl<T> DerefMut for InlineVec<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [T] {
        match self {
            Self::One(item) => slice::from_mut(item),
            Self::Heap(items) => items,
        }
    }
}
