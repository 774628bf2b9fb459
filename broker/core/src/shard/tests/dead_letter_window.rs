//! Tests the limits on the dead letters that a shard has in flight.

use bytes::Bytes;
use warren_cluster_core::ids::ShardId;

use super::queue_of;
use crate::definitions::{DeadLetterTarget, QueueOptions};
use crate::ids::QueueId;
use crate::shard::command::Target;
use crate::shard::effect::Effect;
use crate::shard::input::Input;
use crate::shard::rig::Rig;

type Route = Vec<(Target, Vec<QueueId>)>;

/// A batch without an outcome.
struct Sent {
    number: u32,
    to: ShardId,
    queues: Vec<QueueId>,
}

/// A shard with one queue, whose messages are dead-lettered immediately.
fn source() -> Rig {
    let mut rig = Rig::new(true);
    let options = QueueOptions {
        message_ttl: Some(0),
        dead_letters: Some(DeadLetterTarget::default()),
        ..QueueOptions::default()
    };
    rig.create(queue_of(0), &options);
    rig
}

/// Dead-letters one message along this route. Returns the batches that the leader then sends.
fn dead_letter(rig: &mut Rig, body_bytes: usize, to: Route) -> Vec<Sent> {
    rig.publish(&[queue_of(0)], None, &vec![0; body_bytes]);
    rig.commit();
    let Some(Effect::RouteRequest(dead)) = rig.effects.pop() else {
        panic!("the leader requests no route");
    };
    rig.input(Input::Route {
        queue: dead.queue,
        message: dead.id,
        head: Bytes::new(),
        to: to.into(),
        dropped: 0,
    });
    sent(rig)
}

fn sent(rig: &mut Rig) -> Vec<Sent> {
    rig.commit();
    let batches = rig.effects.drain(..).filter_map(|effect| match effect {
        Effect::DeadLetters {
            batch, to, letters, ..
        } => Some(Sent {
            number: batch,
            to,
            queues: letters.into_iter().flat_map(|it| it.queues).collect(),
        }),
        _ => None,
    });
    batches.collect()
}

/// Stores all batches, round after round. Returns the rounds, including the given first one.
fn store_all(rig: &mut Rig, mut round: Vec<Sent>) -> Vec<Vec<Sent>> {
    let mut rounds = Vec::new();
    while !round.is_empty() {
        for sent in &round {
            let (batch, stored) = (sent.number, true);
            rig.input(Input::Forwarded { batch, stored });
        }
        rounds.push(std::mem::replace(&mut round, sent(rig)));
    }
    assert!(rig.store.held.is_empty(), "the source keeps a message");
    rounds
}

/// `count` queues with `reject-publish` in this shard.
fn limited(shard: u32, count: u64) -> impl Iterator<Item = (Target, Vec<QueueId>)> {
    (0..count).map(move |number| {
        let queue = QueueId(u64::from(shard) << 32 | number);
        let (shard, limited) = (ShardId(shard), Some(queue));
        (Target { shard, limited }, vec![queue])
    })
}

/// Three chunks of 512 queues in each of eight shards.
fn broadcast() -> Route {
    let chunk = |number: u64| {
        let queues = (512 * number..512 * (number + 1)).map(QueueId);
        (ShardId(2 + number as u32 / 3).into(), queues.collect())
    };
    (0..24).map(chunk).collect()
}

#[test]
fn bytes_in_flight_are_limited_per_shard_and_in_total() {
    for (shards, batches) in [(1, 2), (6, 8)] {
        let mut rig = source();
        let route = (2..2 + shards).flat_map(|shard| limited(shard, 5));
        let first = dead_letter(&mut rig, 1 << 20, route.collect());
        assert_eq!(first.len(), batches);
        let rounds = store_all(&mut rig, first);
        assert!(rounds.iter().all(|it| it.len() <= batches));
        assert_eq!(rounds.iter().flatten().count(), 5 * shards as usize);
    }
}

#[test]
fn refused_batch_shrinks_until_its_target_has_space_for_it() {
    let mut rig = source();
    let mut round = Vec::new();
    for _ in 0..20 {
        let route = vec![(ShardId(2).into(), vec![queue_of(9)])];
        round.extend(dead_letter(&mut rig, 20 << 10, route));
    }
    let mut arrived = 0;
    for _ in 0..100 {
        for sent in &round {
            let (batch, stored) = (sent.number, sent.queues.len() <= 5);
            arrived += if stored { sent.queues.len() } else { 0 };
            rig.input(Input::Forwarded { batch, stored });
        }
        let _ = rig.pass(1000);
        round = sent(&mut rig);
    }
    assert_eq!(arrived, 20);
    assert!(rig.store.held.is_empty(), "the source keeps a message");
}

#[test]
fn shards_that_do_not_respond_block_only_their_own_dead_letters() {
    let mut rig = source();
    let route = (2..7).flat_map(|shard| limited(shard, 3));
    let first = dead_letter(&mut rig, 1 << 20, route.collect());
    assert!(first.iter().all(|it| it.to < ShardId(6)));
    assert!(rig.pass(1000));
    assert!(sent(&mut rig).iter().map(|it| it.to.0).eq([6, 6]));
}

#[test]
fn broadcast_is_sent_four_chunks_at_a_time_and_other_shards_overtake_it() {
    let mut rig = source();
    let mut first = dead_letter(&mut rig, 1, broadcast());
    assert!(first.iter().map(|it| it.queues.len()).eq([512; 4]));
    let other = vec![(ShardId(20).into(), vec![QueueId(u64::MAX)])];
    first.extend(dead_letter(&mut rig, 1, other));
    assert_eq!(first.len(), 5);
    let rounds = store_all(&mut rig, first);
    assert!(rounds[1..].iter().all(|it| it.len() <= 4));
    let mut queues = Vec::from_iter(rounds.into_iter().flatten().flat_map(|it| it.queues));
    queues.sort_unstable();
    assert!(
        queues
            .iter()
            .map(|it| it.0)
            .eq((0..24 * 512).chain([u64::MAX]))
    );
}

#[test]
fn later_dead_letter_does_not_overtake_a_broadcast_in_its_queue() {
    let mut rig = source();
    let mut first = dead_letter(&mut rig, 1, broadcast());
    let (shard, last) = (ShardId(9), QueueId(24 * 512 - 1));
    first.extend(dead_letter(&mut rig, 1, vec![(shard.into(), vec![last])]));
    let all = store_all(&mut rig, first).into_iter().flatten();
    let queues = all.filter(|it| it.to == shard).flat_map(|it| it.queues);
    assert!(queues.eq((21 * 512..24 * 512).map(QueueId).chain([last])));
}

#[test]
fn dead_letters_for_many_limited_queues_are_sent_64_at_a_time() {
    let mut rig = source();
    let first = dead_letter(&mut rig, 1, limited(2, 1000).collect());
    assert_eq!(first.len(), 64);
    let rounds = store_all(&mut rig, first);
    assert_eq!(rounds.iter().flatten().count(), 1000);
}
