//! Tests rebuilding a replica from another node, including crashes during the transfer.

mod scheduling;

use super::double::{Ask, Double, KEY, Told, put};
use crate::consensus::MemberChange;
use crate::ids::{BodyLocation, Incarnation, Index, NodeId, Now, ReplicaId, ShardId, Term, Time};
use crate::inbox::{Corruption, Inbox, Input, Outputs};
use crate::lane::rebuild::Rebuild;
use crate::lane::{Lane, Options, ShardStatus, queue_at};
use crate::log::disk::{FileName, Op};
use crate::log::sim::SimDisk;
use crate::machine::{Bodies as _, Machine as _};
use crate::peer_message::{self, BodyOf, PeerMessage, Transfer, TransferKind};

const SHARD: ShardId = ShardId(1);

struct Node {
    id: NodeId,
    disk: SimDisk,
    /// Whether the disk completes its operations.
    disk_responds: bool,
    incarnation: u64,
    lane: Option<Lane<Double, u32>>,
    inputs: Inbox<Ask, u32>,
}

/// The node that bootstraps a cluster (the founder), and a node that joins it.
struct Pair {
    nodes: [Node; 2],
    shards: u32,
    now: Now,
    /// Drops the joiner's reports of a finished install, and counts them.
    drops_install_reports: bool,
    dropped_reports: u32,
    /// Drops all messages from the founder.
    drops_founder_messages: bool,
    /// Drop the founder's transfer messages, or only those with bodies.
    drops_transfers: bool,
    drops_bodies: bool,
    /// How often the joiner began to download a checkpoint.
    downloads: u32,
    /// The error that ended a lane, and whether the joiner has finished its shutdown.
    ended: Option<String>,
    stopped: bool,
    /// The machines' effects, and the results of repairs.
    effects: Vec<Told>,
    damaged: Vec<Corruption>,
}

impl Pair {
    fn new() -> Self {
        Self::with_shards(1)
    }

    fn with_shards(shards: u32) -> Self {
        let node = |id| Node {
            id: NodeId(id),
            disk: SimDisk::new(id),
            disk_responds: true,
            incarnation: 0,
            lane: None,
            inputs: Inbox::default(),
        };
        let mut pair = Self {
            nodes: [node(1), node(2)],
            shards,
            now: Now {
                wall: Time(1_000_000),
                ..Now::default()
            },
            drops_install_reports: false,
            dropped_reports: 0,
            drops_founder_messages: false,
            drops_transfers: false,
            drops_bodies: false,
            downloads: 0,
            ended: None,
            stopped: false,
            effects: Vec::new(),
            damaged: Vec::new(),
        };
        pair.start(0);
        pair.start(1);
        pair
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.incarnation += 1;
        let initial_voters = if at == 0 { vec![node.id] } else { Vec::new() };
        let options = Options {
            initial_voters,
            ..Options::new(node.id, Incarnation(node.incarnation), self.shards)
        };
        let lane = Lane::recover(options, &mut node.disk, |_| Double::default());
        node.lane = Some(lane.expect("the lane recovers from its own disk"));
        if self.nodes[1 - at].lane.is_some() {
            self.link(Input::Connected { node: NodeId(1) }, 1);
            self.link(Input::Connected { node: NodeId(2) }, 0);
        }
        self.run();
    }

    fn link(&mut self, input: Input<Ask, u32>, at: usize) {
        self.nodes[at].inputs.push_back(input);
    }

    /// Crashes the joiner, whose disk loses all unsynced writes.
    fn crash(&mut self) {
        let node = &mut self.nodes[1];
        node.lane = None;
        node.disk.crash();
        node.inputs.clear();
        self.link(Input::Disconnected { node: NodeId(2) }, 0);
        self.run();
    }

    /// Steps both lanes until neither has more work.
    fn run(&mut self) {
        super::rest(|| [self.step(0), self.step(1)] != [false, false]);
    }

    fn step(&mut self, at: usize) -> bool {
        let (now, node) = (self.now, &mut self.nodes[at]);
        let Some(lane) = &mut node.lane else {
            node.inputs.clear();
            return false;
        };
        let mut outputs = Outputs::default();
        let (inputs, disk) = (&mut node.inputs, &mut node.disk);
        let mut more = match super::try_step(lane, now, inputs, &mut outputs, disk) {
            Ok(more) => more,
            Err(error) => {
                self.ended = Some(error.to_string());
                node.lane = None;
                return false;
            }
        };
        while node.disk_responds
            && let Some(completion) = node.disk.complete_one()
        {
            node.inputs.push_back(Input::Disk(completion));
        }
        let from = node.id;
        self.stopped |= at == 1 && outputs.stopped;
        self.effects.append(&mut outputs.effects);
        self.damaged.append(&mut outputs.corruptions);
        for envelope in outputs.mail {
            more = true;
            let class = envelope.class;
            let envelope = envelope.parts.concat().into();
            let messages = peer_message::open(&envelope).expect("the envelope is well formed");
            let has = |wanted: fn(&TransferKind) -> bool| {
                messages.iter().any(|(_, it)| match it {
                    PeerMessage::Transfer(it) => wanted(&it.kind),
                    _ => false,
                })
            };
            if self.drops_install_reports
                && has(|about| matches!(about, TransferKind::Installed { .. }))
            {
                self.dropped_reports += 1;
                continue;
            }
            self.downloads += u32::from(has(|about| {
                matches!(about, TransferKind::Pull { offset: 0 })
            }));
            if self.drops_bodies && has(|about| matches!(about, TransferKind::Bodies { .. })) {
                continue;
            }
            let drops_transfers = self.drops_transfers && has(|_| true);
            if at == 0 && (self.drops_founder_messages || drops_transfers) {
                continue;
            }
            let input = Input::Received {
                from,
                class,
                envelope,
                at: self.now.mono,
            };
            self.nodes[1 - at].inputs.push_back(input);
        }
        more || !self.nodes[at].inputs.is_empty()
    }

    fn pass(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(40) {
            self.now.mono = self.now.mono.plus_millis(40);
            self.now.wall.0 += 40;
            for node in &mut self.nodes {
                node.inputs.push_back(Input::Tick);
            }
            self.run();
        }
    }

    /// Proposes these values on the founder.
    fn propose(&mut self, values: &[u64], ticket: u32) {
        let (shard, batch) = (SHARD, put(values, 100));
        let input = Input::Propose {
            shard,
            batch,
            ticket,
        };
        self.link(input, 0);
    }

    /// Stores three values on the founder, and adds the joiner as a learner.
    fn join(&mut self) {
        let (shard, replica) = (SHARD, ReplicaId::new(NodeId(2), 9));
        let changes = vec![MemberChange::Learner(replica)];
        self.propose(&[1, 2, 3], 1);
        self.link(Input::AddReplica { shard, replica }, 1);
        self.run();
        self.link(Input::ChangeMembers { shard, changes }, 0);
        self.run();
    }

    fn lane(&self, at: usize) -> &Lane<Double, u32> {
        self.nodes[at].lane.as_ref().expect("started")
    }

    fn status(&self, at: usize) -> ShardStatus {
        self.lane(at).status(SHARD).expect("hosted")
    }

    fn values(&self, at: usize) -> Vec<u64> {
        self.lane(at).machine(SHARD).expect("hosted").values()
    }
}

#[test]
fn new_replicas_are_rebuilt_without_waiting_for_a_repeated_checkpoint_offer() {
    let mut pair = Pair::with_shards(4);
    let shards = (1..=4).map(ShardId);
    for shard in shards.clone() {
        let batch = put(&[1, 2, 3], 100);
        let input = Input::Propose {
            shard,
            batch,
            ticket: shard.0,
        };
        pair.link(input, 0);
        let replica = ReplicaId::new(NodeId(2), 8 + shard.0);
        pair.link(Input::AddReplica { shard, replica }, 1);
    }
    pair.run();
    for shard in shards.clone() {
        let replica = ReplicaId::new(NodeId(2), 8 + shard.0);
        let changes = vec![MemberChange::Learner(replica)];
        pair.link(Input::ChangeMembers { shard, changes }, 0);
    }
    pair.pass(400);
    for shard in shards {
        let machine = pair.lane(1).machine(shard).expect("hosted");
        assert_eq!(machine.values(), [1, 2, 3], "shard {shard}");
    }
}

#[test]
fn install_that_is_being_saved_survives_the_loss_of_unwritten_copies() {
    let mut pair = Pair::new();
    pair.drops_install_reports = true;
    pair.join();
    let waits = |pair: &Pair| pair.values(1).is_empty();
    while waits(&pair) {
        // The disk completes one operation at a time, so that the test can stop between two.
        pair.nodes[1].disk_responds = false;
        pair.pass(40);
        let node = &mut pair.nodes[1];
        let completion = node.disk.complete_one().map(Input::Disk);
        node.inputs.extend(completion);
    }
    assert!(pair.lane(1).installs.is_active(SHARD), "not saved");
    let lane = pair.nodes[1].lane.as_mut().expect("started");
    lane.shards.store.log.lose_adopted();
    pair.run();
    // The install must not finish, or the founder would be told that it is on disk.
    assert!(pair.lane(1).installs.is_active(SHARD));
    pair.pass(2_000);
    assert_eq!(pair.dropped_reports, 0);
    (pair.nodes[1].disk_responds, pair.drops_install_reports) = (true, false);
    pair.pass(2_000);
    assert!(!pair.lane(1).installs.is_active(SHARD));
    assert_eq!(pair.status(1).applied, pair.status(0).applied);
}

/// The joiner's disk hangs while it saves the new state, and the founder keeps appending. If
/// `hears` is true, the founder's offers arrive and the joiner responds to them.
fn save_slowly(hears: bool) {
    let mut pair = Pair::new();
    pair.join();
    while pair.values(1).is_empty() {
        pair.nodes[1].disk_responds = false;
        pair.pass(40);
        let node = &mut pair.nodes[1];
        node.inputs
            .extend(node.disk.complete_one().map(Input::Disk));
    }
    pair.drops_transfers = !hears;
    for ticket in 2..60 {
        let batch = put(&[u64::from(ticket)], 1 << 20);
        let shard = SHARD;
        let propose = Input::Propose {
            shard,
            batch,
            ticket,
        };
        pair.link(propose, 0);
        pair.pass(200);
        let heard = pair.lane(0).transfers.receiver(SHARD).map(|(_, at)| at);
        let late = heard.is_none_or(|heard| heard.plus_millis(1_000) < pair.now.mono);
        assert!(!(hears && late), "the joiner said nothing");
    }
    (pair.nodes[1].disk_responds, pair.drops_transfers) = (true, false);
    pair.pass(20_000);
    assert_eq!(pair.status(1).applied, pair.status(0).applied);
    assert!(
        !pair.lane(0).transfers.is_active(SHARD),
        "the transfer has ended"
    );
}

#[test]
fn receiver_that_saves_slowly_keeps_its_transfer_alive() {
    save_slowly(true);
}

#[test]
fn receiver_that_saved_too_late_gets_a_newer_checkpoint() {
    save_slowly(false);
}

#[test]
fn delayed_bodies_do_not_restart_the_download() {
    let mut pair = Pair::new();
    pair.drops_bodies = true;
    pair.join();
    pair.pass(6_000);
    assert_eq!((pair.downloads, pair.values(1)), (1, vec![]));
    pair.drops_bodies = false;
    pair.pass(2_000);
    assert_eq!((pair.downloads, pair.values(1)), (1, vec![1, 2, 3]));
}

#[test]
fn follower_shuts_down_while_its_leader_keeps_appending() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    pair.link(Input::Stop, 1);
    for ticket in 2..22 {
        pair.propose(&[u64::from(ticket)], ticket);
        pair.pass(40);
    }
    assert!(pair.stopped, "{}", pair.lane(1).unfinished());
}

/// Seed 1304 of the simulator: the state was replaced in the step that reported the failed write.
#[test]
fn bodies_that_a_full_disk_has_lost_are_fetched_again() {
    let mut pair = Pair::new();
    pair.join();
    let fetches = |pair: &Pair| {
        let writes = |op: &Op| match op {
            Op::Write {
                file: FileName::Segment(id),
                ..
            } => id.is_compacted(),
            _ => false,
        };
        pair.nodes[1].disk.waiting().iter().any(writes)
    };
    while !fetches(&pair) {
        pair.nodes[1].disk_responds = false;
        pair.pass(40);
        assert!(pair.values(1).is_empty());
        if !fetches(&pair) {
            let node = &mut pair.nodes[1];
            let completion = node.disk.complete_one().map(Input::Disk);
            node.inputs.extend(completion);
        }
    }
    let node = &mut pair.nodes[1];
    node.disk.set_bytes_limit(node.disk.used_bytes());
    while let Some(completion) = pair.nodes[1].disk.complete_one() {
        pair.link(Input::Disk(completion), 1);
        pair.run();
        assert!(pair.values(1).is_empty(), "nothing takes its place");
    }
    pair.nodes[1].disk.set_bytes_limit(u64::MAX);
    pair.nodes[1].disk_responds = true;
    pair.link(Input::FreeDisk { bytes: u64::MAX }, 1);
    pair.pass(20_000);
    assert_eq!(pair.values(1), [1, 2, 3]);
    assert_eq!(pair.status(1).applied, pair.status(0).applied);
    // After a restart, the log has all bodies that the state refers to.
    pair.crash();
    pair.start(1);
    assert_eq!(pair.values(1), [1, 2, 3]);
}

/// Seed 373 of the simulator: the offered checkpoint was from a time when the receiver was not a
/// member.
#[test]
fn readded_member_gets_a_checkpoint_that_lists_it() {
    let mut pair = Pair::new();
    pair.drops_transfers = true;
    pair.join();
    pair.pass(200);
    let replica = ReplicaId::new(NodeId(2), 9);
    let change = |pair: &mut Pair, change| {
        let (shard, changes) = (SHARD, vec![change]);
        pair.link(Input::ChangeMembers { shard, changes }, 0);
        pair.pass(200);
    };
    change(&mut pair, MemberChange::Remove(replica));
    assert_eq!(pair.status(0).members.learners, []);
    let lane = pair.nodes[0].lane.as_mut().expect("started");
    lane.shards.store.log.request_checkpoint(SHARD);
    pair.pass(200);
    change(&mut pair, MemberChange::Learner(replica));
    pair.drops_transfers = false;
    pair.pass(20_000);
    assert_eq!(pair.values(1), [1, 2, 3]);
    assert_eq!(pair.status(1).members.learners, [replica]);
    assert_eq!(pair.status(1).applied, pair.status(0).applied);
}

/// Seed 23 of the cluster simulator: a removed replica kept sending requests, which blocked all
/// other transfers.
#[test]
fn transfer_ends_when_its_receiver_is_removed() {
    let mut pair = Pair::new();
    pair.drops_install_reports = true;
    pair.join();
    pair.pass(1_000);
    assert!(pair.dropped_reports > 0);
    let (shard, replica) = (SHARD, ReplicaId::new(NodeId(2), 9));
    let changes = vec![MemberChange::Remove(replica)];
    pair.link(Input::ChangeMembers { shard, changes }, 0);
    pair.drops_install_reports = false;
    pair.pass(20_000);
    assert!(!pair.lane(0).transfers.is_active(SHARD));
}

/// The founder still has the file's whole state in memory.
#[test]
fn corrupt_checkpoint_is_rewritten_for_the_receiver() {
    for is_readable in [true, false] {
        let mut pair = Pair::new();
        pair.drops_transfers = true;
        pair.join();
        pair.pass(200);
        let disk = &mut pair.nodes[0].disk;
        let of_shard =
            |file: &FileName| matches!(file, FileName::Checkpoint { shard, .. } if *shard == SHARD);
        let file = disk.names().into_iter().find(of_shard).expect("offered");
        let middle = disk.len(file).expect("is there") / 2;
        if is_readable {
            assert!(disk.flip_bit(file, middle, 1));
        } else {
            disk.break_sector(file, middle);
        }
        pair.drops_transfers = false;
        pair.pass(4_000);
        assert_eq!((pair.ended.take(), pair.values(1)), (None, vec![1, 2, 3]));
    }
}

#[test]
fn node_on_an_old_copy_of_its_data_directory_stops() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    let copy = pair.nodes[1].disk.clone();
    pair.propose(&[4, 5], 2);
    pair.pass(400);
    assert_eq!(pair.values(1), [1, 2, 3, 4, 5]);
    pair.crash();
    pair.nodes[1].disk = copy;
    pair.start(1);
    pair.pass(400);
    let why = pair.ended.expect("it ends");
    assert!(why.contains("old copy of the data directory"), "{why}");
    assert!(pair.nodes[0].lane.is_some());
}

#[test]
fn joiner_that_crashes_before_reporting_its_install_continues_from_it() {
    let mut pair = Pair::new();
    pair.drops_install_reports = true;
    pair.join();
    pair.pass(2_000);
    assert!(pair.dropped_reports > 0, "it was installed");
    assert_eq!(pair.values(1), [1, 2, 3]);
    pair.crash();
    pair.drops_install_reports = false;
    pair.start(1);
    // No entry is added, so the founder does not offer a later state.
    pair.pass(2_000);
    let (founder, joiner) = (pair.status(0), pair.status(1));
    let replica = ReplicaId::new(NodeId(2), 9);
    assert!(founder.matched.contains(&(replica, founder.committed)));
    assert_eq!(joiner.applied, founder.applied);
    let batch = put(&[4], 100);
    let (shard, ticket) = (SHARD, 2);
    let propose = Input::Propose {
        shard,
        batch,
        ticket,
    };
    pair.link(propose, 0);
    pair.pass(1_000);
    assert_eq!(pair.values(1), [1, 2, 3, 4]);
}

#[test]
fn a_joiner_that_was_installed_and_then_gets_the_log_knows_the_members() {
    let (mut pair, shard) = (Pair::new(), SHARD);
    pair.join();
    pair.pass(2_000);
    let third = ReplicaId::new(NodeId(3), 10);
    let change = |change| Input::ChangeMembers {
        shard,
        changes: vec![change],
    };
    pair.drops_founder_messages = true;
    pair.link(change(MemberChange::Learner(third)), 0);
    pair.pass(40);
    let head = pair.lane(0).head(SHARD).expect("hosted");
    assert!(head.members.learners.contains(&third));
    assert!(head.applied.0 > pair.status(1).applied.0);

    // Simulates a checkpoint from another node that was briefly the leader.
    let now = pair.now;
    let lane = pair.nodes[1].lane.as_mut().expect("started");
    let at = queue_at(SHARD, &lane.shards.options).expect("a queue shard");
    let replica = &mut lane.shards.queues[at];
    let (mut state, members) = (replica.blank_state(), head.members.clone());
    state.restore(head);
    std::mem::swap(replica.machine_mut(), state.machine_mut());
    replica.install(state, members, now, &mut Vec::new());
    pair.drops_founder_messages = false;
    pair.pass(2_000);
    assert_eq!(pair.status(1).applied, pair.status(0).applied);
    assert_eq!(pair.status(1).members, pair.status(0).members);

    // The joiner's next checkpoint has the current members, not those of the installed state.
    pair.link(change(MemberChange::Remove(third)), 0);
    pair.pass(2_000);
    let members = |at| pair.lane(at).head(SHARD).expect("hosted").members;
    assert_eq!(members(1), members(0));
    assert_eq!(pair.values(1), [1, 2, 3]);
}

/// Restarts the founder, and returns the file and offset of the body of message `id`.
fn restart_founder(pair: &mut Pair, id: u64) -> (FileName, u64) {
    let node = &mut pair.nodes[0];
    (node.lane, node.inputs) = (None, Inbox::default());
    node.disk.crash();
    pair.link(Input::Disconnected { node: NodeId(1) }, 1);
    pair.start(0);
    pair.pass(4_000);
    let mut live = Vec::new();
    let machine = pair.lane(0).machine(SHARD).expect("hosted");
    machine.live(KEY, id..=id, &mut live);
    let place = live[0].place;
    (FileName::Segment(place.segment), place.offset.into())
}

#[test]
fn corrupt_body_is_repaired_from_another_replica() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    assert_eq!(pair.values(1), [1, 2, 3]);
    let (file, offset) = restart_founder(&mut pair, 2);
    assert!(pair.nodes[0].disk.flip_bit(file, offset + 7, 1));
    let read = |id| Input::Machine {
        shard: SHARD,
        input: Ask::Read(id),
    };
    pair.link(read(2), 0);
    pair.pass(400);
    let (id, value, bytes) = (2, 2, vec![2; 100].into());
    assert_eq!(pair.effects, [Told::Body { id, value, bytes }]);
    let helpers: Vec<_> = pair.damaged.iter().map(|it| it.repaired_from).collect();
    assert_eq!(helpers, [Some(NodeId(2))]);
    // The rest of the entry is corrupt too, and no other node is connected.
    pair.link(Input::Disconnected { node: NodeId(2) }, 0);
    pair.link(read(3), 0);
    pair.pass(400);
    assert_eq!(pair.effects.len(), 1);
    assert_eq!(pair.damaged.last().map(|it| it.repaired_from), Some(None));
    // The body is requested again when a node connects.
    pair.link(Input::Connected { node: NodeId(2) }, 0);
    pair.pass(400);
    pair.link(read(3), 0);
    pair.pass(400);
    let (id, value, bytes) = (3, 3, vec![3; 100].into());
    assert_eq!(pair.effects.last(), Some(&Told::Body { id, value, bytes }));
}

/// The follower loses its copy of a body, as after a restart, and then needs it.
fn want_missing_body(pair: &mut Pair, id: u64) -> BodyOf {
    let lane = pair.nodes[1].lane.as_mut().expect("started");
    let at = queue_at(SHARD, &lane.shards.options).expect("hosted");
    let (machine, mut bodies) = (
        lane.shards.queues[at].machine_mut(),
        lane.shards.store.log.bodies(SHARD),
    );
    let mut live = Vec::new();
    machine.live(KEY, id..=id, &mut live);
    let (key, len, missing) = (KEY, live[0].len, BodyLocation::default());
    machine.relocate(key, id, live[0].place, missing, &mut bodies);
    assert!(bodies.want(key, id, missing, len));
    pair.pass(400);
    BodyOf { key, id, len }
}

fn assert_body_was_fetched(pair: &Pair, id: u64) {
    let (machine, mut live) = (pair.lane(1).machine(SHARD).expect("hosted"), Vec::new());
    machine.live(KEY, id..=id, &mut live);
    assert_ne!(live[0].place, BodyLocation::default());
}

#[test]
fn a_follower_reports_a_missing_body_that_its_leader_still_has() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    want_missing_body(&mut pair, 2);
    let helpers = Vec::from_iter(pair.damaged.iter().map(|it| it.repaired_from));
    assert_eq!(helpers, [Some(NodeId(1))]);
}

/// Seed 226 of the simulator with streams: retention had already removed the requested block on the
/// leader.
#[test]
fn a_missing_body_that_only_another_follower_has_is_not_reported() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    pair.drops_transfers = true;
    let first = want_missing_body(&mut pair, 2);
    let bodies = vec![Some(vec![2; 100].into())];
    let answer = Transfer {
        replica: ReplicaId::new(NodeId(2), 9),
        index: Index(u64::MAX),
        number: 0,
        kind: TransferKind::Bodies { first, bodies },
    };
    let lane = pair.nodes[1].lane.as_mut().expect("started");
    Rebuild::of(lane).receive_repair_message(NodeId(3), SHARD, answer);
    pair.pass(400);
    assert_body_was_fetched(&pair, 2);
    assert_eq!(pair.damaged, []);
}

/// The new leader may not have applied the entry that removes the message.
#[test]
fn missing_body_is_not_reported_if_its_leader_has_a_later_term_than_the_applied_one() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    let (node, term) = (NodeId(1), Term(pair.status(1).applied.1.0 + 1));
    let founder = pair.nodes[0].lane.as_mut().expect("started");
    let announcement = PeerMessage::Leader { node, term };
    founder
        .shards
        .store
        .mail
        .send(NodeId(2), SHARD, &announcement);
    pair.pass(400);
    assert_eq!(pair.status(1).leader, Some((term, node)));
    want_missing_body(&mut pair, 2);
    assert_body_was_fetched(&pair, 2);
    assert_eq!(pair.damaged, []);
}

/// Seed 39 of the simulator with streams: a follower asked for a block, caught up and was elected.
#[test]
fn a_body_that_is_removed_during_its_repair_is_not_reported_as_lost() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    let (file, offset) = restart_founder(&mut pair, 2);
    assert!(pair.nodes[0].disk.flip_bit(file, offset + 7, 1));
    pair.drops_transfers = true;
    for input in [Ask::Read(2), Ask::Drop(2)] {
        pair.link(
            Input::Machine {
                shard: SHARD,
                input,
            },
            0,
        );
        pair.pass(400);
    }
    assert_eq!(pair.values(0), [1, 3]);
    pair.pass(2_000);
    assert_eq!(pair.damaged, []);
}

#[test]
fn repair_times_out_if_the_other_node_ignores_the_request() {
    let mut pair = Pair::new();
    pair.join();
    pair.pass(2_000);
    let (file, offset) = restart_founder(&mut pair, 2);
    assert!(pair.nodes[0].disk.flip_bit(file, offset + 7, 1));
    pair.drops_transfers = true;
    pair.link(
        Input::Machine {
            shard: SHARD,
            input: Ask::Read(2),
        },
        0,
    );
    pair.pass(400);
    assert_eq!(pair.damaged, []);
    pair.pass(2_000);
    assert_eq!(pair.damaged.last().map(|it| it.repaired_from), Some(None));
}
