//! Tests storing, reading, limiting and restoring retained messages.

use warren_cluster_core::ids::ShardId;

use super::*;
use crate::discards::Discard;
use crate::shard::command::{Target, WhenFull, encode_enqueue};
use crate::shard::effect::DeathReason;
use crate::shard::mqtt::Query;

impl Stores {
    fn retain(&mut self, topic: &str, body: &str) -> Admission {
        self.offer(|out| encode_enqueue(out, &[RETAINED], None, &parts(&message(topic, body))))
    }

    fn request_page(&mut self, filter: &'static str, after: Bytes) -> Option<MqttReply> {
        let filter = filter.into();
        self.request(
            RETAINED,
            1,
            MqttRequest::ReadRetained {
                filter,
                after,
                live_from: None,
            },
        );
        self.reply(1)
    }

    fn pages(&mut self, filter: &'static str) -> Vec<Vec<String>> {
        let (mut pages, mut after) = (Vec::new(), Some(Bytes::new()));
        while let Some(MqttReply::Retained { messages, next }) =
            after.and_then(|it| self.request_page(filter, it))
        {
            pages.push(messages.iter().map(|it| body(it)).collect());
            after = next;
        }
        pages
    }

    fn read(&mut self, filter: &'static str) -> String {
        self.pages(filter).concat().join(" ")
    }
}

#[test]
fn each_publish_is_forwarded_and_only_the_newest_of_a_topic_is_kept() {
    let mut stores = Stores::new();
    for (topic, body) in [("a", "1"), ("b", "2"), ("a", "3"), ("", "4"), ("b", "")] {
        stores.retain(topic, body);
    }
    stores.fail_over();
    assert_eq!(stores.published(), ["1", "2", "3", "4", ""]);
    assert_eq!(stores.read("#"), "3");
    stores.retain("a", "");
    stores.published();
    assert!(stores.is_empty());
}

#[test]
fn filters_select_their_topics() {
    let mut stores = Stores::new();
    for topic in ["$s/b", "/", "a", "a-", "a/b", "a/b/c", "a/c", "ab", "b/b"] {
        stores.retain(topic, topic);
    }
    assert_eq!(stores.read("a"), "a");
    assert_eq!(stores.read("a/#"), "a a/b a/b/c a/c");
    assert_eq!(stores.read("a/+"), "a/b a/c");
    assert_eq!(stores.read("+/b"), "a/b b/b");
    assert_eq!(stores.read("/#"), "/");
    assert_eq!(stores.read("$s/#"), "$s/b");
    assert_eq!(stores.pages("a/a"), [[""; 0]]);
}

#[test]
fn many_topics_are_read_in_bounded_pages_and_checkpointed_at_one_index() {
    let mut stores = Stores::new();
    let topics = Vec::from_iter((0..5000).map(|it| format!("topic/{it:04}")));
    for topic in &topics {
        stores.retain(topic, topic);
    }
    let pages = stores.pages("topic/+");
    assert!(pages.len() == 10 && pages.concat() == topics);
    assert_eq!(stores.pages("+/4999"), [["topic/4999"]]);
    stores.during_checkpoint(|stores| {
        stores.retain("topic/0001", "new");
        stores.retain("topic/3000", "");
    });
    assert_eq!(stores.read("topic/0001"), "new");
}

#[test]
fn read_waits_for_the_disk_and_skips_a_lost_body() {
    let mut stores = Stores::new();
    stores.retain("a", "1");
    stores.retain("b", "2");
    stores.published();
    stores.rig.store.cold = true;
    assert_eq!(stores.request_page("#", Bytes::new()), None);
    stores.rig.lose(RETAINED, 1);
    stores.rig.warm();
    let (messages, next) = (vec![message("b", "2")], None);
    assert_eq!(
        stores.reply(1),
        Some(MqttReply::Retained { messages, next })
    );
}

#[test]
fn expired_or_purged_message_leaves_the_index() {
    let mut stores = Stores::new();
    stores
        .rig
        .publish_parts(&[RETAINED], Some(500), &parts(&message("a", "1")));
    stores.retain("b", "2");
    assert_eq!(stores.published(), ["1", "2"]);
    assert!(stores.rig.pass(500));
    assert_eq!(stores.read("#"), "2");
    assert_eq!(stores.rig.shard.counters().discards[Discard::Expired], 1);
    stores.send(Input::Purge {
        queue: RETAINED,
        requester: owner(1).session,
        token: Token(0),
    });
    assert!(stores.published().is_empty() && stores.is_empty());
}

#[test]
fn quota_refuses_growth_but_allows_replacing_and_deleting() {
    let mut stores = Stores::new();
    stores.limit(2, 5 + 2 * message("a", "").len() as u64);
    let publishes = [
        ("a", "11"),
        ("b", "22"),
        ("c", "3"),
        ("a", "4444"),
        ("a", "555"),
        ("c", ""),
    ];
    let accepted = publishes.map(|(topic, body)| stores.retain(topic, body) == Admission::Accept);
    assert_eq!(accepted, [true, true, false, false, true, true]);
    stores
        .rig
        .append_dead_letter(RETAINED, 1, &parts(&message("b", "will")));
    assert_eq!(stores.published(), ["11", "22", "555", "", "will"]);
    assert_eq!(stores.read("#"), "555");
    assert_eq!(
        stores.rig.shard.counters().discards[Discard::RetainedLimit],
        3
    );
}

#[test]
fn restore_keeps_newer_values_and_forwards_no_unmarked_one() {
    let mut stores = Stores::new();
    stores.retain("a", "live");
    let saved = [
        message("a", "old"),
        message("b", "older"),
        message("b", "saved"),
    ];
    stores.restore(RETAINED, &saved);
    assert_eq!(stores.read("#"), "live saved");
    assert_eq!(stores.published(), ["live"]);
}

#[test]
fn restore_omits_messages_that_were_in_transit() {
    let mut stores = Stores::new();
    let state = MessageState {
        death: Some(DeathReason::Expired),
        ..MessageState::default()
    };

    let restore = Restore {
        queue: SESSIONS,
        source: 1,
        id: 1,
        after: 0,
        delivery_count: 0,
        state,
        message: &message("a", "offline"),
    };
    stores.offer(|out| encode_restore(out, &restore));
    assert!(stores.published().is_empty() && stores.is_empty());
}

#[test]
fn store_waits_in_order_for_a_full_queue_and_then_exceeds_its_limit() {
    let (mut stores, mut when) = (Stores::new(), Vec::new());
    let full = Target {
        shard: ShardId(9),
        limited: Some(QUEUE),
    };
    let mut refuse = |stores: &mut Stores| {
        while stores.round_trip() {}
        for effect in std::mem::take(&mut stores.others) {
            if let Effect::DeadLetters {
                batch, when_full, ..
            } = effect
            {
                when.push(when_full);
                stores.rig.input(Input::Forwarded {
                    batch,
                    stored: false,
                });
            }
        }
    };
    for value in 0..200 {
        stores.retain("a", &value.to_string());
        refuse(&mut stores);
        for dead in std::mem::take(&mut stores.unrouted) {
            stores.rig.input(Input::Route {
                queue: dead.queue,
                message: dead.id,
                head: vec![0; 60_000].into(),
                to: [(full, vec![QUEUE])].into(),
                dropped: 0,
            });
        }
    }
    assert!(stores.published().is_empty() && stores.rig.pass(1000));
    refuse(&mut stores);
    assert_eq!(when, [WhenFull::Wait, WhenFull::Exceed]);
    let rest = stores.published();
    assert!(rest.len() > 1 && rest.is_sorted() && rest.ends_with(&["199".to_owned()]));
}

#[test]
fn admitted_publish_is_retained_although_the_store_has_filled_since() {
    let mut stores = Stores::new();
    stores.limit(1, 1000);
    stores.retain("a", "1");
    let encoded = message("b", "2");
    let mut native = parts(&encoded).native.to_vec();
    crate::message::native::mark_admitted(&mut native);
    let mut admitted = parts(&encoded);
    admitted.native = &native;
    stores.rig.append_dead_letter(RETAINED, 1, &admitted);
    assert_eq!(stores.published(), ["1", "2"]);
    assert_eq!(stores.read("#"), "1 2");
}

#[test]
fn quota_check_considers_the_topic_and_the_size() {
    let mut stores = Stores::new();
    stores.limit(1, 1000);
    stores.retain("a", "1");
    stores.published();
    for (topic, size, fits) in [("a", 1000, true), ("a", 1001, false), ("b", 1, false)] {
        let topic = topic.into();
        stores.request(RETAINED, 1, MqttRequest::CheckQuota { topic, size });
        assert_eq!(stores.reply(1), Some(MqttReply::Fits(fits)));
    }
}

#[test]
fn only_an_empty_filter_lists_the_topics_with_a_dollar() {
    let mut stores = Stores::new();
    for topic in ["$sys/a", "a/1", "a/2", "b"] {
        stores.retain(topic, "value");
    }
    let mut list = |filter: &'static str, after: &'static str| {
        let query = Query::Retained {
            filter: filter.into(),
            after: after.into(),
            limit: 2,
        };
        stores.request(RETAINED, 1, MqttRequest::Inspect(query));
        let Some(MqttReply::Listing(page)) = stores.reply(1) else {
            panic!("no listing");
        };
        let topics = Vec::from_iter(page.retained.into_iter().map(|it| it.topic));
        format!("{topics:?} {:?} {}", page.next, page.total)
    };
    assert_eq!(list("", ""), r#"[b"$sys/a", b"a/1"] Some(b"a/1") 4"#);
    assert_eq!(list("#", "a/1"), r#"[b"a/2", b"b"] None 4"#);
    assert_eq!(list("+/a", ""), "[] None 4");
}
