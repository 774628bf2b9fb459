//! The interface between a lane and the state machine that it replicates.
//!
//! `apply` runs on every replica and is a pure function of state and command. `input`, `lead`,
//! `follow`, `resume` and `flush` handle leader-only state. They may propose commands and emit
//! effects, but must not change the state that `checkpoint` writes. No method reads a clock or
//! generates random numbers.

use bytes::Bytes;

use crate::batch::{Batch, Outcome};
use crate::ids::{BodyLocation, Index, NodeId, Now, Seq, ShardId, Term, Time};
use crate::limits::Limits;
use crate::send_buffer::SendBuffer;

/// Facts about the entry being applied, the same on every replica (but for `place`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyMeta {
    pub index: Index,
    pub term: Term,
    /// The entry's time, never less than that of the entry before.
    pub time: Time,
    /// How many commands the payload holds.
    pub commands: u32,
    /// Where the payload's first byte lies in this node's log.
    pub place: BodyLocation,
}

/// A reference to bytes that a machine still needs, for segment accounting and compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LiveRef {
    pub id: u64,
    pub place: BodyLocation,
    pub len: u32,
}

/// The lane's message store as a machine sees it.
///
/// `key` names a queue within the shard, `id` a message within the queue. Ids of one key are
/// retained in ascending order.
pub trait Bodies {
    /// The bytes at `place` when they are in memory; by reference, no copy.
    fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes>;
    /// Asks for the bytes of message `id`, which `get` did not have; the lane reads ahead from
    /// there and then calls [`Machine::resume`] with `key`. Asking twice before that is harmless.
    /// False when they are damaged here and no other node has them: nothing will come, unless
    /// [`Machine::relocate`] brings them later.
    #[must_use]
    fn want(&mut self, key: u64, id: u64, place: BodyLocation, len: u32) -> bool;
    /// What will be wanted after what was just wanted under `key`, in that order: read along as
    /// far as it pays. Without it, what lies behind the place is read ahead, whoever's it is.
    fn want_next(&mut self, _key: u64, _next: &mut dyn Iterator<Item = (BodyLocation, u32)>) {}
    /// The machine now refers to these bytes.
    fn retain(&mut self, key: u64, id: u64, place: BodyLocation, len: u32);
    /// The machine refers to them no more.
    fn release(&mut self, place: BodyLocation, len: u32);
}

/// Passes each retained reference, with its key, to a function instead of to the log.
pub(crate) struct Visitor<F>(pub(crate) F);

impl<F: FnMut(u64, LiveRef)> Bodies for Visitor<F> {
    fn get(&mut self, _place: BodyLocation, _len: u32) -> Option<Bytes> {
        None
    }

    fn want(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) -> bool {
        true
    }

    fn retain(&mut self, key: u64, id: u64, place: BodyLocation, len: u32) {
        self.0(key, LiveRef { id, place, len });
    }

    fn release(&mut self, _place: BodyLocation, _len: u32) {}
}

/// Where a checkpoint's chunks go. Each chunk stands alone; their order does not matter.
pub trait CheckpointWriter {
    /// Appends a chunk. Aim at ≤ 64 KiB each; what a chunk means is the machine's own affair.
    fn chunk(&mut self, bytes: &[u8]);
    /// Bytes written since the checkpoint began.
    fn written(&self) -> u64;
}

/// Bytes by which a machine's proposals may raise its [`Machine::inline_bytes`] while the disk is
/// full: nobody else refuses them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allowance {
    /// The share that every shard has.
    pub own: u64,
    /// More for what cannot wait, until all shards together have taken too much.
    pub shared: u64,
}

/// A leader's decision about a batch, before the batch is in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    Accept,
    /// The batch has no effect, and its outcome is [`Outcome::Refused`].
    Refuse,
    /// The batch has no effect, but its outcome is [`Outcome::Stored`].
    Discard,
    /// These commands are stored instead of the batch, which gets this outcome.
    Replace(Box<Batch>, Outcome),
    /// The leader cannot decide yet. The batch and all later ones wait, and the machine is asked
    /// again in the shard's next step. An unlogged shard cannot wait, and accepts the batch.
    Defer,
}

/// The back-pressure on a leader.
#[derive(Clone, Copy, Debug)]
pub struct Pacing<'a> {
    /// The number of queues that bulk work may visit in this call. It can be 0.
    pub queues: usize,
    /// Nodes that should get no deliveries now, because the channels to them are full. The machine
    /// is flushed when a node leaves this list.
    pub congested: &'a [NodeId],
}

impl Default for Pacing<'_> {
    fn default() -> Self {
        Self {
            queues: Limits::default().step_queues,
            congested: &[],
        }
    }
}

/// What a machine may use while it runs.
pub struct Context<'a, E> {
    pub now: Now,
    /// `Some` while this replica leads and may act (inside its lease).
    pub leads: Option<Term>,
    pub bodies: &'a mut dyn Bodies,
    pub effects: &'a mut Vec<E>,
    /// Commands that the leader wants in the log. They ride in the next entry of
    /// [`crate::batch::Kind::Leader`]; ignored (and must be left alone) on followers.
    pub proposals: &'a mut Batch,
    /// Comes in as false. A machine sets it when `proposals` must go into the log at the end of
    /// this step, ahead of batches that reached the lane after the input that made them; else they
    /// wait a moment (≤ 10 ms, or the next entry) for company, so that an
    /// acknowledgement never costs a sync of its own.
    pub urgent: bool,
    /// The number of shards of this lane that have [bulk work](Machine::has_bulk_work), at least 1.
    /// A machine divides its work budget by it, so that a step stays short however many are busy.
    /// The lane reports a higher number to slow bulk work down.
    pub busy_shards: usize,
    pub pacing: Pacing<'a>,
    /// `Some` while the disk takes no publishes.
    pub allowance: Option<Allowance>,
    /// Set while a checkpoint is being written: a part that is about to change and has not been
    /// written yet goes here first.
    pub checkpoint: Option<&'a mut dyn CheckpointWriter>,
}

/// The non-voting replicas that a shard is to have in addition, so that more nodes can serve reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadReplicas {
    pub count: u16,
    /// There must also be at least as many as there are zones.
    pub per_zone: bool,
}

/// The inputs that a new leader would get for a range of positions. The last page is empty.
#[derive(Debug)]
pub struct CheckPage<I> {
    pub shard: ShardId,
    pub positions: std::ops::Range<u64>,
    pub inputs: Vec<I>,
}

/// A checkpoint chunk or command that cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} at byte {at}: {cause}")]
pub struct Malformed {
    pub what: &'static str,
    pub at: usize,
    pub cause: &'static str,
}

/// A node's client of a shard: what its sessions have and hold there, wherever the shard is led.
/// The lane passes everything by it, both ways, so that a new leader can be told in one answer what
/// this node's sessions have and hold (rule 7).
pub trait ShardClient<I, E>: Default + Send {
    /// Whether the input comes from a session. What does not (a row that changed) concerns a
    /// leader on this node alone.
    fn is_of_session(input: &I) -> bool;

    /// Whether this node's replica may serve an input that is not [of a
    /// session](Self::is_of_session), even as a follower ([`Machine::read`]).
    fn is_local_read(_input: &I) -> bool {
        false
    }

    /// The [source](Batch::set_source) whose later batches must not overtake this input.
    fn source_of(_input: &I) -> Option<u64> {
        None
    }

    /// The input is on its way to the leader, as its number `seq` of the term. Gives the form in
    /// which it goes.
    fn send(&mut self, seq: Seq, input: I) -> I;

    /// What the leader says. False when nobody here wants to hear it. What follows from it for
    /// the leader is added to `inputs`.
    fn receive(&mut self, effect: &E, inputs: &mut Vec<I>) -> bool;

    /// What the leader did about inputs up to `seq` is in the log for good.
    fn logged(&mut self, seq: Seq);

    /// Whether sessions have done something that the log may not have.
    fn has_in_flight(&self) -> bool;

    /// Whether a session here has something of the leader that this one may take back, or waits for
    /// an answer.
    fn has_holders(&self) -> bool {
        false
    }

    /// The first input for a leader that is new: all that this node's sessions have and hold.
    /// `may_fail_over`: others may lead after it, or it is on another node, so that what it does at
    /// once and tells later may be lost.
    /// `None` where sessions have nothing to do with the shard.
    fn claim(&mut self, node: NodeId, may_fail_over: bool) -> Option<I>;

    /// From here on others may lead after the leader to whom the claim was made, who was alone.
    fn settle_on_arrival(&mut self) {}

    /// What comes after the claim: inputs whose outcome is not known, in their order. They count
    /// as not sent.
    fn take_unsettled(&mut self) -> Vec<I>;

    /// The shard was recovered by force and may reuse the ids of lost messages. Forgets all
    /// deliveries and acknowledgements, and returns the notifications for the sessions.
    fn revoke_deliveries(&mut self) -> Vec<E> {
        Vec::new()
    }

    /// The leader was on a node that is gone, with all that the shard had: tells this node's
    /// sessions of it, whatever they have or wait for. Nothing is left.
    fn abandon(&mut self) -> Vec<E> {
        Vec::new()
    }

    /// The answer to an input for a leader that is gone for good, where one is waited for.
    fn refuse(_input: &I) -> Option<E> {
        None
    }

    /// The node that an effect is for; `None`: the leader's own.
    fn node_of(effect: &E) -> Option<NodeId>;

    /// Appends an input for a leader on another node.
    fn encode_input(input: &I, out: &mut SendBuffer);

    /// Appends one or more of the first `effects`, and returns their number. A single effect is
    /// encoded so that nodes of all versions can read it.
    fn encode_effects(effects: &[E], out: &mut SendBuffer) -> usize;

    /// Reads what [`ShardClient::encode_input`] wrote.
    ///
    /// # Errors
    /// Bytes that no node of this version sends.
    fn decode_input(bytes: &Bytes) -> Result<I, Malformed>;

    /// Reads what [`ShardClient::encode_effects`] wrote.
    ///
    /// # Errors
    /// Bytes that no node of this version sends.
    fn decode_effects(bytes: &Bytes) -> Result<Vec<E>, Malformed>;
}

/// A replicated state and its leader-only side.
pub trait Machine {
    /// What only the leader handles: attach, credit, settle...
    type Input;
    /// What a driver carries out.
    type Effect;
    /// What each node keeps beside it.
    type Client: ShardClient<Self::Input, Self::Effect>;
    /// A new leader acts on nothing before its node has gone through the rows that concern the
    /// shard ([`crate::inbox::Input::Reconciled`]).
    const RECONCILES: bool;

    /// A machine made like this one, without a past.
    fn blank(&self) -> Self
    where
        Self: Sized;

    /// Applies the commands of one entry.
    ///
    /// # Errors
    /// A payload that this build cannot read. The replica stops: skipping it would diverge.
    fn apply(
        &mut self,
        meta: &ApplyMeta,
        payload: &Bytes,
        context: &mut Context<'_, Self::Effect>,
    ) -> Result<(), Malformed>;

    /// Decides whether a batch of a node's sequence goes into the log as the entry `at`. Entries up
    /// to `applied` are applied.
    fn admit(&mut self, _commands: u32, _payload: &[u8], _at: Index, _applied: Index) -> Admission {
        Admission::Accept
    }

    /// Whether the leader is working through a backlog that no client waits for.
    fn has_bulk_work(&self) -> bool {
        false
    }

    /// The number of consumers that the next leader would have to restore.
    fn consumers(&self) -> u64 {
        0
    }

    /// Whether a batch, once stored, lets others go that take as much room: it may have some of
    /// what a full disk keeps for such.
    fn makes_room(_payload: &[u8]) -> bool {
        false
    }

    /// Bytes of messages that a checkpoint would hold itself, rather than refer to: the disk keeps
    /// room for them.
    fn inline_bytes(&self) -> u64 {
        0
    }

    /// Handles a leader-only input; on a follower it answers with an effect that says so.
    fn input(&mut self, input: Self::Input, context: &mut Context<'_, Self::Effect>);

    /// For an input that follows from rows: its position in the order of reconciling, if a leader
    /// with this state would have to act on it. Any replica can tell.
    fn unreconciled(&self, _input: &Self::Input) -> Option<u64> {
        None
    }

    /// A number that changes whenever an entry may have undone earlier reconciling.
    fn reconfigurations(&self) -> u64 {
        0
    }

    /// Handles a [local read](ShardClient::is_local_read) on any replica. It may emit effects for
    /// this node's sessions, but it must not propose.
    fn read(&mut self, _input: Self::Input, _context: &mut Context<'_, Self::Effect>) {}

    /// Removes the local reads that are not answered yet.
    fn take_reads(&mut self) -> Vec<Self::Input> {
        Vec::new()
    }

    /// Whether sessions may be reading from the followers of this leader. The followers are then
    /// notified of each commit immediately.
    fn has_readers(&mut self) -> bool {
        false
    }

    /// This replica leads from here on: its first entry of the term is applied. Nothing is handed
    /// out before each of `nodes` has made its claim, or is ruled out ([`Machine::node_down`]).
    /// `before`: the last term that anybody led before this one.
    fn lead(&mut self, nodes: &[NodeId], before: Term, context: &mut Context<'_, Self::Effect>);

    /// This replica is about to give its lead away: what it alone knows and whoever leads next
    /// wants to know goes into `proposals`.
    fn resign(&mut self, _context: &mut Context<'_, Self::Effect>) {}

    /// A node is ruled out: its sessions are gone, or will be told so.
    fn node_down(&mut self, node: NodeId, context: &mut Context<'_, Self::Effect>);

    /// This replica no longer leads: leader-only state goes.
    fn follow(&mut self, context: &mut Context<'_, Self::Effect>);

    /// Bytes that `Bodies::want` asked for under `key` are in memory now.
    fn resume(&mut self, key: u64, context: &mut Context<'_, Self::Effect>);

    /// The end of a lane's step: hand out what became possible, propose what has gathered.
    /// Called only when something happened to this shard in the step, or its deadline came.
    fn flush(&mut self, context: &mut Context<'_, Self::Effect>);

    /// Whether inputs that it has had are still to be acted upon, though it was flushed.
    fn has_parked(&self) -> bool;

    /// When `flush` wants to be called though nothing happens.
    fn deadline(&self) -> Option<crate::ids::Instant>;

    /// Begins a checkpoint of exactly this state. Small parts are written here at once; the
    /// rest is marked as not yet written.
    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter);

    /// Writes some more, stopping soon after `budget` bytes; true when all is written.
    fn checkpoint_step(&mut self, budget: usize, out: &mut dyn CheckpointWriter) -> bool;

    /// The checkpoint was given up: nothing is marked any more.
    fn checkpoint_abort(&mut self);

    /// Takes one chunk of a checkpoint into a state that starts out as new.
    ///
    /// # Errors
    /// A chunk that this build cannot read.
    fn restore(&mut self, chunk: &[u8]) -> Result<(), Malformed>;

    /// All chunks are in.
    ///
    /// # Errors
    /// Chunks that do not make a whole.
    fn restored(&mut self) -> Result<(), Malformed>;

    /// Calls `Bodies::retain` for every reference held.
    fn retain_all(&self, bodies: &mut dyn Bodies);

    /// Keys and short ranges of ids that cover each reference once, so that a large state can be
    /// visited in steps. A machine with many references should return fewer ranges than this
    /// default, which has one per reference.
    fn live_ranges(&self) -> Vec<(u64, std::ops::RangeInclusive<u64>)> {
        let mut ranges = Vec::new();
        self.retain_all(&mut Visitor(|key, it: LiveRef| {
            ranges.push((key, it.id..=it.id));
        }));
        ranges
    }

    /// Appends the references under `key` with an id in `ids` to `out`, in ascending order.
    fn live(&self, key: u64, ids: std::ops::RangeInclusive<u64>, out: &mut Vec<LiveRef>);

    /// The bytes of message `id` were copied from `from` to `to`. When it is still held at
    /// `from`, the machine changes its reference and calls `retain` and `release`.
    fn relocate(
        &mut self,
        key: u64,
        id: u64,
        from: BodyLocation,
        to: BodyLocation,
        bodies: &mut dyn Bodies,
    );
}

/// For machines that sessions have nothing to do with.
#[derive(Debug, Default)]
pub struct NoClient;

impl<I, E> ShardClient<I, E> for NoClient {
    fn is_of_session(_input: &I) -> bool {
        false
    }

    fn send(&mut self, _seq: Seq, input: I) -> I {
        input
    }

    fn receive(&mut self, _effect: &E, _inputs: &mut Vec<I>) -> bool {
        true
    }

    fn logged(&mut self, _seq: Seq) {}

    fn has_in_flight(&self) -> bool {
        false
    }

    fn claim(&mut self, _node: NodeId, _may_fail_over: bool) -> Option<I> {
        None
    }

    fn take_unsettled(&mut self) -> Vec<I> {
        Vec::new()
    }

    fn node_of(_effect: &E) -> Option<NodeId> {
        None
    }

    fn encode_input(_input: &I, _out: &mut SendBuffer) {}

    fn encode_effects(effects: &[E], _out: &mut SendBuffer) -> usize {
        effects.len()
    }

    fn decode_input(_bytes: &Bytes) -> Result<I, Malformed> {
        Err(NOBODY)
    }

    fn decode_effects(_bytes: &Bytes) -> Result<Vec<E>, Malformed> {
        Err(NOBODY)
    }
}

const NOBODY: Malformed = Malformed {
    what: "message",
    at: 0,
    cause: "this shard does not accept session messages",
};
