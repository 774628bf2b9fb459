//! Streams in one shard: reading, packing, retention, checkpoints and stored offsets.

mod clients;
mod sub_batches;

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Machine;
use warren_cluster_core::send_buffer::SendBuffer;
use warren_protocol::amqp10::Writer;

use super::backup;
use crate::definitions::{QueueOptions, Retention};
use crate::discards::Discard;
use crate::ids::{QueueId, SessionId, Token};
use crate::message::MessageParts;
use crate::message::filter::{Expression, Kind};
use crate::shard::backup::{Restore, Step, encode_restore};
use crate::shard::effect::{Effect, Reply};
use crate::shard::input::Input;
use crate::shard::rig::Rig;
use crate::shard::stream::upkeep::PACK_BLOCKS;
use crate::shard::stream::{
    Entry, Filter, OFFSETS_MAX, Position, Read, Requester, Source, Start, StreamAnswer,
    StreamInput, StreamRequest,
};
use crate::shard::{command, wire};

const STREAM: QueueId = QueueId(7);

fn rig(retention: Retention) -> Rig {
    let mut rig = Rig::new(true);
    let options = QueueOptions {
        stream: Some(retention),
        ..QueueOptions::default()
    };
    rig.create(STREAM, &options);
    rig
}

fn body(offset: u64, size: usize) -> Vec<u8> {
    let mut body = offset.to_le_bytes().to_vec();
    body.resize(size.max(8), offset as u8);
    body
}

/// Publishes one batch whose bodies begin with these offsets.
fn publish(rig: &mut Rig, offsets: std::ops::Range<u64>, size: usize) {
    let mut batch = Batch::new(64);
    for offset in offsets {
        let body = &body(offset, size);
        let parts = MessageParts {
            body,
            ..MessageParts::default()
        };
        let ttl = offset.is_multiple_of(3).then_some(1);
        batch.push(|out| command::encode_enqueue(out, &[STREAM], ttl, &parts));
    }
    rig.offer(batch);
    rig.commit();
}

/// Sends a request through the wire format.
fn send(rig: &mut Rig, request: StreamRequest) {
    let requester = Requester {
        session: SessionId(1),
        token: Token(2),
        consumer: 3,
    };
    let input = Input::Stream(Box::new(StreamInput {
        queue: STREAM,
        requester,
        request,
    }));
    let mut out = SendBuffer::default();
    wire::encode_input(&input, &mut out);
    assert_eq!(
        wire::decode_input(&out.take().concat().into()),
        Ok(input.clone())
    );
    rig.input(input);
    rig.commit();
}

fn answer(rig: &mut Rig) -> Option<StreamAnswer> {
    let effect = rig.effects.pop()?;
    let mut out = SendBuffer::default();
    wire::encode_effects(std::slice::from_ref(&effect), &mut out);
    assert_eq!(
        wire::decode_effects(&out.take().concat().into()),
        Ok(vec![effect.clone()])
    );
    match effect {
        Effect::Reply {
            reply: Reply::Stream(reply),
            ..
        } => Some(reply.answer),
        _ => None,
    }
}

fn stream_request(rig: &mut Rig, request: StreamRequest) -> StreamAnswer {
    send(rig, request);
    answer(rig).expect("the request is answered")
}

fn page(from: Position, messages: u32, source: Source) -> Read {
    Read {
        from,
        messages,
        bytes: 100_000,
        filter: None,
        source,
        accepts_runs: false,
    }
}

fn seek(rig: &mut Rig, start: Start, name: Option<&'static str>) -> Position {
    let name = name.map(Bytes::from);
    match stream_request(rig, StreamRequest::Seek { start, name }) {
        StreamAnswer::Position(position) => position,
        other => unreachable!("{other:?}"),
    }
}

/// The offsets from a start to the end of the stream. Checks that each has its own body, and that
/// runs contain the same messages.
fn read(rig: &mut Rig, start: Start, per_page: u32) -> Vec<u64> {
    let (mut from, mut offsets) = (seek(rig, start, None), Vec::new());
    let mut in_runs = read_runs(rig, from).into_iter();
    loop {
        let request = StreamRequest::Read(page(from, per_page, Source::LeaderNow));
        let StreamAnswer::Page { entries, next } = stream_request(rig, request) else {
            unreachable!("a read is answered with a page");
        };
        assert!(entries.len() <= per_page as usize);
        for entry in entries {
            let found = MessageParts::decode(&entry.message)
                .expect("a message")
                .body;
            assert_eq!(found, body(entry.offset, found.len()));
            offsets.push(entry.offset);
            assert_eq!(in_runs.next(), Some(entry));
        }
        if std::mem::replace(&mut from, next) == next {
            assert_eq!(in_runs.next(), None);
            return offsets;
        }
    }
}

fn read_runs(rig: &mut Rig, mut from: Position) -> Vec<Entry> {
    let mut found = Vec::new();
    loop {
        let mut read = page(from, 9, Source::LeaderNow);
        read.accepts_runs = true;
        let (runs, next) = match stream_request(rig, StreamRequest::Read(read)) {
            StreamAnswer::Runs { runs, next } => (runs, next),
            StreamAnswer::Page { entries, next } => {
                assert!(entries.is_empty() || from.not_before > Time(0));
                found.extend(entries);
                (Vec::new(), next)
            }
            other => unreachable!("{other:?}"),
        };
        for mut run in runs {
            for offset in run.offset..run.end {
                let (time, message, size) = run.front().expect("a message");
                let message = Bytes::copy_from_slice(message);
                found.push(Entry {
                    offset,
                    time,
                    message,
                });
                run.advance(1, size);
            }
        }
        if std::mem::replace(&mut from, next) == next {
            return found;
        }
    }
}

fn all(offsets: std::ops::Range<u64>) -> Vec<u64> {
    offsets.collect()
}

#[test]
fn single_messages_are_packed_and_keep_their_offsets_and_times() {
    let mut rig = rig(Retention::default());
    let (start, count) = (rig.now.wall, 2 * u64::from(PACK_BLOCKS) + 5);
    for offset in 0..count {
        publish(&mut rig, offset..offset + 1, 20);
        rig.pass(1);
    }
    assert_eq!(rig.store.held.len(), 2 + 5);
    assert_eq!(read(&mut rig, Start::Offset(0), 7), all(0..count));
    assert_eq!(read(&mut rig, Start::Offset(1500), 900), all(1500..count));
    assert_eq!(
        read(&mut rig, Start::Time(Time(start.0 + 700)), 900),
        all(700..count)
    );
    assert_eq!(read(&mut rig, Start::Age(10), 900), all(count - 10..count));
}

#[test]
fn large_batches_are_not_written_again() {
    let mut rig = rig(Retention::default());
    let entries = rig.log.len();
    for batch in 0..8 {
        publish(&mut rig, batch * 100..batch * 100 + 100, 1000);
    }
    assert_eq!((rig.store.held.len(), rig.log.len() - entries), (8, 8));
    assert_eq!(read(&mut rig, Start::Last, 33), all(700..800));
    assert_eq!(read(&mut rig, Start::Next, 33), all(0..0));
    assert_eq!(read(&mut rig, Start::Time(Time(u64::MAX)), 33), all(0..0));
}

#[test]
fn packing_waits_for_the_disk_and_continues_under_a_new_leader() {
    let mut rig = rig(Retention::default());
    rig.store.cold = true;
    (0..10).for_each(|at| publish(&mut rig, at..at + 1, 60_000));
    rig.follow();
    rig.lead(&[]);
    rig.commit();
    assert_eq!(rig.store.held.len(), 10);
    rig.warm();
    rig.commit();
    assert_eq!(rig.store.held.len(), 2);
    assert_eq!(read(&mut rig, Start::Offset(0), 4), all(0..10));
}

#[test]
fn read_at_the_end_waits_for_a_message_or_times_out() {
    let mut rig = rig(Retention::default());
    let read_at = |at| StreamRequest::Read(page(Position::new(at, Time(0)), 9, Source::Leader));
    send(&mut rig, read_at(1));
    publish(&mut rig, 0..1, 8);
    assert_eq!(answer(&mut rig), None);
    publish(&mut rig, 1..3, 8);
    let found = answer(&mut rig);
    assert!(matches!(found, Some(StreamAnswer::Page { entries, .. }) if entries.len() == 2));
    send(&mut rig, read_at(3));
    assert!(rig.pass(5_000));
    rig.commit();
    let found = answer(&mut rig);
    assert!(matches!(found, Some(StreamAnswer::Page { entries, .. }) if entries.is_empty()));
    assert_eq!(rig.shard.deadline(), None);
}

#[test]
fn filter_that_matches_nothing_still_advances_the_position() {
    let mut rig = rig(Retention::default());
    publish(&mut rig, 0..5, 8);
    for (matches_unfiltered, count) in [(false, 0), (true, 5)] {
        let mut read = page(Position::default(), 9, Source::Leader);
        read.filter = Some(Arc::new(Filter::new(vec!["a".into()], matches_unfiltered)));
        let StreamAnswer::Page { entries, next } =
            stream_request(&mut rig, StreamRequest::Read(read))
        else {
            unreachable!("a read is answered with a page");
        };
        assert_eq!((entries.len(), next.offset), (count, 5));
    }
}

#[test]
fn read_of_a_drain_reports_the_end_with_the_last_page() {
    let (mut rig, mut from) = (rig(Retention::default()), Position::default());
    for (published, expected) in [(0..3, (2, false)), (3..4, (4, true)), (4..5, (5, true))] {
        publish(&mut rig, published, 8);
        let request = StreamRequest::Read(page(from, 2, Source::LeaderNow));
        from = match stream_request(&mut rig, request) {
            StreamAnswer::Page { next, .. } => next,
            other => unreachable!("{other:?}"),
        };
        assert_eq!((from.offset, from.is_at_end()), expected);
    }
}

#[test]
fn slow_disk_does_not_look_like_the_end_of_the_stream() {
    let mut rig = rig(Retention::default());
    publish(&mut rig, 0..1, 8);
    rig.store.cold = true;
    let read = page(Position::default(), 1, Source::LeaderNow);
    send(&mut rig, StreamRequest::Read(read));
    rig.pass(10_000);
    rig.commit();
    assert_eq!(answer(&mut rig), Some(StreamAnswer::Elsewhere));
}

#[test]
fn costly_filter_expression_ends_its_page_earlier() {
    let mut rig = rig(Retention::default());
    publish(&mut rig, 0..1000, 8);
    let ends = ["FALSE".to_owned(), ["FALSE"; 100].join(" OR ")].map(|sql| {
        let source =
            Writer::collect(|it| _ = it.map(|it| _ = it.ulong(Kind::Sql as u64).string(sql)));
        let filter = Filter::new(Vec::new(), false).and(Expression::compile(&source).ok());
        let mut read = page(Position::default(), 9, Source::Leader);
        read.filter = Some(Arc::new(filter));
        match stream_request(&mut rig, StreamRequest::Read(read)) {
            StreamAnswer::Page { entries, next } if entries.is_empty() => next.offset,
            other => unreachable!("{other:?}"),
        }
    });
    assert!(matches!(ends, [1000, 1..500]), "{ends:?}");
}

#[test]
fn idle_stream_expires_and_keeps_its_next_offset() {
    let mut rig = rig(Retention {
        max_age: Some(5_000),
        max_bytes: None,
    });
    publish(&mut rig, 0..3, 8);
    rig.pass(2_000);
    publish(&mut rig, 3..4, 8);
    assert!(!rig.pass(2_999));
    assert!(rig.pass(1));
    rig.commit();
    assert_eq!(read(&mut rig, Start::Offset(0), 9), [3]);
    assert!(rig.pass(2_000));
    rig.commit();
    assert!(rig.store.held.is_empty());
    assert_eq!(rig.shard.counters().discards[Discard::Expired], 4);
    publish(&mut rig, 4..5, 8);
    assert_eq!(read(&mut rig, Start::Offset(0), 9), [4]);
}

#[test]
fn size_limit_keeps_at_least_that_many_bytes() {
    let mut rig = rig(Retention {
        max_age: None,
        max_bytes: Some(250_000),
    });
    (0..10).for_each(|at| publish(&mut rig, at..at + 1, 100_000));
    assert_eq!(read(&mut rig, Start::Offset(0), 9), all(7..10));
    assert_eq!(rig.shard.counters().discards[Discard::MaxLength], 7);
}

#[test]
fn backup_pauses_retention_and_its_restore_keeps_offsets_and_times() {
    let mut source = rig(Retention {
        max_age: None,
        max_bytes: Some(250_000),
    });
    let start = source.now.wall;
    for at in 0..10 {
        publish(&mut source, at..at + 1, 100_000);
        source.pass(1);
    }
    backup::log(&mut source, Step::Begin);
    backup::log(&mut source, Step::Cut);
    (10..20).for_each(|at| publish(&mut source, at..at + 1, 100_000));
    let saved = backup::saved(&mut source);
    backup::log(&mut source, Step::Release);
    assert!(source.pass(1_000));
    source.commit();
    assert_eq!(read(&mut source, Start::Offset(0), 9), all(17..20));

    let mut target = rig(Retention::default());
    target.pass(5_000);
    for _ in 0..2 {
        let (mut batch, mut after) = (Batch::default(), 0);
        for it in &saved {
            let restore = Restore {
                queue: STREAM,
                source: 1,
                id: it.id,
                after: std::mem::replace(&mut after, it.id),
                delivery_count: 0,
                state: it.state,
                message: &it.message,
            };
            batch.push(|out| encode_restore(out, &restore));
        }
        target.offer(batch);
        target.commit();
    }
    publish(&mut target, 10..11, 8);
    target.restart(&[], 0);
    assert_eq!(read(&mut target, Start::Offset(0), 2), all(7..11));
    assert_eq!(
        read(&mut target, Start::Time(Time(start.0 + 8)), 9),
        all(8..11)
    );
}

#[test]
fn corrupt_block_is_reported_and_not_skipped() {
    let mut rig = rig(Retention::default());
    publish(&mut rig, 0..2, 8);
    publish(&mut rig, 2..5, 8);
    publish(&mut rig, 5..6, 8);
    rig.lose(STREAM, 2 << 1);
    let read_at = |at| StreamRequest::Read(page(Position::new(at, Time(0)), 9, Source::Leader));
    let found = stream_request(&mut rig, read_at(0));
    assert!(matches!(found, StreamAnswer::Page { next, .. } if next.offset == 2));
    assert_eq!(
        stream_request(&mut rig, read_at(2)),
        StreamAnswer::Corrupt { first: 2, last: 4 }
    );
    rig.repair(STREAM, 2 << 1);
    assert_eq!(read(&mut rig, Start::Offset(0), 9), all(0..6));
}

#[test]
fn stored_offset_overrides_the_start_and_the_number_of_names_is_limited() {
    let mut rig = rig(Retention::default());
    publish(&mut rig, 0..5, 8);
    assert_eq!(seek(&mut rig, Start::Next, Some("a")).offset, 5);
    publish(&mut rig, 5..9, 8);
    assert_eq!(seek(&mut rig, Start::Next, Some("a")).offset, 5);
    let store = |name: String, offset| StreamRequest::Store {
        name: name.into(),
        offset,
    };
    for name in 1..OFFSETS_MAX {
        assert_eq!(
            stream_request(&mut rig, store(format!("n{name}"), Some(9))),
            StreamAnswer::Stored
        );
    }
    assert_eq!(
        stream_request(&mut rig, store("b".into(), Some(1))),
        StreamAnswer::TooManyOffsets
    );
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(usize::MAX / 2).expect("complete");
    rig.restart(&chunks, rig.applied);
    let StreamAnswer::Summary(summary) = stream_request(&mut rig, StreamRequest::Describe) else {
        unreachable!("a summary");
    };
    let stored = &summary.offsets[0];
    assert_eq!(
        (summary.offsets.len(), stored.offset, stored.lag),
        (OFFSETS_MAX, 5, 4)
    );
    assert_eq!(
        stream_request(&mut rig, store("a".into(), None)),
        StreamAnswer::Stored
    );
    assert_eq!(seek(&mut rig, Start::Offset(1), Some("a")).offset, 1);
}

#[test]
fn offset_that_retention_has_overtaken_is_counted_and_makes_room_for_a_new_name() {
    let mut rig = rig(Retention {
        max_age: None,
        max_bytes: Some(150_000),
    });
    let mut batch = Batch::default();
    batch.push(|out| command::encode_upgrade(out, 6));
    rig.offer(batch);
    let store = |rig: &mut Rig, name: usize, offset: u64| {
        let name = name.to_string().into();
        let offset = Some(offset);
        stream_request(rig, StreamRequest::Store { name, offset })
    };
    for name in 0..OFFSETS_MAX {
        store(&mut rig, name, if name == 7 { 1 } else { 3 });
    }
    assert_eq!(
        store(&mut rig, OFFSETS_MAX, 3),
        StreamAnswer::TooManyOffsets
    );
    (0..5).for_each(|at| publish(&mut rig, at..at + 1, 100_000));
    let mut levels = Vec::new();
    rig.shard.collect_statistics(0, 9, &mut levels);
    let counted = rig.shard.counters().stream_messages_missed;
    assert_eq!((levels[0].missed, counted), (2, 2));
    assert_eq!(store(&mut rig, OFFSETS_MAX, 3), StreamAnswer::Stored);
    assert_eq!(store(&mut rig, 7, 3), StreamAnswer::TooManyOffsets);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Blocks are packed, trimmed and dropped between the slices of a checkpoint (rule 3).
    #[test]
    fn checkpoint_has_the_state_at_its_start(
        before in 0..1100_u64,
        sizes in prop::collection::vec(prop::sample::select(vec![8, 50_000, 70_000]), 0..20),
        steps_after in 0..20_usize,
        is_dropped: bool,
    ) {
        let mut rig = rig(Retention { max_age: None, max_bytes: Some(200_000) });
        (0..before).for_each(|at| publish(&mut rig, at..at + 1, 180));
        let (saved, from) = (rig.dump(), rig.applied);
        rig.begin_checkpoint();
        let mut chunks = None;
        for (at, size) in (before..).zip(sizes) {
            if at - before == steps_after as u64 {
                chunks = rig.step_checkpoint(1);
            }
            publish(&mut rig, at..at + 1, size);
        }
        if is_dropped {
            rig.input(Input::Drop { queue: STREAM });
            rig.commit();
            prop_assert!(rig.store.held.is_empty());
        }
        let chunks = chunks.or_else(|| rig.step_checkpoint(usize::MAX / 2)).expect("complete");
        let (state, held) = (rig.dump(), rig.store.held.clone());
        rig.restart(&chunks, from);
        prop_assert_eq!((rig.dump(), &rig.store.held), (state, &held));
        rig.applied = from;
        rig.restart(&chunks, from);
        prop_assert_eq!(rig.dump(), saved);
    }
}
