//! The `discards` field of a queue: its discarded messages by reason.

use warren_broker_core::ids::QueueId;
use warren_runtime::broker::statistics::View;

use crate::described::{Described, described};

described! {
    pub(super) struct QueueDiscards {
        reasons: Vec<DiscardCount>,
        complete: bool,
        last_loss_at: Option<u64>,
    }

    struct DiscardCount {
        reason: &'static str,
        messages: u64,
    }
}

impl QueueDiscards {
    pub(super) fn of(view: &View, queue: QueueId) -> Self {
        let discards = view.discards(queue);
        let reasons = discards.by_reason().map(|(reason, messages)| DiscardCount {
            reason: reason.name(),
            messages,
        });
        Self {
            reasons: reasons.collect(),
            complete: view.has_all_discards(),
            last_loss_at: (discards.last_at > 0).then(|| discards.last_at.saturating_mul(1000)),
        }
    }
}
