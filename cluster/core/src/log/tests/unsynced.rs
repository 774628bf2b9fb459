//! Tests recovery when the page cache holds data that never reached the disk.

use bytes::Bytes;

use super::{FIRST, crashes, marked, publish, small};
use crate::ids::SegmentId;
use crate::log::Recovery;
use crate::log::disk::{FileName, Op, RecoveryDisk, Token};
use crate::log::sim::SimDisk;

#[test]
fn a_power_cut_after_a_failed_sync_loses_nothing() {
    for seed in 200..230 {
        crashes(seed, true, true);
    }
}

/// What a start found in the page cache alone counts from there on: it is on disk elsewhere, and
/// what the old place holds after the next power cut does not matter.
#[test]
fn what_a_failed_sync_left_is_written_again() {
    let mut model = marked(20);
    let end = u64::from(model.log.tail().offset());
    model.append(0, &[publish(1, 6, 9000)]);
    model.submit();
    model.end_by_failed_sync();
    model.recover().expect("opens");
    assert_eq!(model.shards[0].applied, 6);
    assert_eq!(model.disk.len(FIRST), Some(end));
    for id in 7..=9 {
        model.append(0, &[publish(1, id, 300)]);
        model.settle();
    }
    for crash in [false, true] {
        if model.disk.len(FIRST).is_some() {
            let old = vec![0; 12_000];
            RecoveryDisk::write(&mut model.disk, FIRST, end, &old).expect("writes");
        }
        if crash {
            model.disk.crash();
        }
        model.recover().expect("opens");
        assert_eq!(model.shards[0].applied, 9);
        model.check_bodies();
    }
}

/// Only the mark of an idle log was to be synced: where it was the next start finds no hole.
#[test]
fn a_mark_whose_sync_failed_is_written_again() {
    for seed in 22..32 {
        let mut model = super::written(seed);
        model.now = model.log.deadline().expect("a mark is due");
        model.submit();
        model.end_by_failed_sync();
        model.recover().expect("opens");
        model.append(0, &[publish(1, 6, 300)]);
        model.settle();
        model.disk.crash();
        model.recover().expect("opens");
        assert_eq!(model.shards[0].applied, 6);
        model.check_bodies();
    }
}

/// With no room for another file it is written again where it is.
#[test]
fn what_a_failed_sync_left_on_a_full_disk_is_written_again_in_place() {
    let mut model = marked(21);
    model.append(0, &[publish(1, 6, 9000)]);
    model.submit();
    model.end_by_failed_sync();
    model.disk.set_bytes_limit(model.disk.used_bytes());
    for _ in 0..2 {
        model.recover().expect("opens");
        assert_eq!(model.shards[0].applied, 6);
        model.disk.crash();
    }
    model.disk.set_bytes_limit(u64::MAX);
    model.check_bodies();
}

/// A process died between the write of a copy and its sync. The next one may find the copy, and
/// let go of what it was made from.
#[test]
fn copies_that_a_killed_process_left_are_synced_before_they_are_relied_on() {
    let file = FileName::Segment(SegmentId::compacted(1));
    for seed in 0..20 {
        let mut disk = SimDisk::new(seed);
        disk.put(file, Vec::new());
        disk.submit(Op::Write {
            file,
            offset: 0,
            buffers: vec![Bytes::from(vec![7; 5000])],
            sync: false,
            token: Token(1),
        });
        disk.complete_one().expect("it was submitted");
        Recovery::open(small(), &mut disk).expect("opens");
        disk.crash();
        let left = RecoveryDisk::read(&mut disk, file, 0, 5000).expect("it is there");
        assert!(left == vec![7; 5000], "seed {seed}");
    }
}
