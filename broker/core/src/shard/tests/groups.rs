//! Tests ordered groups and fair queues. A message's group is its routing key.

mod batches;
mod model;
mod removals;
mod shares;
mod suspects;
mod throttle;
mod unsent;

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;
use warren_protocol::Properties;

use crate::definitions::grouping::{GroupMode, GroupSource, Grouping};
use crate::definitions::{DeadLetterTarget, DelayedRetry, QueueOptions};
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::effect::{Effect, Reply};
use crate::shard::group_report::{Blocker, GroupQuery, GroupReport};
use crate::shard::input::{Attach, Claim, ClaimedHolder, Input, Settle, Verdict, Window};
use crate::shard::rig::Rig;

const QUEUE: QueueId = QueueId(1);
const NODE: NodeId = NodeId(1);
const FAILED: Verdict = Verdict::Requeue { failed: true };

fn options(mode: GroupMode, batch_size: u16) -> QueueOptions {
    let source = GroupSource::RoutingKey;
    QueueOptions {
        grouping: Some(Grouping {
            source,
            mode,
            batch_size,
        }),
        ..QueueOptions::default()
    }
}

fn ordered() -> QueueOptions {
    options(GroupMode::Ordered, 1)
}

/// Creates a queue with one message per letter of `groups`. A dash is a message without a group.
fn queue_with(options: &QueueOptions, groups: &str) -> Rig {
    let mut rig = Rig::new(true);
    rig.create(QUEUE, options);
    for group in groups.bytes() {
        publish(&mut rig, group, 0, None);
    }
    rig.commit();
    rig
}

fn publish(rig: &mut Rig, group: u8, priority: u8, ttl: Option<u64>) {
    let properties = Properties::EMPTY.edit().priority(priority).finish();
    let key = [group];
    let parts = MessageParts {
        routing_key: &key[..usize::from(group != b'-')],
        properties: &properties,
        ..MessageParts::default()
    };
    rig.publish_parts(&[QUEUE], ttl, &parts);
}

fn holder(number: u32) -> Holder {
    let session = SessionId(SessionId::all_of(NODE).0.0 + 1);
    Holder { session, number }
}

fn consumer(number: u32, prefetch: u32) -> Attach {
    Attach {
        holder: holder(number),
        queue: QUEUE,
        auto_ack: false,
        exclusive: false,
        priority: 0,
        prefetch,
        timeout: None,
        window: Window {
            messages: 100_000,
            bytes: 1 << 30,
        },
        token: Token(0),
    }
}

fn attach(rig: &mut Rig, number: u32, prefetch: u32) {
    rig.input(Input::Attach(consumer(number, prefetch)));
}

fn settle(rig: &mut Rig, number: u32, id: u64, verdict: Verdict) {
    rig.input(Input::Settle(Settle {
        queue: QUEUE,
        holder: holder(number),
        first: MessageId(id),
        last: MessageId(id),
        verdict,
    }));
}

fn claimed(number: u32, prefetch: u32, ids: &[u64]) -> ClaimedHolder {
    ClaimedHolder {
        queue: QUEUE,
        holder: holder(number),
        consumer: Some(consumer(number, prefetch)),
        held: ids.iter().map(|id| (*id, *id)).collect(),
    }
}

fn fail_over(rig: &mut Rig, holders: Vec<ClaimedHolder>) {
    rig.follow();
    rig.lead(&[NODE]);
    rig.input(Input::Claim(Claim {
        node: NODE,
        holders,
    }));
}

/// The consumer and the id of each delivery so far.
fn take_deliveries(rig: &mut Rig) -> Vec<(u32, u64)> {
    let mut all = Vec::new();
    for effect in std::mem::take(&mut rig.effects) {
        if let Effect::Deliver {
            number, messages, ..
        } = effect
        {
            all.extend(messages.iter().map(|it| (number, it.id.0)));
        }
    }
    all
}

fn delivered(rig: &mut Rig) -> Vec<u64> {
    rig.commit();
    take_deliveries(rig).into_iter().map(|it| it.1).collect()
}

fn report(rig: &mut Rig) -> GroupReport {
    rig.input(Input::Groups(GroupQuery {
        queue: QUEUE,
        limit: 2,
        requester: SessionId(9),
        token: Token(0),
    }));
    rig.warm();
    rig.flush();
    let found = rig.effects.drain(..).find_map(|effect| match effect {
        Effect::Reply {
            reply: Reply::Groups(report),
            ..
        } => Some(*report),
        _ => None,
    });
    found.expect("a report")
}

#[test]
fn group_continues_only_after_its_acknowledgement_is_committed() {
    let mut rig = queue_with(&ordered(), "aab--");
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 3, 4, 5]);
    settle(&mut rig, 1, 1, Verdict::Ack);
    assert!(rig.flush_is_urgent());
    assert!(take_deliveries(&mut rig).is_empty());
    assert_eq!(delivered(&mut rig), [2]);
}

#[test]
fn batch_goes_to_one_consumer_and_a_requeue_blocks_its_group_until_all_of_it_is_settled() {
    let mut rig = queue_with(&options(GroupMode::Ordered, 2), "abaab");
    attach(&mut rig, 1, 0);
    attach(&mut rig, 2, 0);
    rig.commit();
    assert_eq!(take_deliveries(&mut rig), [(1, 1), (1, 3), (2, 2), (2, 5)]);
    settle(&mut rig, 1, 3, FAILED);
    assert!(delivered(&mut rig).is_empty());
    settle(&mut rig, 1, 1, Verdict::Ack);
    assert_eq!(delivered(&mut rig), [3, 4]);
}

#[test]
fn fair_groups_take_turns() {
    let mut rig = queue_with(&options(GroupMode::Fair, 1), "aaaabb-");
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 5, 7, 2, 6, 3, 4]);
}

#[test]
fn priority_overtakes_within_a_group_only_if_it_is_unordered() {
    for (mode, expected) in [
        (GroupMode::Fair, vec![3, 2, 1]),
        (GroupMode::Ordered, vec![2, 1]),
    ] {
        let options = QueueOptions {
            max_priority: Some(9),
            ..options(mode, 1)
        };
        let mut rig = queue_with(&options, "a");
        publish(&mut rig, b'b', 1, None);
        publish(&mut rig, b'a', 2, None);
        rig.commit();
        attach(&mut rig, 1, 0);
        assert_eq!(delivered(&mut rig), expected);
    }
}

#[test]
fn poison_message_blocks_its_group_through_retry_delays_until_its_delivery_limit() {
    let options = QueueOptions {
        quorum: true,
        delivery_limit: Some(1),
        dead_letters: Some(DeadLetterTarget::default()),
        delayed_retry: Some(DelayedRetry {
            failed: true,
            returned: false,
            min: 100,
            max: 100,
        }),
        ..ordered()
    };
    let mut rig = queue_with(&options, "aa");
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1]);
    settle(&mut rig, 1, 1, FAILED);
    publish(&mut rig, b'b', 0, None);
    assert_eq!(delivered(&mut rig), [3]);
    assert_eq!(
        report(&mut rig).blocked[0].blocker,
        Some(Blocker::RetryDelay)
    );
    rig.pass(100);
    assert_eq!(delivered(&mut rig), [1]);
    settle(&mut rig, 1, 1, FAILED);
    assert_eq!(delivered(&mut rig), [2]);
}

#[test]
fn requeue_loop_does_not_take_the_only_consumer_from_other_groups() {
    let mut rig = queue_with(&ordered(), "aabb");
    attach(&mut rig, 1, 1);
    for id in [1, 1, 3, 1, 4, 1] {
        assert_eq!(delivered(&mut rig), [id]);
        settle(&mut rig, 1, id, if id == 1 { FAILED } else { Verdict::Ack });
    }
}

#[test]
fn corrupt_message_blocks_its_group_until_it_is_repaired() {
    let mut rig = queue_with(&ordered(), "aab");
    rig.lose(QUEUE, 1);
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [3]);
    assert_eq!(report(&mut rig).blocked[0].blocker, Some(Blocker::Corrupt));
    rig.repair(QUEUE, 1);
    assert_eq!(delivered(&mut rig), [1]);
}

#[test]
fn message_with_an_unreadable_key_joins_its_group_when_it_is_repaired() {
    let mut rig = queue_with(&QueueOptions::default(), "aaa");
    rig.lose(QUEUE, 2);
    rig.create(QUEUE, &ordered());
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1]);
    rig.repair(QUEUE, 2);
    assert!(delivered(&mut rig).is_empty());
    settle(&mut rig, 1, 1, Verdict::Ack);
    assert_eq!(delivered(&mut rig), [2]);
}

#[test]
fn get_skips_a_held_group_and_waits_for_an_acknowledged_one() {
    let mut rig = queue_with(&ordered(), "aa");
    let get = |rig: &mut Rig| {
        rig.input(Input::Get {
            queue: QUEUE,
            holder: holder(1),
            auto_ack: false,
            token: Token(0),
            ignores_throttle: false,
        });
        rig.commit();
        match rig.effects.pop() {
            Some(Effect::GetResult { message, .. }) => message.map(|it| it.id.0),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([get(&mut rig), get(&mut rig)], [Some(1), None]);
    settle(&mut rig, 1, 1, Verdict::Ack);
    assert_eq!(get(&mut rig), Some(2));
}

#[test]
fn drop_head_drops_the_oldest_ready_message_even_of_a_blocked_group() {
    let options = QueueOptions {
        max_length: Some(1),
        ..ordered()
    };
    let mut rig = queue_with(&options, "a");
    attach(&mut rig, 1, 0);
    publish(&mut rig, b'a', 0, None);
    publish(&mut rig, b'a', 0, None);
    assert_eq!(delivered(&mut rig), [1]);
    settle(&mut rig, 1, 1, Verdict::Ack);
    assert_eq!(delivered(&mut rig), [3]);
}

#[test]
fn new_leader_indexes_a_backlog_in_steps_without_reading_it() {
    let mut rig = queue_with(&ordered(), &("a".repeat(12_000) + "b"));
    rig.store.cold = true;
    fail_over(&mut rig, vec![claimed(1, 1, &[1])]);
    let mut steps = 0;
    while steps == 0 || rig.pass(0) {
        rig.flush();
        steps += 1;
        assert!(steps < 20);
    }
    assert!(steps > 1);
    let report = report(&mut rig);
    assert_eq!((report.groups, report.is_indexing), (2, false));
    let sizes: Vec<_> = report
        .largest
        .iter()
        .map(|it| (it.ready, it.taken))
        .collect();
    assert_eq!(sizes, [(11_999, 1), (1, 0)]);
    assert_eq!(report.largest[1].key, Some(Bytes::from_static(b"b")));
    assert_eq!(report.blocked[0].blocker, Some(Blocker::Holder(holder(1))));
    attach(&mut rig, 2, 0);
    assert_eq!(delivered(&mut rig), [12_001]);
}

#[test]
fn policy_applies_to_a_backlog_on_disk_and_can_be_removed() {
    let mut rig = queue_with(&QueueOptions::default(), "aabb");
    attach(&mut rig, 1, 1);
    assert_eq!(delivered(&mut rig), [1]);
    rig.store.cold = true;
    rig.create(QUEUE, &ordered());
    attach(&mut rig, 2, 0);
    assert!(delivered(&mut rig).is_empty());
    rig.warm();
    assert_eq!(delivered(&mut rig), [3]);
    rig.create(QUEUE, &QueueOptions::default());
    assert_eq!(delivered(&mut rig), [2, 4]);
}

#[test]
fn checkpoint_has_the_keys_of_its_index_although_messages_and_source_change() {
    let mut by_id = ordered();
    by_id.grouping.as_mut().expect("set").source = GroupSource::GroupId;
    let mut rig = queue_with(&by_id, "aa");
    rig.create(QUEUE, &ordered());
    publish(&mut rig, b'b', 0, None);
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 3]);
    let expected = rig.dump();
    let index = rig.applied;
    rig.begin_checkpoint();
    settle(&mut rig, 1, 3, Verdict::Ack);
    publish(&mut rig, b'c', 0, None);
    rig.create(QUEUE, &by_id);
    let chunks = rig.step_checkpoint(1 << 20).expect("complete");
    rig.applied = index;
    rig.restart(&chunks, index);
    assert_eq!(rig.dump(), expected);
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 3]);
}

#[test]
fn claim_far_ahead_of_a_backlog_holds_after_the_groups_are_removed() {
    let mut rig = queue_with(&ordered(), &("a".repeat(66_000) + "ba"));
    while rig.pass(0) {
        rig.commit();
    }
    attach(&mut rig, 1, 2);
    assert_eq!(delivered(&mut rig), [1, 66_001]);
    rig.create(QUEUE, &QueueOptions::default());
    fail_over(&mut rig, vec![claimed(1, 2, &[1, 66_001])]);
    rig.commit();
    attach(&mut rig, 2, 0);
    assert!(
        delivered(&mut rig)
            .into_iter()
            .eq((2..=66_000).chain([66_002]))
    );
}

#[test]
fn claim_far_ahead_of_a_backlog_without_keys_does_not_check_out_that_backlog() {
    let mut rig = queue_with(&QueueOptions::default(), &"-".repeat(66_001));
    fail_over(&mut rig, vec![claimed(1, 1, &[66_001])]);
    rig.commit();
    let slot = rig.shard.slots.get(QUEUE).expect("declared");
    let delivery = slot.delivery.as_ref().expect("it has a consumer");
    assert_eq!(delivery.checked_out_count(), 1);
    attach(&mut rig, 2, 2);
    assert_eq!(delivered(&mut rig), [1, 2]);
}

#[test]
fn order_of_a_plain_queue_after_a_failover_does_not_depend_on_the_number_of_unclaimed_messages() {
    for (quorum, last) in [(false, 5), (true, 5), (false, 66_000), (true, 66_000)] {
        let options = QueueOptions {
            quorum,
            ..QueueOptions::default()
        };
        let mut rig = queue_with(&options, "");
        (0..=last).for_each(|_| rig.publish(&[QUEUE], None, b""));
        rig.commit();
        let getter = ClaimedHolder {
            consumer: None,
            ..claimed(1, 0, &[2, last])
        };
        fail_over(&mut rig, vec![getter]);
        rig.commit();
        settle(&mut rig, 1, last, FAILED);
        settle(&mut rig, 1, 2, FAILED);
        attach(&mut rig, 2, 0);
        let mut expected: Vec<u64> = (1..=last).collect();
        if quorum {
            expected[1..].rotate_left(1);
        }
        expected.push(last + 1);
        assert_eq!(delivered(&mut rig), expected);
    }
}

#[test]
fn late_claim_on_a_plain_queue_gets_back_any_number_of_messages() {
    let mut rig = queue_with(&QueueOptions::default(), &"-".repeat(66_001));
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig).len(), 66_001);
    fail_over(&mut rig, vec![claimed(1, 1, &[66_001])]);
    rig.commit();
    let node = NodeId(2);
    let session = SessionId(SessionId::all_of(node).0.0 + 1);
    let holders = vec![ClaimedHolder {
        queue: QUEUE,
        holder: Holder { session, number: 1 },
        consumer: None,
        held: vec![(2, 66_000)],
    }];
    rig.input(Input::Claim(Claim { node, holders }));
    attach(&mut rig, 2, 0);
    assert_eq!(delivered(&mut rig), [1]);
}

#[test]
fn blocked_group_stops_a_federation_link_only_at_a_part_of_the_length_limit() {
    // A link fetches if no message is ready and a consumer is idle.
    for (groups, prefetch, expected) in [
        ("aaa", 2, (0, 1)),
        ("aaa", 1, (0, 0)),
        ("aab", 1, (2, 0)),
        ("aaaa", 2, (3, 1)),
    ] {
        let options = QueueOptions {
            max_length: Some(30),
            ..ordered()
        };
        let mut rig = queue_with(&options, groups);
        attach(&mut rig, 1, prefetch);
        assert_eq!(delivered(&mut rig), [1]);
        rig.input(Input::CountDemand {
            queue: QUEUE,
            requester: SessionId(9),
            token: Token(0),
        });
        rig.commit();
        let counts = rig.effects.iter().find_map(|effect| match effect {
            Effect::Reply {
                reply: Reply::Counts {
                    ready, consumers, ..
                },
                ..
            } => Some((*ready, *consumers)),
            _ => None,
        });
        assert_eq!(counts, Some(expected), "{groups}");
    }
}
