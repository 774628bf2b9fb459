//! Lets other groups overtake a group that is losing messages. That group keeps its turn.

use crate::shard::delivery::{Delivery, Next};

impl Delivery {
    /// Skips the next group until [`Self::restore_deferred_groups`]. A get waits instead, and so
    /// does a queue without groups.
    pub(in crate::shard::delivery) fn defer_group(&mut self) -> Next {
        let is_deferred = self.extras.gets.is_empty()
            && self
                .groups_mut()
                .is_some_and(|it| it.schedule.defer_first());
        if is_deferred {
            Next::Again
        } else {
            Next::Later
        }
    }

    /// Returns `None` if the drops in flight allow the next delivery, which has `len` bytes. Each
    /// group that waits for a drop keeps credit for one message, because it could otherwise starve.
    #[inline(never)]
    pub(in crate::shard::delivery) fn wait_for_drops(&mut self, len: usize) -> Option<Next> {
        let is_get = !self.extras.gets.is_empty();
        let groups = self.groups_mut()?;
        if groups.awaits_drop() {
            groups.kept_credit += u64::from(!is_get);
            return Some(self.defer_group());
        }
        let kept = groups.kept_credit;
        (kept > 0 && self.holders.credit_for(kept + 1, len) <= kept).then_some(Next::Later)
    }

    /// Returns true if a consumer waits for a deferred group.
    #[inline(never)]
    pub(in crate::shard::delivery) fn restore_deferred_groups(&mut self) -> bool {
        let Some(groups) = self.groups_mut() else {
            return false;
        };
        groups.kept_credit = 0;
        groups.schedule.restore_deferred() && self.holders.has_demand()
    }
}
