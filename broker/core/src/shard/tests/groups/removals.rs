//! Tests that an ordered group waits for removals, which a leader's crash could undo.

use super::*;

#[test]
fn group_waits_for_the_commit_of_a_purge() {
    let mut rig = queue_with(&ordered(), "xa");
    attach(&mut rig, 1, 1);
    assert_eq!(delivered(&mut rig), [1]);
    publish(&mut rig, b'a', 0, None);
    publish(&mut rig, b'b', 0, None);
    rig.input(Input::Purge {
        queue: QUEUE,
        requester: SessionId(9),
        token: Token(0),
    });
    assert_eq!(rig.shard.retired.remaining(), 1);
    assert!(rig.apply_next() && rig.apply_next());
    attach(&mut rig, 2, 0);
    rig.flush();
    assert_eq!(take_deliveries(&mut rig), [(2, 4)]);
    assert_eq!(report(&mut rig).blocked[0].blocker, Some(Blocker::Removal));
    assert_eq!(delivered(&mut rig), [3]);
    assert_eq!(rig.shard.retired.remaining(), 0);
}

#[test]
fn group_waits_for_the_commit_of_a_drop_and_continues_although_the_queue_stays_full() {
    let options = QueueOptions {
        max_length: Some(1),
        ..ordered()
    };
    let mut rig = queue_with(&options, "x");
    attach(&mut rig, 1, 1);
    assert_eq!(delivered(&mut rig), [1]);
    (0..5).for_each(|_| publish(&mut rig, b'a', 0, None));
    assert!(rig.apply_next() && rig.apply_next());
    rig.flush();
    attach(&mut rig, 2, 0);
    rig.flush();
    assert!(take_deliveries(&mut rig).is_empty());
    // The log always has further publishes, so each step could select another message.
    let deliveries = (0..40).find_map(|_| {
        publish(&mut rig, b'a', 0, None);
        assert!(rig.apply_next());
        rig.flush();
        take_deliveries(&mut rig).pop()
    });
    let (_, id) = deliveries.expect("a delivery");
    let slot = rig.shard.slots.get(QUEUE).expect("declared");
    assert_eq!(slot.queue.messages.first_from(2).map(|it| it.0), Some(id));
}

#[test]
fn group_waits_for_the_commit_of_an_expiry_and_its_next_message_does_not_expire_meanwhile() {
    let mut rig = queue_with(&ordered(), "");
    for ttl in [10, 20, 30, 5000] {
        publish(&mut rig, b'a', 0, Some(ttl));
    }
    rig.commit();
    attach(&mut rig, 1, 0);
    for _ in 0..2 {
        rig.pass(10);
        rig.flush();
        assert!(take_deliveries(&mut rig).is_empty());
    }
    assert_eq!(delivered(&mut rig), [2]);
    rig.pass(10);
    settle(&mut rig, 1, 2, Verdict::Ack);
    assert_eq!(delivered(&mut rig), [4]);
}

#[test]
fn group_keeps_its_turn_while_an_expiry_is_committed() {
    let mut rig = queue_with(&options(GroupMode::OrderedFair, 1), "x");
    attach(&mut rig, 1, 1);
    assert_eq!(delivered(&mut rig), [1]);
    publish(&mut rig, b'a', 0, Some(10));
    publish(&mut rig, b'b', 0, None);
    publish(&mut rig, b'a', 0, None);
    rig.commit();
    rig.pass(10);
    rig.flush();
    settle(&mut rig, 1, 1, Verdict::Ack);
    rig.flush();
    assert!(take_deliveries(&mut rig).is_empty());
    assert_eq!(delivered(&mut rig), [4]);
}

#[test]
fn other_groups_use_all_credit_but_one_while_an_expiry_is_committed() {
    for mode in [GroupMode::Ordered, GroupMode::OrderedFair] {
        let mut rig = queue_with(&options(mode, 1), "x");
        attach(&mut rig, 1, 1);
        assert_eq!(delivered(&mut rig), [1]);
        publish(&mut rig, b'a', 0, Some(10));
        for group in *b"abcd" {
            publish(&mut rig, group, 0, None);
        }
        rig.commit();
        rig.pass(10);
        rig.flush();
        attach(&mut rig, 2, 3);
        rig.flush();
        assert_eq!(take_deliveries(&mut rig), [(2, 4), (2, 5)]);
        assert_eq!(delivered(&mut rig), [3]);
    }
}

#[test]
fn expiry_of_a_long_backlog_does_not_stop_another_group() {
    let mut rig = queue_with(&options(GroupMode::OrderedFair, 1), "x");
    attach(&mut rig, 1, 1);
    assert_eq!(delivered(&mut rig), [1]);
    publish(&mut rig, b'a', 0, Some(10));
    publish(&mut rig, b'b', 0, None);
    (0..60_000).for_each(|_| publish(&mut rig, b'a', 0, Some(10)));
    rig.commit();
    rig.pass(10);
    settle(&mut rig, 1, 1, Verdict::Ack);
    rig.flush();
    assert_eq!(take_deliveries(&mut rig), [(1, 3)]);
}

#[test]
fn message_after_an_expiry_does_not_expire_while_its_body_is_read() {
    let mut rig = queue_with(&ordered(), "");
    for ttl in [10, 20, 5000] {
        publish(&mut rig, b'a', 0, Some(ttl));
    }
    rig.commit();
    rig.store.cold = true;
    attach(&mut rig, 1, 0);
    for _ in 0..2 {
        rig.pass(10);
        assert!(delivered(&mut rig).is_empty());
    }
    rig.warm();
    assert_eq!(delivered(&mut rig), [2]);
}
