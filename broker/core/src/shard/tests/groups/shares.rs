//! Tests how a fair queue shares its workers and its length limit.

use super::*;

#[test]
fn group_with_the_fewest_unacknowledged_messages_goes_first() {
    let mut rig = queue_with(&options(GroupMode::Fair, 1), "aaaabbbb");
    attach(&mut rig, 1, 2);
    assert_eq!(delivered(&mut rig), [1, 5]);
    for id in 5..8 {
        settle(&mut rig, 1, id, Verdict::Ack);
        assert_eq!(delivered(&mut rig), [id + 1]);
    }
}

#[test]
fn largest_group_loses_its_oldest_messages_at_the_length_limit() {
    let options = QueueOptions {
        max_length: Some(3),
        ..options(GroupMode::Fair, 1)
    };
    let mut rig = queue_with(&options, "baaaaa");
    attach(&mut rig, 1, 0);
    assert_eq!(delivered(&mut rig), [1, 5, 6]);
}

#[test]
fn leadership_transfer_marks_only_the_delivered_messages() {
    let mut rig = queue_with(&options(GroupMode::Fair, 1), "aaab");
    rig.shard.versions.cluster = crate::shard::command::MARK_DELIVERED_SINCE;
    attach(&mut rig, 1, 2);
    assert_eq!(delivered(&mut rig), [1, 4]);
    rig.hand_over(warren_cluster_core::ids::Term(1));
    attach(&mut rig, 2, 0);
    rig.commit();
    let messages = rig.effects.drain(..).flat_map(|effect| match effect {
        Effect::Deliver { messages, .. } => messages.into_vec(),
        _ => Vec::new(),
    });
    let marks = Vec::from_iter(messages.map(|it| (it.id.0, it.redelivered)));
    assert_eq!(marks, [(1, true), (4, true), (2, false), (3, false)]);
}
