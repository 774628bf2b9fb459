//! Collects a statistics snapshot of this node on a background thread.
//!
//! Invariants:
//! - The lane is read in slices of microseconds and can run between them.
//! - All further processing holds no lock that the message path needs.
//! - Sessions are queried a few at a time, and only if they were active since their last report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use warren_broker_core::discards::Discard;
use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::node::LaneInput;
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::stats::{QueueLevels, ShardCounters};
use warren_broker_core::topology::Topology;
use warren_cluster::Status;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::members::all_shards;

use super::cache::Counted;
use super::history::{Figure, Frame, History, PERIOD_MILLIS, Series};
use super::ledger::{Ledger, Totals};
use super::process;
use super::report::{Connections, Counters, ExchangeTotals, Queues, Replica, Summary, VhostTotals};
use super::requeue_loops::LoopHints;
use super::table::Table;
use crate::broker::{Broker, events};

/// Queues that are looked at between two turns of the lane.
const SLOTS_AT_ONCE: u32 = 512;
/// For the lane to get to work that has come meanwhile.
const PAUSE: Duration = Duration::from_micros(200);
const HEADS_AT_ONCE: usize = 64;
const SESSIONS_AT_ONCE: usize = 32;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// Periods between two searches for queues that are gone.
const FORGET_EVERY: u64 = 12;

/// This node at one moment.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub summary: Arc<Summary>,
    pub queues: Arc<Queues>,
    pub connections: Arc<Connections>,
    pub totals: Totals,
    /// What has happened in shards while this node led them.
    pub shards: ShardCounters,
    /// In the shards that it leads, unused ones too.
    pub queues_led: u64,
    /// Dead letters of these queues that have not reached their targets.
    pub pending_letters: u64,
    /// For each other node, the entries that it lacks of the shards that this one leads.
    pub lags: BTreeMap<NodeId, u64>,
    /// Of the three parts, in the order above.
    pub(super) histories: Arc<[History; 3]>,
}

/// What is kept from one survey to the next.
#[derive(Default)]
pub(super) struct Collector {
    ledger: Ledger,
    loop_hints: LoopHints,
    /// Each shard's tally as it was seen last, and all that they have ever counted.
    tallies: BTreeMap<ShardId, ShardCounters>,
    shards: ShardCounters,
    /// The node when the last period ended.
    before: Option<(Instant, Arc<Summary>, Arc<Queues>)>,
    /// The last period's, of the three parts.
    frames: [Arc<Frame>; 3],
    histories: Arc<[History; 3]>,
    periods: u64,
}

/// What stands behind locks of the message path.
pub(super) struct RawStatistics {
    status: Status,
    sockets: usize,
    led: Vec<u32>,
    /// In the pieces that they came in.
    levels: Vec<Vec<QueueLevels>>,
    queues: u64,
    replicas: Vec<Replica>,
    lags: BTreeMap<NodeId, u64>,
}

impl Collector {
    /// Takes the reports that wait.
    pub(super) fn drain(&mut self, broker: &Broker) {
        let topology = Arc::clone(&broker.topology());
        let now = events::now_millis() / 1000;
        self.ledger.now = now;
        for report in broker.statistics.inbox.take() {
            if let Some(queue) = report.tally.looping.and_then(|id| topology.queue(id)) {
                self.loop_hints.report(queue, &report.info.user, now);
            }
            self.ledger.enter(report, &topology);
        }
    }

    pub(super) fn reset(&mut self) {
        self.ledger.reset();
        self.frames = Default::default();
        self.histories = Arc::default();
    }

    /// Asks sessions and the lane.
    pub(super) fn ask(&mut self, broker: &Broker) -> RawStatistics {
        for some in broker.sessions().changed().chunks(SESSIONS_AT_ONCE) {
            let ask = || some.iter().for_each(|mailbox| mailbox.ask_for_report());
            let inbox = &broker.statistics.inbox;
            inbox.collect(some.len(), ask, ANSWER_TIMEOUT);
            self.drain(broker);
        }
        self.drain(broker);
        self.census(broker)
    }

    /// `ends_period`: rates are of the time since the last such snapshot.
    pub(super) fn sum_up(
        &mut self,
        broker: &Broker,
        census: RawStatistics,
        ends_period: bool,
    ) -> Snapshot {
        let topology = Arc::clone(&broker.topology());
        self.ledger.forget_names(&topology);
        if ends_period && self.periods.is_multiple_of(FORGET_EVERY) {
            self.ledger.forget_queues(&topology);
        }
        let mut summary = self.summary(broker, &topology, &census);
        let pending_letters = census.levels.iter().flatten().map(|it| it.dead).sum();
        let levels = census.levels.into_iter().flatten();
        let mut queues = Queues {
            led: census.led,
            levels: Table::of(levels.map(|it| (it.id, self.with_change_time(it)))),
            traffic: self.ledger.queue_table(),
            changes: Arc::default(),
        };
        if ends_period {
            self.end_period(broker.home().node, &summary, &queues);
        }
        let [of_summary, of_queues, changes] = self.frames.clone();
        (summary.changes, queues.changes) = (Frame::clone(&of_summary), of_queues);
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
            summary,
            queues,
            connections: Arc::new(Connections { open, changes }),
            totals,
            shards: self.shards,
            queues_led: census.queues,
            pending_letters,
            lags: census.lags,
            histories: Arc::clone(&self.histories),
        }
    }

    /// Keeps the time of the previous period for a queue that has not been used since.
    fn with_change_time(&self, levels: QueueLevels) -> QueueLevels {
        let usage = |it: &QueueLevels| {
            (
                it.published,
                it.ready,
                it.unacked,
                it.consumers,
                it.attempts,
            )
        };
        let before = self
            .before
            .as_ref()
            .and_then(|it| it.2.levels.get(levels.id));
        let unchanged = before.filter(|before| usage(before) == usage(&levels));
        let changed_at = unchanged.map_or(self.ledger.now, |it| it.changed_at);
        QueueLevels {
            changed_at,
            ..levels
        }
    }

    fn census(&mut self, broker: &Broker) -> RawStatistics {
        let (lane, me) = (broker.lane(), broker.home().node);
        let mut census = RawStatistics {
            status: lane.status(),
            sockets: broker.sessions().count(),
            led: Vec::new(),
            levels: Vec::new(),
            queues: 0,
            replicas: Vec::new(),
            lags: BTreeMap::new(),
        };
        // Its pages are there before the lane is held.
        let mut piece = vec![QueueLevels::default(); SLOTS_AT_ONCE as usize];
        for shard in all_shards(lane.shards()).chain([ShardId::queues_of(me)]) {
            if !shard.is_unlogged() {
                census.add_replica(broker, shard);
            }
            let Some((tally, led)) = lane.look(|lane| {
                let machine = lane.machine(shard)?;
                Some((*machine.tally(), machine.queues_led()))
            }) else {
                continue;
            };
            let before = self.tallies.insert(shard, tally).unwrap_or_default();
            self.shards.add_growth(&before, &tally);
            let Some(queues) = led else {
                continue;
            };
            census.led.push(shard.0);
            census.queues += queues as u64;
            let mut next = Some(0).filter(|_| queues > 0);
            while let Some(from) = next {
                if lane.waiting() > 0 {
                    std::thread::sleep(PAUSE);
                }
                read_heads(broker, shard, from);
                piece.clear();
                next = lane.look(|it| it.machine(shard)?.census(from, SLOTS_AT_ONCE, &mut piece));
                census.levels.push(piece.clone());
                // A thread that has woken on this core would wait for the next tick.
                std::thread::yield_now();
            }
        }
        census
    }

    fn summary(&self, broker: &Broker, topology: &Topology, census: &RawStatistics) -> Summary {
        let ledger = &self.ledger;
        let known = ledger.vhosts.iter();
        let mut vhosts: BTreeMap<&str, VhostTotals> =
            known.map(|(name, it)| (&**name, it.clone())).collect();
        let mut messages = 0;
        for levels in census.levels.iter().flatten().filter(|it| it.total() > 0) {
            messages += levels.total();
            if let Some(queue) = topology.queue(levels.id).filter(|it| !it.is_own()) {
                let totals = vhosts.entry(&queue.vhost).or_default();
                totals.ready += levels.ready;
                totals.unacked += levels.unacked;
                totals.dead += levels.dead;
            }
        }
        for connection in ledger.connections.values() {
            let totals = vhosts.entry(&connection.vhost).or_default();
            let consumers = connection.channels.iter().map(|it| it.consumers.len());
            totals.connections += 1;
            totals.channels += connection.channels.len() as u64;
            totals.consumers += consumers.sum::<usize>() as u64;
        }
        let vhosts = vhosts.into_iter().map(|(name, totals)| VhostTotals {
            name: name.to_owned(),
            ..totals
        });
        let exchanges = ledger.exchanges.iter();
        let exchanges = exchanges.map(|((vhost, name), traffic)| ExchangeTotals {
            vhost: vhost.to_string(),
            name: name.as_bytes().to_vec(),
            traffic: Counters(*traffic),
        });
        let mut churn = ledger.totals.churn;
        churn.queues_created = self.shards.queues_created;
        churn.queues_deleted = self.shards.queues_deleted;
        Summary {
            process: process::describe(broker, &census.status, census.sockets, messages),
            churn,
            listeners: process::listeners(broker),
            logins: broker.statistics.logins.report(),
            vhosts: vhosts.collect(),
            exchanges: exchanges.collect(),
            replicas: census.replicas.clone(),
            changes: Frame::default(),
        }
    }

    /// Makes frames of what has changed since the last period ended.
    fn end_period(&mut self, me: NodeId, summary: &Summary, queues: &Queues) {
        let mut millis = PERIOD_MILLIS;
        if let Some((at, summary_before, queues_before)) = self.before.take() {
            millis = at.elapsed().as_millis() as u64;
            self.compare_totals(me, &summary_before, summary);
            self.compare_queues(&queues_before, queues);
        }
        // All nodes end their periods at the same times, give or take a moment.
        let end = (events::now_millis() + PERIOD_MILLIS / 4) / PERIOD_MILLIS * PERIOD_MILLIS;
        let changes = &mut self.ledger.changes;
        let pending = [
            &mut changes.summary,
            &mut changes.queues,
            &mut changes.connections,
        ];
        self.frames = pending.map(|it| Arc::new(it.frame(end, millis)));
        for (history, frame) in Arc::make_mut(&mut self.histories)
            .iter_mut()
            .zip(&self.frames)
        {
            history.push(Arc::clone(frame));
        }
        self.periods += 1;
    }

    fn compare_totals(&mut self, me: NodeId, before: &Summary, now: &Summary) {
        let pending = &mut self.ledger.changes.summary;
        for ((figure, from), (_, to)) in before.figures().into_iter().zip(now.figures()) {
            pending.moved(Series::Node(me).key(), figure, from, to);
        }
        for (vhosts, sign) in [(&before.vhosts, -1), (&now.vhosts, 1)] {
            for vhost in vhosts {
                let key = Series::Vhost(&vhost.name).key();
                pending.add(key, Figure::READY, sign * vhost.ready.cast_signed());
                pending.add(key, Figure::UNACKED, sign * vhost.unacked.cast_signed());
            }
        }
    }

    /// What a queue had when its lead came here is no change.
    fn compare_queues(&mut self, before: &Queues, now: &Queues) {
        let pending = &mut self.ledger.changes.queues;
        for levels in now.levels.unlike(&before.levels) {
            let was_led = before.led.contains(&levels.shard.0);
            let from = before.levels.get(levels.id);
            let Some(from) = from.or_else(|| was_led.then(QueueLevels::default)) else {
                continue;
            };
            let key = Series::Queue(levels.id).key();
            pending.moved(key, Figure::READY, from.ready, levels.ready);
            pending.moved(key, Figure::UNACKED, from.unacked, levels.unacked);
            let published = Figure::of(Count::Publish);
            // A new leader counts refusals from 0.
            let refused = levels
                .attempts
                .refused
                .saturating_sub(from.attempts.refused);
            pending.moved(key, published, from.published, levels.published + refused);
        }
    }
}

/// Lets the leader read the oldest messages that have changed. If the lane is busy or the disk has
/// to be read, their timestamps appear in the next survey.
fn read_heads(broker: &Broker, shard: ShardId, from: u32) {
    let lane = broker.lane();
    let stale = lane.look(|it| Some(it.machine(shard)?.stale_heads(from, SLOTS_AT_ONCE)));
    for queues in stale.unwrap_or_default().chunks(HEADS_AT_ONCE) {
        let input = Input::ReadHeads(queues.to_vec());
        lane.submit(&mut vec![LaneInput::Machine { shard, input }]);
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
            .look(|it| it.status(shard).zip(it.progress(shard)));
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
        });
    }
}

impl Summary {
    /// One of [`Series::Node`].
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
