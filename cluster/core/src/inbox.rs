//! The input and output types of a lane. They are plain values, without channels or threads.
//!
//! `I` and `E` are the input and effect types of the queue shards' state machine
//! ([`crate::machine::Machine`]). `T` is an opaque ticket that identifies the caller waiting for a
//! batch.

mod queues;

use std::collections::{BTreeMap, VecDeque};

use std::sync::Arc;

use bytes::Bytes;

use crate::batch::Batch;
pub use crate::batch::Outcome;
use crate::consensus::MemberChange;
use crate::ids::{Incarnation, Instant, NodeId, ReplicaId, ShardId, Term};
pub use crate::leadership::LeaderChange;
use crate::leadership::Reason;
use crate::log::CorruptBody;
use crate::log::disk::{Completion, FileName};
pub use crate::machine::Copies;
use crate::machine::{CheckPage, Malformed};
use crate::peer_message::{Envelope, TrafficClass};
use crate::rows::{Change, Committed, RowTable, Transaction, Version, WaitFor, Write};
pub use queues::Inbox;
pub(crate) use queues::StepBudget;

/// A request or event for a lane.
#[derive(Debug)]
pub enum Input<I, T> {
    /// A batch of commands for a queue shard's log. Its outcome appears once in
    /// `Outputs::outcomes` or `Outputs::remote_batches`.
    Propose {
        shard: ShardId,
        batch: Batch,
        ticket: T,
    },
    /// An input for the state machine on the leader of a queue shard.
    Machine { shard: ShardId, input: I },
    /// Any number of [`Self::Machine`] inputs that no later input relies on. They take turns with
    /// the ordinary inputs, over as many steps as they need.
    Series(VecDeque<(ShardId, I)>),
    /// A transaction for a shard of rows. If `wait` has a ticket, the result appears once in
    /// `Outputs::committed`. Other nodes get unlogged rows at the next tick, unless the response
    /// waits for them.
    Transact {
        shard: ShardId,
        transaction: Transaction,
        wait: WaitFor<T>,
    },
    /// Fetches the unlogged rows that the node has now. The result appears once in
    /// `Outputs::caught_up`, when the rows have arrived or the fetch has failed.
    FetchRows { node: NodeId, ticket: T },
    /// The result of a disk operation from an earlier step.
    Disk(Completion),
    /// Causes a step, so that timers can run.
    Tick,
    /// An envelope from an authenticated node ([`crate::peer_message`]), and its time of arrival.
    Received {
        from: NodeId,
        class: TrafficClass,
        envelope: Bytes,
        at: Instant,
    },
    /// The link to this node is newly connected. Earlier messages to it may have been lost.
    Connected { node: NodeId },
    /// The link to this node is broken.
    Disconnected { node: NodeId },
    /// TCP is retransmitting to this node after a timeout. The driver checks twice per second.
    LinkRetransmitting { node: NodeId },
    /// Creates an empty replica of the shard on this node, unless there is one already.
    AddReplica { shard: ShardId, replica: ReplicaId },
    /// Deletes this node's replica, which is no longer a member of its shard. It is ignored unless
    /// the node has exactly this replica.
    RemoveReplica { shard: ShardId, replica: ReplicaId },
    /// Changes the members of a shard. It is ignored unless this node is the leader.
    ChangeMembers {
        shard: ShardId,
        changes: Vec<MemberChange>,
    },
    /// The new leader of this term (`Outputs::roles`) has received all inputs that follow from the
    /// rows, and can begin to serve.
    Reconciled { shard: ShardId, term: Term },
    /// A new leader needs more inputs that follow from the rows. The lane requests them through
    /// `Outputs::reconcile` when it has time.
    Reconciling(Reconciling),
    /// The response to `Outputs::check`.
    Check(CheckPage<I>),
    /// Rows have changed that can affect every queue, so all shards must be compared with the rows
    /// again.
    RecheckAll,
    /// Transfers the leadership of a shard. It is ignored unless this node is the leader.
    TransferLeadership {
        shard: ShardId,
        to: ReplicaId,
        reason: Reason,
    },
    /// An operator's order to make this node's replica the only voter, because the majority is
    /// permanently lost. It is ignored if the shard has a working leader.
    Recover(Recovery),
    /// Deletes a node's unlogged rows of all incarnations up to this one, and ignores later
    /// messages about them.
    Fence {
        node: NodeId,
        incarnation: Incarnation,
    },
    /// Gives this node's unlogged rows a new incarnation, because the previous one was fenced.
    NewIncarnation { incarnation: Incarnation },
    /// Opaque bytes for another node's `Outputs::posts`. They arrive at most once.
    Post { to: NodeId, bytes: Bytes },
    /// While memory is scarce, other nodes' batches for the unlogged queues are refused.
    MemoryAlarm { memory: bool },
    /// The lane may move this many more bytes of unlogged messages, to free partly used pages.
    Defragment { bytes: u64 },
    /// The measured free space of the file system that holds the log.
    FreeDisk { bytes: u64 },
    /// The free space that the operator wants publishes to leave.
    FreeDiskLimit { bytes: u64 },
    /// Erases a log file that contains a secret which was removed from the definitions
    /// ([`crate::log::Log::erase`]).
    Erase { file: FileName },
    /// Tells the other nodes that a graceful shutdown follows. [`Self::Stop`] does that too, but
    /// the process can end before its last messages are sent.
    AnnounceStop,
    /// Begins a graceful shutdown. The lane refuses new work, writes checkpoints, syncs, and then
    /// sets `Outputs::stopped`.
    Stop,
}

/// A new leader's progress through the rows that concern its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reconciling {
    pub shard: ShardId,
    pub term: Term,
    /// The position at which to continue.
    pub next: u64,
}

/// The result of an attempt to repair a message body that is corrupt on this node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Corruption {
    pub body: CorruptBody,
    /// The node that supplied an intact copy. If it is `None`, no reachable node has one, and the
    /// message is not delivered.
    pub repaired_from: Option<NodeId>,
}

/// The forced recovery of a shard that has lost its majority. The caller repeats the input until
/// the replica leads, because the replica may first have to miss its leader or write a checkpoint.
#[derive(Debug)]
pub struct Recovery {
    pub shard: ShardId,
    /// Whether a replica without any state starts the shard empty.
    pub may_start_empty: bool,
    /// Writes that recovered definitions apply before any waiting transaction.
    pub writes: Vec<Write>,
}

/// A batch for another node's unlogged queues that was not stored promptly.
#[derive(Debug)]
pub struct RemoteBatch<T> {
    /// Identifies the batch within this process.
    pub id: u64,
    pub host: NodeId,
    pub ticket: T,
    pub copies: Arc<[Copies]>,
    pub progress: Progress,
}

/// The state of a [`RemoteBatch`]. Each state but the first is its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The host has stopped answering. The batch is still in flight.
    Late,
    Stored,
    /// The host has refused the batch.
    Refused,
    /// The batch was dropped, because the host is down or has restarted.
    HostFailed,
    /// The batch was dropped, because this node is partitioned, overloaded or stopping.
    SenderFailed,
}

/// Messages from another node that this node's unlogged queues have not stored.
#[derive(Debug)]
pub struct Gap {
    pub router: NodeId,
    pub copies: Vec<Copies>,
    /// This node has refused them. Otherwise the router has dropped them while this node was down.
    pub is_refused: bool,
}

/// The results of a lane's step.
///
/// The driver must handle `changes` first, because the results in `committed` and the effects of
/// the same step may refer to them.
#[derive(Debug)]
pub struct Outputs<E, T> {
    /// The changed rows, per shard and in version order. After a start, the first entry contains
    /// all existing rows, except those of [`crate::machine::Machine::STREAMED_KINDS`].
    pub changes: Vec<(ShardId, Vec<Change>)>,
    /// A snapshot of all definitions, which accompanies that first entry.
    pub initial_rows: Option<RowTable>,
    /// The version of the definitions, if `changes` completes their state after a start or an
    /// install. The rows cannot show that version if the last change was a delete.
    pub restored: Option<Version>,
    /// A chunk of the changes that a large install of shard 0 will make. It follows this step's
    /// `changes`. The driver must not act on the chunks before the step that sets `restored`, whose
    /// `changes` have the rest. The lane then asks for the queues of all shards that it leads.
    pub staged: Vec<Change>,
    /// The chunks of earlier steps will never take effect, because their install was abandoned.
    pub discards_staged: bool,
    /// The results of transactions. `None` means that the lane refused the transaction, because it
    /// is shutting down or the log is full, or that [`WaitFor::Routers`] has timed out.
    pub committed: Vec<(T, Option<Committed>)>,
    /// The results of [`Input::FetchRows`]. True means that the rows are in `changes` of this step
    /// or an earlier one. False means that their node is unreachable.
    pub caught_up: Vec<(T, bool)>,
    /// The outcomes of batches, in order per shard.
    pub outcomes: Vec<(T, Outcome)>,
    /// The batches whose outcomes the driver has to decide. They do not appear in `outcomes`.
    pub remote_batches: Vec<RemoteBatch<T>>,
    /// The driver must handle these before `effects`, which may deliver later messages.
    pub gaps: Vec<Gap>,
    /// The effects of the state machines for this node, in order per shard.
    pub effects: Vec<E>,
    /// Leaders may have requeued messages that they delivered to this node before this step.
    /// Sessions that have not yet passed such deliveries on must treat them as revoked.
    pub deliveries_requeued: bool,
    /// The leaderships that this node has gained (with the term) or lost (`None`).
    pub roles: Vec<(ShardId, Option<Term>)>,
    /// The reasons for the moves of logged shards.
    pub leader_changes: Vec<LeaderChange>,
    /// Asks for the next inputs of a shard after an [`Input::Reconciling`].
    pub reconcile: Option<Reconciling>,
    /// Asks for an [`Input::Check`] that starts at this position.
    pub check: Option<(ShardId, u64)>,
    /// Envelopes for other nodes, in order per node and traffic class. They may be lost.
    pub mail: Vec<Envelope>,
    /// The relay of each peer that has one, if any of them has changed.
    pub relays: Option<BTreeMap<NodeId, NodeId>>,
    /// The bytes of other nodes' [`Input::Post`], in order per node and route.
    pub posts: Vec<(NodeId, Bytes)>,
    /// The number of posts that had no route from this node, or were lost on the route to it.
    pub lost_posts: u64,
    /// Nodes that sent a malformed message, and the error.
    pub malformed: Vec<(NodeId, Malformed)>,
    /// Corrupt message bodies that were found on this node's disk.
    pub corruptions: Vec<Corruption>,
    /// The shutdown is complete. All data is on disk, and no further outputs will follow.
    pub stopped: bool,
}

impl<E, T> Default for Outputs<E, T> {
    fn default() -> Self {
        Self {
            changes: Vec::new(),
            initial_rows: None,
            restored: None,
            staged: Vec::new(),
            discards_staged: false,
            committed: Vec::new(),
            caught_up: Vec::new(),
            outcomes: Vec::new(),
            remote_batches: Vec::new(),
            gaps: Vec::new(),
            effects: Vec::new(),
            deliveries_requeued: false,
            roles: Vec::new(),
            leader_changes: Vec::new(),
            reconcile: None,
            check: None,
            mail: Vec::new(),
            relays: None,
            posts: Vec::new(),
            lost_posts: 0,
            malformed: Vec::new(),
            corruptions: Vec::new(),
            stopped: false,
        }
    }
}

impl<E, T> Outputs<E, T> {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
            && self.restored.is_none()
            && self.staged.is_empty()
            && !self.discards_staged
            && self.committed.is_empty()
            && self.caught_up.is_empty()
            && self.outcomes.is_empty()
            && self.remote_batches.is_empty()
            && self.gaps.is_empty()
            && self.effects.is_empty()
            && !self.deliveries_requeued
            && self.roles.is_empty()
            && self.leader_changes.is_empty()
            && self.reconcile.is_none()
            && self.check.is_none()
            && self.mail.is_empty()
            && self.relays.is_none()
            && self.posts.is_empty()
            && self.lost_posts == 0
            && self.malformed.is_empty()
            && self.corruptions.is_empty()
            && !self.stopped
    }

    /// Empties all outputs, but keeps their allocations.
    pub fn clear(&mut self) {
        self.changes.clear();
        self.initial_rows = None;
        self.restored = None;
        self.staged.clear();
        self.discards_staged = false;
        self.committed.clear();
        self.caught_up.clear();
        self.outcomes.clear();
        self.remote_batches.clear();
        self.gaps.clear();
        self.effects.clear();
        self.deliveries_requeued = false;
        self.roles.clear();
        self.leader_changes.clear();
        self.reconcile = None;
        self.check = None;
        self.mail.clear();
        self.relays = None;
        self.posts.clear();
        self.lost_posts = 0;
        self.malformed.clear();
        self.corruptions.clear();
        self.stopped = false;
    }
}
