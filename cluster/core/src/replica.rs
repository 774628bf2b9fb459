//! This node's replica of one shard, which combines consensus, the state machine and the origins.
//!
//! Invariants:
//! - Entries are applied in order, each with the term and location at which it was appended.
//! - The machine acts as leader from when the first entry of this replica's term is applied until
//!   the replica loses leadership of that term.
//! - Each of this node's own batches is answered once.

mod admission;
mod batch_references;
mod checked;
mod clients;
pub mod head;
mod logged;
mod node_lease;
mod offers;
mod paced;
mod peers;
mod proposals;
mod reads;
mod recovery;
mod reliable_channel;
mod reopen;
mod state;
mod time;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::batch::{Batch, Header, Kind, Outcome};
use crate::consensus::{Consensus, Entry, EntryKind, Members, Ready};
use crate::ids::{Incarnation, Index, Instant, NodeId, Now, OriginId, ReplicaId, Seq};
use crate::ids::{ShardId, Term, Time};
use crate::limits::Limits;
use crate::log::View;
use crate::machine::{Admission, Allowance, CheckpointWriter, Context, Machine, Malformed, Pacing};
use crate::origin::{Origin, Tickets};
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;

use admission::AdmissionState;
use batch_references::BatchReferences;
use clients::{LocalClient, RemoteClients};
pub use head::Head;
use logged::Logged;
pub(crate) use logged::RECORD_BYTES;
use paced::PacedBatches;
pub(crate) use paced::RoundSize;
use proposals::Proposals;
pub(crate) use reliable_channel::{Receiver, Sender, Window};
use reopen::Reopening;
pub(crate) use state::{Applied, State};
use time::EntryTime;

/// The interval at which an active leader without a lease sends extra heartbeats to get one.
const LEASE_RETRY_MILLIS: u64 = 20;

/// The resources that the lane lends to a replica during a step.
pub(crate) struct StepResources<'a, E> {
    pub(crate) now: Now,
    pub(crate) bodies: View<'a>,
    pub(crate) effects: &'a mut Vec<E>,
    pub(crate) mail: &'a mut Mail,
    /// The version of the definitions that this node has applied.
    pub(crate) definitions_version: Version,
    /// The number of the lane's shards with bulk work ([`Context::busy_shards`]).
    pub(crate) busy_shards: usize,
    /// The number of queues that bulk work may visit ([`Pacing::queues`]).
    pub(crate) bulk_queues: usize,
    pub(crate) limits: &'a Limits,
    /// The limit on the machine's proposals while the disk is full ([`Context::allowance`]).
    pub(crate) allowance: Option<Allowance>,
    /// Set while this shard's checkpoint is being written.
    pub(crate) checkpoint: Option<&'a mut dyn CheckpointWriter>,
}

/// The bytes of its own node's batches that a leader may append while disks are full. Batches
/// beyond that are refused.
pub(crate) struct Budget {
    pub(crate) publishes: u64,
    pub(crate) dead_letters: u64,
    pub(crate) spent: u64,
}

/// This node's part in one shard. If the node hosts no replica, `consensus` is vacant, and only the
/// origin and the client are in use.
pub(crate) struct Replica<M: Machine, T> {
    state: State<M>,
    consensus: Consensus,
    /// This node's sequence of batches to the shard.
    pub(crate) origin: Origin<T>,
    /// The last applied entry that has a batch of this node.
    last_own_entry: Index,
    pub(crate) paced: PacedBatches<T>,
    pub(crate) batch_references: BatchReferences,
    /// The channel from this node's sessions to the current leader.
    pub(crate) client: LocalClient<M>,
    /// The channels to other nodes' sessions, while this replica leads.
    pub(crate) remote_clients: RemoteClients,
    /// The ticket of each pending entry of an unlogged shard, which needs no origin.
    tickets: VecDeque<(Index, T)>,
    pub(crate) logged: Logged,
    time: EntryTime,
    pub(crate) proposals: Proposals,
    /// The batches on which this leader has made an admission decision.
    admission: AdmissionState,
    reopening: Reopening,
    /// Origins that other nodes use and the log does not have, until those nodes are notified.
    unknown_origins: BTreeMap<NodeId, OriginId>,
    /// The other nodes whose transactions were applied, until the lane has told them.
    pub(crate) applied_senders: BTreeSet<NodeId>,
    /// The term in which the machine is leading. It is set once the term's first entry is applied.
    serving_term: Option<Term>,
    /// The leader of the highest term that this node knows, from Raft or from another node.
    newest_leader: Option<(Term, NodeId)>,
    /// The term for which the shard was reconciled with the rows.
    reconciled: Option<Term>,
    /// The leader to which the origin's batches were last sent.
    origin_target: Option<(Term, NodeId)>,
    /// The leader's lease had expired when the machine was last flushed.
    lacks_lease: bool,
    /// This follower may lack recent entries, so the leader serves its node's reads.
    is_behind: bool,
    /// The members as of an installed checkpoint, until Raft has learned of that checkpoint.
    installed: Option<Members>,
    /// The newest replica that was removed from this node. Outdated rows may still name it.
    last_removed: ReplicaId,
    /// The machine was called since its last flush.
    needs_flush: bool,
    /// When the machine was last flushed.
    last_active: Instant,
    /// When this leader last sent a heartbeat to get a lease.
    lease_requested_at: Instant,
    /// Set when a leader's log contradicts this replica's. The node must stop.
    pub(crate) conflict: Option<crate::consensus::Conflict>,
    /// The commit latency of the last entry that this replica committed as the leader.
    pub(crate) commit_micros: u64,
    pub(crate) budget: Option<Budget>,
}

impl<M: Machine, T: Copy> Replica<M, T> {
    pub(crate) fn new(state: State<M>, consensus: Consensus, origin: Origin<T>) -> Self {
        Self {
            conflict: None,
            unknown_origins: BTreeMap::new(),
            applied_senders: BTreeSet::new(),
            commit_micros: 0,
            budget: None,
            time: EntryTime::default(),
            logged: Logged::new(state.applied().0),
            client: LocalClient::new(state.shard(), node_lease::first_claim(origin.incarnation())),
            state,
            consensus,
            origin,
            last_own_entry: Index(0),
            paced: PacedBatches::new(),
            batch_references: BatchReferences::default(),
            remote_clients: RemoteClients::default(),
            tickets: VecDeque::new(),
            proposals: Proposals::default(),
            admission: AdmissionState::default(),
            reopening: Reopening::new(),
            serving_term: None,
            newest_leader: None,
            reconciled: None,
            origin_target: None,
            lacks_lease: false,
            is_behind: false,
            installed: None,
            last_removed: ReplicaId(0),
            needs_flush: false,
            last_active: Instant(0),
            lease_requested_at: Instant(0),
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.state.shard()
    }

    pub(crate) fn machine(&self) -> &M {
        self.state.machine()
    }

    pub(crate) fn machine_mut(&mut self) -> &mut M {
        self.state.machine_mut()
    }

    pub(crate) fn state_mut(&mut self) -> &mut State<M> {
        &mut self.state
    }

    pub(crate) fn work(&self) -> u64 {
        self.state.work
    }

    pub(crate) fn applied(&self) -> (Index, Term) {
        self.state.applied()
    }

    /// The term in which the machine is leading. Raft's leadership begins earlier.
    pub(crate) fn serving_term(&self) -> Option<Term> {
        self.serving_term
    }

    /// The header for a checkpoint of this replica.
    pub(crate) fn head(&self) -> Head {
        let consensus = &self.consensus;
        let hard = self.logged.recorded(consensus.hard());
        self.state.head(consensus.replica(), hard, self.members())
    }

    /// Accepts a batch without pacing it. Returns false if it is refused.
    #[must_use]
    fn push_now(&mut self, batch: Batch, ticket: T, now: Now) -> bool {
        if !self.consensus.is_unlogged() {
            return self.origin.push(batch, ticket);
        }
        let time = self.next_time(now);
        self.propose_urgent(now);
        let batch = match self.admit(batch.commands(), batch.payload()) {
            Admission::Accept | Admission::Defer => batch,
            Admission::Replace(other, Outcome::Stored) => *other,
            Admission::Replace(part, Outcome::Refused) => {
                self.propose(sealed(*part, time));
                return false;
            }
            Admission::Discard => Batch::default(),
            Admission::Refuse => return false,
        };
        let taken = self.propose(sealed(batch, time));
        if taken {
            self.tickets
                .push_back((self.consensus.hard().commit, ticket));
        }
        taken
    }

    /// Passes a leader-only input to the machine.
    pub(crate) fn input(&mut self, input: M::Input, resources: &mut StepResources<'_, M::Effect>) {
        self.with(resources, |machine, context| machine.input(input, context));
    }

    /// Tells the machine that the bodies which it requested are in memory.
    pub(crate) fn resume(&mut self, key: u64, resources: &mut StepResources<'_, M::Effect>) {
        self.with(resources, |machine, context| machine.resume(key, context));
    }

    /// Proposes the waiting work if this replica leads. Otherwise it forwards this node's batches
    /// to the leader, together with `known`, the version of this node's definitions. Returns
    /// whether an entry was proposed.
    ///
    /// The machine's urgent proposals go first, because later batches can depend on them, as the
    /// first messages of a new queue do. The batches follow, and then the machine's other
    /// proposals.
    pub(crate) fn propose_or_forward(&mut self, now: Now, known: Version, mail: &mut Mail) -> bool {
        self.origin.expire(now.mono);
        self.track_leader();
        if self.consensus.leader_term().is_none() {
            if !self.client.is_claim_deferred {
                self.send_batches(now, known, mail);
            }
            return false;
        }
        self.close_unknown_origins(now, mail);
        let mut any = self.propose_urgent(now);
        let time = self.next_time(now);
        any |= self.propose_deferred(time);
        any |= self.release_held_batches(time);
        while self.may_serve()
            && !self.holds_own_batches()
            && self.consensus.takes_proposals()
            && let Some(entry) = self.origin.next_entry(now, time, usize::MAX)
        {
            let entry = self.within_budget(entry, time);
            any |= self.propose_batch(entry, time);
        }
        if self.serving_term.is_some()
            && self
                .proposals
                .are_due(self.consensus.is_unlogged(), now.mono)
        {
            any |= self.propose_commands(now);
        }
        any
    }

    fn propose(&mut self, entry: Bytes) -> bool {
        let taken = self.consensus.propose(entry).is_ok();
        self.proposals.can_share_sync |= taken;
        taken
    }

    fn next_time(&mut self, now: Now) -> Time {
        self.time.read(now, self.state.time())
    }

    /// Raft's pending work. The caller appends its entries in order and reports each with
    /// [`Logged::push`]. It then passes the committed entries to [`Self::apply`].
    pub(crate) fn ready(&mut self) -> Option<Ready> {
        let ready = self.consensus.ready();
        if ready.as_ref().is_some_and(|ready| ready.restored) {
            self.logged.forget_unapplied();
            // A later checkpoint may have been installed since this snapshot was announced.
            if self.consensus.members_at() >= self.state.applied().0 {
                self.installed = None;
            }
        }
        ready
    }

    /// Microseconds since the next entry to apply was appended. It is `None` unless this replica
    /// leads a logged shard.
    pub(crate) fn next_waited(&self, now: Instant) -> Option<u64> {
        let counts = self.serving_term.is_some() && !self.consensus.is_unlogged();
        let at = self.logged.next_appended_at().filter(|_| counts)?;
        Some(now.micros_since(at))
    }

    /// Applies a committed entry. If that completes batches of this node, it returns their tickets
    /// and their outcome.
    ///
    /// # Errors
    /// Fails if this build cannot decode the entry. The replica must then stop.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Result<Option<(Tickets<T>, Outcome)>, Malformed> {
        let place = self.logged.pop(entry);
        let (installed, _) = self.state.applied();
        if entry.index <= installed {
            // The installed checkpoint already contains this entry. Raft received the log instead
            // of the snapshot, so it must still apply membership changes.
            self.mark_applied(entry)?;
            if entry.index == installed {
                self.installed = None;
            }
            return Ok(None);
        }
        let applied = self.with_state(resources, |state, context| {
            state.apply_at(entry, place, context)
        })?;
        if self.serving_term == Some(entry.term) && !self.consensus.is_alone() {
            self.remote_clients.recent_entries.push(entry, place);
        }
        self.logged.note_applied(entry);
        self.mark_applied(entry)?;
        Ok(self.after_apply(applied, entry, resources))
    }

    /// Reports to Raft that an entry is applied.
    fn mark_applied(&mut self, entry: &Entry) -> Result<(), Malformed> {
        // The change comes first, because raft-rs leaves a joint configuration when its entry is
        // reported as applied.
        if entry.kind != EntryKind::Normal {
            self.consensus
                .change_members(entry)
                .map_err(|_| Malformed {
                    what: "membership change",
                    at: 0,
                    cause: "rejected by Raft",
                })?;
        }
        self.consensus.applied(entry.index);
        Ok(())
    }

    /// Reacts to an applied entry, and reports its outcome to the node that sent it.
    fn after_apply(
        &mut self,
        applied: Applied,
        entry: &Entry,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Option<(Tickets<T>, Outcome)> {
        match applied {
            Applied::First => {
                self.lead(entry.term, resources);
                None
            }
            Applied::Commands => {
                if self.serving_term.is_some() {
                    self.remote_clients.applied(self.origin.node());
                }
                self.ticket(entry.index)
            }
            Applied::Opened {
                node,
                incarnation,
                origin,
            } => self.opened(node, incarnation, origin, resources),
            Applied::Outcome {
                node,
                origin,
                seq,
                outcome,
            } => {
                // A transaction on rows is completed by this node's own replica, so that the caller
                // sees the changed rows. A follower of a queue shard needs an offer for that,
                // because a request that follows the confirm must find the batch at the leader.
                let rows = self.shard().is_rows();
                let here = node == self.origin.node();
                if rows && !here {
                    self.applied_senders.insert(node);
                }
                if here {
                    self.last_own_entry = entry.index;
                    let leads = self.consensus.leader_term().is_some();
                    if rows || leads || self.consensus.is_offered(entry.index) {
                        return self.outcome(origin, seq, outcome, resources.now);
                    }
                } else if !rows {
                    let outcome = PeerMessage::Outcome {
                        origin,
                        seq,
                        outcome,
                    };
                    self.send_outcome(node, entry.index, &outcome, resources.mail);
                }
                None
            }
            Applied::Gap { node, origin } => {
                if node == self.origin.node() {
                    self.origin.gap(origin);
                } else {
                    self.send_if_leader(node, &PeerMessage::Resend { origin }, resources);
                }
                None
            }
            Applied::Nothing => None,
        }
    }

    /// Handles an applied entry that opens a node's origin, or that closes it after a forced
    /// recovery.
    fn opened(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        origin: OriginId,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Option<(Tickets<T>, Outcome)> {
        let is_own = node == self.origin.node();
        if let Some(origin) = self.reopened(node, incarnation) {
            if !is_own {
                self.send_if_leader(node, &PeerMessage::Closed { origin }, resources);
                return None;
            }
            let refused = Tickets::all(self.origin.closed(origin))?;
            return Some((refused, Outcome::Refused));
        }
        if is_own {
            self.origin.opened(origin, incarnation);
        } else {
            let opened = PeerMessage::Opened {
                origin,
                incarnation,
            };
            self.send_if_leader(node, &opened, resources);
        }
        None
    }

    /// Starts the machine's leadership, once the first entry of this replica's term is applied.
    fn lead(&mut self, term: Term, resources: &mut StepResources<'_, M::Effect>) {
        if self.consensus.leader_term() == Some(term) {
            self.serving_term = Some(term);
            self.remote_clients = RemoteClients::default();
            let nodes = self.claimants();
            let before = self.state.previous_term();
            self.with(resources, |machine, context| {
                machine.lead(&nodes, before, context);
            });
            self.reopening.clear();
            self.reopen_own(resources.now);
        }
    }

    /// Lets the machine log the state that its successor needs, before a leadership transfer or a
    /// shutdown.
    pub(crate) fn resign(&mut self, resources: &mut StepResources<'_, M::Effect>) {
        if self.serving_term.is_some() && self.consensus.takes_proposals() {
            self.with(resources, |machine, context| machine.resign(context));
            self.propose_urgent(resources.now);
        }
    }

    fn ticket(&mut self, index: Index) -> Option<(Tickets<T>, Outcome)> {
        let (waits, ticket) = *self.tickets.front()?;
        if waits != index {
            return None;
        }
        self.tickets.pop_front();
        Some((Tickets::one(ticket), Outcome::Stored))
    }

    fn outcome(
        &mut self,
        origin: OriginId,
        seq: Seq,
        outcome: Outcome,
        now: Now,
    ) -> Option<(Tickets<T>, Outcome)> {
        let tickets = self.origin.outcome(origin, seq, now)?;
        Some((tickets, outcome))
    }

    /// Makes the machine a follower if Raft has lost the leadership. Returns whether it did so.
    pub(crate) fn follow_if_lost(&mut self, resources: &mut StepResources<'_, M::Effect>) -> bool {
        if self.serving_term.is_none() || self.serving_term == self.consensus.leader_term() {
            return false;
        }
        self.serving_term = None;
        self.remote_clients = RemoteClients::default();
        self.admission.lead(None);
        self.lacks_lease = false;
        self.proposals.take();
        self.with(resources, |machine, context| machine.follow(context));
        true
    }

    /// Flushes the machine if it was called since its last flush. A deadline counts only in the
    /// step's `first` round, so that work which the machine has postponed waits for the next step.
    pub(crate) fn flush(&mut self, first: bool, resources: &mut StepResources<'_, M::Effect>) {
        let due = |deadline: Instant| first && deadline <= resources.now.mono;
        let may_serve =
            self.serving_term.is_none() || resources.now.mono < self.consensus.lease_until();
        self.needs_flush |= may_serve && self.lacks_lease;
        if self.needs_flush || self.machine().deadline().is_some_and(due) {
            self.lacks_lease = !may_serve;
            self.last_active = resources.now.mono;
            self.with(resources, |machine, context| machine.flush(context));
            self.needs_flush = false;
            if may_serve && self.serving_term.is_some() && !self.machine().has_parked() {
                self.remote_clients
                    .flushed(self.proposals.commands.is_empty());
            }
        }
    }

    /// Sends a heartbeat immediately if this leader has work but no lease. An idle leader lets its
    /// lease expire.
    pub(crate) fn request_lease(&mut self, now: Instant) {
        let due = self.lease_requested_at.plus_millis(LEASE_RETRY_MILLIS) <= now;
        if self.serving_term.is_some() && self.lacks_lease && self.last_active == now && due {
            self.lease_requested_at = now;
            self.consensus.send_heartbeat(now, false);
        }
    }

    /// Whether this replica is a voter of shard 0, whose leader needs its lease at all times.
    pub(crate) fn votes_on_definitions(&self) -> bool {
        let votes = self.consensus.members().votes(self.consensus.replica());
        self.shard() == ShardId::DEFINITIONS && votes
    }

    /// Whether the machine has been inactive for at least `millis`.
    pub(crate) fn is_idle(&self, millis: u64, now: Instant) -> bool {
        self.last_active.plus_millis(millis) <= now
    }

    /// The time at which this replica must run even without inputs.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let takes = self.serving_term.is_some() && self.consensus.takes_proposals();
        let proposals = self.proposals.deadline().filter(|_| takes);
        let sends = self.origin.deadline();
        let machine = self.machine().deadline();
        let all = [proposals, sends, machine, self.ack_deadline()];
        all.into_iter().flatten().min()
    }

    /// Whether this node has batches without an outcome, or proposals that are not applied. A
    /// follower's unapplied entries do not count, because the shard continues without it.
    pub(crate) fn is_busy(&self) -> bool {
        let leads = self.consensus.leader_term().is_some();
        let entries = leads && self.logged.has_unapplied();
        self.unanswered_bytes() > 0 || !self.proposals.commands.is_empty() || entries
    }

    /// Bytes of this node's batches that wait for their outcome.
    pub(crate) fn unanswered_bytes(&self) -> usize {
        self.origin.bytes() + self.paced.bytes()
    }

    fn with<R>(
        &mut self,
        resources: &mut StepResources<'_, M::Effect>,
        call: impl FnOnce(&mut M, &mut Context<'_, M::Effect>) -> R,
    ) -> R {
        self.with_state(resources, |state, context| {
            call(state.machine_mut(), context)
        })
    }

    fn with_state<R>(
        &mut self,
        resources: &mut StepResources<'_, M::Effect>,
        call: impl FnOnce(&mut State<M>, &mut Context<'_, M::Effect>) -> R,
    ) -> R {
        let writer = resources.checkpoint.as_mut();
        let checkpoint = writer.map(|writer| &mut **writer as &mut dyn CheckpointWriter);
        let wall = self.time.expires_by(resources.now, self.state.time());
        let mut context = Context {
            now: Now {
                wall,
                ..resources.now
            },
            leadership: self
                .serving_term
                .filter(|_| resources.now.mono < self.consensus.lease_until()),
            bodies: &mut resources.bodies,
            effects: resources.effects,
            proposals: &mut self.proposals.commands,
            urgent: false,
            busy_shards: resources.busy_shards,
            pacing: Pacing {
                queues: resources.bulk_queues,
                congested: &self.remote_clients.congested,
            },
            allowance: resources.allowance,
            checkpoint,
        };
        let result = call(&mut self.state, &mut context);
        let is_urgent = context.urgent;
        self.proposals.note_call(is_urgent, resources.now.mono);
        self.needs_flush = true;
        result
    }
}

/// Seals the leader's own commands into an entry.
fn sealed(batch: Batch, time: Time) -> Bytes {
    batch.seal(Header {
        kind: Kind::Leader,
        commands: 0,
        origin: OriginId(0),
        seq: Seq(0),
        acked_below: Seq(0),
        time,
    })
}

/// The entry that is logged instead of a batch that the leader refuses.
fn refusal(header: Header, time: Time) -> Bytes {
    Batch::default().seal(Header {
        kind: Kind::Refused,
        time,
        ..header
    })
}
