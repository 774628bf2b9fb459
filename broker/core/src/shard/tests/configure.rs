//! Tests option changes that overlap with earlier, uncommitted ones.

use warren_cluster_core::ids::NodeId;

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::shard::effect::Effect;
use crate::shard::input::{Claim, Input, QueueConfig};
use crate::shard::rig::Rig;

fn ask(rig: &mut Rig, version: u64, max_length: u64) {
    ask_for(rig, 0, version, max_length);
}

fn ask_for(rig: &mut Rig, queue: u8, version: u64, max_length: u64) {
    let options = QueueOptions {
        max_length: Some(max_length),
        ..QueueOptions::default()
    };
    rig.ask_create(queue_of(queue), version, &options);
}

/// Leads anew, and waits for another node's claim.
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
fn a_policy_that_is_taken_back_before_it_holds_does_not_stay() {
    let mut rig = Rig::new(true);
    ask(&mut rig, 1, 100);
    rig.commit();
    ask(&mut rig, 2, 1);
    rig.flush();
    rig.gather();
    ask(&mut rig, 3, 100);
    rig.commit();
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn one_that_is_outdated_before_it_is_proposed_never_holds() {
    let mut rig = Rig::new(true);
    ask(&mut rig, 3, 100);
    rig.commit();
    ask(&mut rig, 2, 1);
    ask(&mut rig, 3, 100);
    rig.flush();
    rig.gather();
    while rig.apply_next() {
        assert_eq!(max_length(&rig), Some(100));
    }
}

#[test]
fn a_queue_that_a_new_leader_is_making_gets_the_policy_that_comes_meanwhile() {
    let mut rig = Rig::new(true);
    raise_barrier(&mut rig);
    ask(&mut rig, 1, 1);
    ask(&mut rig, 2, 100);
    rig.commit();
    pass_barrier(&mut rig);
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn a_policy_that_has_waited_for_its_queue_does_not_overtake_a_newer_one() {
    let mut rig = Rig::new(true);
    raise_barrier(&mut rig);
    ask(&mut rig, 1, 100);
    ask(&mut rig, 2, 1);
    rig.flush();
    rig.gather();
    while rig.apply_next() {}
    ask(&mut rig, 3, 100);
    pass_barrier(&mut rig);
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn a_policy_ends_while_a_new_leader_waits_for_claims() {
    let mut rig = Rig::new(true);
    ask(&mut rig, 1, 1);
    rig.commit();
    raise_barrier(&mut rig);
    ask(&mut rig, 2, 100);
    // Without the end of a step: publishes that have waited are logged ahead of that.
    rig.gather();
    while rig.apply_next() {}
    assert_eq!(max_length(&rig), Some(100));
}

#[test]
fn options_of_definitions_before_those_of_another_queue_are_asked_for_again() {
    let mut rig = Rig::new(true);
    for queue in 0..3 {
        ask_for(&mut rig, queue, 1, 1);
    }
    rig.commit();
    ask_for(&mut rig, 2, 11, 100);
    rig.commit();
    raise_barrier(&mut rig);
    for queue in 0..3 {
        ask_for(&mut rig, queue, 10, 100);
    }
    pass_barrier(&mut rig);
    assert_eq!((max_length(&rig), outdated(&mut rig)), (Some(1), vec![11]));
    ask(&mut rig, 11, 100);
    rig.commit();
    assert_eq!((max_length(&rig), outdated(&mut rig)), (Some(100), vec![]));
}

#[test]
fn a_sweep_brings_no_queue_back() {
    let mut rig = Rig::new(false);
    ask(&mut rig, 1, 1);
    rig.commit();
    let queue = queue_of(0);
    rig.input(Input::Drop { queue });
    rig.commit();
    let config = QueueConfig::default();
    rig.input(Input::Configure { queue, config });
    rig.commit();
    assert!(rig.shard.slots.find(queue).is_none());
}
