//! The messages of ordered groups that have expired or were dropped, until that is applied.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Dropping {
    /// The hash of each message's group, by id.
    groups: BTreeMap<u64, u64>,
    /// The same pairs, with the hash first.
    members: BTreeSet<(u64, u64)>,
}

impl Dropping {
    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn has(&self, group: u64) -> bool {
        let mut members = self.members.range((group, 0)..=(group, u64::MAX));
        members.next().is_some()
    }

    pub(super) fn insert(&mut self, id: u64, group: u64) {
        self.groups.insert(id, group);
        self.members.insert((group, id));
    }

    pub(super) fn remove(&mut self, id: u64) {
        if let Some(group) = self.groups.remove(&id) {
            self.members.remove(&(group, id));
        }
    }
}
