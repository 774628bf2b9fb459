//! Lets a transaction publish the deduplication value of a message that it also removes.
//!
//! A transaction settles only after its publishes are stored. A deduplicating queue would thus drop
//! the new message as a duplicate, and then lose the original to the acknowledgement.

use std::collections::{BTreeMap, BTreeSet};

use super::Producer;
use crate::dispatch::publish::{ConfirmRun, OwnBatch};
use crate::endpoint::Endpoint;
use crate::endpoint::consumer::unacked::Unacked;
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;
use crate::shard::command::encode_supersede;
use crate::shard::input::Verdict;
use crate::topology::Destination;

/// The messages that a transaction removes from a queue, if that queue drops the duplicates of its
/// queued messages.
pub(crate) struct Originals {
    at: Destination,
    /// Ascending runs of message ids.
    runs: Vec<(u64, u64)>,
}

impl Originals {
    /// Whether a message for `queue` can arrive in the originals' queue. An internal queue forwards
    /// its messages, and those of a deleted queue are routed again.
    pub(crate) fn may_get_messages_of(&self, queue: QueueId, cx: &StepContext<'_, '_>) -> bool {
        queue == self.at.queue || cx.env.topology.queue(queue).is_none_or(|it| it.is_own())
    }
}

impl Endpoint {
    /// The originals that these settles would remove.
    pub(crate) fn originals(
        &self,
        settles: &[(Unacked, Verdict)],
        cx: &StepContext<'_, '_>,
    ) -> Vec<Originals> {
        let topology = cx.env.topology;
        let mut by_queue = BTreeMap::<QueueId, BTreeSet<u64>>::new();
        for run in settles.chunk_by(|a, b| a.0.holder == b.0.holder) {
            let holding = self.holders.get(run[0].0.holder);
            let Some(queue) = holding.and_then(|it| topology.queue(it.queue)) else {
                continue;
            };
            let window = topology.options(queue).deduplication;
            if window.is_some_and(|it| it.size == 0) {
                let removed = run
                    .iter()
                    .filter(|it| matches!(it.1, Verdict::Ack | Verdict::Reject));
                let ids = by_queue.entry(queue.id()).or_default();
                ids.extend(removed.map(|(entry, _)| entry.message.0));
            }
        }
        let originals = by_queue.into_iter().filter_map(|(queue, ids)| {
            Some(Originals {
                at: topology.queue(queue)?.destination(),
                runs: ids.into_iter().map(|id| (id, id)).collect(),
            })
        });
        originals.filter(|it| !it.runs.is_empty()).collect()
    }
}

impl Producer {
    /// Lets later publishes replace the originals. Its outcome is that of a publish numbered `seq`.
    pub(crate) fn supersede(
        &mut self,
        originals: &Originals,
        seq: u64,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let run = ConfirmRun {
            channel: self.channel,
            incarnation: self.incarnation,
            first: seq,
            count: 1,
            spread: false,
        };
        // Batches that share an entry must consist of enqueues.
        let alone = OwnBatch {
            may_be_refused: true,
            per_round: 0,
            body: None,
        };
        let write = |out: &mut _| encode_supersede(out, originals.at.queue, &originals.runs);
        let publisher = &mut endpoint.publisher;
        let number =
            publisher.push_own_batch((originals.at.shard, alone), Some(run), cx.work, write);
        self.batches_end = self.batches_end.max(number + 1);
    }
}
