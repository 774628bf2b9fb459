//! Tests the order and the rate in which a node rebuilds its replicas.

use super::Pair;
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::inbox::Input;
use crate::lane::Options;
use crate::lane::tests::double::put;

const MIB: u32 = 1 << 20;

impl Pair {
    fn options(&mut self, at: usize) -> &mut Options {
        &mut self.nodes[at]
            .lane
            .as_mut()
            .expect("started")
            .shards
            .options
    }

    fn store(&mut self, shard: u32, messages: u32, len: u32) {
        for ticket in 0..messages {
            let (shard, batch) = (ShardId(shard), put(&[1], len));
            let propose = Input::Propose {
                shard,
                batch,
                ticket,
            };
            self.link(propose, 0);
            self.run();
        }
    }

    fn add_learner(&mut self, shard: u32) {
        let (shard, replica) = (ShardId(shard), ReplicaId::new(NodeId(2), 8 + shard));
        self.link(Input::AddReplica { shard, replica }, 1);
        self.run();
        let changes = vec![MemberChange::Learner(replica)];
        self.link(Input::ChangeMembers { shard, changes }, 0);
        self.pass(400);
    }

    fn has_caught_up(&self, shard: u32) -> bool {
        let applied = |at| {
            self.lane(at)
                .status(ShardId(shard))
                .expect("hosted")
                .applied
        };
        applied(0) == applied(1)
    }

    fn caught_up(&self) -> Vec<u32> {
        Vec::from_iter((1..=self.shards).filter(|it| self.has_caught_up(*it)))
    }
}

#[test]
fn smaller_shards_overtake_large_ones_within_the_transfer_rate() {
    let mut pair = Pair::with_shards(4);
    pair.options(1).transfer_bytes_per_second = MIB.into();
    pair.options(1).limits.large_install_bytes = MIB.into();
    for (shard, mebibytes) in [(1, 20), (2, 16), (3, 3)] {
        pair.store(shard, 4 * mebibytes, MIB / 4);
    }
    pair.store(4, 3, 100);
    (1..=4).for_each(|shard| pair.add_learner(shard));
    pair.pass(1_000);
    assert_eq!(pair.caught_up(), [4]);
    assert!(!pair.lane(1).installs.is_active(ShardId(2)));
    pair.pass(8_000);
    assert_eq!(pair.caught_up(), [3, 4]);
    pair.pass(24_000);
    assert_eq!(pair.caught_up(), [1, 3, 4]);
    pair.pass(15_000);
    assert_eq!(pair.caught_up(), [1, 2, 3, 4]);
    assert_eq!(pair.downloads, 5, "only the postponed install was repeated");
}

#[test]
fn replica_catches_up_while_its_shard_grows_faster_than_the_transfer_rate() {
    let mut pair = Pair::new();
    pair.options(0).limits.transfer_entry_bytes = (40 * MIB).into();
    pair.options(1).transfer_bytes_per_second = (4 * MIB).into();
    pair.store(1, 40, MIB);
    pair.add_learner(1);
    // The loop runs for at most 32 simulated seconds, at 6.25 MiB per second.
    for _ in 0..200 {
        pair.store(1, 1, MIB);
        pair.pass(160);
        if pair.has_caught_up(1) {
            assert!(pair.downloads > 1, "the first install was enough");
            return;
        }
    }
    panic!("the replica still lags after {} installs", pair.downloads);
}
