//! Options that change while others are on their way.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::shard::input::{Claim, Input, QueueConfig};
use crate::shard::rig::Rig;

fn ask(rig: &mut Rig, version: u64, max_length: u64) {
    let options = QueueOptions {
        max_length: Some(max_length),
        ..QueueOptions::default()
    };
    let config = QueueConfig {
        options: options.encode(),
        version: Version(version),
        ..QueueConfig::default()
    };
    let queue = queue_of(0);
    rig.input(Input::Create { queue, config });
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
    rig.follow();
    rig.lead(&[NodeId(2)]);
    ask(&mut rig, 1, 1);
    ask(&mut rig, 2, 100);
    rig.commit();
    rig.input(Input::Claim(Claim {
        node: NodeId(2),
        ..Claim::default()
    }));
    rig.commit();
    assert_eq!(max_length(&rig), Some(100));
}
