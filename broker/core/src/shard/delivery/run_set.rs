//! A set of message ids, stored as runs of consecutive ids.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A map from the first to the last id of each run. There is a gap between any two runs.
#[derive(Debug, Default)]
pub(super) struct RunSet(BTreeMap<u64, u64>);

impl RunSet {
    pub(super) const NONE: Self = Self(BTreeMap::new());

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last id of the run that contains this id.
    pub(super) fn run_of(&self, id: u64) -> Option<u64> {
        if self.0.is_empty() {
            return None;
        }
        let (_, last) = self.0.range(..=id).next_back()?;
        (id <= *last).then_some(*last)
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.run_of(id).is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = RangeInclusive<u64>> {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// Adds an id, which must not be in the set.
    pub(super) fn insert(&mut self, id: u64) {
        let last = self.0.remove(&(id + 1)).unwrap_or(id);
        match self.0.range_mut(..id).next_back() {
            Some((_, before)) if *before + 1 == id => *before = last,
            _ => drop(self.0.insert(id, last)),
        }
    }

    /// Removes an id, and returns whether it was present.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let run = self.0.range(..=id).next_back();
        let Some((first, last)) = run.map(|(first, last)| (*first, *last)) else {
            return false;
        };
        if id > last {
            return false;
        }
        self.0.remove(&first);
        if first < id {
            self.0.insert(first, id - 1);
        }
        if id < last {
            self.0.insert(id + 1, last);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn run_set_behaves_like_a_plain_set(
            changes in prop::collection::vec((0u64..40, any::<bool>()), 0..200),
        ) {
            let (mut runs, mut set) = (RunSet::default(), BTreeSet::new());
            for (id, adds) in changes {
                if !adds {
                    prop_assert_eq!(runs.remove(id), set.remove(&id));
                } else if set.insert(id) {
                    runs.insert(id);
                }
                for id in 0..41 {
                    prop_assert_eq!(runs.contains(id), set.contains(&id));
                }
                let runs: Vec<_> = runs.0.iter().collect();
                prop_assert!(runs.windows(2).all(|pair| pair[0].1 + 1 < *pair[1].0));
            }
        }
    }
}
