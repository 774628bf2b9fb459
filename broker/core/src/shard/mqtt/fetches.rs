//! Delays a read of retained messages until the leader has the local rows of the reader's node.
//!
//! A clean session's binding is a local row, which is acknowledged without the nodes that are
//! partitioned. A leader without that row would never send newer values to the reader (rule 21).

use std::collections::BTreeMap;

use warren_cluster_core::ids::{Instant, NodeId, ShardId};
use warren_cluster_core::machine::Context;

use super::MqttInput;
use crate::shard::dead_letter::BatchNumbers;
use crate::shard::effect::Effect;

/// The pause after a failed fetch.
const AGAIN_MILLIS: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct Fetches(BTreeMap<NodeId, Fetch>);

#[derive(Debug, Default)]
struct Fetch {
    /// The batch number of the fetch in flight, and the number of leading reads that it covers.
    sent: Option<(u32, usize)>,
    retry_at: Option<Instant>,
    reads: Vec<MqttInput>,
}

impl Fetches {
    pub(super) fn push(&mut self, read: MqttInput) {
        let fetch = self.0.entry(read.owner.session.node()).or_default();
        fetch.reads.push(read);
    }

    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|it| it.retry_at).min()
    }

    pub(super) fn start(
        &mut self,
        (from, numbers): (ShardId, &mut BatchNumbers),
        context: &mut Context<'_, Effect>,
    ) {
        for (&node, fetch) in &mut self.0 {
            fetch.retry_at.take_if(|at| *at <= context.now.mono);
            if fetch.sent.is_none() && fetch.retry_at.is_none() && !fetch.reads.is_empty() {
                let batch = numbers.issue();
                fetch.sent = Some((batch, fetch.reads.len()));
                context.effects.push(Effect::CatchUp { from, node, batch });
            }
        }
    }

    /// Takes the outcome of a batch, and returns the reads that can begin.
    pub(super) fn end(&mut self, batch: u32, succeeded: bool, now: Instant) -> Vec<MqttInput> {
        for fetch in self.0.values_mut() {
            match fetch.sent.take_if(|it| it.0 == batch) {
                Some((_, covered)) if succeeded => {
                    let later = fetch.reads.split_off(covered);
                    return std::mem::replace(&mut fetch.reads, later);
                }
                Some(_) => fetch.retry_at = Some(now.plus_millis(AGAIN_MILLIS)),
                None => {}
            }
        }
        Vec::new()
    }
}
