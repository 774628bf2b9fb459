//! Tracks nodes that may have been declared down. Their clients' messages may be redelivered, and
//! their acknowledgements may be lost.

use super::Checker;

impl Checker {
    /// Others may have ruled the node out, or not any more.
    pub fn set_doubtful(&mut self, node: u64, is_doubtful: bool) {
        let changed = if is_doubtful {
            self.doubted.insert(node);
            self.doubtful.insert(node)
        } else {
            self.doubtful.remove(&node)
        };
        if !changed {
            return;
        }
        self.unsure(node);
        // Its consumers may hold what others get: only its own client does not know.
        let fates = &mut self.fates;
        self.held.retain(|key, (_, at)| {
            let stays = *at != node;
            if !stays && let Some(fate) = fates.get_mut(key) {
                fate.contested = true;
            }
            stays
        });
    }

    pub fn set_behind(&mut self, node: u64, is_behind: bool) {
        if is_behind {
            self.behind.insert(node);
        } else {
            self.behind.remove(&node);
        }
    }

    /// Others may have ruled out the node whose client is at it.
    #[must_use]
    pub fn is_doubtful(&self) -> bool {
        self.overdue || self.doubtful.contains(&self.node)
    }

    /// The same, at any time. What lived with the node may have ended then.
    #[must_use]
    pub fn was_doubtful(&self) -> bool {
        self.doubted.contains(&self.node)
    }

    /// Others may have ruled out that node, or the one whose client is at it.
    pub(super) fn is_doubtful_with(&self, other: u64) -> bool {
        self.doubtful.contains(&other) || self.is_doubtful()
    }

    /// What clients of the node have acknowledged is not certain, unless it is in the log.
    pub(super) fn unsure(&mut self, node: u64) {
        let fates = &mut self.fates;
        self.unsettled.retain(|key| match fates.get_mut(key) {
            Some(fate) if fate.acked_at == node => {
                fate.ack_certain = false;
                false
            }
            _ => true,
        });
    }
}
