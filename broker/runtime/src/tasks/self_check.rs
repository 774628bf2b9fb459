//! Warns operators if this node cannot reach the definitions leader (which blocks publishers), has
//! a skewed clock, or has a slow disk.

use warren_broker_core::endpoint::event::Event;
use warren_cluster_core::timing::HUNG_DISK_MILLIS;

use crate::broker::Broker;

/// The last reported state.
#[derive(Debug, Default)]
pub struct SelfCheck {
    stale: bool,
    clock_off: bool,
    disk_slow: bool,
}

impl SelfCheck {
    /// Checks the node, and reports what has changed.
    pub fn check_node(&mut self, broker: &Broker) {
        let lane = broker.lane();
        let stale = lane.is_behind();
        if stale != self.stale {
            self.stale = stale;
            let text = if stale && lane.disk_wait_millis() > HUNG_DISK_MILLIS {
                "cannot store definitions on its hung disk: publishers are blocked"
            } else if stale {
                "cannot reach the definitions leader: publishers are blocked"
            } else {
                "can reach the definitions leader again"
            };
            if stale {
                broker.sessions().put_all(&Event::Isolated);
                tracing::warn!("this node {text}");
            } else {
                tracing::info!("this node {text}");
            }
            broker.report_node_event("isolated", text.to_owned());
        }
        let disk = lane.inspect(|lane| lane.disk_status());
        if disk.is_slow != std::mem::replace(&mut self.disk_slow, disk.is_slow) {
            let text = match disk.is_slow {
                true => "the disk is slow: other nodes take over this node's leaderships",
                false => "the disk is no longer slow",
            };
            tracing::warn!(sync_millis = disk.sync_micros / 1000, "{text}");
            broker.report_node_event("slow-disk", text.to_owned());
        }
        let off = lane.clock_skew_millis();
        if off.is_some() != self.clock_off {
            self.clock_off = off.is_some();
            let text = match off {
                Some(off) => format!(
                    "the clock is {} ms {} the other nodes, so this node cannot lead shards; check \
                     time synchronisation",
                    off.unsigned_abs(),
                    if off > 0 { "ahead of" } else { "behind" },
                ),
                None => "the clock agrees with the other nodes again".to_owned(),
            };
            if off.is_some() {
                tracing::warn!("this node: {text}");
            } else {
                tracing::info!("this node: {text}");
            }
            broker.report_node_event("clock-skew", text);
        }
    }
}
