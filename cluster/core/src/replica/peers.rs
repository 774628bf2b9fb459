//! Handles a replica's messages from other nodes, and sends this node's batches to the leader.

use bytes::Bytes;

use super::time::SKEW_MILLIS_MAX;
use super::{Appended, Replica, State, StepResources};
use crate::batch::{Batch, Header, Kind, Outcome};
use crate::broken;
use crate::consensus::{Consensus, DurableState, Error, Members, Message, Start};
use crate::ids::{
    BodyLocation, Index, Instant, NodeId, Now, OriginId, ReplicaId, Seq, ShardId, Term,
};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;

/// Bytes of this node's batch sequence that may be on their way to another node.
const WINDOW_BYTES: usize = 8 << 20;
/// Bytes applied after which the log is told how far entries are agreed on.
const RECORD_BYTES: u64 = 1 << 20;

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

    /// Becomes the replica `id`, without a past: whoever leads makes it a learner and gives it
    /// the shard's state. Only where there was none; nothing where it, or a later one, was given
    /// up.
    ///
    /// # Errors
    /// The consensus library's own.
    pub(crate) fn host(&mut self, id: ReplicaId, seed: u64) -> Result<(), Error> {
        if self.is_here() {
            return Err(Error::Refused(
                "this node already has a replica of the shard".into(),
            ));
        }
        if id <= self.forgotten {
            return Ok(());
        }
        // Of one that was given up nothing is left, whatever the disk says.
        self.state = self.blank_state();
        self.agreed = Index(0);
        self.consensus = Consensus::new(Start {
            replica: id,
            hard: DurableState::default(),
            members: Members::default(),
            applied: (Index(0), Term(0)),
            entries: Vec::new(),
            seed,
            tells_commits: self.shard() == ShardId::DEFINITIONS,
        })?;
        Ok(())
    }

    /// What a peer that offers a snapshot must know: this replica's id, how far its state is, and
    /// who takes part in it.
    pub(crate) fn standing(&self) -> (ReplicaId, (Index, Term), Members) {
        (self.id(), self.applied(), self.members())
    }

    /// Who takes part in the state: consensus may not have heard of one that was installed.
    pub(super) fn members(&self) -> Members {
        let installed = self.installed.as_ref();
        installed
            .unwrap_or_else(|| self.consensus.members())
            .clone()
    }

    /// A state like this one's, without a past.
    pub(crate) fn blank_state(&self) -> State<M> {
        State::new(self.shard(), self.machine().blank())
    }

    /// Takes a peer's state, of a later entry. The outcomes of this
    /// node's batches that are in the state go to `settled`.
    pub(crate) fn install(
        &mut self,
        state: State<M>,
        members: Members,
        now: Now,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        if let Some((origin, first)) = self.origin.standing()
            && state.origins().node(origin) == Some(self.origin.node())
        {
            let outcomes: Vec<_> = state.origins().outcomes(origin, first).collect();
            for (outcome, seq) in outcomes.into_iter().zip(first.0..) {
                self.settle(origin, Seq(seq), outcome, now, settled);
            }
        }
        self.redirect_reads();
        self.installed = Some(members);
        self.state = state;
    }

    /// This replica is never hosted again; ids of later ones are larger.
    pub(crate) fn forget(&mut self, replica: ReplicaId) {
        self.forgotten = self.forgotten.max(replica);
    }

    /// Whether a peer takes this node to have a later replica than the one that is here, or was.
    pub(crate) fn is_succeeded_by(&self, id: ReplicaId) -> bool {
        let last = self.id().max(self.forgotten);
        last != ReplicaId(0) && id.node() == self.origin.node() && last < id
    }

    /// Has no replica from here on: gives what it held. This node's own batch sequence into the
    /// shard goes on, to whoever leads it.
    pub(crate) fn vacate(&mut self) -> State<M> {
        self.redirect_reads();
        self.forget(self.id());
        self.told = self.leader();
        self.consensus = Consensus::vacant();
        self.appended.clear();
        self.proposals = Batch::default();
        self.proposals_since = None;
        self.installed = None;
        self.agreed = Index(0);
        let blank = self.blank_state();
        std::mem::replace(&mut self.state, blank)
    }

    /// An entry of the log that is not known to be agreed on: found there at the start.
    pub(crate) fn found(&mut self, index: Index, term: Term, place: BodyLocation) {
        let at = None;
        self.appended.push_back(Appended {
            index,
            term,
            place,
            at,
        });
    }

    /// Where its log ends, when not all of it is known to be agreed on.
    pub(crate) fn open_until(&self) -> Option<(ShardId, Index)> {
        let last = self.consensus.last().0;
        (last > self.state.applied().0).then_some((self.shard(), last))
    }

    /// All inputs that follow from rows have been asked in this term.
    pub(crate) fn reconciled(&mut self, term: Term) {
        self.reconciled = Some(term);
    }

    /// Whether the leader here knows of all queues that this node knows of.
    pub(crate) fn acts(&self) -> bool {
        !M::RECONCILES
            || self.consensus.is_unlogged()
            || (self.leads.is_some() && self.reconciled == self.leads)
    }

    /// Who leads, and in which term, from what this replica knows and what it was told.
    pub(crate) fn leader(&self) -> Option<(Term, NodeId)> {
        if let Some(term) = self.consensus.leads() {
            return Some((term, self.origin.node()));
        }
        let known = self.consensus.leader();
        let known = known.map(|(term, replica)| (term, replica.node()));
        // Terms are compared first: news of a later term count more than what is known here.
        known
            .max(self.told)
            .filter(|(_, node)| *node != self.origin.node())
    }

    /// Sends the batch sequence to whoever leads now: all that is in flight, when that is somebody
    /// else.
    pub(super) fn aim(&mut self) {
        let leader = self.leader();
        // Once it is not known any more it counts still: who led before it does not come back.
        self.told = self.told.max(leader);
        if leader != self.sends_to && leader.is_some() {
            let epoch = |leader: Option<(Term, NodeId)>| leader.map(|(term, _)| term.epoch());
            if epoch(leader) > epoch(self.sends_to) {
                self.origin.shard_recovered();
            }
            self.sends_to = leader;
            self.origin.lost();
        }
    }

    pub(super) fn send_batches(&mut self, now: Now, known: Version, mail: &mut Mail) {
        let Some((_, node)) = self.leader() else {
            return;
        };
        let time = self.next_time(now);
        while let Some(entry) = self.origin.next_entry(now, time, WINDOW_BYTES) {
            mail.send(node, self.shard(), &PeerMessage::Propose { known, entry });
        }
    }

    pub(super) fn tell(
        &self,
        node: NodeId,
        peer_message: &PeerMessage,
        turn: &mut StepResources<'_, M::Effect>,
    ) {
        if self.consensus.leads().is_some() {
            turn.mail.send(node, self.shard(), peer_message);
        }
    }

    /// A node came (back): what went to it may be lost.
    pub(crate) fn connected(&mut self, node: NodeId, mail: &mut Mail) {
        if self.sends_to.is_some_and(|(_, to)| to == node) {
            self.origin.lost();
        }
        if let Some(word) = self.word_of_lead() {
            mail.send(node, self.shard(), &word);
        }
        self.answer_again(node, mail);
        self.rewind_channels(node);
    }

    /// Tells a node again what came of its batches. Ways are there one by one: it may have sent
    /// them, and sent them again, while there was none for the answer. What it still has no answer
    /// to then it sends once more.
    fn answer_again(&self, node: NodeId, mail: &mut Mail) {
        let shard = self.shard();
        // Rows are answered where they are applied.
        let broken = broken!("answers_not_repeated");
        if shard.is_rows() || self.consensus.leads().is_none() || broken {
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
        mail.send(node, shard, &PeerMessage::Again { origin });
    }

    /// What others are told when this replica leads.
    pub(crate) fn word_of_lead(&self) -> Option<PeerMessage> {
        let node = self.origin.node();
        self.leads.map(|term| PeerMessage::Leader { node, term })
    }

    /// The way to a node is lost.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        let peer = self.consensus.members().on(node);
        if let Some(peer) = peer.filter(|_| self.consensus.leads().is_some()) {
            self.consensus.unreachable(peer);
        }
    }

    /// Takes what another node sent. What it settles of this node's batches goes to `settled`.
    /// `has_room`: whether the log takes batches.
    #[allow(clippy::too_many_arguments)] // all of a step's ways in and out
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        peer_message: PeerMessage,
        now: Now,
        has_room: bool,
        mail: &mut Mail,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        match peer_message {
            PeerMessage::Raft(message) => self.step(from, message, now.mono),
            PeerMessage::Propose { entry, .. } => self.propose_of(from, entry, now, has_room, mail),
            PeerMessage::Opened {
                origin,
                incarnation,
            } => {
                let time = self.next_time(now);
                self.origin.opened(origin, incarnation, time);
            }
            PeerMessage::Outcome {
                origin,
                seq,
                outcome,
            } => self.settle(origin, seq, outcome, now, settled),
            PeerMessage::Again { origin } => self.origin.gap(origin),
            PeerMessage::Closed { origin } => {
                let refused = self.origin.closed(origin).into_iter();
                settled.extend(refused.map(|ticket| (ticket, Outcome::Refused)));
            }
            // The lane's own business.
            PeerMessage::Transfer(_)
            | PeerMessage::Client { .. }
            | PeerMessage::Rows(_)
            | PeerMessage::RowsGot { .. }
            | PeerMessage::Known { .. }
            | PeerMessage::Ask { .. }
            | PeerMessage::DefinitionsLease { .. }
            | PeerMessage::Room { .. }
            | PeerMessage::Disk(_)
            | PeerMessage::Post { .. }
            | PeerMessage::Relayed(_) => {}
            PeerMessage::Leader { node, term } => {
                self.told = self.told.max(Some((term, node)));
                self.acts_now((term, node));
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
        // The library takes a snapshot's word for it that its content is here.
        let of = message.snapshot().map(|of| (of.index, of.term));
        if of.is_some_and(|of| of != self.applied()) {
            return;
        }
        // What the library refuses is late or foreign: nobody waits for an answer.
        if let Err(Error::Conflict(conflict)) = self.consensus.step(message, now) {
            self.conflict = Some(conflict);
        }
    }

    /// Repeats the outcome of a batch that is already applied. Through the log, it would arrive
    /// after the outcomes of later batches, which the sender would have to ignore.
    fn answer_duplicate(&self, from: NodeId, header: &Header, mail: &mut Mail) -> bool {
        // Rows are answered where they are applied.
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

    /// An entry of another node's batch sequence.
    fn propose_of(
        &mut self,
        from: NodeId,
        entry: Bytes,
        now: Now,
        has_room: bool,
        mail: &mut Mail,
    ) {
        let shard = self.shard();
        if self.consensus.leads().is_none() {
            if let Some((term, node)) = self.leader() {
                mail.send(from, shard, &PeerMessage::Leader { node, term });
            }
            return;
        }
        let Ok(header) = Header::decode(&entry) else {
            return;
        };
        let origin = header.origin;
        match header.kind {
            Kind::Open if origin.0 == from.0 => {}
            Kind::Numbered if self.is_origin_of(from, origin) => {}
            Kind::Numbered => {
                self.unknown_origins.insert(from, origin);
                // An idle leader must renew its lease before it answers.
                self.touched = true;
                return;
            }
            _ => return,
        }
        if header.kind == Kind::Numbered && self.reopens(from, origin, header.acked_below, now) {
            return;
        }
        if header.kind == Kind::Numbered && self.answer_duplicate(from, &header, mail) {
            return;
        }
        let time = self.next_time(now);
        let skew = self.expires_by(now).0.abs_diff(header.time.0);
        let entry = if header.kind == Kind::Numbered && !has_room {
            super::refusal(header, time)
        } else if skew > SKEW_MILLIS_MAX {
            Header { time, ..header }.put_into(&entry)
        } else {
            entry
        };
        // It may be about a queue that the machine was asked to make in this very step.
        self.propose_urgent(now);
        if self.consensus.takes_proposals() {
            self.propose_judged(entry, time);
        }
    }

    /// What the log is told of how far entries are agreed on, when it is worth it: the next start
    /// then need not keep them all in memory until a leader says so.
    pub(crate) fn commit_to_record(&mut self) -> Option<DurableState> {
        self.commit_after(RECORD_BYTES)
    }

    /// The hard state to log if at least `bytes` were applied since the commit was last logged.
    pub(crate) fn commit_after(&mut self, bytes: u64) -> Option<DurableState> {
        if self.unrecorded_bytes < bytes || self.consensus.is_alone() {
            return None;
        }
        self.unrecorded_bytes = 0;
        Some(self.recorded(self.consensus.hard()))
    }

    /// The state that was installed is in a checkpoint on disk.
    pub(crate) fn installed_is_saved(&mut self) {
        self.agreed = self.agreed.max(self.applied().0);
    }

    /// What the log is told of consensus' promises. As agreed on counts what was applied from the
    /// log: what stands there before this is never replaced behind it. What is agreed on beyond
    /// may still be on its way into the log, and what was installed may differ from what is there.
    pub(crate) fn recorded(&self, hard: DurableState) -> DurableState {
        DurableState {
            commit: self.agreed,
            ..hard
        }
    }
}
