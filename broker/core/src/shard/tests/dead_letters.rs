//! Tests how a leader forwards dead letters, including their order, missing routes and corrupt
//! bodies.

use bytes::Bytes;
use warren_cluster_core::ids::{ShardId, Term, Time};
use warren_cluster_core::machine::Allowance;

use super::queue_of;
use crate::definitions::{DeadLetterTarget, Deduplication, QueueOptions};
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::shard::command::Target;
use crate::shard::dead_letter::outbox::Outbox;
use crate::shard::effect::{Effect, OutgoingDeadLetter};
use crate::shard::input::{Input, QueueConfig};
use crate::shard::rig::Rig;

/// Creates a queue that dead-letters all messages immediately.
fn create(rig: &mut Rig, queue: QueueId, more: QueueOptions) {
    let options = QueueOptions {
        message_ttl: Some(0),
        dead_letters: more
            .dead_letters
            .clone()
            .or_else(|| Some(DeadLetterTarget::default())),
        ..more
    };
    rig.create(queue, &options);
}

/// The messages whose routes were requested since the last call.
fn asked(rig: &mut Rig) -> Vec<(QueueId, MessageId)> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let dead = effects.filter_map(|effect| match effect {
        Effect::RouteRequest(dead) => Some((dead.queue, dead.id)),
        _ => None,
    });
    dead.collect()
}

/// Sets the queue's dead-letter exchange, and publishes a message that expires immediately.
fn die_into(rig: &mut Rig, queue: QueueId, exchange: Option<&str>) {
    let options = QueueOptions {
        message_ttl: Some(0),
        dead_letters: exchange.map(|exchange| DeadLetterTarget {
            exchange: Box::from(exchange.as_bytes()),
            ..DeadLetterTarget::default()
        }),
        ..QueueOptions::default()
    };
    rig.create(queue, &options);
    rig.publish(&[queue], None, b"x");
    rig.commit();
}

/// Like [`asked`], with each message's dead-letter exchange.
fn targets(rig: &mut Rig) -> Vec<(u64, String)> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let dead = effects.filter_map(|effect| match effect {
        Effect::RouteRequest(dead) => Some((dead.id.0, dead.targets.first()?.exchange.clone())),
        _ => None,
    });
    let text = |name: Box<[u8]>| String::from_utf8_lossy(&name).into_owned();
    dead.map(|(id, exchange)| (id, text(exchange))).collect()
}

#[test]
fn dead_message_keeps_the_target_that_applied_when_it_expired() {
    let mut rig = Rig::new(true);
    let queue = queue_of(0);
    for exchange in [Some("a"), Some("b"), None, Some("b"), Some("a"), None] {
        die_into(&mut rig, queue, exchange);
    }
    let died = [(1, "a"), (2, "b"), (4, "b"), (5, "a")];
    let died = died.map(|(id, exchange)| (id, exchange.to_owned()));
    assert_eq!(
        targets(&mut rig),
        died[..1],
        "the others wait for its route"
    );
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 20).expect("all at once");
    let before = rig.dump();
    rig.restart(&chunks, rig.applied);
    assert_eq!(rig.dump(), before);
    rig.commit();
    assert_eq!(targets(&mut rig), died, "at another leader");
    for (id, _) in died {
        rig.input(Input::Route {
            dropped: 0,
            queue,
            message: MessageId(id),
            head: Bytes::new(),
            to: [].into(),
        });
    }
    rig.commit();
    let slot = rig.shard.slots.get(queue).expect("it is there");
    assert!(slot.queue.former_targets().is_empty(), "nobody needs them");
}

/// Lets time pass, in which all dead letters are routed and stored, except those of `untaken`.
/// Returns the numbers of requested routes and of sent dead letters.
fn pass(rig: &mut Rig, millis: u64, untaken: Option<QueueId>) -> (usize, usize) {
    let (mut asked, mut sent) = (0, 0);
    for _ in 0..millis {
        for effect in std::mem::take(&mut rig.effects) {
            match effect {
                Effect::RouteRequest(dead) => {
                    let is_taken = untaken != Some(dead.queue);
                    asked += 1;
                    rig.input(Input::Route {
                        dropped: 0,
                        queue: dead.queue,
                        message: dead.id,
                        head: Bytes::new(),
                        to: is_taken
                            .then(|| (ShardId(2).into(), vec![queue_of(9)]))
                            .into_iter()
                            .collect(),
                    });
                }
                Effect::DeadLetters { batch, letters, .. } => {
                    sent += letters.len();
                    let stored = true;
                    rig.input(Input::Forwarded { batch, stored });
                }
                _ => {}
            }
        }
        rig.commit();
        rig.pass(1);
        rig.commit();
    }
    (asked, sent)
}

#[test]
fn unroutable_dead_messages_are_kept_and_block_no_other_queue() {
    for end in ["is taken", "goes with its queue", "is not to be kept"] {
        let mut rig = Rig::new(true);
        let [kept, other] = [0, 1].map(queue_of);
        let target = DeadLetterTarget {
            at_least_once: true,
            ..DeadLetterTarget::default()
        };
        let at_least_once = QueueOptions {
            dead_letters: Some(target),
            ..QueueOptions::default()
        };
        create(&mut rig, kept, at_least_once);
        create(&mut rig, other, QueueOptions::default());
        (0..2000).for_each(|_| rig.publish(&[kept], None, b"x"));
        rig.publish(&[other], None, b"y");
        rig.commit();
        assert_eq!(pass(&mut rig, 1000, Some(kept)), (2001, 1));
        assert_eq!(rig.store.held.len(), 2000);
        rig.pass(9000);
        rig.commit();
        assert_eq!(pass(&mut rig, 1000, Some(kept)), (512, 0), "not all again");
        assert!(!rig.pass(1000), "it rests");
        match end {
            "goes with its queue" => rig.input(Input::Close {
                queue: kept,
                if_unused: false,
                if_empty: false,
                requester: SessionId(9),
                token: Token(0),
            }),
            "is not to be kept" => create(&mut rig, kept, QueueOptions::default()),
            _ => {}
        }
        rig.pass(9000);
        rig.commit();
        let is_taken = end == "is taken";
        let all = pass(&mut rig, 1000, (!is_taken).then_some(kept));
        let sent = if is_taken { 2000 } else { 0 };
        assert_eq!(all, (2000, sent), "one brings all along: it {end}");
        assert_eq!(rig.store.held.len(), 0);
    }
}

/// Confirms the dead letters that were sent since the last call, and returns their bodies.
fn sent(rig: &mut Rig) -> Vec<Bytes> {
    let mut bodies = Vec::new();
    for effect in std::mem::take(&mut rig.effects) {
        if let Effect::DeadLetters { batch, letters, .. } = effect {
            let letters = letters.iter();
            bodies.extend(letters.filter_map(|letter| crate::message::body(&letter.message)));
            let stored = true;
            rig.input(Input::Forwarded { batch, stored });
            rig.commit();
        }
    }
    bodies
}

fn route(rig: &mut Rig, dead: Vec<(QueueId, MessageId)>, head: &'static [u8]) {
    for (queue, message) in dead {
        rig.input(Input::Route {
            dropped: 0,
            queue,
            message,
            head: Bytes::from_static(head),
            to: [(ShardId(2).into(), vec![queue_of(1)])].into(),
        });
    }
}

/// A shard learns the cluster's version from the creation of a queue.
fn create_in_version(rig: &mut Rig, queue: QueueId, cluster_version: u32) {
    let config = QueueConfig {
        cluster_version,
        ..QueueConfig::default()
    };
    rig.input(Input::Create { queue, config });
}

/// The first of three dead letters has arrived, and the second one is corrupt.
fn with_corrupt_dead_letter(cluster_version: u32) -> Rig {
    let mut rig = Rig::new(true);
    let queue = queue_of(0);
    create_in_version(&mut rig, queue_of(2), cluster_version);
    create(&mut rig, queue, QueueOptions::default());
    for body in [b"a", b"b", b"c"] {
        rig.publish(&[queue], None, body);
    }
    rig.commit();
    let dead = asked(&mut rig);
    rig.lose(queue, 2);
    route(&mut rig, dead, b"");
    rig.commit();
    assert_eq!(sent(&mut rig), [b"a".as_slice()]);
    rig
}

fn sent_after_an_hour(rig: &mut Rig) -> Vec<Bytes> {
    let mut bodies = Vec::new();
    for _ in 0..120 {
        rig.pass(30_000);
        rig.commit();
        bodies.extend(sent(rig));
    }
    bodies
}

#[test]
fn corrupt_dead_letter_is_passed_by_later_ones_and_sent_after_its_repair() {
    let mut rig = with_corrupt_dead_letter(6);
    assert_eq!(sent_after_an_hour(&mut rig), [b"c".as_slice()]);
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(1 << 20).expect("all at once");
    let before = rig.dump();
    rig.restart(&chunks, rig.applied);
    assert_eq!(rig.dump(), before);
    rig.commit();
    rig.repair(queue_of(0), 2);
    rig.commit();
    let dead = asked(&mut rig);
    route(&mut rig, dead, b"");
    rig.commit();
    assert_eq!(sent(&mut rig), [b"b".as_slice()]);
    assert_eq!(rig.store.held.len(), 0);
}

#[test]
fn corrupt_dead_letter_keeps_its_target_after_a_change_of_policy() {
    let mut rig = with_corrupt_dead_letter(5);
    die_into(&mut rig, queue_of(0), None);
    let config = QueueConfig {
        cluster_version: 6,
        ..QueueConfig::default()
    };
    let queue = queue_of(3);
    rig.input(Input::Create { queue, config });
    assert_eq!(sent_after_an_hour(&mut rig), [b"c".as_slice()]);
    rig.repair(queue_of(0), 2);
    rig.commit();
    assert_eq!(targets(&mut rig), [(2, String::new())]);
}

#[test]
fn corrupt_dead_letter_of_an_older_cluster_waits_for_its_repair() {
    let mut rig = with_corrupt_dead_letter(5);
    assert!(sent_after_an_hour(&mut rig).is_empty());
    rig.repair(queue_of(0), 2);
    rig.commit();
    assert_eq!(sent(&mut rig), [b"b".as_slice(), b"c"]);
    assert_eq!(rig.store.held.len(), 0);
}

#[test]
fn corrupt_dead_letter_does_not_keep_its_deleted_queue_in_the_shard() {
    let mut rig = with_corrupt_dead_letter(5);
    rig.input(Input::Drop { queue: queue_of(0) });
    rig.commit();
    let config = QueueConfig {
        cluster_version: 6,
        ..QueueConfig::default()
    };
    let queue = queue_of(3);
    rig.input(Input::Create { queue, config });
    assert_eq!(sent_after_an_hour(&mut rig), [b"c".as_slice()]);
    assert!(rig.shard.slots.get(queue_of(0)).is_none());
    assert_eq!(rig.store.held.len(), 0);
}

#[test]
fn dead_letters_for_a_history_stay_until_the_node_has_copied_them_in_small_batches() {
    let mut rig = Rig::new(true);
    create(&mut rig, queue_of(0), QueueOptions::default());
    for _ in 0..200 {
        rig.publish(&[queue_of(0)], None, b"x");
    }
    rig.commit();
    let dead = asked(&mut rig);
    route(&mut rig, dead, &OutgoingDeadLetter::HISTORY_HEAD);
    rig.commit();
    assert_eq!(sent(&mut rig).len(), 128);
    assert_eq!(rig.store.held.len(), 200);
    let Some(Effect::StoredInHistory { batch, .. }) = rig.effects.pop() else {
        panic!("the node is not asked for copies");
    };
    let (parts, messages) = (2, 1);
    rig.input(Input::Copying {
        batch,
        parts,
        messages,
    });
    for (stored, left) in [(false, 200), (true, 72)] {
        rig.input(Input::Forwarded { batch, stored });
        rig.commit();
        assert_eq!(rig.store.held.len(), left);
    }
}

#[test]
fn internal_and_deleted_queues_do_not_wait_behind_dead_letters() {
    let mut rig = Rig::new(true);
    rig.busy_shards = 32;
    let [first, second, own, going] = [0, 1, 2, 3].map(queue_of);
    create(&mut rig, first, QueueOptions::default());
    create(&mut rig, second, QueueOptions::default());
    let deduplicates = QueueOptions {
        deduplication: Some(Deduplication {
            header: Box::from(&b"id"[..]),
            size: 10,
            ttl: None,
        }),
        ..QueueOptions::default()
    };
    create(&mut rig, own, deduplicates);
    create(&mut rig, going, QueueOptions::default());
    for queue in [first, second, own, going] {
        (0..100).for_each(|_| rig.publish(&[queue], None, b"x"));
    }
    rig.commit();
    let mut all = Vec::new();
    let requester = SessionId(9);
    rig.input(Input::Close {
        queue: going,
        if_unused: false,
        if_empty: false,
        requester,
        token: Token(0),
    });
    rig.commit();
    while all.len() < 250 {
        let step = asked(&mut rig);
        assert_eq!(
            step.len(),
            8,
            "a share of the lane's budget, without a pause"
        );
        for &(queue, message) in &step {
            rig.input(Input::Route {
                queue,
                message,
                head: Bytes::new(),
                to: [].into(),
                dropped: 0,
            });
        }
        rig.commit();
        all.extend(step);
    }
    let place = |queue: QueueId, at: usize| {
        let mut places = all.iter().enumerate().filter(|(_, it)| it.0 == queue);
        places.nth(at).map_or(usize::MAX, |(place, _)| place)
    };
    assert!(place(going, 99) < 150, "it is to go");
    assert!(place(own, 0) < 10 && place(own, 60) < 250);
    assert!(place(first, 0) < 10 && place(second, 0) < 10, "turns");
    let of_own = all.iter().filter(|it| it.0 == own).map(|it| it.1.0);
    assert!(of_own.is_sorted());
}

/// Dead-letters more messages to a shard that accepts none. Returns how many were routed, at a
/// thousand bytes each.
fn routed(rig: &mut Rig, queue: QueueId, deaths: usize) -> usize {
    (0..deaths).for_each(|_| rig.publish(&[queue], None, &[0; 750]));
    let mut routed = 0;
    for _ in 0..2000 {
        rig.commit();
        for (queue, message) in asked(rig) {
            routed += 1;
            rig.input(Input::Route {
                dropped: 0,
                queue,
                message,
                head: vec![0; 956].into(),
                to: [(ShardId(2).into(), vec![queue_of(9)])].into(),
            });
        }
        rig.pass(1);
    }
    routed
}

/// Blocked dead letters would otherwise use the disk space that settles and checkpoints need.
#[test]
fn dead_letters_stay_within_the_allowance_of_a_full_disk() {
    let mut rig = Rig::new(true);
    let [queue, going] = [0, 1].map(queue_of);
    create(&mut rig, queue, QueueOptions::default());
    create(&mut rig, going, QueueOptions::default());
    assert_eq!(routed(&mut rig, queue, 500), 500);
    rig.allowance = Some(Allowance {
        own: 99_999,
        shared: 50_000,
    });
    assert_eq!(
        routed(&mut rig, queue, 1000),
        100,
        "beside the earlier ones"
    );
    assert_eq!(routed(&mut rig, going, 60), 0);
    rig.input(Input::Close {
        queue: going,
        if_unused: false,
        if_empty: false,
        requester: SessionId(9),
        token: Token(0),
    });
    assert_eq!(
        routed(&mut rig, going, 0),
        50,
        "more of a queue that is to go"
    );
    rig.allowance = None;
    assert_eq!(
        routed(&mut rig, queue, 0),
        910,
        "the rest, once there is room"
    );
}

/// The number of the first dead letter of an empty shard with this term and time.
fn first_number(cluster_version: u32, term: Term, time: Time) -> u64 {
    let mut rig = Rig::new(true);
    (rig.term, rig.now.wall) = (term, time);
    let queue = queue_of(0);
    die_into(&mut rig, queue, Some("dead"));
    let other = queue_of(1);
    create_in_version(&mut rig, other, cluster_version);
    rig.commit();
    let target = Target::from(ShardId(2));
    rig.input(Input::Route {
        dropped: 0,
        queue,
        message: MessageId(1),
        head: Bytes::new(),
        to: [(target, vec![other])].into(),
    });
    rig.commit();
    let mut letters = rig.shard.outbox.for_target(target, 0);
    letters.next().expect("is routed").0
}

#[test]
fn dead_letters_of_a_recovered_shard_are_new_however_far_its_lost_time_was_ahead() {
    let (now, far_ahead) = (Time(1_800_000_000_000), Time(4_000_000_000_000));
    let recovered_after = |seconds: u64| Term((now.0 / 1000 + seconds) << 20);
    let mut target = Outbox::default();
    for (term, time) in [
        (Term(7), far_ahead),
        (recovered_after(0), now),
        (recovered_after(2), far_ahead),
        (recovered_after(4), now),
    ] {
        let number = first_number(6, term, time);
        assert!(target.take(ShardId(1), number), "term {term}");
    }
    let before_upgrade = first_number(5, recovered_after(0), now);
    assert_eq!(before_upgrade, first_number(5, Term(7), now));
}
