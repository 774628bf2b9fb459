//! Tests the places of messages that did not reach their client, in a quorum queue without groups.

use super::*;

fn quorum(priorities: &[u8]) -> Rig {
    let options = QueueOptions {
        quorum: true,
        ..QueueOptions::default()
    };
    let mut rig = queue_with(&options, "");
    for priority in priorities {
        publish(&mut rig, b'-', *priority, None);
    }
    rig.commit();
    rig
}

/// Delivers `count` messages to a new consumer, which keeps them and is then cancelled.
fn take(rig: &mut Rig, number: u32, count: u32) -> Vec<u64> {
    attach(rig, number, count);
    let ids = delivered(rig);
    let (queue, holder, token) = (QUEUE, holder(number), Token(0));
    rig.input(Input::Detach {
        queue,
        holder,
        token,
    });
    ids
}

/// A queue whose messages were all delivered, and then returned in this order.
fn returned(priorities: &[u8], order: &[u64]) -> Rig {
    let mut rig = quorum(priorities);
    assert_eq!(take(&mut rig, 1, 0).len(), order.len());
    for id in order {
        settle(&mut rig, 1, *id, FAILED);
    }
    rig
}

#[test]
fn unsent_redeliveries_keep_their_places_in_any_order_of_ids_and_priorities() {
    for priorities in [[4; 4], [4, 9, 1, 4]] {
        for order in [[1, 2, 3, 4], [4, 2, 3, 1]] {
            let mut rig = returned(&priorities, &order);
            for (number, count) in [(2, 3), (3, 1), (4, 2)] {
                for id in take(&mut rig, number, count) {
                    settle(&mut rig, number, id, Verdict::Unsent);
                }
            }
            assert_eq!(take(&mut rig, 5, 0), order, "{priorities:?}");
        }
    }
}

/// A closing link returns its sent messages first, and a reduction of credit its unsent ones.
#[test]
fn sent_redelivery_stays_before_an_unsent_one_whichever_returns_first() {
    for priorities in [[4; 3], [4, 9, 1]] {
        let (sent, unsent) = ((3, FAILED), (1, Verdict::Unsent));
        for settles in [[sent, unsent], [unsent, sent]] {
            let mut rig = returned(&priorities, &[3, 1, 2]);
            assert_eq!(take(&mut rig, 2, 2), [3, 1]);
            for (id, verdict) in settles {
                settle(&mut rig, 2, id, verdict);
            }
            assert_eq!(take(&mut rig, 3, 0), [3, 1, 2], "{priorities:?}");
        }
    }
}

#[test]
fn poison_message_does_not_block_messages_that_were_unsent_once() {
    let mut rig = returned(&[4; 3], &[1, 2, 3]);
    assert_eq!(take(&mut rig, 2, 2), [1, 2]);
    settle(&mut rig, 2, 2, Verdict::Unsent);
    settle(&mut rig, 2, 1, FAILED);
    assert_eq!(take(&mut rig, 3, 1), [1]);
    settle(&mut rig, 3, 1, FAILED);
    assert_eq!(take(&mut rig, 4, 1), [2]);
    settle(&mut rig, 4, 2, Verdict::Unsent);
    assert_eq!(take(&mut rig, 5, 0), [2, 3, 1]);
}

#[test]
fn unsent_messages_keep_their_places_among_any_number_of_unclaimed_ones() {
    for last in [6, 66_000] {
        let mut rig = quorum(&[]);
        (0..last).for_each(|_| rig.publish(&[QUEUE], None, b""));
        rig.commit();
        let getter = ClaimedHolder {
            consumer: None,
            ..claimed(1, 0, &[1, last])
        };
        fail_over(&mut rig, vec![getter]);
        rig.commit();
        assert_eq!(take(&mut rig, 2, 1), [2]);
        settle(&mut rig, 2, 2, FAILED);
        assert_eq!(take(&mut rig, 3, 2), [3, 4]);
        settle(&mut rig, 3, 3, FAILED);
        settle(&mut rig, 3, 4, Verdict::Unsent);
        settle(&mut rig, 1, 1, Verdict::Unsent);
        let expected = Vec::from_iter([1].into_iter().chain(3..last).chain([2]));
        let ids = take(&mut rig, 4, 0);
        assert!(ids == expected, "{last}: {:?}", &ids[..5]);
    }
}
