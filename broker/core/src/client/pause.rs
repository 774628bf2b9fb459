//! Pauses the deliveries to a connection that does not keep up with them.
//!
//! Credit bounds the unwritten messages of one consumer, but a connection can have thousands of
//! consumers. While they are paused, their messages stay in the queues or go to other consumers.
//!
//! Invariant: each paused shard is resumed once all waiting deliveries are written or dropped.

use std::collections::BTreeSet;

use warren_cluster_core::ids::ShardId;

use super::Client;
use crate::endpoint::context::StepContext;
use crate::shard::effect::Delivered;
use crate::shard::input::Input;

/// The memory that a waiting message takes in addition to its contents.
const MESSAGE_BYTES: usize = 128;

/// The state of pausing a connection's deliveries. It exists only while many deliveries wait.
#[derive(Debug, Default)]
pub(crate) struct DeliveryPause {
    bytes: usize,
    shards: BTreeSet<ShardId>,
}

impl<P> Client<P> {
    /// Counts messages that have arrived from a shard, and pauses that shard if too many wait.
    #[inline]
    pub(crate) fn count_unwritten(
        &mut self,
        shard: ShardId,
        messages: &[Delivered],
        cx: &mut StepContext<'_, '_>,
    ) {
        if self.deliveries.len() <= self.options.unwritten_deliveries_min {
            return;
        }
        let pause = self.pause.get_or_insert_default();
        pause.bytes += Delivered::bytes(messages) + messages.len() * MESSAGE_BYTES;
        if pause.bytes > self.options.unwritten_bytes_max && pause.shards.insert(shard) {
            self.set_paused(shard, true, cx);
        }
    }

    #[inline]
    pub(crate) fn resume_if_written(&mut self, cx: &mut StepContext<'_, '_>) {
        if let Some(pause) = self.pause.take_if(|_| self.deliveries.is_empty()) {
            for shard in pause.shards {
                self.set_paused(shard, false, cx);
            }
        }
    }

    fn set_paused(&mut self, shard: ShardId, is_paused: bool, cx: &mut StepContext<'_, '_>) {
        let session = self.endpoint.id;
        self.endpoint
            .request(shard, Input::Pause { session, is_paused }, cx.work);
    }
}
