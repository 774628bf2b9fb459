//! Tests a shard's snapshot for a message backup, and restoring messages.

use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::{Allowance, Machine as _};

use super::{attach, queue_of};
use crate::definitions::{DeadLetterTarget, Overflow, QueueOptions};
use crate::ids::{Holder, MessageId, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::backup::{
    IdRange, LEASE_MILLIS, LOSSLESS_RESTORES_SINCE, MessageState, Query, QueueContents, READ_BYTES,
    RESTORE_CHECKS_SINCE, Response, Restore, SavedMessage, Step, encode_restore, encode_step,
};
use crate::shard::command::{encode_enqueue, encode_migrated, encode_upgrade};
use crate::shard::effect::{DeathReason, Effect, Reply};
use crate::shard::input::Input;
use crate::shard::rig::Rig;

const BACKUP: u64 = 7;
const ASKER: SessionId = SessionId(9);

pub(super) fn offer_step(rig: &mut Rig, step: Step, backup: u64) {
    let mut batch = Batch::default();
    batch.push(|out| encode_step(out, step, backup));
    rig.offer(batch);
}

pub(super) fn log(rig: &mut Rig, step: Step) {
    offer_step(rig, step, BACKUP);
    rig.commit();
}

fn response(rig: &mut Rig) -> Option<Response> {
    rig.commit();
    rig.effects.drain(..).find_map(|effect| match effect {
        Effect::Reply {
            reply: Reply::Backup(response),
            ..
        } => Some(*response),
        _ => None,
    })
}

fn run_query(rig: &mut Rig, query: Query) -> Option<Response> {
    let (query, requester, token) = (Box::new(query), ASKER, Token(0));
    rig.input(Input::Backup {
        query,
        requester,
        token,
    });
    response(rig)
}

pub(super) fn index(rig: &mut Rig) -> Vec<IdRange> {
    let (mut ranges, mut position) = (Vec::new(), Some((queue_of(0), 0)));
    while let Some(from) = position {
        let backup = BACKUP;
        let Some(Response::Index { runs, next }) = run_query(rig, Query::Index { backup, from })
        else {
            panic!("the snapshot is cut");
        };
        ranges.extend(runs.iter().map(|it| it.ids));
        position = next;
    }
    ranges
}

fn read_all(rig: &mut Rig) -> Option<Response> {
    read_with(rig, true)
}

fn read_with(rig: &mut Rig, shares_bodies: bool) -> Option<Response> {
    let query = Query::Read {
        backup: BACKUP,
        ranges: index(rig),
        shares_bodies,
    };
    run_query(rig, query)
}

pub(super) fn saved(rig: &mut Rig) -> Vec<SavedMessage> {
    match read_all(rig) {
        Some(Response::Messages(messages)) => messages,
        other => panic!("{other:?}"),
    }
}

fn bodies(rig: &mut Rig) -> String {
    let body = |it: &SavedMessage| MessageParts::decode(&it.message).map(|it| it.body.to_vec());
    let bodies = Vec::from_iter(saved(rig).iter().filter_map(body));
    String::from_utf8_lossy(&bodies.concat()).into_owned()
}

pub(super) fn publish(rig: &mut Rig, bodies: &str) {
    for body in bodies.as_bytes().chunks(1) {
        rig.publish(&[queue_of(0)], None, body);
    }
    rig.commit();
}

pub(super) fn purge(rig: &mut Rig) {
    let (queue, requester, token) = (queue_of(0), ASKER, Token(1));
    rig.input(Input::Purge {
        queue,
        requester,
        token,
    });
    rig.commit();
}

pub(super) fn rig_with(options: &QueueOptions, bodies: &str) -> Rig {
    let mut rig = Rig::new(true);
    rig.create(queue_of(0), options);
    publish(&mut rig, bodies);
    rig
}

fn dead_lettering() -> QueueOptions {
    QueueOptions {
        dead_letters: Some(DeadLetterTarget::default()),
        ..QueueOptions::default()
    }
}

#[test]
fn snapshot_has_the_messages_from_begin_to_cut_even_after_their_removal() {
    let mut rig = rig_with(&QueueOptions::default(), "x");
    purge(&mut rig);
    publish(&mut rig, "ab");
    log(&mut rig, Step::Begin);
    purge(&mut rig);
    publish(&mut rig, "cd");
    log(&mut rig, Step::Cut);
    publish(&mut rig, "y");
    assert_eq!(bodies(&mut rig), "abcd");

    let mut live = Vec::new();
    for (key, ids) in rig.shard.live_ranges() {
        rig.shard.live(key, ids, &mut live);
    }
    assert_eq!(Vec::from_iter(live.iter().map(|it| it.id)), [2, 3, 4, 5, 6]);
    rig.repair(queue_of(0), 2);
    rig.input(Input::Drop { queue: queue_of(0) });
    rig.commit();
    assert_eq!(bodies(&mut rig), "abcd");
    rig.restart(&[], 0);
    assert_eq!(bodies(&mut rig), "abcd");
    log(&mut rig, Step::Release);
    assert!(rig.store.held.is_empty());
}

#[test]
fn dead_message_stays_in_the_snapshot_with_its_reason_after_it_is_forwarded() {
    let options = QueueOptions {
        message_ttl: Some(0),
        ..dead_lettering()
    };
    let mut rig = rig_with(&options, "a");
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    let before = saved(&mut rig);
    assert_eq!(before[0].state.death, Some(DeathReason::Expired));
    rig.input(Input::Route {
        queue: queue_of(0),
        message: MessageId(1),
        head: bytes::Bytes::new(),
        to: [].into(),
        dropped: 0,
    });
    rig.commit();
    assert_eq!(saved(&mut rig), before);
    log(&mut rig, Step::Release);
    assert!(rig.store.held.is_empty());
}

#[test]
fn index_of_a_long_queue_comes_in_pages_without_gaps() {
    let mut rig = rig_with(&QueueOptions::default(), &"a".repeat(17_000));
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    let ranges = Vec::from_iter(index(&mut rig).iter().map(|it| (it.first, it.last)));
    assert_eq!(ranges, [(1, 16_384), (16_385, 17_000)]);
}

#[test]
fn copies_of_a_broadcast_do_not_count_towards_the_size_of_a_response() {
    let mut rig = Rig::new(true);
    let queues = [queue_of(0), queue_of(1), queue_of(2)];
    for queue in queues {
        rig.create(queue, &QueueOptions::default());
    }
    rig.publish(&queues, None, &vec![7; READ_BYTES]);
    rig.publish(&queues[2..], None, b"in the next response");
    rig.commit();
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    let shared = saved(&mut rig);
    let copies = Vec::from_iter(shared.iter().map(|it| it.copy_of));
    assert_eq!(copies, [None, Some(0), Some(0)]);
    assert!(shared.iter().map(|it| it.queue).eq(queues));
    assert!(shared.iter().all(|it| it.message == shared[0].message));
    let unshared = Response::Messages(shared[..1].to_vec());
    assert!(read_with(&mut rig, false) == Some(unshared));
}

#[test]
fn read_waits_for_the_disk_and_marks_a_corrupt_body() {
    let mut rig = rig_with(&QueueOptions::default(), "ab");
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    rig.lose(queue_of(0), 2);
    rig.store.cold = true;
    assert_eq!(read_all(&mut rig), None);
    rig.warm();
    let Some(Response::Messages(messages)) = response(&mut rig) else {
        panic!("the read is answered");
    };
    let is_empty = messages.iter().map(|it| it.message.is_empty());
    assert_eq!(Vec::from_iter(is_empty), [false, true]);
}

#[test]
fn second_backup_is_busy_until_the_first_one_has_lost_its_lease() {
    let mut rig = rig_with(&QueueOptions::default(), "a");
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    assert!(!rig.pass(LEASE_MILLIS - 1));
    assert_eq!(bodies(&mut rig), "a", "a query renews the lease");
    assert!(!rig.pass(LEASE_MILLIS - 1));
    let mut begin_another = |wait| {
        rig.pass(wait);
        rig.commit();
        offer_step(&mut rig, Step::Begin, 8);
        rig.commit();
        run_query(&mut rig, Query::Status { backup: 8 })
    };
    assert_eq!(begin_another(0), Some(Response::Busy));
    let history = vec![BACKUP];
    assert_eq!(begin_another(1), Some(Response::Running { history }));
}

#[test]
fn snapshot_is_released_if_it_occupies_space_on_a_full_disk() {
    let mut rig = rig_with(&QueueOptions::default(), "a");
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    rig.allowance = Some(Allowance { own: 0, shared: 0 });
    assert_eq!(bodies(&mut rig), "a");
    purge(&mut rig);
    assert!(rig.store.held.is_empty());
    let status = run_query(&mut rig, Query::Status { backup: BACKUP });
    assert_eq!(status, Some(Response::NoSnapshot));
}

fn restore(rig: &mut Rig, position: u64, state: MessageState) {
    let mut message = bytes::BytesMut::new();
    let parts = MessageParts {
        body: &[b'0' + position as u8],
        ..MessageParts::default()
    };
    parts.encode(&mut message);
    let restore = Restore {
        queue: queue_of(0),
        source: 1,
        id: position + 1,
        after: position,
        delivery_count: 3,
        state,
        message: &message,
    };
    let mut batch = Batch::default();
    batch.push(|out| encode_restore(out, &restore));
    rig.offer(batch);
    rig.commit();
}

#[test]
fn restore_takes_each_position_once_and_in_order_and_marks_messages_redelivered() {
    let options = QueueOptions {
        max_length: Some(1),
        overflow: Overflow::RejectPublish,
        ..QueueOptions::default()
    };
    let mut rig = rig_with(&options, "");
    for position in [0, 0, 2, 1, 0] {
        restore(&mut rig, position, MessageState::default());
    }
    let sources = vec![(queue_of(0), 1), (queue_of(0), 2), (queue_of(1), 1)];
    let counts = Response::Restored(vec![Some(2), Some(0), None]);
    assert_eq!(run_query(&mut rig, Query::Restored(sources)), Some(counts));
    publish(&mut rig, "n");
    let holder = Holder {
        session: SessionId(1),
        number: 1,
    };
    attach(&mut rig, holder, queue_of(0), 10);
    rig.commit();
    let delivered = rig.effects.drain(..).flat_map(|effect| match effect {
        Effect::Deliver { messages, .. } => messages.into_vec(),
        _ => Vec::new(),
    });
    let facts = delivered.map(|it| (it.message[8], it.redelivered, it.delivery_count));
    assert_eq!(
        Vec::from_iter(facts),
        [(b'0', true, 3), (b'1', true, 3), (b'n', false, 0)]
    );
}

#[test]
fn restored_messages_keep_their_expiry_and_dead_letter_state() {
    let mut rig = rig_with(&dead_lettering(), "");
    let living = MessageState {
        expiry: Some(Time(rig.now.wall.0 + 50)),
        death: None,
        was_dead_letter: true,
    };
    let dead = MessageState {
        expiry: None,
        death: Some(DeathReason::DeliveryLimit),
        was_dead_letter: true,
    };
    restore(&mut rig, 0, living);
    restore(&mut rig, 1, dead);
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    let states = Vec::from_iter(saved(&mut rig).iter().map(|it| it.state));
    assert_eq!(states, [living, dead]);
    assert!(rig.pass(50));
    rig.commit();
    assert_eq!(
        saved(&mut rig)[0].state,
        living,
        "it has expired after the cut"
    );
    log(&mut rig, Step::Release);
    log(&mut rig, Step::Begin);
    log(&mut rig, Step::Cut);
    assert_eq!(saved(&mut rig)[0].state.death, Some(DeathReason::Expired));
}

fn contents(rig: &mut Rig) -> (u64, u64, bool) {
    let query = Query::Contents(vec![queue_of(0), queue_of(1)]);
    let Some(Response::Contents(found)) = run_query(rig, query) else {
        panic!("the query is answered");
    };
    assert_eq!(found[1], QueueContents::default());
    (found[0].messages, found[0].pending, found[0].was_restored)
}

fn upgrade(rig: &mut Rig, version: u32) {
    let mut batch = Batch::default();
    batch.push(|out| encode_upgrade(out, version));
    rig.offer(batch);
    rig.commit();
}

#[test]
fn contents_query_reports_pending_dead_letters_and_earlier_restores() {
    let mut rig = rig_with(&dead_lettering(), "ab");
    assert_eq!(contents(&mut rig), (2, 0, false));
    let dead = MessageState {
        death: Some(DeathReason::Expired),
        ..MessageState::default()
    };
    restore(&mut rig, 0, dead);
    assert_eq!(contents(&mut rig), (2, 1, true));
}

#[test]
fn purged_queue_receives_a_backup_again_once_all_replicas_follow_that_rule() {
    for (version, expected) in [(RESTORE_CHECKS_SINCE - 1, 0), (RESTORE_CHECKS_SINCE, 2)] {
        let mut rig = rig_with(&QueueOptions::default(), "");
        upgrade(&mut rig, version);
        for _ in 0..2 {
            purge(&mut rig);
            rig.restart(&[], 0);
            restore(&mut rig, 0, MessageState::default());
            restore(&mut rig, 1, MessageState::default());
        }
        assert_eq!(contents(&mut rig), (expected, 0, true));
    }
}

#[test]
fn discarding_one_restored_message_does_not_make_a_repeated_restore_duplicate_the_others() {
    let mut rig = rig_with(&QueueOptions::default(), "");
    upgrade(&mut rig, RESTORE_CHECKS_SINCE);
    for _ in 0..2 {
        restore(&mut rig, 0, MessageState::default());
        restore(&mut rig, 1, MessageState::default());
        rig.input(Input::Discard {
            queue: queue_of(0),
            messages: vec![MessageId(1)],
            were_moved: false,
            requester: ASKER,
            token: Token(1),
        });
        rig.commit();
        assert_eq!(contents(&mut rig), (1, 0, true));
    }
}

#[test]
fn queue_still_counts_as_restored_if_a_restored_message_survives_its_purge() {
    let mut rig = rig_with(&QueueOptions::default(), "");
    upgrade(&mut rig, RESTORE_CHECKS_SINCE);
    restore(&mut rig, 0, MessageState::default());
    restore(&mut rig, 1, MessageState::default());
    let holder = Holder {
        session: SessionId(1),
        number: 1,
    };
    attach(&mut rig, holder, queue_of(0), 1);
    rig.commit();
    purge(&mut rig);
    assert_eq!(contents(&mut rig), (1, 0, true));
    let latest = run_query(&mut rig, Query::Restored(vec![(queue_of(0), 1)]));
    assert_eq!(latest, Some(Response::Restored(vec![Some(0)])));
}

/// Replaces the shard with one that has only a checkpoint.
fn restart(rig: &mut Rig) {
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 30).expect("fits");
    let before = rig.dump();
    rig.restart(&chunks, rig.applied);
    assert_eq!(rig.dump(), before);
    rig.commit();
}

#[test]
fn restored_messages_may_exceed_a_drop_head_limit_until_they_have_left() {
    for (max_length, max_length_bytes) in [(Some(2), None), (None, Some(2))] {
        let options = QueueOptions {
            max_length,
            max_length_bytes,
            ..QueueOptions::default()
        };
        let mut rig = rig_with(&options, "");
        upgrade(&mut rig, LOSSLESS_RESTORES_SINCE);
        (0..5).for_each(|position| restore(&mut rig, position, MessageState::default()));
        restart(&mut rig);
        assert_eq!(contents(&mut rig).0, 5);
        publish(&mut rig, "abcd");
        assert_eq!(contents(&mut rig).0, 5);
        publish(&mut rig, "e");
        publish(&mut rig, "f");
        assert_eq!(contents(&mut rig).0, 2);
    }
}

#[test]
fn no_queue_expires_during_a_restore_and_a_restored_one_then_gets_its_whole_period() {
    for (expires, is_restored, kept) in [
        (1000, true, LEASE_MILLIS),
        (3 * LEASE_MILLIS, true, 3 * LEASE_MILLIS),
        (3 * LEASE_MILLIS, false, LEASE_MILLIS),
    ] {
        let options = QueueOptions {
            expires: Some(expires),
            ..QueueOptions::default()
        };
        let mut rig = rig_with(&options, "");
        if is_restored {
            restore(&mut rig, 0, MessageState::default());
        }
        let expires_within = |rig: &mut Rig, millis: u64| {
            (0..millis / 500).any(|_| {
                rig.pass(500);
                rig.commit();
                rig.effects
                    .iter()
                    .any(|it| matches!(it, Effect::Closed { .. }))
            })
        };
        for _ in 0..20 {
            run_query(&mut rig, Query::KeepQueues);
            assert!(!expires_within(&mut rig, LEASE_MILLIS / 2));
        }
        assert!(!expires_within(&mut rig, kept - LEASE_MILLIS / 2 - 500));
        assert!(expires_within(&mut rig, 500));
    }
}

#[test]
fn count_of_migrated_messages_survives_a_purge_and_a_checkpoint() {
    let mut rig = rig_with(&QueueOptions::default(), "ab");
    let write = |out: &mut _| encode_enqueue(out, &[queue_of(0)], None, &MessageParts::default());
    let mut batch = Batch::default();
    batch.push(|out| encode_migrated(out, true, write));
    rig.offer(batch);
    rig.commit();
    purge(&mut rig);
    restart(&mut rig);
    assert_eq!(rig.shard.backup.migrated(queue_of(0)), 1);
}
