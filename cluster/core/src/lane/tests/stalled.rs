//! Tests how a leader handles the batches that other nodes forward.

use bytes::Bytes;

use super::double::{Double, put};
use super::{Ins, Outs};
use crate::batch::{Header, Kind, Outcome};
use crate::ids::{Incarnation, NodeId, Now, OriginId, Seq, ShardId, Term, Time};
use crate::inbox::Input;
use crate::lane::{Lane, Options};
use crate::log::sim::SimDisk;
use crate::origin::opening;
use crate::peer_message::{self, PeerMessage};
use crate::rows::Version;

const SHARD: ShardId = ShardId(1);
const SENDER: NodeId = NodeId(2);

/// A node that leads its shard, and waits for `Input::Reconciled`.
struct Leader {
    lane: Lane<Double<true>, u32>,
    disk: SimDisk,
    now: Now,
    inputs: Ins,
    outputs: Outs,
}

impl Leader {
    fn new() -> Self {
        let options = Options {
            initial_voters: vec![NodeId(1)],
            ..Options::new(NodeId(1), Incarnation(1), 1)
        };
        let mut disk = SimDisk::new(1);
        let lane = Lane::recover(options, &mut disk, |_| Double::default());
        let mut leader = Self {
            lane: lane.expect("the disk is empty"),
            disk,
            now: Now::default(),
            inputs: Ins::from_iter([Input::Connected { node: SENDER }]),
            outputs: Outs::default(),
        };
        leader.pass(100);
        leader
    }

    fn pass(&mut self, millis: u64) {
        for _ in 0..millis / 50 {
            self.now.mono = self.now.mono.plus_millis(50);
            self.inputs.push_back(Input::Tick);
            super::rest(|| {
                let (inputs, outputs) = (&mut self.inputs, &mut self.outputs);
                let more = super::step(&mut self.lane, self.now, inputs, outputs, &mut self.disk);
                let completions = std::iter::from_fn(|| self.disk.complete_one());
                self.inputs.extend(completions.map(Input::Disk));
                more || !self.inputs.is_empty()
            });
        }
    }

    fn receive(&mut self, entry: Bytes) {
        self.receive_for(SHARD, Version(0), entry);
    }

    fn receive_for(&mut self, shard: ShardId, known: Version, entry: Bytes) {
        let message = PeerMessage::Propose { known, entry };
        self.lane
            .receive_shard_message(SENDER, shard, message, self.now, &mut self.outputs);
        self.pass(100);
    }

    /// All messages that the leader has sent.
    fn sent(&self) -> impl Iterator<Item = PeerMessage> {
        let envelopes = self.outputs.mail.iter();
        let opened = envelopes.map(|it| peer_message::open(&it.parts.concat().into()));
        let messages = opened.flat_map(|it| it.expect("the envelope is well formed"));
        messages.map(|(_, message)| message)
    }

    /// The origin that the leader has opened for the sender.
    fn opened_origin(&self) -> Option<OriginId> {
        self.sent().find_map(|message| match message {
            PeerMessage::Opened { origin, .. } => Some(origin),
            _ => None,
        })
    }

    fn values(&self) -> Vec<u64> {
        self.lane.machine(SHARD).expect("hosted").values()
    }
}

fn first_batch(origin: OriginId) -> Bytes {
    batch(origin, Seq(1), 7)
}

fn batch(origin: OriginId, seq: Seq, value: u64) -> Bytes {
    put(&[value], 10).seal(Header {
        kind: Kind::Numbered,
        commands: 0,
        origin,
        seq,
        acked_below: Seq(1),
        time: Time(0),
    })
}

#[test]
fn resent_batch_gets_its_recorded_outcome_without_a_new_entry() {
    let mut leader = Leader::new();
    let term = leader
        .lane
        .shards
        .led_term(SHARD)
        .expect("it is the only voter");
    leader
        .inputs
        .push_back(Input::Reconciled { shard: SHARD, term });
    leader.receive(opening(SENDER, Incarnation(1), Time(0)));
    let origin = leader.opened_origin().expect("the leader has answered");
    leader.receive(first_batch(origin));
    let last = |leader: &Leader| leader.lane.status(SHARD).expect("hosted").last;
    let before = last(&leader);

    leader.outputs.clear();
    leader.receive(first_batch(origin));
    let stored = PeerMessage::Outcome {
        origin,
        seq: Seq(1),
        outcome: Outcome::Stored,
    };
    assert_eq!(leader.sent().filter(|it| *it == stored).count(), 1);
    assert_eq!((last(&leader), leader.values()), (before, vec![7]));
}

#[test]
fn a_batch_waits_for_as_long_as_the_new_leader_reconciles() {
    let mut leader = Leader::new();
    let term = leader
        .lane
        .shards
        .led_term(SHARD)
        .expect("it is the only voter");
    let reconciled = |term| Input::Reconciled { shard: SHARD, term };
    leader.inputs.push_back(reconciled(term));
    leader.receive(opening(SENDER, Incarnation(1), Time(0)));
    let origin = leader.opened_origin().expect("the leader has answered");

    // A reconciliation for another term leaves the leader in the state of one that was just
    // elected.
    leader.inputs.push_back(reconciled(Term(0)));
    leader.pass(100);
    leader.receive(first_batch(origin));
    leader.pass(10_000);
    assert_eq!(leader.values(), []);
    leader.inputs.push_back(reconciled(term));
    leader.pass(100);
    assert_eq!(leader.values(), [7]);
}

#[test]
fn leader_holds_batches_until_it_has_reconciled_with_installed_definitions() {
    let mut leader = Leader::new();
    let term = leader
        .lane
        .shards
        .led_term(SHARD)
        .expect("it is the only voter");
    let reconciled = || Input::Reconciled { shard: SHARD, term };
    leader.inputs.push_back(reconciled());
    leader.receive(opening(SENDER, Incarnation(1), Time(0)));
    let origin = leader.opened_origin().expect("the leader has answered");
    let lane = &mut leader.lane;
    lane.reconciler
        .reconcile_again(&mut lane.shards, &mut leader.outputs);
    let page = leader.outputs.reconcile.take().expect("a page is due");
    assert_eq!((page.shard, page.term, page.next), (SHARD, term, 0));
    leader.receive(first_batch(origin));
    assert!(leader.values().is_empty());
    leader.inputs.push_back(reconciled());
    leader.pass(100);
    assert_eq!(leader.values(), [7]);
}

#[test]
fn host_that_lacks_definitions_refuses_only_the_batches_for_unknown_queues() {
    let mut leader = Leader::new();
    let shard = ShardId::queues_of(NodeId(1));
    leader.receive_for(shard, Version(0), opening(SENDER, Incarnation(1), Time(0)));
    let origin = leader.opened_origin().expect("the host has answered");
    leader.receive_for(shard, Version(0), first_batch(origin));
    leader.outputs.clear();
    leader.receive_for(shard, Version(99), batch(origin, Seq(2), 7));
    leader.receive_for(shard, Version(99), batch(origin, Seq(3), 8));
    leader.pass(3_000);
    let outcomes = leader.sent().filter_map(|message| match message {
        PeerMessage::Outcome { outcome, .. } => Some(outcome),
        _ => None,
    });
    assert_eq!(
        Vec::from_iter(outcomes),
        [Outcome::Stored, Outcome::Refused]
    );
}

#[test]
fn sole_voter_that_lacks_definitions_does_not_wait_for_a_successor() {
    let mut leader = Leader::new();
    let (shard, term) = (SHARD, Term(1));
    leader.inputs.push_back(Input::Reconciled { shard, term });
    leader.pass(100);
    leader.receive(opening(SENDER, Incarnation(1), Time(0)));
    let origin = leader.opened_origin().expect("the leader has answered");
    leader.receive_for(SHARD, Version(99), first_batch(origin));
    let has_refused = |leader: &Leader| {
        leader.sent().any(
            |it| matches!(it, PeerMessage::Outcome { outcome, .. } if outcome == Outcome::Refused),
        )
    };
    leader.pass(1_800);
    assert!(!has_refused(&leader));
    leader.pass(300);
    assert!(has_refused(&leader));
}
