//! Tests the annotations of queued messages, also across restarts.

use warren_cluster_core::batch::Batch;
use warren_protocol::FieldTable;

use super::backup::{log, saved};
use super::queue_of;
use crate::definitions::QueueOptions;
use crate::ids::{MessageId, SessionId, Token};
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
    rig.input(Input::Purge {
        queue,
        requester: SessionId(9),
        token: Token(0),
    });
    rig.commit();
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
