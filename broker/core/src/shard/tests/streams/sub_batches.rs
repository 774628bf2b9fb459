//! Stored sub-batches: their offsets, and packing, retention and backups.

use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::Time;
use warren_protocol::stream::{Compression, SubBatch};

use super::{STREAM, all, backup, body, page, publish, rig, stream_request};
use crate::definitions::Retention;
use crate::message::MessageParts;
use crate::message::sub_batch::{CONTINUATION, StoredBatch};
use crate::shard::backup::{Restore, Step, encode_restore};
use crate::shard::rig::Rig;
use crate::shard::stream::upkeep::PACK_BLOCKS;
use crate::shard::stream::{
    AppendBuilder, Entry, Position, Selection, Source, StreamAnswer, StreamRequest,
};

/// Publishes one sub-batch whose bodies begin with these offsets.
fn publish_batch(rig: &mut Rig, offsets: std::ops::Range<u64>, size: usize) {
    let bodies = Vec::from_iter(offsets.map(|it| body(it, size)));
    let messages = Vec::from_iter(bodies.iter().map(Vec::as_slice));
    let mut buffer = Vec::new();
    let batch = SubBatch::pack(Compression::Lz4, &messages, &mut buffer).expect("fits");
    let mut builder = AppendBuilder::default();
    builder.add_sub_batch(&StoredBatch {
        routing_key: b"s",
        batch,
    });
    let mut commands = Batch::default();
    commands.push(|out| builder.finish(STREAM, b"", None, out));
    rig.offer(commands);
    rig.commit();
}

/// The offsets from `start` on. Checks that each has its own body.
fn read(rig: &mut Rig, start: u64, accepts_runs: bool) -> Vec<u64> {
    let mut from = Position::new(start, Time(0));
    let mut offsets = Vec::new();
    loop {
        let mut read = page(from, 50, Source::LeaderNow);
        read.accepts_runs = accepts_runs;
        let answer = match stream_request(rig, StreamRequest::Read(read)) {
            StreamAnswer::Runs { runs, next } => {
                let mut entries = Vec::<Entry>::new();
                for mut run in runs {
                    while run.offset < run.end {
                        entries.push(run.take_front().expect("is well formed"));
                    }
                }
                StreamAnswer::Page { entries, next }
            }
            other => other,
        };
        let selection = Selection {
            from: from.offset,
            ..Selection::default()
        };
        let StreamAnswer::Page { entries, next } = answer.unpacked(selection) else {
            unreachable!("a read is answered with a page");
        };
        for entry in entries {
            let parts = MessageParts::decode(&entry.message).expect("a message");
            assert_eq!(parts.body, body(entry.offset, parts.body.len()));
            offsets.push(entry.offset);
        }
        if std::mem::replace(&mut from, next).offset == next.offset {
            return offsets;
        }
    }
}

#[test]
fn read_starts_at_any_offset_of_packed_and_unpacked_sub_batches() {
    let mut rig = rig(Retention::default());
    let end = 4 * (u64::from(PACK_BLOCKS) / 2 + 2);
    for at in (0..end).step_by(4) {
        publish_batch(&mut rig, at..at + 3, 8);
        publish(&mut rig, at + 3..at + 4, 8);
    }
    assert_eq!(rig.store.held.len(), 1 + 4);
    rig.restart(&[], 0);
    for start in (0..5).chain(end - 5..=end) {
        for accepts_runs in [false, true] {
            assert_eq!(read(&mut rig, start, accepts_runs), all(start..end));
        }
    }
}

#[test]
fn size_limit_counts_compressed_bytes_also_after_a_restore() {
    let retention = Retention {
        max_age: None,
        max_bytes: Some(50_000),
    };
    let mut source = rig(retention);
    for at in (0..500).step_by(100) {
        publish_batch(&mut source, at..at + 100, 1000);
    }
    assert_eq!(read(&mut source, 0, false), all(0..500));
    backup::log(&mut source, Step::Begin);
    backup::log(&mut source, Step::Cut);
    let saved = backup::saved(&mut source);
    assert_eq!(Vec::from_iter(saved.iter().map(|it| it.id)), all(1..501));

    let mut target = rig(retention);
    let mut after = 0;
    for it in saved.iter().filter(|it| it.message != CONTINUATION) {
        let restore = Restore {
            queue: STREAM,
            source: 1,
            id: it.id,
            after: std::mem::replace(&mut after, it.id),
            delivery_count: 0,
            state: it.state,
            message: &it.message,
        };
        let mut batch = Batch::default();
        batch.push(|out| encode_restore(out, &restore));
        target.offer(batch);
        target.commit();
    }
    publish(&mut target, 500..501, 8);
    assert_eq!(read(&mut target, 0, false), all(0..501));
}
