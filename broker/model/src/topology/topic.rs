//! The table of a topic exchange: a trie of words with `*` (one word) and `#` (zero or more).
//!
//! Invariants:
//! - A node without links or children is removed.
//! - Consecutive `#` words are stored as one, which matches the same keys.
//! - Matching advances the set of reachable nodes word by word, so the work is bounded by words
//!   times nodes for any pattern.
//!
//! Patterns such as `user.123.#` would each need their own chain of nodes. A node with many
//! children therefore stores the first few patterns per word as *tails*, which are packed
//! records and are compared with the rest of the key.
//!
//! As in RabbitMQ the empty key has no words at all, and `a.` has two.

use std::sync::Arc;

use smallvec::SmallVec;

use super::direct::DirectTable;
use super::target::{TargetRef, Targets};
use super::{Map, Seed};
use crate::definitions::BindingFields;
use crate::names::Name;
use crate::packed::codec::take_string;

/// The maximum number of children in a plain list. Larger sets are hash maps.
const FEW_MAX: usize = 8;
/// The maximum number of tails per word. Further patterns get nodes.
const TAILS_MAX: usize = 8;
/// The number of active trie nodes that can be tracked without an allocation.
const ACTIVE_INLINE: usize = 32;

/// The bindings of a topic exchange.
#[derive(Clone)]
pub(super) struct Trie {
    root: Node,
    /// The [flat keys](super::Binding::flat_key) of MQTT subscriptions, if there are any.
    flat: Option<Arc<Node>>,
    seed: Seed,
}

/// The node for a prefix of patterns.
#[derive(Clone, Default)]
struct Node {
    /// Bindings whose pattern ends here.
    links: Targets,
    words: Children,
    /// The child for `*`.
    star: Option<Arc<Self>>,
    /// The child for `#`.
    hash: Option<Arc<Self>>,
}

/// The children for literal words.
#[derive(Clone)]
enum Children {
    Few(Vec<(Name, Arc<Node>)>),
    Many(Box<ManyChildren>),
}

#[derive(Clone)]
struct ManyChildren {
    nodes: Map<Name, Arc<Node>>,
    /// The patterns that are stored as tails, by their next word and its [`Rest`]. Only the last
    /// word of a tail can be `#`, so matching never backtracks.
    tails: DirectTable<2>,
}

/// A node of the trie that matches the words of the routing key that have been read so far.
#[derive(Clone, Copy)]
struct Active<'a> {
    node: &'a Node,
    /// The node follows a `#`, which can match further words.
    is_hash: bool,
}

type ActiveSet<'a> = SmallVec<[Active<'a>; ACTIVE_INLINE]>;

/// The bytes of a key or a pattern after one of its words. They are empty or start with a dot.
type Rest<'a> = &'a [u8];

/// The remaining words of a key or a pattern, each with its [`Rest`].
#[derive(Clone, Copy)]
struct Words<'a>(Option<&'a [u8]>);

/// A pattern that a bulk load has not placed yet.
#[derive(Clone, Copy)]
struct Unplaced<'a> {
    words: Words<'a>,
    /// The length of the next word.
    word_len: usize,
    target: TargetRef<'a>,
}

impl<'a> Words<'a> {
    #[inline]
    fn of(key: &'a [u8]) -> Self {
        Self((!key.is_empty()).then_some(key))
    }

    #[inline]
    fn in_rest(rest: Rest<'a>) -> Self {
        Self(rest.get(1..))
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = (&'a [u8], Rest<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let bytes = self.0?;
        let end = bytes.iter().position(|it| *it == b'.');
        let (word, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
        *self = Self::in_rest(rest);
        Some((word, rest))
    }
}

impl<'a> Unplaced<'a> {
    fn new(words: Words<'a>, target: TargetRef<'a>) -> Self {
        let word_len = { words }.next().map_or(0, |it| it.0.len());
        Self {
            words,
            word_len,
            target,
        }
    }

    fn split(&self) -> (&'a [u8], Rest<'a>) {
        self.words.0.unwrap_or_default().split_at(self.word_len)
    }

    /// Sorts like the tails, after the patterns that have no further word.
    fn order(&self) -> Option<(usize, &'a [u8])> {
        self.words.0.map(|it| (self.word_len, &it[..self.word_len]))
    }
}

/// A pattern's words with each run of `#` as one.
fn pattern_words(pattern: &[u8]) -> impl Iterator<Item = (&[u8], Rest<'_>)> {
    let mut after_hash = false;
    Words::of(pattern).filter(move |(word, _)| {
        let is_hash = *word == b"#";
        let repeated = is_hash && after_hash;
        after_hash = is_hash;
        !repeated
    })
}

fn can_be_tail(pattern: &[u8]) -> bool {
    Words::of(pattern).all(|(word, rest)| word != b"#" || rest.is_empty())
}

#[inline]
fn tail_matches(pattern: Rest<'_>, key: Rest<'_>) -> bool {
    let mut key = Words::in_rest(key);
    for (word, _) in Words::in_rest(pattern) {
        if word == b"#" {
            return true;
        }
        if key.next().is_none_or(|it| word != b"*" && word != it.0) {
            return false;
        }
    }
    key.next().is_none()
}

impl Trie {
    pub(super) fn new(seed: Seed) -> Self {
        Self {
            root: Node::default(),
            flat: None,
            seed,
        }
    }

    /// Fills an empty trie.
    pub(super) fn load<'a>(
        &mut self,
        links: impl Iterator<Item = (BindingFields<'a>, TargetRef<'a>)>,
    ) {
        let mut simple = Vec::with_capacity(links.size_hint().0);
        let mut complex = Vec::new();
        for (binding, target) in links {
            self.insert_flat(&binding, target);
            match binding.routing_key {
                key if can_be_tail(key) => simple.push(Unplaced::new(Words::of(key), target)),
                key => complex.push((key, target)),
            }
        }
        self.root.load(&mut simple, self.seed);
        for (pattern, target) in complex {
            self.root.insert(pattern, target, self.seed);
        }
    }

    pub(super) fn insert(&mut self, binding: &BindingFields<'_>, target: TargetRef<'_>) {
        self.insert_flat(binding, target);
        self.root.insert(binding.routing_key, target, self.seed);
    }

    fn insert_flat(&mut self, binding: &BindingFields<'_>, target: TargetRef<'_>) {
        if let Some(key) = binding.flat_key() {
            Arc::make_mut(self.flat.get_or_insert_default()).insert(&key, target, self.seed);
        }
    }

    pub(super) fn remove(&mut self, binding: &BindingFields<'_>, target: TargetRef<'_>) {
        if let Some(key) = binding.flat_key() {
            remove_behind(&mut self.flat, &Vec::from_iter(pattern_words(&key)), target);
        }
        let words: SmallVec<[_; 16]> = pattern_words(binding.routing_key).collect();
        self.root.remove(&words, target);
    }

    /// Calls `show` with the target of each matching pattern. A target may repeat. Flat keys do not
    /// apply to a message from MQTT, whose topic tells dots from slashes.
    #[inline]
    pub(super) fn for_each(
        &self,
        key: &[u8],
        is_from_mqtt: bool,
        mut show: impl FnMut(TargetRef<'_>),
    ) {
        self.root.for_each(key, &mut show);
        if let Some(flat) = self.flat.as_ref().filter(|_| !is_from_mqtt) {
            flat.for_each(key, &mut show);
        }
    }
}

impl ManyChildren {
    fn takes_tail(&self, word: &[u8]) -> bool {
        if matches!(word, b"*" | b"#") || self.nodes.contains_key(word) {
            return false;
        }
        let mut count = 0;
        self.tails.scan(word, |_| count += 1);
        count < TAILS_MAX
    }
}

/// The operations on a root.
impl Node {
    fn insert(&mut self, pattern: &[u8], target: TargetRef<'_>, seed: Seed) {
        let can_be_tail = can_be_tail(pattern);
        let mut node = self;
        for (word, rest) in pattern_words(pattern) {
            if let Children::Many(many) = &mut node.words
                && can_be_tail
                && many.takes_tail(word)
            {
                return many.tails.insert([word, rest], target);
            }
            node = Arc::make_mut(node.child_or_new(word, seed));
        }
        node.links.insert(target.owned());
    }

    fn for_each(&self, key: &[u8], mut show: impl FnMut(TargetRef<'_>)) {
        // The sets are large, so only the references are swapped.
        let (mut now, mut next) = (&mut ActiveSet::new(), &mut ActiveSet::new());
        reach(self, now);
        for (word, rest) in Words::of(key) {
            for active in &*now {
                // A `#` that also matches this word stays active. It is added first, to avoid
                // duplicates.
                if active.is_hash {
                    reach_hash(active.node, next);
                }
            }
            for Active { node, .. } in &*now {
                if let Some(child) = node.words.get(word) {
                    reach(child, next);
                }
                if let Children::Many(many) = &node.words {
                    many.tails.scan(word, |mut tail| {
                        if tail_matches(take_string(&mut tail), rest) {
                            show(TargetRef::decode(tail));
                        }
                    });
                }
                if let Some(child) = &node.star {
                    reach(child, next);
                }
            }
            std::mem::swap(&mut now, &mut next);
            next.clear();
            if now.is_empty() {
                return;
            }
        }
        for Active { node, .. } in now {
            node.links.for_each(&mut show);
        }
    }
}

/// Activates a node that a word or `*` has reached, and its `#` child, which matches zero words.
fn reach<'a>(node: &'a Node, set: &mut ActiveSet<'a>) {
    set.push(Active {
        node,
        is_hash: false,
    });
    if let Some(hash) = &node.hash {
        reach_hash(hash, set);
    }
}

/// Activates the node of a `#`, unless it is active. A `#` never directly follows another.
fn reach_hash<'a>(node: &'a Node, set: &mut ActiveSet<'a>) {
    let there = |active: &Active<'_>| active.is_hash && std::ptr::eq(active.node, node);
    if !set.iter().any(there) {
        set.push(Active {
            node,
            is_hash: true,
        });
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        self.links.is_empty() && self.words.is_empty() && self.star.is_none() && self.hash.is_none()
    }

    /// Fills an empty node with patterns that can all be tails.
    fn load(&mut self, patterns: &mut [Unplaced<'_>], seed: Seed) {
        patterns.sort_unstable_by_key(Unplaced::order);
        let ended = patterns.partition_point(|it| it.order().is_none());
        let (ended, longer) = patterns.split_at_mut(ended);
        self.links = Targets::new(ended.iter().map(|it| it.target));
        let same_word = |a: &Unplaced<'_>, b: &Unplaced<'_>| a.order() == b.order();
        let is_wide = longer.chunk_by(same_word).nth(FEW_MAX).is_some();
        let are_tails = |group: &[Unplaced<'_>]| {
            is_wide && group.len() <= TAILS_MAX && !matches!(group[0].split().0, b"*" | b"#")
        };
        if is_wide {
            let tails = longer
                .chunk_by(same_word)
                .filter(|it| are_tails(it))
                .flatten();
            let tails = DirectTable::new(tails.map(|it| (it.split().into(), it.target)));
            let nodes = Map::with_hasher(seed);
            self.words = Children::Many(Box::new(ManyChildren { nodes, tails }));
        }
        for group in longer.chunk_by_mut(same_word).filter(|it| !are_tails(it)) {
            let child = self.child_or_new(group[0].split().0, seed);
            for pattern in &mut *group {
                *pattern = Unplaced::new(Words::in_rest(pattern.split().1), pattern.target);
            }
            Arc::make_mut(child).load(group, seed);
        }
    }

    fn child_or_new(&mut self, word: &[u8], seed: Seed) -> &mut Arc<Self> {
        match word {
            b"*" => self.star.get_or_insert_default(),
            b"#" => self.hash.get_or_insert_default(),
            _ => self.words.get_or_new(word, seed),
        }
    }

    /// Removes the link of the pattern with these words, and the nodes that become empty.
    fn remove(&mut self, words: &[(&[u8], Rest<'_>)], target: TargetRef<'_>) {
        let Some((&(word, tail), rest)) = words.split_first() else {
            self.links.remove(&target.owned());
            return;
        };
        match word {
            b"*" => remove_behind(&mut self.star, rest, target),
            b"#" => remove_behind(&mut self.hash, rest, target),
            _ => {
                if let Children::Many(many) = &mut self.words
                    && many.tails.remove([word, tail], target)
                {
                    return;
                }
                let Some(child) = self.words.get_mut(word) else {
                    return;
                };
                let child = Arc::make_mut(child);
                child.remove(rest, target);
                if child.is_empty() {
                    self.words.remove(word);
                }
            }
        }
    }
}

fn remove_behind(
    child: &mut Option<Arc<Node>>,
    words: &[(&[u8], Rest<'_>)],
    target: TargetRef<'_>,
) {
    if let Some(node) = child {
        let node = Arc::make_mut(node);
        node.remove(words, target);
        if node.is_empty() {
            *child = None;
        }
    }
}

impl Default for Children {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Children {
    fn is_empty(&self) -> bool {
        match self {
            Self::Few(children) => children.is_empty(),
            Self::Many(many) => many.nodes.is_empty() && many.tails.is_empty(),
        }
    }

    #[inline]
    fn get(&self, word: &[u8]) -> Option<&Arc<Node>> {
        match self {
            Self::Few(children) => {
                let found = children.iter().find(|(name, _)| **name == *word);
                found.map(|(_, child)| child)
            }
            Self::Many(many) => many.nodes.get(word),
        }
    }

    fn get_mut(&mut self, word: &[u8]) -> Option<&mut Arc<Node>> {
        match self {
            Self::Few(children) => {
                let found = children.iter_mut().find(|(name, _)| **name == *word);
                found.map(|(_, child)| child)
            }
            Self::Many(many) => many.nodes.get_mut(word),
        }
    }

    fn get_or_new(&mut self, word: &[u8], seed: Seed) -> &mut Arc<Node> {
        if let Self::Few(children) = self
            && children.len() >= FEW_MAX
            && !children.iter().any(|(name, _)| **name == *word)
        {
            let (mut nodes, tails) = (Map::with_hasher(seed), DirectTable::default());
            nodes.extend(children.drain(..));
            *self = Self::Many(Box::new(ManyChildren { nodes, tails }));
        }
        match self {
            Self::Few(children) => {
                let at = children.iter().position(|(name, _)| **name == *word);
                let at = at.unwrap_or_else(|| {
                    children.reserve_exact(1);
                    children.push((Name::new(word), Arc::default()));
                    children.len() - 1
                });
                &mut children[at].1
            }
            Self::Many(many) => {
                let children = &mut many.nodes;
                if children.get(word).is_none() {
                    children.insert(Name::new(word), Arc::default());
                }
                let child = children.get_mut(word);
                child.expect("it was there or has just been put there")
            }
        }
    }

    fn remove(&mut self, word: &[u8]) {
        match self {
            Self::Few(children) => children.retain(|(name, _)| **name != *word),
            Self::Many(many) => {
                many.nodes.remove(word);
            }
        }
    }
}
