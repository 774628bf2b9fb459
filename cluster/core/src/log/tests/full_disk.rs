//! Tests which writes a full disk still accepts, and how space is freed.

use super::model::Model;
use super::{publish, settle, small};
use crate::ids::{Index, ShardId};
use crate::log::disk::Op;
use crate::log::{Log, Options};

#[test]
fn start_on_a_nearly_full_disk_uses_a_smaller_segment() {
    let options = Options {
        segment_bytes: 64 << 20,
        ..small()
    };
    let mut model = Model::new(1, 1, options);
    model.disk.set_bytes_limit(3 << 20);
    model.append(0, &[publish(1, 1, 100)]);
    model.settle();
    assert_eq!(model.shards[0].persisted, 1);
    assert_eq!(model.disk.used_bytes(), 1 << 20);
}

#[test]
fn a_full_disk_stops_publishes_and_loses_nothing() {
    let mut model = Model::new(12, 1, small());
    model.append(0, &[publish(1, 1, 300)]);
    model.settle();
    assert!(model.log.space_for_publishes().is_some());
    model.disk.set_bytes_limit(model.disk.used_bytes() + 1000);
    model.log.set_free_disk(model.disk.free_bytes());
    assert!(model.log.space_for_publishes().is_none());
    for id in 2..=40 {
        model.append(0, &[publish(1, id, 2000)]);
        model.submit();
        while model.complete() {}
    }
    assert!(model.shards[0].persisted < 40);
    model.disk.set_bytes_limit(u64::MAX);
    model.log.set_free_disk(model.disk.free_bytes());
    model.settle();
    assert!(model.log.space_for_publishes().is_some());
    assert_eq!(model.shards[0].persisted, 40);
    model.check_bodies();
}

/// Another program has filled the disk. Consuming messages still frees space, although no new
/// segment can be created.
#[test]
fn checkpoint_frees_space_when_no_segment_can_be_created() {
    let mut options = small();
    options.segments_target = 9;
    options.checkpoint_bytes = 1 << 20;
    let mut model = Model::new(17, 1, options);
    for id in 1..=40 {
        model.append(0, &[publish(1, id, 3000)]);
        model.settle();
    }
    let limit = model.disk.used_bytes() + 24_000;
    model.disk.set_bytes_limit(limit);
    let mut last = 40;
    // Publish until the next segment's file cannot be created.
    while !model.log.full {
        last += 1;
        model.append(0, &[publish(1, last, 3000)]);
        model.settle();
    }
    (0..5).for_each(|_| measure(&mut model));
    assert!(model.log.space_for_publishes().is_none());
    for id in 1..=last {
        model.append(0, &[settle(1, id)]);
        model.settle();
    }
    (0..5).for_each(|_| measure(&mut model));
    assert!(model.log.space_for_publishes().is_some());
    model.append(0, &[publish(1, last + 1, 3000)]);
    model.settle();
    model.check_bodies();
}

/// Freeing a segment by dead-lettering takes a segment of dead letters, or more if they are larger
/// than the originals. That must fit wherever in a segment the disk became full.
#[test]
fn reserve_takes_more_than_a_segment_of_dead_letters() {
    let segment = u64::from(small().segment_bytes);
    for free in (6..12).map(|half| half * segment / 2 - 100) {
        let mut model = Model::new(19, 1, small());
        model.append(0, &[publish(1, 1, 300)]);
        model.settle();
        model.disk.set_bytes_limit(model.disk.used_bytes() + free);
        let published = fill(&mut model, 1, 1000, Log::has_space_for);
        let last = fill(&mut model, published, 1000, takes_dead_letters);
        let bytes = (last - published) * 1000;
        assert!(bytes > segment * 5 / 4, "{free} free: {bytes}");
    }
}

/// Dead letters would wait for that file, and would delay the settles that free space.
#[test]
fn dead_letter_reserve_excludes_a_file_whose_creation_may_fail() {
    let segment_bytes = 256 << 10;
    // The second case has an outdated measurement that still shows free space.
    for seen in [0, 2 * u64::from(segment_bytes)] {
        let options = Options {
            segment_bytes,
            checkpoint_bytes: 1 << 20,
            ..small()
        };
        let mut model = Model::new(20, 1, options);
        model.append(0, &[publish(1, 1, 300)]);
        model.settle();
        model.disk.set_bytes_limit(model.disk.used_bytes() + 1000);
        model.log.set_free_disk(seen);
        model.append(0, &[publish(1, 2, segment_bytes / 2)]);
        model.submit();
        assert_eq!(model.log.creating.is_some(), seen > 0);
        let mut last = 2;
        while takes_dead_letters(&model.log, 1000) && last < 1000 {
            last += 1;
            model.append(0, &[publish(1, last, 1000)]);
        }
        assert_eq!(last > 2, seen > 0, "a deletion while the file is made");
        model.append(0, &[settle(1, 1)]);
        for _ in 0..5 {
            model.submit();
            while model.complete() {}
        }
        assert_eq!(model.log.full, seen > 0);
        assert!(!model.log.main.is_ahead());
        assert_eq!(model.shards[0].persisted, last + 1, "{seen} bytes seen");
    }
}

#[test]
fn dead_copies_are_deleted_to_make_space_for_a_checkpoint() {
    let mut model = Model::new(21, 1, small());
    model.append(0, &[publish(1, 1, 300)]);
    model.settle();
    let shard = *model.log.appended.keys().next().expect("has an entry");
    model.log.adopt(shard, 2, 1, &vec![7; 20_000].into());
    model.settle();
    let limit = model.disk.used_bytes();
    model.disk.set_bytes_limit(limit);
    measure(&mut model);
    for _ in 0..2 {
        model.log.request_checkpoint(shard);
        model.settle();
        model.log.set_free_disk(model.disk.free_bytes());
    }
    assert!(model.disk.used_bytes() < limit);
    assert!(model.log.checkpoints.durable(shard).is_some());
    model.recover().expect("recovers");
    model.check_bodies();
}

/// The free space is measured while a file is being created, before the file has its full size.
#[test]
fn file_that_is_being_created_counts_as_used_space() {
    let mut model = Model::new(18, 1, small());
    model.append(0, &[publish(1, 1, 300)]);
    model.settle();
    let segment = u64::from(small().segment_bytes);
    model.append(0, &[publish(1, 2, 20_000)]);
    model.submit();
    let makes = |op: &Op| matches!(op, Op::Create { .. });
    assert!(model.disk.waiting().iter().any(makes));
    model.log.set_free_disk(3 * segment - 1);
    assert!(model.log.space_for_publishes().is_none());
    model.settle();
    model.log.set_free_disk(3 * segment - 1);
    assert!(model.log.space_for_publishes().is_some());
}

/// Seed 705 of the simulator: writing such an entry extended its file, and the failure stopped the
/// node.
#[test]
fn entry_larger_than_a_segment_waits_for_disk_space() {
    let segment = u64::from(small().segment_bytes);
    let large = 4 * small().segment_bytes;
    // In the second case, the next file already exists with the standard size.
    for filled in [300, 20_000] {
        let mut model = Model::new(16, 1, small());
        model.append(0, &[publish(1, 1, filled)]);
        model.settle();
        let limit = model.disk.used_bytes() + 4 * segment - 1;
        model.disk.set_bytes_limit(limit);
        model.log.set_free_disk(model.disk.free_bytes());
        assert!(model.log.has_space_for(1000));
        assert!(!model.log.has_space_for(large as usize));
        model.append(0, &[publish(1, 2, large)]);
        model.submit();
        while model.complete() {}
        assert!(
            !model.log.has_space_for(1000),
            "the waiting entry needs the space"
        );
        assert_eq!(model.shards[0].persisted, 1);

        model.disk.set_bytes_limit(u64::MAX);
        model.log.set_free_disk(model.disk.free_bytes());
        model.settle();
        assert_eq!(model.shards[0].persisted, 2);
        assert!(model.log.has_space_for(large as usize));
        model.append(0, &[publish(1, 3, 300), publish(1, 4, large)]);
        model.settle();
        model.check_bodies();
        model.recover().expect("recovers");
        model.check_bodies();
    }
}

/// Appends messages of `len` bytes while they fit. Returns the id of the last one.
fn fill(model: &mut Model, mut last: u64, len: u32, has_capacity: fn(&Log, usize) -> bool) -> u64 {
    loop {
        measure(model);
        if !has_capacity(&model.log, len as usize) {
            return last;
        }
        last += 1;
        model.append(0, &[publish(1, last, len)]);
        model.settle();
        let shard = &model.shards[0];
        assert_eq!(shard.persisted, shard.entries.len() as u64);
    }
}

/// Measures the free disk space as a lane does, and runs the resulting work.
fn measure(model: &mut Model) {
    let applied = model.shards.iter().map(|it| (it.id, Index(it.applied)));
    model.log.note_applied(applied);
    model.log.estimate_checkpoints([(ShardId(1), 0)]);
    model.log.set_free_disk(model.disk.free_bytes());
    model.settle();
}

/// Regression: with slightly more than a segment free, the next file took the space of the
/// checkpoint that would have freed the first segment.
#[test]
fn checkpoint_fits_on_a_full_disk_of_any_size() {
    let segment = u64::from(small().segment_bytes);
    for limit in (10 * segment..11 * segment).step_by(1000) {
        let options = Options {
            checkpoint_bytes: 1 << 20,
            ..small()
        };
        let mut model = Model::new(22, 1, options);
        model.disk.set_bytes_limit(limit);
        let last = fill(&mut model, 0, 1000, Log::has_space_for);
        let last = fill(&mut model, last, 1000, takes_dead_letters);
        // These settles free nothing, and make the next file due.
        model.append(0, &vec![settle(2, 1); 200]);
        fill(&mut model, last, 1000, takes_dead_letters);
        let first: Vec<_> = (1..=70).map(|id| settle(1, id)).collect();
        model.append(0, &first);
        (0..5).for_each(|_| measure(&mut model));
        assert!(model.checkpoints > 0, "a disk of {limit} bytes");
        assert!(takes_dead_letters(&model.log, 1000), "{limit}");
        model.check_bodies();
    }
}

#[test]
fn recycled_segment_is_deleted_only_if_a_useful_checkpoint_needs_its_space() {
    let mut model = Model::new(23, 1, small());
    let segment = u64::from(small().segment_bytes);
    model.disk.set_bytes_limit(20 * segment);
    let last = fill(&mut model, 0, 3000, Log::has_space_for);
    let all: Vec<_> = (1..=last).map(|id| settle(1, id)).collect();
    model.append(0, &all);
    measure(&mut model);
    model.checkpoint_shard(ShardId(1));
    measure(&mut model);
    model.disk.set_bytes_limit(model.disk.used_bytes());
    // This makes a checkpoint due that would free nothing.
    model.log.appended.insert(ShardId(1), 1 << 20);
    (0..3).for_each(|_| measure(&mut model));
    assert_eq!(model.log.recycled.len(), 1);
    let before = model.checkpoints;
    model.log.erasure.checkpoints.insert(ShardId(1));
    (0..3).for_each(|_| measure(&mut model));
    assert_eq!(
        (model.log.recycled.len(), model.checkpoints),
        (0, before + 1)
    );
}

/// Fills a disk with ten messages per segment, leaves `free` bytes, and then consumes `ids`.
fn consume_on_a_full_disk(free: u64, ids: impl Iterator<Item = u64>) -> Model {
    let options = Options {
        segment_bytes: 256 << 10,
        ..small()
    };
    let mut model = Model::new(25, 1, options);
    model.disk.set_bytes_limit(3 << 20);
    fill(&mut model, 0, 25_000, Log::has_space_for);
    model.disk.set_bytes_limit(model.disk.used_bytes() + free);
    measure(&mut model);
    model.append(0, &Vec::from_iter(ids.map(|id| settle(1, id))));
    (0..30).for_each(|_| measure(&mut model));
    model.check_bodies();
    model
}

/// Regression: each compaction turned free space into a recycled segment, until no copies fitted.
#[test]
fn compaction_on_a_full_disk_adds_to_the_free_space() {
    let model = consume_on_a_full_disk(180_000, 11..=15);
    assert!(model.disk.free_bytes() > 300_000);
}

#[test]
fn compaction_gets_the_space_of_a_recycled_segment() {
    let model = consume_on_a_full_disk(80_000, (11..=20).chain((21..=80).step_by(2)));
    assert!(model.log.space_for_publishes().is_some());
}

#[test]
fn publishes_leave_space_for_the_next_checkpoints() {
    let mut model = Model::new(24, 2, small());
    let free_space = |model: &mut Model, inline| {
        model.settle();
        model
            .log
            .estimate_checkpoints([(ShardId(1), 0), (ShardId(2), inline)]);
        model.log.set_free_disk(1 << 20);
        model.log.space_for_publishes().expect("has room")
    };
    let empty = free_space(&mut model, 0);
    model.append(
        0,
        &(1..=100).map(|id| publish(1, id, 1)).collect::<Vec<_>>(),
    );
    assert_eq!(empty - free_space(&mut model, 1000), 2 * 2800 + 1000);
    model.append(0, &(1..=100).map(|id| settle(1, id)).collect::<Vec<_>>());
    assert_eq!(free_space(&mut model, 0), empty);
}

#[test]
fn shards_share_the_allowance_of_a_full_disk() {
    let mut log = Log::blank(small());
    let mut allowed = |inline, free| {
        log.estimate_checkpoints((1..=4).map(|id| (ShardId(id), inline)));
        log.set_free_disk(free);
        log.allowance(false).map(|it| (it.own, it.shared))
    };
    assert_eq!(allowed(5000, 1 << 20), None);
    assert_eq!(allowed(5000, 0), Some((512, 2048)));
    assert_eq!(allowed(6024, 0), Some((512, 0)));
    assert_eq!(allowed(6000, 0), Some((512, 2048)));
}

#[test]
fn expected_entries_count_as_used_space_until_the_step_ends() {
    let mut log = Log::blank(small());
    let free_space = |log: &Log| (log.has_space_for(1), takes_dead_letters(log, 1));
    log.main.prepared(1);
    log.set_free_disk(1 << 20);
    log.expect_entries(2 << 20);
    assert_eq!(free_space(&log), (false, false));
    log.submit(crate::ids::Instant(0), &mut Vec::new());
    assert_eq!(
        free_space(&log),
        (true, true),
        "as after their leader's refusal"
    );
}

/// Regression: the next checkpoint waited for the next segment, which waited for the space that the
/// checkpoint would free.
#[test]
fn full_disk_repeats_a_checkpoint_that_did_not_free_its_segment() {
    let mut model = Model::new(25, 1, small());
    model.append(0, &[publish(1, 1, 25_000), settle(1, 1)]);
    model.append(0, &[publish(1, 2, 10_000)]);
    model.checkpoint_shard(ShardId(1));
    measure(&mut model);
    assert!(model.log.store.segments.exists(1));
    model.disk.set_bytes_limit(model.disk.used_bytes() + 10_000);
    (0..3).for_each(|_| measure(&mut model));
    assert!(!model.log.store.segments.exists(1));
    assert_eq!(model.checkpoints, 2);
}

fn takes_dead_letters(log: &Log, bytes: usize) -> bool {
    log.reserve_for(crate::log::ReserveUse::DeadLetters) > bytes as u64
}
