//! Restores a lane at startup by loading checkpoints and replaying the log.
//!
//! A sole voter's entries are committed once they are logged, so they are applied during replay. If
//! the shard has other voters, entries after the last recorded commit index are kept until a leader
//! confirms or replaces them.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use super::admission::disks::Disks;
use super::admission::held_publishes::HeldPublishes;
use super::admission::large_entries::LargeEntryQueue;
use super::admission::stalled_batches::StalledBatches;
use super::background::HEAD_PART;
use super::clock::WallClock;
use super::commits::CommitTracker;
use super::definitions::fetch_local_rows::RowFetches;
use super::definitions::lease::DefinitionsLease;
use super::definitions::reconcile::Reconciler;
use super::definitions::row_catch_up::RowCatchUp;
use super::definitions::row_sync::RowSync;
use super::dirty_shards::DirtyShards;
use super::heartbeats::Heartbeats;
use super::leadership::Leadership;
use super::leases::LeaseRenewals;
use super::lifecycle::Lifecycle;
use super::peers::Peers;
use super::rebuild::install::Installs;
use super::rebuild::remove_replica::ReplicaRemovals;
use super::rebuild::repair::Repairs;
use super::rebuild::transfer::Transfers;
use super::remote_queues::RemoteQueues;
use super::shards::Shards;
use super::store::SharedResources;
use super::ticks::Ticker;
use super::{Error, Lane, Options, rows_at};
use crate::batch::Batch;
use crate::broken;
use crate::consensus::{Consensus, DurableState, Entry, EntryKind, Members, Settings, Start};
use crate::ids::{BodyLocation, Incarnation, Index, Now, ReplicaId, ShardId, Term, founding};
use crate::log::checkpoint_file::Header;
use crate::log::disk::RecoveryDisk;
use crate::log::{self, CheckpointError, Item, Log, Recovery, Relocation, View};
use crate::machine::{Context, LiveRef, Machine, Malformed, Pacing};
use crate::origin::{self, Origin};
use crate::replica::{Head, Replica, State};
use crate::rows::{Rows, Version};

/// All shards of a lane while they are being restored.
struct RestoredShards<M> {
    shards: u32,
    /// In the order of `Lane::queues` and `Lane::rows`.
    queues: Vec<Shard<M>>,
    rows: [Shard<Rows>; 2],
}

/// One shard while it is being restored.
struct Shard<M> {
    state: State<M>,
    /// This node's replica, if it has one.
    replica: Option<ReplicaId>,
    hard: DurableState,
    members: Members,
    /// The last replica of the shard that was removed from this node.
    last_removed: ReplicaId,
    /// Set by the first part of a checkpoint.
    restored: Option<(Index, Term)>,
    /// The entries that are not known to be committed, with their locations in the log.
    tail: VecDeque<(Entry, BodyLocation)>,
}

/// The steps of restoring a shard, for either kind of state machine.
trait Restore {
    fn part(&mut self, kind: u8, bytes: &[u8]) -> Result<(), Malformed>;
    fn finish_checkpoint(
        &mut self,
        header: &Header,
        bodies: &mut View<'_>,
    ) -> Result<(), Malformed>;
    fn entry(
        &mut self,
        entry: &Entry,
        place: BodyLocation,
        bodies: &mut View<'_>,
    ) -> Result<(), Malformed>;
    fn hard_state(&mut self, hard: DurableState, bodies: &mut View<'_>) -> Result<(), Malformed>;
    fn live(&self, key: u64, ids: RangeInclusive<u64>, out: &mut Vec<LiveRef>);
    fn relocate(&mut self, relocation: &Relocation, bodies: &mut View<'_>);
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Restores a lane from `disk`. An empty disk gives a new lane.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or its data is corrupt.
    pub fn recover(
        options: Options,
        disk: &mut dyn RecoveryDisk,
        machine: impl Fn(ShardId) -> M,
    ) -> Result<Self, Error> {
        let recovered = Self::replay_disk(options.clone(), disk, &machine);
        if broken!("rebuild_same_id") && recovered.is_err() {
            for (file, _) in disk.list()? {
                disk.remove(file)?;
            }
            return Self::replay_disk(options, disk, &machine);
        }
        recovered
    }

    fn replay_disk(
        options: Options,
        disk: &mut dyn RecoveryDisk,
        machine: &impl Fn(ShardId) -> M,
    ) -> Result<Self, Error> {
        let mut recovery = Recovery::open(log_options(&options), disk)?;
        let mut shards = RestoredShards::new(&options, machine);
        for header in recovery.checkpoints() {
            shards.restore(&header, &mut recovery, disk)?;
        }
        while let Some(item) = recovery.next(disk)? {
            shards.replay(item, recovery.log())?;
        }
        shards.relocate(&mut recovery, disk)?;
        Self::assemble(options, recovery.finish(), shards)
    }

    fn assemble(options: Options, mut log: Log, shards: RestoredShards<M>) -> Result<Self, Error> {
        let queues = shards.queues.into_iter();
        let queues = queues.map(|shard| shard.into_replica(&options));
        let queues: Vec<_> = queues.collect::<Result<_, _>>()?;
        let [definitions, local] = shards.rows;
        let rows = [
            definitions.into_replica(&options)?,
            local.into_replica(&options)?,
        ];
        let tails = queues.iter().filter_map(Replica::uncommitted_tail);
        let tails = tails.chain(rows.iter().filter_map(Replica::uncommitted_tail));
        let commits = CommitTracker::new(tails.collect(), &mut log);
        let mut dirty = DirtyShards::default();
        dirty.extend(queues.iter().map(Replica::shard));
        dirty.extend(rows.iter().map(Replica::shard));
        Ok(Self {
            remote_queues: RemoteQueues::default(),
            commits,
            lifecycle: Lifecycle::default(),
            heartbeats: Heartbeats::default(),
            peers: Peers::new(options.node, options.incarnation),
            clock: WallClock::default(),
            lease_renewals: LeaseRenewals::default(),
            disks: Disks::default(),
            row_sync: RowSync::new(options.incarnation),
            row_fetches: RowFetches::new(options.incarnation),
            row_catch_up: RowCatchUp::default(),
            definitions_lease: DefinitionsLease::default(),
            leadership: Leadership::default(),
            waits: super::Waits::default(),
            reconciler: Reconciler::default(),
            held_publishes: HeldPublishes::new(),
            stalled: StalledBatches::default(),
            large_entries: LargeEntryQueue::default(),
            alarm_floor_bytes: None,
            transfers: Transfers::default(),
            installs: Installs::default(),
            repairs: Repairs::default(),
            removals: ReplicaRemovals::default(),
            shards: Shards {
                emitted: queues.iter().map(|_| Vec::new()).collect(),
                queues,
                rows,
                store: SharedResources::new(log, options.limits),
                dirty,
                ticker: Ticker::default(),
                options,
            },
        })
    }
}

impl<M: Machine> RestoredShards<M> {
    fn new(options: &Options, machine: impl Fn(ShardId) -> M) -> Self {
        let shards = options.shards;
        let queues =
            std::iter::once(ShardId::queues_of(options.node)).chain((1..=shards).map(ShardId));
        let is_founder = !options.initial_voters.is_empty();
        let version = if is_founder {
            options.age.version
        } else {
            Version(0)
        };
        let rows = [
            (ShardId::DEFINITIONS, Rows::beginning_at(version)),
            (
                ShardId::LOCAL_DEFINITIONS,
                Rows::beginning_at(Version::local(options.node, options.incarnation)),
            ),
        ];
        Self {
            shards,
            queues: queues
                .map(|shard| Shard::new(shard, machine(shard), options))
                .collect(),
            rows: rows.map(|(shard, machine)| Shard::new(shard, machine, options)),
        }
    }

    fn shard(&mut self, shard: ShardId) -> Result<&mut dyn Restore, Error> {
        if let Some(at) = rows_at(shard) {
            return Ok(&mut self.rows[at]);
        }
        let logged = (1..=self.shards).contains(&shard.0);
        let Some(at) = logged.then_some(shard.0 as usize) else {
            let cause = Malformed {
                what: "log",
                at: 0,
                cause: "this node has no such shard",
            };
            return Err(Error::Malformed { shard, cause });
        };
        Ok(&mut self.queues[at])
    }

    fn restore(
        &mut self,
        header: &Header,
        recovery: &mut Recovery,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<(), Error> {
        let shard = header.shard;
        let malformed = |cause| Error::Malformed { shard, cause };
        let restoring = self.shard(shard)?;
        let read = recovery.read_checkpoint(shard, disk, |kind, part| restoring.part(kind, part));
        read.map_err(|error| match error {
            CheckpointError::Log(error) => Error::Log(error),
            CheckpointError::Part { cause, .. } => malformed(cause),
        })?;
        let mut bodies = recovery.log().bodies(shard);
        restoring
            .finish_checkpoint(header, &mut bodies)
            .map_err(malformed)
    }

    fn replay(&mut self, item: Item, log: &mut Log) -> Result<(), Error> {
        match item {
            Item::Entry {
                shard,
                term,
                index,
                entry_kind,
                payload,
                place,
            } => {
                let malformed = |cause| Error::Malformed { shard, cause };
                let entry = Entry {
                    term,
                    index,
                    kind: EntryKind::decode(entry_kind).map_err(malformed)?,
                    data: payload,
                };
                let restoring = self.shard(shard)?;
                let mut bodies = log.bodies(shard);
                restoring
                    .entry(&entry, place, &mut bodies)
                    .map_err(malformed)
            }
            Item::HardState { shard, state } => {
                let hard = DurableState {
                    term: state.term,
                    vote: ReplicaId(state.vote),
                    commit: state.commit,
                };
                let malformed = |cause| Error::Malformed { shard, cause };
                let restoring = self.shard(shard)?;
                let mut bodies = log.bodies(shard);
                restoring.hard_state(hard, &mut bodies).map_err(malformed)
            }
        }
    }

    /// Redirects references to the compacted copies of bodies whose segments were deleted.
    fn relocate(
        &mut self,
        recovery: &mut Recovery,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<(), Error> {
        let incomplete = self.queues.iter().filter(|it| !it.tail.is_empty());
        let incomplete = Vec::from_iter(incomplete.map(|it| it.state.shard()));
        let live = |shard, key, ids, out: &mut Vec<LiveRef>| {
            if let Ok(restoring) = self.shard(shard) {
                restoring.live(key, ids, out);
            }
        };
        for relocation in recovery.relocations(disk, &incomplete, live) {
            let mut bodies = recovery.log().bodies(relocation.shard);
            self.shard(relocation.shard)?
                .relocate(&relocation, &mut bodies);
        }
        Ok(())
    }
}

impl<M: Machine> Shard<M> {
    /// The state of a shard before anything is read from the disk: each initial voter has a
    /// replica.
    fn new(shard: ShardId, machine: M, options: &Options) -> Self {
        let initial_voters = options.initial_voters.iter();
        let voters: Vec<_> = initial_voters.map(|node| founding(shard, *node)).collect();
        let here = |replica: &&ReplicaId| replica.node() == options.node;
        let replica = voters.iter().find(here).copied();
        let (commit, term) = match replica {
            Some(_) if !shard.is_unlogged() => (options.age.index, options.age.term),
            _ => Default::default(),
        };
        Self {
            state: State::new(shard, machine).after((commit, term)),
            replica,
            hard: DurableState {
                term,
                commit,
                ..DurableState::default()
            },
            members: Members {
                voters,
                ..Members::default()
            },
            last_removed: ReplicaId(0),
            restored: None,
            tail: VecDeque::new(),
        }
    }

    fn into_replica<T: Copy>(self, options: &Options) -> Result<Replica<M, T>, Error> {
        let shard = self.state.shard();
        let failed = |cause| Error::Consensus { shard, cause };
        let origin = origin(shard, options);
        if shard.is_unlogged() {
            return Ok(Replica::new(
                self.state,
                Consensus::unlogged(Term(options.incarnation.0)),
                origin,
            ));
        }
        let Some(replica) = self.replica else {
            let mut replica = Replica::new(self.state, Consensus::vacant(), origin);
            replica.forget(self.last_removed);
            return Ok(replica);
        };
        let alone = self.members.is_sole_voter(replica);
        let entries = self.tail.iter().map(|(entry, _)| entry.clone());
        let start = Start {
            replica,
            hard: self.hard,
            members: self.members,
            applied: self.state.applied(),
            entries: entries.collect(),
            settings: options.raft_settings(shard),
        };
        let consensus = Consensus::new(start).map_err(failed)?;
        let mut replica = Replica::new(self.state, consensus, origin);
        for (entry, place) in &self.tail {
            replica.logged.push(entry, *place, None);
        }
        if alone {
            replica.consensus_mut().campaign().map_err(failed)?;
        }
        Ok(replica)
    }

    /// The last entry that is known to be committed. All entries of a sole voter are.
    fn committed(&self) -> Index {
        let alone = self
            .replica
            .is_some_and(|replica| self.members.is_sole_voter(replica));
        if alone {
            Index(u64::MAX)
        } else {
            self.hard.commit
        }
    }

    /// Applies the entries that are known to be committed.
    fn apply_committed(&mut self, bodies: &mut View<'_>) -> Result<(), Malformed> {
        let is_committed = |tail: &mut (Entry, BodyLocation), to: Index| tail.0.index <= to;
        loop {
            let committed = self.committed();
            let Some((entry, place)) = self.tail.pop_front_if(|it| is_committed(it, committed))
            else {
                return Ok(());
            };
            let mut context = Context {
                now: Now::default(),
                leadership: None,
                bodies,
                effects: &mut Vec::new(),
                proposals: &mut Batch::default(),
                urgent: false,
                busy_shards: 1,
                pacing: Pacing::default(),
                allowance: None,
                checkpoint: None,
            };
            self.state.apply_at(&entry, place, &mut context)?;
            if entry.kind != EntryKind::Normal {
                self.change_members(&entry)?;
            }
        }
    }

    /// Applies a membership change, using a temporary Raft instance to compute the result.
    fn change_members(&mut self, entry: &Entry) -> Result<(), Malformed> {
        let refused = |_| corrupt("Raft rejected a membership change");
        let mut consensus = Consensus::new(Start {
            replica: self.replica.unwrap_or_default(),
            hard: DurableState::default(),
            members: self.members.clone(),
            applied: (Index(0), Term(0)),
            entries: Vec::new(),
            settings: Settings::default(),
        })
        .map_err(refused)?;
        self.members = consensus.change_members(entry).map_err(refused)?;
        Ok(())
    }
}

impl<M: Machine> Restore for Shard<M> {
    fn part(&mut self, kind: u8, bytes: &[u8]) -> Result<(), Malformed> {
        if kind != HEAD_PART {
            return self.state.machine_mut().restore(bytes);
        }
        let head = Head::decode(bytes)?;
        if head.shard != self.state.shard() {
            return Err(corrupt("its header belongs to another shard"));
        }
        if head.replica == ReplicaId(0) {
            self.replica = None;
            self.last_removed = head.hard.vote;
            self.restored = Some(head.applied);
            self.state = State::new(head.shard, self.state.machine().blank());
            return Ok(());
        }
        self.replica = Some(head.replica);
        self.hard = head.hard;
        self.members = head.members.clone();
        self.restored = Some(head.applied);
        self.state.restore(head);
        Ok(())
    }

    fn finish_checkpoint(
        &mut self,
        header: &Header,
        bodies: &mut View<'_>,
    ) -> Result<(), Malformed> {
        if self.restored != Some((header.index, header.term)) {
            return Err(corrupt(
                "its header and its file name different log entries",
            ));
        }
        self.state.machine_mut().restored()?;
        self.state.machine().retain_all(bodies);
        Ok(())
    }

    fn entry(
        &mut self,
        entry: &Entry,
        place: BodyLocation,
        bodies: &mut View<'_>,
    ) -> Result<(), Malformed> {
        if self.replica.is_none() {
            return Err(corrupt(
                "an entry belongs to a shard that has no replica on this node",
            ));
        }
        let replaced = |tail: &(Entry, BodyLocation)| tail.0.index >= entry.index;
        while self.tail.back().is_some_and(replaced) {
            self.tail.pop_back();
        }
        let last = self.tail.back().map(|(last, _)| last.index);
        if entry.index.0 != last.unwrap_or_else(|| self.state.applied().0).0 + 1 {
            return Err(corrupt("log entries are not consecutive"));
        }
        self.tail.push_back((entry.clone(), place));
        self.apply_committed(bodies)
    }

    fn hard_state(&mut self, hard: DurableState, bodies: &mut View<'_>) -> Result<(), Malformed> {
        // The logged commit index may be older than the checkpoint's.
        let commit = self.hard.commit.max(hard.commit);
        self.hard = DurableState { commit, ..hard };
        self.apply_committed(bodies)
    }

    fn live(&self, key: u64, ids: RangeInclusive<u64>, out: &mut Vec<LiveRef>) {
        self.state.machine().live(key, ids, out);
    }

    fn relocate(&mut self, relocation: &Relocation, bodies: &mut View<'_>) {
        let Relocation {
            key, id, from, to, ..
        } = *relocation;
        let machine = self.state.machine_mut();
        machine.relocate(key, id, from, to, bodies);
    }
}

fn corrupt(cause: &'static str) -> Malformed {
    Malformed {
        what: "log",
        at: 0,
        cause,
    }
}

/// Creates this node's origin for a shard.
///
/// A shard gives a known incarnation its existing origin, with all recorded outcomes. An old copy
/// of the data directory or a lost write can repeat an incarnation, so random bits are added to
/// distinguish the processes. Only 15 bits are used, because the count of claims needs 16 bits
/// below them, and can carry into them.
fn origin<T: Copy>(shard: ShardId, options: &Options) -> Origin<T> {
    let random = options.seed & u64::from(u16::MAX >> 1);
    Origin::new(origin::Options {
        node: options.node,
        incarnation: Incarnation(options.incarnation.0 << u16::BITS | random),
        pending_bytes_limit: options.pending_bytes_limit,
        resend_after_millis: options.resend_after_millis,
        queues_large_entries: !shard.is_rows(),
    })
}

fn log_options(options: &Options) -> log::Options {
    log::Options {
        segment_bytes: options.segment_bytes,
        recent_bytes: options.recent_bytes,
        read_cache_bytes: options.read_cache_bytes,
        checkpoint_bytes: options.checkpoint_bytes_min,
        age: options.age,
        ..log::Options::new(options.log)
    }
}
