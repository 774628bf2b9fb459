//! Stores values under small numbers. It grows by pages, so growth copies few values, and it frees
//! a page together with its last value.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

const PAGE_SLOTS: u32 = u64::BITS;

#[derive(Debug, Default)]
struct Page<T> {
    values: Vec<T>,
    /// One bit per slot.
    used: u64,
}

#[derive(Debug, Default)]
pub(super) struct Slab<T> {
    pages: Vec<Page<T>>,
    /// The pages that have a free slot. The first is filled first, so that later ones can empty.
    open: BTreeSet<u32>,
}

impl<T: Default> Slab<T> {
    pub(super) fn insert(&mut self, value: T) -> u32 {
        let number = self.open.first().copied().unwrap_or_else(|| {
            let number = self.pages.len() as u32;
            self.pages.push(Page::default());
            self.open.insert(number);
            number
        });
        let page = &mut self.pages[number as usize];
        let at = page.used.trailing_ones();
        page.used |= 1 << at;
        match page.values.get_mut(at as usize) {
            Some(free) => *free = value,
            None => page.values.push(value),
        }
        if page.used == u64::MAX {
            self.open.remove(&number);
        }
        number * PAGE_SLOTS + at
    }

    pub(super) fn contains(&self, slot: u32) -> bool {
        let page = self.pages.get((slot / PAGE_SLOTS) as usize);
        page.is_some_and(|it| it.used & 1 << (slot % PAGE_SLOTS) != 0)
    }

    pub(super) fn remove(&mut self, slot: u32) {
        self[slot] = T::default();
        let page = &mut self.pages[(slot / PAGE_SLOTS) as usize];
        if page.used == u64::MAX {
            self.open.insert(slot / PAGE_SLOTS);
        }
        page.used &= !(1 << (slot % PAGE_SLOTS));
        if page.used == 0 {
            page.values = Vec::new();
        }
    }
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        &self.pages[(slot / PAGE_SLOTS) as usize].values[(slot % PAGE_SLOTS) as usize]
    }
}

impl<T> IndexMut<u32> for Slab<T> {
    fn index_mut(&mut self, slot: u32) -> &mut T {
        &mut self.pages[(slot / PAGE_SLOTS) as usize].values[(slot % PAGE_SLOTS) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_slots_are_reused_and_empty_pages_are_freed() {
        let mut slab = Slab::<u32>::default();
        assert!((0..200).all(|value| slab.insert(value) == value));
        (60..130).for_each(|slot| slab.remove(slot));
        assert_eq!(slab.pages[1].values.capacity(), 0);
        assert!((60..130).all(|value| slab.insert(value) == value));
        assert!((0..200).all(|slot| slab[slot] == slot));
    }
}
