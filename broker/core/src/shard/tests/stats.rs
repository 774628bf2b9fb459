//! Tests the queue statistics that a leader reports.

use warren_protocol::Properties;

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::discards::Discard;
use crate::ids::{MessageId, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::effect::DeathReason;
use crate::shard::input::Input;
use crate::shard::rig::Rig;
use crate::shard::stats::{DiscardsByQueue, QueueLevels, Strategy};

fn census(rig: &Rig) -> Vec<QueueLevels> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        next = rig.shard.collect_statistics(from, 1, &mut all);
    }
    all
}

/// The changed slots, with the number of ready messages.
fn changes(rig: &Rig) -> Vec<(u32, Option<u64>)> {
    rig.shard.begin_statistics();
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        next = rig.shard.take_changes(from, 7, &mut all);
    }
    Vec::from_iter(all.iter().map(|(at, it)| (*at, it.map(|it| it.ready))))
}

#[test]
fn statistics_visit_only_changed_queues_until_leadership_changes() {
    let mut rig = Rig::new(true);
    for number in 0..200 {
        rig.create(queue_of(number), &QueueOptions::default());
    }
    assert_eq!(changes(&rig).len(), 200);
    rig.publish(&[queue_of(130)], None, b"a");
    rig.input(Input::Drop { queue: queue_of(3) });
    rig.commit();
    rig.input(Input::ReadHeads(rig.shard.stale_heads(0, 10, |_| true)));
    assert_eq!(changes(&rig), [(3, None), (130, Some(1))]);

    rig.begin_checkpoint();
    rig.step_checkpoint(1 << 20).expect("is whole");
    assert_eq!((rig.shard.begin_statistics(), changes(&rig)), (200, vec![]));

    rig.input(Input::Count {
        queue: queue_of(130),
        requester: SessionId(9),
        token: Token(0),
    });
    assert_eq!(changes(&rig), [], "a repeated declare changes no queue");

    rig.follow();
    assert_eq!((rig.shard.begin_statistics(), changes(&rig)), (0, vec![]));
    rig.lead(&[]);
    assert_eq!(
        (rig.shard.begin_statistics(), changes(&rig).len()),
        (0, 200)
    );
}

#[test]
fn statistics_count_published_and_dropped_messages_across_a_restart() {
    let mut rig = Rig::new(true);
    let options = QueueOptions {
        max_length: Some(2),
        ..QueueOptions::default()
    };
    for number in 0..3 {
        rig.create(queue_of(number), &options);
    }
    for body in ["a", "bb", "cccc"] {
        rig.publish(&[queue_of(1)], None, body.as_bytes());
    }
    rig.commit();
    rig.pass(1);
    rig.commit();
    let figures = |it: &QueueLevels| (it.id, it.ready, it.bytes, it.published);
    let levels = |rig: &Rig| census(rig).iter().map(figures).collect::<Vec<_>>();
    assert_eq!(
        levels(&rig),
        [(queue_of(1), 2, 6, 3)],
        "unused queues are left out"
    );
    let tally = rig.shard.counters();
    let dropped = tally.deaths[0][Strategy::Disabled as usize][DeathReason::MaxLength as usize];
    assert_eq!((tally.queues_created, dropped), (3, 1));

    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 20).expect("is whole");
    rig.restart(&chunks, rig.applied);
    assert_eq!(levels(&rig), [(queue_of(1), 2, 6, 3)]);
}

#[test]
fn head_timestamps_are_read_within_a_budget_and_follow_the_oldest_message() {
    let mut rig = Rig::new(true);
    let queues: Vec<_> = (0..40).map(queue_of).collect();
    for queue in &queues {
        rig.create(*queue, &QueueOptions::default());
    }
    for (timestamp, ttl) in [(7, 5000), (9, 9000)] {
        let properties = Properties::EMPTY.edit().timestamp(timestamp).finish();
        let parts = MessageParts {
            properties: &properties,
            ..MessageParts::default()
        };
        rig.publish_parts(&queues, Some(ttl), &parts);
    }
    rig.commit();
    // The time that passes, the stale queues, and the queues that then have the timestamp.
    for (millis, stale, timestamp, known) in [
        (0, 40, 7, 32),
        (1, 8, 7, 32),
        (1000, 8, 7, 40),
        (1000, 0, 7, 40),
        (4000, 40, 9, 32),
        (4000, 40, 0, 40),
    ] {
        rig.pass(millis);
        rig.commit();
        let heads = rig.shard.stale_heads(0, usize::MAX, |_| true);
        assert_eq!(heads.len(), stale);
        rig.store.cold = true;
        rig.input(Input::ReadHeads(heads));
        rig.warm();
        let found = census(&rig)
            .into_iter()
            .filter(|it| it.head_timestamp == timestamp);
        assert_eq!(found.count(), known);
        changes(&rig);
    }
}

#[test]
fn queue_with_a_postponed_head_is_collected_until_its_head_is_read() {
    let mut rig = Rig::new(true);
    rig.create(queue_of(0), &QueueOptions::default());
    rig.publish(&[queue_of(0)], None, b"a");
    rig.commit();
    for (is_due, expected) in [(false, (0, 1)), (true, (1, 1)), (true, (0, 0))] {
        let heads = rig.shard.stale_heads(0, 10, |_| is_due);
        rig.input(Input::ReadHeads(heads.clone()));
        assert_eq!((heads.len(), changes(&rig).len()), expected);
    }
}

#[test]
fn discards_are_reported_once_per_queue_and_moved_messages_do_not_count() {
    let mut rig = Rig::new(true);
    let limited = QueueOptions {
        max_length: Some(1),
        ..QueueOptions::default()
    };
    let queues = [queue_of(0), queue_of(1)];
    rig.create(queues[0], &limited);
    rig.create(queues[1], &QueueOptions::default());
    for _ in 0..4 {
        rig.publish(&queues, None, b"body");
    }
    rig.commit();
    rig.pass(1);
    rig.commit();
    for (ids, were_moved) in [(vec![1, 2], true), (vec![3], false)] {
        rig.input(Input::Discard {
            queue: queues[1],
            messages: ids.into_iter().map(MessageId).collect(),
            were_moved,
            requester: SessionId(9),
            token: Token(1),
        });
        rig.commit();
    }
    assert_eq!(
        Vec::from_iter(census(&rig).iter().map(|it| it.ready)),
        [1, 1]
    );
    let expected = [
        ((queues[0], Discard::MaxLength), 3),
        ((queues[1], Discard::Purged), 1),
    ];
    assert_eq!(rig.shard.take_discards(), DiscardsByQueue::from(expected));
    assert!(rig.shard.take_discards().is_empty());
    assert_eq!(rig.shard.counters().discards[Discard::Purged], 1);
}
