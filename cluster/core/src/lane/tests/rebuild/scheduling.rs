//! Tests the order and the rate in which a node rebuilds its replicas, and interruptions of that.

use super::Pair;
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, SegmentId, ShardId};
use crate::inbox::Input;
use crate::lane::Options;
use crate::lane::tests::double::{Ask, SHARE, put};
use crate::log::disk::FileName;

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
    let waiting = pair.lane(1).installs.install_progress(ShardId(2));
    let mebibytes = waiting.map(|it| (it.done_bytes, it.total_bytes / u64::from(MIB)));
    assert_eq!(mebibytes, Some((0, 16)));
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

/// A joiner that has copied about half of 16 MiB, at 1 MiB per second.
fn half_copied() -> Pair {
    let mut pair = Pair::new();
    pair.limit_copies();
    pair.store(1, 64, MIB / 4);
    pair.add_learner(1);
    pair.pass(8_000);
    assert!((7..=9).contains(&pair.copied_mebibytes()));
    pair
}

impl Pair {
    fn limit_copies(&mut self) {
        self.options(1).transfer_bytes_per_second = MIB.into();
        self.options(1).limits.large_install_bytes = MIB.into();
    }

    fn copied_mebibytes(&self) -> u64 {
        let progress = self.status(1).health.catch_up;
        progress.map_or(0, |it| it.done_bytes / u64::from(MIB))
    }

    fn restart_joiner(&mut self, replica: u32) {
        self.start(1);
        self.limit_copies();
        let (shard, replica) = (ShardId(1), ReplicaId::new(NodeId(2), replica));
        self.link(Input::AddReplica { shard, replica }, 1);
        self.pass(1_000);
    }

    fn joiners_files(&self) -> (usize, u64) {
        let disk = &self.nodes[1].disk;
        let is_marker = |it: &&FileName| matches!(it, FileName::PartialCopy { .. });
        let is_copy = |it: &FileName| matches!(it, FileName::Segment(id) if id.is_compacted());
        let copies = disk.names().into_iter().filter(is_copy);
        let bytes = copies.filter_map(|it| disk.len(it)).sum();
        (disk.names().iter().filter(is_marker).count(), bytes)
    }
}

#[test]
fn copy_continues_after_a_restart_and_fetches_only_corrupt_bodies_again() {
    let mut pair = half_copied();
    let left = pair
        .status(1)
        .health
        .catch_up
        .and_then(|it| it.seconds_left);
    assert!(left.is_some_and(|it| (7..=10).contains(&it)), "{left:?}");
    pair.crash();
    let copies = FileName::Segment(SegmentId::compacted(1));
    assert!(pair.nodes[1].disk.flip_bit(copies, MIB.into(), 0));
    pair.restart_joiner(9);
    assert!(pair.copied_mebibytes() >= 7);
    pair.pass(10_000);
    assert!(pair.has_caught_up(1));
    let (markers, bytes) = pair.joiners_files();
    assert_eq!((markers, bytes / u64::from(MIB / 4)), (0, 64 + 1));
    pair.crash();
    pair.restart_joiner(9);
    assert_eq!(pair.values(1).len(), 64);
    assert!(pair.damaged.is_empty());
}

#[test]
fn copy_waits_for_a_sender_that_is_away() {
    let mut pair = half_copied();
    pair.drops_founder_messages = true;
    pair.pass(60_000);
    let progress = pair.status(1).health.catch_up.expect("is kept");
    assert_eq!(progress.seconds_left, None);
    pair.drops_founder_messages = false;
    pair.pass(12_000);
    assert!(pair.has_caught_up(1));
    assert_eq!(pair.downloads, 1);
}

#[test]
fn partial_copy_of_another_replica_is_deleted() {
    let mut pair = half_copied();
    pair.crash();
    pair.start(1);
    pair.pass(5_000);
    assert_eq!(pair.joiners_files().0, 1);
    pair.crash();
    pair.restart_joiner(10);
    assert_eq!(pair.joiners_files(), (0, 0));
}

#[test]
fn sender_writes_checkpoints_during_a_copy_without_restarting_it() {
    let mut pair = half_copied();
    let durable = |pair: &Pair| pair.lane(0).shards.store.log.durable_checkpoint(ShardId(1));
    let before = durable(&pair);
    pair.store(1, 80, MIB / 4);
    assert_ne!(durable(&pair), before);
    pair.pass(10_000);
    assert!(pair.has_caught_up(1));
    assert_eq!(pair.downloads, 1);
}

#[test]
fn resumed_copy_waits_for_the_space_of_its_obsolete_bodies() {
    let mut pair = half_copied();
    pair.crash();
    pair.start(1);
    pair.limit_copies();
    let limit = pair.lane(1).shards.store.log.full_below();
    let free_disk = |mebibytes: u64| Input::FreeDisk {
        bytes: limit + mebibytes * u64::from(MIB),
    };
    pair.link(free_disk(4), 1);
    let (shard, replica) = (ShardId(1), ReplicaId::new(NodeId(2), 9));
    pair.link(Input::AddReplica { shard, replica }, 1);
    pair.pass(1_000);
    pair.link(free_disk(100), 1);
    pair.pass(10_000);
    assert!(pair.has_caught_up(1));
    assert_eq!(pair.joiners_files().1 / u64::from(MIB / 4), 64);
}

#[test]
fn resumed_copy_keeps_a_shared_body_whichever_of_its_messages_was_settled() {
    (0..2).for_each(resume_copy_of_shared_bodies);
}

/// Each body has two messages, of which the one at this position is settled during the copy.
fn resume_copy_of_shared_bodies(settled: usize) {
    let (mut pair, shard) = (Pair::new(), ShardId(1));
    pair.limit_copies();
    for ticket in 0..64 {
        let mut batch = put(&[1], MIB / 4);
        batch.push(|out| out.extend_from_slice(&[SHARE]));
        let propose = Input::Propose {
            shard,
            batch,
            ticket,
        };
        pair.link(propose, 0);
        pair.run();
    }
    pair.add_learner(1);
    pair.pass(8_000);
    pair.crash();
    let machine = pair.lane(0).machine(shard).expect("hosted");
    for id in Vec::from_iter(machine.kept.keys().copied().skip(settled).step_by(2)) {
        let input = Ask::Drop(id);
        pair.link(Input::Machine { shard, input }, 0);
    }
    pair.pass(400);
    // This traffic makes the sender replace the checkpoint that had the settled messages.
    pair.store(1, 80, MIB / 4);
    pair.pass(300_000);
    pair.restart_joiner(9);
    assert!(pair.copied_mebibytes() >= 7);
}
