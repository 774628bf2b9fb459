//! Tests listing and discarding single messages.

use warren_cluster_core::ids::Time;

use super::queue_of;
use crate::definitions::{DelayedRetry, QueueOptions};
use crate::ids::{Holder, MessageId, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::effect::{Effect, MessagePage, Reply};
use crate::shard::input::{Input, Settle, Verdict};
use crate::shard::rig::Rig;

const HOLDER: Holder = Holder {
    session: SessionId(1),
    number: 1,
};
const ASKER: SessionId = SessionId(9);

fn rig(options: &QueueOptions, messages: u64) -> Rig {
    let mut rig = Rig::new(true);
    let queue = queue_of(0);
    rig.create(queue, options);
    for _ in 0..messages {
        let parts = MessageParts {
            exchange: b"x",
            routing_key: b"key",
            properties: &[],
            native: &[],
            body: b"body",
        };
        rig.publish_parts(&[queue], None, &parts);
    }
    rig.commit();
    rig
}

fn get(rig: &mut Rig) {
    rig.input(Input::Get {
        queue: queue_of(0),
        holder: HOLDER,
        auto_ack: false,
        token: Token(3),
        ignores_throttle: false,
    });
    rig.commit();
}

fn list(rig: &mut Rig, from: u64, limit: u32) {
    rig.effects.clear();
    rig.input(Input::List {
        queue: queue_of(0),
        from: MessageId(from),
        limit,
        body_bytes: Some(2),
        requester: ASKER,
        token: Token(1),
    });
    rig.commit();
}

fn discard(rig: &mut Rig, ids: &[u64]) {
    rig.effects.clear();
    rig.input(Input::Discard {
        queue: queue_of(0),
        messages: ids.iter().copied().map(MessageId).collect(),
        were_moved: false,
        requester: ASKER,
        token: Token(2),
    });
}

fn reply(rig: &mut Rig) -> Option<Reply> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let mut replies = effects.filter_map(|effect| match effect {
        Effect::Reply { reply, .. } => Some(reply),
        _ => None,
    });
    let reply = replies.next();
    assert_eq!(replies.next(), None, "one question, one answer");
    reply
}

fn page(rig: &mut Rig) -> MessagePage {
    match reply(rig) {
        Some(Reply::Messages(page)) => *page,
        other => unreachable!("{other:?}"),
    }
}

fn ids(page: &MessagePage) -> Vec<u64> {
    page.messages.iter().map(|message| message.id.0).collect()
}

#[test]
fn listing_returns_queued_messages_without_consuming_them() {
    let mut rig = rig(&QueueOptions::default(), 5);
    get(&mut rig);
    list(&mut rig, 0, 2);
    let first = page(&mut rig);
    assert_eq!((ids(&first), first.next), (vec![2, 3], Some(MessageId(4))));
    let message = &first.messages[0];
    let names = message.names.as_ref().map(|(x, key)| (&x[..], &key[..]));
    assert_eq!(names, Some((&b"x"[..], &b"key"[..])));
    assert_eq!((message.size, message.due), (4, None));
    assert_eq!(
        MessageParts::decode(&message.content).map(|it| it.body),
        Some(&b"bo"[..])
    );
    list(&mut rig, 4, 100);
    let last = page(&mut rig);
    assert_eq!((ids(&last), last.next), (vec![4, 5], None));
    get(&mut rig);
    let is_second = |effect: &Effect| match effect {
        Effect::GetResult { message, .. } => message.as_ref().is_some_and(|it| it.id.0 == 2),
        _ => false,
    };
    assert!(rig.effects.iter().any(is_second), "{:?}", rig.effects);
}

#[test]
fn listing_waits_for_the_disk_and_shows_corrupt_messages_without_names() {
    let mut rig = rig(&QueueOptions::default(), 3);
    rig.lose(queue_of(0), 2);
    rig.store.cold = true;
    list(&mut rig, 0, 100);
    assert_eq!(reply(&mut rig), None);
    rig.warm();
    rig.commit();
    let page = page(&mut rig);
    assert_eq!(ids(&page), [1, 2, 3]);
    let has_names = page.messages.iter().map(|message| message.names.is_some());
    assert_eq!(has_names.collect::<Vec<_>>(), [true, false, true]);
}

#[test]
fn one_step_examines_a_bounded_number_of_messages() {
    let mut rig = rig(&QueueOptions::default(), 2500);
    let (mut from, mut sizes) = (0, Vec::new());
    loop {
        list(&mut rig, from, u32::MAX);
        let page = page(&mut rig);
        sizes.push(page.messages.len());
        match page.next {
            Some(next) => from = next.0,
            None => break,
        }
    }
    assert_eq!(sizes, [1024, 1024, 452]);
}

#[test]
fn delayed_message_is_listed_with_its_due_time() {
    let quorum = QueueOptions {
        quorum: true,
        delayed_retry: Some(DelayedRetry {
            failed: true,
            returned: true,
            min: 500,
            max: 500,
        }),
        ..QueueOptions::default()
    };
    let mut rig = rig(&quorum, 2);
    get(&mut rig);
    rig.input(Input::Settle(Settle {
        queue: queue_of(0),
        holder: HOLDER,
        first: MessageId(1),
        last: MessageId(1),
        verdict: Verdict::Requeue { failed: true },
    }));
    rig.commit();
    rig.pass(100);
    list(&mut rig, 0, 100);
    let due: Vec<_> = page(&mut rig).messages.iter().map(|it| it.due).collect();
    assert_eq!(due, [Some(Time(rig.now.wall.0 + 400)), None]);
    discard(&mut rig, &[1]);
    rig.commit();
    assert_eq!(reply(&mut rig), Some(Reply::Purged { messages: 1 }));
    rig.pass(1000);
    list(&mut rig, 0, 100);
    assert_eq!(ids(&page(&mut rig)), [2]);
}

#[test]
fn discarded_messages_are_removed_without_dead_lettering() {
    let dying = QueueOptions {
        dead_letters: Some(crate::definitions::DeadLetterTarget::default()),
        ..QueueOptions::default()
    };
    let mut rig = rig(&dying, 6);
    get(&mut rig);
    discard(&mut rig, &[5, 1, 3, 3, 99]);
    rig.flush();
    assert_eq!(reply(&mut rig), None, "not before it is in the log");
    rig.commit();
    assert_eq!(reply(&mut rig), Some(Reply::Purged { messages: 2 }));
    assert_eq!(rig.store.held.len(), 4, "the first one is out, and stays");
    let dump = rig.dump();
    rig.restart(&[], 0);
    assert_eq!(rig.dump(), dump);
    list(&mut rig, 0, 100);
    assert_eq!(ids(&page(&mut rig)), [1, 2, 4, 6]);
    discard(&mut rig, &[5]);
    assert_eq!(reply(&mut rig), Some(Reply::Purged { messages: 0 }));
}

/// A new leader first sorts a queue with priorities, which takes several steps.
#[test]
fn new_leader_answers_a_listing_of_a_long_priority_queue() {
    let by_priority = QueueOptions {
        max_priority: Some(9),
        ..QueueOptions::default()
    };
    let mut rig = rig(&by_priority, 40_000);
    let urgent = warren_protocol::Properties::EMPTY.edit().priority(5);
    let parts = MessageParts {
        properties: &urgent.finish(),
        ..MessageParts::default()
    };
    rig.publish_parts(&[queue_of(0)], None, &parts);
    rig.commit();
    rig.restart(&[], 0);
    discard(&mut rig, &[40_001, 7]);
    let mut turns = 0;
    while rig.log.len() == rig.applied {
        assert!(rig.pass(0) || turns == 0, "it goes on by itself");
        rig.flush();
        rig.gather();
        turns += 1;
    }
    assert!(turns > 1, "others have their turn in between");
    rig.commit();
    assert_eq!(reply(&mut rig), Some(Reply::Purged { messages: 2 }));
}
