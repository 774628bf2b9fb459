//! Tests that late claims are restored in bounded steps, and the events that can interrupt them.

use std::ops::Range;

use super::*;
use crate::shard::effect::Reply;
use crate::shard::input::QueueConfig;

/// A claim with a consumer for each of these users, which holds the first message.
fn claim(users: Range<u8>) -> Input {
    let holders = users.rev().map(|user| ClaimedHolder {
        queue: queue_of(user),
        holder: consumer(NODE, user).holder,
        consumer: Some(consumer(NODE, user)),
        held: vec![(1, 1)],
    });
    Input::Claim(Claim {
        node: NODE,
        holders: holders.collect(),
    })
}

/// Each user's consumer on [`NODE`] holds one message.
fn holding() -> Rig {
    let mut rig = users(&QueueOptions::default());
    enqueue(&mut rig, 0..USERS);
    assert_eq!(finish(&mut rig), first_message_of_all(NODE));
    rig
}

/// [`NODE`] was declared down, and the leader has requeued its messages.
fn declared_down() -> Rig {
    let mut rig = holding();
    rig.node_down(NODE);
    assert_eq!(finish_in_chunks(&mut rig), []);
    assert_eq!(rig.shard.consumers(), 0);
    rig
}

fn attach_others(rig: &mut Rig) {
    for user in 0..USERS {
        rig.input(Input::Attach(consumer(OTHER_NODE, user)));
    }
}

/// Like [`finish`], and asserts that no step exceeds its budget. The deliveries are sorted.
fn finish_in_chunks(rig: &mut Rig) -> Vec<(NodeId, u8, u64)> {
    let mut all = Vec::new();
    for _ in 0..4 * USERS {
        let before = rig.shard.consumers();
        let deliveries = step(rig);
        assert!(deliveries.len() <= STEP_QUEUES);
        assert!(rig.shard.consumers().abs_diff(before) <= STEP_QUEUES as u64);
        all.extend(deliveries);
        if !rig.pass(0) {
            all.sort_unstable();
            return all;
        }
    }
    panic!("the shard asks for steps without end");
}

/// The ready messages, unacknowledged messages and consumers that another node is told.
fn counts(rig: &mut Rig, user: u8) -> (u64, u64, u32) {
    rig.input(Input::Count {
        queue: queue_of(user),
        requester: SessionId::new(OTHER_NODE, 1),
        token: Token(2),
    });
    match rig.effects.pop() {
        Some(Effect::Reply {
            reply:
                Reply::Counts {
                    ready,
                    unacked,
                    consumers,
                },
            ..
        }) => (ready, unacked, consumers),
        other => panic!("{other:?}"),
    }
}

#[test]
fn late_claim_is_restored_in_chunks_and_keeps_its_messages() {
    let mut rig = declared_down();
    enqueue(&mut rig, 0..USERS);
    rig.input(claim(0..USERS));
    assert_eq!(rig.shard.consumers(), STEP_QUEUES as u64);
    assert_eq!(step(&mut rig), []);
    assert!(rig.shard.has_parked() && rig.shard.has_bulk_work());
    let second: Vec<_> = (0..USERS).map(|user| (NODE, user, 2)).collect();
    assert_eq!(finish_in_chunks(&mut rig), second);
}

#[test]
fn empty_claim_of_a_restarted_node_requeues_its_messages_in_chunks() {
    let mut rig = holding();
    attach_others(&mut rig);
    assert_eq!(finish(&mut rig), []);
    let before = rig.shard.consumers();
    rig.input(claim(0..0));
    assert_eq!(before - rig.shard.consumers(), STEP_QUEUES as u64);
    assert_eq!(finish_in_chunks(&mut rig), first_message_of_all(OTHER_NODE));
}

#[test]
fn message_that_stays_claimed_is_never_ready_between_chunks() {
    let mut rig = holding();
    attach_others(&mut rig);
    assert_eq!(finish(&mut rig), []);
    rig.input(claim(2..USERS));
    let mut all = Vec::new();
    for _ in 0..USERS {
        for user in 2..USERS {
            assert_eq!(counts(&mut rig, user), (0, 1, 2));
        }
        all.extend(step(&mut rig));
    }
    assert_eq!(all, first_message_of_all(OTHER_NODE)[..2]);
}

#[test]
fn inputs_of_the_claiming_node_wait_for_its_claim_and_those_of_others_do_not() {
    let mut rig = declared_down();
    let last = USERS - 1;
    rig.input(claim(0..USERS));
    rig.input(Input::Settle(Settle {
        queue: queue_of(last),
        holder: consumer(NODE, last).holder,
        first: MessageId(1),
        last: MessageId(1),
        verdict: Verdict::Ack,
    }));
    assert_eq!(counts(&mut rig, last), (1, 0, 0));
    assert_eq!(finish_in_chunks(&mut rig), []);
    assert_eq!(counts(&mut rig, last), (0, 0, 1));
}

#[test]
fn second_claim_replaces_an_unfinished_one_and_its_inputs() {
    let mut rig = declared_down();
    rig.input(claim(0..USERS));
    rig.input(Input::Attach(consumer(NODE, USERS)));
    assert_eq!(step(&mut rig), []);
    rig.input(claim(2..USERS - 2));
    assert_eq!(finish_in_chunks(&mut rig), []);
    assert_eq!(rig.shard.consumers(), u64::from(USERS) - 4);
    attach_others(&mut rig);
    let unclaimed = [0, 1, USERS - 2, USERS - 1].map(|user| (OTHER_NODE, user, 1));
    assert_eq!(finish(&mut rig), unclaimed);
}

#[test]
fn node_that_is_declared_down_during_its_claim_keeps_nothing() {
    let mut rig = declared_down();
    enqueue(&mut rig, 0..USERS);
    rig.input(claim(0..USERS));
    rig.input(Input::Attach(consumer(NODE, USERS)));
    assert_eq!(step(&mut rig), []);
    rig.node_down(NODE);
    assert_eq!(finish_in_chunks(&mut rig), []);
    assert_eq!(rig.shard.consumers(), 0);
    assert_eq!(counts(&mut rig, 0), (2, 0, 0));
}

#[test]
fn unfinished_claim_ends_with_the_leadership() {
    let mut rig = declared_down();
    rig.input(claim(0..USERS));
    rig.follow();
    rig.lead(&[NODE]);
    rig.input(claim(0..2));
    assert_eq!(finish_in_chunks(&mut rig), []);
    assert_eq!(rig.shard.consumers(), 2);
}

#[test]
fn new_leader_keeps_its_chunks_if_a_node_claims_again_or_is_declared_down() {
    for is_down in [false, true] {
        let mut rig = holding();
        rig.follow();
        rig.lead(&[NODE]);
        rig.input(claim(0..USERS));
        if is_down {
            rig.node_down(NODE);
        } else {
            rig.input(claim(0..2));
        }
        assert_eq!(rig.shard.consumers(), STEP_QUEUES as u64);
        assert_eq!(finish_in_chunks(&mut rig), []);
        assert_eq!(rig.shard.consumers(), if is_down { 0 } else { 2 });
    }
}

#[test]
fn late_claim_closes_an_auto_delete_queue_only_if_it_lacks_the_consumer() {
    for (claimed, is_closed) in [(0..1, false), (0..0, true)] {
        let (mut rig, queue) = (Rig::new(true), queue_of(0));
        let config = QueueConfig {
            auto_delete: true,
            ..QueueConfig::default()
        };
        rig.input(Input::Create { queue, config });
        rig.commit();
        rig.input(Input::Attach(consumer(NODE, 0)));
        enqueue(&mut rig, [0]);
        rig.commit();
        rig.input(claim(claimed));
        rig.commit();
        let slot = rig.shard.slots.get(queue).expect("is not dropped");
        assert_eq!(slot.queue.closed, is_closed);
    }
}
