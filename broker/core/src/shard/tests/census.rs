//! What a leader says of its queues.

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::shard::census::{QueueLevels, Strategy};
use crate::shard::effect::DeathReason;
use crate::shard::rig::Rig;

fn census(rig: &Rig) -> Vec<QueueLevels> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        next = rig.shard.census(from, 1, &mut all);
    }
    all
}

#[test]
fn levels_follow_what_comes_and_dies_and_outlast_a_restart() {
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
    let tally = rig.shard.tally();
    let dropped = tally.deaths[0][Strategy::Disabled as usize][DeathReason::MaxLength as usize];
    assert_eq!((tally.queues_created, dropped), (3, 1));

    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 20).expect("is whole");
    rig.restart(&chunks, rig.applied);
    assert_eq!(levels(&rig), [(queue_of(1), 2, 6, 3)]);
}
