//! A bounded map that evicts entries which have not been used recently.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// Evicts an entry that was not used for one to two periods, or earlier if the map is full.
pub(super) struct ExpiringMap<K, V> {
    /// The entries that were used in this period.
    new: HashMap<K, V>,
    /// The entries that were last used in the previous period.
    old: HashMap<K, V>,
    ends_at: Instant,
    period: Duration,
    /// The limit for each of the two maps.
    entries_max: usize,
}

impl<K: Eq + Hash, V> ExpiringMap<K, V> {
    pub(super) fn new(period: Duration, entries_max: usize) -> Self {
        Self {
            new: HashMap::new(),
            old: HashMap::new(),
            ends_at: Instant::now() + period,
            period,
            entries_max,
        }
    }

    pub(super) fn get(&mut self, key: &K, now: Instant) -> Option<&mut V> {
        if now >= self.ends_at {
            let all = now >= self.ends_at + self.period;
            self.begin(now);
            if all {
                self.old = HashMap::new();
            }
        }
        if let Some((key, value)) = self.old.remove_entry(key) {
            self.insert(key, value, now);
        }
        self.new.get_mut(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V, now: Instant) {
        if self.new.len() >= self.entries_max && !self.new.contains_key(&key) {
            self.begin(now);
        }
        self.new.insert(key, value);
    }

    pub(super) fn remove(&mut self, key: &K) {
        self.new.remove(key);
        self.old.remove(key);
    }

    fn begin(&mut self, now: Instant) {
        self.old = std::mem::take(&mut self.new);
        self.ends_at = now + self.period;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_entries_do_not_expire() {
        let period = Duration::from_secs(60);
        let mut recent = ExpiringMap::new(period, 100);
        let mut now = Instant::now();
        recent.insert("used", 1, now);
        recent.insert("unused", 2, now);
        for _ in 0..5 {
            now += period;
            assert_eq!(recent.get(&"used", now), Some(&mut 1));
        }
        assert_eq!(recent.get(&"unused", now), None);
        assert_eq!(recent.get(&"used", now + 3 * period), None);
    }

    #[test]
    fn full_map_evicts_the_oldest_entries() {
        let now = Instant::now();
        let mut recent = ExpiringMap::new(Duration::from_secs(60), 10);
        for key in 0..1000 {
            recent.insert(key, (), now);
            assert!(recent.get(&key, now).is_some());
        }
        assert!(recent.new.len() + recent.old.len() <= 20);
        assert!(recent.get(&995, now).is_some());
    }
}
