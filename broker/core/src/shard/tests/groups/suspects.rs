//! Tests that only the guilty message reaches the delivery limit.

use std::collections::BTreeSet;

use super::*;

/// Runs a worker that fails with all its messages whenever it has `poison`. Returns the messages
/// that it has acknowledged.
fn work(rig: &mut Rig, poison: u64) -> BTreeSet<u64> {
    let mut acknowledged = BTreeSet::new();
    attach(rig, 1, 0);
    for _ in 0..100 {
        let held = delivered(rig);
        let has_failed = held.contains(&poison);
        for id in held {
            settle(rig, 1, id, if has_failed { FAILED } else { Verdict::Ack });
            acknowledged.extend((!has_failed).then_some(id));
        }
    }
    assert!(delivered(rig).is_empty());
    acknowledged
}

#[test]
fn messages_that_fail_beside_a_poison_message_survive_it() {
    for (mode, batch_size) in [
        (GroupMode::Ordered, 1),
        (GroupMode::Ordered, 50),
        (GroupMode::Fair, 1),
    ] {
        for limit in [0, 1, 3] {
            let options = QueueOptions {
                quorum: true,
                delivery_limit: Some(limit),
                ..options(mode, batch_size)
            };
            let mut rig = queue_with(&options, "aabbc-");
            assert_eq!(work(&mut rig, 3), [1, 2, 4, 5, 6].into(), "{options:?}");
        }
    }
}

#[test]
fn suspects_do_not_wait_forever_for_a_consumer_without_messages() {
    let options = QueueOptions {
        quorum: true,
        delivery_limit: Some(1),
        ..ordered()
    };
    let mut rig = queue_with(&options, "abc");
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 2, 3]);
    settle(&mut rig, 1, 2, FAILED);
    settle(&mut rig, 1, 3, FAILED);
    publish(&mut rig, b'd', 0, None);
    assert_eq!(delivered(&mut rig), [4]);
    rig.pass(30_000);
    assert_eq!(delivered(&mut rig), [2, 3]);
}

#[test]
fn consumers_of_one_session_fail_together() {
    let options = QueueOptions {
        quorum: true,
        delivery_limit: Some(3),
        ..ordered()
    };
    let mut rig = queue_with(&options, "abcd");
    (1..=4).for_each(|number| attach(&mut rig, number, 1));
    let mut acknowledged = Vec::new();
    for _ in 0..20 {
        rig.commit();
        let held = take_deliveries(&mut rig);
        let has_failed = held.iter().any(|it| it.1 == 2);
        for (number, id) in held {
            settle(
                &mut rig,
                number,
                id,
                if has_failed { FAILED } else { Verdict::Ack },
            );
            acknowledged.extend((!has_failed).then_some(id));
        }
    }
    assert_eq!(acknowledged, [1, 3, 4]);
}
