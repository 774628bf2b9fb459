//! Raft consensus for one shard. Only this module and its submodules use raft-rs.
//!
//! The inputs are `tick`, `step`, `propose`, `campaign` and `on_persisted`. [`Consensus::ready`]
//! returns the entries to append, the messages to send now and the entries to apply. Messages that
//! promise durability are held until `on_persisted`. An unlogged shard has the same interface, but
//! its entries are committed as soon as they are proposed.
//!
//! Invariants:
//! - Readies are numbered, and their entries are appended in that order.
//! - Each entry is returned for `apply` once, in order, after this replica has persisted it.
//! - An entry stays in memory until [`Consensus::applied`] covers it.

mod entry_cache;
mod group;
pub mod members;
pub mod message;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use raft::prelude::{EntryType, HardState};

use crate::ids::{Index, Instant, ReplicaId, Term};
use crate::machine::Malformed;
pub use group::CommitOffer;
use group::Group;
pub use members::{MemberChange, Members};
pub use message::{Message, SnapshotOf};

/// After this many ticks without a leader's message, a follower has missed two heartbeats.
const MISSED_TICKS: usize = 5;

/// Raft's hard state. The term and the vote must be durable, while `commit` can be learned again
/// from a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DurableState {
    pub term: Term,
    /// The replica that got this replica's vote in `term`.
    pub vote: ReplicaId,
    pub commit: Index,
}

/// Whether a replica should be the leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fitness {
    Fit,
    /// This node keeps failing, so it campaigns last. Placement moves its leaderships, because only
    /// placement knows whether another voter is better.
    Unsteady,
    /// This node's network is bad. It campaigns last, and resigns once. If the leadership returns,
    /// the other voters may be worse, so only placement moves it again.
    PoorlyLinked,
    /// This node's disk is slow. Another voter should lead, unless its disk is equally slow.
    Slow,
    /// This node's clock is skewed, or it cannot do a leader's work.
    Unfit,
}

/// The state and settings with which a replica starts.
#[derive(Clone, Debug)]
pub struct Start {
    pub replica: ReplicaId,
    pub hard: DurableState,
    pub members: Members,
    /// The last applied entry, from a checkpoint or from the replay of the log.
    pub applied: (Index, Term),
    /// The log's entries after `applied`, in order.
    pub entries: Vec<Entry>,
    pub settings: Settings,
}

/// The settings of a replica's Raft instance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Randomises election timeouts.
    pub seed: u64,
    /// Varies the order in which voters campaign, so that the leaderships of a failed node go to
    /// different nodes. All voters of a shard should use the same key, or their votes can split.
    pub campaign_key: Option<u32>,
    /// Whether followers are notified of each commit immediately, because clients wait for them to
    /// apply it. Otherwise they learn of it with the next append or heartbeat.
    pub broadcasts_commits: bool,
    /// Overrides the default size limit of an append that has several entries. The limit also
    /// bounds the bytes in flight to a follower.
    pub append_bytes_max: Option<u64>,
}

/// The type of a Raft entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// An entry for the state machine. An empty one marks the start of a leader's term.
    Normal = 0,
    /// A single membership change, in the old format of raft-rs.
    MemberChange = 1,
    /// One or more membership changes.
    MembersChange = 2,
}

impl EntryKind {
    /// Decodes the kind in an entry's log record.
    ///
    /// # Errors
    /// Fails if this build does not know the kind.
    pub fn decode(byte: u8) -> Result<Self, Malformed> {
        match byte {
            0 => Ok(Self::Normal),
            1 => Ok(Self::MemberChange),
            2 => Ok(Self::MembersChange),
            _ => Err(Malformed {
                what: "entry",
                at: 0,
                cause: "unknown kind",
            }),
        }
    }
}

/// One entry of a shard's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub term: Term,
    pub index: Index,
    pub kind: EntryKind,
    pub data: Bytes,
}

/// Raft's pending work. The caller appends `entries` and `hard` to the log, then sends `messages`,
/// and then applies `committed`.
#[derive(Debug, Default)]
pub struct Ready {
    /// Pass this to [`Consensus::on_persisted`] once `entries` and `hard` are on disk.
    pub number: u64,
    /// A new term or vote. It must be on disk before any message that depends on it is sent.
    pub hard: Option<DurableState>,
    /// Entries to append. Each replaces all entries of the log from its index on.
    pub entries: Vec<Entry>,
    pub messages: Vec<Message>,
    pub committed: Vec<Entry>,
    /// Outgoing messages are held until this ready is persisted, even if it has nothing to write.
    /// An empty ready counts as persisted once all earlier readies are.
    pub blocks_messages: bool,
    /// Raft has replaced its log with the installed snapshot, which discards all unapplied entries.
    pub restored: bool,
}

/// The reason why a proposal or a message was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("this replica does not lead its shard")]
    NotLeading,
    #[error("Raft refused the operation: {0}")]
    Refused(String),
    #[error("cannot decode a peer's Raft message: {0}")]
    Malformed(String),
    #[error(transparent)]
    Conflict(#[from] Conflict),
}

/// Evidence that a replica has lost entries which it had synced (rule 4).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Conflict {
    #[error(
        "this node acknowledged entries up to {acknowledged}, but its log ends at {last}: it runs \
         on an old copy of the data directory, or its disk lost synced writes"
    )]
    MissingEntries { acknowledged: Index, last: Index },
    #[error(
        "this node has committed entries up to {committed}, and the leader lacks some of them: \
         another node has lost data, and this data directory may have the only copy of confirmed \
         messages"
    )]
    LeaderLacksEntries { committed: Index },
}

/// One replica's consensus state: a Raft node, an unlogged sequence of entries, or nothing.
pub struct Consensus {
    mode: Mode,
}

enum Mode {
    Raft(Box<Group>),
    Unlogged(Unlogged),
    /// This node has no replica of the shard.
    Vacant,
}

struct Unlogged {
    /// The term, which stays the same for the life of the process.
    term: Term,
    last: Index,
    number: u64,
    /// The entries that no ready has returned yet.
    fresh: Vec<Entry>,
}

impl Consensus {
    /// Starts a replica of a logged shard. A replica without members stays passive until a leader
    /// adds it as a learner.
    ///
    /// # Errors
    /// Fails if Raft rejects the state, which means that it is corrupt.
    pub fn new(start: Start) -> Result<Self, Error> {
        Ok(Self {
            mode: Mode::Raft(Box::new(Group::new(start)?)),
        })
    }

    /// Starts an unlogged shard, which is immediately the leader in this term.
    #[must_use]
    pub fn unlogged(term: Term) -> Self {
        let mut unlogged = Unlogged {
            term,
            last: Index(0),
            number: 0,
            fresh: Vec::new(),
        };
        unlogged.push(Bytes::new());
        Self {
            mode: Mode::Unlogged(unlogged),
        }
    }

    /// The placeholder for a shard of which this node has no replica.
    #[must_use]
    pub fn vacant() -> Self {
        Self { mode: Mode::Vacant }
    }

    /// Whether the shard commits entries without Raft or a log.
    #[must_use]
    pub fn is_unlogged(&self) -> bool {
        matches!(self.mode, Mode::Unlogged(_))
    }

    /// Whether this node has no replica of the shard.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        matches!(self.mode, Mode::Vacant)
    }

    /// This replica's id, or 0 if the shard is vacant or unlogged.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.group().map_or(ReplicaId(0), Group::id)
    }

    fn group(&self) -> Option<&Group> {
        match &self.mode {
            Mode::Raft(group) => Some(group),
            Mode::Unlogged(_) | Mode::Vacant => None,
        }
    }

    fn group_mut(&mut self) -> Option<&mut Group> {
        match &mut self.mode {
            Mode::Raft(group) => Some(group),
            Mode::Unlogged(_) | Mode::Vacant => None,
        }
    }

    /// Starts an election without waiting for a timeout, as a sole voter does at startup.
    ///
    /// # Errors
    /// Fails if raft-rs refuses.
    pub fn campaign(&mut self) -> Result<(), Error> {
        self.group_mut().map_or(Ok(()), Group::campaign)
    }

    /// Advances Raft's timers by [`TICK_MILLIS`](crate::timing::TICK_MILLIS). It is not needed
    /// while [`Self::is_alone`].
    pub fn tick(&mut self, now: Instant) {
        if let Some(group) = self.group_mut() {
            group.tick(now);
        }
    }

    /// Whether the next tick is expected to have no work. That holds for a follower that has
    /// recently heard from its leader, and for a leader that has its lease or is idle.
    #[must_use]
    pub fn is_settled(&self, now: Instant) -> bool {
        self.group().is_none_or(|group| group.is_settled(now))
    }

    /// Whether a leader has sent a message within the election timeout.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        self.group().is_none_or(Group::has_live_leader)
    }

    /// Whether Raft has work for [`Self::ready`].
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.group().is_some_and(Group::has_work)
    }

    /// Sends a heartbeat if this replica is the leader. An `idle` leader sends them less often than
    /// every [`HEARTBEAT_MILLIS`](crate::timing::HEARTBEAT_MILLIS), and lets its lease expire. A
    /// heartbeat that is not idle renews the lease.
    pub fn send_heartbeat(&mut self, now: Instant, idle: bool) {
        if let Some(group) = self.group_mut() {
            group.send_heartbeat(now, idle);
        }
    }

    /// Ends the leader's lease, because this node may have been paused for longer than its clock
    /// shows. Only responses to later heartbeats can renew it.
    pub fn expire_lease(&mut self, now: Instant) {
        if let Some(group) = self.group_mut() {
            group.expire_lease(now);
        }
    }

    /// Whether the caller has to call [`Self::resign`]. It asks after a tick, because a voter
    /// refuses a transfer until it has applied the change that has demoted its leader.
    #[must_use]
    pub fn must_resign(&self) -> bool {
        self.group().is_some_and(Group::must_resign)
    }

    /// Transfers the leadership to the successor, or steps down.
    pub fn resign(&mut self, successor: Option<ReplicaId>) {
        if let Some(group) = self.group_mut() {
            group.resign(successor);
        }
    }

    /// Sets whether this replica should lead, from the next tick on. An unfit leader has to resign,
    /// and an unfit follower lets other voters campaign first.
    pub fn set_fitness(&mut self, fitness: Fitness) {
        if let Some(group) = self.group_mut() {
            group.set_fitness(fitness);
        }
    }

    /// Changes [`Settings::broadcasts_commits`].
    pub fn set_broadcasts_commits(&mut self, is_enabled: bool) {
        if let Some(group) = self.group_mut() {
            group.set_broadcasts_commits(is_enabled);
        }
    }

    /// Handles a peer's Raft message.
    ///
    /// # Errors
    /// Fails if the message is invalid for this replica, or contradicts its log.
    pub fn step(&mut self, message: Message, now: Instant) -> Result<(), Error> {
        let group = self.group_mut();
        let group =
            group.ok_or_else(|| Error::Refused("this node has no replica of the shard".into()))?;
        group.step(message, now)
    }

    /// Whether this replica is the leader and accepts proposals. It accepts none during a
    /// leadership transfer.
    #[must_use]
    pub fn takes_proposals(&self) -> bool {
        match &self.mode {
            Mode::Raft(group) => group.takes_proposals(),
            Mode::Unlogged(_) => true,
            Mode::Vacant => false,
        }
    }

    /// Appends an entry to the Raft log, without copying its data.
    ///
    /// # Errors
    /// Fails with [`Error::NotLeading`], or if raft-rs refuses the proposal.
    pub fn propose(&mut self, data: Bytes) -> Result<(), Error> {
        match &mut self.mode {
            Mode::Raft(group) => group.propose(EntryType::EntryNormal, data),
            Mode::Unlogged(unlogged) => {
                unlogged.push(data);
                Ok(())
            }
            Mode::Vacant => Err(Error::NotLeading),
        }
    }

    /// Proposes membership changes. Several changes together use joint consensus.
    ///
    /// # Errors
    /// Fails with [`Error::NotLeading`], or if another change is in progress.
    pub fn propose_members(&mut self, changes: &[MemberChange]) -> Result<(), Error> {
        let group = self.group_mut().ok_or(Error::NotLeading)?;
        if group.changes_members() {
            return Err(Error::Refused("a membership change is in progress".into()));
        }
        let entry = members::entry_of(&members::change_of(changes));
        group.propose(EntryType::EntryConfChangeV2, entry)
    }

    /// Transfers the leadership to a voter, and gives up the lease for the rest of this term.
    ///
    /// # Errors
    /// Fails with [`Error::NotLeading`].
    pub fn transfer(&mut self, to: ReplicaId) -> Result<(), Error> {
        self.group_mut().ok_or(Error::NotLeading)?.transfer(to)
    }

    /// Makes this replica the only voter, because the majority is permanently lost. It does nothing
    /// if the shard has a working leader. The entry `first` precedes all other proposals.
    pub fn recover(&mut self, term: Term, first: Option<Bytes>) {
        if let Some(group) = self.group_mut() {
            group.recover(term, first);
        }
    }

    /// Tells a follower that the leader of `term` has committed its entry at `index`. It has no
    /// effect unless this log has that entry.
    pub fn learn_commit(&mut self, index: Index, term: Term) {
        if let Some(group) = self.group_mut() {
            group.learn_commit(index, term);
        }
    }

    /// Reports that a peer is unreachable. Raft probes its log before it sends more entries.
    pub fn unreachable(&mut self, peer: ReplicaId) {
        if let Some(group) = self.group_mut() {
            group.unreachable(peer);
        }
    }

    /// Returns the peers that have newly been found to need a snapshot.
    pub fn take_snapshot_wants(&mut self) -> Vec<ReplicaId> {
        self.group_mut()
            .map_or_else(Vec::new, Group::take_snapshot_requests)
    }

    /// Lets Raft announce a snapshot to a peer that has already saved its contents.
    pub fn offer_snapshot(&mut self, to: ReplicaId, of: SnapshotOf) {
        if let Some(group) = self.group_mut() {
            group.offer(to, of);
        }
    }

    /// The first entry that this replica can still send, or 0 if it has no Raft log.
    #[must_use]
    pub fn first_retained_index(&self) -> Index {
        self.group().map_or(Index(0), Group::first_retained_index)
    }

    /// The lowest index at which a snapshot has the current membership.
    #[must_use]
    pub fn members_at(&self) -> Index {
        self.group().map_or(Index(0), Group::members_at)
    }

    /// Keeps all entries after `index` in memory until [`Self::unpin`], for a peer that is being
    /// rebuilt.
    pub fn pin(&mut self, index: Index) {
        if let Some(group) = self.group_mut() {
            group.pin(Some(index));
        }
    }

    /// Ends a [`Self::pin`], so that the pinned entries can be dropped from memory.
    pub fn unpin(&mut self) {
        if let Some(group) = self.group_mut() {
            group.pin(None);
        }
    }

    /// Reports that all readies up to `number` are on disk.
    pub fn on_persisted(&mut self, number: u64) {
        if let Some(group) = self.group_mut() {
            group.on_persisted(number);
        }
    }

    /// Returns the pending work, if there is any. The caller must do all of it, in order.
    pub fn ready(&mut self) -> Option<Ready> {
        match &mut self.mode {
            Mode::Raft(group) => group.ready(),
            Mode::Unlogged(unlogged) => unlogged.ready(),
            Mode::Vacant => None,
        }
    }

    /// Reports that all entries up to `index` are applied.
    pub fn applied(&mut self, index: Index) {
        if let Some(group) = self.group_mut() {
            group.applied(index);
        }
    }

    /// Drops the applied entries up to `index` from memory, except those that a peer still lacks.
    pub fn forget(&mut self, index: Index) {
        if let Some(group) = self.group_mut() {
            group.forget(index);
        }
    }

    /// Applies a committed membership change, and returns the new members.
    ///
    /// # Errors
    /// Fails if the entry is not a valid membership change, or if raft-rs rejects it.
    pub fn change_members(&mut self, entry: &Entry) -> Result<Members, Error> {
        let group = self.group_mut();
        let group =
            group.ok_or_else(|| Error::Malformed("the replica has no membership yet".into()))?;
        group.change_members(entry)
    }

    /// The term in which this replica leads.
    #[must_use]
    pub fn leader_term(&self) -> Option<Term> {
        match &self.mode {
            Mode::Raft(group) => group.leader_term(),
            Mode::Unlogged(unlogged) => Some(unlogged.term),
            Mode::Vacant => None,
        }
    }

    /// The current term and its leader, if this replica knows the leader.
    #[must_use]
    pub fn leader(&self) -> Option<(Term, ReplicaId)> {
        self.group().and_then(Group::leader)
    }

    /// The end of this leader's lease, before which no other replica can be elected (rule 8).
    #[must_use]
    pub fn lease_until(&self) -> Instant {
        let forever = Instant(u64::MAX);
        self.group().map_or(forever, Group::lease_until)
    }

    /// The last entry that a peer is known to have. Only the leader knows it.
    #[must_use]
    pub fn matched(&self, peer: ReplicaId) -> Option<Index> {
        self.group().and_then(|group| group.matched(peer))
    }

    /// The current term, vote and commit index.
    #[must_use]
    pub fn hard(&self) -> DurableState {
        match &self.mode {
            Mode::Raft(group) => group.hard(),
            Mode::Unlogged(unlogged) => DurableState {
                term: unlogged.term,
                vote: ReplicaId(0),
                commit: unlogged.last,
            },
            Mode::Vacant => DurableState::default(),
        }
    }

    /// An entry that is still in memory, as all unapplied entries are.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<Entry> {
        self.group()?.entry(index)
    }

    /// The index and term of the log's last entry.
    #[must_use]
    pub fn last(&self) -> (Index, Term) {
        let nothing = (Index(0), Term(0));
        self.group().map_or(nothing, Group::last)
    }

    /// The shard's voters and learners.
    #[must_use]
    pub fn members(&self) -> &Members {
        const NO_MEMBERS: &Members = &Members::empty();
        self.group().map_or(NO_MEMBERS, Group::members)
    }

    /// Whether the shard has no other members, so that it needs no ticks.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.group().is_none_or(Group::is_alone)
    }

    /// Whether this replica is its shard's only member, and no membership change is pending.
    pub(crate) fn stays_only_member(&self) -> bool {
        self.group()
            .is_some_and(|it| it.members().is_only(it.id()) && !it.changes_members())
    }
}

impl Unlogged {
    fn push(&mut self, data: Bytes) {
        self.last.0 += 1;
        self.fresh.push(Entry {
            term: self.term,
            index: self.last,
            kind: EntryKind::Normal,
            data,
        });
    }

    fn ready(&mut self) -> Option<Ready> {
        if self.fresh.is_empty() {
            return None;
        }
        self.number += 1;
        let entries = std::mem::take(&mut self.fresh);
        Some(Ready {
            number: self.number,
            committed: entries.clone(),
            entries,
            ..Ready::default()
        })
    }
}

impl Entry {
    fn of(entry: &raft::prelude::Entry) -> Self {
        let kind = match entry.get_entry_type() {
            EntryType::EntryNormal => EntryKind::Normal,
            EntryType::EntryConfChange => EntryKind::MemberChange,
            EntryType::EntryConfChangeV2 => EntryKind::MembersChange,
        };
        Self {
            term: Term(entry.term),
            index: Index(entry.index),
            kind,
            data: entry.data.clone(),
        }
    }

    fn into_raft(self) -> raft::prelude::Entry {
        let mut entry = raft::prelude::Entry {
            term: self.term.0,
            index: self.index.0,
            data: self.data,
            ..raft::prelude::Entry::default()
        };
        entry.set_entry_type(match self.kind {
            EntryKind::Normal => EntryType::EntryNormal,
            EntryKind::MemberChange => EntryType::EntryConfChange,
            EntryKind::MembersChange => EntryType::EntryConfChangeV2,
        });
        entry
    }
}

impl DurableState {
    fn of(state: &HardState) -> Self {
        Self {
            term: Term(state.term),
            vote: ReplicaId(state.vote),
            commit: Index(state.commit),
        }
    }
}
