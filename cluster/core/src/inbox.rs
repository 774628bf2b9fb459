//! The input and output types of a lane. They are plain values, without channels or threads.
//!
//! `I` and `E` are the input and effect types of the queue shards' state machine
//! ([`crate::machine::Machine`]). `T` is an opaque ticket that identifies the caller waiting for a
//! batch.

mod queues;

use bytes::Bytes;

use crate::batch::{Batch, Outcome};
use crate::consensus::MemberChange;
use crate::ids::{Incarnation, Instant, NodeId, ReplicaId, ShardId, Term};
use crate::log::Damaged;
use crate::log::disk::{Completion, FileName};
use crate::machine::{CheckPage, Malformed};
use crate::peer_message::{Envelope, TrafficClass};
use crate::rows::{Change, Committed, Transaction, Version, WaitFor, Write};
pub use queues::Inbox;
pub(crate) use queues::StepBudget;

/// Something that happens to a lane.
#[derive(Debug)]
pub enum Input<I, T> {
    /// Commands for a queue shard's log. Answered once, in `Outputs::done`.
    Propose {
        shard: ShardId,
        batch: Batch,
        ticket: T,
    },
    /// For the leader's side of a queue shard's machine.
    Machine { shard: ShardId, input: I },
    /// For a rows shard. Answered once, in `Outputs::committed`, if anybody waits; what of the
    /// unlogged rows nobody waits for other nodes hear of a little later.
    Transact {
        shard: ShardId,
        transaction: Transaction,
        wait: WaitFor<T>,
    },
    /// Wants all unlogged rows that the node has by now. Answered once, in `Outputs::caught_up`:
    /// when they are here, or when it is not to be known whether they are.
    CatchUp { node: NodeId, ticket: T },
    /// What came of an operation that a step handed out.
    Disk(Completion),
    /// Time may have passed: nothing else to say.
    Tick,
    /// An envelope of another node, which is who it says ([`crate::peer_message`]), and when it
    /// came.
    Received {
        from: NodeId,
        class: TrafficClass,
        envelope: Bytes,
        at: Instant,
    },
    /// There is a way to this node, anew: what was on its way before may be lost.
    Connected { node: NodeId },
    /// The way to this node is lost.
    Disconnected { node: NodeId },
    /// This node is to have this replica of the shard; it begins without a past. Nothing happens
    /// where there is one.
    AddReplica { shard: ShardId, replica: ReplicaId },
    /// This node's replica is no member of the shard any more, and counts no more: what it has
    /// goes. Nothing happens where there is another one, or none.
    RemoveReplica { shard: ShardId, replica: ReplicaId },
    /// Changes who takes part in a shard that this node leads; else nothing happens.
    ChangeMembers {
        shard: ShardId,
        changes: Vec<MemberChange>,
    },
    /// All inputs that follow from rows were asked of a shard that this node leads in this term
    /// (`Outputs::roles`): from here on it acts.
    Reconciled { shard: ShardId, term: Term },
    /// More inputs follow from rows. The lane asks for them when it has time
    /// (`Outputs::reconcile`).
    Reconciling(Reconciling),
    /// The response to `Outputs::check`.
    Check(CheckPage<I>),
    /// Rows have changed that can affect every queue, so earlier checks no longer count.
    RecheckAll,
    /// Hands the lead of a shard over, if this node has it.
    TransferLeadership { shard: ShardId, to: ReplicaId },
    /// The majority of this shard is lost for ever: this node's replica decides alone from here
    /// on, with what it has. An operator says so; nothing happens where it leads or is alone.
    Recover(Recovery),
    /// A node's unlogged rows of its incarnations up to this one are gone, and what it still tells
    /// of them does not count.
    Fence {
        node: NodeId,
        incarnation: Incarnation,
    },
    /// This node tells of its unlogged rows in this incarnation from here on: the one before was
    /// fenced.
    Renew { incarnation: Incarnation },
    /// For those who use another node's lane (`Outputs::posts`): at most once.
    Post { to: NodeId, bytes: Bytes },
    /// Whether batches of other nodes for the unlogged queues are refused: memory is scarce.
    Scarce { memory: bool },
    /// What the file system that holds the log has left.
    FreeDisk { bytes: u64 },
    /// The free space that the operator wants publishes to leave.
    FreeDiskLimit { bytes: u64 },
    /// A file of the log has a secret that the definitions have no more
    /// ([`crate::log::Log::erase`]).
    Erase { file: FileName },
    /// Refuse what comes from here on, write checkpoints, sync, then report `Outputs::stopped`.
    Stop,
}

/// How far a new leader has been told of the rows that concern its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reconciling {
    pub shard: ShardId,
    pub term: Term,
    /// The position at which to continue.
    pub next: u64,
}

/// What came of a message whose body is damaged on this node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Damage {
    pub body: Damaged,
    /// The node that had it. None: no node that can be asked has it, and nobody is given the
    /// message.
    pub helper: Option<NodeId>,
}

/// A shard that is to go on without its majority. The caller repeats the input until the replica
/// leads, because the replica may first have to miss its leader or write a checkpoint.
#[derive(Debug)]
pub struct Recovery {
    pub shard: ShardId,
    /// Whether all nodes can read a [`Write::Leap`], with which recovered definitions begin.
    pub may_leap: bool,
    /// Whether a replica without any state starts the shard empty.
    pub may_start_empty: bool,
    /// Rows that recovered definitions have before all that waits for them.
    pub writes: Vec<Write>,
}

/// What one step of a lane wants done and has to tell.
///
/// Its taker handles `changes` before the rest: they are what an outcome in `committed` or an
/// effect of the same step may refer to.
#[derive(Debug)]
pub struct Outputs<E, T> {
    /// Rows written, per shard in the order of their versions. After a start the first ones are
    /// all rows that exist.
    pub changes: Vec<(ShardId, Vec<Change>)>,
    /// The version of the definitions, where `changes` tells of them by what exists, after a start
    /// or an install: a delete leaves no row that has its version.
    pub restored: Option<Version>,
    /// What came of transactions. `None`: the lane refused it (stopping, no room in the log).
    pub committed: Vec<(T, Option<Committed>)>,
    /// Whether the unlogged rows that were asked for are in `changes`, of this step or one before:
    /// their node may be out of reach.
    pub caught_up: Vec<(T, bool)>,
    /// What came of batches, in order per shard.
    pub done: Vec<(T, Outcome)>,
    /// What the machines of led shards want carried out, in order per shard.
    pub effects: Vec<E>,
    /// Leaders may have given to others what they had sent to this node before this step. Whoever
    /// still has some of it on its way to clients says so to them.
    pub taken_back: bool,
    /// Shards that this node leads from here on (with the term), or no longer leads (`None`).
    pub roles: Vec<(ShardId, Option<Term>)>,
    /// Asks for the next inputs of a shard after an [`Input::Reconciling`].
    pub reconcile: Option<Reconciling>,
    /// Asks for an [`Input::Check`] that starts at this position.
    pub check: Option<(ShardId, u64)>,
    /// Envelopes for other nodes, in order for each and class. They may be lost.
    pub mail: Vec<Envelope>,
    /// What other nodes posted, in order for each.
    pub posts: Vec<(NodeId, Bytes)>,
    /// Nodes that sent what cannot be read.
    pub foreign: Vec<(NodeId, Malformed)>,
    /// Messages whose bodies this node's disk does not have as they were written.
    pub damaged: Vec<Damage>,
    /// Everything is on disk and nothing will come any more.
    pub stopped: bool,
}

impl<E, T> Default for Outputs<E, T> {
    fn default() -> Self {
        Self {
            changes: Vec::new(),
            restored: None,
            committed: Vec::new(),
            caught_up: Vec::new(),
            done: Vec::new(),
            effects: Vec::new(),
            taken_back: false,
            roles: Vec::new(),
            reconcile: None,
            check: None,
            mail: Vec::new(),
            posts: Vec::new(),
            foreign: Vec::new(),
            damaged: Vec::new(),
            stopped: false,
        }
    }
}

impl<E, T> Outputs<E, T> {
    /// Whether there is nothing to tell.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
            && self.restored.is_none()
            && self.committed.is_empty()
            && self.caught_up.is_empty()
            && self.done.is_empty()
            && self.effects.is_empty()
            && !self.taken_back
            && self.roles.is_empty()
            && self.reconcile.is_none()
            && self.check.is_none()
            && self.mail.is_empty()
            && self.posts.is_empty()
            && self.foreign.is_empty()
            && self.damaged.is_empty()
            && !self.stopped
    }

    /// Forgets everything, keeps the room.
    pub fn clear(&mut self) {
        self.changes.clear();
        self.restored = None;
        self.committed.clear();
        self.caught_up.clear();
        self.done.clear();
        self.effects.clear();
        self.taken_back = false;
        self.roles.clear();
        self.reconcile = None;
        self.check = None;
        self.mail.clear();
        self.posts.clear();
        self.foreign.clear();
        self.damaged.clear();
        self.stopped = false;
    }
}
