//! Connects a node's lane, topology and sessions.
//!
//! [`handle_outputs`] turns a lane's outputs into the next topology, session events, node tasks and
//! further lane inputs. [`destination_of`] turns a session's work into lane inputs. The real
//! process, the simulator and the session tests all run this code, each with its own [`Driver`] to
//! hold the state.
//!
//! Invariants:
//! - A new topology is installed before any event from the same outputs is delivered.
//! - When the node becomes the leader of a shard, the shard receives all its queues before it acts.
//!
//! # How a publish is confirmed
//!
//! 1. `amqp091/publish/` assembles the message, and `Producer::publish` routes it.
//! 2. `dispatch/publish.rs` appends it to the session's open batch for each destination shard, and
//!    remembers the batch's confirm numbers.
//! 3. The driver passes each batch through [`destination_of`] to the lane. The batch's ticket names
//!    the session and the batch's number.
//! 4. The lane replicates the batch, and returns the ticket once a majority has synced the entry
//!    and the leader has applied it. `Lane` in `cluster/core/src/lane.rs` describes those steps.
//! 5. [`handle_outputs`] sends the outcome to the session as `Event::Done`.
//!    `amqp091/publish/confirms.rs` writes `basic.ack` once all batches with the message are
//!    stored, or `basic.nack` if one was refused.
//!
//! # How a new leader takes over
//!
//! 1. The lane calls `Shard::become_leader` after it has applied all earlier entries. The shard
//!    then waits for the nodes' claims, and delivers nothing (`shard/claims.rs`).
//! 2. [`handle_outputs`] sees the new role, and sends the shard its queues page by page
//!    (`dispatch/reconcile.rs`). After the last page, the lane lets the leader accept publishes.
//! 3. Each node's `QueueClient` (`shard/client.rs`) reports that node's consumers and
//!    unacknowledged messages in a claim, and repeats its unanswered requests.
//! 4. Deliveries resume once every awaited node has sent its claim or is declared down. Unclaimed
//!    messages that may have been delivered before are marked as redelivered.

mod changes;
mod dead_letters;
mod missed_copies;
mod outputs;
mod row_gaps;
mod shadowed_queues;
mod staging;

use std::ops::DerefMut;
use std::sync::Arc;

use warren_cluster_core::ids::{NodeId, ShardId, Term};
use warren_cluster_core::inbox::LeaderChange;
use warren_cluster_core::inbox::{Corruption, Inbox, Input, Outputs};
use warren_cluster_core::rows::{Change, Version};

use crate::auth::external::Inquiry;
use crate::definitions::NodeIncarnation;
use crate::discards::Discard;
use crate::dispatch::wills::WillReview;
use crate::dispatch::work::{DirectReply, Ended, Item, Ticket};
use crate::endpoint::event::{Deletion, Event};
use crate::event_exchange::ChangedPolicies;
use crate::ids::SessionId;
use crate::operations::cleanups::Cleanup;
use crate::quotas::MeterDirectory;
use crate::shard::command::broadcast::CHUNK_QUEUES;
use crate::shard::effect::Effect;
use crate::shard::input;
use crate::topology::Topology;

pub use missed_copies::MissedCopies;
pub use outputs::handle_outputs;
pub use staging::StagedTopology;

/// An input of a broker node's lane.
pub type LaneInput = Input<input::Input, Ticket>;
/// The inputs that wait for that lane.
pub type LaneInbox = Inbox<input::Input, Ticket>;
/// The outputs of one step of that lane.
pub type LaneOutputs = Outputs<Effect, Ticket>;

/// The session id that stands for the node itself.
pub const NODE: SessionId = SessionId(0);

/// The node's state, which [`handle_outputs`] reads and changes.
pub trait Driver {
    fn home(&self) -> NodeIncarnation;

    /// A clone of the newest topology.
    fn topology(&self) -> Topology;

    /// Publishes a new topology to all sessions.
    fn set_topology(&mut self, topology: Topology);

    /// The new cluster version, if this change sets it.
    fn cluster_version(change: &Change) -> Option<u32>;

    /// The incarnation with which this process began.
    fn first_incarnation(&self) -> u64;

    /// Whether this node leads shard 0, and therefore does the work that only one node may do.
    fn leads_definitions(&self) -> bool;

    /// Milliseconds since 1970. It is used only for timestamps.
    fn wall_clock(&self) -> u64;

    /// Whether the newest topology is fresh enough for routing (rule 10).
    fn definitions_are_fresh(&self) -> bool;

    /// The number of queues per chunk of a dead-lettered broadcast.
    fn broadcast_chunk_queues(&self) -> usize {
        CHUNK_QUEUES
    }

    /// The meters that the sessions of this node charge.
    fn meters(&self) -> &dyn MeterDirectory;

    fn missed_copies(&mut self) -> impl DerefMut<Target = MissedCopies>;

    /// The next topology, while the node installs a large checkpoint of shard 0.
    fn staged_topology(&mut self) -> impl DerefMut<Target = Option<StagedTopology>>;

    /// Whether this node has that session.
    fn is_open(&self, session: SessionId) -> bool;

    /// Sends events to a session, in order, or to the node if it is [`NODE`]. Events for a session
    /// that has ended are dropped.
    fn send_events(&mut self, session: SessionId, events: impl IntoIterator<Item = Event>);

    /// Makes sessions drop their unwritten deliveries, because leaders may have redelivered them.
    fn drop_unwritten_deliveries(&mut self);

    /// Schedules a task of the node.
    fn note(&mut self, task: NodeTask);

    /// Keeps a change of policies, whose events the next [`NodeTask::Configure`] publishes. The
    /// simulator does without these events.
    fn announce_policies(&mut self, _change: ChangedPolicies) {}

    fn notice(&mut self, notice: Notice);
}

/// Work that the node does outside the lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeTask {
    /// Deletes the rows or the tombstone of a queue.
    Cleanup(Cleanup),
    /// Starts a new incarnation, because this node was fenced.
    NewIncarnation,
    /// Updates the options of one vhost's queues, or of all queues.
    Configure(Option<Arc<str>>),
    /// Updates the options of all queues again, once the definitions have this version.
    Reconfigure(Version),
    /// Closes the sessions of a deleted vhost or user.
    CloseSessions(Deletion),
    /// Counts the open connections towards a new limit.
    CountConnections,
    /// Cancels the consumers that a user's changed permissions no longer allow.
    RecheckPermissions { user: Arc<str>, vhost: Arc<str> },
    /// Applies changed bans and traces to the MQTT client whose id has this hash, or to all.
    ApplyClientRules(Option<u64>),
}

impl NodeTask {
    /// Whether no client waits for the task, so that others may go first.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        matches!(self, Self::Cleanup(cleanup) if cleanup.can_wait())
    }
}

/// An event that the driver reports in logs and metrics, or records in tests.
#[derive(Debug)]
pub enum Notice {
    /// The node has become the shard's leader in this term, or a follower if there is no term.
    Role {
        shard: ShardId,
        term: Option<Term>,
    },
    Leader(LeaderChange),
    /// The lane has refused a client's change of definitions.
    Refused,
    /// This node was fenced, and closes its connections that have exclusive queues.
    Fenced,
    /// Connections were closed, because their exclusive queues may lack messages from `router`.
    RoutingGap {
        router: NodeId,
        closed: u64,
    },
    Corruption(Corruption),
    /// Messages were discarded that no shard and no session counts.
    Discarded(Discard, u64),
    /// Why a row of the definitions cannot be read.
    UnreadableRow(String),
    /// A message from another node cannot be read.
    UnreadablePost {
        from: NodeId,
    },
}

/// The receiver of a session's work item.
#[derive(Debug)]
pub enum Destination {
    Lane(LaneInput),
    /// A session of this node.
    Session(DirectReply),
    Audit(Box<Ended>),
    Backend(Box<BackendWork>),
}

/// Work that needs an LDAP or HTTP backend.
#[derive(Debug)]
pub enum BackendWork {
    Inquiry(Box<Inquiry>),
    WillReview(Box<WillReview>),
}

/// Determines the receiver of a work item from a session of this node.
#[must_use]
#[inline]
pub fn destination_of(session: SessionId, item: Item) -> Destination {
    Destination::Lane(match item {
        Item::Propose {
            shard,
            mut batch,
            number,
        } => {
            batch.set_source(session.0);
            Input::Propose {
                shard,
                batch,
                ticket: Ticket { session, number },
            }
        }
        Item::Request { shard, input } => Input::Machine { shard, input },
        Item::Transact {
            shard,
            transaction,
            wait,
        } => Input::Transact {
            shard,
            transaction,
            wait: wait.map(|token| Ticket::of(session, token)),
        },
        Item::FetchRows { node, token } => Input::FetchRows {
            node,
            ticket: Ticket::of(session, token),
        },
        Item::Authorize(it) => return Destination::Backend(Box::new(BackendWork::Inquiry(it))),
        Item::ReviewWill(it) => return Destination::Backend(Box::new(BackendWork::WillReview(it))),
        Item::Ended(ended) => return Destination::Audit(ended),
        Item::Reply(reply) => {
            let to = reply.address.session.node();
            if to == session.node() {
                return Destination::Session(reply);
            }
            let bytes = reply.encode();
            Input::Post { to, bytes }
        }
    })
}
