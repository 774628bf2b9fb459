//! The inputs that a leader has received and cannot handle yet.
//!
//! Invariant: inputs for a queue whose create command is in flight wait for it, in order, so they
//! never find the queue missing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_cluster_core::ids::NodeId;

use crate::ids::{QueueId, SessionId, Token};
use crate::shard::input::Input;
use crate::shard::queue::options::Options;

/// The maximum number of inputs that wait for the claims. A dropped input is never handled, so this
/// exceeds the number of messages that consumers can acknowledge one by one in that time.
const AWAITING_CLAIMS_MAX: usize = 1 << 22;

#[derive(Debug, Default)]
pub(in crate::shard) struct PendingInputs {
    /// Inputs that arrived before the leader had restored all claims, or their node's late claim.
    awaiting_claims: VecDeque<Input>,
    creating: BTreeMap<QueueId, Creating>,
    /// Inputs to handle at the end of the step.
    ready: Vec<Input>,
    /// Settle barriers, which are proposed after this step's settles.
    settle_barriers: Vec<(SessionId, Token)>,
}

/// A queue whose create command is in flight.
#[derive(Debug)]
struct Creating {
    /// A declare is answered before its create command is applied, so publishes can arrive earlier
    /// and need the queue's length limit.
    options: Option<Arc<Options>>,
    inputs: Vec<Input>,
}

impl PendingInputs {
    pub(super) fn await_claims(&mut self, input: Input) {
        if self.awaiting_claims.len() < AWAITING_CLAIMS_MAX {
            self.awaiting_claims.push_back(input);
        }
    }

    pub(in crate::shard) fn take_awaiting_claims(&mut self) -> VecDeque<Input> {
        std::mem::take(&mut self.awaiting_claims)
    }

    pub(super) fn begin_create(&mut self, queue: QueueId, options: Option<Arc<Options>>) {
        let inputs = Vec::new();
        self.creating.insert(queue, Creating { options, inputs });
    }

    /// The inputs that wait for a queue, if its create command is in flight.
    #[inline]
    pub(in crate::shard) fn awaiting_create(&mut self, queue: QueueId) -> Option<&mut Vec<Input>> {
        Some(&mut self.creating.get_mut(&queue)?.inputs)
    }

    /// The options of a queue whose create command is in flight.
    pub(in crate::shard) fn options_of(&self, queue: QueueId) -> Option<&Arc<Options>> {
        self.creating.get(&queue)?.options.as_ref()
    }

    /// Releases the inputs for a queue whose create command was applied.
    pub(in crate::shard) fn end_create(&mut self, queue: QueueId) {
        if let Some(creating) = self.creating.remove(&queue) {
            self.ready.extend(creating.inputs);
        }
    }

    /// Schedules an input to be handled again at the end of the step.
    pub(in crate::shard) fn retry(&mut self, input: Input) {
        self.ready.push(input);
    }

    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    #[inline]
    pub(super) fn take_ready(&mut self) -> Vec<Input> {
        std::mem::take(&mut self.ready)
    }

    #[inline]
    pub(super) fn has_creating(&self) -> bool {
        !self.creating.is_empty()
    }

    pub(super) fn add_settle_barrier(&mut self, session: SessionId, token: Token) {
        self.settle_barriers.push((session, token));
    }

    #[inline]
    pub(super) fn take_settle_barriers(&mut self) -> Vec<(SessionId, Token)> {
        std::mem::take(&mut self.settle_barriers)
    }

    /// Drops all inputs of a node's sessions.
    pub(in crate::shard) fn forget_node(&mut self, node: NodeId) {
        let stays = |input: &Input| input.session().is_none_or(|it| it.node() != node);
        self.awaiting_claims.retain(stays);
        self.ready.retain(stays);
        for creating in self.creating.values_mut() {
            creating.inputs.retain(stays);
        }
        self.settle_barriers.retain(|it| it.0.node() != node);
    }

    /// Drops the inputs that would make an ended session a holder, and its settle barriers.
    pub(super) fn forget_session(&mut self, session: SessionId) {
        let stays = |input: &Input| !input.is_of(session);
        for creating in self.creating.values_mut() {
            creating.inputs.retain(stays);
        }
        self.ready.retain(stays);
        self.settle_barriers.retain(|it| it.0 != session);
    }
}
