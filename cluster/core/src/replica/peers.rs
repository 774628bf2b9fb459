//! Handles a replica's messages from other nodes, and sends this node's batches to the leader.

use bytes::Bytes;

use super::{Logged, Replica, State, StepResources};
use crate::batch::{Header, Kind, Outcome};
use crate::broken;
use crate::consensus::{Consensus, DurableState, Error, Members, Message, Settings, Start};
use crate::ids::{Index, Instant, NodeId, Now, OriginId, ReplicaId, Seq, ShardId, Term};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;
use crate::timing::SKEW_MILLIS_MAX;

/// The maximum bytes of this node's batches that are in flight to a remote leader.
const WINDOW_BYTES: usize = 8 << 20;

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Whether this node has a replica of the shard.
    pub(crate) fn is_here(&self) -> bool {
        !self.consensus.is_vacant()
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.consensus.replica()
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    pub(crate) fn consensus_mut(&mut self) -> &mut Consensus {
        &mut self.consensus
    }

    /// Creates the empty replica `id`, which the leader then adds as a learner and sends a
    /// checkpoint. It does nothing if this or a later replica was already removed here.
    ///
    /// # Errors
    /// Fails if this node already has a replica, or if Raft cannot start.
    pub(crate) fn create(&mut self, id: ReplicaId, settings: Settings) -> Result<(), Error> {
        if self.is_here() {
            return Err(Error::Refused(
                "this node already has a replica of the shard".into(),
            ));
        }
        if id <= self.last_removed {
            return Ok(());
        }
        // No state of a removed replica is reused, even if the disk still has some.
        self.state = self.blank_state();
        self.logged = Logged::new(Index(0));
        self.consensus = Consensus::new(Start {
            replica: id,
            hard: DurableState::default(),
            members: Members::default(),
            applied: (Index(0), Term(0)),
            entries: Vec::new(),
            settings,
        })?;
        Ok(())
    }

    /// This replica's id, its last applied entry and its members, which the sender of a snapshot
    /// needs.
    pub(crate) fn position(&self) -> (ReplicaId, (Index, Term), Members) {
        (self.id(), self.applied(), self.members())
    }

    /// The members as of the applied state. Raft may not know those of an installed checkpoint yet.
    pub(super) fn members(&self) -> Members {
        let installed = self.installed.as_ref();
        installed
            .unwrap_or_else(|| self.consensus.members())
            .clone()
    }

    /// An empty state for the same shard.
    pub(crate) fn blank_state(&self) -> State<M> {
        State::new(self.shard(), self.machine().blank())
    }

    /// Replaces the state with a later one from a peer. The outcomes of this node's batches that
    /// the new state contains are appended to `settled`.
    pub(crate) fn install(
        &mut self,
        state: State<M>,
        members: Members,
        now: Now,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        self.redirect_reads();
        self.installed = Some(members);
        self.state = state;
        self.settle_applied(now, settled);
    }

    /// Completes all of this node's batches whose outcomes are in the applied state.
    pub(super) fn settle_applied(&mut self, now: Now, settled: &mut Vec<(T, Outcome)>) {
        if let Some((origin, first)) = self.origin.position()
            && self.state.origins().node(origin) == Some(self.origin.node())
        {
            let outcomes: Vec<_> = self.state.origins().outcomes(origin, first).collect();
            for (outcome, seq) in outcomes.into_iter().zip(first.0..) {
                self.settle(origin, Seq(seq), outcome, now, settled);
            }
        }
    }

    /// Prevents this replica from being created again. Later replicas have larger ids.
    pub(crate) fn forget(&mut self, replica: ReplicaId) {
        self.last_removed = self.last_removed.max(replica);
    }

    /// Whether `id` names a later replica on this node than the current or last one.
    pub(crate) fn is_succeeded_by(&self, id: ReplicaId) -> bool {
        let last = self.id().max(self.last_removed);
        last != ReplicaId(0) && id.node() == self.origin.node() && last < id
    }

    /// Removes this node's replica, and returns its state. The origin continues to send batches to
    /// the shard's leader.
    pub(crate) fn detach(&mut self) -> State<M> {
        self.redirect_reads();
        self.forget(self.id());
        self.newest_leader = self.leader();
        self.consensus = Consensus::vacant();
        self.logged = Logged::new(Index(0));
        self.proposals.take();
        self.installed = None;
        let blank = self.blank_state();
        std::mem::replace(&mut self.state, blank)
    }

    /// The shard and its last index, if the log has entries that are not known to be committed.
    pub(crate) fn uncommitted_tail(&self) -> Option<(ShardId, Index)> {
        let last = self.consensus.last().0;
        (last > self.state.applied().0).then_some((self.shard(), last))
    }

    /// Records that the leader of this term has received all inputs that follow from the rows.
    pub(crate) fn reconciled(&mut self, term: Term) {
        self.reconciled = Some(term);
    }

    /// Makes the leader hold batches and inputs until it is reconciled again.
    pub(crate) fn forget_reconciled(&mut self) {
        self.reconciled = None;
    }

    /// Whether the leader on this node has reconciled its queues, or does not need to.
    pub(crate) fn may_serve(&self) -> bool {
        !M::RECONCILES
            || self.consensus.is_unlogged()
            || (self.serving_term.is_some() && self.reconciled == self.serving_term)
    }

    /// The newest known term and its leader, from Raft or from another node's announcement.
    pub(crate) fn leader(&self) -> Option<(Term, NodeId)> {
        if let Some(term) = self.consensus.leader_term() {
            return Some((term, self.origin.node()));
        }
        let known = self.consensus.leader();
        let known = known.map(|(term, replica)| (term, replica.node()));
        // Terms are compared first, so an announcement of a later term overrides this replica's
        // Raft state.
        known
            .max(self.newest_leader)
            .filter(|(_, node)| *node != self.origin.node())
    }

    /// Directs the origin to the current leader. After a leader change, all batches in flight are
    /// resent.
    pub(super) fn track_leader(&mut self) {
        let leader = self.leader();
        // The leader is remembered even if Raft forgets it, so that an earlier leader is never used
        // again.
        self.newest_leader = self.newest_leader.max(leader);
        if leader != self.origin_target && leader.is_some() {
            let terms = leader
                .zip(self.origin_target)
                .map(|(new, old)| (new.0, old.0));
            if terms.is_none_or(|(new, old)| new.is_recovered_since(old)) {
                self.origin.shard_recovered();
            }
            self.origin_target = leader;
            self.origin.resend_all();
        }
    }

    pub(super) fn send_batches(&mut self, now: Now, known: Version, mail: &mut Mail) {
        let Some((_, node)) = self.leader() else {
            return;
        };
        let time = self.next_time(now);
        let mut is_first = true;
        while let Some(entry) = self.origin.next_entry(now, time, WINDOW_BYTES) {
            if std::mem::take(&mut is_first) {
                self.report_inputs(mail);
            }
            self.keep_forwarded(&entry, now.mono);
            mail.send(node, self.shard(), &PeerMessage::Propose { known, entry });
        }
    }

    pub(super) fn send_if_leader(
        &self,
        node: NodeId,
        peer_message: &PeerMessage,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        if self.consensus.leader_term().is_some() {
            resources.mail.send(node, self.shard(), peer_message);
        }
    }

    /// Repeats the messages that a newly connected node may have missed (rule 15).
    pub(crate) fn connected(&mut self, node: NodeId, mail: &mut Mail) {
        if self.origin_target.is_some_and(|(_, to)| to == node) {
            self.origin.resend_all();
        }
        if let Some(word) = self.leader_announcement() {
            mail.send(node, self.shard(), &word);
        }
        self.resend_outcomes(node, mail);
        self.rewind_channels(node);
    }

    /// Repeats the outcomes of a node's batches. The two directions of a link connect separately,
    /// so batches may have arrived while no response could be sent. The node then resends the
    /// batches that still have no outcome.
    fn resend_outcomes(&self, node: NodeId, mail: &mut Mail) {
        let shard = self.shard();
        // A node gets a transaction's result from its own replica.
        let broken = broken!("outcomes_not_resent");
        if shard.is_rows() || self.consensus.leader_term().is_none() || broken {
            return;
        }
        let origins = self.state.origins();
        let Some((origin, incarnation, first)) = origins.of(node) else {
            return;
        };
        mail.send(
            node,
            shard,
            &PeerMessage::Opened {
                origin,
                incarnation,
            },
        );
        for (outcome, seq) in origins.outcomes(origin, first).zip(first.0..) {
            let outcome = PeerMessage::Outcome {
                origin,
                seq: Seq(seq),
                outcome,
            };
            mail.send(node, shard, &outcome);
        }
        mail.send(node, shard, &PeerMessage::Resend { origin });
    }

    /// The message that announces this replica as the leader, if it is the leader.
    pub(crate) fn leader_announcement(&self) -> Option<PeerMessage> {
        let node = self.origin.node();
        self.serving_term
            .map(|term| PeerMessage::Leader { node, term })
    }

    /// Tells Raft that a node's replica is unreachable.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        let peer = self.consensus.members().on(node);
        if let Some(peer) = peer.filter(|_| self.consensus.leader_term().is_some()) {
            self.consensus.unreachable(peer);
        }
    }

    /// Handles another node's message. The resulting outcomes of this node's batches are appended
    /// to `settled`. A forwarded batch is refused unless `has_capacity`.
    #[allow(clippy::too_many_arguments)] // a message can affect each of these
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        peer_message: PeerMessage,
        now: Now,
        has_capacity: bool,
        mail: &mut Mail,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        match peer_message {
            PeerMessage::Raft(message) => self.step(from, message, now.mono),
            PeerMessage::Propose { entry, .. } => {
                self.propose_forwarded(from, &entry, now, has_capacity, mail);
            }
            PeerMessage::Opened {
                origin,
                incarnation,
            } => self.origin.opened(origin, incarnation),
            PeerMessage::Outcome {
                origin,
                seq,
                outcome,
            } => self.settle(origin, seq, outcome, now, settled),
            PeerMessage::CommitOffer(offer) => self.handle_offer(from, offer, now, settled),
            PeerMessage::Resend { origin } => self.origin.gap(origin),
            PeerMessage::Closed { origin } => {
                let refused = self.origin.closed(origin).into_iter();
                settled.extend(refused.map(|ticket| (ticket, Outcome::Refused)));
            }
            // The lane handles these messages itself.
            PeerMessage::Transfer(_)
            | PeerMessage::Client { .. }
            | PeerMessage::Rows(_)
            | PeerMessage::RowsAck { .. }
            | PeerMessage::Keepalive { .. }
            | PeerMessage::LeaseRequest { .. }
            | PeerMessage::DefinitionsLease { .. }
            | PeerMessage::Disk(_)
            | PeerMessage::Handover { .. }
            | PeerMessage::Steadiness(_)
            | PeerMessage::Post { .. } => {}
            PeerMessage::Leader { node, term } => {
                self.newest_leader = self.newest_leader.max(Some((term, node)));
                self.client.on_leader_announced((term, node));
            }
        }
    }

    fn settle(
        &mut self,
        origin: OriginId,
        seq: Seq,
        outcome: Outcome,
        now: Now,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        if let Some((tickets, outcome)) = self.outcome(origin, seq, outcome, now) {
            settled.extend(tickets.into_iter().map(|ticket| (ticket, outcome)));
        }
    }

    fn step(&mut self, from: NodeId, message: Message, now: Instant) {
        if message.to != self.id() || message.from.node() != from {
            return;
        }
        // raft-rs assumes that a snapshot's contents are present, so they must already be
        // installed.
        let of = message.snapshot().map(|of| (of.index, of.term));
        if of.is_some_and(|of| of != self.applied()) {
            return;
        }
        // Other errors mean a late or misdirected message, which needs no response.
        if let Err(Error::Conflict(conflict)) = self.consensus.step(message, now) {
            self.conflict = Some(conflict);
        }
    }

    /// Repeats the outcome of a batch that is already applied. Through the log, it would arrive
    /// after the outcomes of later batches, which the sender would have to ignore.
    fn repeat_outcome(&self, from: NodeId, header: &Header, mail: &mut Mail) -> bool {
        // A node gets a transaction's result from its own replica.
        if self.shard().is_rows() || broken!("no_dedup") {
            return false;
        }
        let Header { origin, seq, .. } = *header;
        let Some(outcome) = self.state.origins().outcome(origin, seq) else {
            return false;
        };
        mail.send(
            from,
            self.shard(),
            &PeerMessage::Outcome {
                origin,
                seq,
                outcome,
            },
        );
        true
    }

    /// Proposes an entry that another node's origin has forwarded.
    fn propose_forwarded(
        &mut self,
        from: NodeId,
        forwarded: &Bytes,
        now: Now,
        has_capacity: bool,
        mail: &mut Mail,
    ) {
        let shard = self.shard();
        if self.consensus.leader_term().is_none() {
            if let Some((term, node)) = self.leader() {
                mail.send(from, shard, &PeerMessage::Leader { node, term });
            }
            return;
        }
        let Ok(header) = Header::decode(forwarded) else {
            return;
        };
        let origin = header.origin;
        match header.kind {
            Kind::Open if origin.0 == from.0 => {}
            Kind::Numbered if self.is_origin_of(from, origin) => {}
            Kind::Numbered => {
                self.unknown_origins.insert(from, origin);
                // An idle leader must renew its lease before it answers.
                self.needs_flush = true;
                return;
            }
            _ => return,
        }
        if header.kind == Kind::Numbered && self.reopens(from, origin, header.acked_below, now) {
            return;
        }
        if header.kind == Kind::Numbered && self.repeat_outcome(from, &header, mail) {
            return;
        }
        let time = self.next_time(now);
        let skew = self
            .time
            .expires_by(now, self.state.time())
            .0
            .abs_diff(header.time.0);
        let entry = if header.kind == Kind::Numbered && !has_capacity {
            super::refusal(header, time)
        } else if skew > SKEW_MILLIS_MAX {
            Header { time, ..header }.put_into(forwarded)
        } else {
            forwarded.clone()
        };
        // The batch may concern a queue whose creation the machine has proposed in this step.
        self.propose_urgent(now);
        if self.consensus.takes_proposals() {
            self.propose_batch(entry, time);
            self.note_forwarded(from, forwarded);
        }
    }

    /// The hard state to log if at least `bytes` were applied since the commit was last logged.
    /// The next start can then apply those entries instead of keeping them in memory.
    pub(crate) fn commit_after(&mut self, bytes: u64) -> Option<DurableState> {
        let is_due = !self.consensus.is_alone() && self.logged.take_unrecorded(bytes);
        is_due.then(|| self.logged.recorded(self.consensus.hard()))
    }

    /// Records that the installed state is in a durable checkpoint.
    pub(crate) fn installed_is_saved(&mut self) {
        self.logged.note_checkpoint(self.applied().0);
    }
}
