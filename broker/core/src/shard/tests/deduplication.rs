//! Tests message deduplication, also across restarts.

use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::{Admission, Machine};
use warren_protocol::{FieldTable, FieldValue, Properties};

use super::queue_of;
use crate::definitions::{Deduplication, QueueOptions};
use crate::ids::{Holder, MessageId, SessionId, Token};
use crate::message::{DEATHS, MessageParts};
use crate::shard::command::encode_enqueue;
use crate::shard::input::{Claim, ClaimedHolder, Input, Settle, Verdict};
use crate::shard::rig::Rig;

fn publish(rig: &mut Rig, id: i32) {
    publish_with(rig, &FieldTable::new().with("id", id));
}

fn publish_with(rig: &mut Rig, headers: &FieldTable) {
    let properties = Properties::EMPTY.edit().headers_from(headers).finish();
    let parts = MessageParts {
        properties: &properties,
        body: b"x",
        ..MessageParts::default()
    };
    rig.publish_parts(&[queue_of(0)], None, &parts);
    rig.commit();
}

fn options(header: &str, size: u32) -> QueueOptions {
    QueueOptions {
        deduplication: Some(Deduplication {
            header: Box::from(header.as_bytes()),
            size,
            ttl: None,
        }),
        ..QueueOptions::default()
    }
}

fn create(rig: &mut Rig, version: u64, options: &QueueOptions) {
    rig.request_create(queue_of(0), version, options);
    rig.commit();
}

#[test]
fn deduplication_accepts_a_message_from_a_retry_queue_and_records_its_value() {
    for size in [0, 10] {
        let mut rig = Rig::new(true);
        create(&mut rig, 1, &options("id", size));
        publish(&mut rig, 7);
        // The message moves to a retry queue, and returns as a dead letter.
        rig.input(Input::Purge {
            queue: queue_of(0),
            requester: SessionId(9),
            token: Token(0),
        });
        rig.commit();
        assert_eq!(rig.store.held.len(), 0);
        let headers = FieldTable::new().with("id", 7);
        let headers = headers.with(DEATHS, Vec::<FieldValue>::new());
        let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
        let parts = MessageParts {
            properties: &properties,
            ..MessageParts::default()
        };
        for number in 1..3 {
            rig.append_dead_letter(queue_of(0), number, &parts);
            rig.commit();
            assert_eq!(rig.store.held.len() as u64, number, "always let in");
        }
        publish(&mut rig, 7);
        assert_eq!(rig.store.held.len(), 2, "its producer's second copy");
    }
}

#[test]
fn changing_the_deduplication_header_clears_the_cache() {
    let mut rig = Rig::new(true);
    create(&mut rig, 1, &options("id", 10));
    publish(&mut rig, 7);
    create(&mut rig, 2, &options("id", 20));
    publish(&mut rig, 7);
    assert_eq!(rig.store.held.len(), 1, "the same header");
    create(&mut rig, 3, &options("order", 20));
    publish_with(&mut rig, &FieldTable::new().with("order", 7));
    assert_eq!(rig.store.held.len(), 2, "another one");
}

#[test]
fn duplicates_are_detected_after_a_checkpoint_and_a_replay() {
    let mut rig = Rig::new(true);
    create(&mut rig, 1, &options("id", 2000));
    (0..2500).for_each(|id| publish(&mut rig, id));
    rig.begin_checkpoint();
    // The cache changes while the checkpoint is being written.
    publish(&mut rig, 2500);
    let chunks = rig.step_checkpoint(1 << 20).expect("small");
    let (dump, applied) = (rig.dump(), rig.applied - 1);
    for (chunks, from) in [(chunks, applied), (Vec::new(), 0)] {
        rig.restart(&chunks, from);
        assert_eq!(rig.dump(), dump);
        let held = rig.store.held.len();
        for id in [501, 1500, 2500] {
            publish(&mut rig, id);
        }
        assert_eq!(rig.store.held.len(), held, "all are known");
    }
    let held = rig.store.held.len();
    publish(&mut rig, 500);
    assert_eq!(rig.store.held.len(), held + 1, "that one is forgotten");
}

/// A batch with a message for each id.
fn batch_of(ids: &[i32]) -> Batch {
    let mut batch = Batch::default();
    for &id in ids {
        let headers = FieldTable::new().with("id", id);
        let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
        let parts = MessageParts {
            properties: &properties,
            ..MessageParts::default()
        };
        batch.push(|out| encode_enqueue(out, &[queue_of(0)], None, &parts));
    }
    batch
}

fn waits(rig: &Rig, ids: &[i32], lacks_inputs: bool) -> bool {
    let batch = batch_of(ids);
    rig.shard
        .awaits_inputs(batch.commands(), batch.payload(), lacks_inputs)
}

#[test]
fn only_a_duplicate_waits_for_missing_inputs_in_logged_and_unlogged_shards() {
    for is_logged in [false, true] {
        let mut rig = Rig::new(is_logged);
        create(&mut rig, 1, &options("id", 0));
        publish(&mut rig, 7);
        assert!(waits(&rig, &[8, 7], true));
        assert!(!waits(&rig, &[8], true));
        assert!(!waits(&rig, &[7], false));
    }
}

/// Claims the first message for a holder on `node`.
fn claim_first(rig: &mut Rig, node: NodeId) -> Holder {
    let session = SessionId::new(node, 1);
    let holder = Holder { session, number: 1 };
    let holders = vec![ClaimedHolder {
        queue: queue_of(0),
        holder,
        consumer: None,
        held: vec![(1, 1)],
    }];
    rig.input(Input::Claim(Claim { node, holders }));
    holder
}

#[test]
fn republished_value_is_stored_if_the_acknowledgement_waits_for_a_claim() {
    let (node, other) = (NodeId(2), NodeId(3));
    for is_late in [false, true] {
        let mut rig = Rig::new(true);
        create(&mut rig, 1, &options("id", 0));
        publish(&mut rig, 7);
        rig.follow();
        rig.lead(&[node, other]);
        let holder = claim_first(&mut rig, node);
        if is_late {
            rig.node_down(other);
            rig.pacing.queues = 1;
            claim_first(&mut rig, node);
        }
        rig.input(Input::Settle(Settle {
            queue: queue_of(0),
            holder,
            first: MessageId(1),
            last: MessageId(1),
            verdict: Verdict::Ack,
        }));
        assert!(!waits(&rig, &[8], false));
        assert_eq!(rig.offer(batch_of(&[8])), Admission::Accept);
        assert!(waits(&rig, &[9, 7], false));
        if !is_late {
            rig.node_down(other);
        }
        rig.flush();
        assert!(!waits(&rig, &[9, 7], false));
        assert_eq!(rig.offer(batch_of(&[9, 7])), Admission::Accept);
        rig.commit();
        let slot = rig.shard.slots.get(queue_of(0)).expect("was created");
        let ids = slot.queue.messages.range(0..=u64::MAX).map(|it| it.0);
        assert_eq!(ids.collect::<Vec<_>>(), [2, 3, 4]);
    }
}

#[test]
fn duplicate_does_not_wait_for_claims_if_values_outlive_their_messages() {
    let mut rig = Rig::new(true);
    create(&mut rig, 1, &options("id", 10));
    rig.create(queue_of(1), &options("id", 0));
    publish(&mut rig, 7);
    rig.follow();
    rig.lead(&[NodeId(2)]);
    assert!(!waits(&rig, &[7], true));
}
