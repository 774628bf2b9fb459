//! Checks that a queue bound to a recent-history exchange receives the newest messages, each once.

use std::collections::BTreeMap;

use super::Checker;

/// For each client's exchange: the number of published messages, and the number of confirmed ones.
pub(super) type RecentHistory = BTreeMap<u32, (u32, u32)>;

impl Checker {
    pub fn is_to_remember(&mut self, client: u32) {
        self.remembered.entry(client).or_default().0 += 1;
    }

    pub fn will_remember(&mut self, client: u32) {
        self.remembered.entry(client).or_default().1 += 1;
    }

    /// Checks the number of messages in a new queue after it was bound to the exchange.
    pub fn remembered(&mut self, client: u32, messages: u32, most: u32) {
        let (published, confirmed) = self.remembered.get(&client).copied().unwrap_or_default();
        let possible = confirmed.min(most)..=published.min(most);
        // The count is exact only on a single node without corruption. Corrupt messages are
        // skipped. In a cluster, some nodes may not know the queue yet, and a new leader sends the
        // whole history again.
        let is_certain = self.node == 0 && !self.rots;
        if !possible.contains(&messages) && is_certain {
            let text = format!("{messages} messages are remembered, and not {possible:?}");
            self.violate("remembered", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_queue_must_get_the_newest_messages_and_no_more() {
        let mut checker = Checker::default();
        checker.is_to_remember(1);
        checker.will_remember(1);
        checker.is_to_remember(1);
        checker.remembered(1, 1, 3);
        checker.remembered(1, 2, 3);
        assert_eq!(checker.violations(), []);
        checker.remembered(1, 0, 3);
        checker.remembered(1, 3, 3);
        assert_eq!(checker.violations().len(), 2);
    }
}
