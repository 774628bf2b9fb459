//! Tests delivery rates and pauses, with and without groups.

use super::*;

fn limited(millis: u64, options: QueueOptions) -> QueueOptions {
    QueueOptions {
        delivery_interval: Some(millis * 1_000_000),
        ..options
    }
}

/// The number of deliveries within this time, if the clock advances in steps of `step` ms.
fn count_within(rig: &mut Rig, millis: u64, step: u64) -> usize {
    let counts = (0..millis / step).map(|_| {
        rig.pass(step);
        delivered(rig).len()
    });
    counts.sum()
}

#[test]
fn all_consumers_share_the_rate_even_if_timers_are_late() {
    for base in [QueueOptions::default(), options(GroupMode::Fair, 1)] {
        let mut rig = queue_with(&limited(10, base), &"ab".repeat(200));
        (1..=3).for_each(|number| attach(&mut rig, number, 0));
        assert_eq!(delivered(&mut rig), [1]);
        for step in [1, 25, 100] {
            assert_eq!(count_within(&mut rig, 1000, step), 100);
        }
    }
}

#[test]
fn idle_time_and_a_failover_grant_no_burst() {
    let mut rig = queue_with(&limited(1000, QueueOptions::default()), "aaaa");
    rig.pass(60_000);
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1]);
    rig.pass(900);
    fail_over(&mut rig, vec![claimed(1, 0, &[1])]);
    assert!(delivered(&mut rig).is_empty());
    assert_eq!(count_within(&mut rig, 900, 100), 0);
    assert_eq!(count_within(&mut rig, 1100, 100), 2);
}

#[test]
fn get_waits_for_a_near_slot_and_finds_nothing_before_a_distant_one() {
    for (millis, second) in [(500, Some(2)), (5000, None)] {
        let mut rig = queue_with(&limited(millis, QueueOptions::default()), "aaa");
        for _ in 0..2 {
            rig.input(Input::Get {
                queue: QUEUE,
                holder: holder(1),
                auto_ack: false,
                token: Token(0),
                ignores_throttle: false,
            });
            rig.commit();
        }
        rig.pass(500);
        rig.commit();
        let results = rig.effects.drain(..).filter_map(|effect| match effect {
            Effect::GetResult { message, .. } => Some(message.map(|it| it.id.0)),
            _ => None,
        });
        assert_eq!(Vec::from_iter(results), [Some(1), second]);
    }
}

#[test]
fn timed_pause_survives_a_failover_and_ends_by_itself() {
    let mut rig = queue_with(&ordered(), "ab");
    let options = QueueOptions {
        paused_until: Some(rig.now.wall.0 + 5000),
        ..ordered()
    };
    rig.create(QUEUE, &options);
    attach(&mut rig, 1, 0);
    assert_eq!(count_within(&mut rig, 2000, 100), 0);
    fail_over(&mut rig, vec![claimed(1, 0, &[])]);
    assert_eq!(count_within(&mut rig, 2900, 100), 0);
    assert_eq!(count_within(&mut rig, 200, 100), 2);
}

#[test]
fn credit_of_consumers_counts_against_a_length_limit_again_after_a_pause() {
    let mut rig = queue_with(&QueueOptions::default(), "");
    let options = QueueOptions {
        paused_until: Some(rig.now.wall.0 + 1000),
        max_length: Some(2),
        overflow: crate::definitions::Overflow::RejectPublish,
        ..QueueOptions::default()
    };
    rig.create(QUEUE, &options);
    attach(&mut rig, 1, 100);
    rig.commit();
    rig.pass(1100);
    rig.commit();
    (0..20).for_each(|_| publish(&mut rig, b'a', 0, None));
    assert_eq!(delivered(&mut rig).len(), 20);
}

#[test]
fn polling_client_and_consumers_take_turns() {
    let mut rig = queue_with(&limited(250, QueueOptions::default()), &"a".repeat(50));
    attach(&mut rig, 1, 0);
    let mut consumed = 0;
    for _ in 0..100 {
        rig.input(Input::Get {
            queue: QUEUE,
            holder: holder(2),
            auto_ack: false,
            token: Token(0),
            ignores_throttle: false,
        });
        consumed += count_within(&mut rig, 50, 50);
    }
    assert!((9..=12).contains(&consumed), "{consumed}");
}
