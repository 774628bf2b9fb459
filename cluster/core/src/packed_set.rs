//! A persistent sorted set with little overhead per entry, for indexes that have millions of them.
//!
//! It is a B+ tree whose nodes are sized to their contents. The fixed-size nodes of `imbl` are
//! about half empty, which more than doubles the size of an index. Clones share unchanged nodes.
//!
//! In a large set, the cost of an operation is its cache misses. Branches therefore hold keys by
//! value, so neither a search nor the copy of a branch follows a pointer to an entry.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::ops::Range;
use std::slice;
use std::sync::Arc;

use smallvec::SmallVec;

/// Copying a shared branch updates the reference count of each child, so branches are narrow.
const BRANCH_MAX: usize = 16;
/// A leaf grows by this many entries at a time.
const GROWTH: usize = 4;
/// A leaf is compacted whenever its length becomes a multiple of this.
const COMPACTION_ENTRIES: usize = 8;

/// An entry of a [`PackedSet`].
pub trait Entry: Clone + Debug {
    /// Identifies and orders entries. It should be cheap to clone and to compare.
    type Key: Ord + Clone + Debug;

    /// The maximum number of entries per leaf. A change to a shared set clones one leaf.
    const LEAF_MAX: usize = 32;

    fn key(&self) -> Self::Key;

    /// Override this if a part of the key is cheaper to read than the whole.
    #[inline]
    fn compare(&self, key: &Self::Key) -> Ordering {
        self.key().cmp(key)
    }

    /// Lets the entries of a leaf share memory. It must not change their keys.
    fn compact(_leaf: &mut [Self]) {}
}

/// A set in the order of its entries' keys.
#[derive(Clone, Debug)]
pub struct PackedSet<T: Entry> {
    root: Option<Node<T>>,
    len: usize,
}

/// No node is empty, and all leaves have the same depth.
#[derive(Clone, Debug)]
enum Node<T: Entry> {
    Leaf(Arc<Vec<T>>),
    /// A branch rarely changes its length, so it is a single allocation without spare capacity.
    Branch(Arc<[Child<T>]>),
}

#[derive(Clone, Debug)]
struct Child<T: Entry> {
    /// The key of the node's first entry.
    first: T::Key,
    node: Node<T>,
}

/// Yields entries in ascending order.
#[derive(Clone, Debug)]
pub struct Iter<'a, T: Entry> {
    branches: SmallVec<[slice::Iter<'a, Child<T>>; 6]>,
    leaf: slice::Iter<'a, T>,
}

impl<T: Entry> Default for PackedSet<T> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<T: Entry> PackedSet<T> {
    /// Builds a set without any search. The keys must be strictly ascending.
    pub fn from_sorted(entries: impl IntoIterator<Item = T>) -> Self {
        let mut entries = entries.into_iter().peekable();
        let (mut level, mut len) = (Vec::new(), 0);
        while entries.peek().is_some() {
            let mut leaf = Vec::from_iter(entries.by_ref().take(T::LEAF_MAX));
            debug_assert!(leaf.is_sorted_by(|a, b| a.key() < b.key()));
            T::compact(&mut leaf);
            len += leaf.len();
            level.push(Child::new(Node::Leaf(Arc::new(leaf))));
        }
        while level.len() > 1 {
            let branches = level.chunks(BRANCH_MAX).map(|it| Node::Branch(it.into()));
            level = branches.map(Child::new).collect();
        }
        let root = level.pop().map(|it| it.node);
        Self { root, len }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn get(&self, key: &T::Key) -> Option<&T> {
        let entries = self.leaf_for(|it| it <= key)?;
        entries.get(entries.binary_search_by(|it| it.compare(key)).ok()?)
    }

    /// The last entry whose key is at most `key`.
    #[inline]
    pub fn floor(&self, key: &T::Key) -> Option<&T> {
        let entries = self.leaf_for(|it| it <= key)?;
        entries.get(last_index(entries, |it| it.compare(key).is_le())?)
    }

    /// The last entry whose key `is_before` a position. This needs no owned key for the position.
    #[inline]
    pub fn floor_by(&self, is_before: impl Fn(&T::Key) -> bool) -> Option<&T>
    where
        T: AsRef<T::Key>,
    {
        let entries = self.leaf_for(&is_before)?;
        entries.get(last_index(entries, |it| is_before(it.as_ref()))?)
    }

    /// Like [`Self::floor_by`]. The caller must not change the entry's key.
    pub fn floor_mut(&mut self, is_before: impl Fn(&T::Key) -> bool) -> Option<&mut T>
    where
        T: AsRef<T::Key>,
    {
        let mut node = self.root.as_mut()?;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let index = last_index(entries, |it| is_before(it.as_ref()))?;
                    return Some(&mut Arc::make_mut(entries)[index]);
                }
                Node::Branch(children) => {
                    let index = child_for(children, &is_before);
                    node = &mut Arc::make_mut(children)[index].node;
                }
            }
        }
    }

    #[inline]
    fn leaf_for(&self, is_before: impl Fn(&T::Key) -> bool) -> Option<&[T]> {
        let mut node = self.root.as_ref()?;
        loop {
            match node {
                Node::Leaf(entries) => return Some(entries),
                Node::Branch(children) => node = &children[child_for(children, &is_before)].node,
            }
        }
    }

    /// The entries whose keys are at least `key`.
    #[inline]
    pub fn iter_from(&self, key: &T::Key) -> Iter<'_, T> {
        self.seek(Some(key))
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &T> {
        let mut entries = self.seek(None);
        (0..self.len).map(move |_| entries.next().expect("`len` counts the entries"))
    }

    #[inline]
    fn seek(&self, key: Option<&T::Key>) -> Iter<'_, T> {
        let mut iter = Iter {
            branches: SmallVec::new(),
            leaf: [].iter(),
        };
        let mut next = self.root.as_ref();
        while let Some(node) = next.take() {
            match node {
                Node::Leaf(entries) => {
                    let skipped = |key| entries.partition_point(|it| it.compare(key).is_lt());
                    iter.leaf = entries[key.map_or(0, skipped)..].iter();
                }
                Node::Branch(children) => {
                    let index = key.map_or(0, |key| child_for(children, |it| it <= key));
                    iter.branches.push(children[index + 1..].iter());
                    next = Some(&children[index].node);
                }
            }
        }
        iter
    }

    /// Returns the entry with the same key that `entry` has replaced.
    pub fn insert(&mut self, entry: T) -> Option<T> {
        let root = self.root.get_or_insert_with(|| Node::Leaf(Arc::default()));
        let key = entry.key();
        let replaced = root.insert(&key, entry);
        if let Some(right) = root.split_if_full(&key) {
            let children = [Child::new(root.clone()), Child::new(right)];
            *root = Node::Branch(Arc::new(children));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    pub fn remove(&mut self, key: &T::Key) -> Option<T> {
        let removed = self.root.as_mut()?.remove(key)?;
        self.len -= 1;
        while let Some(Node::Branch(children)) = &self.root
            && let [only] = &**children
        {
            self.root = Some(only.node.clone());
        }
        if self.len == 0 {
            self.root = None;
        }
        Some(removed)
    }
}

impl<T: Entry> Child<T> {
    fn new(node: Node<T>) -> Self {
        let first = node.first();
        Self { first, node }
    }
}

impl<T: Entry> Node<T> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn len_max(&self) -> usize {
        match self {
            Self::Leaf(_) => T::LEAF_MAX,
            Self::Branch(_) => BRANCH_MAX,
        }
    }

    fn first(&self) -> T::Key {
        match self {
            Self::Leaf(entries) => entries[0].key(),
            Self::Branch(children) => children[0].first.clone(),
        }
    }

    fn insert(&mut self, key: &T::Key, entry: T) -> Option<T> {
        match self {
            Self::Leaf(entries) => {
                if Arc::strong_count(entries) > 1 {
                    // An exact copy would have to be reallocated immediately.
                    let mut copy = Vec::with_capacity((entries.len() + 1).next_multiple_of(GROWTH));
                    copy.extend_from_slice(entries);
                    *entries = Arc::new(copy);
                }
                let entries = Arc::make_mut(entries);
                match entries.binary_search_by(|it| it.compare(key)) {
                    Ok(index) => return Some(std::mem::replace(&mut entries[index], entry)),
                    Err(index) => insert_at(entries, index, entry),
                }
                None
            }
            Self::Branch(children) => {
                let index = child_for(children, |it| it <= key);
                let child = &mut Arc::make_mut(children)[index];
                if index == 0 && *key < child.first {
                    child.first = key.clone();
                }
                let replaced = child.node.insert(key, entry);
                if let Some(right) = child.node.split_if_full(key) {
                    splice(children, index + 1..index + 1, Some(Child::new(right)));
                }
                replaced
            }
        }
    }

    fn split_if_full(&mut self, inserted: &T::Key) -> Option<Self> {
        let len = self.len();
        (len > self.len_max()).then(|| match self {
            Self::Leaf(entries) => {
                let left = Arc::make_mut(entries);
                // Ascending keys never return to the left part, so it stays nearly full.
                let is_append = left[len - 1].compare(inserted).is_eq();
                let moved = len.div_ceil(if is_append { 8 } else { 2 });
                let mut right = left.split_off(len - moved);
                left.shrink_to_fit();
                T::compact(left);
                T::compact(&mut right);
                Self::Leaf(Arc::new(right))
            }
            Self::Branch(children) => {
                let right = children[len / 2..].into();
                *children = children[..len / 2].into();
                Self::Branch(right)
            }
        })
    }

    /// Can leave this node empty. Its parent then removes it.
    fn remove(&mut self, key: &T::Key) -> Option<T> {
        match self {
            Self::Leaf(entries) => {
                let index = entries.binary_search_by(|it| it.compare(key)).ok()?;
                Some(remove_at(Arc::make_mut(entries), index))
            }
            Self::Branch(children) => {
                let index = child_for(children, |it| it <= key);
                let child = &mut Arc::make_mut(children)[index];
                let removed = child.node.remove(key)?;
                if child.node.len() == 0 {
                    splice(children, index..index + 1, None);
                    return Some(removed);
                }
                if child.first == *key {
                    child.first = child.node.first();
                }
                if child.node.len() < child.node.len_max() / 2 {
                    merge_if_small(children, index.saturating_sub(1));
                }
                Some(removed)
            }
        }
    }
}

#[inline]
fn last_index<T>(entries: &[T], is_before: impl Fn(&T) -> bool) -> Option<usize> {
    entries.partition_point(is_before).checked_sub(1)
}

/// The last child whose first key `is_before` a position, or else the first child.
#[inline]
fn child_for<T: Entry>(children: &[Child<T>], is_before: impl Fn(&T::Key) -> bool) -> usize {
    children[1..].partition_point(|child| is_before(&child.first))
}

/// Merges the children at `left` and after it, if the result would not be split again soon.
fn merge_if_small<T: Entry>(children: &mut Arc<[Child<T>]>, left: usize) {
    let Some([first, second]) = children.get(left..left + 2) else {
        return;
    };
    if first.node.len() + second.node.len() > first.node.len_max() / 2 {
        return;
    }
    let merged = match (&first.node, &second.node) {
        (Node::Leaf(first), Node::Leaf(second)) => {
            let mut entries = [&first[..], second].concat();
            T::compact(&mut entries);
            Node::Leaf(Arc::new(entries))
        }
        (Node::Branch(first), Node::Branch(second)) => {
            Node::Branch(first.iter().chain(&**second).cloned().collect())
        }
        _ => unreachable!("all leaves have the same depth"),
    };
    splice(children, left..left + 2, Some(Child::new(merged)));
}

fn splice<T: Clone>(items: &mut Arc<[T]>, replaced: Range<usize>, new: Option<T>) {
    let before = items[..replaced.start].iter().cloned();
    let after = items[replaced.end..].iter().cloned();
    *items = before.chain(new).chain(after).collect();
}

fn insert_at<T: Entry>(leaf: &mut Vec<T>, index: usize, entry: T) {
    if leaf.len() == leaf.capacity() {
        leaf.reserve_exact(GROWTH.min(leaf.len() + 1));
    }
    leaf.insert(index, entry);
    if leaf.len().is_multiple_of(COMPACTION_ENTRIES) {
        T::compact(leaf);
    }
}

fn remove_at<T: Entry>(leaf: &mut Vec<T>, index: usize) -> T {
    let entry = leaf.remove(index);
    if leaf.capacity() > leaf.len() + 2 * GROWTH {
        leaf.shrink_to_fit();
    }
    if leaf.len().is_multiple_of(COMPACTION_ENTRIES) {
        T::compact(leaf);
    }
    entry
}

impl<'a, T: Entry> Iter<'a, T> {
    fn next_leaf(&mut self) -> Option<&'a T> {
        loop {
            match self.branches.last_mut()?.next().map(|child| &child.node) {
                Some(Node::Leaf(entries)) => {
                    self.leaf = entries.iter();
                    return self.leaf.next();
                }
                Some(Node::Branch(children)) => self.branches.push(children.iter()),
                None => drop(self.branches.pop()),
            }
        }
    }
}

impl<'a, T: Entry> Iterator for Iter<'a, T> {
    type Item = &'a T;

    #[inline]
    fn next(&mut self) -> Option<&'a T> {
        self.leaf.next().or_else(|| self.next_leaf())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// A key, and the step that inserted it.
    type Item = Arc<(u64, u64)>;

    impl Entry for Item {
        type Key = u64;

        fn key(&self) -> u64 {
            self.0
        }
    }

    fn assert_same(set: &PackedSet<Item>, model: &BTreeMap<u64, u64>, key: u64) {
        let pair = |(key, step): (&u64, &u64)| (*key, *step);
        assert!(set.iter().map(|it| **it).eq(model.iter().map(pair)));
        let from = set.iter_from(&key).map(|it| **it);
        assert!(from.eq(model.range(key..).map(pair)));
        let before = set.floor(&key).map(|it| **it);
        assert_eq!(before, model.range(..=key).next_back().map(pair));
        let found = set.get(&key).map(|it| it.1);
        assert_eq!(found, model.get(&key).copied());
    }

    #[test]
    fn set_matches_a_btree_map_and_its_clones_do_not_change() {
        let (mut set, mut model) = (PackedSet::<Item>::default(), BTreeMap::new());
        let (mut clones, mut random) = (Vec::new(), 1_u64);
        for step in 0..60_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let key = (random >> 33) % 4000;
            // Phases of mostly insertions alternate with phases of only removals.
            if step / 15_000 % 2 == 0 && random >> 61 > 0 {
                let replaced = set.insert(Arc::new((key, step)));
                assert_eq!(replaced.map(|it| it.1), model.insert(key, step));
            } else {
                let removed = set.remove(&key);
                assert_eq!(removed.map(|it| it.1), model.remove(&key));
            }
            if step % 7000 == 0 {
                set = PackedSet::from_sorted(set.iter().cloned());
            }
            if step % 500 == 0 {
                clones.push((set.clone(), model.clone(), key));
            }
        }
        for (set, model, key) in &clones {
            assert_same(set, model, *key);
        }
    }

    #[test]
    fn a_removed_or_replaced_entry_is_not_kept_alive() {
        let mut set = PackedSet::<Item>::default();
        for step in 0..2 {
            for key in 0..3000 {
                let replaced = set.insert(Arc::new((key, step)));
                assert_eq!(replaced.map_or(0, |it| Arc::strong_count(&it) as u64), step);
            }
        }
        for key in 0..3000 {
            let removed = set.remove(&key).expect("it was inserted");
            assert_eq!(Arc::strong_count(&removed), 1);
        }
        assert!(set.is_empty() && set.root.is_none());
    }
}
