//! Tests the annotations of queued messages, also across restarts.

use warren_cluster_core::batch::Batch;
use warren_protocol::FieldTable;

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::ids::{MessageId, SessionId, Token};
use crate::shard::command::{Annotation, encode_annotation};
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
