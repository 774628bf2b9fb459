//! Tests that `confirms_before_sync` applies only while no other node relies on the log.

use super::Bench;
use crate::batch::Outcome;
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::inbox::Input;

fn deferring() -> Bench {
    let mut bench = Bench::new();
    bench.lane.shards.options.confirms_before_sync = true;
    bench
}

fn confirms_before_sync(bench: &mut Bench, ticket: u32) -> bool {
    bench.propose(ShardId(1), ticket, &[ticket.into()]);
    bench.run();
    let outcome = bench.outputs.outcomes.pop();
    assert_eq!(outcome, Some((ticket, Outcome::Stored)));
    bench.lane.shards.store.log.has_unsynced_writes()
}

#[test]
fn syncs_are_deferred_only_while_no_shard_has_another_member() {
    let replica = ReplicaId::new(NodeId(9), 1);
    for shard in [ShardId::DEFINITIONS, ShardId(1), ShardId(2)] {
        let mut bench = deferring();
        assert!(confirms_before_sync(&mut bench, 1));
        for (ticket, change, defers) in [
            (2, MemberChange::Learner(replica), false),
            (3, MemberChange::Remove(replica), true),
        ] {
            let changes = vec![change];
            let input = Input::ChangeMembers { shard, changes };
            bench.inputs.push_back(input);
            bench.run();
            assert!(!bench.lane.shards.store.log.has_unsynced_writes());
            assert_eq!(confirms_before_sync(&mut bench, ticket), defers);
        }
    }
}

#[test]
fn graceful_shutdown_waits_for_the_deferred_sync() {
    let mut bench = deferring();
    assert!(confirms_before_sync(&mut bench, 1));
    bench.inputs.push_back(Input::Stop);
    bench.run();
    assert!(!bench.outputs.stopped);
    bench.pass(100);
    bench.pass(100);
    assert!(bench.outputs.stopped && !bench.lane.shards.store.log.has_unsynced_writes());
}
