//! Tests a lane with a fake state machine and a manually driven disk.

mod broadcasts;
mod cluster;
mod crash;
mod deferred_syncs;
mod definitions_lease;
mod double;
mod forced_recovery;
mod gaps;
mod group_commit;
mod idle;
mod lone_node;
mod net_node;
mod offers;
mod rebuild;
mod reconnects;
mod references;
mod refused_in_part;
mod remote_queues;
mod reordering;
mod routes;
mod row_catch_up;
mod staging;
mod stalled;

use super::*;
use crate::batch::Outcome;
use crate::ids::{Incarnation, Term, Time};
use crate::inbox::{Input, Reconciling};
use crate::log::disk::{Completion, Data};
use crate::log::sim::SimDisk;
use crate::machine::CheckPage;
use double::{Ask, Double, Told, put};

type Ins = Inbox<Ask, u32>;
type Outs = Outputs<Told, u32>;

/// Steps a lane once and submits its disk operations. Returns whether the lane has more work.
fn step<T: Copy, const RECONCILES: bool>(
    lane: &mut Lane<Double<RECONCILES>, T>,
    now: Now,
    inputs: &mut Inbox<Ask, T>,
    outputs: &mut Outputs<Told, T>,
    disk: &mut SimDisk,
) -> bool {
    let more = try_step(lane, now, inputs, outputs, disk);
    more.expect("the disk does not fail")
}

fn try_step<T: Copy, const RECONCILES: bool>(
    lane: &mut Lane<Double<RECONCILES>, T>,
    now: Now,
    inputs: &mut Inbox<Ask, T>,
    outputs: &mut Outputs<Told, T>,
    disk: &mut SimDisk,
) -> Result<bool, Error> {
    let mut ops = Vec::new();
    let more = lane.step(now, inputs, outputs, &mut ops);
    ops.into_iter().for_each(|op| disk.submit(op));
    more
}

/// Calls `moves`, which steps all lanes, until it reports no more work.
fn rest(mut moves: impl FnMut() -> bool) {
    for _ in 0..10_000 {
        if !moves() {
            return;
        }
    }
    panic!("lanes without work never rest");
}

/// A single lane. Its disk completes every operation immediately while `disk_responds` is set.
struct Bench {
    lane: Lane<Double, u32>,
    inputs: Ins,
    outputs: Outs,
    waiting: Vec<Op>,
    disk_responds: bool,
    now: Now,
}

impl Bench {
    fn new() -> Self {
        let options = Options::new(NodeId(5), Incarnation(1), 3);
        let mut bench = Self {
            lane: Lane::recover(options, &mut SimDisk::new(1), |_| Double::default())
                .expect("a fresh lane"),
            inputs: Ins::default(),
            outputs: Outs::default(),
            waiting: Vec::new(),
            disk_responds: true,
            now: Now {
                wall: Time(1_000_000),
                ..Now::default()
            },
        };
        bench.run();
        bench
    }

    /// Steps until the lane has no more work.
    fn run(&mut self) {
        for _ in 0..1000 {
            let more = self.lane.step(
                self.now,
                &mut self.inputs,
                &mut self.outputs,
                &mut self.waiting,
            );
            let more = more.expect("no failure");
            if self.disk_responds {
                let done = self.waiting.drain(..).map(|op| {
                    Input::Disk(Completion {
                        token: op.token(),
                        result: Ok(Data::Done),
                    })
                });
                self.inputs.extend(done);
            }
            if !more && self.inputs.is_empty() {
                return;
            }
        }
        panic!("a lane without work never rests");
    }

    fn propose(&mut self, shard: ShardId, ticket: u32, values: &[u64]) {
        self.inputs.push_back(Input::Propose {
            shard,
            batch: put(values, 10),
            ticket,
        });
    }

    fn values(&self, shard: ShardId) -> Vec<u64> {
        self.lane.machine(shard).expect("hosted").values()
    }

    fn pass(&mut self, millis: u64) {
        self.now.mono = self.now.mono.plus_millis(millis);
        self.now.wall.0 += millis;
        self.inputs.push_back(Input::Tick);
        self.run();
    }
}

/// Leases rely on a minimum interval between ticks (rule 8).
#[test]
fn reconnections_do_not_cause_extra_ticks() {
    let mut bench = Bench::new();
    let node = NodeId(9);
    bench.inputs.push_back(Input::Connected { node });
    bench.run();
    bench.pass(1);
    let tick = bench.lane.shards.ticker.next();
    assert!(tick.is_some_and(|tick| tick > bench.now.mono));
    for _ in 0..10 {
        bench.inputs.push_back(Input::Disconnected { node });
        bench.inputs.push_back(Input::Connected { node });
        bench.pass(1);
        assert_eq!(bench.lane.shards.ticker.next(), tick);
    }
}

#[test]
fn single_node_leads_every_shard_after_startup() {
    let bench = Bench::new();
    assert!(bench.lane.all_shards_have_leaders());
    assert_eq!(bench.outputs.roles.len(), 6);
    assert_eq!(bench.outputs.changes, [(ShardId::DEFINITIONS, Vec::new())]);
    assert!(bench.lane.machine(ShardId(3)).expect("hosted").leads);
}

#[test]
fn reconciling_resumes_one_shard_per_step_and_only_in_the_same_term() {
    let mut bench = Bench::new();
    let roles = std::mem::take(&mut bench.outputs.roles);
    let at = |shard| {
        let role = roles.iter().find(|it| it.0 == shard);
        let term = role.and_then(|it| it.1).expect("it leads");
        let next = 7;
        Reconciling { shard, term, next }
    };
    let [outdated, second, third] = [ShardId(1), ShardId(2), ShardId(3)].map(at);
    let term = Term(outdated.term.0 + 1);
    let pages = [Reconciling { term, ..outdated }, second, third];
    bench.inputs.extend(pages.map(Input::Reconciling));
    for expected in [Some(second), Some(third), None] {
        bench.run();
        assert_eq!(bench.outputs.reconcile.take(), expected);
    }
}

#[test]
fn reconciling_skips_only_the_positions_that_a_check_has_found_to_match() {
    let (mut bench, shard) = (Bench::new(), ShardId(1));
    let term = bench.lane.shards.led_term(shard).expect("it leads");
    bench.propose(shard, 1, &[10, 20, 40]);
    bench.run();
    let check = |positions, values: &[u64]| {
        let inputs = values.iter().copied().map(Ask::Put).collect();
        Input::Check(CheckPage {
            shard,
            positions,
            inputs,
        })
    };
    let changed_row = Input::Machine {
        shard,
        input: Ask::Put(15),
    };
    for (input, expected) in [
        (check(0..11, &[10]), 11),
        (check(11..41, &[20, 30, 40]), 30),
        (changed_row, 15),
        (Input::RecheckAll, 0),
        (check(15..21, &[20]), 0),
    ] {
        let start = Input::Reconciling(Reconciling {
            shard,
            term,
            next: 0,
        });
        bench.inputs.extend([input, start]);
        bench.run();
        assert_eq!(
            bench.outputs.reconcile.take().map(|it| it.next),
            Some(expected)
        );
    }
}

#[test]
fn logged_batch_gets_its_outcome_only_after_the_disk_write() {
    let mut bench = Bench::new();
    bench.propose(ShardId(1), 1, &[1]);
    bench.run();
    bench.outputs = Outs::default();
    bench.disk_responds = false;
    bench.propose(ShardId(1), 7, &[10, 11]);
    bench.propose(ShardId(2), 8, &[20]);
    bench.run();
    assert!(bench.outputs.is_empty());
    assert_eq!(bench.waiting.len(), 1, "one write for all shards");
    bench.disk_responds = true;
    bench.run();
    assert_eq!(
        bench.outputs.outcomes,
        [(7, Outcome::Stored), (8, Outcome::Stored)]
    );
    assert_eq!(bench.values(ShardId(1)), [1, 10, 11]);
}

#[test]
fn urgent_proposals_of_the_machine_precede_later_batches() {
    for shard in [ShardId(1), ShardId::queues_of(NodeId(5))] {
        let mut bench = Bench::new();
        for value in [1, 3] {
            let input = Ask::Put(value);
            bench.inputs.push_back(Input::Machine { shard, input });
            bench.propose(shard, 7, &[value + 1]);
        }
        bench.run();
        let place = |value| {
            let mut values = bench.values(shard).into_iter();
            values.position(|it| it == value).expect("put")
        };
        assert!(place(1) < place(2) && place(3) < place(4), "shard {shard}");
    }
}

#[test]
fn unlogged_batch_gets_its_outcome_without_a_disk_write() {
    let mut bench = Bench::new();
    bench.disk_responds = false;
    bench.propose(ShardId::queues_of(NodeId(5)), 7, &[10, 11]);
    bench.run();
    assert_eq!(bench.outputs.outcomes, [(7, Outcome::Stored)]);
    assert!(bench.waiting.is_empty());
    let before = bench.lane.metrics().memory_bytes;
    assert!(before > 0);
    for id in [1, 2] {
        bench.inputs.push_back(Input::Machine {
            shard: ShardId::queues_of(NodeId(5)),
            input: Ask::Drop(id),
        });
    }
    bench.run();
    assert!(bench.values(ShardId::queues_of(NodeId(5))).is_empty());
    assert_eq!(bench.lane.metrics().memory_bytes, 0);
}

#[test]
fn slow_disk_refuses_batches_and_full_disk_holds_them_but_both_allow_deletes() {
    let mut bench = Bench::new();
    bench.propose(ShardId(1), 1, &[1, 2]);
    bench.run();
    bench.outputs = Outs::default();
    bench.lane.shards.options.pending_bytes_limit = 500_000;
    bench.disk_responds = false;
    for ticket in 2..40 {
        // These batches are too large to wait for merging.
        let first = 10_000 * u64::from(ticket);
        let values: Vec<u64> = (first..first + 5000).collect();
        bench.propose(ShardId(1 + ticket % 3), ticket, &values);
        bench.run();
    }
    let refused = bench.outputs.outcomes.len();
    assert!((1..30).contains(&refused), "{refused} refused");
    bench.disk_responds = true;
    bench.run();
    assert_eq!(bench.outputs.outcomes.len(), 38);

    bench.outputs = Outs::default();
    bench.inputs.push_back(Input::FreeDisk { bytes: 1 << 20 });
    bench.propose(ShardId(1), 40, &[200]);
    bench.inputs.push_back(Input::Machine {
        shard: ShardId(1),
        input: Ask::Drop(1),
    });
    bench.run();
    bench.pass(10);
    assert_eq!(bench.outputs.outcomes, []);
    assert_eq!(bench.values(ShardId(1)).first(), Some(&2));
    bench.inputs.push_back(Input::FreeDisk { bytes: 1 << 30 });
    bench.run();
    assert_eq!(bench.outputs.outcomes, [(40, Outcome::Stored)]);
}

/// A large message for queues in several shards becomes one large entry per shard.
#[test]
fn small_batch_waits_for_only_one_of_several_large_entries() {
    let mut bench = Bench::new();
    for shard in 1..=3 {
        bench.propose(ShardId(shard), 0, &[1]);
    }
    bench.run();
    bench.outputs = Outs::default();
    bench.disk_responds = false;
    let large: Vec<u64> = (2..600_000).collect();
    for shard in [1, 2] {
        bench.propose(ShardId(shard), shard, &large);
    }
    bench.run();
    bench.propose(ShardId(3), 3, &[2]);
    bench.run();
    // Each round completes the pending operations: one write, or the next segment's file.
    while bench.outputs.outcomes.len() < 3 {
        let done = std::mem::take(&mut bench.waiting);
        assert!(!done.is_empty(), "a batch waits although the disk is idle");
        bench.inputs.extend(done.into_iter().map(|op| {
            Input::Disk(Completion {
                token: op.token(),
                result: Ok(Data::Done),
            })
        }));
        bench.run();
    }
    let order: Vec<u32> = bench.outputs.outcomes.iter().map(|it| it.0).collect();
    assert_eq!(order, [1, 3, 2]);
}

#[test]
fn batch_for_an_unknown_or_rows_shard_is_refused() {
    let mut bench = Bench::new();
    bench.propose(ShardId(9), 1, &[1]);
    bench.propose(ShardId::DEFINITIONS, 2, &[1]);
    bench.run();
    let refused = Outcome::Refused;
    assert_eq!(bench.outputs.outcomes, [(1, refused), (2, refused)]);
}

#[test]
fn acknowledgement_is_logged_with_the_next_entry_or_after_10_ms() {
    let mut bench = Bench::new();
    bench.propose(ShardId(1), 1, &[1, 2, 3]);
    bench.run();
    bench.disk_responds = false;
    let drop = |id| Input::Machine {
        shard: ShardId(1),
        input: Ask::Drop(id),
    };
    bench.inputs.push_back(drop(1));
    bench.run();
    assert!(bench.waiting.is_empty(), "no sync of its own");
    bench.pass(10);
    assert_eq!(bench.waiting.len(), 1);
    bench.disk_responds = true;
    bench.run();
    assert_eq!(bench.values(ShardId(1)), [2, 3]);

    bench.disk_responds = false;
    bench.inputs.push_back(drop(2));
    bench.propose(ShardId(1), 2, &[4]);
    bench.run();
    bench.disk_responds = true;
    bench.run();
    assert_eq!(
        bench.values(ShardId(1)),
        [3, 4],
        "it was logged with the batch"
    );
}

#[test]
fn an_idle_lane_has_no_deadline() {
    let mut bench = Bench::new();
    bench.propose(ShardId(1), 1, &[1]);
    bench.run();
    bench.pass(200);
    assert_eq!(bench.lane.deadline(), None);
}

#[test]
fn transaction_returns_its_version_or_its_conflict() {
    use crate::rows::{Committed, Precondition, RowKey, Transaction, Version, WaitFor, Write};
    let row = RowKey {
        kind: 1,
        key: "a".into(),
    };
    let transaction = Transaction {
        preconditions: vec![Precondition::Absent(row.clone())],
        writes: vec![Write::Put {
            row: row.clone(),
            value: "x".into(),
        }],
    };
    for shard in [ShardId::DEFINITIONS, ShardId::LOCAL_DEFINITIONS] {
        let mut bench = Bench::new();
        bench.outputs = Outs::default();
        for ticket in [1, 2] {
            bench.inputs.push_back(Input::Transact {
                shard,
                transaction: transaction.clone(),
                wait: WaitFor::Everywhere(ticket),
            });
        }
        bench.run();
        let first = match shard {
            ShardId::DEFINITIONS => Version(1),
            _ => Version(Version::local(NodeId(5), Incarnation(1)).0 + 1),
        };
        let conflict = Committed::Conflict {
            row: row.clone(),
            found: Some(first),
        };
        let yes = Committed::Yes { first };
        let expected = [(1, Some(yes)), (2, Some(conflict))];
        assert_eq!(bench.outputs.committed, expected);
        let [(changed, changes)] = &bench.outputs.changes[..] else {
            panic!("one list of changes");
        };
        assert_eq!((*changed, changes.len()), (shard, 1));
    }
}

#[test]
fn shutdown_finishes_earlier_batches_and_refuses_later_ones() {
    let mut bench = Bench::new();
    bench.propose(ShardId(1), 1, &[1]);
    bench.inputs.push_back(Input::Stop);
    bench.propose(ShardId(1), 2, &[2]);
    bench.run();
    assert!(bench.outputs.stopped);
    let done = &bench.outputs.outcomes;
    assert_eq!(done[..], [(2, Outcome::Refused), (1, Outcome::Stored)]);
}
