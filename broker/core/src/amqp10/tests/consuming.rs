//! Credit, drains, windows and outcomes of consumers.

use super::*;
use crate::amqp091::tests::unsent::force_close;
use crate::discards::Discard;
use crate::dispatch::reply_address::parse_address;

#[test]
fn drain_is_answered_after_the_last_delivery_for_each_queue_type() {
    for kind in ["classic", "quorum", "stream"] {
        // The drain needs several rounds with this window.
        let mut rig = Rig::with(|it| it.world.endpoint_options().window.messages = 2);
        rig.request("PUT /queues/new", &[("x-queue-type", kind)]);
        rig.fill("/queues/new", "abcde");
        assert_eq!(rig.allow(1, 1, false), ["a"], "{kind}");
        assert_eq!(rig.settle(1, 1, DeliveryState::Accepted), NOTHING);
        assert_eq!(rig.allow(1, 2, true), ["b", "drained 2"], "{kind}");
        assert_eq!(
            rig.allow(1, 9, true),
            ["c", "d", "e", "drained 9"],
            "{kind}"
        );
        assert_eq!(rig.transfer(0, &data(b"f")), ["accepted 6-6"]);
        assert_eq!(rig.allow(1, 11, false), ["f"], "{kind}");
        assert_eq!(rig.allow(1, 11, true), ["drained 11"], "{kind}");
    }
}

#[test]
fn reduced_credit_returns_messages_in_flight_even_on_a_settled_link() {
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "abc");
    let snd_settle_mode = Some(settle_mode::SETTLED);
    rig.send(
        &Attach {
            snd_settle_mode,
            ..receiver(2, "/queues/q1")
        },
        &[],
    );
    rig.world.hold = true;
    rig.allow(2, 3, false);
    rig.allow(2, 1, false);
    assert_eq!(rig.release(), ["a"]);
    assert_eq!(rig.allow(1, 9, false), ["b", "c"]);
    assert_eq!(rig.detach(2), ["detach"]);
}

#[test]
fn reduced_credit_keeps_the_order_of_unsent_and_released_messages() {
    for kind in ["classic", "quorum"] {
        let mut rig = Rig::new();
        rig.request("PUT /queues/new", &[("x-queue-type", kind)]);
        rig.fill("/queues/new", "abcd");
        // The second reduction returns only "b", while "c" still waits.
        for (limit, received) in [(3, &["a"][..]), (2, &[])] {
            rig.world.hold = true;
            rig.allow(1, limit, false);
            rig.allow(1, 1, false);
            assert_eq!(rig.release(), received, "{kind}");
        }
        assert_eq!(rig.settle(1, 1, DeliveryState::Released), NOTHING);
        assert_eq!(rig.allow(1, 5, false), ["a", "b", "c", "d"], "{kind}");

        assert_eq!(rig.settle(2, 5, DeliveryState::Released), NOTHING);
        rig.world.hold = true;
        rig.allow(1, 7, false);
        rig.allow(1, 5, false);
        assert_eq!(rig.release(), NOTHING);
        assert_eq!(rig.allow(1, 9, false), ["a", "b", "c", "d"], "{kind}");
    }
}

#[test]
fn session_window_suspends_a_message_and_its_drain() {
    let (mut rig, long) = (Rig::with(|it| it.window = 2), "x".repeat(1000));
    rig.fill("/queues/q1", "");
    rig.transfer(0, &data(long.as_bytes()));
    rig.transfer(0, &data(b"b"));
    assert_eq!(rig.allow(1, 5, true), ["more", "more"]);
    let window = |incoming_window| Flow {
        incoming_window,
        ..Flow::default()
    };
    assert_eq!(rig.send(&window(3), &[]), [long]);
    assert_eq!(rig.send(&window(4), &[]), ["b", "drained 5"]);
}

#[test]
fn disposition_spans_billions_of_ids_across_their_wrap() {
    let mut rig = Rig::new();
    let session = rig
        .world
        .typed::<Amqp10Session>(0)
        .sessions
        .get_mut(0)
        .unwrap();
    session.next_delivery += u64::from(u32::MAX);
    rig.fill("/queues/q1", "abc");
    rig.allow(1, 3, false);
    rig.settle(3_000_000_000, 0, DeliveryState::Accepted);
    rig.receiver(2, "/queues/q1");
    rig.allow(2, 9, false);
    assert_eq!(rig.detach(1), ["detach", "c"]);
    assert_eq!(
        rig.settle(2, 1, DeliveryState::Accepted),
        ["end invalid-field"]
    );
}

#[test]
fn modified_annotations_follow_a_message_through_a_requeue_and_dead_lettering() {
    let mut rig = Rig::new();
    rig.request(
        "PUT /queues/new",
        &[
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", "q2"),
        ],
    );
    rig.fill("/queues/new", "a");
    rig.receiver(2, "/queues/q2");
    rig.allow(1, 9, false);
    rig.allow(2, 9, false);
    for (id, key, undeliverable_here) in [(1, "x-first", false), (2, "x-second", true)] {
        let map = Writer::collect(|it| _ = it.map(|map| _ = map.symbol(key).string("why")));
        let modified = Modified {
            delivery_failed: true,
            undeliverable_here,
            message_annotations: Map::parse(&map),
        };
        assert_eq!(rig.settle(id, id, DeliveryState::Modified(modified)), ["a"]);
        for key in ["x-first", key] {
            assert_eq!(rig.last().annotations.get(key), Some(Value::String(b"why")));
        }
    }
}

#[test]
fn modified_annotations_keep_their_types_until_they_are_replaced() {
    let typed = |map: &mut Writer<'_>| {
        map.symbol("x-array").string_array(["a", "b"]);
        map.symbol("x-map").map(|it| _ = it.string("key").ulong(1));
        map.symbol("x-time").timestamp(1234);
    };
    let plain = |map: &mut Writer<'_>| _ = map.symbol("x-array").string("none");
    let maps = [
        Writer::collect(|it| _ = it.map(typed)),
        Writer::collect(|it| _ = it.map(plain)),
    ];
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    rig.allow(1, 9, false);
    for (id, map) in (0..).zip(&maps) {
        let modified = Modified {
            delivery_failed: false,
            undeliverable_here: false,
            message_annotations: Map::parse(map),
        };
        assert_eq!(rig.settle(id, id, DeliveryState::Modified(modified)), ["a"]);
        let received = rig.last().annotations;
        for (key, value) in Map::parse(map).unwrap().iter() {
            assert_eq!(received.get(key.as_str().unwrap()), Some(value));
        }
        assert_eq!(received.get("x-encoded-x-array"), None);
    }
}

#[test]
fn exchange_source_without_a_key_is_bound_with_the_empty_key() {
    let mut rig = Rig::new();
    rig.fill("/exchange/amq.direct", "a");
    assert_eq!(rig.allow(1, 9, false), ["a"]);
    assert_eq!(
        rig.receiver(2, "/queue"),
        ["refusal", "detach invalid-field"]
    );
}

#[test]
fn message_above_the_receivers_limit_stays_in_its_queue() {
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    rig.send(
        &Attach {
            max_message_size: Some(3),
            ..receiver(2, "/queues/q1")
        },
        &[],
    );
    assert_eq!(rig.allow(2, 1, false), ["detach message-size-exceeded"]);
    assert_eq!(rig.allow(1, 1, false), ["a"]);
}

#[test]
fn own_queue_of_a_receiver_has_limits_and_records_that_it_acknowledges() {
    let mut rig = Rig::new();
    rig.send(&receiver(1, "/topic/video.#"), &[]);
    let mut queues = rig.world.topology.queues();
    let own = queues
        .find(|it| it.row.owner.is_some())
        .expect("was declared");
    let arguments = &own.row.arguments;
    let limits = ["x-max-length", "x-max-length-bytes"].map(|it| arguments.get(it)?.as_i64());
    assert_eq!(limits, [Some(100_000), Some(64 << 20)]);
    assert_eq!(
        crate::dispatch::subscribers::acknowledges(arguments),
        Some(true)
    );
}

#[test]
fn dynamic_source_receives_replies_until_it_is_detached() {
    for (capability, has_queue) in [
        (["temporary-queue"], true),
        (["rabbitmq:volatile-queue"], false),
    ] {
        let (mut rig, capabilities) = (Rig::new(), Symbols::of(&capability));
        let source = Some(Source {
            dynamic: true,
            capabilities,
            ..Source::default()
        });
        rig.send(
            &Attach {
                source,
                ..receiver(1, "")
            },
            &[],
        );
        let reply = addressed(&rig.address, "", &data(b"a"));
        if let Some(address) = parse_address(&rig.address.as_bytes()["/queues/".len()..]) {
            rig.world.enlist(address.within("/"));
        }
        rig.sender(0, "");
        assert_eq!(rig.transfer(0, &reply), ["accepted 0-0"]);
        assert_eq!(rig.allow(1, 2, true), ["a", "drained 2"]);
        assert_eq!(rig.has_queue("amq.dyn-"), has_queue);
        rig.detach(1);
        assert!(!rig.has_queue("amq.dyn-"));
    }
}

#[test]
fn queue_refuses_a_selector_or_no_local_under_any_key() {
    for name in [
        "apache.org:selector-filter:string",
        "amqp:sql-filter",
        "apache.org:no-local-filter:list",
    ] {
        let filters = Writer::collect(|it| {
            it.map(|map| _ = map.symbol("any").described_by_name(name).string("a = 1"));
        });
        let mut attach = receiver(1, "/queues/q1");
        attach.source.as_mut().unwrap().filter = Map::parse(&filters);
        assert_eq!(
            Rig::new().send(&attach, &[]),
            ["refusal", "detach not-implemented"]
        );
    }
}

#[test]
fn annotation_that_cannot_be_stored_is_an_error() {
    for key in ["other", "x-death", "x-".repeat(200).as_str()] {
        let mut rig = Rig::new();
        rig.fill("/queues/q1", "a");
        rig.allow(1, 1, false);
        let map = Writer::collect(|it| _ = it.map(|map| _ = map.symbol(key).string("why")));
        let modified = Modified {
            delivery_failed: false,
            undeliverable_here: false,
            message_annotations: Map::parse(&map),
        };
        assert_eq!(
            rig.settle(0, 0, DeliveryState::Modified(modified)),
            ["end invalid-field"]
        );
    }
}

#[test]
fn interrupted_message_counts_as_discarded_only_if_it_was_settled() {
    let endings: [fn(&mut Rig) -> Vec<String>; 3] = [
        |rig| rig.detach(1),
        |rig| rig.send(&End { error: None }, &[]),
        |rig| rig.send(&Close::default(), &[]),
    ];
    for end in endings {
        for (mode, lost) in [(settle_mode::SETTLED, 1), (settle_mode::UNSETTLED, 0)] {
            let mut rig = Rig::with(|it| it.window = 1);
            rig.sender(0, "/queues/q1");
            rig.transfer(0, &data(&[b'x'; 1000]));
            let attach = Attach {
                snd_settle_mode: Some(mode),
                ..receiver(1, "/queues/q1")
            };
            rig.send(&attach, &[]);
            assert_eq!(rig.allow(1, 1, false), ["more"]);
            end(&mut rig);
            let counters = rig.world.session(rig.client).take_counters();
            assert_eq!(counters.discards[Discard::ConsumerGone], lost);
        }
    }
}

#[test]
fn unsent_messages_get_no_retry_delay_and_no_failed_delivery() {
    let endings: [fn(&mut Rig) -> Vec<String>; 5] = [
        |rig| {
            force_close(&mut rig.world, rig.client);
            Vec::new()
        },
        |rig| rig.allow(1, 1, false),
        |rig| rig.detach(1),
        |rig| rig.send(&End { error: None }, &[]),
        |rig| rig.send(&Close::default(), &[]),
    ];
    let arguments = [
        ("x-queue-type", "quorum"),
        ("x-delivery-limit", "0"),
        ("x-delayed-retry-type", "all"),
        ("x-delayed-retry-min", "1000"),
    ];
    for (at, end) in endings.into_iter().enumerate() {
        let mut rig = Rig::with(|it| it.window = 2);
        assert_eq!(rig.request("PUT /queues/new", &arguments), ["201"]);
        rig.fill("/queues/new", "abc");
        assert_eq!(rig.allow(1, 3, false), ["a"]);
        end(&mut rig);
        rig.window = 9;
        rig.connect("guest", None);
        rig.receiver(1, "/queues/new");
        assert_eq!(rig.allow(1, 9, false), ["b", "c"], "ending {at}");
        assert_eq!(rig.last().annotations.get("x-acquired-count"), None);
    }
}

#[test]
fn empty_filter_value_counts_as_unfiltered() {
    for (matches_unfiltered, expected) in [(false, &["=a"][..]), (true, &["=a", "="])] {
        let mut rig = Rig::new();
        rig.request("PUT /queues/new", &[("x-queue-type", "stream")]);
        let filters = Writer::collect(|it| {
            it.map(|map| {
                let name = "rabbitmq:stream-filter";
                map.symbol(name).described_by_name(name).string("a");
                let name = "rabbitmq:stream-match-unfiltered";
                map.symbol(name)
                    .described_by_name(name)
                    .bool(matches_unfiltered);
            });
        });
        let mut attach = receiver(1, "/queues/new");
        attach.source.as_mut().unwrap().filter = Map::parse(&filters);
        rig.send(&attach, &[]);
        rig.sender(0, "/queues/new");
        for value in ["a", "b", ""] {
            let message = Writer::collect(|it| {
                it.described(descriptor::MESSAGE_ANNOTATIONS)
                    .map(|map| _ = map.symbol("x-stream-filter-value").string(value))
                    .raw(&data(format!("={value}").as_bytes()));
            });
            rig.transfer(0, &message);
        }
        assert_eq!(rig.allow(1, 9, false), expected);
    }
}

/// Link 1 has received "a" and "b" as deliveries 1 and 2, and has let them time out.
fn overdue() -> Rig {
    let mut rig = Rig::new();
    let arguments = [("x-queue-type", "quorum"), ("x-consumer-timeout", "800")];
    assert_eq!(rig.request("PUT /queues/new", &arguments), ["201"]);
    rig.fill("/queues/new", "ab");
    assert_eq!(rig.allow(1, 9, false), ["a", "b"]);
    for _ in 0..110 {
        rig.world.wait_ms(10);
    }
    assert_eq!(
        rig.bytes(frame::HEARTBEAT),
        ["released 1-1", "released 2-2"]
    );
    rig
}

#[test]
fn overdue_link_resumes_once_all_its_deliveries_are_settled() {
    let mut rig = overdue();
    assert_eq!(rig.settle(1, 1, DeliveryState::Accepted), NOTHING);
    assert_eq!(rig.settle(2, 2, DeliveryState::Accepted), ["a", "b"]);
    assert_eq!(rig.settle(3, 4, DeliveryState::Accepted), NOTHING);
    assert_eq!(rig.allow(1, 9, true), ["drained 9"]);
}

#[test]
fn late_outcome_for_a_detached_overdue_link_does_not_settle_another_links_message() {
    let mut rig = overdue();
    assert_eq!(rig.allow(1, 9, true), ["drained 9"]);
    assert_eq!(rig.detach(1), ["detach"]);
    rig.receiver(1, "/queues/new");
    assert_eq!(rig.allow(1, 9, false), ["a", "b"]);
    assert_eq!(rig.settle(1, 2, DeliveryState::Accepted), NOTHING);
    assert_eq!(rig.settle(3, 4, DeliveryState::Released), ["a", "b"]);
}

#[test]
fn overdue_link_does_not_resume_without_its_permission() {
    let mut rig = overdue();
    rig.world.user("guest", "^other$");
    let frames = rig.settle(1, 2, DeliveryState::Accepted);
    assert_eq!(frames, ["detach unauthorized-access"]);
}

#[test]
fn delivery_time_of_a_modified_outcome_replaces_the_retry_delay_once() {
    for (kind, is_timestamp) in [("disabled", true), ("failed", true), ("failed", false)] {
        let mut rig = Rig::new();
        let arguments = [
            ("x-queue-type", "quorum"),
            ("x-delayed-retry-type", kind),
            ("x-delayed-retry-min", "100"),
        ];
        assert_eq!(rig.request("PUT /queues/new", &arguments), ["201"]);
        rig.fill("/queues/new", "a");
        assert_eq!(rig.allow(1, 9, false), ["a"]);
        let time = (rig.world.now.0 / 1000) as i64 + 1500;
        let write = |map: &mut Writer<'_>| {
            map.symbol("x-opt-delivery-time").value(match is_timestamp {
                true => Value::Timestamp(time),
                false => Value::Long(time),
            });
        };
        let map = Writer::collect(|it| _ = it.map(write));
        let modified = Modified {
            delivery_failed: true,
            undeliverable_here: false,
            message_annotations: Map::parse(&map),
        };
        assert_eq!(rig.settle(1, 1, DeliveryState::Modified(modified)), NOTHING);
        rig.world.wait_ms(1499);
        assert_eq!(rig.bytes(frame::HEARTBEAT), NOTHING, "{kind}");
        rig.world.wait_ms(1);
        assert_eq!(rig.bytes(frame::HEARTBEAT), ["a"], "{kind}");
        assert_eq!(rig.settle(2, 2, DeliveryState::Released), ["a"]);
    }
}

#[test]
fn revoked_deliveries_close_the_connection() {
    use crate::shard::effect::Effect;

    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    assert_eq!(rig.allow(1, 9, false), ["a"]);
    let revoked = Effect::ConsumerTimeout {
        session: rig.world.session(rig.client).id(),
        number: 1,
        queue: crate::ids::QueueId(0),
        timeout: Effect::REVOKED,
    };
    let frames = rig.event(Event::Shard(revoked));
    assert!(
        frames.len() == 1 && frames[0].starts_with("close"),
        "{frames:?}"
    );
}
