//! Tests the log on a simulated disk with injected faults.

mod corruption;
mod deferred_syncs;
mod disk_use;
mod erasure;
mod formats;
mod full_disk;
mod model;
mod unsynced;

use bytes::Bytes;

use self::model::{Command, Model};
use super::disk::{FileName, Op, RecoveryDisk};
use super::{Error, HardState, Item, Log, Options, Recovery};
use crate::ids::{Index, Instant, NodeId, SegmentId, ShardId, Term};
use crate::log::sim::SimDisk;
use crate::machine::Bodies;

fn small() -> Options {
    Options {
        segment_bytes: 32 << 10,
        segments_target: 2,
        recent_bytes: 8 << 10,
        read_cache_bytes: 64 << 10,
        checkpoint_bytes: 40 << 10,
        ..Options::new(7)
    }
}

fn publish(key: u64, id: u64, len: u32) -> Command {
    Command::Publish { key, id, len }
}

fn settle(key: u64, id: u64) -> Command {
    Command::Settle { key, id }
}

#[test]
fn nothing_is_persisted_before_its_sync() {
    let mut model = Model::new(1, 1, small());
    model.append(0, &[publish(1, 1, 100)]);
    model.submit();
    assert_eq!(model.shards[0].persisted, 0);
    model.settle();
    assert_eq!(model.shards[0].persisted, 1);
    assert_eq!(model.log.persisted(), model.log.tail());
    assert_eq!(model.log.sync_age(model.now), 0);
}

#[test]
fn hung_disk_is_reported_in_the_sync_age() {
    let mut model = Model::new(1, 1, small());
    model.append(0, &[publish(1, 1, 100)]);
    model.settle();
    model.append(0, &[publish(1, 2, 100)]);
    model.disk.set_stalled(true);
    model.submit();
    assert!(!model.complete());
    let later = Instant(model.now.0 + 700_000);
    assert_eq!(model.log.sync_age(later), 700_000);
    let resumed = later.plus_millis(4_000);
    assert_eq!(model.log.typical_sync_micros(resumed), 4_700_000);
    model.log.process_resumed(resumed);
    assert_eq!(model.log.typical_sync_micros(resumed), 0);
    // The disk thread has finished, and only the lane is late.
    model.log.set_write_times(super::WriteTimes {
        running_micros: 0,
        last_micros: 900,
    });
    assert_eq!(model.log.sync_age(later), 0);
    assert_eq!(model.log.typical_sync_micros(resumed.plus_millis(5_000)), 0);
}

#[test]
fn idle_log_writes_one_mark_after_its_last_sync() {
    let mut model = Model::new(1, 1, small());
    model.append(0, &[publish(1, 1, 100)]);
    model.settle();
    let due = model.log.deadline().expect("a mark is due");
    let before = model.log.tail();
    model.now = due;
    model.settle();
    assert!(model.log.tail() > before);
    assert_eq!(model.log.deadline(), None);
}

#[test]
fn large_entries_get_segments_of_their_own() {
    let mut model = Model::new(3, 1, small());
    for id in 1..=6 {
        model.append(
            0,
            &[publish(1, id, if id % 2 == 0 { 100_000 } else { 9_000 })],
        );
        model.settle();
    }
    model.check_bodies();
    model.disk.crash();
    model.recover().expect("opens");
    assert_eq!(model.shards[0].applied, 6);
    model.check_bodies();
}

/// Runs random work with random crashes. Entries that were reported as durable must survive in
/// order, no others may appear, and every live body must be readable.
///
/// With `dies`, the process is sometimes killed, so unsynced writes stay until the next power
/// failure. With `fails`, it sometimes ends after a failed sync, whose data no later sync writes.
/// Each seed runs with immediate and with deferred syncs.
fn crashes(seed: u64, dies: bool, fails: bool) {
    for defers_syncs in [false, true] {
        crashes_with(seed, (dies, fails), defers_syncs);
    }
}

fn crashes_with(seed: u64, (dies, fails): (bool, bool), defers_syncs: bool) {
    let mut model = Model::new(seed, 3, small());
    model.defers_syncs = defers_syncs;
    let mut next_id = 1;
    for _ in 0..4 {
        let steps = 20 + model.below(200);
        for _ in 0..steps {
            work(&mut model, &mut next_id);
            for _ in 0..model.below(6) {
                model.complete();
            }
        }
        if fails && model.below(2) == 0 {
            model.end_by_failed_sync();
        } else if dies && model.below(2) == 0 {
            model.disk.kill();
        } else {
            model.cut_power();
        }
        if let Err(error) = model.recover() {
            panic!("seed {seed}, deferred syncs {defers_syncs}: {error}");
        }
        model.check_bodies();
    }
    model.settle();
}

fn work(model: &mut Model, next_id: &mut u64) {
    let shard = model.below(3) as usize;
    let mut commands = Vec::new();
    for _ in 0..1 + model.below(4) {
        let key = model.below(5);
        let len = match model.below(20) {
            0 => 5000,
            1 => 40_000,
            _ => model.below(900) as u32,
        };
        *next_id += 1;
        commands.push(publish(key, *next_id, len));
    }
    // Most messages are settled soon, but those of queue 4 stay longer.
    let queues = model.shards[shard].queues.clone();
    for (key, queue) in queues.iter().filter(|(key, _)| **key != 4) {
        let go = queue.keys().take(queue.len().saturating_sub(3));
        commands.extend(go.map(|id| settle(*key, *id)));
    }
    if let Some(queue) = queues.get(&4).filter(|queue| queue.len() > 12) {
        commands.extend(queue.keys().take(1).map(|id| settle(4, *id)));
    }
    model.append(shard, &commands);
    model.submit();
}

#[test]
fn durable_entries_survive_any_crash() {
    for seed in 0..crate::cases!(60) {
        crashes(seed, false, false);
    }
}

#[test]
fn power_failure_after_a_killed_process_loses_nothing() {
    for seed in 100..100 + crate::cases!(40) {
        crashes(seed, true, false);
    }
}

#[test]
fn one_old_message_does_not_prevent_the_log_from_shrinking() {
    let mut model = Model::new(9, 1, small());
    model.append(0, &[publish(1, 1, 700)]);
    for id in 1..=600 {
        model.append(0, &[publish(2, id, 2000), settle(2, id - 1)]);
        model.settle();
        assert!(model.disk.used_bytes() < 16 * (32 << 10), "entry {id}");
    }
    assert!(model.checkpoints > 3);
    model.check_bodies();
    model.disk.crash();
    model.recover().expect("opens");
    assert_eq!(model.shards[0].queues[&1].len(), 1);
    model.check_bodies();
}

#[test]
fn recovery_finds_a_copy_if_the_checkpoint_has_the_old_location() {
    for seed in 0..20 {
        let mut model = Model::new(seed, 1, small());
        model.append(0, &[publish(1, 1, 700), publish(1, 2, 30)]);
        for id in 1..=80 + seed {
            model.append(0, &[publish(2, id, 2000), settle(2, id - 1)]);
            model.settle();
        }
        let moved = |model: &Model| model.shards[0].queues[&1][&1].0.segment.is_compacted();
        assert!(moved(&model), "seed {seed}");
        model.disk.crash();
        model.recover().expect("opens");
        assert!(moved(&model), "seed {seed}");
        model.check_bodies();
    }
}

/// New copies go to a segment whose earlier copies are all consumed, and continue past its end.
#[test]
fn copies_are_not_deleted_before_they_are_referenced() {
    let mut model = Model::new(5, 1, small());
    let mut ids = (1..).step_by(20);
    for round in 0..15 {
        let mut kept = Vec::new();
        for first in ids.by_ref().take(60) {
            let all = first..first + 20;
            let publishes: Vec<Command> = all.clone().map(|id| publish(1, id, 300)).collect();
            let (last, others): (Vec<u64>, Vec<u64>) = all.partition(|id| id % 10 == 0);
            let settles: Vec<Command> = others.into_iter().map(|id| settle(1, id)).collect();
            kept.extend(last.into_iter().map(|id| settle(1, id)));
            for commands in [publishes, settles] {
                model.append(0, &commands);
                model.submit();
                while model.complete() {}
            }
        }
        model.settle();
        assert_eq!(model.log.store.compacted.ghosts(), [0; 0], "{round}");
        model.append(0, &kept);
        model.settle();
    }
}

#[test]
fn disk_space_is_freed_after_all_messages_are_consumed() {
    let mut model = Model::new(11, 2, small());
    for id in 1..=200 {
        model.append(0, &[publish(1, id, 1500)]);
        model.append(1, &[publish(1, id, 100)]);
        model.settle();
    }
    assert!(model.log.status().segments > 8);
    for id in 1..=200 {
        model.append(0, &[settle(1, id)]);
        model.append(1, &[settle(1, id)]);
    }
    model.settle();
    for shard in [1, 2] {
        model.checkpoint_shard(ShardId(shard));
        model.settle();
    }
    assert!(model.log.status().segments <= 4, "{:?}", model.log.status());
    // A few dead segments are kept for reuse until the log has been idle for a while.
    let busy = model.disk.used_bytes();
    assert!(busy < 8 * (32 << 10), "{busy}");
    while let Some(due) = model.log.deadline() {
        model.now = due;
        model.settle();
    }
    let idle = model.disk.used_bytes();
    assert!(idle + (32 << 10) <= busy, "{busy}, then {idle}");
}

#[test]
fn dead_segments_are_not_recycled_on_a_nearly_full_disk() {
    let mut model = Model::new(12, 1, small());
    model.log.set_free_disk(20 * (32 << 10));
    for id in 1..=200 {
        model.append(0, &[publish(1, id, 1500), settle(1, id)]);
        model.settle();
    }
    model.checkpoint_shard(ShardId(1));
    model.settle();
    assert!(model.disk.used_bytes() < 8 * (32 << 10));
}

/// A log of five synced writes.
fn written(seed: u64) -> Model {
    let mut model = Model::new(seed, 1, small());
    for id in 1..=5 {
        model.append(0, &[publish(1, id, 300)]);
        model.settle();
    }
    model
}

const FIRST: FileName = FileName::Segment(SegmentId(1));

/// A log of five synced writes, followed by a mark that records their sync.
fn marked(seed: u64) -> Model {
    let mut model = written(seed);
    model.now = model.log.deadline().expect("a mark is due");
    model.settle();
    model
}

#[test]
fn invalid_record_before_a_mark_is_reported_as_corruption_with_its_offset() {
    let mut model = marked(1);
    let end = u64::from(model.log.tail().offset()) - 32;
    for offset in (4096..end).step_by(41) {
        assert!(model.disk.flip_bit(FIRST, offset, offset as u8));
        match model.recover() {
            Err(Error::Corrupt {
                file, offset: at, ..
            }) => {
                assert_eq!(file, FIRST);
                assert!(at <= offset, "{at} is behind {offset}");
                assert!(model.disk.flip_bit(FIRST, offset, offset as u8));
            }
            // The padding between two records has no checksum.
            Ok(()) => model = marked(1),
            Err(other) => panic!("rot at {offset}: {other}"),
        }
    }
}

#[test]
fn torn_write_is_truncated_and_never_reappears() {
    let mut model = written(2);
    let before = model.log.tail();
    model.append(0, &[publish(1, 6, 300)]);
    model.settle();
    // No mark follows the last write, so a bad sector in it counts as a torn write.
    assert!(
        model
            .disk
            .flip_bit(FIRST, u64::from(before.offset()) + 40, 3)
    );
    model.shards[0].persisted = 5;
    model.recover().expect("opens");
    assert_eq!(model.shards[0].applied, 5);
    assert_eq!(model.disk.len(FIRST), Some(u64::from(before.offset()) + 32));
    model.append(0, &[publish(1, 6, 10)]);
    model.settle();
    model.disk.crash();
    model.recover().expect("opens");
    assert_eq!(model.shards[0].applied, 6);
    model.check_bodies();
}

#[test]
fn corrupt_segment_header_fails_recovery() {
    let mut model = written(4);
    assert!(model.disk.flip_bit(FIRST, 3, 1));
    assert!(matches!(
        model.recover(),
        Err(Error::Corrupt { offset: 0, .. })
    ));
}

#[test]
fn corrupt_checkpoint_fails_recovery() {
    let mut model = written(5);
    model.checkpoint_shard(ShardId(1));
    model.settle();
    let names = model.disk.names();
    let is_checkpoint = |name: &&FileName| matches!(name, FileName::Checkpoint { .. });
    let file = *names.iter().find(is_checkpoint).expect("written");
    let len = model.disk.len(file).expect("exists");
    for offset in (0..len).step_by(7) {
        model.disk.flip_bit(file, offset, 5);
        let opened = model.recover();
        assert!(matches!(opened, Err(Error::Corrupt { .. })), "{offset}");
        model.disk.flip_bit(file, offset, 5);
    }
    model.recover().expect("whole again");
}

#[test]
fn a_log_of_another_node_is_refused() {
    let model = written(6);
    let mut disk = model.disk;
    let other = Options::new(8);
    assert!(matches!(
        Recovery::open(other, &mut disk),
        Err(Error::Corrupt { .. })
    ));
}

#[test]
fn missing_entry_fails_recovery() {
    let mut model = Model::new(
        8,
        1,
        Options {
            checkpoint_bytes: u64::MAX,
            segments_target: 100,
            ..small()
        },
    );
    for id in 1..=60 {
        model.append(0, &[publish(1, id, 2000)]);
        model.settle();
    }
    let second = FileName::Segment(SegmentId(2));
    model.disk.remove(second).expect("removes");
    assert!(matches!(model.recover(), Err(Error::Corrupt { .. })));
}

#[test]
fn failed_write_is_fatal() {
    let mut model = written(13);
    model.append(0, &[publish(1, 6, 300)]);
    model.submit();
    model.disk.set_failing(true);
    let completion = model.disk.complete_one().expect("answers");
    assert!(matches!(
        model.log.complete(completion),
        Err(Error::Disk {
            action: "write",
            ..
        })
    ));
}

#[test]
fn hard_states_are_replayed_unless_a_checkpoint_includes_them() {
    let shard = ShardId(1);
    let state = |term| HardState {
        term: Term(term),
        vote: 9,
        commit: Index(term),
    };
    let mut model = Model::new(14, 1, small());
    model.log.append_hard_state(shard, state(3));
    model.settle();
    model.checkpoint_shard(shard);
    model.settle();
    model.log.append_hard_state(shard, state(4));
    model.settle();
    let mut recovery = Recovery::open(small(), &mut model.disk).expect("opens");
    let item = recovery.next(&mut model.disk).expect("reads");
    let expected = Item::HardState {
        shard,
        state: state(4),
    };
    assert_eq!(item, Some(expected));
    assert_eq!(recovery.next(&mut model.disk), Ok(None));
}

#[test]
fn an_idle_shard_does_not_make_a_restart_replay_the_whole_backlog() {
    let mut model = Model::new(15, 2, small());
    model.append(0, &[publish(1, 1, 100)]);
    for id in 1..=200 {
        model.append(1, &[publish(1, id, 8000)]);
        model.settle();
    }
    assert!(model.log.status().segments > 40);
    let replayed = model.log.main.tail().number() - model.log.replay_from;
    assert!(replayed < 8, "{replayed} segments would be replayed");
    model.recover().expect("recovers");
    model.check_bodies();
}

/// A log in which term 2 has replaced the last three of four entries of term 1, followed by a
/// checkpoint. Each entry has `len` bytes.
fn replaced(seed: u64, len: usize) -> Model {
    let options = Options {
        checkpoint_bytes: u64::MAX,
        segments_target: 100,
        ..small()
    };
    let (shard, entry) = (ShardId(1), Bytes::from(vec![7; len]));
    let mut model = Model::new(seed, 1, options);
    for (index, term) in [(1, 1), (2, 1), (3, 1), (4, 1), (2, 2)] {
        let log = &mut model.log;
        log.append_entry(shard, Term(term), Index(index), 0, &entry);
        model.settle();
    }
    model.log.checkpoint_begin(shard, Index(2), Term(2));
    model.log.checkpoint_finish();
    model.settle();
    model
}

#[test]
fn entries_replaced_before_a_checkpoint_are_not_replayed() {
    let mut model = replaced(18, 100);
    let mut recovery = Recovery::open(small(), &mut model.disk).expect("opens");
    assert_eq!(recovery.next(&mut model.disk), Ok(None));
    // An entry that follows the checkpoint is replayed.
    let (shard, term) = (ShardId(1), Term(2));
    let entry = Bytes::from_static(b"the next one");
    model.log.append_entry(shard, term, Index(3), 0, &entry);
    model.settle();
    let mut recovery = Recovery::open(small(), &mut model.disk).expect("opens");
    let item = recovery.next(&mut model.disk).expect("reads");
    let next = |it: &Item| {
        matches!(
            it,
            Item::Entry {
                term: Term(2),
                index: Index(3),
                ..
            }
        )
    };
    assert!(item.as_ref().is_some_and(next), "{item:?}");
    assert_eq!(recovery.next(&mut model.disk), Ok(None));
}

#[test]
fn entries_replaced_before_a_checkpoint_do_not_keep_their_segments() {
    let model = replaced(19, 30_000);
    assert!(model.log.status().segments <= 1, "{:?}", model.log.status());
}

#[test]
fn unlogged_entry_is_compacted_and_freed_with_its_last_reference() {
    let shard = ShardId::queues_of(NodeId(5));
    let mut log = Log::blank(small());
    let entry = Bytes::from(vec![7; 10_000]);
    let place = log.append_memory(entry.clone());
    let unused = log.append_memory(entry);
    for id in 0..10 {
        let place = place.plus(id * 1000);
        log.bodies(shard).retain(1, u64::from(id), place, 1000);
    }
    log.memory_applied(place);
    log.memory_applied(unused);
    let held = log.status().memory_bytes;
    assert!((10_000..11_000).contains(&held));
    for id in 2..10 {
        log.bodies(shard).release(place.plus(id * 1000), 1000);
    }
    // Two messages of a thousand bytes are less than a quarter of the entry.
    assert!(log.wants_copying());
    log.copy_live_bodies(|_, key, ids, out| {
        assert_eq!(key, 1);
        out.extend(
            (0..2)
                .filter(|id| ids.contains(id))
                .map(|id| crate::machine::LiveRef {
                    id,
                    place: place.plus(id as u32 * 1000),
                    len: 1000,
                }),
        );
    });
    let mut copies = Vec::new();
    while let Some(super::Event::Relocate(moved)) = log.pop_event() {
        let mut bodies = log.bodies(shard);
        bodies.retain(moved.key, moved.id, moved.to, 1000);
        bodies.release(moved.from, 1000);
        copies.push(moved.to);
    }
    log.submit(Instant(0), &mut Vec::new());
    assert_eq!(copies.len(), 2);
    assert!(log.status().memory_bytes < 2500);
    for copy in copies {
        assert_eq!(
            log.bodies(shard).get(copy, 1000),
            Some(vec![7; 1000].into())
        );
        log.bodies(shard).release(copy, 1000);
    }
    assert_eq!(log.status().memory_bytes, 0);
}

#[test]
fn simulated_disk_keeps_synced_data() {
    let mut disk = SimDisk::new(1);
    disk.put(FIRST, vec![1; 2000]);
    disk.crash();
    assert_eq!(disk.read(FIRST, 1990, 100).expect("reads").len(), 10);
}

#[test]
fn segment_numbers_are_never_reused() {
    let mut model = written(15);
    let id = ShardId(1);
    model.append(0, &(1..=5).map(|id| settle(1, id)).collect::<Vec<_>>());
    model.settle();
    model.checkpoint_shard(id);
    model.settle();
    let begun = model.log.tail().number();
    for file in model.disk.names() {
        if matches!(file, FileName::Segment(_)) {
            model.disk.remove(file).expect("removes");
        }
    }
    model.recover().expect("opens");
    assert!(model.log.tail().number() > begun);
}

#[test]
fn a_compacted_segment_number_in_a_checkpoint_is_never_reused() {
    let mut model = Model::new(16, 1, small());
    let mut recovery = Recovery::open(small(), &mut model.disk).expect("opens");
    let place = crate::ids::BodyLocation {
        segment: SegmentId::compacted(8),
        offset: 5000,
    };
    // A checkpoint refers to the body, and a later entry settles it.
    recovery.log().bodies(ShardId(1)).retain(1, 1, place, 10);
    recovery.log().bodies(ShardId(1)).release(place, 10);
    assert_eq!(recovery.next(&mut model.disk), Ok(None));
    model.log = recovery.finish();
    model.append(0, &[publish(1, 1, 700)]);
    for id in 1..=100 {
        model.append(0, &[publish(2, id, 2000), settle(2, id - 1)]);
        model.settle();
    }
    let moved = model.shards[0].queues[&1][&1].0.segment;
    assert_eq!(moved, SegmentId::compacted(9));
    model.check_bodies();
    model.disk.crash();
    model.recover().expect("opens");
    model.check_bodies();
}

#[test]
fn reads_of_a_replaced_checkpoint_are_ignored() {
    let id = ShardId(1);
    let mut model = written(17);
    model.checkpoint_shard(id);
    model.settle();
    let first = model.log.durable_checkpoint(id).expect("is there").number;
    let read = |model: &mut Model| {
        model.log.read_checkpoint(id, 0, 100);
        let mut ops = Vec::new();
        model.log.submit(model.now, &mut ops);
        let is_read = |op: &Op| matches!(op, Op::Read { .. });
        ops.into_iter().find(is_read).expect("reads").token()
    };
    let (seen, gone, late) = (read(&mut model), read(&mut model), read(&mut model));
    let answer = |model: &mut Model, token, result| {
        let completion = super::disk::Completion { token, result };
        let completed = model.log.complete(completion);
        (completed, model.log.pop_event().is_some())
    };
    let bytes = || Ok(super::disk::Data::Bytes(vec![1].into()));
    assert_eq!(answer(&mut model, seen, bytes()), (Ok(()), true));
    model.checkpoint_shard(id);
    model.settle();
    let second = model.log.durable_checkpoint(id).expect("is there").number;
    assert!(second > first);
    let missing = Err(super::disk::DiskError::Io("not there".to_owned()));
    assert_eq!(answer(&mut model, gone, missing.clone()), (Ok(()), false));
    assert_eq!(answer(&mut model, late, bytes()), (Ok(()), false));
    // If the newest checkpoint is unreadable, it is written again from memory.
    let newest = read(&mut model);
    assert_eq!(model.log.checkpoint_wanted(), None);
    assert_eq!(answer(&mut model, newest, missing), (Ok(()), false));
    assert_eq!(model.log.checkpoint_wanted(), Some(id));
}

#[test]
fn new_replica_replays_none_of_a_removed_replicas_entries() {
    let id = ShardId(1);
    let mut model = Model::new(19, 1, small());
    let entry = Bytes::from(vec![7; 1000]);
    let append = |model: &mut Model, term, index| {
        let log = &mut model.log;
        log.append_entry(id, Term(term), Index(index), 0, &entry);
        model.settle();
    };
    for index in 1..=5 {
        append(&mut model, 9, index);
    }
    model.log.begin_removal(id);
    model.log.checkpoint_begin(id, Index(0), Term(0));
    model.log.checkpoint_finish();
    model.settle();
    model.log.finish_removal(id);
    // The new replica's entries start at index 1 again, and their segments are kept.
    let many = 2 * small().segment_bytes as u64 / 1000;
    for index in 1..=many {
        append(&mut model, 3, index);
    }
    let mut recovery = Recovery::open(small(), &mut model.disk).expect("opens");
    let read = |_, _: &[u8]| Ok::<(), String>(());
    let read = recovery.read_checkpoint(id, &mut model.disk, read);
    read.expect("reads");
    let mut found = 0;
    while let Some(item) = recovery.next(&mut model.disk).expect("reads") {
        if let Item::Entry { term, index, .. } = item {
            assert_eq!((term, index), (Term(3), Index(found + 1)));
            found += 1;
        }
    }
    assert_eq!(found, many);
}
