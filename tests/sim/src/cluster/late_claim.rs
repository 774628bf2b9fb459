//! A staged scenario: a node is declared down just after its first claim to a new leader, and a
//! delayed retransmission of that claim then arrives.

use warren_cluster_core::ids::{NodeId, ShardId};

use super::Cluster;
use super::bandwidth::CLASSES;
use super::net::Cue;

const MILLI_MICROS: u64 = 1_000;
/// How late the answer is: the claim is sent again before it comes, and not made anew.
const ANSWER_MICROS: (u64, u64) = (1_100 * MILLI_MICROS, 1_700 * MILLI_MICROS);
/// How long the node deals with the leader before nothing of it comes any more.
const HEARD_MICROS: (u64, u64) = (20 * MILLI_MICROS, 600 * MILLI_MICROS);
/// And for how long nothing does: the leader rules it out.
const UNHEARD_MICROS: (u64, u64) = (2_250 * MILLI_MICROS, 2_900 * MILLI_MICROS);
/// By then a lead that was handed over was taken.
const TAKEN_MICROS: u64 = 1_000 * MILLI_MICROS;

/// How far it has come.
#[derive(Clone, Copy, Debug)]
pub(super) enum LateClaim {
    /// The lead is on its way to its heir, and the node's claim after it.
    Waits { shard: ShardId, until: u64 },
    /// The heir leads, and hears of the node until then.
    IsHeard { shard: ShardId, until: u64 },
    /// Until all that the node has sent comes at once.
    IsUnheard { until: u64 },
}

impl Cluster {
    /// Hands a lead over to a node whose answers to another one are late.
    pub(super) fn begin_with_late_answers(&mut self) {
        if self.late_claim.is_some() {
            return;
        }
        if let Some((shard, node, heir)) = self.leader_and_heir().filter(|it| !it.0.is_rows()) {
            self.answer_late(shard, node, heir);
        }
    }

    pub(super) fn answer_late(&mut self, shard: ShardId, node: NodeId, heir: NodeId) {
        self.trace.note("answers late", heir.0, node.0);
        let answer = self.rng.between(ANSWER_MICROS.0, ANSWER_MICROS.1);
        self.net.cue(heir, node, Cue::LateFromAnswer(shard, answer));
        self.hand_over(shard, heir);
        let until = self.now + TAKEN_MICROS;
        self.late_claim = Some((heir, node, LateClaim::Waits { shard, until }));
    }

    pub(super) fn continue_late_claim(&mut self) {
        let Some((heir, node, stage)) = self.late_claim else {
            return;
        };
        let next = match stage {
            LateClaim::Waits { shard, until } => {
                if self.net.waits_for_cue(heir, node) {
                    (self.now < until).then_some(stage)
                } else {
                    let until = self.now + self.rng.between(HEARD_MICROS.0, HEARD_MICROS.1);
                    Some(LateClaim::IsHeard { shard, until })
                }
            }
            LateClaim::IsHeard { shard, until } if until <= self.now => {
                self.trace.note("is not heard", node.0, heir.0);
                let micros = self.rng.between(UNHEARD_MICROS.0, UNHEARD_MICROS.1);
                self.net.slow(node, heir, [2 * micros; CLASSES]);
                // An input ahead of the claim would make the leader ask for a new one.
                self.net.cue(node, heir, Cue::LostUntilClaim(shard));
                let until = self.now + micros;
                Some(LateClaim::IsUnheard { until })
            }
            LateClaim::IsUnheard { until } if until <= self.now => None,
            _ => Some(stage),
        };
        if next.is_none() {
            self.net.hurry(heir, node);
            self.net.hurry(node, heir);
        }
        self.late_claim = next.map(|next| (heir, node, next));
    }
}
