//! Derives the cluster's configuration and fault rates from the seed.

use std::sync::Arc;

use warren_broker_core::client::SessionOptions;
use warren_broker_core::options::{MqttOptions, StompOptions, StreamOptions};
use warren_cluster_core::lane;

use crate::client::QueueSpec;
use crate::rng::Rng;
use crate::run_options::{any, lane_options, session_options};

/// The rate of each fault, per 100,000 steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Faults {
    /// A host loses power, or a process is killed, shut down gracefully or paused.
    pub(super) crash: u64,
    pub(super) kill: u64,
    pub(super) stop: u64,
    pub(super) pause: u64,
    /// A host freezes, together with its monotonic clock.
    pub(super) freeze: u64,
    /// A client's connection breaks.
    pub(super) disconnect: u64,
    /// A link is blocked in one direction or in both, or all links of a node are blocked.
    pub(super) one_way: u64,
    pub(super) both_ways: u64,
    pub(super) isolate: u64,
    /// The link between a node and the leader of the definitions is blocked.
    pub(super) block_definitions_leader: u64,
    /// One link becomes slow, or the loss rate and delay of the whole network change.
    pub(super) slow: u64,
    pub(super) conditions: u64,
    /// A disk stalls, reports little free space, or is full.
    pub(super) stall: u64,
    pub(super) low_disk: u64,
    pub(super) full: u64,
    pub(super) alarm: u64,
    /// A node's wall clock is set far from the other nodes' clocks.
    pub(super) clock: u64,
    /// A shard's leadership is transferred.
    pub(super) transfer: u64,
    /// Failure scenarios from the safety rules: a leader with outdated definitions, and a leader
    /// that is partitioned from its peers but not from its clients.
    pub(super) lag: u64,
    pub(super) partition_leader: u64,
    /// A node is declared down just after it has sent its claim.
    pub(super) late_claim: u64,
    /// A node joins, a node is drained and then resumed or removed, or a node loses its disk.
    pub(super) join: u64,
    pub(super) drain: u64,
    pub(super) lose_disk: u64,
    /// A node restarts, or links are unblocked.
    pub(super) repair: u64,
    /// A bit flips in an old message body.
    pub(super) corrupt: u64,
    /// A disk fails to sync, which ends the process.
    pub(super) fail_sync: u64,
    /// A queue's policy changes.
    pub(super) policy: u64,
}

/// A run's settings.
#[derive(Clone, Debug)]
pub(super) struct RunOptions {
    pub(super) nodes: u64,
    /// The number of zones, which the nodes join in turn. With 0, they have no zone.
    pub(super) zones: u64,
    pub(super) lane: lane::Options,
    pub(super) session: Arc<SessionOptions>,
    pub(super) mqtt: Arc<MqttOptions>,
    pub(super) stomp: Arc<StompOptions>,
    pub(super) stream: Arc<StreamOptions>,
    pub(super) queues: Vec<QueueSpec>,
    pub(super) publishers: u64,
    pub(super) consumers: u64,
    pub(super) getters: u64,
    pub(super) churners: u32,
    pub(super) auto_delete_clients: u32,
    pub(super) callers: u32,
    pub(super) owners: u32,
    /// The maximum difference between wall clocks, and the maximum rate at which monotonic clocks
    /// run fast.
    pub(super) skew_millis: u64,
    pub(super) drift_ppm: u64,
    pub(super) faults: Faults,
    /// The time after which an unreachable node is fenced.
    pub(super) fence_after_millis: u64,
    /// The minimum time between two searches for orphaned rows and nodes to fence.
    pub(super) sweep_micros: u64,
}

impl Faults {
    fn draw(rng: &mut Rng) -> Self {
        let mut often = |most: u64| match rng.below(4) {
            0 => 0,
            1 => most,
            _ => most / 4,
        };
        let crash = often(150);
        Self {
            crash,
            kill: often(100),
            stop: often(50),
            pause: often(100),
            freeze: often(200),
            disconnect: often(500),
            one_way: often(100),
            both_ways: often(100),
            isolate: often(100),
            block_definitions_leader: often(500),
            slow: often(200),
            conditions: often(200),
            stall: often(200),
            low_disk: often(50),
            full: often(50),
            alarm: often(100),
            clock: often(100),
            transfer: often(500),
            lag: often(100),
            partition_leader: often(100),
            late_claim: often(200),
            join: often(60),
            drain: often(60),
            lose_disk: often(40),
            repair: 1000,
            corrupt: often(300),
            fail_sync: crash / 3,
            policy: often(1000),
        }
    }
}

impl RunOptions {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        // In a quarter of the runs, many queues are declared throughout the run.
        let queues = if rng.permille(250) {
            24
        } else {
            rng.between(2, 6) as u32
        };
        let mut options = Self {
            nodes: any(rng, &[3, 3, 3, 3, 4, 5, 5, 6, 7]),
            zones: 0,
            lane: lane::Options {
                shards: rng.between(1, 3) as u32,
                // Often as long as in production, because no client may depend on this timer.
                resend_after_millis: any(rng, &[100, 1_000, 10_000, 10_000]),
                ..lane_options(rng)
            },
            session: Arc::new(session_options(rng)),
            mqtt: Arc::default(),
            stomp: Arc::default(),
            stream: Arc::default(),
            queues: (0..queues)
                .map(|number| QueueSpec::draw(number, true, rng))
                .collect(),
            publishers: rng.between(1, 4),
            consumers: rng.between(2, 6),
            getters: rng.below(2),
            churners: rng.below(3) as u32,
            auto_delete_clients: rng.below(3) as u32,
            callers: any(rng, &[0, 0, 2, 4]),
            owners: any(rng, &[0, 1, 2]),
            skew_millis: any(rng, &[0, 100, 400]),
            drift_ppm: any(rng, &[0, 100, 10_000]),
            faults: Faults::draw(rng),
            // Much shorter than the default, so that fenced nodes often return.
            fence_after_millis: 300,
            sweep_micros: 0,
        };
        if rng.permille(300) {
            options.shrink_limits(rng);
        }
        options
    }

    /// Makes windows, steps and chunks so small that ordinary traffic fills them.
    fn shrink_limits(&mut self, rng: &mut Rng) {
        self.lane.limits = lane::Limits {
            channel_window_bytes: any(rng, &[1, 1 << 10, 64 << 10]),
            channel_window_items: any(rng, &[1, 4, 32]),
            // A lane has one step per round, and must still keep up with heartbeats.
            step_inputs: any(rng, &[16, 64]),
            step_input_bytes: any(rng, &[64 << 10, 1 << 20]),
            step_apply_bytes: any(rng, &[1, 4 << 10]),
            step_queues: any(rng, &[1, 2, 8]),
            definitions_append_bytes: 1 << 10,
            large_install_bytes: 1,
            ..self.lane.limits
        };
        let session = Arc::get_mut(&mut self.session).expect("the options are not shared yet");
        session.unwritten_bytes_max = any(rng, &[1, 4 << 10]);
        session.unwritten_deliveries_min = any(rng, &[1, 4]);
        let endpoint = Arc::get_mut(&mut session.endpoint).expect("the options are not shared yet");
        endpoint.broadcast_chunk_queues = any(rng, &[1, 2, 4]);
        endpoint.copied_bytes_max = 1 << (3 * endpoint.broadcast_chunk_queues);
    }
}
