//! Tests that an ordinary queue allocates only its slot and one record of delivery state.

use super::*;
use crate::shard::delivery::{Delivery, RESERVE_AHEAD};

fn delivery(rig: &Rig) -> &Delivery {
    let slot = rig.shard.slots.get(queue_of(0)).expect("was created");
    assert!(slot.queue.messages.is_inline());
    slot.delivery.as_ref().expect("has a consumer")
}

fn settle(rig: &mut Rig, id: u64, verdict: Verdict) {
    let Attach { queue, holder, .. } = consumer(NODE, 0);
    rig.input(Input::Settle(crate::dispatch::settle::single(
        queue,
        holder,
        MessageId(id),
        verdict,
    )));
    rig.input(Input::Credit {
        queue,
        holder,
        messages: 1,
        bytes: 100,
    });
    rig.flush();
}

#[test]
fn delivering_and_acknowledging_one_message_at_a_time_allocates_no_state() {
    let limited = QueueOptions {
        quorum: true,
        consumer_timeout: Some(60_000),
        message_ttl: Some(60_000),
        max_length_bytes: Some(1 << 20),
        ..QueueOptions::default()
    };
    for options in [&QueueOptions::default(), &limited] {
        for is_logged in [false, true] {
            let mut rig = Rig::new(is_logged);
            rig.create(queue_of(0), options);
            rig.input(Input::Attach(consumer(NODE, 0)));
            rig.commit();
            for id in 1..=3 {
                enqueue(&mut rig, [0]);
                assert_eq!(step(&mut rig), [(NODE, 0, id)]);
                assert!(delivery(&rig).is_inline());
                settle(&mut rig, id, Verdict::Ack);
                assert!(delivery(&rig).is_inline());
                rig.commit();
            }
            assert_eq!(delivery(&rig).has_limit_state(), *options == limited);
        }
    }
}

#[test]
fn state_of_a_requeue_and_of_a_reservation_is_freed_once_the_queue_is_empty() {
    let mut rig = users(&QueueOptions::default());
    for id in 1..RESERVE_AHEAD / 2 + 3 {
        enqueue(&mut rig, [0]);
        assert_eq!(step(&mut rig), [(NODE, 0, id)]);
        if id == 1 {
            settle(&mut rig, id, Verdict::Requeue { failed: true });
            assert_eq!(step(&mut rig), [(NODE, 0, id)]);
            assert!(!delivery(&rig).is_inline());
        }
        settle(&mut rig, id, Verdict::Ack);
        rig.commit();
        assert!(delivery(&rig).is_inline(), "message {id}");
    }
}

#[test]
fn restored_claim_of_one_message_leaves_no_further_state() {
    let mut rig = users(&QueueOptions::default());
    enqueue(&mut rig, [0]);
    rig.follow();
    rig.lead(&[NODE]);
    let attach = consumer(NODE, 0);
    let holders = vec![ClaimedHolder {
        queue: attach.queue,
        holder: attach.holder,
        consumer: Some(attach),
        held: vec![(1, 1)],
    }];
    rig.input(Input::Claim(Claim {
        node: NODE,
        holders,
    }));
    assert_eq!(finish(&mut rig), []);
    assert_eq!(delivery(&rig).unacked(), 1);
    assert!(delivery(&rig).is_inline());
}
