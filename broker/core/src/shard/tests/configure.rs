//! Tests queue creations and option changes that overlap with earlier, uncommitted ones.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::Machine as _;

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::shard::effect::Effect;
use crate::shard::input::{Claim, Input, QueueConfig};
use crate::shard::rig::Rig;

fn request_config(rig: &mut Rig, version: u64, max_length: u64) {
    request_config_for(rig, 0, version, max_length);
}

fn request_config_for(rig: &mut Rig, queue: u8, version: u64, max_length: u64) {
    let options = QueueOptions {
        max_length: Some(max_length),
        ..QueueOptions::default()
    };
    rig.request_create(queue_of(queue), version, &options);
}

/// Starts a new leadership, which waits for another node's claim.
fn raise_barrier(rig: &mut Rig) {
    rig.follow();
    rig.lead(&[NodeId(2)]);
}

fn pass_barrier(rig: &mut Rig) {
    rig.input(Input::Claim(Claim {
        node: NodeId(2),
        ..Claim::default()
    }));
    rig.commit();
}

fn outdated(rig: &mut Rig) -> Vec<u64> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let versions = effects.filter_map(|effect| match effect {
        Effect::Outdated { version } => Some(version.0),
        _ => None,
    });
    versions.collect()
}

fn max_length(rig: &Rig) -> Option<u64> {
    rig.shard.options_of(queue_of(0))?.max_length
}

#[test]
fn policy_that_is_reverted_before_its_commit_leaves_the_old_options() {
    let mut rig = Rig::new(true);
    request_config(&mut rig, 1, 100);
    rig.commit();
    request_config(&mut rig, 2, 1);
    rig.flush();
    rig.gather();
    request_config(&mut rig, 3, 100);
    rig.commit();
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn policy_that_is_outdated_before_its_proposal_never_applies() {
    let mut rig = Rig::new(true);
    request_config(&mut rig, 3, 100);
    rig.commit();
    request_config(&mut rig, 2, 1);
    request_config(&mut rig, 3, 100);
    rig.flush();
    rig.gather();
    while rig.apply_next() {
        assert_eq!(max_length(&rig), Some(100));
    }
}

#[test]
fn queue_in_creation_gets_a_policy_that_arrives_meanwhile() {
    let mut rig = Rig::new(true);
    raise_barrier(&mut rig);
    request_config(&mut rig, 1, 1);
    request_config(&mut rig, 2, 100);
    rig.commit();
    pass_barrier(&mut rig);
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn a_policy_that_has_waited_for_its_queue_does_not_overtake_a_newer_one() {
    let mut rig = Rig::new(true);
    raise_barrier(&mut rig);
    request_config(&mut rig, 1, 100);
    request_config(&mut rig, 2, 1);
    rig.flush();
    rig.gather();
    while rig.apply_next() {}
    request_config(&mut rig, 3, 100);
    pass_barrier(&mut rig);
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn options_change_while_a_new_leader_waits_for_claims() {
    let mut rig = Rig::new(true);
    request_config(&mut rig, 1, 1);
    rig.commit();
    raise_barrier(&mut rig);
    request_config(&mut rig, 2, 100);
    // The step does not end here, because waiting publishes are logged before its end.
    rig.gather();
    while rig.apply_next() {}
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn options_from_outdated_definitions_are_requested_again() {
    let mut rig = Rig::new(true);
    for queue in 0..3 {
        request_config_for(&mut rig, queue, 1, 1);
    }
    rig.commit();
    request_config_for(&mut rig, 2, 11, 100);
    rig.commit();
    raise_barrier(&mut rig);
    for queue in 0..3 {
        request_config_for(&mut rig, queue, 10, 100);
    }
    pass_barrier(&mut rig);
    assert_eq!((max_length(&rig), outdated(&mut rig)), (Some(1), vec![11]));
    request_config(&mut rig, 11, 100);
    rig.commit();
    assert_eq!((max_length(&rig), outdated(&mut rig)), (Some(100), vec![]));
}

#[test]
fn configure_does_not_recreate_a_dropped_queue() {
    let mut rig = Rig::new(false);
    request_config(&mut rig, 1, 1);
    rig.commit();
    let queue = queue_of(0);
    rig.input(Input::Drop { queue });
    rig.commit();
    let config = QueueConfig::default();
    rig.input(Input::Configure { queue, config });
    rig.commit();
    assert!(rig.shard.slots.find(queue).is_none());
}

#[test]
fn leader_with_outdated_definitions_does_not_recreate_a_dropped_queue() {
    let (mut rig, queue) = (Rig::new(true), queue_of(0));
    rig.create(queue, &QueueOptions::default());
    rig.input(Input::Drop { queue });
    rig.commit();
    raise_barrier(&mut rig);
    rig.create(queue, &QueueOptions::default());
    pass_barrier(&mut rig);
    assert!(rig.shard.slots.find(queue).is_none());
}

/// Publishes do not wait for claims, so the creation of their queue must not wait either.
#[test]
fn new_queue_stores_a_publish_while_its_leader_waits_for_claims() {
    let (mut rig, queue) = (Rig::new(true), queue_of(0));
    raise_barrier(&mut rig);
    request_config(&mut rig, 1, 100);
    rig.publish(&[queue], None, b"body");
    pass_barrier(&mut rig);
    let mut live = Vec::new();
    rig.shard.live(queue.0, 0..=100, &mut live);
    assert_eq!(live.len(), 1);
}
