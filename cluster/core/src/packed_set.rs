//! A persistent sorted set with little overhead per entry, for indexes that have millions of them.
//!
//! It is a B+ tree whose nodes are sized to their contents. The fixed-size nodes of `imbl` are
//! about half empty, which more than doubles the size of an index. Clones share unchanged nodes.
//!
//! The caller passes the order to each call, so an entry can be a pointer and needs no copy of its
//! key. All calls on one set must use the same order.

use std::cmp::Ordering;
use std::slice;
use std::sync::Arc;

use smallvec::SmallVec;

/// A change to a shared tree clones up to this many entries per level.
const NODE_MAX: usize = 32;
/// A node grows by this many entries at a time.
const GROWTH: usize = 4;

/// A set in the order that its caller defines.
#[derive(Clone, Debug)]
pub struct PackedSet<T> {
    root: Option<Node<T>>,
    len: usize,
}

/// No node is empty, and all leaves have the same depth.
#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Arc<Vec<T>>),
    Branch(Arc<Vec<Child<T>>>),
}

#[derive(Clone, Debug)]
struct Child<T> {
    /// A clone of the node's first entry. It is kept current, so a removed entry is freed.
    first: T,
    node: Node<T>,
}

/// Yields entries in ascending order.
#[derive(Clone, Debug)]
pub struct Iter<'a, T> {
    branches: SmallVec<[slice::Iter<'a, Child<T>>; 6]>,
    leaf: slice::Iter<'a, T>,
}

impl<T> Default for PackedSet<T> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<T: Clone> PackedSet<T> {
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The entry for which `order` returns `Equal`, as in [`slice::binary_search_by`].
    #[inline]
    pub fn get(&self, order: impl Fn(&T) -> Ordering) -> Option<&T> {
        let mut node = self.root.as_ref()?;
        loop {
            match node {
                Node::Leaf(entries) => {
                    return Some(&entries[entries.binary_search_by(order).ok()?]);
                }
                Node::Branch(children) => {
                    node = &children[child_for(children, |it| order(it).is_le())].node;
                }
            }
        }
    }

    /// The last of the leading entries for which `is_before` holds.
    pub fn last_before(&self, is_before: impl Fn(&T) -> bool) -> Option<&T> {
        let mut node = self.root.as_ref()?;
        loop {
            match node {
                Node::Leaf(entries) => return entries[..entries.partition_point(is_before)].last(),
                Node::Branch(children) => node = &children[child_for(children, &is_before)].node,
            }
        }
    }

    /// Skips the leading entries for which `is_before` holds.
    #[inline]
    pub fn iter_from(&self, is_before: impl Fn(&T) -> bool) -> Iter<'_, T> {
        let mut iter = Iter {
            branches: SmallVec::new(),
            leaf: [].iter(),
        };
        let mut next = self.root.as_ref();
        while let Some(node) = next.take() {
            match node {
                Node::Leaf(entries) => {
                    iter.leaf = entries[entries.partition_point(&is_before)..].iter();
                }
                Node::Branch(children) => {
                    let index = child_for(children, &is_before);
                    iter.branches.push(children[index + 1..].iter());
                    next = Some(&children[index].node);
                }
            }
        }
        iter
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &T> {
        let mut entries = self.iter_from(|_| false);
        (0..self.len).map(move |_| entries.next().expect("`len` counts the entries"))
    }

    /// Returns the equal entry that `entry` has replaced.
    pub fn insert(&mut self, entry: T, compare: impl Fn(&T, &T) -> Ordering) -> Option<T> {
        let root = self.root.get_or_insert_with(|| Node::Leaf(Arc::default()));
        let replaced = root.insert(entry, &compare);
        if let Some(right) = root.split_if_full() {
            let children = vec![Child::new(root.clone()), Child::new(right)];
            *root = Node::Branch(Arc::new(children));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    /// Removes the entry that [`Self::get`] finds.
    pub fn remove(&mut self, order: impl Fn(&T) -> Ordering) -> Option<T> {
        let removed = self.root.as_mut()?.remove(&order)?;
        self.len -= 1;
        while let Some(Node::Branch(children)) = &self.root
            && let [only] = children.as_slice()
        {
            self.root = Some(only.node.clone());
        }
        if self.len == 0 {
            self.root = None;
        }
        Some(removed)
    }
}

impl<T: Clone> Child<T> {
    fn new(node: Node<T>) -> Self {
        let first = node.first().clone();
        Self { first, node }
    }
}

impl<T: Clone> Node<T> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn first(&self) -> &T {
        match self {
            Self::Leaf(entries) => &entries[0],
            Self::Branch(children) => &children[0].first,
        }
    }

    fn insert(&mut self, entry: T, compare: &impl Fn(&T, &T) -> Ordering) -> Option<T> {
        match self {
            Self::Leaf(entries) => {
                let entries = Arc::make_mut(entries);
                match entries.binary_search_by(|it| compare(it, &entry)) {
                    Ok(index) => return Some(std::mem::replace(&mut entries[index], entry)),
                    Err(index) => insert_at(entries, index, entry),
                }
                None
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                let index = child_for(children, |it| compare(it, &entry).is_le());
                let child = &mut children[index];
                if compare(&entry, &child.first).is_le() {
                    child.first = entry.clone();
                }
                let replaced = child.node.insert(entry, compare);
                if let Some(right) = child.node.split_if_full() {
                    insert_at(children, index + 1, Child::new(right));
                }
                replaced
            }
        }
    }

    fn split_if_full(&mut self) -> Option<Self> {
        (self.len() > NODE_MAX).then(|| match self {
            Self::Leaf(entries) => Self::Leaf(split(entries)),
            Self::Branch(children) => Self::Branch(split(children)),
        })
    }

    /// Can leave this node empty. Its parent then removes it.
    fn remove(&mut self, order: &impl Fn(&T) -> Ordering) -> Option<T> {
        match self {
            Self::Leaf(entries) => {
                let index = entries.binary_search_by(order).ok()?;
                Some(remove_at(Arc::make_mut(entries), index))
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                let index = child_for(children, |it| order(it).is_le());
                let child = &mut children[index];
                let removed = child.node.remove(order)?;
                if child.node.len() == 0 {
                    remove_at(children, index);
                } else {
                    child.first = child.node.first().clone();
                    merge_if_small(children, index.saturating_sub(1));
                }
                Some(removed)
            }
        }
    }
}

/// The last child that starts before the target, or else the first child.
#[inline]
fn child_for<T>(children: &[Child<T>], is_before: impl Fn(&T) -> bool) -> usize {
    children[1..].partition_point(|child| is_before(&child.first))
}

/// Merges the children at `left` and after it, if the result would not be split again soon.
fn merge_if_small<T: Clone>(children: &mut Vec<Child<T>>, left: usize) {
    let pair = children.get(left..left + 2);
    if pair.is_none_or(|pair| pair[0].node.len() + pair[1].node.len() > NODE_MAX / 2) {
        return;
    }
    let right = remove_at(children, left + 1);
    match (&mut children[left].node, &right.node) {
        (Node::Leaf(left), Node::Leaf(right)) => *left = Arc::new([&left[..], right].concat()),
        (Node::Branch(left), Node::Branch(right)) => *left = Arc::new([&left[..], right].concat()),
        _ => unreachable!("all leaves have the same depth"),
    }
}

fn insert_at<T>(items: &mut Vec<T>, index: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(GROWTH.min(items.len() + 1));
    }
    items.insert(index, item);
}

fn remove_at<T>(items: &mut Vec<T>, index: usize) -> T {
    let item = items.remove(index);
    if items.capacity() > items.len() + 2 * GROWTH {
        items.shrink_to_fit();
    }
    item
}

fn split<T: Clone>(items: &mut Arc<Vec<T>>) -> Arc<Vec<T>> {
    let items = Arc::make_mut(items);
    let right = items.split_off(items.len() / 2);
    items.shrink_to_fit();
    Arc::new(right)
}

impl<'a, T> Iter<'a, T> {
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

impl<'a, T> Iterator for Iter<'a, T> {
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
    type Entry = Arc<(u64, u64)>;

    fn assert_same(set: &PackedSet<Entry>, model: &BTreeMap<u64, u64>, key: u64) {
        let pair = |(key, step): (&u64, &u64)| (*key, *step);
        assert!(set.iter().map(|it| **it).eq(model.iter().map(pair)));
        let from = set.iter_from(|it| it.0 < key).map(|it| **it);
        assert!(from.eq(model.range(key..).map(pair)));
        let before = set.last_before(|it| it.0 < key).map(|it| **it);
        assert_eq!(before, model.range(..key).next_back().map(pair));
        let found = set.get(|it| it.0.cmp(&key)).map(|it| it.1);
        assert_eq!(found, model.get(&key).copied());
    }

    #[test]
    fn it_matches_a_btree_map_while_it_grows_and_shrinks_and_clones_do_not_change() {
        let (mut set, mut model) = (PackedSet::<Entry>::default(), BTreeMap::new());
        let (mut clones, mut random) = (Vec::new(), 1_u64);
        for step in 0..60_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let key = (random >> 33) % 4000;
            // Phases of mostly insertions alternate with phases of only removals.
            if step / 15_000 % 2 == 0 && random >> 61 > 0 {
                let replaced = set.insert(Arc::new((key, step)), |a, b| a.0.cmp(&b.0));
                assert_eq!(replaced.map(|it| it.1), model.insert(key, step));
            } else {
                let removed = set.remove(|it| it.0.cmp(&key));
                assert_eq!(removed.map(|it| it.1), model.remove(&key));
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
        let mut set = PackedSet::<Entry>::default();
        for step in 0..2 {
            for key in 0..3000 {
                let replaced = set.insert(Arc::new((key, step)), |a, b| a.0.cmp(&b.0));
                assert_eq!(replaced.map_or(0, |it| Arc::strong_count(&it) as u64), step);
            }
        }
        for key in 0..3000 {
            let removed = set.remove(|it| it.0.cmp(&key)).expect("it was inserted");
            assert_eq!(Arc::strong_count(&removed), 1);
        }
        assert!(set.is_empty() && set.root.is_none());
    }
}
