//! Tests the `redelivered` flag after a leadership transfer.

use warren_cluster_core::ids::Term;
use warren_protocol::Properties;

use super::*;
use crate::definitions::QueueOptions;
use crate::message::MessageParts;
use crate::shard::effect::Effect;

/// The term in which rigs lead.
const TERM: Term = Term(1);

fn consumer(number: u32) -> Holder {
    let session = SessionId(1);
    Holder { session, number }
}

fn with_a_queue() -> Rig {
    let mut rig = Rig::new(true);
    rig.input(Input::Create {
        queue: queue_of(0),
        config: QueueConfig::default(),
    });
    rig.commit();
    rig
}

/// A queue with ten messages, of which three were delivered.
fn some_handed_out() -> Rig {
    let mut rig = with_a_queue();
    publish(&mut rig, 1, 10, None);
    attach(&mut rig, consumer(1), queue_of(0), 3);
    rig.commit();
    assert_eq!(delivered(&mut rig), [false; 3]);
    assert_eq!(rig.shard.seen(), 3);
    rig
}

/// The ids and `redelivered` flags of the deliveries since the last call.
fn handed_out(rig: &mut Rig) -> Vec<(u64, bool)> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let messages = effects.flat_map(|effect| match effect {
        Effect::Deliver { messages, .. } => messages.into_vec(),
        _ => Vec::new(),
    });
    let marked = messages.map(|message| (message.id.0, message.redelivered));
    marked.collect()
}

fn delivered(rig: &mut Rig) -> Vec<bool> {
    let marks = handed_out(rig).into_iter().map(|(_, mark)| mark);
    marks.collect()
}

fn marks_of_all(rig: &mut Rig) -> Vec<bool> {
    attach(rig, consumer(2), queue_of(0), 20);
    rig.commit();
    delivered(rig)
}

#[test]
fn next_leader_marks_only_delivered_messages_as_redelivered() {
    let mut rig = some_handed_out();
    rig.hand_over(TERM);
    assert_eq!(rig.shard.seen(), 3);
    let marks = marks_of_all(&mut rig);
    assert_eq!(marks, [[true; 3].as_slice(), &[false; 7]].concat());
}

#[test]
fn all_messages_are_marked_if_another_leader_came_in_between() {
    let mut rig = some_handed_out();
    rig.hand_over(Term(2));
    assert_eq!(marks_of_all(&mut rig), [true; 10]);
}

#[test]
fn resigning_leader_delivers_nothing() {
    let mut rig = some_handed_out();
    attach(&mut rig, consumer(3), queue_of(0), 1);
    rig.resign();
    rig.commit();
    assert!(delivered(&mut rig).is_empty());
}

/// Otherwise the resigning leader's expired deadline would wake it continuously until the transfer.
#[test]
fn resigning_leader_leaves_expiry_to_its_successor() {
    let mut rig = Rig::new(true);
    let (queue, config) = (queue_of(0), QueueConfig::default());
    rig.input(Input::Create { queue, config });
    rig.commit();
    rig.publish(&[queue], Some(50), b"body");
    rig.commit();
    rig.resign();
    rig.commit();
    assert!(!rig.pass(60));
    rig.hand_over(TERM);
    rig.commit();
    rig.commit();
    assert!(rig.store.held.is_empty());
}

#[test]
fn messages_published_during_a_transfer_are_not_marked() {
    let mut rig = with_a_queue();
    attach(&mut rig, consumer(1), queue_of(0), 20);
    rig.commit();
    publish(&mut rig, 1, 2, None);
    rig.hand_over(TERM);
    assert_eq!(marks_of_all(&mut rig), [false; 2]);
}

/// The leader resigns, and its successor starts from a checkpoint.
fn restart_in_order(rig: &mut Rig) {
    rig.resign();
    rig.commit();
    rig.begin_checkpoint();
    let chunks = loop {
        if let Some(chunks) = rig.step_checkpoint(1000) {
            break chunks;
        }
    };
    let applied = rig.applied;
    rig.restart(&chunks, applied);
    rig.follow();
    rig.hand_over(TERM);
}

#[test]
fn delivery_marks_survive_a_checkpoint() {
    let mut rig = some_handed_out();
    restart_in_order(&mut rig);
    assert_eq!(rig.shard.seen(), 3);
}

#[test]
fn delivering_a_high_priority_marks_no_lower_priorities() {
    for quorum in [false, true] {
        let mut rig = Rig::new(true);
        let options = QueueOptions {
            quorum,
            max_priority: Some(9),
            ..QueueOptions::default()
        };
        let queue = queue_of(0);
        rig.create(queue, &options);
        for priority in [0, 0, 5, 9, 5, 0] {
            let properties = Properties::EMPTY.edit().priority(priority).finish();
            let parts = MessageParts {
                properties: &properties,
                ..MessageParts::default()
            };
            rig.publish_parts(&[queue], None, &parts);
        }
        attach(&mut rig, consumer(1), queue, 2);
        rig.commit();
        assert_eq!(handed_out(&mut rig), [(4, false), (3, false)]);
        restart_in_order(&mut rig);
        // A leader that delivers nothing passes on its predecessor's marks.
        rig.hand_over(TERM);
        assert_eq!(rig.shard.seen(), 2);
        attach(&mut rig, consumer(2), queue, 20);
        rig.commit();
        let (out, new) = ([(4, true), (3, true)], [5, 1, 2, 6].map(|id| (id, false)));
        assert_eq!(handed_out(&mut rig), [&out[..], &new].concat());
        restart_in_order(&mut rig);
        assert_eq!(rig.shard.seen(), 6);
    }
}
