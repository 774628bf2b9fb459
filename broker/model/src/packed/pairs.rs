//! A persistent sorted set of pairs of numbers, such as a shard and a queue id. A pair takes about
//! four bytes if its neighbour is similar.

use std::iter;

use super::PackedMap;
use super::page::{Page, at_most};

type Pair = (u64, u64);
type Keys = PackedMap<512>;

const KEY_BYTES: usize = 16;

/// For each length of a record's suffix, the bits of the key that the suffix has.
static MASKS: [u128; KEY_BYTES + 1] = {
    let (mut masks, mut len) = ([0; KEY_BYTES + 1], 0);
    while len < KEY_BYTES {
        masks[len + 1] = masks[len] << 8 | 0xff;
        len += 1;
    }
    masks
};

#[derive(Clone, Default)]
pub(crate) struct PairSet(Keys);

#[inline]
fn key((group, member): Pair) -> [u8; KEY_BYTES] {
    (u128::from(group) << 64 | u128::from(member)).to_be_bytes()
}

/// Decodes a page without copying bytes, because a broadcast reads a pair per queue. The first
/// record is a whole key, so the 16 bytes that end with any record are inside the page.
#[inline]
fn pairs_of(page: &Page) -> impl Iterator<Item = Pair> {
    let (records, mut end, mut key) = (page.records(), 0, 0);
    iter::from_fn(move || {
        let len = usize::from(*records.get(end + 1)?);
        end += 2 + len;
        let window = u128::from_be_bytes(*records[..end].last_chunk()?);
        key = key & !MASKS[len] | window & MASKS[len];
        Some(((key >> 64) as u64, key as u64))
    })
}

impl PairSet {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn contains(&self, pair: Pair) -> bool {
        !self.is_empty() && self.0.get(&key(pair)).is_some()
    }

    /// Adds or removes a pair, and returns whether the set had it.
    pub(crate) fn set(&mut self, pair: Pair, is_present: bool) -> bool {
        let mut was_present = false;
        self.0.update(&key(pair), |old, _| {
            was_present = old.is_some();
            is_present
        });
        was_present
    }

    /// Adds many pairs. An empty set needs no searches for that.
    pub(crate) fn extend(&mut self, pairs: impl Iterator<Item = Pair>) {
        if !self.is_empty() {
            return pairs.for_each(|it| _ = self.set(it, true));
        }
        let mut pairs = Vec::from_iter(pairs);
        pairs.sort_unstable();
        pairs.dedup();
        let mut writer = Keys::writer();
        pairs.iter().for_each(|it| writer.push(&key(*it)));
        self.0 = Keys::from_writer(writer);
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = Pair> {
        self.0.pages.iter().flat_map(pairs_of)
    }

    /// The pairs that are at least `first`.
    pub(crate) fn iter_from(&self, first: Pair) -> impl Iterator<Item = Pair> {
        let page = self.0.pages.floor_by(at_most(&key(first)));
        let start = page.map(|it| it.start.clone()).unwrap_or_default();
        let pairs = self.0.pages.iter_from(&start).flat_map(pairs_of);
        pairs.skip_while(move |it| *it < first)
    }

    /// The second numbers of the pairs that begin with `group`, from `first` on.
    pub(crate) fn members(&self, group: u64, first: u64) -> impl Iterator<Item = u64> {
        let pairs = self.iter_from((group, first));
        pairs.map_while(move |it| (it.0 == group).then_some(it.1))
    }

    /// The greatest of [`Self::members`].
    pub(crate) fn last_member(&self, group: u64) -> Option<u64> {
        let pages = &self.0.pages;
        let last_in = |page| pairs_of(page).take_while(|it| it.0 <= group).last();
        let page = pages.floor_by(at_most(&key((group, u64::MAX))))?;
        let last = last_in(page).or_else(|| last_in(pages.floor_by(|it| *it < page.start)?))?;
        (last.0 == group).then_some(last.1)
    }
}
