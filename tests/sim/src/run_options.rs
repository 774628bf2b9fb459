//! Derives the sizes and fault rates of a single-node run from its seed. Sizes are small, so that
//! limits are reached often.

use std::rc::Rc;
use std::sync::Arc;

use warren_broker_core::client::SessionOptions;
use warren_broker_core::endpoint::EndpointOptions;
use warren_broker_core::shard::input::Window;
use warren_cluster_core::age::Age;
use warren_cluster_core::ids::{Incarnation, NodeId};
use warren_cluster_core::lane;

use crate::client::QueueSpec;
use crate::node;
use crate::rng::Rng;

/// The rate of each fault, per 100,000 steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Faults {
    /// The host loses power.
    pub crash: u64,
    /// The process is killed.
    pub kill: u64,
    /// The node shuts down gracefully.
    pub stop: u64,
    /// A connection breaks.
    pub cut: u64,
    /// The disk hangs.
    pub stall: u64,
    /// An alarm is raised.
    pub alarm: u64,
    /// The disk reports little free space.
    pub short: u64,
    /// The clock advances while nothing runs.
    pub jump: u64,
    /// The wall clock is far off, for less than a minute.
    pub clock: u64,
    /// A bit flips in an old message body.
    pub rot: u64,
    /// A sync fails, which ends the process.
    pub fail: u64,
    /// A queue's policy changes.
    pub policy: u64,
}

impl Faults {
    fn draw(rng: &mut Rng) -> Self {
        let mut often = |most: u64| match rng.below(4) {
            0 => 0,
            1 => most,
            _ => most / 5,
        };
        let crash = often(150);
        Self {
            crash,
            kill: often(100),
            stop: often(50),
            cut: often(500),
            stall: often(200),
            alarm: often(100),
            short: often(50),
            jump: often(1000),
            clock: often(200),
            rot: often(200),
            fail: crash / 3,
            policy: often(500),
        }
    }
}

/// A run's settings.
#[derive(Clone, Debug)]
pub struct RunOptions {
    pub node: node::Options,
    pub queues: Vec<QueueSpec>,
    pub publishers: u64,
    pub consumers: u64,
    pub churners: u32,
    pub auto_delete_clients: u32,
    pub owners: u32,
    pub faults: Faults,
}

impl RunOptions {
    /// Chooses random settings.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let durable = rng.between(1, 4) as u32;
        let transient = rng.below(3) as u32;
        let queues = (0..durable + transient)
            .map(|number| QueueSpec::draw(number, number < durable, rng))
            .collect();
        let mut options = Self {
            node: node::Options {
                lane: lane_options(rng),
                session: Arc::new(session_options(rng)),
                founds: true,
                alone: true,
                replica: None,
                incarnations: Rc::default(),
            },
            queues,
            publishers: rng.between(1, 4),
            consumers: rng.between(1, 6),
            churners: rng.below(3) as u32,
            auto_delete_clients: rng.below(3) as u32,
            owners: rng.below(3) as u32,
            faults: Faults::draw(rng),
        };
        // A slow disk exceeds this limit, so that the lane refuses publishes.
        if rng.permille(200) {
            options.node.lane.pending_bytes_limit = 16 << 10;
        }
        if rng.permille(250) {
            options.node.lane.confirms_before_sync = true;
            // Flipped bits would excuse the bodies of a segment that was deleted too early.
            options.faults.rot = 0;
        }
        options
    }
}

/// One seed in four begins with the counters of an old cluster.
pub(crate) fn age_of(seed: u64) -> Age {
    if seed % 4 == 1 {
        Age::TEN_YEARS
    } else {
        Age::default()
    }
}

pub(crate) fn any<T: Copy>(rng: &mut Rng, of: &[T]) -> T {
    of[rng.below(of.len() as u64) as usize]
}

pub(crate) fn lane_options(rng: &mut Rng) -> lane::Options {
    lane::Options {
        seed: rng.draw(),
        segment_bytes: any(rng, &[32 << 10, 64 << 10, 256 << 10]),
        recent_bytes: any(rng, &[8 << 10, 64 << 10, 1 << 20]),
        read_cache_bytes: any(rng, &[16 << 10, 256 << 10]),
        resend_after_millis: any(rng, &[20, 100, 1000]),
        checkpoint_bytes_min: any(rng, &[4 << 10, 32 << 10, 256 << 10]),
        last_checkpoint_bytes_min: any(rng, &[1, 1 << 20]),
        checkpoint_step_bytes: any(rng, &[1, 4 << 10, 256 << 10]),
        ..lane::Options::new(NodeId(7), Incarnation(1), rng.between(1, 4) as u32)
    }
}

pub(crate) fn session_options(rng: &mut Rng) -> SessionOptions {
    let in_flight_bytes_max = any(rng, &[8 << 10, 1 << 20]);
    SessionOptions {
        outbox_bytes: any(rng, &[4 << 10, 256 << 10]),
        endpoint: Arc::new(EndpointOptions {
            in_flight_bytes_max,
            window: Window {
                messages: any(rng, &[1, 10, 2048]),
                bytes: any(rng, &[1 << 10, 256 << 10]),
            },
            ..EndpointOptions::default()
        }),
        ..SessionOptions::default()
    }
}
