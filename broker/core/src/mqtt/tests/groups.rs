//! Shared subscriptions whose members accept different packet sizes.

use super::rig::*;
use crate::shard::input::SET_ASIDE_SINCE;

const GROUP: &str = "$share/g/t";
const LARGE: &str = "a payload that exceeds the packet size of a small member";

fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.world.topology.set_cluster_version(SET_ASIDE_SINCE);
    rig
}

fn small_member(rig: &mut Rig, id: &str) -> usize {
    rig.subscriber(clean_with(id, &[Property::MaximumPacketSize(50)]), GROUP, 0)
}

/// A member whose only unit of credit is taken by the message with the packet id 61441.
fn busy_member(rig: &mut Rig, id: &str) -> usize {
    let member = rig.subscriber(clean_with(id, &[Property::ReceiveMaximum(1)]), GROUP, 1);
    rig.inject(&[message("t", "x", 1)]);
    rig.expect(member, &["t=x q1 #61441"]);
    member
}

fn waiting(rig: &Rig) -> u64 {
    levels(&rig.world, "mqtt-share-g/t").ready
}

#[test]
fn message_that_is_too_large_for_some_members_reaches_another_one() {
    let mut rig = rig();
    let small = ["a", "b"].map(|id| small_member(&mut rig, id));
    let large = rig.subscriber(clean(V5, "c"), GROUP, 0);
    rig.inject(&[message("t", LARGE, 1); 6]);
    rig.expect(large, &[format!("t={LARGE}").as_str(); 6]);
    for member in small {
        rig.expect(member, &[]);
        assert_eq!(discards(&mut rig.world, member), []);
    }
}

#[test]
fn large_message_waits_for_a_busy_member_and_delays_no_other_message() {
    let mut rig = rig();
    let busy = [busy_member(&mut rig, "b"), busy_member(&mut rig, "c")];
    let small = small_member(&mut rig, "a");
    rig.inject(&[message("t", LARGE, 1), message("t", "y", 1)]);
    rig.expect(small, &["t=y"]);
    assert_eq!(waiting(&rig), 1);
    rig.puback(busy[1], 61_441);
    rig.expect(busy[1], &[&format!("t={LARGE} q1 #61442")]);
    assert_eq!(waiting(&rig), 0);
}

#[test]
fn message_is_dropped_and_counted_if_no_connected_member_accepts_it() {
    let mut rig = rig();
    let large = busy_member(&mut rig, "c");
    let small = ["a", "b"].map(|id| small_member(&mut rig, id));
    rig.inject(&[message("t", LARGE, 1)]);
    rig.world.disconnect(large);
    rig.inject(&[message("t", LARGE, 1)]);
    assert_eq!(small.map(|it| rig.received(it)).concat(), ["t=x"]);
    let dropped = [(Discard::PacketTooLarge, 2)];
    assert_eq!(discards(&mut rig.world, small[0]), dropped);
    assert_eq!(levels(&rig.world, "mqtt-share-g/t").total(), 0);
}

#[test]
fn member_drops_and_counts_a_large_message_itself_during_an_upgrade() {
    let mut rig = Rig::new();
    let small = small_member(&mut rig, "a");
    rig.inject(&[message("t", LARGE, 1), message("t", "x", 1)]);
    rig.expect(small, &["t=x"]);
    let dropped = [(Discard::PacketTooLarge, 1)];
    assert_eq!(discards(&mut rig.world, small), dropped);
}
