//! Wraps the raft-rs node of one replica, and handles persistence, leases, membership and
//! snapshots.
//!
//! Invariants:
//! - Deterministic election timeouts replace the library's random ones. Runs are therefore
//!   reproducible, and voters still do not all campaign at the same time.
//! - A replica grants no vote during the first election timeout after it starts (rule 8). It may
//!   have answered a heartbeat before the restart, and the leader's lease relies on that answer.

mod fitness;
mod history;
mod lag;
mod offers;
mod recovery;
mod retransmissions;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::prelude::{ConfChange, ConfChangeV2, EntryType, MessageType};
use raft::{Config, ProgressState, RawNode, SnapshotStatus, StateRole};
use smallvec::SmallVec;

pub use self::offers::CommitOffer;
use self::recovery::Recovering;
use self::retransmissions::Retransmissions;
use super::entry_cache::EntryCache;
use super::{
    DurableState, Entry, EntryKind, Error, Fitness, MISSED_TICKS, Members, Message, Ready,
    SnapshotOf, Start,
};
use crate::ids::{Index, Instant, ReplicaId, Term};
use crate::timing::{ELECTION_TICKS, LEADER_LEASE_MILLIS, TICK_MILLIS};

/// The approximate maximum bytes of committed entries in one ready.
const APPLY_BYTES_MAX: u64 = 16 << 10;
/// The default limit for the bytes of entries in one append.
const MESSAGE_BYTES_MAX: u64 = 512 << 10;
/// The maximum number of appends in flight per follower.
const MESSAGES_MAX: usize = 64;
/// The context of a vote request that follows a leadership transfer, and so overrides the lease.
const FORCED: &[u8] = b"CampaignTransfer";
/// Ticks within which a peer must respond to the announcement of a snapshot.
const SNAPSHOT_TICKS_MAX: u32 = 2 * ELECTION_TICKS;
/// The ticks by which an unfit replica delays its campaign.
const UNFIT_TICKS: usize = 2 * ELECTION_TICKS as usize;
/// A disk that syncs an entry within this many ticks is not slow.
const PROMPT_TICKS: usize = 4;
/// The ticks between the election timeouts of two voters. That is enough time to elect the first
/// voter.
const TURN_TICKS: u64 = 2;

pub(super) struct Group {
    node: RawNode<EntryCache>,
    /// Messages that wait until a ready is persisted, with that ready's number.
    held: VecDeque<(u64, Vec<Message>)>,
    /// Messages whose ready has been persisted.
    released: Vec<Message>,
    seed: u64,
    /// The term and vote that were last written to the log.
    logged_vote: (Term, ReplicaId),
    now: Instant,
    /// No vote is granted before this time.
    no_votes_until: Option<Instant>,
    started: bool,
    /// The `stamp` and the `at_rest` (not urgent) flag of the leader's last heartbeat. The response
    /// repeats both.
    echo: (Instant, bool),
    /// The stamp of the newest heartbeat that each peer has responded to in the term `answered_in`.
    answered: BTreeMap<ReplicaId, Instant>,
    answered_in: u64,
    /// Responses to heartbeats from before this time are ignored.
    answers_since: Instant,
    recovering: Option<Recovering>,
    /// The term in which this leader gave up its lease for a leadership transfer.
    lease_given_up: Option<u64>,
    fitness: Fitness,
    /// The last term in which this replica resigned because of its current fault.
    resigned_in: Option<u64>,
    /// Rotates the order in which voters campaign.
    turn_offset: u64,
    /// The leader's last index at each of the most recent ticks, newest first.
    ends: [u64; PROMPT_TICKS + 2],
    /// The newest entry that another voter synced promptly while this replica had not.
    outpaced: u64,
    /// This replica's persisted index, and for how many ticks it has not changed.
    stuck: (u64, usize),
    /// While a snapshot is not yet persisted: the number of its ready, and its index.
    restoring: Option<(u64, Index)>,
    /// A campaign was requested at a time when [`Group::can_campaign`] was false.
    campaigns_later: bool,
    /// For each peer, the ticks since a snapshot was announced to it.
    snapshot_ticks: BTreeMap<u64, u32>,
    /// The index of the last membership change, or a later one. An earlier snapshot has outdated
    /// members, and a replica rejects a snapshot that does not list it.
    members_at: Index,
    /// A sorted copy of the voters, because they are read often.
    voters: Vec<u64>,
    /// The cached result of [`Group::lease`].
    lease: Instant,
    /// The last heartbeat was sent while the leader was idle, and so needed no lease.
    idle: bool,
    /// The newest [`CommitOffer`] that this replica has accepted.
    offered: (Term, Index),
    history: lag::History,
    retransmissions: Retransmissions,
}

impl Group {
    pub(super) fn new(start: Start) -> Result<Self, Error> {
        let settings = start.settings;
        let config = Config {
            id: start.replica.0,
            election_tick: ELECTION_TICKS as usize,
            // The library's own heartbeats are made rare, because [`Self::send_heartbeat`] sends
            // the regular ones.
            heartbeat_tick: ELECTION_TICKS as usize - 1,
            applied: start.applied.0.0,
            max_size_per_msg: settings.append_bytes_max.unwrap_or(MESSAGE_BYTES_MAX),
            max_inflight_msgs: MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            // Batching can attach entries to an empty append with another index. They would be
            // acknowledged without being stored.
            batch_append: false,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
            skip_bcast_commit: !settings.broadcasts_commits,
            ..Config::default()
        };

        let logged_vote = (start.hard.term, start.hard.vote);
        let members_at = start.applied.0;
        let silent = !start.members.is_sole_voter(start.replica);
        let kept = EntryCache::new(start);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, kept, &logger).map_err(refused)?;
        let mut group = Self {
            node,
            held: VecDeque::new(),
            released: Vec::new(),
            seed: settings.seed,
            logged_vote,
            now: Instant(0),
            no_votes_until: None,
            started: !silent,
            echo: (Instant(0), false),
            answered: BTreeMap::new(),
            answered_in: 0,
            answers_since: Instant(0),
            recovering: None,
            lease_given_up: None,
            fitness: Fitness::Fit,
            resigned_in: None,
            turn_offset: settings
                .campaign_key
                .map_or(0, |key| splitmix(key.into()) >> 32),
            ends: [0; PROMPT_TICKS + 2],
            outpaced: 0,
            stuck: (0, 0),
            restoring: None,
            campaigns_later: false,
            snapshot_ticks: BTreeMap::new(),
            members_at,
            voters: Vec::new(),
            lease: Instant(0),
            idle: false,
            offered: (Term(0), Index(0)),
            history: lag::History::default(),
            retransmissions: Retransmissions::default(),
        };
        group.members_changed();
        Ok(group)
    }

    pub(super) fn id(&self) -> ReplicaId {
        ReplicaId(self.node.raft.id)
    }

    /// Whether a campaign is safe now. raft-rs panics if it campaigns before a snapshot is
    /// persisted, because it looks for discarded entries. It also panics if a sole voter is elected
    /// before its whole log is persisted.
    fn can_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        let alone = self.members().is_sole_voter(self.id());
        self.restoring.is_none() && (!alone || log.persisted >= log.last_index())
    }

    pub(super) fn campaign(&mut self) -> Result<(), Error> {
        self.campaigns_later = !self.can_campaign();
        if self.campaigns_later {
            return Ok(());
        }
        let campaigned = self.node.campaign().map_err(refused);
        self.set_election_timeout();
        self.lease = self.lease();
        campaigned
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.set_now(now);
        self.compare_disks();
        self.sample_log(now);
        let campaigns_last =
            self.is_unfit() || matches!(self.fitness, Fitness::Unsteady | Fitness::PoorlyLinked);
        if campaigns_last && !self.members().is_sole_voter(self.id()) {
            // An unfit replica delays its campaign, but its election timer runs, so it still grants
            // votes. It must campaign eventually, because it may be the only voter with the whole
            // log.
            let raft = &mut self.node.raft;
            // The timeout stays staggered, because other voters may be unfit too.
            let campaigns_at = UNFIT_TICKS + raft.randomized_election_timeout();
            if raft.state != StateRole::Leader && raft.election_elapsed < campaigns_at {
                raft.election_elapsed += 1;
                return;
            }
        }
        if self.node.raft.state == StateRole::Leader || self.can_campaign() {
            self.node.tick();
        } else {
            // Only the election timer advances. If there is still no leader, the replica campaigns
            // at the first tick at which that is safe.
            self.node.raft.election_elapsed += 1;
        }
        self.repeat_transfer();
        self.check_transfer();
        self.set_election_timeout();
        self.check_snapshot_timeouts();
        self.lease = self.lease();
    }

    pub(super) fn is_settled(&self, now: Instant) -> bool {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader => (self.lease > now || self.idle) && raft.lead_transferee.is_none(),
            StateRole::Follower => raft.leader_id != 0 && raft.election_elapsed < MISSED_TICKS,
            StateRole::Candidate | StateRole::PreCandidate => false,
        }
    }

    pub(super) fn has_live_leader(&self) -> bool {
        let raft = &self.node.raft;
        raft.leader_id != 0 && raft.election_elapsed < ELECTION_TICKS as usize
    }

    pub(super) fn set_broadcasts_commits(&mut self, is_enabled: bool) {
        self.node.skip_bcast_commit(!is_enabled);
    }

    pub(super) fn has_work(&self) -> bool {
        self.node.has_ready() || !self.released.is_empty()
    }

    pub(super) fn send_heartbeat(&mut self, now: Instant, idle: bool) {
        self.set_now(now);
        self.idle = idle;
        self.node.ping();
    }

    pub(super) fn expire_lease(&mut self, now: Instant) {
        self.answers_since = now.next();
        self.answered.clear();
        self.lease = self.lease();
    }

    pub(super) fn set_fitness(&mut self, fitness: Fitness) {
        let was_fit = std::mem::replace(&mut self.fitness, fitness) == Fitness::Fit;
        let state = self.node.raft.state;
        let campaigns = matches!(state, StateRole::PreCandidate | StateRole::Candidate);
        // Winning would only be followed by a resignation, so the other voters go first. A slow
        // disk is exempt, because the campaign's own vote can be the slow write.
        if was_fit && campaigns && !matches!(fitness, Fitness::Fit | Fitness::Slow) {
            self.step_down();
        }
        if fitness < Fitness::PoorlyLinked {
            self.resigned_in = None;
        }
    }

    fn step_down(&mut self) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term, raft::INVALID_ID);
        self.set_election_timeout();
    }

    fn set_now(&mut self, now: Instant) {
        self.now = now;
        if !self.started {
            self.started = true;
            let millis = u64::from(ELECTION_TICKS) * TICK_MILLIS;
            self.no_votes_until = Some(now.plus_millis(millis));
        }
    }

    /// raft-rs asks the target of a transfer to campaign only once. If that message is lost, for
    /// example before a relay replaces a broken link, the shard would pause for two timeouts.
    fn repeat_transfer(&mut self) {
        let raft = &mut self.node.raft;
        let last = raft.raft_log.last_index();
        let has_log = |to: &u64| raft.prs().get(*to).is_some_and(|it| it.matched == last);
        if let Some(to) = raft.lead_transferee.filter(has_log) {
            raft.send_timeout_now(to);
        }
    }

    /// Starts a new term if a leadership transfer has timed out. The target could still campaign in
    /// the current term, regardless of any lease. This replica campaigns if it is a fit voter.
    fn check_transfer(&mut self) {
        let raft = &self.node.raft;
        let leads = raft.state == StateRole::Leader;
        let given_up = self.lease_given_up == Some(raft.term);
        if !leads || !given_up || raft.lead_transferee.is_some() {
            return;
        }
        if !self.can_campaign() {
            return;
        }
        let campaigns = self.members().votes(self.id()) && !self.is_unfit();
        self.step_down();
        if campaigns {
            self.node.raft.campaign(FORCED);
        }
    }

    /// Probes the peers that have not responded to a snapshot in time. The snapshot is announced
    /// again only if the peer reports again that it has saved it.
    fn check_snapshot_timeouts(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            // A former leader has no knowledge of its peers' progress.
            self.snapshot_ticks.clear();
            return;
        }
        let announced = raft
            .prs()
            .iter()
            .filter(|(_, progress)| progress.state == ProgressState::Snapshot);
        let announced: Vec<u64> = announced.map(|(id, _)| *id).collect();
        self.snapshot_ticks.retain(|id, _| announced.contains(id));
        for id in announced {
            let ticks = self.snapshot_ticks.entry(id).or_default();
            *ticks += 1;
            if *ticks > SNAPSHOT_TICKS_MAX {
                *ticks = 0;
                self.node.mut_store().withdraw(ReplicaId(id));
                self.node.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
    }

    pub(super) fn step(&mut self, message: Message, now: Instant) -> Result<(), Error> {
        self.set_now(now);
        let (from, term, stamp) = (message.from, message.term(), message.stamp);
        let (beat, answer) = (message.is_heartbeat(), message.is_heartbeat_response());
        let at_rest = message.at_rest;
        let led = self.leader_term().is_some();
        let message = message.into_raft();
        let asks_for_vote = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        // A vote request for a leadership transfer has a context. That leader has already given up
        // its lease.
        let forced = !message.context.is_empty();
        if asks_for_vote && !forced && self.no_votes_until.is_some_and(|until| now < until) {
            return Ok(());
        }
        let may_lead = !self.is_unfit() && self.can_campaign();
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !may_lead {
            // The current leader keeps its leadership.
            return Err(Error::Refused(
                "the replica is not eligible for leadership now".into(),
            ));
        }
        self.check_history(&message)?;
        let stepped = self.node.step(message).map_err(refused);
        self.set_election_timeout();
        let raft = &self.node.raft;
        if beat && raft.term == term.0 {
            self.echo = (stamp, at_rest);
        }
        let counts = answer && stamp >= self.answers_since;
        if counts && raft.term == term.0 && raft.state == StateRole::Leader {
            if self.answered_in != raft.term {
                self.answered.clear();
                self.answered_in = raft.term;
            }
            let newest = self.answered.entry(from).or_default();
            *newest = stamp.max(*newest);
        }
        if !led && self.leader_term().is_some() {
            // A new leader sends a heartbeat immediately, because it has no lease until a majority
            // responds to one.
            self.idle = false;
            self.node.ping();
        }
        self.lease = self.lease();
        stepped
    }

    fn members_changed(&mut self) {
        let voters = self.members().voters.iter();
        self.voters = voters.map(|voter| voter.0).collect();
        self.voters.sort_unstable();
        self.retransmissions = Retransmissions::default();
        self.set_election_timeout();
        self.lease = self.lease();
    }

    /// Replaces the library's random election timeout. The value depends only on the seed, the
    /// term, the role and the leader, so it does not matter when the library last drew its own.
    ///
    /// The followers of a leader time out one after another, beginning one tick after all of them
    /// may vote. If that election fails, the timeouts are pseudo-random.
    fn set_election_timeout(&mut self) {
        let turn = self.turn();
        let raft = &mut self.node.raft;
        let role = raft.state as u64;
        let extra = turn.map_or_else(
            || splitmix(self.seed ^ splitmix(raft.term << 2 | role)),
            |turn| turn * TURN_TICKS + 1,
        );
        let extra = extra % u64::from(ELECTION_TICKS);
        raft.set_randomized_election_timeout((u64::from(ELECTION_TICKS) + extra) as usize);
    }

    /// The number of other followers that campaign before this one if the leader fails.
    fn turn(&self) -> Option<u64> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id == 0 {
            return None;
        }
        let others = || self.voters.iter().filter(|voter| **voter != raft.leader_id);
        let at = others().position(|voter| *voter == raft.id)?;
        Some((at as u64 + raft.term + self.turn_offset) % others().count() as u64)
    }

    /// Whether the replica needs no ticks because it is the only member. After a failed leadership
    /// transfer it still needs them, to start a new term.
    pub(super) fn is_alone(&self) -> bool {
        let gives_up = self.lease_given_up == Some(self.node.raft.term);
        self.members().is_only(self.id()) && !gives_up
    }

    /// Whether raft-rs would accept a proposal. This repeats the library's own conditions.
    pub(super) fn takes_proposals(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && raft.lead_transferee.is_none()
            && raft.prs().get(raft.id).is_some()
    }

    pub(super) fn propose(&mut self, kind: EntryType, data: Bytes) -> Result<(), Error> {
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::NotLeading);
        }
        let mut message = raft::prelude::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.node.raft.id;
        let mut entry = raft::prelude::Entry {
            data,
            ..raft::prelude::Entry::default()
        };
        entry.set_entry_type(kind);
        message.set_entries(vec![entry].into());
        self.node.raft.step(message).map_err(refused)
    }

    /// Whether a membership change is pending, or the shard is in a joint configuration.
    pub(super) fn changes_members(&self) -> bool {
        self.node.raft.has_pending_conf() || !self.members().outgoing.is_empty()
    }

    pub(super) fn transfer(&mut self, to: ReplicaId) -> Result<(), Error> {
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::NotLeading);
        }
        self.lease_given_up = Some(self.node.raft.term);
        self.lease = Instant(0);
        self.node.transfer_leader(to.0);
        Ok(())
    }

    pub(super) fn unreachable(&mut self, peer: ReplicaId) {
        self.retransmissions.forget(peer);
        self.node.report_unreachable(peer.0);
    }

    pub(super) fn take_snapshot_requests(&mut self) -> Vec<ReplicaId> {
        let mut wants = self.node.mut_store().take_snapshot_requests();
        if self.leader_term().is_none() {
            wants.clear();
        }
        wants
    }

    pub(super) fn offer(&mut self, to: ReplicaId, of: SnapshotOf) {
        self.node.mut_store().offer(to, of);
    }

    pub(super) fn first_retained_index(&self) -> Index {
        self.node.store().first_retained_index()
    }

    pub(super) fn members_at(&self) -> Index {
        self.members_at
    }

    pub(super) fn pin(&mut self, index: Option<Index>) {
        let applied = Index(self.node.raft.raft_log.applied);
        let behind = self.slowest_peer(applied);
        self.node.mut_store().pin(index);
        self.node.mut_store().forget_surplus(applied, behind);
    }

    pub(super) fn on_persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.commit_offered();
        if let Some((_, index)) = self.restoring.take_if(|(of, _)| *of <= number) {
            // The state machine already has the snapshot's contents.
            self.node.advance_apply_to(index.0);
        }
        if self.campaigns_later {
            // If raft-rs refuses, the election timeout causes another attempt.
            let _ = self.campaign();
        }
        while self.held.front().is_some_and(|(held, _)| *held <= number) {
            let (_, messages) = self.held.pop_front().expect("looked at above");
            if self.released.is_empty() {
                self.released = messages;
            } else {
                self.released.extend(messages);
            }
        }
    }

    pub(super) fn ready(&mut self) -> Option<Ready> {
        if self.recovering.is_some() {
            // The error is ignored, because a failure is visible in the shard's status and the
            // operator can repeat the recovery.
            let _ = self.continue_recovery();
        }
        if !self.node.has_ready() {
            if self.released.is_empty() {
                return None;
            }
            Message::drop_superseded(&mut self.released);
            return Some(Ready {
                messages: std::mem::take(&mut self.released),
                ..Ready::default()
            });
        }
        let mut ready = self.node.ready();
        let number = ready.number();
        let mut messages = std::mem::take(&mut self.released);
        let mut now = ready.take_messages();
        now.retain_mut(|message| self.retransmissions.admit(message, self.now));
        messages.extend(now.iter().map(|message| self.stamped(message)));
        let mut held = ready.take_persisted_messages();
        let released = held.extract_if(.., |message| !needs_disk(message));
        messages.extend(released.map(|message| self.stamped(&message)));
        Message::drop_superseded(&mut messages);
        let holds = !held.is_empty() || !ready.snapshot().is_empty();
        if !held.is_empty() {
            let held = held.iter().map(|message| self.stamped(message));
            let held = held.collect();
            self.held.push_back((number, held));
        }
        let hard = ready.hs().map(DurableState::of);
        let hard = hard.filter(|hard| self.logged_vote != (hard.term, hard.vote));
        if let Some(hard) = hard {
            self.logged_vote = (hard.term, hard.vote);
        }
        let restored = !ready.snapshot().is_empty();
        if restored {
            let snapshot = ready.snapshot().clone();
            self.members_at = Index(snapshot.get_metadata().index);
            self.restoring = Some((number, self.members_at));
            self.node.mut_store().restore(&snapshot);
            self.members_changed();
        }
        let committed = ready.take_committed_entries();
        let entries = ready.take_entries();
        let out = Ready {
            number,
            hard,
            entries: entries.iter().map(Entry::of).collect(),
            messages,
            committed: committed.iter().map(Entry::of).collect(),
            blocks_messages: holds,
            restored,
        };
        self.node.mut_store().append(entries);
        self.node.advance_append_async(ready);
        Some(out)
    }

    fn stamped(&self, message: &raft::prelude::Message) -> Message {
        let mut message = Message::of(message);
        if message.is_heartbeat() {
            message.stamp = self.now;
            message.at_rest = self.lease > self.now || self.idle;
        } else if message.is_heartbeat_response() {
            (message.stamp, message.at_rest) = self.echo;
        }
        message
    }

    /// The last entry that the slowest peer has. A follower does not know that, and returns
    /// `applied`.
    fn slowest_peer(&self, applied: Index) -> Index {
        if self.node.raft.state != StateRole::Leader {
            return applied;
        }
        let matched = self.node.raft.prs().iter().map(|(_, it)| it.matched);
        matched.min().map_or(applied, Index)
    }

    pub(super) fn forget(&mut self, applied: Index) {
        let index = self.slowest_peer(applied).min(applied);
        self.node.mut_store().forget(index);
    }

    pub(super) fn applied(&mut self, index: Index) {
        self.node.advance_apply_to(index.0);
        let alone = self.is_alone();
        let behind = self.slowest_peer(index);
        let store = self.node.mut_store();
        if alone {
            store.forget(index);
        } else {
            store.forget_surplus(index, behind);
        }
    }

    pub(super) fn change_members(&mut self, entry: &Entry) -> Result<Members, Error> {
        use protobuf::Message as _;
        let malformed = |error: protobuf::ProtobufError| Error::Malformed(error.to_string());
        let state = match entry.kind {
            EntryKind::Normal => {
                return Err(Error::Malformed("not a membership change".into()));
            }
            EntryKind::MemberChange => {
                let change = ConfChange::parse_from_bytes(&entry.data).map_err(malformed)?;
                self.node.apply_conf_change(&change).map_err(refused)?
            }
            EntryKind::MembersChange => {
                let change = ConfChangeV2::parse_from_bytes(&entry.data).map_err(malformed)?;
                self.apply_change(&change)?
            }
        };
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader && raft.prs().get(raft.id).is_none() {
            // This leader was removed from the shard. raft-rs would panic at the next response if
            // it stayed the leader.
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
        self.node.mut_store().set_members(&state);
        self.members_at = entry.index;
        self.members_changed();
        Ok(Members::of(&state))
    }

    pub(super) fn leader_term(&self) -> Option<Term> {
        let raft = &self.node.raft;
        (raft.state == StateRole::Leader).then_some(Term(raft.term))
    }

    pub(super) fn leader(&self) -> Option<(Term, ReplicaId)> {
        let raft = &self.node.raft;
        (raft.leader_id != 0).then_some((Term(raft.term), ReplicaId(raft.leader_id)))
    }

    pub(super) fn lease_until(&self) -> Instant {
        self.lease
    }

    fn lease(&self) -> Instant {
        let members = self.members();
        if members.is_sole_voter(self.id()) {
            return Instant(u64::MAX);
        }
        let term = self.node.raft.term;
        if self.leader_term().is_none() || self.lease_given_up == Some(term) {
            return Instant(0);
        }
        let of = |voters: &[ReplicaId]| {
            let answered = voters.iter().map(|it| self.answered_by(*it));
            let mut answered: SmallVec<[Instant; 8]> = answered.collect();
            answered.sort_unstable();
            // The median is the newest heartbeat that a majority has responded to.
            answered.get((voters.len().max(1) - 1) / 2).copied()
        };
        let newest = of(&members.voters).unwrap_or_default();
        let outgoing = of(&members.outgoing).unwrap_or(newest);
        let answered = newest.min(outgoing);
        if answered == Instant(0) {
            return answered;
        }
        answered.plus_millis(LEADER_LEASE_MILLIS)
    }

    fn answered_by(&self, voter: ReplicaId) -> Instant {
        if voter == self.id() {
            return Instant(u64::MAX);
        }
        if self.answered_in != self.node.raft.term {
            return Instant(0);
        }
        self.answered.get(&voter).copied().unwrap_or_default()
    }

    pub(super) fn matched(&self, peer: ReplicaId) -> Option<Index> {
        self.leader_term()?;
        let progress = self.node.raft.prs().get(peer.0)?;
        Some(Index(progress.matched))
    }

    pub(super) fn hard(&self) -> DurableState {
        DurableState::of(&self.node.raft.hard_state())
    }

    pub(super) fn last(&self) -> (Index, Term) {
        let log = &self.node.raft.raft_log;
        let last = log.last_index();
        (Index(last), Term(log.term(last).unwrap_or(0)))
    }

    pub(super) fn entry(&self, index: Index) -> Option<Entry> {
        let log = &self.node.raft.raft_log;
        let context = raft::GetEntriesContext::empty(false);
        let is_kept = (log.first_index()..=log.last_index()).contains(&index.0);
        let entries = is_kept.then(|| log.slice(index.0, index.0 + 1, None, context))?;
        entries.ok()?.first().map(Entry::of)
    }

    pub(super) fn members(&self) -> &Members {
        self.node.store().members()
    }
}

/// Whether a message may be sent only after its ready is persisted. A heartbeat response promises
/// only not to vote for a while, which a restart also honours (rule 8). Pre-vote messages promise
/// nothing.
fn needs_disk(message: &raft::prelude::Message) -> bool {
    !matches!(
        message.get_msg_type(),
        MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
    )
}

#[allow(clippy::needless_pass_by_value)] // `map_err` hands errors over by value
fn refused(error: raft::Error) -> Error {
    Error::Refused(error.to_string())
}

/// The SplitMix64 hash, which gives reproducible pseudo-random numbers.
fn splitmix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
