//! Tests what a power failure can and cannot undo while syncs are deferred.

use bytes::Bytes;

use super::model::Model;
use super::{FIRST, publish, settle, small};
use crate::ids::{Index, ShardId, Term};
use crate::log::HardState;

fn deferring(seed: u64) -> Model {
    let mut model = Model::new(seed, 1, small());
    model.defers_syncs = true;
    model
}

/// Completes all disk operations, in less time than a deferred sync waits.
fn write(model: &mut Model) {
    for _ in 0..10 {
        model.submit();
        while model.complete() {}
    }
}

fn pass(model: &mut Model, millis: u64) {
    model.now = model.now.plus_millis(millis);
    write(model);
}

#[test]
fn segment_is_synced_before_the_next_one_is_written() {
    for seed in 0..10 {
        let mut model = deferring(seed);
        for id in 1..=5 {
            model.append(0, &[publish(1, id, 9000)]);
            write(&mut model);
        }
        assert!(model.log.tail().number() > 1 && model.log.has_unsynced_writes());
        pass(&mut model, 100);
        pass(&mut model, 100);
        model.disk.crash();
        model.recover().expect("opens");
        assert_eq!(model.shards[0].applied, 5);
        model.check_bodies();
    }
}

#[test]
fn segment_is_kept_until_the_settle_of_its_last_message_is_synced() {
    let mut model = deferring(1);
    for id in 1..=4 {
        model.append(0, &[publish(1, id, 9000)]);
        write(&mut model);
    }
    model.checkpoint_shard(ShardId(1));
    pass(&mut model, 100);
    assert_eq!(model.checkpoints, 1);
    model.append(0, &[settle(1, 1), settle(1, 2), settle(1, 3)]);
    write(&mut model);
    assert_eq!(model.shards[0].queues[&1].len(), 1);
    assert!(model.log.exists(FIRST) && model.log.has_unsynced_writes());
    pass(&mut model, 100);
    assert!(!model.log.exists(FIRST));
}

#[test]
fn busy_log_is_synced_once_per_second() {
    let mut model = deferring(1);
    let mut synced_at = Vec::new();
    for id in 1..=70 {
        model.append(0, &[publish(1, id, 10)]);
        pass(&mut model, 40);
        if !model.disk.has_unsynced_log() {
            synced_at.push(model.now.0 / 1_000_000);
        }
    }
    assert_eq!(synced_at, [1, 2, 3]);
}

#[test]
fn definitions_and_votes_are_synced_before_they_count_as_persisted() {
    let mut model = deferring(1);
    for record in 0..2 {
        model.append(0, &[publish(1, record, 10)]);
        write(&mut model);
        assert!(model.disk.has_unsynced_log());
        if record == 0 {
            let (shard, row) = (ShardId::DEFINITIONS, Bytes::from_static(b"row"));
            model.log.append_entry(shard, Term(1), Index(1), 0, &row);
        } else {
            let (term, vote, commit) = (Term(2), 1, Index(0));
            let state = HardState { term, vote, commit };
            model.log.append_hard_state(ShardId(1), state);
        }
        write(&mut model);
        assert_eq!(model.log.persisted(), model.log.tail());
        assert!(!model.disk.has_unsynced_log());
    }
}

/// The write that syncs the last entry cannot mark it as synced, so another mark must follow.
#[test]
fn corruption_of_the_last_entry_of_an_idle_log_is_not_mistaken_for_a_torn_write() {
    let mut model = deferring(1);
    model.append(0, &[publish(1, 1, 1000)]);
    write(&mut model);
    let end = model.log.tail().offset();
    while let Some(due) = model.log.deadline() {
        model.now = due;
        write(&mut model);
    }
    assert!(model.disk.flip_bit(FIRST, u64::from(end) - 500, 0));
    let error = model.recover().expect_err("the entry was synced");
    assert!(error.to_string().contains("is corrupt"), "{error}");
}
