//! Tests the limits on disk use that `docs/operate/disk-space.md` states, and counts the bytes and
//! requests that history adds.

use super::model::Model;
use super::{publish, settle, small};
use crate::log::disk::{FileName, Op};
use crate::machine::Bodies as _;

const STREAM: u64 = 1;
const QUEUE: u64 = 2;
const RETAINED_BYTES: u64 = 512 << 10;
/// The open and the next file of both series, the newest sealed file of copies, and spare files.
const EXTRA_SEGMENTS: u64 = 13;

/// The most disk space that a stream takes, if its messages are this percentage of all writes.
fn peak_bytes(percent: u32, disk_bytes: u64) -> u64 {
    let (mut model, mut peak) = (Model::new(1, 1, small()), 0);
    let len = 40 * percent;
    let retained = RETAINED_BYTES / u64::from(len);
    for id in 1..=3 * retained {
        let queued = publish(QUEUE, id, 4_000 - len);
        model.append(0, &[publish(STREAM, id, len), queued, settle(QUEUE, id)]);
        if id > retained {
            model.append(0, &[settle(STREAM, id - retained)]);
        }
        model
            .log
            .set_free_disk(disk_bytes - model.disk.used_bytes());
        assert!(model.log.space_for_publishes().is_some(), "message {id}");
        model.settle();
        peak = peak.max(model.disk.used_bytes());
    }
    peak
}

#[test]
fn stream_next_to_a_busy_queue_takes_at_most_four_times_its_size() {
    let options = small();
    let segments = options.segments_target as u64 + EXTRA_SEGMENTS;
    let limit = 4 * RETAINED_BYTES + segments * u64::from(options.segment_bytes);
    let peaks = [15, 28, 32, 36, 40, 50].map(|it| peak_bytes(it, 1 << 40));
    assert!(peaks.iter().all(|it| *it <= limit), "{peaks:?}");
    let has_worst_case = peaks.iter().any(|it| *it > 3 * RETAINED_BYTES);
    assert!(has_worst_case, "{peaks:?}");
}

#[test]
fn stream_with_a_third_of_the_disk_never_fills_it() {
    // The other files take a larger share than on a real disk, because the segments are few.
    for percent in [15, 28, 36, 50] {
        let peak = peak_bytes(percent, 3 * RETAINED_BYTES);
        assert!(peak <= 5 * RETAINED_BYTES / 2, "{percent} %: {peak}");
    }
}

/// Passes messages through a shard, while shard 0 gets a trickle. Returns the bytes of their
/// bodies.
fn pass_traffic(model: &mut Model, shard: usize, ids: std::ops::Range<u64>) -> u64 {
    for id in ids.clone() {
        model.append(shard, &[publish(QUEUE, id, 4_000), settle(QUEUE, id)]);
        if id % 4 == 0 {
            model.append(0, &[publish(STREAM, id, 1)]);
        }
        model.settle();
    }
    4_000 * (ids.end - ids.start)
}

fn with_backlog(messages: u64) -> Model {
    let mut model = Model::new(1, 2, small());
    for first in (1..=messages).step_by(100) {
        model.append(
            0,
            &Vec::from_iter((first..first + 100).map(|id| publish(STREAM, id, 16))),
        );
        model.settle();
    }
    model
}

#[test]
fn old_backlog_adds_at_most_a_fifth_to_the_writes_of_other_queues() {
    let [new, beside, within] = [(0, 1), (10_000, 1), (10_000, 0)].map(|(messages, shard)| {
        let mut model = with_backlog(messages);
        pass_traffic(&mut model, shard, 20_000..20_600);
        let before = model.disk.written_bytes();
        let bytes = pass_traffic(&mut model, shard, 20_600..23_000);
        100 * (model.disk.written_bytes() - before) / bytes
    });
    let old = beside.max(within);
    assert!(
        old <= new + 20 && old <= 150,
        "{new}, {beside} and {within} %"
    );
}

#[test]
fn cold_drain_reads_each_byte_about_once_in_few_requests() {
    let mut model = Model::new(1, 1, super::Options::new(7));
    for first in (1..=20_000).step_by(100) {
        model.append(
            0,
            &Vec::from_iter((first..first + 100).map(|id| publish(QUEUE, id, 1_000))),
        );
        model.settle();
    }
    model.log.store.recent = crate::log::write_cache::WriteCache::new(0);
    let (shard, bodies) = (model.shards[0].id, model.shards[0].queues[&QUEUE].clone());
    let (mut requests, mut bytes) = (0, 0);
    for (id, (place, len)) in &bodies {
        let mut view = model.log.bodies(shard);
        if view.get(*place, *len).is_none() {
            assert!(view.want(QUEUE, *id, *place, *len));
            view.want_next(QUEUE, &mut bodies.range(id + 1..).map(|it| *it.1));
            model.submit();
            for op in model.disk.waiting() {
                if let Op::Read {
                    file: FileName::Segment(_),
                    len,
                    ..
                } = op
                {
                    (requests, bytes) = (requests + 1, bytes + len);
                }
            }
            model.settle();
        }
    }
    assert!((20_000_000..23_000_000).contains(&bytes), "{bytes} bytes");
    assert!(requests <= 30, "{requests} requests");
}

#[test]
fn streams_with_different_rates_and_half_of_the_disk_never_fill_it() {
    const SLOW: u64 = 3;
    let mut model = Model::new(1, 1, small());
    let disk_bytes = 8 * RETAINED_BYTES;
    // The messages of both streams are copied together, but those of the slow one live longer.
    let streams = [
        (STREAM, 2_000, RETAINED_BYTES),
        (SLOW, 1_000, 3 * RETAINED_BYTES),
    ];
    for id in 1..=4_000 {
        for (key, len, bytes) in streams {
            model.append(0, &[publish(key, id, len)]);
            if let Some(old @ 1..) = id.checked_sub(bytes / u64::from(len)) {
                model.append(0, &[settle(key, old)]);
            }
        }
        let used = model.disk.used_bytes();
        model.log.set_free_disk(disk_bytes - used);
        assert!(model.log.space_for_publishes().is_some(), "message {id}");
        model.settle();
    }
}
