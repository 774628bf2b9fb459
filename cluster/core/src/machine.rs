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
// A machine that grants leases of its own must end them before the lane declares a node down.
pub use crate::timing::{DECLARE_DOWN_MILLIS, NODE_LEASE_MILLIS};

/// Facts about the entry being applied. All except `place` are the same on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyMeta {
    pub index: Index,
    pub term: Term,
    /// The entry's timestamp, which is never less than that of the previous entry.
    pub time: Time,
    /// How many commands the payload holds.
    pub commands: u32,
    /// The location of the payload's first byte in this node's log.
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
    /// Returns the bytes at `place` without copying them, if they are in memory.
    fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes>;
    /// Like `get`, for bytes that are dropped before the next step. They may therefore keep a much
    /// larger buffer alive, which saves the copy that rule 14 requires.
    fn peek(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        self.get(place, len)
    }
    /// Like `get`, for a range that covers several bodies and the bytes between them. If the store
    /// does not have it in one buffer, the caller gets each body separately.
    fn get_range(&mut self, _place: BodyLocation, _len: u32) -> Option<Bytes> {
        None
    }
    /// Requests the body of message `id` after `get` has failed. The lane reads it with read-ahead,
    /// and then calls [`Machine::resume`] with `key`. Repeating a request is harmless.
    ///
    /// Returns false if the body is corrupt and no other node has it. No call follows then, unless
    /// a later repair calls [`Machine::relocate`].
    #[must_use]
    fn want(&mut self, key: u64, id: u64, place: BodyLocation, len: u32) -> bool;
    /// Lists the bodies that `key` will need after its last request, in order, so that they can be
    /// read ahead. Without this hint, the lane reads the bytes that follow in the file, which may
    /// belong to other queues.
    fn want_next(&mut self, _key: u64, _next: &mut dyn Iterator<Item = (BodyLocation, u32)>) {}
    /// Adds a reference to these bytes, which keeps them in the log.
    fn retain(&mut self, key: u64, id: u64, place: BodyLocation, len: u32);
    /// Removes a reference that `retain` has added.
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

/// The destination of a checkpoint's chunks. Chunks are independent, so their order does not
/// matter.
pub trait CheckpointWriter {
    /// Appends a chunk, which should be at most 64 KiB. The machine defines its format.
    fn chunk(&mut self, bytes: &[u8]);
    /// Bytes written since the checkpoint began.
    fn written(&self) -> u64;
}

/// The bytes by which a machine's proposals may raise its [`Machine::inline_bytes`] while the disk
/// is full. The machine must enforce this, because the lane never refuses its proposals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allowance {
    /// The share that every shard has.
    pub own: u64,
    /// Additional bytes for urgent work, from a budget that all shards share.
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

/// Messages that a batch adds to the queue `key`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copies {
    pub key: u64,
    pub count: u32,
    /// Their publisher has asked for no delivery guarantee.
    pub is_at_most_once: bool,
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

/// The resources that the lane lends to a state machine for one call.
pub struct Context<'a, E> {
    pub now: Now,
    /// The term, while this replica is the leader and its lease is valid. Otherwise it is `None`.
    pub leadership: Option<Term>,
    pub bodies: &'a mut dyn Bodies,
    pub effects: &'a mut Vec<E>,
    /// Commands that the leader wants to log. They go into the next entry of
    /// [`crate::batch::Kind::Leader`]. A follower must not add any.
    pub proposals: &'a mut Batch,
    /// Initially false. The machine sets it if `proposals` must be logged in this step, before any
    /// batch that reached the lane later. Otherwise they wait up to 10 ms for the next entry, so
    /// that an acknowledgement rarely needs a sync of its own.
    pub urgent: bool,
    /// The number of shards of this lane that have [bulk work](Machine::has_bulk_work), at least 1.
    /// A machine divides its work budget by it, so that a step stays short however many are busy.
    /// The lane reports a higher number to slow bulk work down.
    pub busy_shards: usize,
    pub pacing: Pacing<'a>,
    /// The limit on the machine's proposals while the disk is too full for publishes. Otherwise it
    /// is `None`.
    pub allowance: Option<Allowance>,
    /// Set while a checkpoint is being written. State that is about to change, and is not in the
    /// checkpoint yet, must be written here first (rule 3).
    pub checkpoint: Option<&'a mut dyn CheckpointWriter>,
}

/// The additional non-voting replicas that a shard should have, so that more nodes can serve reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadReplicas {
    pub count: u16,
    /// The number of read replicas must also be at least the number of zones.
    pub per_zone: bool,
}

/// How often the clients of one node have waited for a round trip to a shard's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoundTrips {
    /// The node whose clients have recently waited most often.
    pub node: NodeId,
    /// The count restarts if the node or the leader changes.
    pub count: u64,
}

/// The inputs that a new leader would get for a range of positions. The last page is empty.
#[derive(Debug)]
pub struct CheckPage<I> {
    pub shard: ShardId,
    pub positions: std::ops::Range<u64>,
    pub inputs: Vec<I>,
}

/// Describes bytes that cannot be decoded, such as a checkpoint chunk or a command.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} at byte {at}: {cause}")]
pub struct Malformed {
    pub what: &'static str,
    pub at: usize,
    pub cause: &'static str,
}

/// A node's record of its sessions' consumers and unacknowledged messages in one shard. All inputs
/// and effects pass through it, so that it can report that state to a new leader in one claim
/// (rule 7).
pub trait ShardClient<I, E>: Default + Send {
    /// Whether the input comes from a session. Other inputs, such as a changed row, concern only a
    /// leader on this node.
    fn is_of_session(input: &I) -> bool;

    /// Whether this node's replica may serve an input that is not [of a
    /// session](Self::is_of_session), even as a follower ([`Machine::read`]).
    fn is_local_read(_input: &I) -> bool {
        false
    }

    /// Whether the result of a session's input can depend on batches that have their outcome. The
    /// leader then applies them first (rule 24). It must be false for a claim.
    fn observes_batches(_input: &I) -> bool {
        true
    }

    /// The [key](Copies::key) of the only queue whose messages such an input observes, if any.
    fn observed_key(_input: &I) -> Option<u64> {
        None
    }

    /// The [source](Batch::set_source) whose later batches must not overtake this input.
    fn source_of(_input: &I) -> Option<u64> {
        None
    }

    /// Records that the input is being sent to the leader, as number `seq` of this term. Returns
    /// the input in the form in which it is sent. Consecutive inputs can share a number.
    fn send(&mut self, seq: Seq, input: I) -> I;

    /// Records an effect from the leader, and appends any resulting inputs to `inputs`. Returns
    /// false if no session should get the effect.
    fn receive(&mut self, effect: &E, inputs: &mut Vec<I>) -> bool;

    /// Reports that the results of all inputs up to `seq` are committed.
    fn logged(&mut self, seq: Seq);

    /// Whether sessions have sent inputs whose results may not be committed yet.
    fn has_in_flight(&self) -> bool;

    /// Whether a session holds something that the leader can revoke, or waits for a response.
    fn has_holders(&self) -> bool {
        false
    }

    /// The number of holders, which determines the work of building a claim.
    fn holder_count(&self) -> usize {
        0
    }

    /// The first input for a new leader, which lists the sessions' consumers and unacknowledged
    /// messages. It is `None` if no session uses the shard.
    ///
    /// `may_fail_over` is true if the shard has other members or the leader is on another node.
    /// Actions that the leader logs only later can then be lost.
    fn claim(&mut self, node: NodeId, may_fail_over: bool) -> Option<I>;

    /// Reports that the shard can now fail over, although its leader was the only member when it
    /// got the claim.
    fn settle_on_arrival(&mut self) {}

    /// Removes the inputs whose results are unknown, in order. They are sent again after the claim.
    fn take_unsettled(&mut self) -> Vec<I>;

    /// The shard was recovered by force and may reuse the ids of lost messages. Forgets all
    /// deliveries and acknowledgements, and returns the notifications for the sessions.
    fn revoke_deliveries(&mut self) -> Vec<E> {
        Vec::new()
    }

    /// Reports that the shard was lost together with its node. Clears all state, and returns the
    /// notifications for the sessions that used the shard.
    fn abandon(&mut self) -> Vec<E> {
        Vec::new()
    }

    /// Offers an input while very many wait for the leader. Returns true if the input is dropped.
    /// Its response, if any, is appended to `effects` and then passes through [`Self::receive`].
    fn shed(&mut self, _input: &I, _effects: &mut Vec<E>) -> bool {
        false
    }

    /// The response to an input whose leader is permanently gone, if the input expects a response.
    fn refuse(_input: &I) -> Option<E> {
        None
    }

    /// The node to which an effect goes. `None` means the leader's own node.
    fn node_of(effect: &E) -> Option<NodeId>;

    /// Reports the factor by which consumers' windows may grow, because the leader is far away.
    fn set_window_scale(&mut self, _scale: usize) {}

    /// Visits the key, id and contents of each delivered body that other replicas can find through
    /// [`Machine::live`]. The selection must not depend on the contents.
    fn visit_bodies(_effects: &mut [E], _visit: impl FnMut(u64, u64, &mut Bytes)) {}

    /// Appends an input for a leader on another node.
    fn encode_input(input: &I, out: &mut SendBuffer);

    /// Appends one or more of the first `effects`, and returns their number. A single effect is
    /// encoded so that nodes of all versions can read it.
    fn encode_effects(effects: &[E], out: &mut SendBuffer) -> usize;

    /// Decodes the result of [`ShardClient::encode_input`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    fn decode_input(bytes: &Bytes) -> Result<I, Malformed>;

    /// Decodes the result of [`ShardClient::encode_effects`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    fn decode_effects(bytes: &Bytes) -> Result<Vec<E>, Malformed>;
}

/// A replicated state machine, with additional state that only its leader has.
pub trait Machine {
    /// A request that only the leader handles, such as attaching a consumer or settling a message.
    type Input;
    /// An output that the driver carries out, such as a delivery.
    type Effect;
    /// Each node's record of how its sessions use the shard.
    type Client: ShardClient<Self::Input, Self::Effect>;
    /// Whether a new leader must wait until its node has compared the shard with the rows
    /// ([`crate::inbox::Input::Reconciled`]).
    const RECONCILES: bool;
    /// The kinds of definitions that are too numerous to unpack at once. After a start, the driver
    /// reads them from [`crate::inbox::Outputs::initial_rows`].
    const STREAMED_KINDS: &'static [u8] = &[];

    /// An empty machine with the same configuration.
    fn blank(&self) -> Self
    where
        Self: Sized;

    /// Applies the commands of one entry.
    ///
    /// # Errors
    /// Fails if this build cannot decode the payload. The replica then stops, because skipping the
    /// entry would make it diverge.
    fn apply(
        &mut self,
        meta: &ApplyMeta,
        payload: &Bytes,
        context: &mut Context<'_, Self::Effect>,
    ) -> Result<(), Malformed>;

    /// Whether a numbered batch must wait, because an earlier input could still change its result.
    /// `lacks_inputs` is true if the machine has yet to receive earlier inputs of the batch's node.
    fn awaits_inputs(&self, _commands: u32, _payload: &[u8], _lacks_inputs: bool) -> bool {
        false
    }

    /// Decides whether a numbered batch is appended as the entry `at`. Entries up to `applied` are
    /// applied.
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

    /// The round trips that would need no network if the leader were on their node.
    fn round_trips(&self) -> RoundTrips {
        RoundTrips::default()
    }

    /// The messages of a batch by queue, or nothing if the batch has other commands.
    fn copies(_payload: &[u8]) -> Vec<Copies> {
        Vec::new()
    }

    /// A batch which tells another node that these of its unlogged queues have missed messages.
    /// [`Self::copies`] returns the queues. The receiver refuses the batch instead of applying it.
    fn gap_notice(_keys: &[u64]) -> Option<Batch> {
        None
    }

    fn is_gap_notice(_payload: &[u8]) -> bool {
        false
    }

    /// Whether the batch has only messages, and this machine has all their queues.
    fn has_queues_of(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Whether consumers are likely to take the batch's messages soon. Such a batch may use the
    /// reserve of a node that is low on memory.
    fn is_consumed_soon(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Whether storing the batch lets other messages of the same size be removed, as a dead letter
    /// does. Such a batch may use the reserve of a full disk.
    fn frees_space(_payload: &[u8]) -> bool {
        false
    }

    /// The bytes of messages that a checkpoint would contain instead of referring to the log. The
    /// lane reserves disk space for them.
    fn inline_bytes(&self) -> u64 {
        0
    }

    /// Handles a leader-only input. A follower responds with an effect that says it is not the
    /// leader.
    fn input(&mut self, input: Self::Input, context: &mut Context<'_, Self::Effect>);

    /// Checks whether a leader with this state would have to act on an input that follows from
    /// rows. If so, it returns the input's position in the order of reconciling. Followers can
    /// check this too.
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

    /// Makes this replica the leader, after the first entry of its term is applied. It must deliver
    /// nothing until each of `nodes` has sent its claim or is declared down
    /// ([`Machine::node_down`]). `before` is the term of the previous leader.
    fn lead(&mut self, nodes: &[NodeId], before: Term, context: &mut Context<'_, Self::Effect>);

    /// Announces a leadership transfer. The machine adds the leader-only state that its successor
    /// needs to `proposals`.
    fn resign(&mut self, _context: &mut Context<'_, Self::Effect>) {}

    /// Reports that a node is declared down. Its sessions have ended, or will learn that their
    /// deliveries are revoked.
    fn node_down(&mut self, node: NodeId, context: &mut Context<'_, Self::Effect>);

    /// Discards the leader-only state, because this replica has lost its leadership.
    fn follow(&mut self, context: &mut Context<'_, Self::Effect>);

    /// Reports that the bodies which `Bodies::want` requested for `key` are now in memory.
    fn resume(&mut self, key: u64, context: &mut Context<'_, Self::Effect>);

    /// Makes the deliveries and proposals that have become possible. The lane calls it at the end
    /// of a step in which the shard was active or its deadline passed.
    fn flush(&mut self, context: &mut Context<'_, Self::Effect>);

    /// Whether some inputs are still waiting to be processed after a flush.
    fn has_parked(&self) -> bool;

    /// The time at which `flush` must be called even without new inputs.
    fn deadline(&self) -> Option<crate::ids::Instant>;

    /// Begins a checkpoint of exactly the current state. Small parts are written immediately, and
    /// the rest is marked as unwritten.
    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter);

    /// Writes about `budget` more bytes of the checkpoint. Returns true once it is complete.
    fn checkpoint_step(&mut self, budget: usize, out: &mut dyn CheckpointWriter) -> bool;

    /// Abandons the checkpoint in progress, and clears its marks.
    fn checkpoint_abort(&mut self);

    /// Loads one chunk of a checkpoint into a machine that started empty.
    ///
    /// # Errors
    /// Fails if this build cannot decode the chunk.
    fn restore(&mut self, chunk: &[u8]) -> Result<(), Malformed>;

    /// Finishes loading a checkpoint, after its last chunk.
    ///
    /// # Errors
    /// Fails if the chunks are incomplete or inconsistent.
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

    /// Reports that the body of message `id` was copied from `from` to `to`. If the machine still
    /// refers to `from`, it changes the reference and calls `retain` and `release`.
    fn relocate(
        &mut self,
        key: u64,
        id: u64,
        from: BodyLocation,
        to: BodyLocation,
        bodies: &mut dyn Bodies,
    );
}

/// The client type of a state machine that sessions do not use.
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
        Err(NO_SESSIONS)
    }

    fn decode_effects(_bytes: &Bytes) -> Result<Vec<E>, Malformed> {
        Err(NO_SESSIONS)
    }
}

const NO_SESSIONS: Malformed = Malformed {
    what: "message",
    at: 0,
    cause: "this shard does not accept session messages",
};
