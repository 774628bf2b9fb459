//! Checks `backup-has-all`: a backup contains every confirmed message that was queued at its time.

use std::collections::BTreeSet;

use warren_cluster_core::ids::Time;

use super::{Checker, Fate, MessageKey};

impl Checker {
    /// The messages that must be in a queue now, or on their way between two queues.
    #[must_use]
    pub fn queued(&self) -> Vec<MessageKey> {
        let now = Time(self.now.0 + self.ahead + super::CLOCK_MILLIS);
        let may_expire = |fate: &Fate| fate.may_be_early || fate.expiry.is_some_and(|it| it <= now);
        self.fates
            .iter()
            .filter(|(_, fate)| fate.confirmed && !fate.fragile)
            .filter(|(_, fate)| !fate.acknowledged && !fate.may_be_lost)
            .filter(|(key, fate)| !self.may_be_gone(**key, fate, may_expire(fate)))
            .filter(|(key, _)| !self.is_acknowledged(&key.as_letter()))
            .map(|(key, _)| *key)
            .collect()
    }

    /// `saved` has the publisher and the sequence number of each message in the backup.
    pub fn backed_up(&mut self, queued: &[MessageKey], saved: &BTreeSet<(u32, u64)>) {
        let is_missing = |key: &&MessageKey| !saved.contains(&(key.publisher, key.seq));
        for key in queued.iter().filter(is_missing).take(10) {
            let text = format!("{key:?} is not in the backup ({:?})", self.fates.get(key));
            self.violate("backup-has-all", text);
        }
    }
}
