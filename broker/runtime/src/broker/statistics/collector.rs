//! Collects a statistics snapshot of this node on a background thread.
//!
//! Invariants:
//! - Only changed queues are read, in slices of microseconds. The lane can run between them.
//! - All further processing holds no lock that the message path needs.
//! - Sessions are queried a few at a time, and only if they were active since their last report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use warren_broker_core::discards::Discard;
use warren_broker_core::ids::QueueId;
use warren_broker_core::node::LaneInput;
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::stats::{ShardCounters, SlotChange};
use warren_broker_core::topology::Topology;
use warren_cluster::Status;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::members::all_shards;

use super::cache::Counted;
use super::gauges::QueueTotals;
use super::history::{Figure, Frame, PERIOD_MILLIS, Pending, Series};
use super::led_queues::{LedQueues, Owner};
use super::ledger::{Ledger, Totals};
use super::queue_changes::QueueChanges;
use super::report::{
    Connections, ConsumerTroubles, Counters, ExchangeTotals, Queues, Replica, Summary, VhostTotals,
};
use super::requeue_loops::{LoopHints, RequeueLoops};
use super::table::Table;
use super::{consumer_progress, discards, process};
use crate::broker::{Broker, events};

/// The number of queues that are read between two steps of the lane.
const SLOTS_AT_ONCE: usize = 512;
/// This pause lets the lane handle the work that has arrived meanwhile.
const PAUSE: Duration = Duration::from_micros(200);
const HEADS_AT_ONCE: usize = 64;
/// In a shard with more queues, the head of a new backlog is read one collection later. Most copies
/// of a broadcast are consumed by then.
const EAGER_HEADS_MAX: usize = 512;
const SESSIONS_AT_ONCE: usize = 32;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// Reports per session and snapshot. Its remaining consumers are reported in the next snapshot.
const REPORTS_MAX: usize = 128;

/// The statistics of this node at one moment.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// `None` before the first collection.
    pub collected: Option<Instant>,
    pub summary: Arc<Summary>,
    pub queues: Arc<Queues>,
    pub connections: Arc<Connections>,
    pub totals: Totals,
    /// The counters of the shards, for the time that this node has led them.
    pub shards: ShardCounters,
    /// The number of queues in the shards that this node leads, including unused ones.
    pub queues_led: u64,
    /// Dead letters of these queues that have not reached their targets.
    pub pending_letters: u64,
    pub queue_totals: QueueTotals,
    /// The number of log entries that each other node lacks in the shards that this node leads.
    pub lags: BTreeMap<NodeId, u64>,
}

/// The state that is kept between two collections.
#[derive(Default)]
pub(super) struct Collector {
    ledger: Ledger,
    led: LedQueues,
    loop_hints: LoopHints,
    loops: RequeueLoops,
    /// The last seen counters of each shard, and the total of everything that they have counted.
    tallies: BTreeMap<ShardId, ShardCounters>,
    shards: ShardCounters,
    /// This node's statistics at the end of the last period.
    before: Option<(Instant, Arc<Summary>, Arc<Queues>)>,
    /// The last period's changes of the summary, the queues and the connections.
    frames: (Frame, Arc<QueueChanges>, Arc<Frame>),
}

/// The values that must be read under locks of the message path.
pub(super) struct RawStatistics {
    status: Status,
    sockets: usize,
    led: Vec<u32>,
    queues: u64,
    replicas: Vec<Replica>,
    lags: BTreeMap<NodeId, u64>,
}

impl Collector {
    /// Takes the pending reports, and adds all buffered counts.
    pub(super) fn drain(&mut self, broker: &Broker) {
        self.take_reports(broker);
        let topology = Arc::clone(&broker.topology());
        self.ledger.enter_buffered(&topology);
    }

    /// Returns whether a session has more to report.
    fn take_reports(&mut self, broker: &Broker) -> bool {
        let topology = Arc::clone(&broker.topology());
        let now = events::now_millis() / 1000;
        self.ledger.now = now;
        let mut is_partial = false;
        for report in broker.statistics.inbox.take() {
            is_partial |= report.tally.is_partial;
            let looping = report.tally.looping.and_then(|id| topology.queue(id));
            let looping = looping.map(|queue| (queue, report.id, report.info.user.to_string()));
            self.ledger.enter(report, &topology);
            if let Some((queue, session, user)) = looping {
                self.loop_hints.report(queue, &user, now);
                let client = match self.ledger.connections.get(&session) {
                    Some(it) => format!("the user '{user}' on the connection {}", it.name),
                    None => format!("the user '{user}'"),
                };
                self.loops.report(queue.id(), &client, now);
            }
        }
        is_partial
    }

    pub(super) fn reset(&mut self) {
        self.ledger.reset();
        if let Some((_, _, queues)) = &mut self.before {
            Arc::make_mut(queues).traffic = Table::default();
        }
        self.frames = Default::default();
    }

    /// Queries the sessions and the lane.
    pub(super) fn ask(&mut self, broker: &Broker) -> RawStatistics {
        for some in broker.sessions().changed().chunks(SESSIONS_AT_ONCE) {
            let mut some = some.to_vec();
            for _ in 0..REPORTS_MAX {
                let ask = || some.iter().for_each(|mailbox| mailbox.request_report());
                let inbox = &broker.statistics.inbox;
                inbox.collect(some.len(), ask, ANSWER_TIMEOUT);
                if !self.take_reports(broker) {
                    break;
                }
                some.retain(|mailbox| mailbox.is_changed());
            }
        }
        self.drain(broker);
        self.raw_statistics(broker)
    }

    /// Builds a snapshot. If it `ends_period`, rates cover the time since the last such snapshot.
    pub(super) fn sum_up(
        &mut self,
        broker: &Broker,
        raw_statistics: RawStatistics,
        ends_period: bool,
    ) -> Snapshot {
        let topology = Arc::clone(&broker.topology());
        self.ledger.forget_names(&topology);
        if ends_period {
            self.ledger.forget_queues(&topology);
        }
        self.led.resolve(|id| owner(&topology, id));
        let mut summary = self.summary(broker, &topology, &raw_statistics);
        let mut queues = Queues {
            led: raw_statistics.led,
            levels: self.led.levels.clone(),
            traffic: self.ledger.queues.clone(),
            discards: Some(self.ledger.discards.clone()),
            troubles: self.consumer_troubles(broker),
            changes: Arc::default(),
        };
        if ends_period {
            self.end_period(&topology, &summary, &queues);
        }
        let (of_summary, of_queues, changes) = self.frames.clone();
        (summary.changes, queues.changes) = (of_summary, of_queues);
        let (summary, queues) = (Arc::new(summary), Arc::new(queues));
        if ends_period {
            self.before = Some((Instant::now(), Arc::clone(&summary), Arc::clone(&queues)));
        }
        let open = self.ledger.connections.clone();
        let mut totals = self.ledger.totals;
        totals.discards += &self.shards.discards;
        for (reason, count) in Discard::ALL.into_iter().zip(&broker.statistics.discards) {
            totals.discards[reason] += count.load(Ordering::Relaxed);
        }
        Snapshot {
            collected: Some(Instant::now()),
            summary,
            queues,
            connections: Arc::new(Connections { open, changes }),
            totals,
            shards: self.shards,
            queues_led: raw_statistics.queues,
            queue_totals: self.led.sums.totals(),
            pending_letters: self.led.sums.node.dead,
            lags: raw_statistics.lags,
        }
    }

    fn consumer_troubles(&mut self, broker: &Broker) -> ConsumerTroubles {
        let stuck_after_seconds = broker.config().channels.stuck_consumer_seconds;
        let cutoff = self.ledger.now.saturating_sub(stuck_after_seconds);
        let connections = self.ledger.connections.values().map(|it| &**it);

        ConsumerTroubles {
            stuck_after_seconds,
            loops: self.loops.current(self.ledger.now),
            ..consumer_progress::find_stuck(connections, cutoff)
        }
    }

    fn raw_statistics(&mut self, broker: &Broker) -> RawStatistics {
        let (lane, me) = (broker.lane(), broker.home().node);
        let mut raw_statistics = RawStatistics {
            status: lane.status(),
            sockets: broker.sessions().count(),
            led: Vec::new(),
            queues: 0,
            replicas: Vec::new(),
            lags: BTreeMap::new(),
        };
        // The buffer is filled now, so that it causes no page faults while the lane is locked.
        let mut slice = vec![(0, None); SLOTS_AT_ONCE];
        for shard in all_shards(lane.shards()).chain([ShardId::queues_of(me)]) {
            if !shard.is_unlogged() {
                raw_statistics.add_replica(broker, shard);
            }
            let Some((tally, discarded, led, valid_slots)) = lane.inspect(|lane| {
                let machine = lane.machine(shard)?;
                Some((
                    *machine.counters(),
                    machine.take_discards(),
                    machine.queues_led(),
                    machine.begin_statistics(),
                ))
            }) else {
                self.led.truncate(shard, 0);
                continue;
            };
            self.led.truncate(shard, valid_slots);
            let before = self.tallies.insert(shard, tally).unwrap_or_default();
            self.shards.add_growth(&before, &tally);
            discards::enter(&mut self.ledger.discards, discarded, self.ledger.now);
            let Some(queues) = led else {
                continue;
            };
            raw_statistics.led.push(shard.0);
            raw_statistics.queues += queues as u64;
            if queues > 0 {
                self.read_changes(broker, (shard, queues), &mut slice);
            }
        }
        for replica in &mut raw_statistics.replicas {
            replica.is_uncounted = !raw_statistics.led.contains(&replica.shard);
        }
        raw_statistics
    }

    /// Applies each slice before it reads the next, so a change of all queues needs no buffer.
    fn read_changes(
        &mut self,
        broker: &Broker,
        (shard, queues): (ShardId, usize),
        slice: &mut Vec<SlotChange>,
    ) {
        let (lane, mut next) = (broker.lane(), Some(0));
        while let Some(from) = next {
            if lane.waiting() > 0 {
                std::thread::sleep(PAUSE);
            }
            self.read_heads(broker, (shard, queues), from);
            slice.clear();
            next = lane.inspect(|it| it.machine(shard)?.take_changes(from, SLOTS_AT_ONCE, slice));
            // A thread that has woken on this core would otherwise wait for the scheduler's next
            // tick.
            std::thread::yield_now();
            let (topology, now) = (Arc::clone(&broker.topology()), self.ledger.now);
            self.led
                .apply_all(shard, slice, now, |id| owner(&topology, id));
        }
    }

    /// Lets the leader read the oldest messages that have changed. If the lane is busy or the disk
    /// has to be read, their timestamps appear in the next snapshot.
    fn read_heads(&self, broker: &Broker, (shard, queues): (ShardId, usize), from: u32) {
        let lane = broker.lane();
        let backlogs = self.led.backlogs(shard);
        let is_due =
            |at: u32| queues <= EAGER_HEADS_MAX || backlogs.get(at as usize) == Some(&true);
        let stale =
            lane.inspect(|it| Some(it.machine(shard)?.stale_heads(from, SLOTS_AT_ONCE, is_due)));
        for queues in stale.unwrap_or_default().chunks(HEADS_AT_ONCE) {
            let input = Input::ReadHeads(queues.to_vec());
            lane.submit(&mut vec![LaneInput::Machine { shard, input }]);
        }
    }

    fn summary(
        &self,
        broker: &Broker,
        topology: &Topology,
        raw_statistics: &RawStatistics,
    ) -> Summary {
        let ledger = &self.ledger;
        let known = ledger.vhosts.iter();
        let mut vhosts: BTreeMap<&str, VhostTotals> =
            known.map(|(name, it)| (&**name, it.clone())).collect();
        let sums = &self.led.sums;
        let messages = sums.node.ready + sums.node.unacked + sums.node.dead;
        for (name, it) in &sums.vhosts {
            let totals = vhosts.entry(name).or_default();
            (totals.ready, totals.unacked, totals.dead) = (it.ready, it.unacked, it.dead);
        }
        vhosts.retain(|name, _| topology.vhost(name).is_some());
        for connection in ledger.connections.values() {
            let totals = vhosts.entry(&connection.vhost).or_default();
            let consumers = connection.channels.iter().map(|it| it.consumers.count());
            totals.connections += 1;
            totals.channels += connection.channels.len() as u64;
            totals.consumers += consumers.sum::<usize>() as u64;
        }
        let vhosts = vhosts.into_iter().map(|(name, totals)| VhostTotals {
            name: name.to_owned(),
            ..totals
        });
        let exchanges = ledger.exchanges.iter();
        let exchanges = exchanges.map(|((vhost, name), counts)| ExchangeTotals {
            vhost: vhost.to_string(),
            name: name.as_bytes().to_vec(),
            traffic: Counters(counts.traffic),
            without_subscriber: counts.without_subscriber,
        });
        let mut churn = ledger.totals.churn;
        churn.queues_created = self.shards.queues_created;
        churn.queues_deleted = self.shards.queues_deleted;
        Summary {
            process: process::describe(
                broker,
                &raw_statistics.status,
                raw_statistics.sockets,
                messages,
            ),
            churn,
            listeners: process::listeners(broker),
            logins: broker.statistics.logins.report(),
            vhosts: vhosts.collect(),
            exchanges: exchanges.collect(),
            replicas: raw_statistics.replicas.clone(),
            changes: Frame::default(),
        }
    }

    /// Builds the frames of the changes since the end of the last period.
    fn end_period(&mut self, topology: &Topology, summary: &Summary, queues: &Queues) {
        let (mut millis, mut before) = (PERIOD_MILLIS, Arc::default());
        if let Some((at, summary_before, queues_before)) = self.before.take() {
            millis = at.elapsed().as_millis() as u64;
            self.compare_node(topology.home(), &summary_before, summary);
            let pending = &mut self.ledger.changes.summary;
            if queues_before.led == queues.led {
                compare_vhosts(pending, &summary_before, summary);
            } else {
                compare_kept_shards(pending, &queues_before, queues, |id| owner(topology, id));
            }
            before = queues_before;
        }
        // All nodes end their periods at nearly the same times.
        let end = (events::now_millis() + PERIOD_MILLIS / 4) / PERIOD_MILLIS * PERIOD_MILLIS;
        let changes = &mut self.ledger.changes;
        self.frames = (
            changes.summary.frame(end, millis),
            Arc::new(QueueChanges::between(&before, queues, end, millis)),
            Arc::new(changes.connections.frame(end, millis)),
        );
    }

    fn compare_node(&mut self, me: NodeId, before: &Summary, now: &Summary) {
        let pending = &mut self.ledger.changes.summary;
        for ((figure, from), (_, to)) in before.figures().into_iter().zip(now.figures()) {
            pending.moved(Series::Node(me).key(), figure, from, to);
        }
    }
}

fn compare_vhosts(pending: &mut Pending, before: &Summary, now: &Summary) {
    for (vhosts, sign) in [(&before.vhosts, -1), (&now.vhosts, 1)] {
        for vhost in vhosts {
            let key = Series::Vhost(&vhost.name).key();
            pending.add(key, Figure::READY, sign * vhost.ready.cast_signed());
            pending.add(key, Figure::UNACKED, sign * vhost.unacked.cast_signed());
        }
    }
}

/// The messages of a shard that this node has begun or ceased to lead are no change of a vhost.
fn compare_kept_shards(
    pending: &mut Pending,
    before: &Queues,
    now: &Queues,
    owner: impl Fn(QueueId) -> Owner,
) {
    for (id, from, to) in now.levels.changes_since(&before.levels) {
        let from = from.unwrap_or_default();
        if (from.ready, from.unacked) != (to.ready, to.unacked)
            && before.led.contains(&to.shard.0)
            && let Owner::Vhost(name) = owner(id)
        {
            let key = Series::Vhost(&name).key();
            pending.moved(key, Figure::READY, from.ready, to.ready);
            pending.moved(key, Figure::UNACKED, from.unacked, to.unacked);
        }
    }
}

fn owner(topology: &Topology, id: QueueId) -> Owner {
    match topology.queue(id) {
        Some(queue) if queue.is_own() => Owner::Broker,
        Some(queue) => Owner::Vhost(Arc::clone(&queue.vhost)),
        None => Owner::Unknown,
    }
}

impl Counted for Snapshot {
    fn objects(&self) -> usize {
        self.summary.objects() + self.connections.objects() + self.queues_led as usize
    }
}

impl RawStatistics {
    fn add_replica(&mut self, broker: &Broker, shard: ShardId) {
        let look = broker
            .lane()
            .inspect(|it| it.status(shard).zip(it.progress(shard)));
        let Some((status, (checkpoint, commit_micros))) = look else {
            return;
        };
        if status.replica.is_none() {
            return;
        }
        let (me, last) = (broker.home().node, status.last.0.0);
        let leads = status.leader.is_some_and(|(_, node)| node == me);
        for (replica, matched) in status.matched.iter().filter(|(it, _)| it.node() != me) {
            *self.lags.entry(replica.node()).or_default() += last.saturating_sub(matched.0);
        }
        self.replicas.push(Replica {
            shard: shard.0,
            leads,
            term: status.leader.map_or(status.last.1, |(term, _)| term).0,
            last,
            committed: status.committed.0,
            applied: status.applied.0.0,
            checkpoint: checkpoint.map(|it| it.0),
            commit_micros: if leads { commit_micros } else { 0 },
            is_uncounted: true,
        });
    }
}

impl Summary {
    /// A metric of [`Series::Node`].
    pub fn figure(&self, figure: Figure) -> u64 {
        let found = self.figures().into_iter().find(|(it, _)| *it == figure);
        found.map_or(0, |(_, value)| value)
    }

    fn figures(&self) -> [(Figure, u64); 13] {
        let (process, churn) = (&self.process, &self.churn);
        [
            (Figure::MEMORY, process.memory_used),
            (Figure::DESCRIPTORS, process.descriptors_used),
            (Figure::SOCKETS, process.sockets_used),
            (Figure::DISK_FREE, process.disk_free),
            (Figure::WRITTEN_BYTES, process.written_bytes),
            (Figure::SYNCS, process.syncs),
            (Figure::CONNECTIONS_OPENED, churn.connections_opened),
            (Figure::CONNECTIONS_CLOSED, churn.connections_closed),
            (Figure::CHANNELS_OPENED, churn.channels_opened),
            (Figure::CHANNELS_CLOSED, churn.channels_closed),
            (Figure::QUEUES_DECLARED, churn.queues_declared),
            (Figure::QUEUES_CREATED, churn.queues_created),
            (Figure::QUEUES_DELETED, churn.queues_deleted),
        ]
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::endpoint::counters::Count;
    use warren_broker_core::shard::stats::QueueLevels;

    use super::*;

    /// Each shard has one queue with the shard's id, to which this many messages were published.
    fn leading(shards: &[(u32, u64)]) -> Queues {
        let levels = shards.iter().map(|&(shard, ready)| QueueLevels {
            id: QueueId(shard.into()),
            shard: ShardId(shard),
            ready,
            published: ready,
            ..QueueLevels::default()
        });
        Queues {
            led: shards.iter().map(|it| it.0).collect(),
            levels: Table::of(levels.map(|it| (it.id, it))),
            ..Queues::default()
        }
    }

    #[test]
    fn gained_and_lost_shards_do_not_count_as_growth_of_a_vhost() {
        let (before, now) = (leading(&[(1, 5), (2, 700)]), leading(&[(1, 8), (3, 9000)]));
        let mut pending = Pending::default();
        compare_kept_shards(&mut pending, &before, &now, |_| Owner::Vhost("/".into()));
        let frame = pending.frame(0, 1000);
        assert_eq!(frame.rate(Series::Vhost("/").key(), &[Figure::READY]), 3.0);
    }

    #[test]
    fn publish_rate_stays_for_the_period_in_which_the_leader_moves() {
        let (key, publish) = (Series::Queue(QueueId(1)).key(), Figure::of(Count::Publish));
        let mut before = leading(&[(1, 0)]);
        for (mut now, rate) in [
            (leading(&[(1, 9)]), 9.0),
            (leading(&[]), 9.0),
            (leading(&[]), 0.0),
        ] {
            now.changes = Arc::new(QueueChanges::between(&before, &now, 0, 1000));
            assert_eq!(now.changes.frame().rate(key, &[publish]), rate);
            before = now;
        }
    }
}
