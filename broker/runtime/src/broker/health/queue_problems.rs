//! Finds the problem of any single queue, for lists of queues. The findings name only the largest
//! queues of each kind, so this applies the same rules to the statistics that the list shows.

use std::sync::Arc;

use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::{Queue, Topology};

use super::finding::{Health, ShardState};
use super::kinds::Kind;
use super::mutes::Mutes;
use super::symptoms::{backlog_kind, is_loss, is_user_queue};
use super::workload::CAUSES_OF_GROWTH;
use super::{groups, pauses, streams};
use crate::broker::statistics::View;
use crate::broker::statistics::report::Queues;

pub struct QueueProblems {
    health: Arc<Health>,
    mutes: Mutes,
    now_ms: u64,
}

impl QueueProblems {
    pub(super) fn new(health: Arc<Health>, topology: &Topology, now_ms: u64) -> Self {
        Self {
            health,
            mutes: Mutes::of(topology, now_ms),
            now_ms,
        }
    }

    pub fn shard_state(&self, queue: &Queue) -> Option<ShardState> {
        self.health.shards.get(&queue.row.shard).copied()
    }

    /// The queue's most urgent problem that is not muted. The view must include the queues.
    pub fn most_urgent(&self, view: &View, queue: &Queue) -> Option<Kind> {
        let reports = view.nodes.iter().filter_map(|it| it.queues.as_deref());
        self.judge(&view.topology, queue, view.levels(queue), reports)
    }

    pub(super) fn judge<'a>(
        &self,
        topology: &Topology,
        queue: &Queue,
        levels: Option<QueueLevels>,
        reports: impl Iterator<Item = &'a Queues>,
    ) -> Option<Kind> {
        if self.shard_state(queue) == Some(ShardState::Unavailable) {
            return Some(Kind::QueueUnavailable);
        }
        let (id, is_watched) = (queue.id(), is_user_queue(queue));
        let backlog = levels.filter(|it| is_watched && it.ready + it.dead > 0);
        let mut kinds =
            Vec::from_iter(backlog.and_then(|it| backlog_kind(topology, queue, &it, self.now_ms)));
        let pause = topology.active_pause(id, self.now_ms);
        kinds.extend(pause.map(|it| pauses::kind(it, self.now_ms)));
        let mut stuck_after = 0;
        for report in reports {
            let discards = report.discards.as_ref().and_then(|it| it.get(id));
            let recent = discards.filter(|it| is_watched && it.is_losing(self.now_ms / 1000));
            if recent.is_some_and(|it| is_loss(queue, it.recent_reasons())) {
                kinds.push(Kind::MessagesDiscarded);
            }
            let troubles = &report.troubles;
            stuck_after = stuck_after.max(troubles.stuck_after_seconds);
            if troubles.stuck_queues.binary_search(&id.0).is_ok() {
                kinds.push(Kind::ConsumerStuck);
            }
            let requeue_loop = troubles.loops.binary_search_by_key(&id.0, |it| it.queue);
            if requeue_loop.is_ok() {
                kinds.push(Kind::RequeueLoop);
            }
        }
        if let Some(levels) = levels.filter(|_| is_watched) {
            let problem = groups::problem((topology, queue), &levels, stuck_after, self.now_ms);
            kinds.extend(problem.map(|it| it.kind));
        }
        let of_stream = levels.and_then(|it| streams::problem(topology, &it));
        kinds.extend(of_stream.map(|it| it.0));
        let trends = self.health.trends.range((id.0, Kind::ALL[0])..);
        kinds.extend(trends.take_while(|it| it.0 == id.0).map(|it| it.1));
        let is_explained = kinds.iter().any(|it| CAUSES_OF_GROWTH.contains(it));
        kinds.retain(|kind| match kind {
            Kind::BacklogGrowing => !is_explained,
            Kind::NoConsumers => !self.health.attended.contains(&id.0),
            _ => true,
        });
        let (vhost, name) = (Some(&*queue.vhost), Some(&*queue.name));
        kinds.retain(|kind| self.mutes.find(*kind, vhost, name).is_none());
        kinds.into_iter().min()
    }
}
