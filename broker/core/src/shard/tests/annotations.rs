//! Tests the annotations of queued messages, also across restarts.

use warren_cluster_core::batch::Batch;
use warren_protocol::{FieldTable, Properties};

use super::backup::{index, log, publish, purge, rig_with, saved};
use super::queue_of;
use crate::definitions::QueueOptions;
use crate::ids::{MessageId, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::backup::Step;
use crate::shard::command::{Annotation, encode_annotation};
use crate::shard::effect::{Effect, Reply};
use crate::shard::input::Input;
use crate::shard::rig::Rig;

fn annotate(rig: &mut Rig, id: u64, name: &'static str, value: &str) {
    let headers = &FieldTable::new().with(name, value).to_bytes();
    let annotation = Annotation {
        queue: queue_of(0),
        message: MessageId(id),
        headers,
    };
    let mut batch = Batch::default();
    batch.push(|out| encode_annotation(out, &annotation));
    let _ = rig.offer(batch);
    rig.commit();
}

fn has(rig: &Rig, text: &str) -> bool {
    rig.dump()
        .windows(text.len())
        .any(|it| it == text.as_bytes())
}

#[test]
fn annotations_are_limited_checkpointed_and_removed_with_their_message() {
    let (mut rig, queue) = (Rig::new(true), queue_of(0));
    rig.create(queue, &QueueOptions::default());
    rig.publish(&[queue], None, b"m");
    annotate(&mut rig, 1, "x-kept", &"a".repeat(10_000));
    annotate(&mut rig, 1, "x-excess", &"a".repeat(10_000));
    annotate(&mut rig, 2, "x-orphan", "");
    assert_eq!(rig.shard.counters().annotations_dropped, 1);
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 20).expect("is small");
    rig.restart(&chunks, rig.log.len());
    assert_eq!(
        ["x-kept", "x-excess", "x-orphan"].map(|it| has(&rig, it)),
        [true, false, false]
    );
    purge(&mut rig);
    assert!(!has(&rig, "x-kept"));
}

#[test]
fn browser_and_backup_include_annotations() {
    let is_annotated = |message: &[u8]| message.windows(6).any(|it| it == b"x-kept");
    let (mut rig, queue) = (Rig::new(true), queue_of(0));
    rig.create(queue, &QueueOptions::default());
    rig.publish(&[queue], None, b"m");
    annotate(&mut rig, 1, "x-kept", "a");
    rig.input(Input::List {
        queue,
        from: MessageId(0),
        limit: 1,
        body_bytes: Some(1),
        requester: SessionId(9),
        token: Token(0),
    });
    rig.commit();
    let page = rig.effects.drain(..).find_map(|effect| match effect {
        Effect::Reply {
            reply: Reply::Messages(page),
            ..
        } => Some(page),
        _ => None,
    });
    assert!(is_annotated(&page.expect("is listed").messages[0].content));
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    assert!(is_annotated(&saved(&mut rig)[0].message));
}

/// Compares the annotation `x-a` of each saved message. An empty text means no annotation.
#[track_caller]
fn assert_saved(rig: &mut Rig, expected: &[&str]) {
    let messages = saved(rig);
    assert_eq!(messages.len(), expected.len());
    for (saved, value) in messages.iter().zip(expected) {
        let parts = MessageParts::decode(&saved.message).expect("is valid");
        let headers = Properties::from_raw(parts.properties).headers();
        let expected = (!value.is_empty()).then(|| FieldTable::new().with("x-a", *value));
        assert_eq!(headers.and_then(|it| it.to_field_table().ok()), expected);
    }
}

#[test]
fn snapshot_keeps_the_annotations_of_the_cut_across_changes_removals_and_restarts() {
    let mut rig = rig_with(&QueueOptions::default(), "a");
    log(&mut rig, Step::Begin);
    annotate(&mut rig, 1, "x-a", "removed");
    purge(&mut rig);
    publish(&mut rig, "bcde");
    for (id, value) in [(2, "same"), (3, "same"), (4, "other")] {
        annotate(&mut rig, id, "x-a", value);
    }
    log(&mut rig, Step::Cut);
    annotate(&mut rig, 3, "x-a", "late");
    annotate(&mut rig, 5, "x-a", "late");
    let expected = ["removed", "same", "same", "other", ""];
    assert_saved(&mut rig, &expected);
    let runs = Vec::from_iter(index(&mut rig).iter().map(|it| (it.first, it.last)));
    assert_eq!(runs, [(1, 1), (2, 3), (4, 4), (5, 5)]);

    rig.input(Input::Drop { queue: queue_of(0) });
    rig.commit();
    assert_saved(&mut rig, &expected);
    rig.begin_checkpoint();
    let chunks = (0..100).find_map(|_| rig.step_checkpoint(1));
    rig.restart(&chunks.expect("is small"), rig.log.len());
    assert_saved(&mut rig, &expected);
    log(&mut rig, Step::Release);
    assert!(!has(&rig, "x-a"));
}

#[test]
fn annotated_copy_of_a_broadcast_is_saved_with_its_own_bytes() {
    let mut rig = Rig::new(true);
    let queues = [queue_of(0), queue_of(1), queue_of(2)];
    for queue in queues {
        rig.create(queue, &QueueOptions::default());
    }
    rig.publish(&queues, None, b"m");
    annotate(&mut rig, 1, "x-a", "own");
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    assert_saved(&mut rig, &["own", "", ""]);
    let copies = Vec::from_iter(saved(&mut rig).iter().map(|it| it.copy_of));
    assert_eq!(copies, [None, None, Some(1)]);
}

#[test]
fn snapshot_is_released_if_it_collects_too_many_annotations_before_its_cut() {
    let (mut rig, value) = (rig_with(&QueueOptions::default(), ""), "a".repeat(16_000));
    log(&mut rig, Step::Begin);
    for round in 0..9 {
        assert!(rig.shard.running_backup().is_some());
        publish(&mut rig, &"m".repeat(250));
        (1..=250).for_each(|id| annotate(&mut rig, round * 250 + id, "x-a", &value));
        purge(&mut rig);
    }
    assert_eq!(rig.shard.running_backup(), None);
}
