//! Updates queue options after a policy change or a cluster version upgrade.
//!
//! Invariant: a queue ends up with the options of the newest definitions that its leader received,
//! regardless of the proposals in flight. Options that arrive too late are requested again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::machine::Context;
use warren_cluster_core::rows::Version;

use crate::definitions::{LOSSLESS_SINCE, QueueOptions};
use crate::ids::QueueId;

use super::Shard;
use super::command::{self, Queues};
use super::effect::Effect;
use super::input::{Input, QueueConfig};

/// The maximum number of queues per configure command.
const QUEUES_MAX: usize = 128;

/// The replicated versions that determine a shard's behaviour.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Versions {
    /// The newest version of the definitions from which any queue has its options.
    pub(super) definitions: Version,
    /// The cluster version whose rules `apply` follows. It is 0 before version 3.
    pub(super) cluster: u32,
}

#[derive(Debug, Default)]
pub(super) struct Reconfiguring {
    /// The cluster version that this leader has proposed.
    upgrade: u32,
    /// The options that are still to be proposed, with their queues.
    asked: BTreeMap<(Version, Bytes), Vec<QueueId>>,
    /// The queues whose options are about to change, with the newest requested version.
    changing: BTreeMap<QueueId, Version>,
    /// Those of them that are being paused. They stop now, because the operator may already have
    /// been told so.
    pausing: BTreeSet<QueueId>,
    /// The newest version that this leader has received, even if it changed nothing.
    newest: Version,
    /// The version for which this step has emitted [`Effect::Outdated`].
    reported_outdated: Option<Version>,
}

impl Reconfiguring {
    #[inline]
    pub(super) fn begin_step(&mut self) {
        self.reported_outdated = None;
    }

    #[inline]
    pub(super) fn is_pausing(&self, queue: QueueId) -> bool {
        !self.pausing.is_empty() && self.pausing.contains(&queue)
    }

    /// Proposes the requested options. Returns whether there were any.
    pub(super) fn propose(&mut self, context: &mut Context<'_, Effect>) -> bool {
        if self.asked.is_empty() {
            return false;
        }
        let changing = &self.changing;
        for ((version, options), mut queues) in std::mem::take(&mut self.asked) {
            queues.retain(|queue| changing.get(queue).is_none_or(|last| *last <= version));
            for queues in queues.chunks(QUEUES_MAX) {
                let write = |out: &mut _| command::encode_configure(out, version, &options, queues);
                context.proposals.push(write);
            }
        }
        true
    }
}

impl Shard {
    /// Logs a new cluster version, so that all replicas change their rules at the same entry.
    pub(super) fn request_upgrade(&mut self, version: u32, context: &mut Context<'_, Effect>) {
        let proposed = &mut self.leader.reconfiguring.upgrade;
        if version >= LOSSLESS_SINCE && version > self.versions.cluster.max(*proposed) {
            *proposed = version;
            context
                .proposals
                .push(|out| command::encode_upgrade(out, version));
            context.urgent = true;
        }
    }

    /// Changes the options of a queue that exists or is being created, if they differ.
    pub(super) fn request_configure(
        &mut self,
        queue: QueueId,
        config: QueueConfig,
        context: &mut Context<'_, Effect>,
    ) {
        self.request_upgrade(config.cluster_version, context);
        if let Some(parked) = self.leader.pending.awaiting_create(queue) {
            parked.push(Input::Configure { queue, config });
            return;
        }
        if self.slots.get(queue).is_none_or(|slot| slot.queue.closed) {
            return;
        }
        let is_other = !self.is_configured(queue, &config);
        let state = &mut self.leader.reconfiguring;
        state.newest = state
            .newest
            .max(self.versions.definitions)
            .max(config.version);
        // A change in flight may replace the current options, so equal ones are proposed too.
        if !is_other && !state.changing.contains_key(&queue) {
            return;
        }
        let version = state.newest;
        if config.version == version {
            state.changing.insert(queue, version);
            if QueueOptions::decode(&config.options).paused_until > Some(context.now.wall.0) {
                state.pausing.insert(queue);
                context.urgent = true;
            }
            let queues = state.asked.entry((version, config.options));
            queues.or_default().push(queue);
        } else if state.reported_outdated.replace(version) != Some(version) {
            // The options may still be right, because a change to any row increases the version.
            context.effects.push(Effect::Outdated { version });
        }
    }

    /// Whether the queue exists and has the options of this configuration.
    pub(super) fn is_configured(&self, queue: QueueId, config: &QueueConfig) -> bool {
        self.slots.get(queue).is_some_and(|slot| {
            let options = slot.queue.options.as_ref();
            options.map_or(&[][..], |options| options.bytes()) == config.options
        })
    }

    pub(super) fn configure(
        &mut self,
        version: Version,
        options: &[u8],
        queues: Queues<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let state = &mut self.leader.reconfiguring;
        for id in queues.iter() {
            if state.changing.get(&id).is_some_and(|last| *last <= version) {
                state.changing.remove(&id);
                state.pausing.remove(&id);
            }
        }
        if version < self.versions.definitions {
            return;
        }
        if !broken!("accepts_stale_policy") {
            self.versions.definitions = version;
        }
        self.reconfigurations += 1;
        let options = self.slots.options(options);
        for id in queues.iter() {
            let found = self.slots.find(id);
            let Some((at, slot)) = found.and_then(|at| Some((at, self.slots.at_mut(at)?))) else {
                continue;
            };
            self.saving.before_header(&mut slot.queue, context);
            if slot.queue.options.is_none() && slot.queue.messages.len() > 0 {
                // Earlier releases also counted failures that no client had caused.
                slot.queue.count_from(slot.queue.next);
            }
            slot.queue.configure(options.clone());
            if let Some(delivery) = &mut slot.delivery {
                self.retired.push_groups(delivery.reconfigured(&slot.queue));
                self.leader.activate(at, delivery);
            }
            if self.leader.is_here() {
                self.leader.timers.forget_options(id);
                self.leader.schedule(slot, context.now);
            }
        }
    }
}
